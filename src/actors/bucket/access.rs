//! What a Bucket passes on to its arbiter about users.

use super::{Bucket, Identify, Obey, ShowDenials};
use crate::actors::session;
use actix::{Context, Handler, MessageResult};

impl Handler<Obey> for Bucket {
    type Result = ();

    fn handle(&mut self, Obey(news): Obey, _: &mut Context<Self>) {
        if let Some((local, (users, term))) = self.local.as_ref().zip(news) {
            local.obey(&users, term);
        }
    }
}

impl Handler<ShowDenials> for Bucket {
    type Result = MessageResult<ShowDenials>;

    fn handle(&mut self, show: ShowDenials, _: &mut Context<Self>) -> Self::Result {
        MessageResult(
            self.local.as_ref().map(|local| local.denials(show.forgets)).unwrap_or_default(),
        )
    }
}

impl Handler<Identify> for Bucket {
    type Result = ();

    fn handle(&mut self, Identify(admit): Identify, _: &mut Context<Self>) {
        if let Some(local) = &self.local {
            actix_rt::spawn(session::admit(admit, local.clone()));
        }
    }
}

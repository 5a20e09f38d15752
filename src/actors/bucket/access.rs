//! The Bucket's handlers for user and authentication messages, which delegate to its worker state.

use super::Bucket;
use crate::actors::messages::bucket::{AuthenticateHttp, ConnectConsole, SetUsers, ShowDenials};
use crate::actors::session;
use actix::{Context, Handler, MessageResult};

impl Handler<SetUsers> for Bucket {
    type Result = ();

    fn handle(&mut self, SetUsers(update): SetUsers, _: &mut Context<Self>) {
        if let Some((worker, (users, term))) = self.worker.as_ref().zip(update) {
            worker.logins.set_users(&users, term);
        }
    }
}

impl Handler<ShowDenials> for Bucket {
    type Result = MessageResult<ShowDenials>;

    fn handle(&mut self, show: ShowDenials, _: &mut Context<Self>) -> Self::Result {
        MessageResult(
            self.worker
                .as_ref()
                .map(|worker| worker.logins.denials(show.reset))
                .unwrap_or_default(),
        )
    }
}

impl Handler<AuthenticateHttp> for Bucket {
    type Result = ();

    fn handle(&mut self, AuthenticateHttp(admit): AuthenticateHttp, _: &mut Context<Self>) {
        if let Some(worker) = &self.worker {
            actix_rt::spawn(session::admit(admit, worker.clone()));
        }
    }
}

impl Handler<ConnectConsole> for Bucket {
    type Result = ();

    fn handle(&mut self, ConnectConsole(request, id): ConnectConsole, _: &mut Context<Self>) {
        if let Some(worker) = &self.worker {
            actix_rt::spawn(session::serve_console(request, id, worker.clone()));
        }
    }
}

//! The request loop of a connection to the Sentinel port.
//!
//! TLS and logins work as on the data port. The commands are in
//! [`quorate_commands::sentinel`].

use super::Session;
use crate::actors::sentinel::WatchView;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::reply::Reply;
use quorate_commands::sentinel::{SentinelAction, SentinelConnection, SentinelView};
use quorate_resp::Limits;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The delay between a change of the view and its events. A node that is cut off loses its peers
/// one at a time, and must not meanwhile switch subscribers from one healthy peer to another.
const EVENT_DELAY: Duration = Duration::from_millis(250);

/// The maximum size of a request. Users without any rights can use this port, and none of its
/// commands needs more.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// The number of pipelined requests after which the Session lets other tasks run.
const REQUESTS_PER_TURN: usize = 64;

impl Session {
    /// Answers requests and publishes events until the connection closes.
    pub(super) async fn run_sentinel(&mut self) -> io::Result<()> {
        let Some(sentinel) = &self.worker.router.sentinel else { return Ok(()) };
        let mut views = sentinel.send(WatchView).await.map_err(io::Error::other)?;
        let mut connection = SentinelConnection::default();
        let view = views.borrow_and_update().clone();
        self.publish_changes(&mut connection, &view).await?;
        let mut events_due = None;
        loop {
            tokio::select! {
                biased;
                () = sleep_until(events_due.unwrap_or_else(Instant::now)), if events_due.is_some() => {
                    events_due = None;
                    let view = views.borrow_and_update().clone();
                    self.publish_changes(&mut connection, &view).await?;
                }
                Ok(()) = views.changed(), if events_due.is_none() => {
                    events_due = Some(Instant::now() + EVENT_DELAY);
                }
                is_open = self.fill() => {
                    self.executor.renew_period();
                    if !self.executor.pass_gate().await {
                        return self.close_after_absence().await;
                    }
                    let view = views.borrow().clone();
                    if !is_open? || !self.answer_requests(&mut connection, &view).await? {
                        return self.finish().await;
                    }
                    if connection.has_changes(&view) {
                        events_due.get_or_insert(Instant::now() + EVENT_DELAY);
                    }
                }
            }
        }
    }

    async fn publish_changes(
        &mut self,
        connection: &mut SentinelConnection,
        view: &SentinelView,
    ) -> io::Result<()> {
        let client = &self.state.client;
        connection.publish_changes(view, client, &mut Reply::new(&mut self.out, client.resp3));
        self.write_out().await
    }

    /// Answers the complete requests in the input. Returns false if the connection must close.
    async fn answer_requests(
        &mut self,
        connection: &mut SentinelConnection,
        view: &SentinelView,
    ) -> io::Result<bool> {
        for count in 1usize.. {
            if count.is_multiple_of(REQUESTS_PER_TURN) {
                tokio::task::yield_now().await;
            }
            if !self.is_login_current() {
                self.review_login().await?;
            }
            let Limits { arg_bytes, request_bytes, .. } = &mut self.input.limits;
            for limit in [arg_bytes, request_bytes] {
                *limit = REQUEST_BYTES_MAX.min(*limit);
            }
            let request: ArgvBuf = match self.input.next() {
                Ok(Some(argv)) => argv.from(0).collect(),
                Ok(None) => break,
                Err(error) => {
                    Reply::new(&mut self.out, false).error_bytes(&error.reply_text());
                    return self.write_out().await.map(|()| false);
                }
            };
            let (client, argv) = (&mut self.state.client, request.argv());
            let mut out = std::mem::take(&mut self.out);
            let mut reply = Reply::new(&mut out, client.resp3);
            let action =
                connection.execute(view, client, &self.worker.node.stats(), argv, &mut reply);
            if let SentinelAction::LogIn(command) = action {
                self.serve_acl(command, argv, &mut out).await;
            }
            (self.out, self.state.info_changed) = (out, true);
            self.write_out().await?;
            if action == SentinelAction::Close || self.entry.signal.is_killed() {
                return Ok(false);
            }
        }
        self.input.consume();
        self.recycle();
        Ok(true)
    }
}

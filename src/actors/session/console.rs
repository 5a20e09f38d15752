//! Sessions for the web console's key browser and prompt.
//!
//! The HTTP handler holds the other end of a socket pair, and acts as an ordinary RESP3 client. The
//! Session starts logged in as the user that the HTTP request has authenticated.

use super::Session;
use crate::actors::worker::{OutputBuffer, WorkerState};
use crate::net::http::SessionRequest;
use crate::net::listen::TcpStream;
use quorate_commands::client::Client;
use quorate_transport::stream::Stream;
use std::io;
use std::rc::Rc;
use std::sync::atomic::Ordering;

const USER_CHANGED: &[u8] = b"-TRYAGAIN the user has changed: the command was not executed\r\n";

/// Serves the commands of one HTTP request, as the client `id`.
pub async fn serve_console(request: SessionRequest, id: u64, worker: Rc<WorkerState>) {
    if let Err(error) = run(request, id, worker).await {
        log::debug!(target: "session", "console client {id}: {error}");
    }
}

async fn run(request: SessionRequest, id: u64, worker: Rc<WorkerState>) -> io::Result<()> {
    let SessionRequest { caller, table, stream, ended, permit: _permit } = request;
    let (stream, half) = Stream::Plain(TcpStream::from_std(stream)?).split();
    let client = Client {
        name: "console".to_owned(),
        table,
        resp3: true,
        ..Client::new(id, caller.address.to_string(), String::new(), worker.setup.steady())
    };
    // The console works at `maxclients` too. The registration decrements the count when it ends.
    worker.setup.connected.fetch_add(1, Ordering::Relaxed);
    let place = worker.register(&client, caller.period);
    let output = Rc::new(OutputBuffer::new(half, place.entry.clone(), worker.outputs.clone()));
    *place.entry.output.borrow_mut() = Rc::downgrade(&output);
    output.set_resp3(true);
    // The user may have been changed since the request was admitted.
    if caller.user.as_ref().is_some_and(|name| worker.logins.users().get(name) != Some(&caller.acl))
    {
        return output.send(USER_CHANGED);
    }
    worker.logins.log_in(&place.entry, Some(caller.acl), None);
    let mut session = Session::new(stream, output.clone(), client, worker, place.entry.clone());
    // A Session that waits, as during `CLIENT PAUSE`, does not notice that its socket has closed.
    let kill_when_ended = async {
        let _ = ended.await;
        place.entry.signal.kill();
        std::future::pending().await
    };
    let served = tokio::select! {
        biased;
        never = kill_when_ended => never,
        served = output.flush_during(session.run()) => served,
    };
    session.release();
    served
}

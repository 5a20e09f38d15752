//! The silent connection, whose end proves that the other node's process has exited.
//!
//! That proof lets the followers elect a leader at once, without waiting for their leases. The link's
//! other connections cannot give it:
//!
//! - The kernel resets a dead process's connection if it has unread input, and a firewall can send a
//!   reset too. This connection carries nothing, so the kernel always closes it cleanly.
//! - A live node closes its connections when the link fails. It sends a packet before it closes this
//!   one.
//! - A proxy closes its connections cleanly when it stops. Both nodes therefore begin by exchanging
//!   the addresses that they see, and trust the connection only if both views agree.
//!
//! Behind a proxy or address translation, a failover thus takes an election timeout.

use crate::net::connection::{Closed, Connection, Established};
use crate::net::listen::SocketAddr;
use quorate_transport::socket::keep_alive;
use quorate_wire::Packet;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::oneshot;

/// The idle time after which the kernel probes the connection.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);

/// Holds a silent connection until it ends or is `dismissed`. Returns whether the other process has
/// exited.
pub(super) async fn watch(socket: Established, dismissed: oneshot::Receiver<()>) -> bool {
    let mut connection = Connection::default();
    // The sender is dropped without a message only when this process exits.
    let dismissed = async {
        if dismissed.await.is_err() {
            std::future::pending::<()>().await;
        }
    };
    let has_exited = match connection.attach(socket) {
        Ok(()) => tokio::select! {
            biased;
            has_exited = await_exit(&mut connection) => has_exited == Some(true),
            () = dismissed => false,
        },
        Err(_) => false,
    };
    send(&mut connection, &Packet::Keepalive).await;
    has_exited
}

async fn await_exit(connection: &mut Connection) -> Option<bool> {
    let socket = connection.socket()?;
    keep_alive(socket, PROBE_INTERVAL);
    // A listener on IPv6 sees an IPv4 address in its mapped form.
    let canonical = |end: SocketAddr| SocketAddr::new(end.ip().to_canonical(), end.port());
    let (local, remote) =
        (canonical(socket.local_addr().ok()?), canonical(socket.peer_addr().ok()?));
    send(connection, &Packet::Endpoints { local, remote }).await;
    let mirrored = Packet::Endpoints { local: remote, remote: local };
    let is_direct = receive(connection).await.ok()? == mirrored;
    Some(is_direct && receive(connection).await == Err(Closed::ByPeer))
}

/// Sends a packet, unless the connection has ended.
async fn send(connection: &mut Connection, packet: &Packet) {
    if connection.is_attached() && connection.push(packet).is_ok() {
        poll_fn(|task| match connection.write(task) {
            Ok(()) if connection.queued_bytes() > 0 => Poll::Pending,
            _ => Poll::Ready(()),
        })
        .await;
    }
}

async fn receive(connection: &mut Connection) -> Result<Packet, Closed> {
    poll_fn(|task| {
        loop {
            if let Some(packet) = connection.next_packet()? {
                return Poll::Ready(Ok(packet));
            }
            if !connection.read(task)? {
                return Poll::Pending;
            }
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_transport::stream::Stream;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::task::JoinHandle;

    async fn connected() -> [TcpStream; 2] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialled = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        [dialled, listener.accept().await.unwrap().0]
    }

    fn start(socket: TcpStream) -> (JoinHandle<bool>, oneshot::Sender<()>) {
        let (dismiss, dismissed) = oneshot::channel();
        let socket = Established::new(Stream::Plain(socket), Vec::new()).unwrap();
        (actix_rt::spawn(watch(socket, dismissed)), dismiss)
    }

    /// Plays the other node: exchanges the addresses, and then closes the socket as the kernel would.
    async fn greet_and_exit(socket: TcpStream, local: SocketAddr) {
        let (remote, mut connection) = (socket.peer_addr().unwrap(), Connection::default());
        connection.attach(Established::new(Stream::Plain(socket), Vec::new()).unwrap()).unwrap();
        send(&mut connection, &Packet::Endpoints { local, remote }).await;
        receive(&mut connection).await.unwrap();
    }

    #[test]
    fn clean_end_of_a_direct_connection_proves_an_exit() {
        actix_rt::System::new().block_on(async {
            let [own, other] = connected().await;
            let ((watching, _dismiss), local) = (start(own), other.local_addr().unwrap());
            greet_and_exit(other, local).await;
            assert!(watching.await.unwrap());
        });
    }

    #[test]
    fn clean_end_of_a_proxied_connection_proves_nothing() {
        actix_rt::System::new().block_on(async {
            let [own, proxy] = connected().await;
            let (watching, _dismiss) = start(own);
            greet_and_exit(proxy, "127.0.1.2:7101".parse().unwrap()).await;
            assert!(!watching.await.unwrap());
        });
    }

    #[test]
    fn live_node_that_closes_the_connection_has_not_exited() {
        actix_rt::System::new().block_on(async {
            let [(watching, _dismiss), (other, dismiss)] = connected().await.map(start);
            dismiss.send(()).unwrap();
            assert_eq!([watching.await.unwrap(), other.await.unwrap()], [false, false]);
        });
    }
}

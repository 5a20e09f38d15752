//! The proxy's own connection to a node, whose heartbeats give that node's health.

use super::Proxy;
use super::upstream::{Written, connect, poll_read};
use quorate_proxy::directory::{NodeAddress, NodeFitness};
use quorate_proxy::protocol::{
    FramePiece, FrameReader, SILENCE_MS, ToNode, ToProxy, WindowHeader, WindowId, WindowKind,
};
use quorate_resp::encode_request;
use std::future::poll_fn;
use std::io;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const SILENCE: Duration = Duration::from_millis(SILENCE_MS);

/// The further wait for input after [`SILENCE`].
const SECOND_LOOK: Duration = Duration::from_millis(5);

/// The delay before a node that is down is tried again.
const REDIAL: Duration = Duration::from_millis(100);

/// The further delay after a wrong response, such as a failed TLS handshake, which the node may log.
const BACKOFF: Duration = Duration::from_secs(1);

/// Watches a node until it has left the directory.
pub(super) async fn watch(address: &NodeAddress, proxy: &Proxy) {
    let (mut login, mut logged) = (proxy.settings.login.as_ref(), NodeFitness::Untried);
    let (host, port) = address;
    while proxy.directory.borrow().condition(address).is_some() {
        let mut on_status =
            |condition| match (std::mem::replace(&mut logged, condition) != condition, condition) {
                (true, NodeFitness::Serving) => {
                    log::info!(target: "proxy", "{host}:{port} serves")
                }
                (true, _) => {
                    log::info!(target: "proxy", "{host}:{port} responds, but takes no clients")
                }
                (false, _) => {}
            };
        match follow(address, login, proxy, &mut on_status).await {
            // A node closes a connection that stays idle, or does not log in.
            Ok(true) => {}
            Ok(false) => {
                log::warn!(target: "proxy", "{host}:{port} has rejected the proxy's own login; continuing without it");
                login = None;
            }
            Err(error) => {
                proxy.directory.borrow_mut().on_down(address, proxy.now());
                if std::mem::replace(&mut logged, NodeFitness::Down) != NodeFitness::Down {
                    log::warn!(target: "proxy", "cannot reach {host}:{port}: {error}");
                }
                if error.kind() == io::ErrorKind::InvalidData {
                    sleep(BACKOFF).await;
                }
            }
        }
        sleep(REDIAL).await;
    }
}

/// Passes a node's statuses to the directory until the node ends the connection. Returns whether it
/// had accepted the login.
async fn follow(
    address: &NodeAddress,
    login: Option<&(String, Vec<u8>)>,
    proxy: &Proxy,
    on_status: &mut impl FnMut(NodeFitness),
) -> io::Result<bool> {
    let (mut reader, writer) =
        timeout(SILENCE, connect(address.clone(), proxy.settings.tls.clone())).await??;
    let (mut greeting, mut written) = (Vec::new(), Written::default());
    ToNode::Hello { client: None }.write(&mut greeting);
    let id = WindowId { end: login.is_some().into(), ..WindowId::default() };
    ToNode::Window(WindowHeader { kind: WindowKind::Setup, id, ..WindowHeader::default() })
        .write(&mut greeting);
    if let Some((user, password)) = login {
        encode_request(&[b"AUTH", user.as_bytes(), password], &mut greeting);
    }
    timeout(SILENCE, poll_fn(|context| written.poll(&writer, &mut greeting, context))).await??;
    let (mut frames, mut is_accepted) = (FrameReader::default(), login.is_none());
    loop {
        let mut read = poll_fn(|context| {
            poll_read(&mut reader, &mut proxy.scratch.borrow_mut(), context).map_ok(<[u8]>::to_vec)
        });
        let input = match timeout(SILENCE, &mut read).await {
            Ok(input) => input?,
            // The proxy itself may have been paused, and may not have polled its sockets since.
            Err(_) => timeout(SECOND_LOOK, read).await??,
        };
        if input.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let foreign = |_| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!(
                    "it is full, needs TLS or is no Quorate node: {:.120}",
                    input.escape_ascii().to_string()
                ),
            )
        };
        let mut rest = &input[..];
        while let Some(piece) = frames.next(&mut rest).map_err(foreign)? {
            match piece {
                FramePiece::Control(ToProxy::Status(status)) => {
                    let mut directory = proxy.directory.borrow_mut();
                    directory.on_status(address, &status, proxy.now());
                    directory.condition(address).into_iter().for_each(&mut *on_status);
                }
                FramePiece::Control(ToProxy::Progress(progress)) => {
                    is_accepted |= progress.next > 0
                }
                FramePiece::Control(ToProxy::Ended) => return Ok(is_accepted),
                FramePiece::Control(_) => return Ok(true),
                FramePiece::Data(..) => {}
            }
        }
    }
}

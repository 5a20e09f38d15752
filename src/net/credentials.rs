//! A node's certificates and secrets, and the authentication handshake that precedes the first
//! packet between two nodes.

use super::frame::CHUNK_BYTES;
use super::listen::TcpStream;
use quorate_acl::password::PasswordHash;
use quorate_base::ids::NodeId;
use quorate_cluster::challenge::{Challenge, ChallengeSide, ClusterSecret};
use quorate_transport::socket::limit_unsent;
use quorate_transport::stream::Stream;
use quorate_transport::tls::{TlsClient, TlsServer};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

/// A node's most recently loaded certificates and secrets. A port without any is unprotected.
#[derive(Debug, Default)]
pub struct Credentials {
    /// The TLS configuration of the client port.
    pub clients: Option<TlsServer>,
    /// The TLS configuration of the HTTP port.
    pub http: Option<TlsServer>,
    /// The mutual TLS configuration for accepting and dialling peer connections.
    pub peers: Option<(TlsServer, TlsClient)>,
    /// The secret shared by all nodes of the cluster. Peers prove that they know it in a
    /// challenge-response handshake.
    pub secret: Option<ClusterSecret>,
    /// The hash of the HTTP bearer token.
    pub token: Option<PasswordHash>,
    /// The expiry time of the node's certificate, in seconds since the Unix epoch. The node warns
    /// before that time, and is not ready after it.
    pub expires: Option<i64>,
}

/// A channel that holds the latest credentials. A reload does not affect established connections.
pub type LatestCredentials = watch::Receiver<Arc<Credentials>>;

/// Returns cryptographically secure random bytes.
///
/// # Errors
/// Fails if the operating system's random source is unavailable.
pub fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)
        .map_err(|_| io::Error::other("the system random number generator failed"))?;
    Ok(bytes)
}

/// Configures the socket of a peer connection for low latency.
fn tune(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    // A heartbeat can overtake the chunks of a large packet only until the kernel has taken them,
    // and the kernel would take several MiB.
    limit_unsent(socket, CHUNK_BYTES as u32)
}

impl Credentials {
    /// Authenticates an outgoing peer connection: verifies that the remote end is node `to` at
    /// `host`, and proves that this node belongs to the cluster.
    ///
    /// # Errors
    /// Fails if either side cannot authenticate.
    pub async fn dial_node(&self, socket: TcpStream, host: &str, to: NodeId) -> io::Result<Stream> {
        tune(&socket)?;
        let stream = match &self.peers {
            Some((_, client)) => client.connect(host, socket).await?,
            None => Stream::Plain(socket),
        };
        self.challenge(stream, ChallengeSide::Dialler, to).await
    }

    /// Authenticates an incoming peer connection. `own` is the ID of this node.
    ///
    /// # Errors
    /// Fails if either side cannot authenticate.
    pub async fn accept_node(&self, socket: TcpStream, own: NodeId) -> io::Result<Stream> {
        tune(&socket)?;
        let stream = match &self.peers {
            Some((server, _)) => server.accept(socket).await?,
            None => Stream::Plain(socket),
        };
        self.challenge(stream, ChallengeSide::Listener, own).await
    }

    async fn challenge(
        &self,
        mut stream: Stream,
        side: ChallengeSide,
        listener: NodeId,
    ) -> io::Result<Stream> {
        let Some(secret) = &self.secret else { return Ok(stream) };
        // Bind the proofs to the TLS session, so that a man in the middle with a valid certificate
        // cannot relay them to another connection.
        let bound = stream.channel_binding()?.map(|binding| secret.bound_to(&binding));
        let secret = bound.as_ref().unwrap_or(secret);
        let (mut challenge, mut outgoing) = Challenge::begin(secret, side, listener, random()?);
        loop {
            stream.io().write_all(&outgoing).await?;
            stream.io().flush().await?;
            let Some(length) = challenge.bytes_needed() else { return Ok(stream) };
            let mut incoming = vec![0; length];
            let answer = match stream.io().read_exact(&mut incoming).await {
                Ok(_) => challenge.receive(&incoming),
                Err(_) => {
                    Err("peer aborted authentication: check that both nodes have the same `secret`"
                        .into())
                }
            };
            outgoing =
                answer.map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))?;
        }
    }
}

//! TLS termination for the test network. The proxy needs plaintext to identify the dialling node
//! and to serve clients that do not use TLS.

use quorate_transport::tls::{Authorities, Identity, TlsClient, TlsServer};
use std::io;
use std::net::{TcpListener, TcpStream};
use std::path::Path;

/// A TLS server and a TLS client, both using the certificate of node 1.
#[derive(Clone)]
pub struct Tunnel(TlsServer, TlsClient);

impl Tunnel {
    /// Loads the certificates that `--role certs` wrote to `dir`.
    pub fn new(dir: &Path) -> Tunnel {
        let authorities = Authorities::read(&dir.join("ca.crt")).unwrap();
        let own = Identity::read(&dir.join("node-1.crt"), &dir.join("node-1.key")).unwrap();
        Tunnel(
            TlsServer::new(&own, &authorities, true).unwrap(),
            TlsClient::new(Some(&own), &authorities).unwrap(),
        )
    }

    /// Wraps a TLS connection with a node and returns a plaintext stream. The tunnel acts as the
    /// TLS server if the node opened the connection (`has_dialled`), and otherwise as the client.
    pub fn open(&self, node: TcpStream, has_dialled: bool) -> io::Result<TcpStream> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let (near, far) = (TcpStream::connect(listener.local_addr()?)?, listener.accept()?.0);
        let Tunnel(server, client) = self.clone();
        let carried = async move {
            let [node, far] = [node, far].map(|stream| {
                stream.set_nonblocking(true)?;
                stream.set_nodelay(true)?;
                tokio::net::TcpStream::from_std(stream)
            });
            let mut node = if has_dialled {
                server.accept(node?).await?
            } else {
                client.connect("127.0.0.1", node?).await?
            };
            tokio::io::copy_bidirectional(node.io(), &mut far?).await
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        std::thread::spawn(move || runtime.block_on(carried));
        Ok(near)
    }
}

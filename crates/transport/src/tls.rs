//! TLS 1.2 and 1.3 using rustls: certificates, handshakes and peer identity.
//!
//! Session resumption is disabled. Every handshake therefore checks the certificates again, and
//! worker threads share no session cache.

use super::socket::TcpStream;
use super::stream::Stream;
use quorate_base::error::Declined;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig};
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// The first byte of a TLS handshake (RFC 8446, section 5.1). No RESP or HTTP request starts with
/// it.
const HANDSHAKE: u8 = 22;

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

fn in_file<E: Display>(file: &Path) -> impl Fn(E) -> Declined {
    move |error| Declined(format!("{}: {error}", file.display()))
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Declined> {
    let read = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let read = Some(read.map_err(in_file(file))?).filter(|read| !read.is_empty());
    read.ok_or("no PEM certificate found").map_err(in_file(file))
}

/// The trusted certificate authorities.
#[derive(Clone, Debug)]
pub struct Authorities(Arc<RootCertStore>);

impl Authorities {
    /// Loads the authorities from a PEM file.
    ///
    /// # Errors
    /// A message with the file name and the problem.
    pub fn read(file: &Path) -> Result<Authorities, Declined> {
        let mut roots = RootCertStore::empty();
        certificates(file)?
            .into_iter()
            .try_for_each(|one| roots.add(one))
            .map_err(in_file(file))?;
        Ok(Authorities(Arc::new(roots)))
    }

    /// Loads the authorities from the system's trust store.
    pub fn from_system() -> Authorities {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Authorities(Arc::new(roots))
    }
}

/// A certificate with its chain and private key.
pub struct Identity {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    file: PathBuf,
}

impl Identity {
    /// Loads a certificate chain and its private key from PEM files.
    ///
    /// # Errors
    /// A message with the file name and the problem. It never contains key material.
    pub fn read(certificate: &Path, key: &Path) -> Result<Identity, Declined> {
        let read = PrivateKeyDer::from_pem_file(key).map_err(|error| match error {
            rustls::pki_types::pem::Error::Io(error) => error.to_string(),
            _ => "no unencrypted PEM private key found".to_owned(),
        });
        Ok(Identity {
            chain: certificates(certificate)?,
            key: read.map_err(in_file(key))?,
            file: certificate.into(),
        })
    }

    /// Returns the certificate's expiry time in Unix seconds.
    pub fn expires(&self) -> Option<i64> {
        let (_, parsed) = x509_parser::parse_x509_certificate(self.chain.first()?).ok()?;
        Some(parsed.validity().not_after.timestamp())
    }

    /// Verifies the certificate as a server certificate for `host`. If `dials` is set, also
    /// verifies it as a client certificate, as other nodes would.
    ///
    /// # Errors
    /// The reason that a peer would reject the certificate.
    pub fn check(
        &self,
        authorities: &Authorities,
        host: &str,
        dials: bool,
    ) -> Result<(), Declined> {
        let check = || -> Result<(), Box<dyn std::error::Error>> {
            let ((own, chain), now) =
                (self.chain.split_first().ok_or("no certificate")?, UnixTime::now());
            let as_server =
                WebPkiServerVerifier::builder_with_provider(authorities.0.clone(), provider())
                    .build()?;
            as_server.verify_server_cert(own, chain, &server_name(host)?, &[], now)?;
            if dials {
                WebPkiClientVerifier::builder_with_provider(authorities.0.clone(), provider())
                    .build()?
                    .verify_client_cert(own, chain, now)?;
            }
            Ok(())
        };
        check().map_err(|error| {
            Declined(format!(
                "{}: peers would reject this certificate ({error})",
                self.file.display()
            ))
        })
    }
}

fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(host.to_owned()).map_err(io::Error::other)
}

/// The TLS configuration for accepting connections.
#[derive(Clone, Debug)]
pub struct TlsServer(Arc<ServerConfig>);

impl TlsServer {
    /// Creates a server that verifies any client certificate, and requires one if
    /// `needs_certificate` is set.
    ///
    /// # Errors
    /// Fails if the key does not match the certificate.
    pub fn new(
        own: &Identity,
        authorities: &Authorities,
        needs_certificate: bool,
    ) -> Result<TlsServer, Declined> {
        let clients =
            WebPkiClientVerifier::builder_with_provider(authorities.0.clone(), provider());
        let clients = if needs_certificate { clients } else { clients.allow_unauthenticated() };
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_client_cert_verifier(clients.build().map_err(|error| error.to_string())?)
            .with_single_cert(own.chain.clone(), own.key.clone_key())
            .map_err(in_file(&own.file))?;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(TlsServer(Arc::new(config)))
    }

    /// Performs the server handshake. The caller must apply a timeout.
    ///
    /// # Errors
    /// Fails if either side rejects the handshake.
    pub async fn accept(&self, socket: TcpStream) -> io::Result<Stream> {
        Ok(Stream::Tls(Box::new(TlsAcceptor::from(self.0.clone()).accept(socket).await?.into())))
    }
}

/// The TLS configuration for outgoing connections. It verifies the host name in the server's
/// certificate.
#[derive(Clone, Debug)]
pub struct TlsClient(Arc<ClientConfig>);

impl TlsClient {
    /// Creates a client, with `own` as its optional client certificate.
    ///
    /// # Errors
    /// Fails if the key does not match the certificate.
    pub fn new(own: Option<&Identity>, authorities: &Authorities) -> Result<TlsClient, Declined> {
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(authorities.0.clone());
        let mut config = match own {
            Some(own) => builder
                .with_client_auth_cert(own.chain.clone(), own.key.clone_key())
                .map_err(in_file(&own.file))?,
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        Ok(TlsClient(Arc::new(config)))
    }

    /// Performs the client handshake with `host`. The caller must apply a timeout.
    ///
    /// # Errors
    /// Fails if either side rejects the handshake.
    pub async fn connect(&self, host: &str, socket: TcpStream) -> io::Result<Stream> {
        let stream = TlsConnector::from(self.0.clone()).connect(server_name(host)?, socket).await?;
        Ok(Stream::Tls(Box::new(stream.into())))
    }

    /// Creates the TLS state for a connection to `host`, for callers without an async runtime.
    pub(super) fn begin(&self, host: &str) -> io::Result<ClientConnection> {
        ClientConnection::new(self.0.clone(), server_name(host)?).map_err(io::Error::other)
    }
}

/// Peeks at a connection's first byte, and returns whether it starts a TLS handshake.
///
/// # Errors
/// Fails if the connection closes before sending a byte.
pub async fn begins_handshake(socket: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    match socket.peek(&mut first).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(first == [HANDSHAKE]),
    }
}

impl Stream {
    /// Returns the peer's verified certificate, if it presented one.
    fn certificate(&self) -> Option<&CertificateDer<'static>> {
        let Stream::Tls(stream) = self else { return None };
        stream.get_ref().1.peer_certificates()?.first()
    }

    /// Returns the channel binding (RFC 9266), a value known only to the two ends of this TLS
    /// connection. Nodes bind their authentication proofs to it, so that a proof cannot be relayed
    /// to another connection. Returns `None` for plaintext.
    ///
    /// # Errors
    /// Fails if the handshake is incomplete.
    pub fn channel_binding(&self) -> io::Result<Option<[u8; 32]>> {
        const LABEL: &[u8] = b"EXPORTER-Channel-Binding";
        let Stream::Tls(stream) = self else { return Ok(None) };
        let exported = match &**stream {
            TlsStream::Client(own) => {
                own.get_ref().1.export_keying_material([0; 32], LABEL, Some(b""))
            }
            TlsStream::Server(own) => {
                own.get_ref().1.export_keying_material([0; 32], LABEL, Some(b""))
            }
        };
        exported.map(Some).map_err(io::Error::other)
    }

    /// Returns whether the peer presented a certificate that is valid for `host`.
    pub fn is_certified_for(&self, host: &str) -> bool {
        let parsed = self.certificate().and_then(|shown| ParsedCertificate::try_from(shown).ok());
        parsed
            .zip(server_name(host).ok())
            .is_some_and(|(shown, name)| verify_server_name(&shown, &name).is_ok())
    }

    /// Returns the common name in the peer's certificate, which may be empty. Returns `None` if
    /// there is no certificate.
    pub fn common_name(&self) -> Option<String> {
        let (_, parsed) = x509_parser::parse_x509_certificate(self.certificate()?).ok()?;
        let name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        Some(name.unwrap_or_default().to_owned())
    }
}

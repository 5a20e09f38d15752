//! The settings of a chat server.

use redis::{
    Client, ClientTlsConfig, ConnectionAddr, IntoConnectionInfo, RedisConnectionInfo, RedisError,
    TlsCertificates,
};
use std::num::NonZeroU32;
use std::time::Duration;

/// The configuration of a chat server.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The URL under which clients reach the server, as `http://host:port`. Defaults to the listen
    /// address.
    pub advertise: Option<String>,
    /// The `host:port` client addresses of the cluster's nodes.
    pub nodes: Vec<String>,
    /// The credentials for the cluster.
    pub access: crate::Access,
    /// The numbers of the durable table and the presence table.
    pub tables: [i64; 2],
    /// The approximate number of requests allowed per user per second. The burst limit is twice
    /// this.
    pub calls: NonZeroU32,
    /// The maximum number of concurrent connections.
    pub connections: usize,
    /// The lifetime of a session.
    pub session: Duration,
}

/// The credentials and TLS settings for connecting to a protected cluster.
#[derive(Clone, Default)]
pub struct Access {
    /// The user name and password.
    pub login: Option<(String, String)>,
    /// The CA certificate in PEM format. TLS is used if this is set.
    pub authority: Option<Vec<u8>>,
    /// The client certificate and its private key.
    pub identity: Option<(Vec<u8>, Vec<u8>)>,
}

impl std::fmt::Debug for Access {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Access").finish_non_exhaustive()
    }
}

impl Access {
    pub(crate) fn client(&self, host: String, port: u16, table: i64) -> Result<Client, RedisError> {
        let mut settings = RedisConnectionInfo::default().set_db(table).set_skip_set_lib_name();
        if let Some((user, password)) = &self.login {
            settings = settings.set_username(user).set_password(password);
        }
        if self.authority.is_none() {
            return Client::open((host, port).into_connection_info()?.set_redis_settings(settings));
        }
        let address = ConnectionAddr::TcpTls { host, port, insecure: false, tls_params: None };
        let client_tls = self
            .identity
            .clone()
            .map(|(client_cert, client_key)| ClientTlsConfig { client_cert, client_key });
        let certificates = TlsCertificates { client_tls, root_cert: self.authority.clone() };
        Client::build_with_tls(
            address.into_connection_info()?.set_redis_settings(settings),
            certificates,
        )
    }
}

//! Authentication of HTTP requests, which happens before the body is read. The health endpoints and
//! the console's static files are exempt.
//!
//! A page on another site can make a browser send requests, even to a node that needs no password.
//! `/put` has its own cross-site check, and this module makes two more:
//!
//! | Attack | Check |
//! | --- | --- |
//! | A cross-site request to the console's API | The request needs the header [`CONSOLE_HEADER`]. A browser sends it to another site only after a CORS preflight, which this server never grants. |
//! | DNS rebinding | A browser without credentials must use the node's name, `localhost` or an IP. |

use super::error::HttpError;
use super::{HttpState, NodeRequest};
use crate::net::listen::SocketAddr;
use axum::Extension;
use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_acl::password::PasswordHash;
use quorate_acl::user::User;
use quorate_cluster::presence::Period;
use quorate_commands::CommandError;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::spec;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::oneshot;

/// The header that every request to the console's API must have, with any value.
const CONSOLE_HEADER: &str = "quorate-console";

/// The client side of an HTTP connection.
#[derive(Clone, Debug)]
pub(super) struct Remote {
    pub(super) address: SocketAddr,
    /// The common name in the client's certificate. It identifies the user if a request has no
    /// valid `Authorization` header.
    pub(super) common_name: Option<String>,
    /// Whether an admitted request or a health check is in progress. Otherwise the connection may
    /// be evicted to make room for a new one.
    pub(super) is_busy: Arc<AtomicBool>,
    /// Whether any request on this connection has passed authentication, including on a node that
    /// requires none. Never cleared. Without it, the connection is closed after
    /// `UNAUTHENTICATED_REQUESTS_MAX` responses.
    pub(super) is_admitted: Arc<AtomicBool>,
    /// The period in which the current request may have arrived.
    pub(super) period: Period,
}

/// The credentials presented with a request.
#[derive(Debug)]
pub enum ClientCredentials {
    /// No credentials.
    None,
    /// A bearer token (RFC 6750).
    Token(PasswordHash),
    /// A user and a password (RFC 7617).
    Password(Vec<u8>, PasswordHash),
    /// A [ticket](quorate_acl::ticket) from an earlier login to the console.
    Ticket(Vec<u8>),
    /// A client certificate with this common name.
    Certificate(String),
}

/// A request to the node to authenticate and authorise an HTTP request.
#[derive(Debug)]
pub struct Admit {
    /// The client's address.
    pub address: SocketAddr,
    /// The period in which the request may have arrived.
    pub period: Period,
    /// The credentials that the client presented.
    pub proof: ClientCredentials,
    /// Whether the request accesses keys or the console, as opposed to node status or metrics.
    /// The user's permissions are then checked later, for each command or view.
    pub is_for_keys: bool,
    /// Whether a caller with a password or the token gets a ticket.
    pub wants_ticket: bool,
    /// The channel for the result: the caller's identity, or the text of a RESP error.
    pub reply: oneshot::Sender<Result<Caller, CommandError>>,
}

/// The identity behind an admitted request.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The client's address.
    pub address: SocketAddr,
    /// The period in which the request may have arrived.
    pub period: Period,
    /// The user whose ACL rules apply. `None` if no rules apply: for the bearer token, which grants
    /// access to the whole HTTP API, or for a client certificate on a request that accesses no
    /// keys.
    pub user: Option<Arc<[u8]>>,
    /// The caller's permissions in the console: those of `user`, or the fixed ones of the token.
    pub acl: Arc<User>,
    /// Whether the caller authenticated with a secret or a certificate. If not, its requests are
    /// checked for DNS rebinding.
    pub is_authenticated: bool,
    /// The ticket in Base64, if one was requested.
    pub ticket: Option<String>,
}

impl Caller {
    /// Checks that the caller may run a command, which must have a valid number of arguments.
    ///
    /// # Errors
    /// The text of a RESP error.
    pub fn check<A: AsRef<[u8]>>(&self, command: &[A]) -> Result<(), CommandError> {
        let args: ArgvBuf = command.iter().map(AsRef::as_ref).collect();
        let spec = spec::find(args.argv()).ok_or("ERR unknown command")?;
        self.acl
            .rights()
            .check(spec, args.argv())
            .map_err(|denial| denial.error(self.acl.name()).into())
    }

    /// Returns whether the caller may run a command.
    pub fn may<A: AsRef<[u8]>>(&self, command: &[A]) -> bool {
        self.check(command).is_ok()
    }
}

pub(super) async fn admit(
    State(site): State<HttpState>,
    Extension(Remote { address, common_name, is_busy, is_admitted, period }): Extension<Remote>,
    mut request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    let path = request.uri().path();
    if super::health::is_endpoint(path) {
        is_busy.store(true, Ordering::Relaxed);
        return Ok(next.run(request).await);
    }
    if is_file(path) {
        return Ok(next.run(request).await);
    }
    let is_for_console = path.starts_with("/api/");
    // This check comes first, so that another site cannot cause failed logins either.
    if is_for_console && !request.headers().contains_key(CONSOLE_HEADER) {
        let text = "missing header: requests to the console's API need Quorate-Console: 1";
        return Err(HttpError::new(StatusCode::FORBIDDEN, text));
    }
    let is_for_keys =
        is_for_console || matches!(path, "/get" | "/put") || path.starts_with("/tables/");
    let wants_ticket = path == "/api/session";
    let proof = authorization(request.headers())
        .filter(|proof| is_for_console || !matches!(proof, ClientCredentials::Ticket(_)))
        .or(common_name.map(ClientCredentials::Certificate))
        .unwrap_or(ClientCredentials::None);
    let silent = || HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "the node is not responding");
    let (reply, replied) = oneshot::channel();
    site.node_requests
        .send(NodeRequest::Admit(Admit {
            address,
            period,
            proof,
            is_for_keys,
            wants_ticket,
            reply,
        }))
        .await
        .map_err(|_| silent())?;
    let caller = replied.await.map_err(|_| silent())?.map_err(HttpError::from_command_error)?;
    if !caller.is_authenticated && is_dns_rebinding(request.headers(), &site.catalog.host) {
        return Err(HttpError::new(
            StatusCode::FORBIDDEN,
            "without a password, browser requests must use this node's own host name, localhost, \
             or an IP address",
        ));
    }
    let permit = is_for_keys.then(|| site.key_requests.try_acquire()).transpose();
    let _permit = permit.map_err(|_| {
        let text = "too many requests for keys are in progress: retry later";
        HttpError::new(StatusCode::SERVICE_UNAVAILABLE, text)
    })?;
    is_busy.store(true, Ordering::Relaxed);
    is_admitted.store(true, Ordering::Relaxed);
    request.extensions_mut().insert(caller);
    Ok(next.run(request).await)
}

fn authorization(headers: &HeaderMap) -> Option<ClientCredentials> {
    let (scheme, value) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(ClientCredentials::Token(PasswordHash::of(value.trim().as_bytes())));
    }
    if scheme.eq_ignore_ascii_case("ticket") {
        return STANDARD.decode(value.trim()).ok().map(ClientCredentials::Ticket);
    }
    let pair =
        STANDARD.decode(value.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let colon = memchr::memchr(b':', &pair)?;
    Some(ClientCredentials::Password(pair[..colon].to_vec(), PasswordHash::of(&pair[colon + 1..])))
}

/// Returns whether the request appears to come from a browser: it has `Accept-Language` or a
/// Mozilla `User-Agent`. A web page cannot remove both. Only such requests are checked for DNS
/// rebinding.
fn is_browser(headers: &HeaderMap) -> bool {
    headers.contains_key(header::ACCEPT_LANGUAGE)
        || headers
            .get(header::USER_AGENT)
            .is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
}

/// Returns whether a browser addressed this node by an unexpected host name. In a DNS rebinding
/// attack, a site points its own name at this node, so that the browser treats the node as part of
/// that site.
fn is_dns_rebinding(headers: &HeaderMap, own: &str) -> bool {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let is_own = |host: &str| {
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || [own, "localhost"].contains(&host)
    };
    is_browser(headers)
        && !text(header::HOST).parse::<Authority>().is_ok_and(|authority| is_own(authority.host()))
}

/// Returns whether a path names a static file. These contain no data, and need no credentials.
pub(super) fn is_file(path: &str) -> bool {
    path == "/" || path.starts_with("/assets/")
}

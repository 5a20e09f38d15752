//! Who makes a request. That is settled before its body is read; the health endpoints are public.

use super::answer::Problem;
use super::{Ask, Site};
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
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::oneshot;

/// The other end of a connection.
#[derive(Clone, Debug)]
pub(super) struct Remote {
    pub(super) address: SocketAddr,
    /// The common name of its certificate.
    pub(super) certified: Option<String>,
    /// Raised once a request is admitted. Until then the connection gives way to a new one.
    pub(super) is_busy: Arc<AtomicBool>,
    /// Raised for good once it has shown who it is, or did not have to.
    pub(super) is_known: Arc<AtomicBool>,
}

/// What a request shows.
#[derive(Debug)]
pub enum Proof {
    /// Nothing.
    None,
    /// A bearer token (RFC 6750).
    Token(PasswordHash),
    /// A user and a password (RFC 7617).
    Password(Vec<u8>, PasswordHash),
    /// A certificate with this common name.
    Certificate(String),
}

/// May this request go on?
#[derive(Debug)]
pub struct Admit {
    /// The client's end of its connection.
    pub address: SocketAddr,
    /// What it shows.
    pub proof: Proof,
    /// Whether it is about keys, and not about the node.
    pub is_for_keys: bool,
    /// Who it is, or an error as a command would have it.
    pub reply: oneshot::Sender<Result<Caller, String>>,
}

/// Who has made a request that is admitted.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The client's end of its connection.
    pub address: SocketAddr,
    /// The user whose rules hold. None for the token, which may do all that HTTP offers.
    pub user: Option<Arc<[u8]>>,
    /// Whether it took a secret or a certificate to get in.
    pub is_proven: bool,
}

pub(super) async fn admit(
    State(site): State<Site>,
    Extension(Remote { address, certified, is_busy, is_known }): Extension<Remote>,
    mut request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let path = request.uri().path();
    if super::health::is_endpoint(path) {
        is_busy.store(true, Ordering::Relaxed);
        return Ok(next.run(request).await);
    }
    let is_for_keys = matches!(path, "/get" | "/put") || path.starts_with("/tables/");
    let proof = authorization(request.headers())
        .or(certified.map(Proof::Certificate))
        .unwrap_or(Proof::None);
    let silent = || Problem::new(StatusCode::SERVICE_UNAVAILABLE, "the node does not answer");
    let (reply, replied) = oneshot::channel();
    site.asks
        .send(Ask::Admit(Admit { address, proof, is_for_keys, reply }))
        .await
        .map_err(|_| silent())?;
    let caller = replied.await.map_err(|_| silent())?.map_err(Problem::of_command)?;
    if is_for_keys && !caller.is_proven && is_rebound(request.headers(), &site.catalog.host) {
        return Err(Problem::new(
            StatusCode::FORBIDDEN,
            "a browser has to ask for this node by its own name",
        ));
    }
    is_busy.store(true, Ordering::Relaxed);
    is_known.store(true, Ordering::Relaxed);
    request.extensions_mut().insert(caller);
    Ok(next.run(request).await)
}

fn authorization(headers: &HeaderMap) -> Option<Proof> {
    let (scheme, value) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(Proof::Token(PasswordHash::of(value.trim().as_bytes())));
    }
    let pair =
        STANDARD.decode(value.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let colon = memchr::memchr(b':', &pair)?;
    Some(Proof::Password(pair[..colon].to_vec(), PasswordHash::of(&pair[colon + 1..])))
}

/// No page can take both of these marks away.
fn is_browser(headers: &HeaderMap) -> bool {
    headers.contains_key(header::ACCEPT_LANGUAGE)
        || headers
            .get(header::USER_AGENT)
            .is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
}

/// Whether a browser asks by a foreign name. A site can point its own name at this node (DNS rebinding), and
/// the browser then takes the node for a part of that site.
fn is_rebound(headers: &HeaderMap, own: &str) -> bool {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let is_own = |host: &str| {
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || [own, "localhost"].contains(&host)
    };
    is_browser(headers)
        && !text(header::HOST).parse::<Authority>().is_ok_and(|asked| is_own(asked.host()))
}

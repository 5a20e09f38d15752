//! The HTTP interface: the web page, the WebSocket endpoint, and the REST API described in
//! `openapi.json`.
//!
//! An HTTP request authenticates with a bearer token, and a WebSocket with its first request.
//! Browsers attach neither automatically, so another site's page cannot act on a user's behalf. As
//! a second defence, WebSockets from unknown origins are rejected.

use crate::page;
use crate::protocol::{Call, ChatError, ChatResponse};
use axum::extract::rejection::JsonRejection;
use axum::extract::ws::{WebSocket, WebSocketUpgrade};
use axum::extract::{DefaultBodyLimit, FromRequestParts, Path, Query, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::{delete, get, post, put};
use axum::{Json, Router};
use serde::Deserialize;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

/// The maximum size of a request body or a client's WebSocket frame, in bytes.
pub(crate) const FRAME_MAX: usize = 128 << 10;

/// The timeout for a request, including the time to read its body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The sizes of a WebSocket's read and write buffers, in bytes.
const READ_BYTES: usize = 2 << 10;
const WRITE_BYTES: usize = 4 << 10;

/// Work that an HTTP handler passes to the server's dispatch task.
#[derive(Debug)]
pub(crate) enum ClientInput {
    /// An HTTP request, with the channel for its response.
    Call(ChatRequester, Call, oneshot::Sender<Result<ChatResponse, ChatError>>),
    /// A new WebSocket connection.
    Socket(IpAddr, Box<WebSocket>),
}

/// The sender of an HTTP request.
#[derive(Debug)]
pub(crate) struct ChatRequester {
    /// The session token, if one was presented.
    pub token: Option<String>,
    /// The client's IP address.
    pub from: IpAddr,
}

impl<S: Sync> FromRequestParts<S> for ChatRequester {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<ChatRequester, Infallible> {
        let token = parts.headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let token = token.and_then(|value| value.strip_prefix("Bearer ")).map(str::to_owned);
        let from = parts.extensions.get().copied().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        Ok(ChatRequester { token, from })
    }
}

/// Applies the request timeout, and converts the framework's plain-text rejections to a
/// [`ChatError`].
async fn timeout_and_map_errors(request: Request, next: Next) -> Response {
    let Ok(response) = timeout(REQUEST_TIMEOUT, next.run(request)).await else {
        return ChatError::unknown().into_response();
    };
    let kind = response.headers().get(header::CONTENT_TYPE);
    let is_text = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/plain"));
    match response.status() {
        status if status.is_client_error() && is_text => {
            let text = "invalid path or path parameter: see /openapi.json";
            ChatError::of_status(status.as_u16(), text.into()).into_response()
        }
        _ => response,
    }
}

/// The state shared by all handlers.
#[derive(Clone, Debug)]
pub(crate) struct ChatHttpState {
    /// The queue to the dispatch task.
    pub arrivals: mpsc::Sender<ClientInput>,
    /// The origins of all past and present chat servers. Pages from these origins may open a
    /// WebSocket to this server.
    pub origins: watch::Receiver<Arc<Vec<String>>>,
}

impl IntoResponse for ChatError {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        (status, Json(self)).into_response()
    }
}

/// Builds the router with all paths.
pub(crate) fn router(state: ChatHttpState) -> Router {
    Router::new()
        .route("/", get(home))
        .route("/health", get(async || "ok\n"))
        .route("/openapi.json", get(description))
        .route("/ws", get(upgrade))
        .route("/api/users", get(users).post(register))
        .route("/api/users/me", delete(close_account))
        .route("/api/sessions", post(log_in))
        .route("/api/sessions/current", delete(log_out))
        .route("/api/servers", get(servers))
        .route("/api/my-rooms", get(my_rooms))
        .route("/api/direct/{user}", put(direct))
        .route("/api/rooms", get(rooms))
        .route("/api/rooms/{room}", put(create))
        .route("/api/rooms/{room}/members", get(members))
        .route("/api/rooms/{room}/members/me", put(join).delete(leave))
        .route("/api/rooms/{room}/messages", get(history).post(send))
        .route("/api/rooms/{room}/messages/{number}", put(edit).delete(remove))
        .route("/api/rooms/{room}/read", put(read))
        .fallback(async || ChatError::not_found("unknown path: see /openapi.json"))
        .layer(DefaultBodyLimit::max(FRAME_MAX))
        .layer(from_fn(timeout_and_map_errors))
        .with_state(state)
}

async fn home() -> Response {
    let safe = [
        (header::CONTENT_SECURITY_POLICY, page::policy()),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (safe, Html(page::PAGE)).into_response()
}

async fn description() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], include_str!("openapi.json")).into_response()
}

/// Returns whether a page from `origin` may connect. The origin must match the request's `host` or
/// one of the `known` chat servers.
fn is_allowed_origin(origin: &str, host: &str, known: &[String]) -> bool {
    let authority = |address: &str| {
        let address = address.split_once("://").map_or(address, |(_, rest)| rest);
        // Treat all loopback names as equal.
        address.replace("localhost", "127.0.0.1").replace("[::1]", "127.0.0.1")
    };
    let origin = authority(origin);
    origin == authority(host) || known.iter().any(|known| origin == authority(known))
}

async fn upgrade(
    State(state): State<ChatHttpState>,
    ChatRequester { from, .. }: ChatRequester,
    head: HeaderMap,
    upgrade: WebSocketUpgrade,
) -> Response {
    let text = |name| head.get(name).and_then(|value| value.to_str().ok());
    let host = text(header::HOST).unwrap_or_default();
    let is_foreign = |origin: &str| !is_allowed_origin(origin, host, &state.origins.borrow());
    if text(header::ORIGIN).is_some_and(is_foreign) {
        return ChatError::forbidden("cross-site connections are not allowed").into_response();
    }
    upgrade
        .max_message_size(FRAME_MAX)
        .max_frame_size(FRAME_MAX)
        .read_buffer_size(READ_BYTES)
        .write_buffer_size(WRITE_BYTES)
        .on_upgrade(async move |socket| {
            // If the server has stopped, the socket is simply dropped.
            let _ = state.arrivals.send(ClientInput::Socket(from, Box::new(socket))).await;
        })
}

impl ChatHttpState {
    async fn call(
        &self,
        requester: ChatRequester,
        call: Call,
    ) -> Result<Json<ChatResponse>, ChatError> {
        let (reply, answer) = oneshot::channel();
        let stopping = |_| ChatError::busy("the server is shutting down");
        self.arrivals.try_send(ClientInput::Call(requester, call, reply)).map_err(|_| {
            ChatError::busy("too many requests in progress: the request was not executed")
        })?;
        answer.await.map_err(stopping)?.map(Json)
    }
}

type Outcome = Result<Json<ChatResponse>, ChatError>;
type Body<T> = Result<Json<T>, JsonRejection>;

fn body<T>(body: Body<T>) -> Result<T, ChatError> {
    body.map(|Json(body)| body).map_err(|refused| ChatError::invalid(refused.body_text()))
}

#[derive(Debug, Deserialize)]
struct Credentials {
    name: String,
    password: String,
}

async fn register(
    State(state): State<ChatHttpState>,
    requester: ChatRequester,
    sent: Body<Credentials>,
) -> Outcome {
    let Credentials { name, password } = body(sent)?;
    state.call(requester, Call::Register { name, password }).await
}

async fn log_in(
    State(state): State<ChatHttpState>,
    requester: ChatRequester,
    sent: Body<Credentials>,
) -> Outcome {
    let Credentials { name, password } = body(sent)?;
    state.call(requester, Call::LogIn { name, password }).await
}

async fn log_out(State(state): State<ChatHttpState>, requester: ChatRequester) -> Outcome {
    state.call(requester, Call::LogOut).await
}

#[derive(Debug, Deserialize)]
struct Password {
    password: String,
}

async fn close_account(
    State(state): State<ChatHttpState>,
    requester: ChatRequester,
    sent: Body<Password>,
) -> Outcome {
    let Password { password } = body(sent)?;
    state.call(requester, Call::CloseAccount { password }).await
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct QueryParameters {
    pattern: String,
    cursor: u64,
    before: Option<u64>,
    after: Option<u64>,
    limit: Option<u16>,
}

/// Parses the query string. Unknown parameters are ignored, because browsers and proxies add their
/// own.
fn query(uri: &Uri) -> Result<QueryParameters, ChatError> {
    let parsed = Query::<QueryParameters>::try_from_uri(uri);
    parsed.map(|Query(parsed)| parsed).map_err(|refused| ChatError::invalid(refused.body_text()))
}

async fn users(State(state): State<ChatHttpState>, requester: ChatRequester, uri: Uri) -> Outcome {
    let QueryParameters { pattern, cursor, .. } = query(&uri)?;
    state.call(requester, Call::Users { pattern, cursor }).await
}

async fn servers(State(state): State<ChatHttpState>, requester: ChatRequester) -> Outcome {
    state.call(requester, Call::Servers).await
}

async fn my_rooms(State(state): State<ChatHttpState>, requester: ChatRequester) -> Outcome {
    state.call(requester, Call::MyRooms).await
}

async fn direct(
    State(state): State<ChatHttpState>,
    Path(user): Path<String>,
    requester: ChatRequester,
) -> Outcome {
    state.call(requester, Call::Direct { user }).await
}

async fn rooms(State(state): State<ChatHttpState>, requester: ChatRequester, uri: Uri) -> Outcome {
    state.call(requester, Call::Rooms { pattern: query(&uri)?.pattern }).await
}

async fn create(
    State(state): State<ChatHttpState>,
    Path(room): Path<String>,
    requester: ChatRequester,
) -> Outcome {
    state.call(requester, Call::Create { room }).await
}

async fn members(
    State(state): State<ChatHttpState>,
    Path(room): Path<String>,
    requester: ChatRequester,
) -> Outcome {
    state.call(requester, Call::Members { room }).await
}

async fn join(
    State(state): State<ChatHttpState>,
    Path(room): Path<String>,
    requester: ChatRequester,
) -> Outcome {
    state.call(requester, Call::Join { room }).await
}

async fn leave(
    State(state): State<ChatHttpState>,
    Path(room): Path<String>,
    requester: ChatRequester,
) -> Outcome {
    state.call(requester, Call::Leave { room }).await
}

async fn history(
    State(state): State<ChatHttpState>,
    Path(room): Path<String>,
    requester: ChatRequester,
    uri: Uri,
) -> Outcome {
    let QueryParameters { before, after, limit, .. } = query(&uri)?;
    state.call(requester, Call::History { room, before, after, limit }).await
}

#[derive(Debug, Deserialize)]
struct SendBody {
    id: String,
    text: String,
}

async fn send(
    State(state): State<ChatHttpState>,
    Path(room): Path<String>,
    requester: ChatRequester,
    sent: Body<SendBody>,
) -> Outcome {
    let SendBody { id, text } = body(sent)?;
    state.call(requester, Call::Send { room, id, text }).await
}

#[derive(Debug, Deserialize)]
struct Text {
    text: String,
}

async fn edit(
    State(state): State<ChatHttpState>,
    Path((room, number)): Path<(String, u64)>,
    requester: ChatRequester,
    sent: Body<Text>,
) -> Outcome {
    let Text { text } = body(sent)?;
    state.call(requester, Call::Edit { room, number, text }).await
}

async fn remove(
    State(state): State<ChatHttpState>,
    Path((room, number)): Path<(String, u64)>,
    requester: ChatRequester,
) -> Outcome {
    state.call(requester, Call::Delete { room, number }).await
}

#[derive(Debug, Deserialize)]
struct Number {
    number: u64,
}

async fn read(
    State(state): State<ChatHttpState>,
    Path(room): Path<String>,
    requester: ChatRequester,
    sent: Body<Number>,
) -> Outcome {
    let Number { number } = body(sent)?;
    state.call(requester, Call::Read { room, number }).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pages_of_chat_servers_may_connect() {
        let known = ["http://127.0.0.1:8081".to_owned(), "https://chat.example".to_owned()];
        for (origin, is_allowed) in [
            ("http://localhost:8080", true),
            ("http://127.0.0.1:8080", true),
            ("http://localhost:8081", true),
            ("https://chat.example", true),
            ("https://evil.example", false),
            ("http://127.0.0.1:9999", false),
            ("https://chat.example.evil.example", false),
            ("null", false),
        ] {
            assert_eq!(is_allowed_origin(origin, "localhost:8080", &known), is_allowed, "{origin}");
        }
    }
}

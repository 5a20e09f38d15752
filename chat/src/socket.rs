//! Serves one WebSocket client: executes its requests and pushes the events of its rooms.

use crate::accounts::Session;
use crate::delivery::SocketId;
use crate::hub::QUEUED_FRAMES_MAX;
use crate::protocol::{Call, ChatError, ChatResponse, SocketRequest};
use crate::rooms::frame;
use crate::service::ChatServer;
use axum::body::Bytes;
use axum::extract::ws::{CloseFrame, Message, Utf8Bytes, WebSocket, close_code};
use futures::stream::FuturesUnordered;
use futures::{SinkExt, StreamExt};
use serde::Serialize;
use std::convert::Infallible;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, timeout};

/// The maximum number of concurrent requests per client. At the limit, the server stops reading
/// until one completes.
const CALLS_MAX: usize = 64;

/// The ping interval. A client is disconnected if it is silent for a whole interval after a ping,
/// or has not authenticated when the first ping is due.
const PING_INTERVAL: Duration = Duration::from_secs(20);

/// How long a write may stay blocked because the client is not reading.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Serialize)]
struct SuccessFrame<'a> {
    request_id: u64,
    #[serde(flatten)]
    outcome: &'a ChatResponse,
}

#[derive(Serialize)]
struct ErrorFrame<'a> {
    request_id: u64,
    #[serde(flatten)]
    problem: &'a ChatError,
}

/// Encodes the response to the request with the ID `request_id`.
fn reply(request_id: u64, outcome: &Result<ChatResponse, ChatError>) -> Utf8Bytes {
    match outcome {
        Ok(outcome) => frame(&SuccessFrame { request_id, outcome }),
        Err(problem) => frame(&ErrorFrame { request_id, problem }),
    }
}

/// Serves a client until either side closes the connection.
pub(crate) async fn handle_socket(
    site: Rc<ChatServer>,
    mut socket: WebSocket,
    (id, from): (SocketId, IpAddr),
) {
    let ended = serve(&site, &mut socket, (id, from)).await;
    site.disconnect(id);
    if let Err(Some((code, reason))) = ended {
        let close = Message::Close(Some(CloseFrame { code, reason: reason.into() }));
        // The client may not be reading, so the close frame needs a timeout too.
        let _ = timeout(WRITE_TIMEOUT, socket.send(close)).await;
    }
}

/// The code and reason of a close frame that the server sends.
type Closing = (u16, &'static str);

async fn serve(
    site: &Rc<ChatServer>,
    socket: &mut WebSocket,
    (id, from): (SocketId, IpAddr),
) -> Result<Infallible, Option<Closing>> {
    // After authentication the hub owns the only sender. It drops the sender to disconnect the
    // client.
    let (output, mut frames) = mpsc::channel::<Utf8Bytes>(QUEUED_FRAMES_MAX);
    let mut output = Some(output);
    let mut session: Option<Session> = None;
    let mut calls = FuturesUnordered::new();
    let mut pings = interval(PING_INTERVAL);
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    pings.reset();
    let (mut is_there, mut begins) = (true, false);
    loop {
        tokio::select! {
            biased;
            // Poll this branch first, so that requests start in the order in which they arrived.
            Some((request_id, began, outcome)) = calls.next() => {
                let outcome = match outcome {
                    Ok(Done::Answer(answer)) => Ok(answer),
                    Ok(Done::LoggedIn(answer, begun)) => match output.take() {
                        Some(output) => {
                            let connected = site.connect(id, &begun, output);
                            session = Some(begun);
                            connected.map(|()| answer)
                        }
                        None => Err(ChatError::invalid("this connection is already logged in".into())),
                    },
                    Err(problem) => Err(problem),
                };
                // Allow another login attempt after a failed one.
                if began && session.is_none() {
                    begins = false;
                }
                write(socket, reply(request_id, &outcome), &mut frames).await?;
            }
            frame = frames.recv() => match frame {
                Some(frame) => write(socket, frame, &mut frames).await?,
                None => {
                    // Still respond to the requests in progress. One of them may be the logout that
                    // ended the session.
                    let answer = async {
                        while let Some((request_id, _, outcome)) = calls.next().await {
                            let outcome = outcome.map(|done| match done {
                                Done::Answer(answer) | Done::LoggedIn(answer, _) => answer,
                            });
                            write(socket, reply(request_id, &outcome), &mut frames).await?;
                        }
                        Ok::<(), Option<Closing>>(())
                    };
                    let _ = timeout(WRITE_TIMEOUT, answer).await;
                    return Err(Some((close_code::POLICY, "the session has ended, or the client is too slow")));
                }
            },
            _ = pings.tick() => {
                if !is_there || session.is_none() {
                    return Err(Some((close_code::POLICY, "idle timeout")));
                }
                is_there = false;
                send(socket, Message::Ping(Bytes::new())).await?;
            }
            message = socket.recv(), if calls.len() < CALLS_MAX => {
                is_there = true;
                let text = match message {
                    Some(Ok(Message::Text(text))) => text,
                    Some(Ok(Message::Binary(_))) => {
                        return Err(Some((close_code::UNSUPPORTED, "only text frames are supported")));
                    }
                    Some(Ok(Message::Ping(_) | Message::Pong(_))) => continue,
                    // The library has already handled oversized frames and protocol errors.
                    Some(Ok(Message::Close(_)) | Err(_)) | None => return Err(None),
                };
                match serde_json::from_str(&text) {
                    Ok(SocketRequest { request_id, call }) => {
                        // Password hashing is expensive, so allow only one login at a time.
                        let is_second = call.is_login() && std::mem::replace(&mut begins, true);
                        let auth = if is_second { SocketAuth::DuplicateLogin } else { SocketAuth::of(session.clone()) };
                        calls.push(execute(site.clone(), auth, (id, from), request_id, call));
                    }
                    Err(error) => {
                        // The error has no request ID, because the request could not be parsed.
                        let problem = ChatError::invalid(format!("invalid call: {error}"));
                        write(socket, frame(&problem), &mut frames).await?;
                    }
                }
            }
        }
    }
}

/// Writes `frame` and all other queued frames, then flushes once.
async fn write(
    socket: &mut WebSocket,
    frame: Utf8Bytes,
    frames: &mut mpsc::Receiver<Utf8Bytes>,
) -> Result<(), Option<Closing>> {
    let write = async {
        socket.feed(Message::Text(frame)).await?;
        while let Ok(frame) = frames.try_recv() {
            socket.feed(Message::Text(frame)).await?;
        }
        socket.flush().await
    };
    with_write_timeout(write).await
}

async fn send(socket: &mut WebSocket, message: Message) -> Result<(), Option<Closing>> {
    with_write_timeout(socket.send(message)).await
}

async fn with_write_timeout(
    write: impl Future<Output = Result<(), axum::Error>>,
) -> Result<(), Option<Closing>> {
    match timeout(WRITE_TIMEOUT, write).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(None),
        Err(_) => Err(Some((
            close_code::POLICY,
            "client too slow: reconnect and resume from your last position",
        ))),
    }
}

/// The result of a successful request. A login also returns its session.
enum Done {
    Answer(ChatResponse),
    LoggedIn(ChatResponse, Session),
}

/// The authentication state of a connection when a request arrives.
enum SocketAuth {
    /// The client has not authenticated.
    Anonymous,
    /// The client is authenticated with this session.
    User(Session),
    /// The request is a login, but another login has already succeeded or is in progress.
    DuplicateLogin,
}

impl SocketAuth {
    fn of(session: Option<Session>) -> SocketAuth {
        session.map_or(SocketAuth::Anonymous, SocketAuth::User)
    }
}

async fn execute(
    site: Rc<ChatServer>,
    auth: SocketAuth,
    (id, from): (SocketId, IpAddr),
    request_id: u64,
    call: Call,
) -> (u64, bool, Result<Done, ChatError>) {
    let begins = call.is_login();
    let done = match &auth {
        SocketAuth::Anonymous if call.is_login() => {
            let begun = site.authenticate(call, from, true).await;
            begun.map(|(answer, session)| Done::LoggedIn(answer, session))
        }
        SocketAuth::Anonymous => Err(ChatError::unauthorized("log in first")),
        SocketAuth::User(session) if !call.is_login() => {
            site.call(session, (Some(id), from), call).await.map(Done::Answer)
        }
        SocketAuth::User(_) | SocketAuth::DuplicateLogin => Err(ChatError::invalid(
            "this connection is already logged in: the request was not executed".into(),
        )),
    };
    (request_id, matches!(auth, SocketAuth::Anonymous) && begins, done)
}

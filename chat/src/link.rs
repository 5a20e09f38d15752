//! A WebSocket connection to a chat server, used by the terminal client and the load generator.

use crate::protocol::{Call, SocketRequest};
use futures::{SinkExt, StreamExt};
use serde_json::Value;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::{Message, Utf8Bytes};
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async};

/// The timeout for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// The reason that a request failed.
#[derive(Debug)]
pub(crate) enum ChatCallError {
    /// The connection was lost or timed out. The request may or may not have been executed.
    Lost,
    /// The server rejected the request, with an error code and a human-readable message.
    Refused(String, String),
}

/// A client's connection to a chat server.
#[derive(Debug)]
pub(crate) struct Link {
    socket: WebSocketStream<MaybeTlsStream<TcpStream>>,
    last_request_id: u64,
}

impl Link {
    /// Connects to a server given as `http://host:port` or `host:port`.
    pub(crate) async fn open(server: &str) -> Option<Link> {
        let address = server.strip_prefix("http://").unwrap_or(server);
        let connected = timeout(CONNECT_TIMEOUT, connect_async(format!("ws://{address}/ws"))).await;
        let (socket, _) = connected.ok()?.ok()?;
        if let MaybeTlsStream::Plain(stream) = socket.get_ref() {
            // Messages are short and latency-sensitive, so disable Nagle's algorithm.
            let _ = stream.set_nodelay(true);
        }
        Some(Link { socket, last_request_id: 0 })
    }

    /// Sends a request without waiting for the response, and returns the request ID.
    pub(crate) async fn send(&mut self, call: Call) -> Result<u64, ChatCallError> {
        self.last_request_id += 1;
        let request_id = self.last_request_id;
        // These types always serialise to JSON.
        let text = serde_json::to_string(&SocketRequest { request_id, call }).unwrap_or_default();
        self.socket.send(Message::text(text)).await.map_err(|_| ChatCallError::Lost)?;
        Ok(request_id)
    }

    /// Waits for the next text frame.
    pub(crate) async fn next(&mut self) -> Result<Utf8Bytes, ChatCallError> {
        loop {
            match self.socket.next().await {
                Some(Ok(Message::Text(text))) => return Ok(text),
                Some(Ok(Message::Close(_)) | Err(_)) | None => return Err(ChatCallError::Lost),
                Some(Ok(_)) => {}
            }
        }
    }

    /// Sends a request and waits for its response. Other frames that arrive first are passed to
    /// `on_event`.
    pub(crate) async fn call(
        &mut self,
        call: Call,
        mut on_event: impl FnMut(Value),
    ) -> Result<Value, ChatCallError> {
        let request_id = self.send(call).await?;
        let answer = async {
            loop {
                let text = self.next().await?;
                let frame: Value = serde_json::from_str(&text).map_err(|_| ChatCallError::Lost)?;
                if frame["request_id"] != request_id {
                    on_event(frame);
                    continue;
                }
                let text = |name: &str| frame[name].as_str().unwrap_or_default().to_owned();
                return match frame["error"].is_string() {
                    true => Err(ChatCallError::Refused(text("error"), text("text"))),
                    false => Ok(frame),
                };
            }
        };
        timeout(RESPONSE_TIMEOUT, answer).await.unwrap_or(Err(ChatCallError::Lost))
    }
}

/// Deserialises the field `name` of a response. Returns the default value if the field is missing
/// or invalid.
pub(crate) fn response_field<T: serde::de::DeserializeOwned + Default>(
    answer: &Value,
    name: &str,
) -> T {
    T::deserialize(&answer[name]).unwrap_or_default()
}

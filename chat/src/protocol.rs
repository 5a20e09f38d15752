//! The client protocol: requests, responses and pushed events. WebSocket and HTTP clients use the
//! same requests.

use serde::{Deserialize, Serialize};

/// A client request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "method", rename_all = "snake_case")]
pub(crate) enum Call {
    /// Creates an account and starts a session.
    Register { name: String, password: String },
    /// Starts a session.
    LogIn { name: String, password: String },
    /// Authenticates this connection with the token of an existing session, for example after a
    /// reconnect.
    Resume { token: String },
    /// Ends the session.
    LogOut,
    /// Deletes the account.
    CloseAccount { password: String },
    /// Lists one page of the users whose names match a glob pattern (`*` and `?`).
    Users {
        #[serde(default)]
        pattern: String,
        #[serde(default)]
        cursor: u64,
    },
    /// Lists up to 100 public rooms whose names match a glob pattern, most recently active first.
    Rooms {
        #[serde(default)]
        pattern: String,
    },
    /// Lists the user's rooms and direct conversations, with their unread counts.
    MyRooms,
    /// Creates a room and joins it.
    Create { room: String },
    /// Joins a room.
    Join { room: String },
    /// Leaves a room.
    Leave { room: String },
    /// Opens a direct conversation with another user.
    Direct { user: String },
    /// Lists a room's members and their presence.
    Members { room: String },
    /// Returns a page of messages: the latest, or the ones before or after a message number.
    History {
        room: String,
        #[serde(default)]
        before: Option<u64>,
        #[serde(default)]
        after: Option<u64>,
        #[serde(default)]
        limit: Option<u16>,
    },
    /// Stores a message. Requests with the same `id` store it only once, so retries are safe.
    Send { room: String, id: String, text: String },
    /// Replaces the text of one of the user's own messages.
    Edit { room: String, number: u64, text: String },
    /// Deletes one of the user's own messages.
    Delete { room: String, number: u64 },
    /// Marks all messages up to `number` as read.
    Read { room: String, number: u64 },
    /// Signals that the user is typing.
    Typing { room: String },
    /// Subscribes to the events of these rooms, starting after the given positions. Requires a
    /// WebSocket.
    Watch { rooms: Vec<ClientPosition> },
    /// Lists the running chat servers, so that the client can fail over to another.
    Servers,
}

/// A client's position in a room. A subscription delivers the events after it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClientPosition {
    /// The room's name.
    pub room: String,
    /// The number of the last message that the client has.
    #[serde(default)]
    pub after: u64,
    /// The number of the last change that the client has.
    #[serde(default)]
    pub changes: u64,
}

impl Call {
    /// Returns whether this request starts or resumes a session. Only such requests are allowed
    /// before authentication.
    pub(crate) fn is_login(&self) -> bool {
        matches!(self, Call::Register { .. } | Call::LogIn { .. } | Call::Resume { .. })
    }
}

/// A request sent over WebSocket, with an ID that the response repeats.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SocketRequest {
    /// The request ID, chosen by the client.
    pub request_id: u64,
    /// The request itself.
    #[serde(flatten)]
    pub call: Call,
}

/// The response to a successful request.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub(crate) enum ChatResponse {
    /// Success, with no data.
    Done {},
    /// A new session and its token.
    Session { name: String, token: String },
    /// The user of a resumed session.
    User { name: String },
    /// A page of user names and the cursor for the next page. Cursor 0 marks the end.
    Users { users: Vec<String>, cursor: u64 },
    /// A list of public rooms.
    Rooms { rooms: Vec<RoomSummary> },
    /// The user's rooms.
    MyRooms { rooms: Vec<OwnRoom> },
    /// The canonical name of the requested room.
    Room { room: String },
    /// The members of a room.
    Members { members: Vec<Member> },
    /// A page of messages, oldest first.
    Messages { messages: Vec<Message>, more: bool },
    /// The number and timestamp of a stored message. A resent message gets those of the original,
    /// or zeros if the original is no longer found.
    Stored { number: u64, timestamp: u64 },
    /// The addresses of the running chat servers.
    Servers { servers: Vec<String> },
}

/// An entry in the list of public rooms.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RoomSummary {
    /// The room's name.
    pub room: String,
    /// The time of the last message or, without one, of the room's creation, in milliseconds since
    /// the Unix epoch.
    pub active: u64,
}

/// An entry in the list of a user's rooms.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwnRoom {
    /// The room's name.
    pub room: String,
    /// The other user, if this is a direct conversation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The number of unread messages.
    pub unread: u64,
    /// The number of the last message. With `changes`, the number of the last change, it is the
    /// position from which to subscribe.
    pub last: u64,
    pub changes: u64,
    /// The time of the last message, in milliseconds since the Unix epoch.
    pub active: u64,
}

/// A member of a room.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    /// The user's name.
    pub name: String,
    /// Whether the user was recently connected to a chat server.
    pub online: bool,
    /// Whether the user is typing in this room.
    pub typing: bool,
}

/// A chat message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Message {
    /// The message's sequence number in its room, starting at 1.
    pub number: u64,
    /// The author.
    pub sender: String,
    /// The ID chosen by the client for deduplication.
    pub id: String,
    /// The text.
    pub text: String,
    /// The time of sending by the chat server's clock, in milliseconds since the Unix epoch.
    pub timestamp: u64,
    /// Whether the text has been edited.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub edited: bool,
}

/// A room event other than a new message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub(crate) enum Change {
    /// A user joined.
    Joined { user: String },
    /// A user left.
    Left { user: String },
    /// A message was edited.
    Edited { number: u64, text: String },
    /// A message was deleted.
    Deleted { number: u64 },
}

/// An event that the server pushes to a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub(crate) enum ChatEvent {
    /// A new message in a room.
    Message {
        room: String,
        #[serde(flatten)]
        message: Message,
    },
    /// A change in a room. Changes are numbered separately from messages.
    Change {
        room: String,
        change: u64,
        #[serde(flatten)]
        kind: Change,
    },
    /// A user is typing.
    Typing { room: String, sender: String },
    /// The user's list of rooms may have changed, so the client should reload it with
    /// `Call::MyRooms`.
    RoomsChanged,
    /// The user is not a member of this room, so the subscription has ended.
    Left { room: String },
    /// The session has ended through logout, expiry or account deletion. The server then closes the
    /// connection.
    SessionEnded,
}

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct ChatError {
    /// The HTTP status code.
    #[serde(skip)]
    pub status: u16,
    /// A machine-readable error code.
    pub error: &'static str,
    /// A human-readable message.
    pub text: String,
}

impl ChatError {
    /// Returns an error for a request that the HTTP framework rejected with `status`.
    pub(crate) fn of_status(status: u16, text: String) -> ChatError {
        ChatError::new(status, "invalid", text)
    }

    const fn new(status: u16, error: &'static str, text: String) -> ChatError {
        ChatError { status, error, text }
    }

    /// Returns the error for a malformed request.
    pub(crate) fn invalid(text: String) -> ChatError {
        ChatError::new(400, "invalid", text)
    }

    /// Returns the error for an unknown session or a wrong password.
    pub(crate) fn unauthorized(text: &str) -> ChatError {
        ChatError::new(401, "unauthorized", text.into())
    }

    /// Returns the error for an action that the user is not allowed to perform.
    pub(crate) fn forbidden(text: &str) -> ChatError {
        ChatError::new(403, "forbidden", text.into())
    }

    /// Returns the error for a resource that does not exist.
    pub(crate) fn not_found(text: &str) -> ChatError {
        ChatError::new(404, "not_found", text.into())
    }

    /// Returns the error for a name that is already in use.
    pub(crate) fn already_exists(text: &str) -> ChatError {
        ChatError::new(409, "already_exists", text.into())
    }

    /// Returns the error for an exceeded quota or rate limit.
    pub(crate) fn rate_limited(text: String) -> ChatError {
        ChatError::new(429, "rate_limited", text)
    }

    /// Returns the error for temporary overload or an unavailable cluster. The client may retry.
    pub(crate) fn busy(text: &str) -> ChatError {
        ChatError::new(503, "busy", text.into())
    }

    /// Returns the error for a permanent failure.
    pub(crate) fn failed(text: &str) -> ChatError {
        ChatError::new(500, "failed", text.into())
    }

    /// Returns the error for a request that may or may not have been executed.
    pub(crate) fn unknown() -> ChatError {
        let text = "the cluster did not respond in time: retry, with the same id for a message";
        ChatError::new(504, "unknown", text.into())
    }
}

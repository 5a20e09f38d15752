//! The names and contents of the service's keys. `docs/using/chat.md` explains the design.
//!
//! All keys of a room have its shard's hash tag, such as `{7}`. The cluster therefore keeps them
//! together, and storing a message involves only one node and its replicas. The tag improves
//! performance and is not needed for correctness.

use std::net::IpAddr;

/// The number of hash tags over which rooms are distributed.
pub(crate) const SHARDS: u32 = 8;

/// Returns the shard of a room.
pub(crate) fn shard(room: &str) -> u32 {
    crc32fast::hash(room.as_bytes()) % SHARDS
}

fn of_room(kind: &str, room: &str) -> String {
    format!("chat:{{{}}}:{kind}:{room}", shard(room))
}

/// Hash: the room's creator and creation time.
pub(crate) fn room(room: &str) -> String {
    of_room("room", room)
}

/// Hash: the room's members and the times at which they joined.
pub(crate) fn members(room: &str) -> String {
    of_room("members", room)
}

/// Stream: the room's messages. Entry `0-57` is message 57.
pub(crate) fn log(room: &str) -> String {
    of_room("log", room)
}

/// Stream: the room's joins, departures, edits and deletions.
pub(crate) fn changes(room: &str) -> String {
    of_room("changes", room)
}

/// Hash: the current text of each edited message, by message number.
pub(crate) fn edits(room: &str) -> String {
    of_room("edits", room)
}

/// Sorted set: the number of the room's messages that each member has read or written. The unread
/// count is the last message number minus this score.
pub(crate) fn read(room: &str) -> String {
    of_room("read", room)
}

/// List: the client-chosen IDs of the user's recent messages in the room, used to detect resent
/// messages. Leaving the room also writes this key, so a transaction that watches it detects the
/// departure.
pub(crate) fn sent(room: &str, user: &str) -> String {
    of_room("sent", &format!("{room}\u{1f}{user}"))
}

/// Sorted set: the public rooms of a shard, scored by the time of their last message or, without
/// one, their creation. The public room list is read from these sets.
pub(crate) fn active(shard: u32) -> String {
    format!("chat:{{{shard}}}:active")
}

/// Sorted set: all users, by name.
pub(crate) const USERS: &str = "chat:users";

/// Hash: the user's password hash, the account's creation time, and the number of rooms that the
/// user has created.
pub(crate) fn user(user: &str) -> String {
    format!("chat:user:{user}")
}

/// Set: the rooms of which the user is a member.
pub(crate) fn rooms_of(user: &str) -> String {
    format!("chat:rooms-of:{user}")
}

/// Set: the user's direct conversations. Other users can start them, so they do not count towards
/// the user's room limit.
pub(crate) fn conversations_of(user: &str) -> String {
    format!("chat:talks-of:{user}")
}

/// Sorted set: the user's sessions, scored by start time.
pub(crate) fn sessions_of(user: &str) -> String {
    format!("chat:sessions-of:{user}")
}

/// Expiring string: the user of the session whose token has the hash `digest`.
pub(crate) fn session(digest: &str) -> String {
    format!("chat:session:{digest}")
}

/// Expiring counter: the login attempts for a user from one address. Counting per address prevents
/// an attacker from locking the user out.
pub(crate) fn attempts(user: &str, from: IpAddr) -> String {
    format!("chat:attempts:{from}:{user}")
}

/// Expiring string: the address of the running chat server that holds registration slot `number`.
/// Clients get these addresses for failover.
pub(crate) fn server(number: u32) -> String {
    format!("chat:server:{number}")
}

/// Expiring string in the presence table: exists while the user is online.
pub(crate) fn presence(user: &str) -> String {
    format!("chat:presence:{user}")
}

/// Expiring string in the presence table: exists while the user is typing in the room.
pub(crate) fn typing(room: &str, user: &str) -> String {
    format!("chat:typing:{room}\u{1f}{user}")
}

/// Channel: notifications of activity in the room.
pub(crate) fn room_channel(room: &str) -> String {
    format!("chat:notify:room:{room}")
}

/// Channel: notifications that the user's rooms or sessions have changed.
pub(crate) fn user_channel(user: &str) -> String {
    format!("chat:notify:user:{user}")
}

/// Set: the addresses of all past and present chat servers. A page from any of them may connect to
/// any server.
pub(crate) const ORIGINS: &str = "chat:origins";

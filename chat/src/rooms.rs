//! Room operations: membership, history, edits, read markers, and reading a room's streams.

use crate::cluster::{ChatTable, Fault, Links, Step};
use crate::delivery::{Item, RoomPosition, RoomRead};
use crate::protocol::{
    Change, ChatError, ChatEvent, ChatResponse, Member, Message, OwnRoom, RoomSummary,
};
use crate::records::{LOG_MAX, now, record_id};
use crate::{keys, names};
use axum::extract::ws::Utf8Bytes;
use redis::aio::MultiplexedConnection;
use redis::{Pipeline, Value, pipe};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat;
use std::rc::Rc;

/// The maximum number of rooms that a user may belong to, and also the maximum that a user may
/// create.
pub(crate) const ROOMS_MAX: u64 = 200;

/// The maximum number of direct conversations per user.
const CONVERSATIONS_MAX: u64 = 1_000;

/// The maximum number of members per room.
pub(crate) const MEMBERS_MAX: u64 = 5_000;

/// The number of members, in name order, for which the member list includes presence. The remaining
/// members are shown as offline.
const PRESENCE_SHOWN_MAX: usize = 200;

/// The maximum number of messages in a history page. `READING_MAX` limits the entries per stream in
/// one read for subscribers.
pub(crate) const PAGE_MAX: u16 = 100;
const READING_MAX: usize = 100;

/// The approximate number of changes that a room retains for reconnecting clients.
const CHANGES_MAX: usize = 10_000;

/// The number of edited texts in a room at which an edit of another message first prunes the edits
/// of trimmed messages. It equals the number of messages retained.
const EDITS_MAX: usize = LOG_MAX;

/// The maximum length of the public room list.
const LIST_MAX: usize = 100;

/// The number of rooms scanned per shard in one step of a pattern search. With `STEPS_MAX` steps, a
/// search covers up to 800,000 rooms.
const STEP: usize = 1_000;
const STEPS_MAX: usize = 100;

/// How long a typing indicator lasts, in seconds.
const TYPING_SECONDS: u64 = 6;

/// A stream entry: its ID and its fields.
pub(crate) type Entry = (String, BTreeMap<String, String>);

/// The reply to `XREAD`: the entries of each stream by key, or `None` if there are no entries.
type XreadReply = Option<Vec<(String, Vec<Entry>)>>;

/// Returns the message or change number in an entry ID, such as 57 for `0-57`.
pub(crate) fn number_of(id: &str) -> u64 {
    id.split_once('-').and_then(|(_, number)| number.parse().ok()).unwrap_or_default()
}

/// Decodes a message from its stream entry.
pub(crate) fn message((id, fields): &Entry) -> Message {
    let field = |name| fields.get(name).cloned().unwrap_or_default();
    let timestamp = field("at").parse().unwrap_or_default();
    let (number, edited) = (number_of(id), false);
    Message { number, sender: field("by"), id: field("id"), text: field("text"), timestamp, edited }
}

/// Decodes a change from its stream entry.
fn change((_, fields): &Entry) -> Option<Change> {
    let field = |name| fields.get(name).cloned().unwrap_or_default();
    let number = field("number").parse().unwrap_or_default();
    Some(match field("what").as_str() {
        "joined" => Change::Joined { user: field("who") },
        "left" => Change::Left { user: field("who") },
        // The text is fetched separately, because the message may have been edited again or
        // deleted.
        "edited" => Change::Edited { number, text: String::new() },
        "deleted" => Change::Deleted { number },
        _ => return None,
    })
}

/// Returns the number of the message that a change refers to, or 0 if there is none.
fn message_number(change: &Change) -> u64 {
    match change {
        Change::Edited { number, .. } | Change::Deleted { number } => *number,
        Change::Joined { .. } | Change::Left { .. } => 0,
    }
}

/// Appends the commands that record a change in a room and notify its subscribers.
fn publish(commands: &mut Pipeline, room: &str, change: &[(&str, &str)]) {
    commands.cmd("XADD").arg(keys::changes(room)).arg("MAXLEN").arg("~").arg(CHANGES_MAX);
    commands.arg("0-*").arg(change).ignore();
    commands.cmd("PUBLISH").arg(keys::room_channel(room)).arg("").ignore();
}

/// Appends the command that notifies a user's clients of a changed room list.
fn notify_user(commands: &mut Pipeline, user: &str) {
    commands.cmd("PUBLISH").arg(keys::user_channel(user)).arg("rooms").ignore();
}

/// Returns the key of the user's set that `room` belongs in: direct conversations or rooms.
fn list_of(user: &str, room: &str) -> String {
    if room.starts_with('@') { keys::conversations_of(user) } else { keys::rooms_of(user) }
}

/// Appends the commands that create a room's empty message stream if it does not exist, so that
/// `XINFO` works before the first message. The temporary consumer group is needed only for
/// `MKSTREAM`.
fn create_log(commands: &mut Pipeline, room: &str) {
    let log = keys::log(room);
    commands.cmd("XGROUP").arg("CREATE").arg(&log).arg("none").arg("$").arg("MKSTREAM").ignore();
    commands.cmd("XGROUP").arg("DESTROY").arg(&log).arg("none").ignore();
}

/// Appends the commands that add a user to a room, with `read` messages counted as read.
fn add(commands: &mut Pipeline, room: &str, user: &str, read: u64) {
    commands.cmd("HSET").arg(keys::members(room)).arg(user).arg(now()).ignore();
    commands.cmd("ZADD").arg(keys::read(room)).arg("NX").arg(read).arg(user).ignore();
    commands.cmd("SADD").arg(list_of(user, room)).arg(room).ignore();
    notify_user(commands, user);
}

/// Appends the commands that remove a user from a room. The caller must update the user's own list
/// of rooms.
pub(crate) fn remove(commands: &mut Pipeline, room: &str, user: &str) {
    commands.cmd("HDEL").arg(keys::members(room)).arg(user).ignore();
    // Keep the read marker in a direct conversation, so that the other user's later messages count
    // as unread.
    if !room.starts_with('@') {
        commands.cmd("ZREM").arg(keys::read(room)).arg(user).ignore();
    }
    // This write aborts any concurrent send by the user, which then rechecks membership.
    record_id(commands, &keys::sent(room, user), "");
    publish(commands, room, &[("what", "left"), ("who", user)]);
}

/// Appends the `XINFO` command that returns the message stream's last assigned ID and last entry.
fn log_end(commands: &mut Pipeline, room: &str) {
    commands.cmd("XINFO").arg("STREAM").arg(keys::log(room));
}

/// Parses the `XINFO` reply. Returns the number of the last message, even if it was deleted, and
/// the time of the last remaining message.
fn read_log_end(found: &Value) -> (u64, u64) {
    let found: BTreeMap<String, Value> = redis::from_redis_value(found.clone()).unwrap_or_default();
    let text = |name| found.get(name).map(|value| redis::from_redis_value::<String>(value.clone()));
    let number = text("last-generated-id").and_then(Result::ok).map_or(0, |id| number_of(&id));
    let entry =
        found.get("last-entry").map(|value| redis::from_redis_value::<Entry>(value.clone()));
    (number, entry.and_then(Result::ok).map_or(0, |entry| message(&entry).timestamp))
}

/// Appends the command that reads the last entry of a stream.
fn last(commands: &mut Pipeline, stream: String) {
    commands.cmd("XREVRANGE").arg(stream).arg("+").arg("-").arg("COUNT").arg(1);
}

/// Returns the number of the last of `entries`, which are in ascending order, or 0 if there are
/// none.
fn last_number_of(entries: &[Entry]) -> u64 {
    entries.last().map_or(0, |(id, _)| number_of(id))
}

fn last_number(entries: &[Entry]) -> u64 {
    entries.first().map_or(0, |(id, _)| number_of(id))
}

impl Links {
    /// Creates a room with `user` as its first member.
    pub(crate) async fn create(&self, user: &str, room: String) -> Result<ChatResponse, ChatError> {
        if room.starts_with('@') {
            return Err(ChatError::invalid("room names cannot begin with @".into()));
        }
        // A random marker lets a retry recognise its own earlier commit.
        let mark = crate::records::random();
        let watched = [keys::room(&room), keys::rooms_of(user), keys::user(user)];
        self.transact(&watched, async |connection| {
            let mut reads = pipe();
            reads.cmd("HMGET").arg(keys::room(&room)).arg("mark").arg("by");
            reads.cmd("SCARD").arg(keys::rooms_of(user));
            reads.cmd("HMGET").arg(keys::user(user)).arg("password").arg("made");
            reads.cmd("SISMEMBER").arg(keys::rooms_of(user)).arg(&room);
            let found: (Vec<Option<String>>, u64, Vec<Option<String>>, bool) =
                reads.query_async(connection).await?;
            let (made, rooms, account, is_in) = found;
            check_account(account[0].is_some())?;
            let answer = ChatResponse::Room { room: room.clone() };
            match &made[0] {
                // An earlier attempt created the room, or the creator is retrying after a lost
                // response.
                Some(known) if *known == mark || is_in && made[1].as_deref() == Some(user) => {
                    return Ok(Step::Answer(answer));
                }
                Some(_) => {
                    let text = "the room already exists: join it";
                    return Err(ChatError::already_exists(text).into());
                }
                None => {}
            }
            let count: u64 =
                account[1].as_ref().and_then(|made| made.parse().ok()).unwrap_or_default();
            check_rooms(rooms)?;
            if count >= ROOMS_MAX {
                return Err(ChatError::rate_limited(format!(
                    "you have reached the limit of {ROOMS_MAX} created rooms"
                ))
                .into());
            }
            let mut commands = pipe();
            let made = [("mark", mark.as_str()), ("by", user)];
            commands.cmd("HSET").arg(keys::room(&room)).arg(&made).arg("at").arg(now()).ignore();
            commands.cmd("HINCRBY").arg(keys::user(user)).arg("made").arg(1).ignore();
            let active = keys::active(keys::shard(&room));
            commands.cmd("ZADD").arg(active).arg(now()).arg(&room).ignore();
            create_log(&mut commands, &room);
            add(&mut commands, &room, user, 0);
            Ok(Step::Commit(commands, answer))
        })
        .await
    }

    /// Adds a user to an existing room.
    pub(crate) async fn join(&self, user: &str, room: String) -> Result<ChatResponse, ChatError> {
        let watched = [keys::room(&room), keys::rooms_of(user), keys::user(user)];
        self.transact(&watched, async |connection| {
            let mut reads = pipe();
            reads.cmd("EXISTS").arg(keys::room(&room));
            reads.cmd("SISMEMBER").arg(keys::rooms_of(user)).arg(&room);
            reads.cmd("SCARD").arg(keys::rooms_of(user));
            reads.cmd("HLEN").arg(keys::members(&room));
            reads.cmd("HEXISTS").arg(keys::user(user)).arg("password");
            let found: (bool, bool, u64, u64, bool) = reads.query_async(connection).await?;
            let (exists, is_member, rooms, members, has_account) = found;
            check_account(has_account)?;
            let answer = ChatResponse::Room { room: room.clone() };
            if is_member {
                return Ok(Step::Answer(answer));
            }
            if !exists || room.starts_with('@') {
                return Err(ChatError::not_found("there is no such room").into());
            }
            check_rooms(rooms)?;
            if members >= MEMBERS_MAX {
                let text = format!("the room is full: it has {MEMBERS_MAX} members");
                return Err(ChatError::rate_limited(text).into());
            }
            let mut reads = pipe();
            log_end(&mut reads, &room);
            let (log,): (Value,) = reads.query_async(connection).await?;
            let mut commands = pipe();
            // Messages sent while the user is joining may count as unread.
            add(&mut commands, &room, user, read_log_end(&log).0);
            publish(&mut commands, &room, &[("what", "joined"), ("who", user)]);
            Ok(Step::Commit(commands, answer))
        })
        .await
    }

    /// Removes a user from a room.
    pub(crate) async fn leave(&self, user: &str, room: String) -> Result<ChatResponse, ChatError> {
        let list = list_of(user, &room);
        self.transact(std::slice::from_ref(&list), async |connection| {
            let mut reads = redis::cmd("SISMEMBER");
            let is_member: bool = reads.arg(&list).arg(&room).query_async(connection).await?;
            if !is_member {
                return Ok(Step::Answer(ChatResponse::Done {}));
            }
            let mut commands = pipe();
            remove(&mut commands, &room, user);
            commands.cmd("SREM").arg(&list).arg(&room).ignore();
            notify_user(&mut commands, user);
            Ok(Step::Commit(commands, ChatResponse::Done {}))
        })
        .await
    }

    /// Returns the room for a direct conversation between two users, creating it if necessary.
    pub(crate) async fn direct(
        &self,
        user: &str,
        partner: String,
    ) -> Result<ChatResponse, ChatError> {
        let room = names::direct(user, &partner);
        let both = [user, partner.as_str()];
        let lists = both.map(keys::conversations_of);
        let watched = [both.map(keys::user), lists.clone()].concat();
        self.transact(&watched, async |connection| {
            let mut reads = pipe();
            for (one, list) in both.iter().zip(&lists) {
                reads.cmd("HEXISTS").arg(keys::user(one)).arg("password");
                reads.cmd("SISMEMBER").arg(list).arg(&room);
                reads.cmd("SCARD").arg(list);
            }
            reads.cmd("EXISTS").arg(keys::log(&room));
            let seen: Vec<u64> = reads.query_async(connection).await?;
            let answer = ChatResponse::Room { room: room.clone() };
            check_account(seen[0] > 0)?;
            if seen[3] == 0 {
                return Err(ChatError::not_found("there is no such user").into());
            }
            let is_in = [seen[1] > 0, seen[4] > 0];
            if is_in == [true; 2] {
                return Ok(Step::Answer(answer));
            }
            if seen[2].max(seen[5]) >= CONVERSATIONS_MAX {
                let text =
                    format!("one of you has {CONVERSATIONS_MAX} conversations: leave one first");
                return Err(ChatError::rate_limited(text).into());
            }
            let mut commands = pipe();
            if seen[6] == 0 {
                create_log(&mut commands, &room);
            }
            for (one, _) in both.iter().zip(is_in).filter(|(_, is_in)| !is_in) {
                add(&mut commands, &room, one, 0);
            }
            Ok(Step::Commit(commands, answer))
        })
        .await
    }

    /// Returns whether a user is a member of a room.
    pub(crate) async fn is_member(&self, user: &str, room: &str) -> Result<bool, ChatError> {
        let mut reads = pipe();
        reads.cmd("HEXISTS").arg(keys::members(room)).arg(user);
        self.query::<(bool,)>(ChatTable::Durable, &reads).await.map(|(is_in,)| is_in)
    }

    /// Returns at most `LIST_MAX` public rooms that match `pattern`, most recently active first. An
    /// empty pattern matches all rooms.
    pub(crate) async fn rooms(&self, pattern: &str) -> Result<ChatResponse, ChatError> {
        let mut found: Vec<Vec<(String, f64)>> = Vec::new();
        if pattern.is_empty() || pattern == "*" {
            let mut reads = pipe();
            for shard in 0..keys::SHARDS {
                let active = keys::active(shard);
                reads.cmd("ZREVRANGE").arg(active).arg(0).arg(LIST_MAX - 1).arg("WITHSCORES");
            }
            found = self.query(ChatTable::Durable, &reads).await?;
        } else {
            let mut cursors: Vec<(u32, u64)> = (0..keys::SHARDS).map(|shard| (shard, 0)).collect();
            for _ in 0..STEPS_MAX {
                let mut reads = pipe();
                for (shard, cursor) in &cursors {
                    reads.cmd("ZSCAN").arg(keys::active(*shard)).arg(cursor);
                    reads.arg("MATCH").arg(pattern).arg("COUNT").arg(STEP);
                }
                let steps: Vec<(u64, Vec<(String, f64)>)> =
                    self.query(ChatTable::Durable, &reads).await?;
                for ((_, cursor), (next, rooms)) in cursors.iter_mut().zip(steps) {
                    *cursor = next;
                    found.push(rooms);
                }
                cursors.retain(|(_, cursor)| *cursor > 0);
                // Stop once the list is full, instead of collecting every match of a broad pattern.
                if cursors.is_empty() || found.iter().map(Vec::len).sum::<usize>() >= LIST_MAX {
                    break;
                }
            }
        }
        let line = |(room, active)| RoomSummary { room, active: active as u64 };
        let mut rooms: Vec<RoomSummary> = found.into_iter().flatten().map(line).collect();
        rooms.sort_by(|one, next| (next.active, &one.room).cmp(&(one.active, &next.room)));
        rooms.truncate(LIST_MAX);
        Ok(ChatResponse::Rooms { rooms })
    }

    /// Returns the user's rooms, most recently active first.
    pub(crate) async fn rooms_of(&self, user: &str) -> Result<ChatResponse, ChatError> {
        let mut reads = pipe();
        reads.cmd("SUNION").arg(keys::rooms_of(user)).arg(keys::conversations_of(user));
        let (rooms,): (Vec<String>,) = self.query(ChatTable::Durable, &reads).await?;
        let mut reads = pipe();
        for room in &rooms {
            last(&mut reads, keys::changes(room));
            log_end(&mut reads, room);
            reads.cmd("ZSCORE").arg(keys::read(room)).arg(user);
        }
        let mut my_rooms = Vec::new();
        if !rooms.is_empty() {
            let found: Vec<redis::Value> = self.query(ChatTable::Durable, &reads).await?;
            for (room, found) in rooms.into_iter().zip(found.as_chunks::<3>().0) {
                let changes: Vec<Entry> =
                    redis::from_redis_value(found[0].clone()).unwrap_or_default();
                let (changes, (last, active)) = (last_number(&changes), read_log_end(&found[1]));
                let read: Option<f64> =
                    redis::from_redis_value(found[2].clone()).unwrap_or_default();
                let unread = last.saturating_sub(read.unwrap_or_default() as u64);
                let partner = names::partner(&room, user).map(str::to_owned);
                my_rooms.push(OwnRoom { room, user: partner, unread, last, changes, active });
            }
        }
        my_rooms.sort_by(|one, next| (next.active, &one.room).cmp(&(one.active, &next.room)));
        Ok(ChatResponse::MyRooms { rooms: my_rooms })
    }

    /// Returns a room's members. Fails unless `user` is a member.
    pub(crate) async fn members(&self, user: &str, room: &str) -> Result<ChatResponse, ChatError> {
        let mut reads = pipe();
        reads.cmd("HKEYS").arg(keys::members(room));
        let (mut members,): (Vec<String>,) = self.query(ChatTable::Durable, &reads).await?;
        if !members.iter().any(|member| member == user) {
            return Err(ChatError::forbidden("you are not in this room"));
        }
        members.sort_unstable();
        let mut reads = pipe();
        for member in members.iter().take(PRESENCE_SHOWN_MAX) {
            reads.cmd("EXISTS").arg(keys::presence(member));
            reads.cmd("EXISTS").arg(keys::typing(room, member));
        }
        // Presence is optional: if the lookup fails, show all members as offline.
        let seen: Vec<bool> = self.query(ChatTable::Presence, &reads).await.unwrap_or_default();
        let seen = seen
            .as_chunks()
            .0
            .iter()
            .map(|&[online, typing]| (online, typing))
            .chain(repeat((false, false)));
        let member = |(name, (online, typing))| Member { name, online, typing };
        Ok(ChatResponse::Members { members: members.into_iter().zip(seen).map(member).collect() })
    }

    /// Returns a page of a room's messages. Fails unless `user` is a member.
    pub(crate) async fn history(
        &self,
        user: &str,
        room: &str,
        (before, after): (Option<u64>, Option<u64>),
        limit: Option<u16>,
    ) -> Result<ChatResponse, ChatError> {
        let limit = limit.unwrap_or(50).clamp(1, PAGE_MAX);
        // Clamp the bounds to the range of valid message numbers.
        let (before, after) =
            (before.map(|before| before.max(1)), after.map(|after| after.min(u64::MAX - 1)));
        let mut reads = pipe();
        reads.atomic();
        reads.cmd("HEXISTS").arg(keys::members(room)).arg(user);
        match after {
            Some(after) => {
                reads.cmd("XRANGE").arg(keys::log(room)).arg(format!("(0-{after}")).arg("+")
            }
            None => {
                let end = before.map_or("+".to_owned(), |before| format!("0-{}", before - 1));
                reads.cmd("XREVRANGE").arg(keys::log(room)).arg(end).arg("-")
            }
        };
        reads.arg("COUNT").arg(limit);
        let (is_member, entries): (bool, Vec<Entry>) =
            self.query(ChatTable::Durable, &reads).await?;
        if !is_member {
            return Err(ChatError::forbidden("you are not in this room"));
        }
        let more = entries.len() == usize::from(limit);
        let mut messages: Vec<Message> = entries.iter().map(message).collect();
        messages.sort_by_key(|message| message.number);
        if !messages.is_empty() {
            let mut reads = pipe();
            let numbers: Vec<u64> = messages.iter().map(|message| message.number).collect();
            reads.cmd("HMGET").arg(keys::edits(room)).arg(numbers);
            let (edits,): (Vec<Option<String>>,) = self.query(ChatTable::Durable, &reads).await?;
            for (message, edit) in messages.iter_mut().zip(edits) {
                if let Some(text) = edit {
                    (message.text, message.edited) = (text, true);
                }
            }
        }
        Ok(ChatResponse::Messages { messages, more })
    }

    /// Replaces the text of one of the user's own messages, or deletes the message if `text` is
    /// `None`.
    pub(crate) async fn change(
        &self,
        user: &str,
        room: &str,
        number: u64,
        text: Option<String>,
    ) -> Result<ChatResponse, ChatError> {
        let id = format!("0-{number}");
        // Do not watch the message stream, so that other users' new messages cause no conflict.
        self.transact(&[keys::sent(room, user), keys::edits(room)], async |connection| {
            let mut reads = pipe();
            reads.cmd("HEXISTS").arg(keys::members(room)).arg(user);
            reads.cmd("XRANGE").arg(keys::log(room)).arg(&id).arg(&id);
            reads.cmd("HLEN").arg(keys::edits(room));
            reads.cmd("HEXISTS").arg(keys::edits(room)).arg(number);
            let found: (bool, Vec<Entry>, usize, bool) = reads.query_async(connection).await?;
            let (is_member, entry, edits, is_edited) = found;
            if !is_member {
                return Err(ChatError::forbidden("you are not in this room").into());
            }
            let Some(message) = entry.first().map(message) else {
                return match text {
                    // Deleting a missing message succeeds, which makes deletion idempotent.
                    None => Ok(Step::Answer(ChatResponse::Done {})),
                    Some(_) => Err(ChatError::not_found("there is no such message").into()),
                };
            };
            if message.sender != user {
                return Err(ChatError::forbidden("this message is not yours").into());
            }
            let (mut commands, number) = (pipe(), number.to_string());
            match &text {
                Some(text) => {
                    if edits >= EDITS_MAX && !is_edited {
                        prune_edits(connection, &mut commands, room).await?;
                    }
                    commands.cmd("HSET").arg(keys::edits(room)).arg(&number).arg(text).ignore();
                    publish(&mut commands, room, &[("what", "edited"), ("number", &*number)]);
                }
                None => {
                    commands.cmd("XDEL").arg(keys::log(room)).arg(&id).ignore();
                    commands.cmd("HDEL").arg(keys::edits(room)).arg(&number).ignore();
                    publish(&mut commands, room, &[("what", "deleted"), ("number", &*number)]);
                }
            }
            Ok(Step::Commit(commands, ChatResponse::Done {}))
        })
        .await
    }

    /// Marks all messages up to `number` as read by a member.
    pub(crate) async fn mark_read(
        &self,
        user: &str,
        room: &str,
        number: u64,
    ) -> Result<ChatResponse, ChatError> {
        if !self.is_member(user, room).await? {
            return Err(ChatError::forbidden("you are not in this room"));
        }
        let mut reads = pipe();
        log_end(&mut reads, room);
        reads.cmd("XRANGE").arg(keys::log(room)).arg(format!("(0-{}", number.min(u64::MAX - 1)));
        reads.arg("+").arg("COUNT").arg(PAGE_MAX);
        let (log, rest): (Value, Vec<Entry>) = self.query(ChatTable::Durable, &reads).await?;
        let unread = rest.iter().filter(|entry| message(entry).sender != user).count() as u64;
        // If a full page or more follows, the user's own later messages are not excluded from the
        // unread count.
        let read = match rest.len() < usize::from(PAGE_MAX) {
            // A message may have arrived between the two reads.
            true => read_log_end(&log).0.max(last_number_of(&rest)).saturating_sub(unread),
            false => number,
        };
        // `XX` avoids adding a marker for a user that has left in the meantime.
        let mut mark = pipe();
        mark.cmd("ZADD").arg(keys::read(room)).arg("XX").arg("GT").arg(read).arg(user).ignore();
        self.query::<()>(ChatTable::Durable, &mark).await?;
        Ok(ChatResponse::Done {})
    }

    /// Records and announces that a member is typing.
    pub(crate) async fn typing(&self, user: &str, room: &str) -> Result<ChatResponse, ChatError> {
        if !self.is_member(user, room).await? {
            return Err(ChatError::forbidden("you are not in this room"));
        }
        let mut publish = pipe();
        let key = keys::typing(room, user);
        publish.cmd("SET").arg(key).arg(1).arg("EX").arg(TYPING_SECONDS).ignore();
        publish.cmd("PUBLISH").arg(keys::room_channel(room)).arg(user).ignore();
        self.query::<()>(ChatTable::Presence, &publish).await?;
        Ok(ChatResponse::Done {})
    }

    /// Returns the numbers of the last remaining entries in a room's two streams. The server starts
    /// its live reads of the room from there.
    pub(crate) async fn position(&self, room: &str) -> Result<RoomPosition, ChatError> {
        let mut reads = pipe();
        for stream in [keys::log(room), keys::changes(room)] {
            last(&mut reads, stream);
        }
        let (log, changes): (Vec<Entry>, Vec<Entry>) =
            self.query(ChatTable::Durable, &reads).await?;
        Ok(RoomPosition { log: last_number(&log), changes: last_number(&changes) })
    }

    /// Returns the rooms that have entries after their given positions. All `rooms` belong to one
    /// shard.
    pub(crate) async fn with_new_entries(
        &self,
        rooms: &[(Rc<str>, RoomPosition)],
    ) -> Result<Vec<Rc<str>>, ChatError> {
        let streams = |room: &Rc<str>| [keys::log(room), keys::changes(room)];
        let keys: Vec<String> = rooms.iter().flat_map(|(room, _)| streams(room)).collect();
        let ids = rooms.iter().flat_map(|(_, at)| [at.log, at.changes]);
        let ids: Vec<String> = ids.map(|number| format!("0-{number}")).collect();
        let mut reads = pipe();
        reads.cmd("XREAD").arg("COUNT").arg(1).arg("STREAMS").arg(&keys).arg(ids);
        let (found,): (XreadReply,) = self.query(ChatTable::Durable, &reads).await?;
        let found: BTreeSet<String> = found.into_iter().flatten().map(|(key, _)| key).collect();
        let has_updates = |room: &&Rc<str>| streams(room).iter().any(|key| found.contains(key));
        Ok(rooms.iter().map(|(room, _)| room).filter(has_updates).cloned().collect())
    }

    /// Atomically reads a room's messages and changes after `at`. If `user` is given, the same
    /// transaction checks membership, and the result is `None` for a non-member.
    pub(crate) async fn read_after(
        &self,
        room: &str,
        at: RoomPosition,
        user: Option<&str>,
    ) -> Result<Option<RoomRead<Utf8Bytes>>, ChatError> {
        let streams = [keys::log(room), keys::changes(room)];
        let after = [format!("0-{}", at.log), format!("0-{}", at.changes)];
        let mut reads = pipe();
        if let Some(user) = user {
            reads.atomic().cmd("HEXISTS").arg(keys::members(room)).arg(user);
        }
        reads.cmd("XREAD").arg("COUNT").arg(READING_MAX).arg("STREAMS").arg(&streams).arg(&after);
        let (is_member, mut found): (bool, XreadReply) = match user {
            Some(_) => self.query(ChatTable::Durable, &reads).await?,
            None => (true, self.query::<(XreadReply,)>(ChatTable::Durable, &reads).await?.0),
        };
        let mut entries = |stream: &String| -> Vec<Entry> {
            let found = found.iter_mut().flatten().find(|(name, _)| name == stream);
            found.map_or_else(Vec::new, |(_, entries)| std::mem::take(entries))
        };
        let (log, changes) = (entries(&streams[0]), entries(&streams[1]));
        let is_cut = |entries: &[Entry]| entries.len() == READING_MAX;
        let mut messages: Vec<Message> = log.iter().map(message).collect();
        let end = messages.last().map_or(at.log, |message| message.number);
        let changes: Vec<(u64, Change)> = changes
            .iter()
            .filter_map(|entry| Some((number_of(&entry.0), change(entry)?)))
            .collect();
        let left = changes.iter().filter_map(|(_, change)| match change {
            Change::Left { user } => Some(user.clone()),
            _ => None,
        });
        let deleted = changes.iter().filter_map(|(_, change)| match change {
            Change::Deleted { number } => Some(*number),
            _ => None,
        });
        let mut reading = RoomRead {
            deleted: deleted.collect(),
            left: left.collect(),
            members: None,
            more: is_cut(&log) || changes.len() == READING_MAX,
            items: Vec::new(),
        };
        // If the messages were truncated, stop at the first change that refers to a message not yet
        // read.
        let is_known =
            |(_, change): &&(u64, Change)| !is_cut(&log) || message_number(change) <= end;
        let known = changes.iter().take_while(is_known).count();
        // A client that is catching up gets the current text of each message. Live subscribers get
        // the original text, followed by the edits.
        let edited = |(_, change): &(u64, Change)| match change {
            Change::Edited { number, .. } => Some(*number),
            _ => None,
        };
        let mut numbers: Vec<u64> = changes[..known].iter().filter_map(edited).collect();
        if user.is_some() {
            numbers.extend(messages.iter().map(|message| message.number));
        }
        if !numbers.is_empty() || changes.len() == READING_MAX {
            let mut reads = pipe();
            // `HMGET` needs at least one field, so include 0, which no message uses.
            reads.cmd("HMGET").arg(keys::edits(room)).arg(0).arg(&numbers);
            reads.cmd("HKEYS").arg(keys::members(room));
            let found: (Vec<Option<String>>, BTreeSet<String>) =
                self.query(ChatTable::Durable, &reads).await?;
            let (texts, members) = found;
            reading.members = (changes.len() == READING_MAX).then_some(members);
            let texts = numbers.iter().zip(texts.into_iter().skip(1));
            let texts: BTreeMap<u64, String> =
                texts.filter_map(|(number, text)| Some((*number, text?))).collect();
            for message in messages.iter_mut().filter(|_| user.is_some()) {
                if let Some(text) = texts.get(&message.number) {
                    (message.text, message.edited) = (text.clone(), true);
                }
            }
            reading.items = items(room, messages, &changes[..known], &texts);
        } else {
            reading.items = items(room, messages, &changes[..known], &BTreeMap::new());
        }
        Ok(is_member.then_some(reading))
    }
}

/// Encodes the messages, followed by the changes, as frames for clients. `texts` holds the current
/// text of edited messages; an edit without a text there is sent as a deletion.
fn items(
    room: &str,
    messages: Vec<Message>,
    changes: &[(u64, Change)],
    texts: &BTreeMap<u64, String>,
) -> Vec<Item<Utf8Bytes>> {
    let messages = messages.into_iter().map(|message| Item {
        place: RoomPosition { log: message.number, changes: 0 },
        frame: frame(&ChatEvent::Message { room: room.to_owned(), message }),
    });
    let changes = changes.iter().map(|(number, change)| {
        let kind = match change {
            Change::Edited { number, .. } => match texts.get(number) {
                Some(text) => Change::Edited { number: *number, text: text.clone() },
                None => Change::Deleted { number: *number },
            },
            other => other.clone(),
        };
        let event = ChatEvent::Change { room: room.to_owned(), change: *number, kind };
        Item { place: RoomPosition { log: 0, changes: *number }, frame: frame(&event) }
    });
    messages.chain(changes).collect()
}

/// Frees space for an edit by deleting the edited texts of messages that were trimmed from the
/// stream. Fails if there are none.
async fn prune_edits(
    connection: &mut MultiplexedConnection,
    commands: &mut Pipeline,
    room: &str,
) -> Result<(), Fault> {
    let mut reads = pipe();
    reads.cmd("HKEYS").arg(keys::edits(room));
    reads.cmd("XRANGE").arg(keys::log(room)).arg("-").arg("+").arg("COUNT").arg(1);
    let (edits, first): (Vec<u64>, Vec<Entry>) = reads.query_async(connection).await?;
    let first = last_number(&first);
    let old: Vec<u64> = edits.into_iter().filter(|number| *number < first).collect();
    if old.is_empty() {
        let text = "too many messages of this room were edited";
        return Err(ChatError::rate_limited(text.into()).into());
    }
    commands.cmd("HDEL").arg(keys::edits(room)).arg(old).ignore();
    Ok(())
}

/// Serialises an event or response as a JSON text frame.
pub(crate) fn frame(event: &impl Serialize) -> Utf8Bytes {
    // These types always serialise to JSON.
    serde_json::to_string(event).unwrap_or_default().into()
}

fn check_account(exists: bool) -> Result<(), ChatError> {
    match exists {
        true => Ok(()),
        false => Err(ChatError::unauthorized("the account was deleted")),
    }
}

fn check_rooms(rooms: u64) -> Result<(), ChatError> {
    match rooms < ROOMS_MAX {
        true => Ok(()),
        false => {
            Err(ChatError::rate_limited(format!("you are in {ROOMS_MAX} rooms: leave one first")))
        }
    }
}

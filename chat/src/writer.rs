//! Stores messages. One transaction appends a message to its room, updates the unread counts and
//! the list of active rooms, and publishes the notification.
//!
//! Each shard has one writer task with its own connection. Messages that arrive during a
//! transaction are batched into the next one, so a busy server needs fewer round trips.

use crate::cluster::{ChatTable, Fault, Links, RETRY_TIMEOUT};
use crate::keys;
use crate::protocol::{ChatError, ChatResponse, Message};
use crate::records::{LOG_MAX, now, record_id};
use crate::rooms::{Entry, message, number_of};
use redis::aio::MultiplexedConnection;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

/// The capacity of a writer's queue. Further messages are rejected.
const WAITING_MAX: usize = 1_024;

/// The maximum number of messages per transaction.
const BATCH_MAX: usize = 64;

/// The maximum number of retries for a message after `WATCH` conflicts, which arise from concurrent
/// activity by its author in the room.
const CONFLICTS_MAX: u8 = 50;

/// The page size when searching for the original of a resent message. The search covers at most
/// `FIND_PAGES` pages.
const FIND_PAGE: usize = 100;
const FIND_PAGES: usize = 10;

/// A message that is waiting to be stored.
#[derive(Debug)]
struct PendingMessage {
    room: String,
    sender: Rc<str>,
    id: String,
    text: String,
    stored: oneshot::Sender<Result<ChatResponse, ChatError>>,
    /// The number of `WATCH` conflicts that this message has had. After one, its author's messages
    /// in the room get a separate batch. After more than `CONFLICTS_MAX`, the message is rejected.
    conflicts: u8,
}

/// The queues of the writer tasks, one per shard.
#[derive(Debug)]
pub(crate) struct Writers {
    queues: Vec<mpsc::Sender<PendingMessage>>,
}

impl Writers {
    /// Spawns one writer task per shard.
    pub(crate) fn start(links: &Rc<Links>) -> Writers {
        let start = |_| {
            let (queue, pending) = mpsc::channel(WAITING_MAX);
            actix_rt::spawn(write(links.clone(), pending));
            queue
        };
        Writers { queues: (0..keys::SHARDS).map(start).collect() }
    }

    /// Queues a message and returns a future for the result. The message is queued immediately, so
    /// its order does not depend on when the future is polled.
    pub(crate) fn send(
        &self,
        room: String,
        sender: Rc<str>,
        id: String,
        text: String,
    ) -> impl Future<Output = Result<ChatResponse, ChatError>> + use<> {
        let (stored, outcome) = oneshot::channel();
        let queue = &self.queues[keys::shard(&room) as usize];
        let is_taken =
            queue.try_send(PendingMessage { room, sender, id, text, stored, conflicts: 0 }).is_ok();
        async move {
            match is_taken {
                true => outcome.await.unwrap_or_else(|_| Err(ChatError::unknown())),
                false => {
                    Err(ChatError::busy("too many messages are queued: the message was not stored"))
                }
            }
        }
    }
}

async fn write(links: Rc<Links>, mut pending: mpsc::Receiver<PendingMessage>) {
    let mut connection = None;
    let mut waiting = Vec::new();
    loop {
        if waiting.is_empty() && pending.recv_many(&mut waiting, BATCH_MAX).await == 0 {
            return;
        }
        while waiting.len() < BATCH_MAX
            && let Ok(queued) = pending.try_recv()
        {
            waiting.push(queued);
        }
        for mut batch in split_into_batches(&mut waiting) {
            store_with_retries(&links, &mut connection, &mut batch).await;
            // Requeue conflicted messages at the front, so that later messages of the same author
            // do not overtake them.
            waiting.splice(0..0, batch);
        }
    }
}

/// Splits the waiting messages into batches. Each author with a conflicted message gets a separate
/// batch per room, so that further conflicts delay no other user. All other messages form one
/// batch.
fn split_into_batches(waiting: &mut Vec<PendingMessage>) -> Vec<Vec<PendingMessage>> {
    let writer = |queued: &PendingMessage| (queued.room.clone(), queued.sender.clone());
    let late = waiting.iter().filter(|queued| queued.conflicts > 0).map(writer);
    let late: BTreeSet<_> = late.collect();
    // Leave a duplicate ID for the next round, which will find the original already stored.
    let mut ids = BTreeSet::new();
    let mut is_first =
        |queued: &mut PendingMessage| ids.insert((writer(queued), queued.id.clone()));
    let (mut together, mut alone) = (Vec::new(), BTreeMap::new());
    for queued in waiting.extract_if(.., &mut is_first) {
        match late.contains(&writer(&queued)) {
            true => alone.entry(writer(&queued)).or_insert_with(Vec::new).push(queued),
            false => together.push(queued),
        }
    }
    std::iter::once(together).chain(alone.into_values()).filter(|batch| !batch.is_empty()).collect()
}

/// Stores a batch, retrying on other nodes after connection errors. Messages that remain in `batch`
/// had a `WATCH` conflict.
async fn store_with_retries(
    links: &Rc<Links>,
    connection: &mut Option<MultiplexedConnection>,
    batch: &mut Vec<PendingMessage>,
) {
    let begun = Instant::now();
    loop {
        match store(links, connection, batch).await {
            Ok(()) => {
                let is_over = |queued: &mut PendingMessage| {
                    queued.conflicts += 1;
                    queued.conflicts > CONFLICTS_MAX
                };
                let mut over = batch.extract_if(.., is_over).collect();
                return fail_all(
                    &mut over,
                    &ChatError::busy("too many concurrent requests in this room"),
                );
            }
            Err(Fault::Refused(problem)) => return fail_all(batch, &problem),
            Err(Fault::Link(error)) => {
                *connection = None;
                if begun.elapsed() > RETRY_TIMEOUT {
                    log::warn!(target: "chat", "cannot store messages: {error}");
                    return fail_all(batch, &ChatError::unknown());
                }
                sleep(Duration::from_millis(20)).await;
            }
        }
    }
}

fn fail_all(pending: &mut Vec<PendingMessage>, problem: &ChatError) {
    for queued in pending.drain(..) {
        // The client may have disconnected.
        let _ = queued.stored.send(Err(problem.clone()));
    }
}

/// Makes one attempt to store `pending`, and replies to duplicates and non-members. Messages that
/// remain in `pending` must be retried.
async fn store(
    links: &Rc<Links>,
    pooled: &mut Option<MultiplexedConnection>,
    pending: &mut Vec<PendingMessage>,
) -> Result<(), Fault> {
    if pending.is_empty() {
        return Ok(());
    }
    let mut connection = match pooled.take() {
        Some(connection) => connection,
        None => links.connect(ChatTable::Durable).await?,
    };
    let mut reads = redis::pipe();
    reads.cmd("WATCH");
    for queued in &*pending {
        reads.arg(keys::sent(&queued.room, &queued.sender));
    }
    reads.ignore();
    for PendingMessage { room, sender, id, .. } in &*pending {
        reads.cmd("HEXISTS").arg(keys::members(room)).arg(&**sender);
        reads.cmd("LPOS").arg(keys::sent(room, sender)).arg(id);
    }
    let found: Vec<Option<u64>> = reads.query_async(&mut connection).await?;
    let mut found = found.as_chunks::<2>().0.iter();
    let mut commands = redis::pipe();
    commands.atomic();
    let (mut new, timestamp) = (Vec::new(), now());
    for queued in std::mem::take(pending) {
        match found.next() {
            Some([Some(1), None]) => new.push(queued),
            Some([Some(1), Some(_)]) => {
                // Look up the original in a separate task, so that the batch does not wait.
                actix_rt::spawn(reply_to_duplicate(links.clone(), queued));
            }
            _ => {
                let problem = ChatError::forbidden("you are not in this room");
                let _ = queued.stored.send(Err(problem));
            }
        }
    }
    *pending = new;
    if pending.is_empty() {
        redis::cmd("UNWATCH").exec_async(&mut connection).await?;
        *pooled = Some(connection);
        return Ok(());
    }
    for PendingMessage { room, sender, id, text, .. } in &*pending {
        let sent = keys::sent(room, sender);
        commands.cmd("XADD").arg(keys::log(room)).arg("MAXLEN").arg("~").arg(LOG_MAX).arg("0-*");
        commands
            .arg("by")
            .arg(&**sender)
            .arg("id")
            .arg(id)
            .arg("text")
            .arg(text)
            .arg("at")
            .arg(timestamp);
        record_id(&mut commands, &sent, id);
        // Count the message as read by its author.
        commands.cmd("ZINCRBY").arg(keys::read(room)).arg(1).arg(&**sender).ignore();
    }
    for room in pending.iter().map(|queued| queued.room.as_str()).collect::<BTreeSet<_>>() {
        // Direct conversations are private, so keep them out of the public room list.
        if !room.starts_with('@') {
            commands
                .cmd("ZADD")
                .arg(keys::active(keys::shard(room)))
                .arg(timestamp)
                .arg(room)
                .ignore();
        }
        commands.cmd("PUBLISH").arg(keys::room_channel(room)).arg("").ignore();
    }
    let stored: Option<Vec<String>> = commands.query_async(&mut connection).await?;
    *pooled = Some(connection);
    // A nil reply means that a watched key changed. The messages then stay in `pending` for a
    // retry.
    for (queued, entry) in pending.extract_if(.., |_| stored.is_some()).zip(stored.iter().flatten())
    {
        let _ =
            queued.stored.send(Ok(ChatResponse::Stored { number: number_of(entry), timestamp }));
    }
    Ok(())
}

/// Replies to a duplicate message with the number and timestamp of the original. Both are 0 if the
/// original was deleted or is too far back.
async fn reply_to_duplicate(links: Rc<Links>, queued: PendingMessage) {
    let mut end = "+".to_owned();
    let mut stored = ChatResponse::Stored { number: 0, timestamp: 0 };
    for _ in 0..FIND_PAGES {
        let mut reads = redis::pipe();
        reads.cmd("XREVRANGE").arg(keys::log(&queued.room)).arg(&end).arg("-");
        reads.arg("COUNT").arg(FIND_PAGE);
        let Ok((entries,)) = links.query::<(Vec<Entry>,)>(ChatTable::Durable, &reads).await else {
            // The message is stored, but its number is unavailable, so let the client retry.
            let _ = queued.stored.send(Err(ChatError::unknown()));
            return;
        };
        let messages: Vec<Message> = entries.iter().map(message).collect();
        let is_it =
            |message: &&Message| *message.sender == *queued.sender && message.id == queued.id;
        if let Some(Message { number, timestamp, .. }) = messages.iter().find(is_it) {
            stored = ChatResponse::Stored { number: *number, timestamp: *timestamp };
            break;
        }
        match messages.last() {
            Some(last) if messages.len() == FIND_PAGE => end = format!("(0-{}", last.number),
            _ => break,
        }
    }
    // The number is 0 if the original was deleted or is too far back.
    let _ = queued.stored.send(Ok(stored));
}

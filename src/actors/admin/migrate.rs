//! `MIGRATE`: moves keys to another server without holding a lock while that server works.
//!
//! Redis blocks all clients during a `MIGRATE`. Here each key is moved optimistically instead:
//!
//! 1. Watch the key, then read its value and its time to live.
//! 2. Send `RESTORE` to the target, in the format of the target's version.
//! 3. Delete the key, unless `COPY` was given or the key has changed since step 1.
//!
//! A changed key starts again (16 attempts at most), and replaces the outdated copy on the target.
//! A write that races with the move thus either reaches the target or stays here.
//!
//! Nothing is ever deleted on the target. A key that has vanished here may have been moved by
//! another `MIGRATE`, and the target then has the only copy.

use crate::actors::executor::{commit, execute_on_leader, send};
use crate::actors::requester::{Requester, killed};
use crate::actors::worker::WorkerState;
use crate::net::listen::{TcpStream, dial};
use futures::future::join_all;
use quorate_batch::Batch;
use quorate_batch::retry::RetryBudget;
use quorate_cluster::presence::Period;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::client::Client;
use quorate_commands::dump::{RdbTarget, convert};
use quorate_commands::migrate::Migration;
use quorate_commands::plan::{self, Plan};
use quorate_commands::spec;
use quorate_commands::transaction::{WatchedKeys, read_versions};
use quorate_resp::{Value, encode_request};
use quorate_scripting::attempts::KeyedRequest;
use quorate_scripting::call::CallList;
use quorate_scripting::transaction::{Step, Transaction, write_reply};
use quorate_store::number::parse_int;
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

/// The number of keys that move concurrently. Their values are in memory together.
const KEYS_MAX: usize = 8;

/// The number of times that a changing key is sent before `MIGRATE` gives up.
const ATTEMPTS_MAX: u32 = 16;

/// The size in bytes of one write to the target. The timeout applies to each write.
const WRITE_BYTES: usize = 64 << 10;

/// The maximum length in bytes of a reply from the target.
const REPLY_BYTES_MAX: u64 = 4096;

/// The maximum length in bytes of the target's reply to `INFO server`.
const INFO_BYTES_MAX: i64 = 64 << 10;

const UNREADABLE: &str = "IOERR error or timeout reading to target instance";

const STOPPING: &str = "UNKNOWN the node stopped during the command";

/// The error text for a client.
type Refused = String;

/// Runs a `MIGRATE`, and returns its status or its error text.
///
/// # Errors
/// When the client has been killed.
pub(super) async fn execute(
    Requester { worker, client, entry, period, .. }: Requester<'_>,
    migration: &Migration,
) -> io::Result<Result<&'static str, Refused>> {
    let source = Source { worker, client: Client { resp3: false, ..client.clone() }, period };
    tokio::select! {
        biased;
        () = entry.signal.wait_for_kill() => Err(killed()),
        outcome = run(&source, migration) => Ok(outcome),
    }
}

/// Moves the keys. As in Redis, a key that fails does not stop the others, and the first error
/// becomes the reply.
async fn run(source: &Source<'_>, migration: &Migration) -> Result<&'static str, Refused> {
    if source.worker.setup.slot_map.is_eventual(source.client.table) {
        let reason = "it requires totally ordered writes";
        return Err(format!("ERR MIGRATE is not supported on eventual tables: {reason}"));
    }
    let mono = || (source.worker.setup.clock)().mono;
    let mut queue: VecDeque<_> =
        migration.keys.iter().map(|key| (&key[..], Copies::default())).collect();
    let (mut connection, mut failure) = (None, None);
    while !queue.is_empty() {
        let keys: Vec<_> = queue.drain(..queue.len().min(KEYS_MAX)).collect();
        let reads = keys.iter().map(|(key, _)| source.read(key, !migration.is_copy));
        let (mut sent, read_at) = (Vec::new(), mono());
        for ((key, copies), read) in keys.iter().copied().zip(join_all(reads).await) {
            let (watch, dump) = match read {
                Ok((watch, Some(dump))) => (watch, dump),
                Ok((_, None)) => {
                    if copies.live_until > mono() {
                        failure.get_or_insert(vanished(key));
                    }
                    continue;
                }
                Err(error) => {
                    failure.get_or_insert(error);
                    continue;
                }
            };
            let target = match &mut connection {
                Some(target) => target,
                None => connection.insert(Target::connect(migration).await?),
            };
            let dump = match convert(dump.payload, target.format) {
                Ok(payload) => Dump { payload, ..dump },
                Err(reason) => {
                    failure.get_or_insert(unsendable(key, &reason.to_string()));
                    continue;
                }
            };
            target.restore(key, &dump, migration.replaces || copies.count > 0).await?;
            let live_until = match dump.ttl {
                0 => u64::MAX,
                ttl => read_at.saturating_add(ttl.unsigned_abs()),
            };
            sent.push((key, Copies { count: copies.count + 1, live_until }, watch));
        }
        let Some(target) = &mut connection else { continue };
        let mut restored = Vec::new();
        for (key, copies, watch) in sent {
            match target.receive().await? {
                Ok(()) if !migration.is_copy => restored.push((key, copies, watch)),
                Ok(()) => {}
                Err(error) => drop(failure.get_or_insert(error)),
            }
        }
        let deletions = restored.iter().map(|(key, _, watch)| source.delete(key, watch));
        for ((key, copies, _), deleted) in restored.iter().zip(join_all(deletions).await) {
            match deleted {
                Ok(true) => {}
                Ok(false) if copies.count < ATTEMPTS_MAX => queue.push_back((key, *copies)),
                Ok(false) => drop(failure.get_or_insert(keeps_changing(key))),
                Err(error) => drop(failure.get_or_insert(error)),
            }
        }
    }
    failure.map_or(Ok(if connection.is_some() { "OK" } else { "NOKEY" }), Err)
}

/// Decodes a reply of this cluster. A malformed one becomes nil.
pub(crate) fn parse_reply(reply: &[u8]) -> Value {
    Value::parse(reply).ok().flatten().map_or(Value::Nil, |(value, _)| value)
}

/// Returns the error for the client, given a reply of this cluster that was not the expected one.
pub(crate) fn error_text(reply: Value) -> String {
    match reply {
        Value::Error(error) => error,
        _ => "ERR a partition's reply is missing or malformed".into(),
    }
}

fn unsendable(key: &[u8], reason: &str) -> Refused {
    format!("ERR key \"{}\" remains here: {reason}", key[..key.len().min(100)].escape_ascii())
}

fn vanished(key: &[u8]) -> Refused {
    format!(
        "ERR key \"{}\" was deleted or moved by another client while it was being sent: check the \
         copy on the target, which may be outdated",
        key[..key.len().min(100)].escape_ascii()
    )
}

fn keeps_changing(key: &[u8]) -> Refused {
    format!(
        "TRYAGAIN key \"{}\" changed during {ATTEMPTS_MAX} attempts: it remains here, and the \
         target has an older copy; stop its writers, and retry with REPLACE",
        key[..key.len().min(100)].escape_ascii()
    )
}

/// The copies of one key that have been sent to the target.
#[derive(Clone, Copy, Default)]
struct Copies {
    count: u32,
    /// The monotonic time in ms from which the last copy may have expired. It is 0 without a copy.
    live_until: u64,
}

/// This cluster, as seen by the client that sent the `MIGRATE`.
struct Source<'a> {
    worker: &'a Rc<WorkerState>,
    client: Client,
    period: Period,
}

/// A key's `DUMP` payload, and its time to live in ms (0 for none).
struct Dump {
    payload: Vec<u8>,
    ttl: i64,
}

/// A watch on at most one key, which is released when it is dropped.
struct Watch<'a> {
    worker: &'a WorkerState,
    keys: WatchedKeys,
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        for (partition, batch) in self.keys.clear(self.worker.setup.hasher) {
            drop(send(self.worker, partition, batch));
        }
    }
}

impl Source<'_> {
    /// Reads a key, after watching it if `watches` is set.
    async fn read(&self, key: &[u8], watches: bool) -> Result<(Watch<'_>, Option<Dump>), Refused> {
        let mut watch = Watch { worker: self.worker, keys: WatchedKeys::default() };
        if watches {
            self.watch(key, &mut watch.keys).await?;
        }
        let replies = self.exec(&["DUMP", "PTTL"], key, &WatchedKeys::default()).await?;
        match <[Value; 2]>::try_from(replies.unwrap_or_default()) {
            Ok([Value::Nil, _]) => Ok((watch, None)),
            Ok([Value::Bulk(payload), Value::Int(ttl)]) => {
                Ok((watch, Some(Dump { payload, ttl: if ttl < 0 { 0 } else { ttl.max(1) } })))
            }
            _ => Err(error_text(Value::Nil)),
        }
    }

    async fn watch(&self, key: &[u8], watched: &mut WatchedKeys) -> Result<(), Refused> {
        let request: ArgvBuf = [b"WATCH", key].into_iter().collect();
        let place = self.worker.setup.routing_context(self.client.table, false);
        let plan = spec::find(request.argv()).map(|spec| plan::plan(spec, request.argv(), &place));
        let head = match plan {
            Some(Plan::One(head)) => head,
            Some(Plan::Rejected(error)) => return Err(error.into()),
            _ => return Err(error_text(Value::Nil)),
        };
        let mut batch = Batch::new();
        batch.push(head, [key]);
        let sent = execute_on_leader(self.worker, head.partition, batch, RetryBudget::default());
        let reply = sent.await.map_err(|_| STOPPING)?.1.bytes;
        let version = read_versions(&reply).and_then(|versions| versions.first().copied());
        let version = version.ok_or_else(|| error_text(parse_reply(&reply)))?;
        watched.watch(head.table, key, head.partition, version);
        Ok(())
    }

    /// Deletes a key. Returns false, and leaves the key, if it has changed since it was watched.
    async fn delete(&self, key: &[u8], watch: &Watch<'_>) -> Result<bool, Refused> {
        Ok(self.exec(&["DEL"], key, &watch.keys).await?.is_some())
    }

    /// Runs commands on one key as a transaction. Returns their replies, or `None` if a watched key
    /// has changed.
    async fn exec(
        &self,
        names: &[&str],
        key: &[u8],
        watched: &WatchedKeys,
    ) -> Result<Option<Vec<Value>>, Refused> {
        let (place, mut calls) =
            (self.worker.setup.routing_context(self.client.table, false), CallList::default());
        for spec in names.iter().filter_map(|name| spec::lookup(name.as_bytes())) {
            let request: ArgvBuf = [spec.name.as_bytes(), key].into_iter().collect();
            if let Some(data) = spec.data() {
                calls.push_command((spec, &data), request.argv(), &place, 0);
            }
        }
        let steps = Vec::from_iter(names.iter().map(|_| Step::Call));
        let transaction = Transaction { calls, watched: watched.watched().collect() };
        let request = &mut KeyedRequest::Transaction(transaction, Vec::new());
        let answer =
            commit(request, (0, self.period), None, self.worker).await.or(Err(STOPPING))?.bytes;
        let mut out = Vec::new();
        write_reply(&steps, &answer, &mut Vec::new(), &mut out);
        match parse_reply(&out) {
            Value::Nil => Ok(None),
            Value::Array(mut replies) => match replies.iter().position(Value::is_error) {
                Some(at) => Err(error_text(replies.swap_remove(at))),
                None => Ok(Some(replies)),
            },
            other => Err(error_text(other)),
        }
    }
}

/// The connection to the target. Its errors use Redis's texts.
struct Target {
    stream: BufReader<TcpStream>,
    timeout: Duration,
    /// The format that the target reads, if it reveals its version.
    format: Option<RdbTarget>,
}

impl Target {
    /// Connects, logs in and selects the database. No key is sent unless all of this succeeds.
    async fn connect(migration: &Migration) -> Result<Target, Refused> {
        let limit = Duration::from_millis(migration.timeout_ms);
        let Ok(Ok(stream)) = timeout(limit, dial(&migration.host, migration.port)).await else {
            return Err("IOERR error or timeout connecting to the client".into());
        };
        let mut target = Target { stream: BufReader::new(stream), timeout: limit, format: None };
        if !migration.login.is_empty() {
            let mut auth = vec![&b"AUTH"[..]];
            auth.extend(migration.login.iter().map(Vec::as_slice));
            target.send(&auth).await?;
            target.receive().await??;
        }
        target.send(&[b"SELECT", migration.database.to_string().as_bytes()]).await?;
        target.receive().await??;
        target.format = target.read_format().await?;
        Ok(target)
    }

    /// Asks for the target's version. Returns `None` if the target does not reveal it.
    async fn read_format(&mut self) -> Result<Option<RdbTarget>, Refused> {
        self.send(&[b"INFO", b"server"]).await?;
        let length = match &self.read_line().await?[..] {
            [b'-', ..] => return Ok(None),
            [b'$', digits @ ..] => parse_int(digits),
            _ => None,
        };
        let Some(length @ 0..=INFO_BYTES_MAX) = length else { return Err(UNREADABLE.into()) };
        let mut info = vec![0; length as usize + "\r\n".len()];
        match timeout(self.timeout, self.stream.read_exact(&mut info)).await {
            Ok(Ok(_)) => Ok(RdbTarget::of_server(&String::from_utf8_lossy(&info))),
            _ => Err(UNREADABLE.into()),
        }
    }

    async fn restore(&mut self, key: &[u8], dump: &Dump, replaces: bool) -> Result<(), Refused> {
        let ttl = dump.ttl.to_string();
        let mut args = vec![&b"RESTORE"[..], key, ttl.as_bytes(), &dump.payload];
        args.extend(replaces.then_some(&b"REPLACE"[..]));
        self.send(&args).await
    }

    async fn send(&mut self, args: &[&[u8]]) -> Result<(), Refused> {
        let mut request = Vec::new();
        encode_request(args, &mut request);
        for part in request.chunks(WRITE_BYTES) {
            if !matches!(timeout(self.timeout, self.stream.write_all(part)).await, Ok(Ok(()))) {
                return Err("IOERR error or timeout writing to target instance".into());
            }
        }
        Ok(())
    }

    /// Reads one reply. The inner error is the target's, after which the connection remains usable.
    async fn receive(&mut self) -> Result<Result<(), Refused>, Refused> {
        match &self.read_line().await?[..] {
            b"+OK" => Ok(Ok(())),
            [b'-', error @ ..] => {
                let error = String::from_utf8_lossy(error);
                Ok(Err(format!("ERR Target instance replied with error: {error}")))
            }
            _ => Err(UNREADABLE.into()),
        }
    }

    /// Reads one line, and returns it without its terminator.
    async fn read_line(&mut self) -> Result<Vec<u8>, Refused> {
        let (mut line, mut limited) = (Vec::new(), (&mut self.stream).take(REPLY_BYTES_MAX));
        // A timeout or an error leaves the line incomplete.
        let _ = timeout(self.timeout, limited.read_until(b'\n', &mut line)).await;
        Ok(line.strip_suffix(b"\r\n").ok_or(UNREADABLE)?.to_vec())
    }
}

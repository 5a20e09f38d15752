//! Shared parsing and formatting for the golden tests of replicas, partitions and Buckets.
//!
//! A golden test lists inputs and their results in a form that needs no knowledge of the code.
//! Operations are Redis commands, such as `SET a 1`. Transactions are named by sequence number:
//!
//! | Name | Meaning |
//! | --- | --- |
//! | `t7` | The first attempt of transaction 7, from node 2 in incarnation 1 |
//! | `t7/2` | Its second attempt |
//! | `t7@3` | Transaction 7 from node 3 |
//! | `t7@3.2` | Transaction 7 from node 3 in incarnation 2 |

mod clients;
mod nodes;
mod replica;

use super::PartitionEffect;
use super::replica::Replica;
use super::replica::tests::code;
use quorate_base::ids::{Age, Incarnation, NodeId, PartitionId, TableIndex, Term, TxnId};
use quorate_batch::machine::{Scope, StateMachine};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Op, OpHead, OpResult, Replies};
use quorate_commands::Redis;
use quorate_store::key_state::KeyState;
use quorate_store::tables::{Access, KeyHasher};
use quorate_testkit::golden::{Args, run_all};
use quorate_txn::lock_requests::locks_for_part;
use quorate_txn::protocol::{
    Decide, Decision, LockKey, LockRequest, Prepare, ToCoordinator, ToLocks, ToPartition, TxnPart,
    TxnStatus, Watched,
};
use std::collections::BTreeMap;
use std::error::Error;
use std::str::FromStr;

/// The error type of a golden test step.
type Failure = Box<dyn Error>;

/// The version that `WATCH` returned for each key.
type Versions = BTreeMap<String, u64>;

#[test]
fn replica_golden_tests() {
    run_all("tests/golden/replica", replica::Script::new);
}

#[test]
fn partition_golden_tests() {
    quorate_base::rules::use_small_limits();
    run_all("tests/golden/partition", nodes::Script::new);
}

#[test]
fn bucket_golden_tests() {
    run_all("tests/golden/bucket", nodes::Script::new);
}

#[test]
fn blocked_client_golden_tests() {
    run_all("tests/golden/waiters", nodes::Script::new);
}

/// A transaction ID parsed from a name such as `t7/2`.
struct TxnArg(TxnId);

impl FromStr for TxnArg {
    type Err = Failure;
    fn from_str(arg: &str) -> Result<TxnArg, Failure> {
        let name = arg.strip_prefix('t').ok_or("a transaction is t1, t1/2, t1@3 or t1@3.2")?;
        let (name, of) = name.split_once('@').unwrap_or((name, "2"));
        let (sequence, attempt) = name.split_once('/').unwrap_or((name, "1"));
        let (node, number) = of.split_once('.').unwrap_or((of, "1"));
        Ok(TxnArg(TxnId {
            node: NodeId(node.parse()?),
            incarnation: Incarnation(number.parse()?),
            sequence: sequence.parse()?,
            attempt: attempt.parse()?,
        }))
    }
}

/// Formats a transaction ID as a name such as `t7/2`.
fn name(txn: TxnId) -> String {
    let TxnId { node, incarnation, sequence, attempt } = txn;
    let attempt = if attempt == 1 { String::new() } else { format!("/{attempt}") };
    let of = match (node.0, incarnation.0) {
        (2, 1) => String::new(),
        (node, 1) => format!("@{node}"),
        (node, number) => format!("@{node}.{number}"),
    };
    format!("t{sequence}{attempt}{of}")
}

fn names(txns: &[TxnId]) -> String {
    list(txns.iter().map(|txn| name(*txn)))
}

/// Joins the items with commas, or returns "nothing" if there are none.
fn list(items: impl Iterator<Item = String>) -> String {
    let items: Vec<String> = items.collect();
    if items.is_empty() { "nothing".to_owned() } else { items.join(", ") }
}

/// A decision parsed from `commit` or `abort`.
struct DecisionArg(Decision);

impl FromStr for DecisionArg {
    type Err = Failure;
    fn from_str(arg: &str) -> Result<DecisionArg, Failure> {
        match arg {
            "commit" => Ok(DecisionArg(Decision::Commit)),
            "abort" => Ok(DecisionArg(Decision::Abort)),
            _ => Err("a decision is commit or abort".into()),
        }
    }
}

fn ended(decision: Decision) -> &'static str {
    match decision {
        Decision::Commit => "committed",
        Decision::Abort => "aborted",
    }
}

/// A transaction status parsed from `committed`, `aborted` or `undecided`.
struct TxnStatusArg(TxnStatus);

impl FromStr for TxnStatusArg {
    type Err = Failure;
    fn from_str(arg: &str) -> Result<TxnStatusArg, Failure> {
        match arg {
            "committed" => Ok(TxnStatusArg(TxnStatus::Committed)),
            "aborted" => Ok(TxnStatusArg(TxnStatus::Aborted)),
            "undecided" => Ok(TxnStatusArg(TxnStatus::Undecided)),
            _ => Err("a status is committed, aborted or undecided".into()),
        }
    }
}

fn known(status: TxnStatus) -> &'static str {
    match status {
        TxnStatus::Committed => "committed",
        TxnStatus::Aborted => "aborted",
        TxnStatus::Undecided => "undecided",
    }
}

/// Appends an operation to a batch. The argument `x@300` expands to 300 repetitions of `x`.
fn push(
    batch: &mut Batch,
    hasher: KeyHasher,
    partition: PartitionId,
    arguments: &[&str],
) -> Result<(), Failure> {
    let (command, args) =
        arguments.split_first().ok_or("an operation is a command and its arguments")?;
    let code = code(&command.to_lowercase());
    let args: Vec<Vec<u8>> = args.iter().map(|arg| bytes_of(arg)).collect::<Result<_, _>>()?;
    let hash = match args.first() {
        Some(key) if Redis::scope(code) == Scope::Keys => hasher.hash(key),
        _ => 0,
    };
    let head = OpHead { code, partition, table: TableIndex::default(), resp3: false, hash };
    batch.push(head, args.iter().map(Vec::as_slice));
    Ok(())
}

fn bytes_of(arg: &str) -> Result<Vec<u8>, Failure> {
    match arg.split_once('@') {
        Some((byte, count)) => Ok(byte.repeat(count.parse()?).into_bytes()),
        None => Ok(arg.as_bytes().to_vec()),
    }
}

/// Returns whether a golden test command is a Redis command, which is written in upper case.
fn is_operation(command: &str) -> bool {
    command.chars().all(|letter| letter.is_ascii_uppercase())
}

/// Formats an operation, showing only the length of long arguments.
fn format_op(op: &Op<'_>) -> String {
    let codes = include_str!("../../commands/src/codes.txt");
    let is_it = |(code, _): &(&str, &str)| *code == op.head.code.0.to_string();
    let row = codes.lines().filter_map(|line| line.split_once(' ')).find(is_it);
    let command = row.map_or("?".to_owned(), |(_, command)| command.to_uppercase());
    let args = op.args.iter().map(text);
    std::iter::once(command).chain(args).collect::<Vec<_>>().join(" ")
}

fn text(bytes: &[u8]) -> String {
    match bytes.len() {
        0..=40 => bytes.escape_ascii().to_string(),
        long => format!("<{long} bytes>"),
    }
}

/// Formats a RESP reply as a client would display it.
fn reply(bytes: &[u8]) -> String {
    read_reply(bytes).map_or_else(|| text(bytes), |(shown, _)| shown)
}

fn read_reply(bytes: &[u8]) -> Option<(String, &[u8])> {
    let end = bytes.windows(2).position(|pair| pair == b"\r\n")?;
    let (line, rest) = (&bytes[..end], &bytes[end + 2..]);
    let (kind, line) = line.split_first()?;
    let line = String::from_utf8_lossy(line).into_owned();
    match kind {
        b'-' => Some((format!("-{line}"), rest)),
        b'$' if line == "-1" => Some(("nil".to_owned(), rest)),
        b'$' => {
            let len: usize = line.parse().ok()?;
            Some((text(rest.get(..len)?), rest.get(len + 2..)?))
        }
        b'*' => {
            let (mut items, mut rest) = (Vec::new(), rest);
            for _ in 0..line.parse().ok()? {
                let (item, behind) = read_reply(rest)?;
                items.push(item);
                rest = behind;
            }
            Some((format!("[{}]", items.join(", ")), rest))
        }
        _ => Some((line, rest)),
    }
}

fn part(part: OpResult<'_>) -> String {
    match part {
        OpResult::Answered(bytes) => reply(bytes),
        OpResult::NotLeader => "not leader".to_owned(),
        OpResult::Deferred => "deferred, to be resent".to_owned(),
    }
}

fn answers(replies: &Replies) -> String {
    list((0..replies.len()).map(|index| part(replies.result(index))))
}

/// Parses lock requests: `w.a` writes key `a`, `r.a` reads it, and `w.whole` writes the whole
/// partition.
fn lock_requests_from(args: &str) -> Result<Vec<LockRequest>, Failure> {
    let lock_request = |arg: &str| -> Result<LockRequest, Failure> {
        let (access, key) = arg.split_once('.').ok_or("a lock request is r.KEY or w.KEY")?;
        let access = if access == "w" { Access::Write } else { Access::Read };
        let lock_key = match key {
            "whole" => LockKey::Whole,
            key => LockKey::Key(TableIndex::default(), key.into()),
        };
        Ok(LockRequest { key: lock_key, access })
    };
    args.split_whitespace().map(lock_request).collect()
}

fn lock_key(lock_key: &LockKey) -> String {
    match lock_key {
        LockKey::Whole => "the whole partition".to_owned(),
        LockKey::Key(_, key) => text(key),
    }
}

fn lock_request(lock_request: &LockRequest) -> String {
    let access = if lock_request.access == Access::Write { "write" } else { "read" };
    format!("{} to {access}", lock_key(&lock_request.key))
}

fn lock_requests(lock_requests: &[LockRequest]) -> String {
    list(lock_requests.iter().map(lock_request))
}

fn image(image: &KeyState) -> String {
    let key = text(&image.key);
    match &image.held {
        Some(held) => match held.expires {
            Some(at) => format!("{key} = {} until {}", text(held.value.borrow().content()), at.0),
            None => format!("{key} = {}", text(held.value.borrow().content())),
        },
        None => format!("{key} is absent"),
    }
}

fn age(txn: TxnId, time: u64) -> Age {
    Age { time, node: txn.node, tie: txn.sequence }
}

fn partitions_from(args: &str) -> Result<Vec<PartitionId>, Failure> {
    args.split_whitespace().map(|arg| Ok(PartitionId(arg.parse()?))).collect()
}

fn part_from(
    args: &mut Args<'_>,
    own: PartitionId,
    hasher: KeyHasher,
    versions: &Versions,
) -> Result<TxnPart, Failure> {
    let locks = lock_requests_from(&args.key("claims", String::new())?)?;
    let mut watched = Vec::new();
    for key in args.key("watched", String::new())?.split_whitespace() {
        let version = *versions.get(key).ok_or("it is not watched")?;
        watched.push(Watched { table: TableIndex::default(), key: key.into(), version });
    }
    let mut batch = Batch::new();
    for line in args.positional() {
        let arguments: Vec<&str> = line.split_whitespace().collect();
        push(&mut batch, hasher, own, &arguments)?;
    }
    Ok(TxnPart { batch, locks, watched })
}

/// Parses a prepare and returns it with its lock requests.
///
/// ```text
/// TXN "OPERATION".. [primary=ID] [with="ID.."] [incarnation=N] [term=TERM] [age=TIME] [below=SEQUENCE]
///     [claims="w.KEY.."] [watched="KEY.."] [synced=true] [voters=COUNT]
/// ```
fn prepare_from(
    args: &mut Args<'_>,
    own: PartitionId,
    hasher: KeyHasher,
    versions: &Versions,
) -> Result<(Prepare, Vec<LockRequest>), Failure> {
    let TxnArg(txn) = args.next()?;
    let primary = PartitionId(args.key("primary", own.0)?);
    let mut participants = partitions_from(&args.key("with", String::new())?)?;
    participants.extend([own, primary]);
    participants.sort_unstable();
    participants.dedup();
    let time = args.key("age", txn.sequence)?;
    let term: u64 = args.key("term", 0)?;
    let (primary_incarnation, done_below) =
        (Incarnation(args.key("incarnation", 1)?), args.key("below", 0)?);
    let (synced, voters) = (args.key("synced", false)?, args.key("voters", 0)?);
    let is_direct = args.key("direct", false)?;
    let pinned = Some(quorate_base::ids::Millis(args.key("pinned", 0)?));
    let part = part_from(args, own, hasher, versions)?;
    let lock_requests = locks_for_part::<Redis>(&part);
    let prepare = Prepare {
        txn,
        age: age(txn, time),
        primary,
        primary_incarnation,
        participants: participants.into(),
        voters,
        checked: pinned.filter(|timestamp| timestamp.0 > 0),
        synced,
        term: (term > 0).then_some(Term(term)),
        part,
        done_below,
        is_direct,
        is_move: false,
    };
    Ok((prepare, lock_requests))
}

/// Formats a replica's keys, intents and unconfirmed commits, one per line.
fn contents(replica: &Replica<Redis>) -> Vec<String> {
    let mut lines = Vec::new();
    for table in TableIndex::all() {
        replica.tables().keyspace.for_each(table, &mut |item| {
            let expires = item.expires().map_or(String::new(), |at| format!(" until {}", at.0));
            let place =
                if table.index() == 0 { String::new() } else { format!(" in table {table}") };
            lines.push(format!(
                "{} = {}{expires}{place}",
                text(item.key()),
                text(item.value().content())
            ));
        });
    }
    lines.sort_unstable();
    if lines.is_empty() {
        lines.push("no keys".to_owned());
    }
    for (txn, intent) in replica.txns.intents().iter() {
        lines.push(format!(
            "{}intent of {}, prepared at {}, primary p{}: {}",
            if intent.is_applied() { "applied " } else { "" },
            name(*txn),
            intent.since.0,
            intent.primary,
            lock_requests(&intent.lock_requests())
        ));
    }
    for (txn, outcome) in &replica.txns.outcomes().by_commit() {
        let waits = list(outcome.unconfirmed.iter().map(|id| format!("p{id}")));
        lines.push(format!("commit of {}, not confirmed by {waits}", name(*txn)));
    }
    lines
}

fn effect(effect: &PartitionEffect) -> String {
    match effect {
        PartitionEffect::Coordinator(node, message) => {
            format!("to node {node}: {}", to_coordinator(message))
        }
        PartitionEffect::Partition(id, message) => format!("to p{id}: {}", to_partition(message)),
        PartitionEffect::Replica(node, id, message) => {
            format!("to p{id} on node {node}: {}", to_partition(message))
        }
        PartitionEffect::Locks(message) => format!("to the lock manager: {}", to_locks(message)),
        PartitionEffect::Wake(waiter) if waiter.is_drained() => {
            format!("to client {} of node {}: the key is empty", waiter.client, waiter.node)
        }
        PartitionEffect::Wake(waiter) => {
            format!("to client {} of node {}: wake up", waiter.client, waiter.node)
        }
    }
}

fn to_coordinator(message: &ToCoordinator) -> String {
    match message {
        ToCoordinator::Granted { txn, term, timestamp, replies, images, .. } => {
            let mut line = format!("{} locked in term {} at {}", name(*txn), term.0, timestamp.0);
            if !replies.is_empty() {
                line += &format!(", reads {}", answers(replies));
            }
            if !images.is_empty() {
                line += &format!(", {}", list(images.iter().map(image)));
            }
            line
        }
        ToCoordinator::Voted { txn, vote: Some(replies), .. } => {
            format!("{} votes yes, replies {}", name(*txn), answers(replies))
        }
        ToCoordinator::Voted { txn, vote: None, .. } => format!("{} votes no", name(*txn)),
        ToCoordinator::Changed { txn } => format!("{} failed: watched key changed", name(*txn)),
        ToCoordinator::Rejected { txn, refusal } => match refusal {
            Refusal::OutOfMemory => format!("{} failed: out of memory", name(*txn)),
            Refusal::CostLimit => format!("{} failed: cost limit exceeded", name(*txn)),
            Refusal::Locked => format!("{} is blocked by an intent in doubt", name(*txn)),
            other => format!("{} failed: {other:?}", name(*txn)),
        },
        ToCoordinator::LargeReplies { txn } => format!("{} may have long replies", name(*txn)),
        ToCoordinator::Expiring { txn } => format!("{} needs a timestamp", name(*txn)),
        ToCoordinator::Saturated { txn } => format!("{} must wait for slow work", name(*txn)),
        ToCoordinator::Pending { txn, .. } => format!("the poll of {} has arrived", name(*txn)),
        ToCoordinator::Decided { txn, decision } => {
            format!("{} is decided: {}", name(*txn), ended(*decision))
        }
        ToCoordinator::NotLeader { txn, partition } => {
            format!("{} was not accepted by p{partition}", name(*txn))
        }
        ToCoordinator::Confirmed { txn, held: true, .. } => {
            format!("{} held its locks", name(*txn))
        }
        ToCoordinator::Confirmed { txn, held: false, .. } => {
            format!("{} did not hold its locks", name(*txn))
        }
        ToCoordinator::Wound { txn } => format!("{} is wounded", name(*txn)),
        ToCoordinator::QueryStatus { txn, requester } => {
            format!("p{requester} queries the status of {}", name(*txn))
        }
    }
}

fn to_partition(message: &ToPartition) -> String {
    match message {
        ToPartition::Decide(Decide { txn, decision, primary, .. }) => {
            format!("{} {} at p{primary}", name(*txn), ended(*decision))
        }
        ToPartition::Resolve { txn, requester, primary_incarnation } => {
            let incarnation = match *primary_incarnation {
                Incarnation::REPLICATED => String::new(),
                Incarnation(incarnation) => format!(" (primary incarnation {incarnation})"),
            };
            format!("p{requester} requests resolution of {}{incarnation}", name(*txn))
        }
        ToPartition::Poll { txn, .. } => format!("vote on {} now", name(*txn)),
        ToPartition::Polled { txn, from, status } => {
            format!("poll result from p{from} for {}: {}", name(*txn), known(*status))
        }
        ToPartition::Lost { txn } => format!("the outcome of {} was lost", name(*txn)),
        ToPartition::QueryStatus { txn, requester } => {
            format!("p{requester} queries a participant for the status of {}", name(*txn))
        }
        ToPartition::Status { txn, from: Some(from), status } => {
            format!("status from p{from} for {}: {}", name(*txn), known(*status))
        }
        ToPartition::Applied { watermarks, txns, from } => {
            let watermarks =
                watermarks.iter().map(|watermark| format!("all below t{}", watermark.sequence));
            format!(
                "p{from} has applied {}",
                list(watermarks.chain(txns.iter().copied().map(name)))
            )
        }
        ToPartition::Votes { txns, from } => format!("p{from} votes for {}", names(txns)),
        ToPartition::Lock(lock) => format!("lock {}", name(lock.txn)),
        ToPartition::Extend(lock, _) => format!("lock more for {}", name(lock.txn)),
        ToPartition::FollowerRead(follower_read) => {
            format!("read the locked keys of {}", name(follower_read.lock.txn))
        }
        ToPartition::Received { txn } => format!("the replies of {} have arrived", name(*txn)),
        ToPartition::Busy { txn } => format!("{} is busy", name(*txn)),
        ToPartition::Prepare(prepare) => format!("prepare {}", name(prepare.txn)),
        ToPartition::Confirm { txn, .. } => format!("confirm {}", name(*txn)),
        ToPartition::Status { txn, from: None, status } => {
            format!("status from the Coordinator for {}: {}", name(*txn), known(*status))
        }
    }
}

fn to_locks(message: &ToLocks) -> String {
    match message {
        ToLocks::Acquire(acquire) => {
            let owner = acquire.owner.map_or("an operation".to_owned(), name);
            let held = match acquire.holders.is_empty() {
                true => String::new(),
                false => {
                    let holders = acquire.holders.iter();
                    let held = holders
                        .map(|(what, held)| format!("{} by {}", lock_key(what), name(held.txn)));
                    format!("; held: {}", list(held))
                }
            };
            format!(
                "request {}, {owner} wants {}{held}",
                acquire.ticket.0,
                lock_requests(&acquire.locks)
            )
        }
        ToLocks::Cancel { ticket, .. } => format!("request {} is cancelled", ticket.0),
        ToLocks::Released { lock_keys, txn, .. } => {
            format!("{} releases {}", name(*txn), list(lock_keys.iter().map(lock_key)))
        }
        ToLocks::Uncontended { lock_keys, .. } => {
            format!("nothing waits for {}", list(lock_keys.iter().map(lock_key)))
        }
    }
}

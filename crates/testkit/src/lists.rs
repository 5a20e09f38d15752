//! The simulator's state machine, in which each key holds a list of request tags.
//!
//! A tag is a request's unique number, which the request appends to the keys that it writes. A list
//! therefore records the order of the writes, and a list in a reply shows which writes that request
//! observed.

use quorate_base::ids::{Millis, PartitionId, TableIndex};
use quorate_batch::machine::{
    Administration, Answered, Blocking, Costs, Eventual, Scope, StateMachine, Transactional,
};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Op, OpCode, OpHead};
use quorate_store::tables::{Access, KeyHasher, Tables};

/// Returns the keys' lists.
pub const READ: OpCode = OpCode(0);
/// Appends the request's tag to each key's list.
pub const APPEND: OpCode = OpCode(1);
/// Appends if the total length of the keys' lists is even, so the outcome depends on every key.
pub const APPEND_IF_EVEN: OpCode = OpCode(2);
/// Works like [`APPEND_IF_EVEN`], but only reads the first key.
pub const APPEND_REST_IF_EVEN: OpCode = OpCode(3);
/// Starts watching a key and returns its version.
pub const WATCH: OpCode = OpCode(4);
/// Reads the first key and unconditionally appends to the other keys. This is only a request code:
/// it runs as [`READ`] and [`APPEND`] operations.
pub const READ_AND_APPEND: OpCode = OpCode(5);
/// Appends while holding an exclusive lock on each whole partition. This is only a multi-partition
/// request code: it runs as [`APPEND`] operations.
pub const APPEND_EXCLUSIVE: OpCode = OpCode(7);
/// Sets a key's time to live to [`TTL_MS`]. Only for dedicated scenarios, because expiry erases
/// the list that records the order of other requests.
pub const EXPIRE: OpCode = OpCode(6);
/// Stands for the seal of a split. Only a Coordinator may see it, because it cannot run.
pub const SEAL: OpCode = OpCode(99);
/// The time to live that [`EXPIRE`] sets.
pub const TTL_MS: u64 = 500;

/// Works like [`APPEND_IF_EVEN`], but first reads the lists, then sends an append to each key's
/// partition. Only for multi-partition requests.
pub const CONDITIONAL_IF_EVEN: OpCode = OpCode(8);

/// Appends in a transaction, even if all keys are in one partition. Runs as [`APPEND`] operations.
pub const APPEND_IN_TXN: OpCode = OpCode(9);
/// Works like [`APPEND_IN_TXN`], but as one operation that fails entirely if any part fails. The
/// transaction therefore ends with an explicit decision.
pub const APPEND_AS_ONE: OpCode = OpCode(10);
/// Appends like a Lua script: locks the keys one at a time, and builds the reply from the values
/// read under the locks.
pub const APPEND_STEPWISE: OpCode = OpCode(11);

/// The reply of an operation that was not executed. No operation in this module returns it by
/// itself.
pub const FAILED: &[u8] = b"failed";

/// The state machine of tag lists that the simulator's partitions run.
#[derive(Debug)]
pub struct Lists;

impl StateMachine for Lists {
    fn knows(code: OpCode) -> bool {
        code.0 <= 4 || code == EXPIRE
    }

    fn access(code: OpCode) -> Access {
        if matches!(code, READ | WATCH) { Access::Read } else { Access::Write }
    }
    fn scope(_: OpCode) -> Scope {
        Scope::Keys
    }
    fn keys(op: &Op<'_>, visit: &mut dyn FnMut(TableIndex, &[u8])) {
        let tags = usize::from(Self::access(op.head.code) == Access::Write);
        let keys = op.args.len() - tags;
        op.args.iter().take(keys).for_each(|key| visit(op.head.table, key));
    }
    fn run(op: &Op<'_>, tables: &mut Tables, now: Millis, reply: &mut Vec<u8>) {
        let table = op.head.table;
        let mut keys = Vec::new();
        Self::keys(op, &mut |_, key| keys.push(key.to_vec()));
        if op.head.code == WATCH {
            let hash = tables.hasher().hash(&keys[0]);
            let version = tables.watch(table, hash, &keys[0]).unwrap_or_default();
            reply.extend_from_slice(&version.to_le_bytes());
            return;
        }
        let hashes: Vec<u64> = keys.iter().map(|key| tables.hasher().hash(key)).collect();
        let list = |tables: &mut Tables, index: usize| {
            let item = tables.get(table, hashes[index], &keys[index]);
            item.map(|item| item.value().content().to_vec()).unwrap_or_default()
        };
        let length: usize = (0..keys.len()).map(|index| list(tables, index).len() / 4).sum();
        if op.head.code == EXPIRE {
            let at = Millis(now.0 + TTL_MS);
            tables.set_expiry(table, hashes[0], &keys[0], Some(at));
        }
        let append = match op.head.code {
            READ | EXPIRE => false,
            APPEND => true,
            _ => length.is_multiple_of(2),
        };
        for index in 0..keys.len() {
            if append && !(index == 0 && op.head.code == APPEND_REST_IF_EVEN) {
                let tag = op.args.get(op.args.len() - 1);
                tables.append(table, hashes[index], &keys[index], tag);
            }
            let list = list(tables, index);
            reply.extend_from_slice(&(hashes[index] as u32).to_le_bytes());
            reply.extend_from_slice(&(list.len() as u32 / 4).to_le_bytes());
            reply.extend_from_slice(&list);
        }
    }
    fn refuse(refusal: &Refusal, reply: &mut Vec<u8>) {
        match refusal {
            Refusal::Unknown(_) => reply.extend_from_slice(b"unknown"),
            _ => reply.extend_from_slice(b"refused"),
        }
    }
}

impl Costs for Lists {
    fn returns_values(_: &Op<'_>) -> bool {
        true
    }
}

impl Administration for Lists {
    fn seals(code: OpCode) -> bool {
        code == SEAL
    }
}

impl Eventual for Lists {}

impl Blocking for Lists {}

impl Transactional for Lists {
    fn uses_clock(op: &Op<'_>) -> bool {
        op.head.code == EXPIRE
    }

    fn has_failed(reply: &[u8]) -> bool {
        reply == FAILED
    }

    fn conclude(
        op: &Op<'_>,
        answers: &[Answered<'_>],
        reply: &mut Vec<u8>,
        follows: &mut dyn FnMut(OpHead, &[&[u8]]),
    ) {
        let tag = op.args.get(op.args.len() - 1);
        // For each key, a reply contains the key's 32-bit id, the list's length and the list.
        let lists = answers.iter().flat_map(|answer| {
            let mut rest = answer.reply;
            std::iter::from_fn(move || {
                let (word, behind) = rest.split_first_chunk::<4>()?;
                let (length, behind) = behind.split_first_chunk::<4>()?;
                let (list, behind) = behind.split_at(u32::from_le_bytes(*length) as usize * 4);
                rest = behind;
                Some((word, list))
            })
        });
        let appends =
            lists.clone().map(|(_, list)| list.len() / 4).sum::<usize>().is_multiple_of(2);
        for (word, list) in lists {
            let list = [list, if appends { tag } else { &[] }].concat();
            reply.extend_from_slice(word);
            reply.extend_from_slice(&(list.len() as u32 / 4).to_le_bytes());
            reply.extend_from_slice(&list);
        }
        for Answered { op, .. } in answers.iter().filter(|_| appends) {
            let args: Vec<&[u8]> = op.args.iter().chain([tag]).collect();
            follows(OpHead { code: APPEND, ..op.head }, &args);
        }
    }
}

/// Returns the name of the key with this number, such as `k7`.
pub fn key_name(key: usize) -> Vec<u8> {
    format!("k{key}").into_bytes()
}

/// Returns a hasher with a fixed seed.
pub fn hasher() -> KeyHasher {
    KeyHasher::new(1)
}

/// Returns the 32-bit id that identifies a key in replies.
pub fn key_id(key: usize) -> u32 {
    hasher().hash(&key_name(key)) as u32
}

/// Builds a batch with one operation on `keys`, which belong to `partition`.
pub fn batch(code: OpCode, partition: PartitionId, keys: &[usize], tag: u32) -> Batch {
    let names: Vec<Vec<u8>> = keys.iter().map(|key| key_name(*key)).collect();
    let tag = tag.to_le_bytes();
    let hash = hasher().hash(&names[0]);
    let head = OpHead { code, partition, table: TableIndex::default(), resp3: false, hash };
    let mut args: Vec<&[u8]> = names.iter().map(Vec::as_slice).collect();
    if Lists::access(code) == Access::Write {
        args.push(&tag);
    }
    let mut batch = Batch::new();
    batch.push(head, args);
    batch
}

/// Builds one partition's part of a [`READ_AND_APPEND`] request.
pub fn read_and_append(id: PartitionId, read: usize, keys: &[usize], tag: u32) -> Batch {
    let (read, appended): (Vec<usize>, Vec<usize>) = keys.iter().partition(|key| **key == read);
    let mut ops = Batch::new();
    for (code, keys) in [(READ, read), (APPEND, appended)] {
        if !keys.is_empty() {
            batch(code, id, &keys, tag).iter().for_each(|op| ops.push_op(&op));
        }
    }
    ops
}

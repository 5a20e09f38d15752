//! The network encoding of a transaction's prepare message.
//!
//! A prepare uses the log's binary format (`prepared_part`), because decoding it from MessagePack
//! would take longer than executing it. The numbers below are field sizes in bytes.
//!
//! ```text
//! | term, 8 | watched key count, 4 | watched keys .. | prepared part |
//!
//!   watched key: | table, 1 | version, 8 | length, 4 | key |
//! ```

use super::prepared_part::{self, PreparedPart};
use crate::protocol::{LockRequest, Prepare, TxnPart, Watched};
use quorate_base::ids::{TableIndex, Term};
use quorate_batch::tag;
use serde::{Deserializer, Serializer, de};
use std::fmt;

/// The value that encodes the absence of a term.
const NO_TERM: u64 = u64::MAX;

/// Encodes a prepare for the network.
///
/// # Errors
/// Returns any error of the serializer.
#[expect(clippy::borrowed_box, reason = "serde's `with` attribute requires this signature")]
pub(crate) fn serialize<S: Serializer>(
    prepare: &Box<Prepare>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let (part, mut out) = (&prepare.part, Vec::with_capacity(256));
    out.extend_from_slice(&prepare.term.map_or(NO_TERM, |term| term.0).to_le_bytes());
    out.extend_from_slice(&(part.watched.len() as u32).to_le_bytes());
    for Watched { table, key, version } in &part.watched {
        out.push(u8::from(*table));
        out.extend_from_slice(&version.to_le_bytes());
        out.extend_from_slice(&(key.len() as u32).to_le_bytes());
        out.extend_from_slice(key);
    }
    let tag = part.batch.tag.as_ref().map(tag::encode).unwrap_or_default();
    out.extend_from_slice(&(tag.len() as u32).to_le_bytes());
    out.extend_from_slice(&tag);
    prepared_part::put(&mut out, prepare, &part.batch, &part.locks);
    serializer.serialize_bytes(&out)
}

/// Decodes a prepare.
///
/// # Errors
/// Returns an error if the input is not a valid prepare.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Box<Prepare>, D::Error> {
    deserializer.deserialize_bytes(PrepareVisitor)
}

struct PrepareVisitor;

impl<'de> de::Visitor<'de> for PrepareVisitor {
    type Value = Box<Prepare>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a prepare")
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Box<Prepare>, E> {
        read(bytes).map(Box::new).ok_or_else(|| E::custom("malformed prepare"))
    }
}

fn read(bytes: &[u8]) -> Option<Prepare> {
    let (term, rest) = bytes.split_first_chunk()?;
    let (watched, mut rest) = rest.split_first_chunk()?;
    let term = u64::from_le_bytes(*term);
    let mut part = TxnPart::default();
    for _ in 0..u32::from_le_bytes(*watched) {
        let (&[table], behind) = rest.split_first_chunk()?;
        let (version, behind) = behind.split_first_chunk()?;
        let (len, behind) = behind.split_first_chunk()?;
        let (key, behind) = behind.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        part.watched.push(Watched {
            table: TableIndex::new(table)?,
            key: key.to_vec(),
            version: u64::from_le_bytes(*version),
        });
        rest = behind;
    }
    let (len, rest) = rest.split_first_chunk()?;
    let (tag, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
    let prepared = PreparedPart::read(rest, bytes.len() - rest.len())?;
    let head = prepared.head;
    part.locks = prepared.locks.iter().map(LockRequest::from).collect();
    part.batch = prepared.ops.to_batch().ok()?;
    if !tag.is_empty() {
        part.batch.tag = Some(tag::decode(tag)?);
    }
    Some(Prepare {
        txn: head.txn,
        age: head.age,
        primary: head.primary,
        primary_incarnation: head.primary_incarnation,
        participants: prepared.participants().collect(),
        synced: head.synced,
        voters: head.voters,
        checked: head.checked,
        term: (term != NO_TERM).then_some(Term(term)),
        part,
        done_below: head.done_below,
        is_direct: head.is_direct,
        is_move: head.is_move,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{LockKey, ToPartition};
    use quorate_base::ids::{Age, Incarnation, Millis, NodeId, PartitionId, TxnId};
    use quorate_batch::{Batch, OpCode, OpHead};
    use quorate_store::tables::Access;

    fn prepare(part: TxnPart, term: Option<Term>) -> ToPartition {
        let txn = TxnId { node: NodeId(2), incarnation: Incarnation(9), sequence: 4, attempt: 3 };
        ToPartition::Prepare(Box::new(Prepare {
            txn,
            age: Age { time: 1, node: NodeId(2), tie: 3 },
            primary: PartitionId(1),
            primary_incarnation: Incarnation(5),
            participants: [PartitionId(1), PartitionId(7)].into_iter().collect(),
            voters: 2,
            checked: Some(Millis(77)),
            synced: true,
            term,
            is_move: true,
            part,
            done_below: 2,
            is_direct: true,
        }))
    }

    fn part() -> TxnPart {
        let (table, key) = (TableIndex::new(3).unwrap(), b"key".to_vec());
        let (code, partition) = (OpCode(1), PartitionId(7));
        let mut batch = Batch::new();
        batch.push(OpHead { code, partition, table, resp3: true, hash: 9 }, [&key[..], b"value"]);
        let lock_key = LockKey::Key(table, b"beside".to_vec());
        let locks = vec![LockRequest { key: lock_key, access: Access::Read }];
        TxnPart { batch, locks, watched: vec![Watched { table, key, version: 77 }] }
    }

    #[test]
    fn prepare_round_trips() {
        for sent in [prepare(part(), None), prepare(TxnPart::default(), Some(Term(8)))] {
            let bytes = rmp_serde::to_vec(&sent).unwrap();
            assert_eq!(rmp_serde::from_slice::<ToPartition>(&bytes).unwrap(), sent);
        }
    }

    #[test]
    fn corrupt_prepare_is_rejected_or_safe_to_read() {
        let bytes = rmp_serde::to_vec(&prepare(part(), None)).unwrap();
        for at in 0..bytes.len() {
            assert!(rmp_serde::from_slice::<ToPartition>(&bytes[..at]).is_err());
            for flip in [0x01, 0x80, 0xff] {
                let mut damaged = bytes.clone();
                damaged[at] ^= flip;
                let Ok(ToPartition::Prepare(prepare)) = rmp_serde::from_slice(&damaged) else {
                    continue;
                };
                for op in prepare.part.batch.iter() {
                    assert!(op.args.iter().all(|arg| arg.len() <= bytes.len()));
                }
            }
        }
    }
}

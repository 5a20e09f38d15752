//! Encoding and validation of raft messages.
//!
//! The raft crate trusts its peers, and panics on a commit index beyond the log, a gap between
//! entries or an empty proposal. Peers belong to the same cluster, but one may run another version,
//! have lost its disk or be mistaken for another node. Such messages are rejected with an error
//! before they reach the crate.
//!
//! Groups can exchange thousands of heartbeats and responses per second. Most that carry no
//! ReadIndex request use a fixed format, [`CompactHeartbeat`], which is much cheaper than protobuf.
//! Its first byte cannot start a protobuf message.

use super::{Arena, Members, ReplicaId};
use bytes::Bytes;
use protobuf::{CodedOutputStream, Message as _};
use quorate_base::error::InvalidMessage;
use raft::eraftpb::{Message, MessageType};

/// The exclusive upper bound on terms and indexes from peers, which prevents overflow in sums.
const NUMBER_MAX: u64 = 1 << 56;

/// The receiving replica's state, against which messages are validated.
pub(crate) struct Receiver {
    pub id: ReplicaId,
    pub term: u64,
    pub last_index: u64,
    pub leads: bool,
}

/// The compact encoding of a heartbeat or heartbeat response that has no other fields set:
///
/// ```text
/// 0 | 1: request, 2: response, 3: request with QUIESCE | to | from | term | commit | index
/// ```
///
/// In a request, `index` is the leader's commit index, and `commit` the part of it that the
/// follower has.
struct CompactHeartbeat([u8; HEARTBEAT_BYTES]);

const HEARTBEAT_BYTES: usize = 2 + 5 * 8;

/// The first byte of a compact heartbeat. Protobuf has no field number 0, so the formats cannot be
/// confused.
const HEARTBEAT_TAG: u8 = 0;
const KIND_REQUEST: u8 = 1;
const KIND_RESPONSE: u8 = 2;
const KIND_QUIESCE: u8 = 3;

/// The `context` of a heartbeat that invites the follower to quiesce. It cannot be mistaken for a
/// ReadIndex ticket, which uses the same field but has 8 bytes.
pub(crate) const QUIESCE: &[u8] = b"quiesce";

impl CompactHeartbeat {
    /// Encodes `message` compactly, if it is a plain heartbeat or heartbeat response.
    fn of(message: &Message) -> Option<CompactHeartbeat> {
        let kind = match (message.msg_type, &message.context[..]) {
            (MessageType::MsgHeartbeat, []) => KIND_REQUEST,
            (MessageType::MsgHeartbeatResponse, []) => KIND_RESPONSE,
            (MessageType::MsgHeartbeat, QUIESCE) => KIND_QUIESCE,
            _ => return None,
        };
        let plain = message.entries.is_empty()
            && !message.has_snapshot()
            && !message.reject
            && message.priority == 0
            && [
                message.log_term,
                message.commit_term,
                message.reject_hint,
                message.request_snapshot,
                message.deprecated_priority,
            ] == [0; 5];
        if !plain {
            return None;
        }
        let mut bytes = [0; HEARTBEAT_BYTES];
        bytes[..2].copy_from_slice(&[HEARTBEAT_TAG, kind]);
        let numbers = [message.to, message.from, message.term, message.commit, message.index];
        for (place, number) in bytes[2..].as_chunks_mut().0.iter_mut().zip(numbers) {
            *place = number.to_le_bytes();
        }
        Some(CompactHeartbeat(bytes))
    }

    /// Decodes `bytes`, if they are a compact heartbeat or heartbeat response.
    fn read(bytes: &[u8]) -> Option<Message> {
        let bytes: &[u8; HEARTBEAT_BYTES] = bytes.try_into().ok()?;
        let (msg_type, context) = match bytes[..2] {
            [HEARTBEAT_TAG, KIND_REQUEST] => (MessageType::MsgHeartbeat, Bytes::new()),
            [HEARTBEAT_TAG, KIND_RESPONSE] => (MessageType::MsgHeartbeatResponse, Bytes::new()),
            [HEARTBEAT_TAG, KIND_QUIESCE] => (MessageType::MsgHeartbeat, QUIESCE.into()),
            _ => return None,
        };
        let number = |place: usize| {
            let mut number = [0; 8];
            number.copy_from_slice(&bytes[2 + 8 * place..][..8]);
            u64::from_le_bytes(number)
        };
        let [to, from, term, commit, index] = [0, 1, 2, 3, 4].map(number);
        Some(Message { msg_type, to, from, term, commit, index, context, ..Message::default() })
    }
}

/// Encodes a message.
pub(crate) fn write(message: &Message, arena: &mut Arena) -> Result<Bytes, InvalidMessage> {
    if let Some(CompactHeartbeat(bytes)) = CompactHeartbeat::of(message) {
        return Ok(arena.build(bytes.len(), |out| out.extend_from_slice(&bytes)));
    }
    let mut written = Ok(());
    // The stream would double a vector that it has filled exactly.
    let bytes = arena.build(message.compute_size() as usize + 1, |out| {
        let mut stream = CodedOutputStream::vec(out);
        written = message.write_to_with_cached_sizes(&mut stream).and_then(|()| stream.flush());
    });
    written.map(|()| bytes).map_err(|e| e.to_string()).map_err(InvalidMessage::from)
}

/// Returns whether `bytes` is a plain heartbeat or heartbeat response, which may overtake other
/// messages.
pub fn is_heartbeat(bytes: &[u8]) -> bool {
    bytes.len() == HEARTBEAT_BYTES && bytes[0] == HEARTBEAT_TAG
}

/// Decodes and validates a message without copying its entries. Returns `None` if it is addressed
/// to an earlier replica on this node, which means that the sender does not know of the replacement
/// yet.
pub(crate) fn read(bytes: &Bytes, receiver: &Receiver) -> Result<Option<Message>, InvalidMessage> {
    let message = match CompactHeartbeat::read(bytes) {
        Some(message) => message,
        None => Message::parse_from_carllerche_bytes(bytes)
            .map_err(|e| format!("invalid Raft message of {} bytes: {e}", bytes.len()))?,
    };
    let to = ReplicaId(message.to);
    if to.node() == receiver.id.node() && to < receiver.id {
        return Ok(None);
    }
    check(&message, receiver).map_err(|reason| {
        format!("{:?} from replica {}: {reason}", message.msg_type, ReplicaId(message.from))
    })?;
    Ok(Some(message))
}

fn check(message: &Message, receiver: &Receiver) -> Result<(), InvalidMessage> {
    if message.to != receiver.id.0 {
        return Err(InvalidMessage(format!("is for replica {}", ReplicaId(message.to))));
    }
    if message.from == 0 || message.from == receiver.id.0 {
        return Err("has an invalid sender".into());
    }
    // The raft crate treats term 0 as a local message.
    if message.term == 0 {
        return Err("has no term".into());
    }
    let numbers = [
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.commit_term,
        message.reject_hint,
    ];
    if numbers.iter().any(|number| *number >= NUMBER_MAX) {
        return Err("has a term or index out of range".into());
    }
    if message.request_snapshot != 0 && !is_response(message) {
        return Err("requests a snapshot, which only a response may do".into());
    }
    match message.msg_type {
        MessageType::MsgAppend => check_append(message),
        MessageType::MsgHeartbeat => check_heartbeat(message, receiver),
        MessageType::MsgSnapshot => check_snapshot(message, receiver),
        MessageType::MsgAppendResponse => check_append_response(message, receiver),
        MessageType::MsgHeartbeatResponse
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse
        | MessageType::MsgTimeoutNow => Ok(()),
        // Proposals and reads are never forwarded, and the remaining types are local to a replica.
        _ => Err("is a local message type".into()),
    }
}

/// Returns whether the message is a follower's response to an append or a heartbeat.
pub(crate) fn is_response(message: &Message) -> bool {
    matches!(message.msg_type, MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse)
}

fn check_append(message: &Message) -> Result<(), InvalidMessage> {
    let (mut index, mut term) = (message.index, message.log_term);
    for entry in message.entries.iter() {
        if entry.index != index + 1 || entry.term < term || entry.term > message.term {
            return Err(InvalidMessage(format!(
                "entry {} of term {} cannot follow {index} of term {term}",
                entry.index, entry.term
            )));
        }
        (index, term) = (entry.index, entry.term);
    }
    Ok(())
}

fn check_heartbeat(message: &Message, receiver: &Receiver) -> Result<(), InvalidMessage> {
    // A leader never sends a commit index beyond the follower's acknowledged index.
    if message.term >= receiver.term && message.commit > receiver.last_index {
        return Err(InvalidMessage(format!(
            "commits {} where the log ends at {}: acknowledged entries were lost here",
            message.commit, receiver.last_index
        )));
    }
    Ok(())
}

fn check_append_response(message: &Message, receiver: &Receiver) -> Result<(), InvalidMessage> {
    let ours = receiver.leads && message.term == receiver.term;
    if ours && !message.reject && message.index > receiver.last_index {
        return Err(InvalidMessage(format!(
            "acknowledges {} where the log ends at {}",
            message.index, receiver.last_index
        )));
    }
    Ok(())
}

fn check_snapshot(message: &Message, receiver: &Receiver) -> Result<(), InvalidMessage> {
    let metadata = message.get_snapshot().get_metadata();
    if metadata.index == 0 || metadata.index >= NUMBER_MAX {
        return Err(InvalidMessage(format!("holds a snapshot of index {}", metadata.index)));
    }
    if metadata.term == 0 || metadata.term > message.term {
        return Err(InvalidMessage(format!(
            "has term {} but holds a snapshot of term {}",
            message.term, metadata.term
        )));
    }
    let members = Members::try_from(metadata.get_conf_state())?;
    if !members.contains(receiver.id) {
        return Err("holds a snapshot of a group without the receiver".into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(message: &Message) -> Result<Bytes, InvalidMessage> {
        super::write(message, &mut Arena::default())
    }

    fn heartbeat(msg_type: MessageType) -> Message {
        Message { msg_type, to: 7, from: 9, term: 3, commit: 1 << 40, ..Message::default() }
    }

    #[test]
    fn compact_heartbeat_round_trips() {
        let receiver = Receiver { id: ReplicaId(7), term: 3, last_index: 1 << 41, leads: false };
        let request = heartbeat(MessageType::MsgHeartbeat);
        let invitation = Message { context: QUIESCE.into(), ..request.clone() };
        for message in [request, invitation, heartbeat(MessageType::MsgHeartbeatResponse)] {
            let bytes = write(&message).unwrap();
            assert_eq!(bytes.len(), HEARTBEAT_BYTES);
            assert!(Message::parse_from_bytes(&bytes).is_err(), "invalid protobuf encoding");
            assert_eq!(read(&bytes, &receiver), Ok(Some(message)));
            assert!(read(&bytes.slice(..HEARTBEAT_BYTES - 1), &receiver).is_err());
            assert!(read(&[&bytes[..], &[0]].concat().into(), &receiver).is_err());
        }
        let mut unknown = write(&heartbeat(MessageType::MsgHeartbeat)).unwrap().to_vec();
        unknown[1] = 4;
        assert!(read(&unknown.into(), &receiver).is_err());
    }

    #[test]
    fn message_with_extra_fields_uses_protobuf() {
        let changes: [fn(&mut Message); 11] = [
            |message| message.msg_type = MessageType::MsgAppendResponse,
            |message| message.context = Bytes::from_static(b"ticket"),
            |message| message.mut_entries().push(Default::default()),
            |message| message.mut_snapshot().data = Bytes::from_static(b"token"),
            |message| message.reject = true,
            |message| message.priority = -1,
            |message| message.log_term = 1,
            |message| message.commit_term = 1,
            |message| message.reject_hint = 1,
            |message| message.request_snapshot = 1,
            |message| message.deprecated_priority = 1,
        ];
        for change in changes {
            let mut message = heartbeat(MessageType::MsgHeartbeatResponse);
            change(&mut message);
            let bytes = write(&message).unwrap();
            let again = Message::parse_from_bytes(&bytes).unwrap();
            assert_eq!(format!("{again:?}"), format!("{message:?}"));
        }
    }
}

//! Tags: the identity of a proxy's writes, which travels with them to their leaders.
//!
//! A node's own [receipts](crate::receipt) die with that node, because only it knows which client
//! sent which batch. A proxy outlives the node. It numbers each client's requests, and sends them in
//! *windows*, one at a time. The node attaches the numbers to the operations as a [`RequestTag`], and
//! each leader logs the replies under them:
//!
//! ```text
//! proxy                        node 1                            node 2
//! epoch 5, request 40: RPOP ─▶ logs RPOP, and (40, "job")  ───▶  stores the receipt
//!                              dies, or is only cut off
//! fence epoch 5  ─────────────────────────────────────────────▶  logs the fence
//! {40: "job"}    ◀─────────────────────────────────────────────
//! ```
//!
//! The old node may still forward the request later. The *fence* makes every leader reject it, so the
//! absence of a receipt proves that a request never runs. The proxy continues with a higher *epoch*.

use crate::replies::{RECEIPT_REPLY_BYTES_MAX, Replies};
use quorate_base::ids::{Millis, TxnId};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// The requests of one client of a proxy, whichever nodes serve them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxySession {
    /// A hash of the user's name. The node sets it, so that no user can reach another's receipts.
    pub user: u64,
    /// A random number that the proxy has chosen.
    pub nonce: u64,
}

/// The identity of one attempt to run a window of requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowTag {
    /// The client.
    pub session: ProxySession,
    /// The attempt. A fence rejects all epochs up to its own.
    pub epoch: u64,
    /// The number of the window's first request. The client has all earlier replies.
    pub first: u64,
    /// The proxy's estimate of the cluster's time. It orders the window among expired receipts.
    pub stamp: Millis,
}

/// The window and the requests to which a batch belongs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestTag {
    /// The window.
    pub window: WindowTag,
    /// The requests, and the source of their receipts.
    pub subject: TagSubject,
}

/// The source of a batch's receipts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TagSubject {
    /// Each operation is a request, and its reply is the receipt.
    Operations {
        /// Each operation's request number, or 0 if it needs no receipt.
        numbers: Vec<u64>,
        /// Whether even a write that changes nothing needs a receipt. In `RPOP q`, `LPUSH q x`, a
        /// repeated pop would take the later push.
        is_forced: bool,
    },
    /// The batch has effects of scripts, whose answers are known. Each comes with its request number.
    Answers(Vec<(u64, ByteBuf)>),
    /// The batch is a part of the transaction for the request with this number.
    Part(u64, PartReceipt),
}

/// One participant's share of a transaction's receipt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartReceipt {
    /// The transaction, which the participant fills in. A blocked client runs several.
    pub txn: Option<TxnId>,
    /// The position of these replies among the transaction's parts.
    pub index: u32,
    /// The number of parts.
    pub count: u32,
    /// The encoded rule for merging the parts' replies. Only the first part has it.
    pub layout: ByteBuf,
    /// The part's replies. The participant computes them unless the Coordinator has.
    pub replies: Option<Replies>,
}

/// The logged result of a proxy's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProxyReceipt<'a> {
    /// The request's whole answer.
    Answer(&'a [u8]),
    /// A part of the answer.
    Part(PartReceipt),
    /// The request has run, but its reply was not kept.
    TooLarge,
}

/// The size in bytes of a receipt's request number, length and kind.
const RECEIPT_HEADER_BYTES: usize = 13;

impl ProxyReceipt<'_> {
    /// Appends the receipt for a request to an encoded list. One above
    /// [`RECEIPT_REPLY_BYTES_MAX`] becomes [`ProxyReceipt::TooLarge`].
    pub fn put(&self, number: u64, list: &mut Vec<u8>) {
        let part;
        let (kind, content) = match self {
            ProxyReceipt::Answer(answer) => (b'A', *answer),
            ProxyReceipt::Part(receipt) => {
                part = encode(receipt);
                (b'P', &part[..])
            }
            ProxyReceipt::TooLarge => (b'L', &[][..]),
        };
        if content.len() > RECEIPT_REPLY_BYTES_MAX {
            return ProxyReceipt::TooLarge.put(number, list);
        }
        list.extend_from_slice(&number.to_le_bytes());
        list.extend_from_slice(&(content.len() as u32).to_le_bytes());
        list.push(kind);
        list.extend_from_slice(content);
    }

    /// Decodes a list into its receipts and their request numbers. Returns `None` if it is malformed.
    pub fn read_all(mut list: &[u8]) -> Option<Vec<(u64, ProxyReceipt<'_>)>> {
        let mut all = Vec::new();
        while !list.is_empty() {
            let (header, rest) = list.split_first_chunk::<RECEIPT_HEADER_BYTES>()?;
            let (number, &[a, b, c, d, kind]) = header.split_first_chunk()? else { return None };
            let content;
            (content, list) = rest.split_at_checked(u32::from_le_bytes([a, b, c, d]) as usize)?;
            let receipt = match kind {
                b'A' => ProxyReceipt::Answer(content),
                b'P' => ProxyReceipt::Part(rmp_serde::from_slice(content).ok()?),
                _ => ProxyReceipt::TooLarge,
            };
            all.push((u64::from_le_bytes(*number), receipt));
        }
        Some(all)
    }
}

impl WindowTag {
    /// Appends the user, nonce, epoch, first number and stamp, each as 8 little-endian bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let WindowTag { session, epoch, first, stamp } = self;
        for field in [session.user, session.nonce, *epoch, *first, stamp.0] {
            out.extend_from_slice(&field.to_le_bytes());
        }
    }

    /// Decodes a tag, and returns it with the remaining bytes.
    pub fn decode(bytes: &[u8]) -> Option<(WindowTag, &[u8])> {
        let (fields, rest) = bytes.split_first_chunk::<40>()?;
        let fields: &[[u8; 8]; 5] = fields.as_chunks().0.try_into().ok()?;
        let [user, nonce, epoch, first, stamp] = fields.map(u64::from_le_bytes);
        let session = ProxySession { user, nonce };
        Some((WindowTag { session, epoch, first, stamp: Millis(stamp) }, rest))
    }
}

impl RequestTag {
    /// Returns the request number of the operation at `index`, if it needs a receipt.
    pub fn number(&self, index: usize) -> Option<u64> {
        let TagSubject::Operations { numbers, .. } = &self.subject else { return None };
        numbers.get(index).copied().filter(|number| *number > 0)
    }

    /// Returns whether operations need receipts even if they change nothing.
    pub fn is_forced(&self) -> bool {
        matches!(self.subject, TagSubject::Operations { is_forced: true, .. })
    }

    /// Returns the tag of a batch that consists of the operations at `indices`.
    pub fn select(&self, indices: impl Iterator<Item = usize>) -> RequestTag {
        let numbers = indices.map(|index| self.number(index).unwrap_or(0)).collect();
        let subject = TagSubject::Operations { numbers, is_forced: self.is_forced() };
        RequestTag { window: self.window, subject }
    }
}

/// A partition's reply to a fence, whose argument is the encoded [`WindowTag`] that it ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FenceReply {
    /// A request of the window may still take effect. The fence must be sent again.
    Again,
    /// No request of the window will take effect any more.
    Fenced {
        /// The session's latest receipts, for [`ProxyReceipt::read_all`].
        receipts: ByteBuf,
        /// Whether the list is complete, so that a request without a receipt has had no effect here.
        is_complete: bool,
        /// The user's highest rejected epoch among sessions whose fences have expired.
        floor: u64,
    },
}

/// Encodes a value as MessagePack.
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    let written = rmp_serde::encode::write(&mut out, value);
    assert!(written.is_ok(), "serializing to memory cannot fail");
    out
}

/// Decodes the result of [`encode`], or returns `None` if it is malformed.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    rmp_serde::from_slice(bytes).ok()
}

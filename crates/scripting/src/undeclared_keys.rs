//! The keys that a script has used without declaring them, so that its next call can lock them
//! early.

use crate::call::{CallKind, ScriptCall};
use quorate_base::ids::TableIndex;
use quorate_batch::Op;
use quorate_lua::Sha;

pub(super) const PREDICTED_KEYS_MAX: usize = 16;

const PREDICTED_KEY_BYTES_MAX: usize = 256;

/// The keys that a completed call used without declaring them. `PredictedKeys` learns from them
/// which keys to lock up front for similar calls.
#[derive(Clone, Debug)]
pub struct UndeclaredKeys {
    pub(crate) of: PredictionKey,
    pub(crate) keys: Vec<Vec<u8>>,
}

/// The lookup key for predictions. Calls to the same script with the same first key are likely to
/// use the same other keys.
///
/// The last field is the digest of the caller's ACL rules, if it has any. A predicted key is locked
/// without an ACL check, so it must come from a call with the same rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PredictionKey(
    pub(crate) u64,
    pub(crate) TableIndex,
    pub(crate) Sha,
    pub(crate) Option<Sha>,
);

impl PredictionKey {
    pub(crate) fn of(op: &Op<'_>) -> Option<PredictionKey> {
        let call = ScriptCall::read(op).filter(|call| call.kind != CallKind::Command)?;
        let rules = match ScriptCall::restrictions(op) {
            [] => None,
            rules => Some(Sha::of(rules)),
        };
        Some(PredictionKey(op.head.hash, op.head.table, call.sha, rules))
    }
}

impl UndeclaredKeys {
    pub(super) fn of<'a>(
        op: &Op<'_>,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Option<UndeclaredKeys> {
        let keys = keys.filter(|key| key.len() <= PREDICTED_KEY_BYTES_MAX).take(PREDICTED_KEYS_MAX);
        Some(UndeclaredKeys {
            of: PredictionKey::of(op)?,
            keys: keys.map(<[u8]>::to_vec).collect(),
        })
    }
}

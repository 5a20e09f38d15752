//! The state of a key, as a partition sends it to a Coordinator or an effect installs it.

use crate::value::ValueBuf;
use quorate_base::ids::{Millis, TableIndex};
use serde::{Deserialize, Serialize};

/// A key with its value and expiry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyState {
    /// The table.
    #[serde(deserialize_with = "TableIndex::deserialize_stored")]
    pub table: TableIndex,
    /// The key.
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// The value and expiry, or `None` if the key is absent.
    pub held: Option<HeldValue>,
    /// The keyspace events on the key since it was locked, as
    /// [`EventCode`](super::events::EventCode)s.
    #[serde(with = "serde_bytes")]
    pub events: Vec<u8>,
}

/// A key's value and expiry time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldValue {
    /// The value.
    pub value: ValueBuf,
    /// The expiry time, if any.
    pub expires: Option<Millis>,
}

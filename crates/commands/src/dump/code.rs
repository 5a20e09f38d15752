//! The RDB type codes of values in payloads.

pub(super) const STRING: u8 = 0;
pub(super) const LIST: u8 = 1;
pub(super) const SET: u8 = 2;
/// A sorted set with scores in text form.
pub(super) const SORTED_SET: u8 = 3;
pub(super) const HASH: u8 = 4;
pub(super) const SORTED_SET_2: u8 = 5;
/// A module's value in the untagged format of the release candidates of Redis 4.0.
pub(super) const MODULE_PRE_GA: u8 = 6;
pub(super) const MODULE: u8 = 7;
pub(super) const HASH_ZIPMAP: u8 = 9;
pub(super) const LIST_ZIPLIST: u8 = 10;
pub(super) const SET_INTSET: u8 = 11;
pub(super) const SORTED_SET_ZIPLIST: u8 = 12;
pub(super) const HASH_ZIPLIST: u8 = 13;
/// A list of ziplists.
pub(super) const LIST_QUICKLIST: u8 = 14;
pub(super) const STREAM: u8 = 15;
pub(super) const HASH_LISTPACK: u8 = 16;
pub(super) const SORTED_SET_LISTPACK: u8 = 17;
/// A list of listpacks and of plain elements that are too long for a listpack.
pub(super) const LIST_QUICKLIST_2: u8 = 18;
pub(super) const STREAM_2: u8 = 19;
pub(super) const SET_LISTPACK: u8 = 20;
pub(super) const STREAM_3: u8 = 21;
/// A hash whose fields may expire, in the format of Valkey 9.
pub(super) const VALKEY_HASH_EXPIRING: u8 = 22;
/// The formats of the release candidates of Redis 7.4, which lack the earliest expiry time.
pub(super) const HASH_EXPIRING_PRE_GA: u8 = 22;
pub(super) const HASH_EXPIRING_LISTPACK_PRE_GA: u8 = 23;
/// A hash whose fields may expire.
pub(super) const HASH_EXPIRING: u8 = 24;
pub(super) const HASH_EXPIRING_LISTPACK: u8 = 25;
pub(super) const STREAM_4: u8 = 26;
pub(super) const STREAM_5: u8 = 27;
pub(super) const ARRAY: u8 = 28;

/// The kinds of quicklist node: a single element, or a listpack.
pub(super) const PLAIN_NODE: u64 = 1;
pub(super) const PACKED_NODE: u64 = 2;

/// Returns whether a value of type `code` can be decoded or skipped.
pub(super) fn is_known(code: u8, is_valkey: bool) -> bool {
    let last = if is_valkey { VALKEY_HASH_EXPIRING } else { ARRAY };
    matches!(code, STRING..=SORTED_SET_2 | MODULE) || (HASH_ZIPMAP..=last).contains(&code)
}

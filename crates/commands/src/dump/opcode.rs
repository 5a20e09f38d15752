//! The opcodes of an RDB file, which start the records that are not keys.

/// The lowest byte that is an opcode, and not a type, in some version.
pub(super) const MIN: u8 = 0xf0;
/// Valkey's list of slots that the server was importing.
pub(super) const SLOT_IMPORT: u8 = 0xf3;
/// Redis's metadata that modules have attached to the next key.
pub(super) const KEY_METADATA: u8 = 0xf3;
pub(super) const SLOT_SIZES: u8 = 0xf4;
pub(super) const LIBRARY: u8 = 0xf5;
/// A function in the format of the release candidates of Redis 7.0.
pub(super) const FUNCTION_PRE_GA: u8 = 0xf6;
pub(super) const MODULE_AUX: u8 = 0xf7;
pub(super) const IDLE_TIME: u8 = 0xf8;
pub(super) const FREQUENCY: u8 = 0xf9;
pub(super) const AUX: u8 = 0xfa;
pub(super) const DATABASE_SIZES: u8 = 0xfb;
pub(super) const EXPIRY_MILLISECONDS: u8 = 0xfc;
pub(super) const EXPIRY_SECONDS: u8 = 0xfd;
pub(super) const SELECT: u8 = 0xfe;
pub(super) const END: u8 = 0xff;

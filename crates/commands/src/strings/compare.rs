//! Compare-and-set on strings: the conditions of `SET` and `DELEX`, `DELIFEQ`, and `DIGEST`.
//!
//! A client that passes a digest need not send a long value back to compare it.

use crate::call::Call;
use crate::error::{CommandResult, WRONG_TYPE, wrong_arity_text};

/// The length of a digest in hexadecimal digits.
const DIGEST_BYTES: usize = 16;

/// A test of a key's string value against an operand.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct ValueTest {
    /// Whether the operand is a digest instead of a value.
    of_digest: bool,
    /// Whether the test passes on equality. Otherwise it passes on inequality or a missing key.
    wants_equal: bool,
}

impl ValueTest {
    /// Parses `IFEQ`, `IFNE`, `IFDEQ` or `IFDNE`.
    pub(super) fn named(arg: &[u8]) -> Option<ValueTest> {
        let is = |name: &[u8]| arg.eq_ignore_ascii_case(name);
        let (of_digest, wants_equal) = match () {
            () if is(b"ifeq") => (false, true),
            () if is(b"ifne") => (false, false),
            () if is(b"ifdeq") => (true, true),
            () if is(b"ifdne") => (true, false),
            () => return None,
        };
        Some(ValueTest { of_digest, wants_equal })
    }

    /// Returns whether the first key passes the test.
    pub(super) fn check(self, call: &mut Call<'_>, operand: &[u8]) -> CommandResult<bool> {
        let Some(item) = call.get() else { return Ok(!self.wants_equal) };
        let value = item.value().string().map_err(|_| WRONG_TYPE)?;
        let is_equal = match self.of_digest {
            false => value == operand,
            true if operand.len() != DIGEST_BYTES => {
                return Err("ERR must be exactly 16 hexadecimal characters".into());
            }
            true => digest_of(value).as_bytes().eq_ignore_ascii_case(operand),
        };
        Ok(is_equal == self.wants_equal)
    }
}

/// Returns the 64-bit XXH3 hash of a value, in hexadecimal.
fn digest_of(value: &[u8]) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(value))
}

pub(super) fn digest(call: &mut Call<'_>) -> CommandResult {
    let digest = call.get().map(|item| item.value().string().map(digest_of)).transpose()?;
    call.reply.bulk_or_nil(digest.as_deref().map(str::as_bytes));
    Ok(())
}

pub(super) fn delex(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let is_string = call.get().map(|item| item.value().string().is_ok());
    let passes = match (args.len(), is_string) {
        (1, _) | (3, None) => true,
        (3, Some(false)) => {
            return Err("ERR Key should be of string type if conditions are specified".into());
        }
        (3, Some(true)) => ValueTest::named(args.get(1))
            .ok_or("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")?
            .check(call, args.get(2))?,
        _ => return Err(wrong_arity_text("delex").into()),
    };
    let removed = passes && call.remove();
    call.reply.int(removed.into());
    Ok(())
}

pub(super) fn delifeq(call: &mut Call<'_>) -> CommandResult {
    let (equality, value) = (ValueTest { of_digest: false, wants_equal: true }, call.args.get(1));
    let removed = equality.check(call, value)? && call.remove();
    call.reply.int(removed.into());
    Ok(())
}

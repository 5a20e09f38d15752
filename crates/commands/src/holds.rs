//! `CLUSTER HOLD`, `CLUSTER UNHOLD` and `CLUSTER HOLDS`, with which a migration suspends expiry and
//! eviction. A *hold* is one named suspension. See
//! [`Tables::add_hold`](quorate_store::tables::Tables::add_hold).
//!
//! Adding or removing a hold locks all partitions of the selected database, like `FLUSHDB`. A
//! transaction therefore sees the hold in all of these partitions or in none. Other databases that
//! share the partitions are held too.
//!
//! A held partition mirrors another server, by running that server's writes again. Redis leaves the
//! result of a few writes to its sorting algorithm or its encodings, such as the order in which
//! `SORT` stores elements of equal weight. A held partition rejects such a write, because it cannot
//! know which result the other server has stored.

use super::call::Call;
use super::error::{CommandError, CommandResult, SYNTAX};
use quorate_base::rules::{Rule, enabled};

const NAME_BYTES_MAX: usize = 128;

/// Returns whether a write must fail with [`undefined_result`] if Redis does not define its result.
pub(crate) fn needs_defined_result(call: &Call<'_>) -> bool {
    call.tables.expiry.is_held() && enabled(Rule::MirrorsRejectUndefinedWrites)
}

/// Returns the error for a write that a held partition cannot reproduce.
pub(crate) fn undefined_result(cause: &str, remedy: &str) -> CommandError {
    format!(
        "ERR a hold forbids writes whose result Redis does not define, and {cause}: {remedy} at \
         the source, and start again with `follow --force`"
    )
    .into()
}

const INVALID_NAME: CommandError = CommandError::new(
    &"ERR invalid hold name: use 1 to 128 printable ASCII characters, without spaces or commas",
);

/// Validates a name. `INFO` separates the names by commas.
fn name(arg: &[u8]) -> Option<&str> {
    let is_valid = (1..=NAME_BYTES_MAX).contains(&arg.len())
        && arg.iter().all(|byte| byte.is_ascii_graphic() && *byte != b',')
        && !arg.starts_with(b"(");
    std::str::from_utf8(arg).ok().filter(|_| is_valid)
}

pub(super) fn hold(call: &mut Call<'_>) -> CommandResult {
    let name = name(call.args.get(1)).ok_or(INVALID_NAME)?;
    call.tables.add_hold(name);
    call.reply.ok();
    Ok(())
}

pub(super) fn unhold(call: &mut Call<'_>) -> CommandResult {
    match (call.args.len(), name(call.args.get(1))) {
        (1, _) => call.tables.remove_holds(None),
        (2, Some(name)) => call.tables.remove_holds(Some(name)),
        (2, None) => return Err(INVALID_NAME),
        _ => return Err(SYNTAX),
    }
    call.reply.ok();
    Ok(())
}

pub(super) fn list(call: &mut Call<'_>) -> CommandResult {
    call.reply.array(call.tables.restrictions.holds().count());
    call.tables.restrictions.holds().for_each(|name| call.reply.bulk(name.as_bytes()));
    Ok(())
}

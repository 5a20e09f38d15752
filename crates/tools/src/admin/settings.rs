//! Backup and restore of the values that `CONFIG SET` has stored. A restore applies them only on
//! request, because a value such as `maxmemory` may not suit the target cluster.

use super::retry::RetryingClient;
use super::unexpected_reply;
use crate::output::{self, Failure};
use quorate_resp::Value;
use std::collections::BTreeMap;

/// The values of the overridden settings, by name.
pub(super) type Overrides = BTreeMap<String, String>;

/// Returns the cluster's overrides. If the cluster refuses to list them, for example to a user
/// without that permission, prints a warning and returns none.
pub(super) fn dump(client: &mut RetryingClient<'_>) -> Result<Overrides, Failure> {
    Ok(match client.call(&["CONFIG", "OVERRIDES"])? {
        Value::Error(error) => {
            output::eprint_line(&format!("the backup omits the settings: {error}"));
            Overrides::new()
        }
        reply => parse(&reply)?,
    })
}

/// Parses the reply to `CONFIG OVERRIDES`.
pub(super) fn parse(reply: &Value) -> Result<Overrides, Failure> {
    let Value::Array(rows) = reply else { return Err(unexpected_reply(reply)) };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let pair = |row: &Value| match row {
        Value::Array(row) => match &row[..] {
            [Value::Bulk(name), Value::Bulk(value), ..] => Some((text(name), text(value))),
            _ => None,
        },
        _ => None,
    };
    rows.iter().map(|row| pair(row).ok_or_else(|| unexpected_reply(row))).collect()
}

/// Stores a backup's overrides in the cluster if `should_apply` is set, and otherwise lists them.
pub(super) fn restore(
    client: &mut RetryingClient<'_>,
    overrides: &Overrides,
    should_apply: bool,
) -> Result<(), Failure> {
    if !should_apply {
        for (name, value) in overrides {
            output::eprint_line(&format!("not restored without --settings: {name} '{value}'"));
        }
        return Ok(());
    }
    if overrides.is_empty() {
        return Ok(());
    }
    let mut args = vec!["CONFIG", "SET"];
    args.extend(overrides.iter().flat_map(|(name, value)| [name.as_str(), value.as_str()]));
    match client.call(&args)? {
        Value::Simple(_) => Ok(()),
        other => Err(unexpected_reply(&other).about("settings")),
    }
}

//! The command prompt: one command per request, in a Session that ends with the request.

use super::connection::Connection;
use super::{ApiResult, Site};
use crate::net::http::Caller;
use crate::net::http::error::HttpError;
use crate::net::http::keys::read;
use crate::net::http::response::Value;
use axum::body::Body;
use axum::extract::State;
use axum::{Extension, Json};
use quorate_acl::rights::Rights;
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::blocking_timeout_ms;
use quorate_commands::spec::{self, CONNECTION_STATE, MANY_REPLIES, NAMES_KEYS, SELECTS_TABLE};
use quorate_console::text::prefix;
use quorate_resp::request::split_line;
use quorate_tools::client::format_reply;
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

/// The maximum size of a request's body, in bytes.
const BODY_BYTES_MAX: usize = 1 << 20;

/// The number of bytes of a formatted reply that are returned.
const OUTPUT_BYTES_MAX: usize = 256 << 10;

/// The number of bytes that formatting adds to each element of a reply, at least.
const ELEMENT_BYTES_MIN: usize = 6;

/// The longest timeout of a blocking command, in seconds. The command must end before the request
/// does, or it could pop an element that nobody receives.
const BLOCK_SECONDS_MAX: u64 = 10;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PromptRequest {
    #[serde(default)]
    table: u8,
    line: String,
}

/// Handles `POST /api/command`.
pub(super) async fn run(
    State(site): Site,
    Extension(caller): Extension<Caller>,
    body: Body,
) -> ApiResult {
    let mut held = site.held.begin();
    let body = read(body, BODY_BYTES_MAX.min(site.catalog.value_bytes_max.max(1 << 10)), &mut held)
        .await?;
    // The parser's message could quote the line, which may contain a password.
    let PromptRequest { table, line } = serde_json::from_slice(&body).map_err(|_| {
        HttpError::bad_request(r#"invalid body: expected JSON such as {"table":0,"line":"PING"}"#)
    })?;
    let table = site.catalog.find(&table.to_string())?;
    let mut args = ArgvBuf::default();
    let refusal = match split_line(line.as_bytes(), &mut args) {
        None => Some("ERR unbalanced quotes in the command".to_owned()),
        Some(()) if args.argv().is_empty() => Some("ERR the command is empty".to_owned()),
        Some(()) => refusal(args.argv(), caller.acl.rights()),
    };
    let (command, begun) = (args.argv().from(0).collect::<Vec<_>>(), Instant::now());
    let mut reply = match refusal {
        Some(error) => Value::Error(error),
        None => Connection::open(&site, caller, table).await?.call(&command).await?,
    };
    let took_us = begun.elapsed().as_micros() as u64;
    // Formatting runs on a worker thread, and can make a reply 50 times larger.
    let mut budget = OUTPUT_BYTES_MAX;
    shorten(&mut reply, &mut budget);
    // Without the command, an error from `INFO` is labelled like any other.
    let output = format_reply(&reply, if reply.is_error() { &[] } else { &command });
    let shown = prefix(&output, OUTPUT_BYTES_MAX);
    Ok(Json(json!({
        "output": String::from_utf8_lossy(shown).trim_end(),
        "error": reply.is_error(),
        "truncated": budget == 0 || shown.len() < output.len(),
        "took_us": took_us,
    })))
}

/// Removes the end of a reply, from the point at which its text would exceed `budget` bytes.
/// Returns false if none of the reply fits.
fn shorten(reply: &mut Value, budget: &mut usize) -> bool {
    if *budget == 0 {
        return false;
    }
    *budget = budget.saturating_sub(ELEMENT_BYTES_MIN);
    match reply {
        Value::Bulk(bytes) | Value::Verbatim(_, bytes) => {
            bytes.truncate(*budget);
            *budget -= bytes.len();
        }
        Value::Array(elements) | Value::Set(elements) | Value::Push(elements) => {
            elements.retain_mut(|element| shorten(element, budget));
        }
        Value::Map(pairs) => {
            pairs.retain_mut(|(key, value)| shorten(key, budget) && shorten(value, budget));
        }
        _ => {}
    }
    true
}

/// Returns the error for a command that the prompt does not run. The Session checks all else.
fn refusal(argv: Argv<'_>, rights: &Rights) -> Option<String> {
    let spec = spec::find(argv)?;
    let is_too_long = |ms| ms == 0 || ms > BLOCK_SECONDS_MAX * 1000;
    let (code, reason) = if spec.has(SELECTS_TABLE) {
        ("ERR", "choose the table beside the prompt".to_owned())
    } else if spec.has(CONNECTION_STATE) {
        ("ERR", "each command has its own connection, so use a Redis client".to_owned())
    } else if spec.has(MANY_REPLIES) {
        ("ERR", "the prompt shows only one reply, so use a Redis client".to_owned())
    } else if spec.has(NAMES_KEYS) && !rights.allow_reading_all() {
        let reason = "it could name keys that this user may not read, so use the key browser or a \
            Redis client";
        ("NOPERM", reason.to_owned())
    } else if blocking_timeout_ms(spec, argv).is_some_and(is_too_long) {
        ("ERR", format!("give a timeout above 0 and at most {BLOCK_SECONDS_MAX} seconds"))
    } else {
        return None;
    };
    let name = spec::full_name(spec).replace('|', " ").to_uppercase();
    Some(format!("{code} the console does not run this {name} command: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_acl::user::User;

    fn refused(rules: &str, line: &str) -> Option<String> {
        let user = User::parse(b"user", rules.as_bytes()).unwrap();
        refusal(line.split(' ').collect::<ArgvBuf>().argv(), user.rights())
    }

    #[test]
    fn only_the_shown_part_of_a_reply_is_formatted() {
        let shortened = |mut reply: Value| {
            let mut budget = 100;
            shorten(&mut reply, &mut budget);
            (reply, budget == 0)
        };
        let nested = |count| Value::Array(vec![Value::Array(vec![Value::Int(1); count])]);
        assert_eq!(shortened(nested(3)), (nested(3), false));
        assert_eq!(shortened(nested(1000)), (nested(15), true));
        let pairs = |count| Value::Map(vec![(Value::Nil, Value::Nil); count]);
        assert_eq!(shortened(pairs(1000)), (pairs(8), true));
        assert_eq!(shortened(Value::Bulk(vec![0; 1000])), (Value::Bulk(vec![0; 94]), true));
    }

    #[test]
    fn commands_that_need_a_lasting_connection_are_refused() {
        for (line, reason) in [
            ("select 1", "choose the table"),
            ("multi", "its own connection"),
            ("client setname a", "its own connection"),
            ("wait 1 0", "its own connection"),
            ("ssubscribe a", "only one reply"),
            ("monitor", "only one reply"),
        ] {
            assert!(refused("~* +@all", line).unwrap().contains(reason), "{line}");
        }
        assert_eq!(refused("~* +@all", "client id"), None);
    }

    #[test]
    fn blocking_commands_need_a_short_timeout() {
        for (line, is_refused) in [
            ("BLPOP a 0", true),
            ("blpop a 11", true),
            ("blpop a 0x0", true),
            ("blpop a 0.5", false),
            ("blmove", false),
            ("blmpop 0 1 a LEFT", true),
            ("blmpop 1 1 a LEFT", false),
            ("xread BLOCK 0 STREAMS a $", true),
            ("xread BLOCK 100 BLOCK 0 STREAMS a $", true),
            ("xread BLOCK 100 STREAMS a $", false),
            ("xread STREAMS block 0", false),
            ("xreadgroup GROUP streams c BLOCK 0 STREAMS a >", true),
        ] {
            assert_eq!(refused("~* +@all", line).is_some(), is_refused, "{line}");
        }
    }

    #[test]
    fn only_users_who_read_all_keys_may_list_them() {
        for line in ["scan 0", "KEYS *", "randomkey", "cluster getkeysinslot 1 1", "eval x 0"] {
            assert!(refused("~app:* +@all", line).unwrap().starts_with("NOPERM"), "{line}");
            assert!(refused("%W~* +@all", line).is_some(), "{line}");
            assert_eq!(refused("%R~* +@all", line), None, "{line}");
        }
    }
}

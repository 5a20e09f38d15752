//! The arguments of `MIGRATE`, which moves keys to another server. The Session runs the command,
//! because it needs a connection to that server.

use super::argv::{Argv, integer};
use super::audit;
pub use super::command::node_query::Migration;
use super::command::node_query::{NodeQuery, NodeResult};
use super::command::{
    CommandGroup, DANGEROUS, Doc, MOVABLE_KEYS, NO_MULTI, NOSCRIPT, NodeCall, PLAIN, REACHES_DATA,
    Run, Spec, WRITE,
};
use super::error::{CommandResult, SYNTAX};
use super::key_spec as key;
use super::key_spec::Keys;
use super::properties::VARYING;
use super::reply::Reply;
use quorate_store::number::parse_int;

/// The positions of the single key, and of the first option.
const KEY_AT: usize = 3;
const OPTIONS_AT: usize = 6;

/// The timeout in ms that replaces a zero or negative one, as in Redis.
const DEFAULT_TIMEOUT_MS: u64 = 1000;

// Transactions and scripts hold locks, which must not wait for another server.
#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "migrate", arity: -6, flags: WRITE | DANGEROUS | MOVABLE_KEYS | NOSCRIPT | NO_MULTI | REACHES_DATA, keys: Keys { first: 3, last: 3, step: 1 }, run: Run::Node(migrate),
        doc: Doc { group: CommandGroup::Generic, since: "2.6.0", complexity: "O(N), where N is the size of the values",
            summary: "Moves or copies keys to another server, one key at a time.",
            syntax: "host port key destination-db timeout [COPY] [REPLACE] [AUTH password | AUTH2 username password] [KEYS key [key ...]]" },
        key_specs: &[key::all(key::TAKE), key::after(&["RW", "access", "delete", "incomplete"], "KEYS", -2, key::KeywordKeys::All)],
        tips: VARYING, request_keys: Some(|argv| keys(argv).collect()),
        audit: Some(|argv, _| audit::join(argv.from(1).take(2))), ..PLAIN },
];

fn migrate(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    Ok(Some(NodeQuery::Migrate(Box::new(parse(call.argv)?))))
}

/// Returns the keys that a request names. Permissions are checked against the same keys that are
/// moved.
pub(super) fn keys(argv: Argv<'_>) -> impl Iterator<Item = &[u8]> {
    let listed = options(argv).ok().and_then(|(_, keys_at)| keys_at);
    listed.map_or(KEY_AT..KEY_AT + 1, |first| first..argv.len()).map(move |at| argv.get(at))
}

fn parse(argv: Argv<'_>) -> CommandResult<Migration> {
    let (options, _) = options(argv)?;
    let timeout = integer(argv.get(5))?;
    let port = parse_int(argv.get(2)).and_then(|port| u16::try_from(port).ok());
    Ok(Migration {
        host: String::from_utf8_lossy(argv.get(1)).into_owned(),
        database: integer(argv.get(4))?,
        port: port.ok_or("ERR invalid port: expected 0 to 65535")?,
        timeout_ms: if timeout > 0 { timeout.unsigned_abs() } else { DEFAULT_TIMEOUT_MS },
        keys: keys(argv).map(<[u8]>::to_vec).collect(),
        ..options
    })
}

/// Parses the options. Also returns the position after `KEYS`, if that is given.
fn options(argv: Argv<'_>) -> CommandResult<(Migration, Option<usize>)> {
    let (mut options, mut at) = (Migration::default(), OPTIONS_AT);
    while at < argv.len() {
        let name = argv.get(at).to_ascii_lowercase();
        at += 1;
        match &name[..] {
            b"copy" => options.is_copy = true,
            b"replace" => options.replaces = true,
            b"auth" | b"auth2" => {
                let count = if name == b"auth" { 1 } else { 2 };
                if at + count > argv.len() {
                    return Err(SYNTAX);
                }
                options.login = argv.from(at).take(count).map(<[u8]>::to_vec).collect();
                at += count;
            }
            b"keys" if argv.get(KEY_AT).is_empty() => return Ok((options, Some(at))),
            b"keys" => {
                return Err("ERR When using MIGRATE KEYS option, the key argument must be set to \
                            the empty string"
                    .into());
            }
            _ => return Err(SYNTAX),
        }
    }
    Ok((options, None))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::argv::ArgvBuf;

    #[test]
    fn credentials_are_not_mistaken_for_options_or_keys() {
        let line = "migrate host 1  0 0 AUTH2 keys copy KEYS b auth b";
        let args: ArgvBuf = line.split(' ').collect();
        assert_eq!(keys(args.argv()).collect::<Vec<_>>(), [&b"b"[..], b"auth", b"b"]);
        let migration = parse(args.argv()).unwrap();
        assert_eq!(migration.login, [b"keys", b"copy"]);
        assert_eq!((migration.keys.len(), migration.is_copy), (2, false));
        assert_eq!(migration.timeout_ms, DEFAULT_TIMEOUT_MS);
    }

    #[test]
    fn invalid_requests_are_rejected() {
        for rest in ["1 k 0 5 auth", "1 k 0 5 auth2 u", "1 k 0 5 keys a", "1 k x 5", "70000 k 0 5"]
        {
            let args: ArgvBuf = ["migrate", "host"].into_iter().chain(rest.split(' ')).collect();
            assert!(parse(args.argv()).is_err(), "{rest}");
        }
    }
}

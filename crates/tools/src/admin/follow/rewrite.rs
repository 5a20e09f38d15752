//! Rewrites the commands of a Redis replication stream whose syntax the cluster rejects.
//!
//! A primary propagates a few forms that only a replica accepts, and recent versions accept options
//! in more positions than Quorate does. The tool rewrites both, so that the cluster need not accept
//! them from ordinary clients. `tests/cluster/propagation.rs` checks the result against real
//! servers.

use crate::admin::retry::Request;
use quorate_commands::REPLICATED;
use quorate_commands::argv::Argv;
use quorate_store::number::parse_int;

/// Returns an equivalent of a write that the cluster accepts, or `None` if it needs no change.
pub(super) fn rewrite(argv: Argv<'_>) -> Option<Request> {
    let named = |name: &str| is(argv, 0, name);
    match () {
        () if named("xadd") || named("xtrim") => for_stream(argv),
        () if named("hsetex") => with_fields_last(argv, 2),
        () if named("hpexpireat") => with_fields_last(argv, 1),
        // `MIGRATE` sends this form from a Redis Cluster.
        () if named("restore-asking") => {
            let args = [&b"RESTORE"[..]].into_iter().chain(argv.from(1));
            Some(args.map(<[u8]>::to_vec).collect())
        }
        () => None,
    }
}

fn is(argv: Argv<'_>, at: usize, word: &str) -> bool {
    argv.get(at).eq_ignore_ascii_case(word.as_bytes())
}

fn number(argv: Argv<'_>, at: usize) -> Option<usize> {
    usize::try_from(parse_int(argv.get(at))?).ok()
}

fn to_request(argv: Argv<'_>) -> Request {
    argv.from(0).map(<[u8]>::to_vec).collect()
}

/// Removes `LIMIT` from an `XADD` or `XTRIM`. A primary replaces approximate trimming by its exact
/// result, but keeps the option, which its replicas ignore.
///
/// Also marks an idempotent `XADD` as [`REPLICATED`], because the primary has already decided
/// whether it is a duplicate.
fn for_stream(argv: Argv<'_>) -> Option<Request> {
    let (mut at, mut limits, mut is_idempotent) = (2, Vec::new(), false);
    loop {
        let is_any = |at, words: &[&str]| words.iter().any(|word| is(argv, at, word));
        at += match () {
            () if is_any(at, &["nomkstream", "keepref", "delref", "acked"]) => 1,
            () if is_any(at, &["maxlen", "minid"]) => 2 + usize::from(is_any(at + 1, &["=", "~"])),
            () if is(argv, at, "limit") && at + 1 < argv.len() => {
                limits.push(at);
                2
            }
            () if is_any(at, &["idmp", "idmpauto"]) => {
                is_idempotent = true;
                2 + usize::from(is(argv, at, "idmp"))
            }
            () => break,
        };
    }
    (is_idempotent || !limits.is_empty()).then(|| {
        let mut request = to_request(argv);
        limits.into_iter().rev().for_each(|at| drop(request.drain(at..at + 2)));
        if is_idempotent {
            request.insert(2, REPLICATED.to_vec());
        }
        request
    })
}

/// Moves the options that follow `FIELDS count ...` in front of it. Each field has `width`
/// arguments.
fn with_fields_last(argv: Argv<'_>, width: usize) -> Option<Request> {
    let start = (2..argv.len()).find(|at| is(argv, *at, "fields"))?;
    let length = number(argv, start + 1)?.checked_mul(width)?.checked_add(2)?;
    (length < argv.len() - start).then(|| {
        let mut request = to_request(argv);
        request[start..].rotate_left(length);
        request
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_commands::argv::ArgvBuf;

    fn rewritten(line: &str) -> Option<String> {
        let request = rewrite(line.split(' ').collect::<ArgvBuf>().argv())?;
        String::from_utf8(request.join(&b' ')).ok()
    }

    #[test]
    fn forms_for_replicas_become_forms_for_clients() {
        for (line, expected) in [
            ("XTRIM x MINID = 5-1 LIMIT 9 ACKED", "XTRIM x MINID = 5-1 ACKED"),
            (
                "xadd x nomkstream maxlen = 3 limit 9 1-1 limit 2",
                "xadd x nomkstream maxlen = 3 1-1 limit 2",
            ),
            ("XADD x IDMP p limit 1-1 a b", "XADD x replicated IDMP p limit 1-1 a b"),
            ("HSETEX h FNX FIELDS 1 a 1 PXAT 9", "HSETEX h FNX PXAT 9 FIELDS 1 a 1"),
            ("HPEXPIREAT h 9 FIELDS 2 a b NX", "HPEXPIREAT h 9 NX FIELDS 2 a b"),
            ("RESTORE-ASKING k 0 x", "RESTORE k 0 x"),
        ] {
            assert_eq!(rewritten(line), Some(expected.into()));
        }
    }

    #[test]
    fn keys_and_values_are_not_mistaken_for_options() {
        for line in [
            "XADD limit 1-1 idmp 2",
            "HSETEX fields FIELDS 1 PXAT 9",
            "HSETEX h FIELDS 9223372036854775807 a",
            "XTRIM x LIMIT",
        ] {
            assert_eq!(rewritten(line), None, "{line}");
        }
    }
}

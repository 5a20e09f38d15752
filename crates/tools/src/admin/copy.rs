//! `admin copy`: copies a running Redis or Valkey with `SCAN` and `DUMP`, for hosted services that
//! refuse `PSYNC`.
//!
//! Each key is read atomically with its expiry time. There is no common moment for all keys, and a
//! write to a key that was already read may be missed. The copy is therefore sure to be exact only
//! if nothing writes to the source meanwhile.

use super::dialogue::{confirm, set_field};
use super::load::{Loader, OnExisting};
use super::progress::{Progress, Unit};
use super::restore::count_keys;
use super::retry::RetryingClient;
use super::selection::Selection;
use super::source::{Shard, Source, SourceOptions, info, parse_time};
use super::{Cluster, call, show, show_key, unexpected_reply};
use crate::link::Link;
use crate::output::{self, Failure, Reword};
use clap::Args;
use quorate_base::ids::Millis;
use quorate_config::duration::parse_timeout;
use quorate_resp::Value;
use std::time::Duration;

/// The `COUNT` of each `SCAN`. The source buffers the payloads of about this many keys.
const SCAN_COUNT: &str = "128";

const GUARANTEE: &str = "the keys were read one by one, so the copy is exact only if nothing wrote \
    to the source meanwhile: check it with `admin compare`";

#[derive(Debug, Args)]
pub(super) struct CopyArgs {
    #[command(flatten)]
    source: SourceOptions,
    #[command(flatten)]
    selection: Selection,
    /// Copy into tables that are not empty, and overwrite keys of the same name; other keys stay
    #[arg(long)]
    replace: bool,
    /// Give up after this long without progress
    #[arg(long, default_value = "60s", value_name = "TIME", value_parser = parse_timeout)]
    timeout: Duration,
}

/// Copies the source's functions, search indexes and keys to the cluster.
pub(super) fn run(cluster: &Cluster, args: &CopyArgs) -> Result<(), Failure> {
    let (source, selection) = (args.source.source()?, &args.selection);
    let timeout = args.timeout;
    let has_version_7 = source.server()?.version >= [7, 0, 0];
    let shards = source.settled_shards()?;
    if args.replace {
        confirm(&format!(
            "overwrite the keys of cluster '{}' that {source} has too",
            cluster.name
        ))?;
    }
    let mut client = RetryingClient::new(cluster, timeout);
    let mut databases = Vec::new();
    for Shard { primary, .. } in &shards {
        for (number, keys) in key_counts(&mut primary.link(timeout)?)? {
            let is_named = source.database.is_none_or(|only| u64::from(only) == number);
            let table = if is_named { selection.table(number)? } else { None };
            let Some(table) = table else { continue };
            if !args.replace && count_keys(&mut client, [table.index()])? > 0 {
                return Err(format!(
                    "table {table} is not empty: flush it, or pass --replace to overwrite keys of \
                     the same name"
                )
                .into());
            }
            databases.push((primary, number, keys));
        }
    }

    for Shard { primary, .. } in shards.iter().filter(|_| has_version_7) {
        copy_functions(&mut primary.link(timeout)?, &mut client)?;
    }
    if let Some((shard, table)) = shards.first().zip(selection.table(0)?)
        && source.database.is_none_or(|only| only == 0)
    {
        super::indexes::copy(&mut shard.primary.link(timeout)?, &mut client, table.index() as u64)?;
    }
    // `SCAN` may return a key twice, so the loader must always replace keys.
    let mut loader = Loader::new(cluster, selection, OnExisting::Replace, timeout)?;
    let total = databases.iter().map(|(_, _, keys)| keys).sum();
    let progress = Progress::new("copying", Unit::Keys, Some(total));
    let copied = databases.into_iter().try_for_each(|(primary, number, _)| {
        let mut scan = Scan::start(primary, number, has_version_7, timeout)?;
        while let Some(mut keys) = scan.next_keys()? {
            progress.advance(keys.len() as u64);
            keys.retain(|key| selection.matches(key));
            keys.iter().try_for_each(|key| scan.request(key))?;
            for key in &keys {
                if let Some((payload, expires)) = scan.receive(key)? {
                    loader.load_payload(number, key, expires, &payload)?;
                }
            }
        }
        Ok(())
    });
    copied
        .and_then(|()| loader.flush())
        .reword(|reason| format!("{reason}; the copy is incomplete: repeat it with --replace"))?;
    drop(progress);
    if !has_same_slots(&shards, &source.settled_shards()?) {
        return Err("the source's slots moved during the copy, so keys may be missing: repeat it \
                    with --replace"
            .into());
    }
    let report = loader.report();
    set_field("keys", report.keys());
    show(&format!("{report}\ncopied {} keys from {source}\n{GUARANTEE}", report.keys()))
}

fn has_same_slots(before: &[Shard], after: &[Shard]) -> bool {
    before.iter().map(|shard| &shard.slots).eq(after.iter().map(|shard| &shard.slots))
}

/// Returns the number and the key count of each database that has keys.
fn key_counts(link: &mut Link) -> Result<Vec<(u64, u64)>, Failure> {
    let count = |(name, figures): (String, String)| {
        let keys = figures.split(',').find_map(|figure| figure.strip_prefix("keys="));
        Some((name.strip_prefix("db")?.parse().ok()?, keys?.parse().ok()?))
    };
    Ok(info(link, "keyspace")?.into_iter().filter_map(count).collect())
}

/// Copies the function libraries of one server. Some services disable `FUNCTION` altogether, so a
/// refusal is only a warning.
fn copy_functions(link: &mut Link, client: &mut RetryingClient<'_>) -> Result<(), Failure> {
    let libraries = match call(link, &["FUNCTION", "LIST", "WITHCODE"])? {
        Value::Array(libraries) => libraries,
        other => {
            let (address, reason) = (link.address(), unexpected_reply(&other).message);
            output::eprint_line(&format!("warning: no functions copied from {address}: {reason}"));
            return Ok(());
        }
    };
    for library in &libraries {
        let code = elements(library).unwrap_or_default().chunks(2).find_map(|field| match field {
            [Value::Bulk(name), Value::Bulk(code)] if name == b"library_code" => Some(&code[..]),
            _ => None,
        });
        let code = code.ok_or("FUNCTION LIST returned a library without its code")?;
        if let Value::Error(error) = client.call(&[&b"FUNCTION"[..], b"LOAD", b"REPLACE", code])? {
            return Err(Failure::from_reply(&error).about("functions"));
        }
    }
    Ok(())
}

/// A `DUMP` payload and the key's expiry time.
type Dumped = (Vec<u8>, Option<Millis>);

/// A scan of one database of one server.
struct Scan {
    link: Link,
    /// The next cursor, or `None` after the last step.
    cursor: Option<String>,
    /// Whether the server has `PEXPIRETIME`. Otherwise the expiry time is `TIME` plus `PTTL`.
    has_expiry_time: bool,
}

impl Scan {
    fn start(
        server: &Source,
        database: u64,
        has_expiry_time: bool,
        timeout: Duration,
    ) -> Result<Scan, Failure> {
        let mut link = server.link(timeout)?;
        // A service with a single database may reject even `SELECT 0`.
        if database != 0
            && let Value::Error(error) = call(&mut link, &["SELECT", &database.to_string()])?
        {
            return Err(Failure::from_reply(&error).about(format!("{server}: SELECT {database}")));
        }
        Ok(Scan { link, cursor: Some("0".into()), has_expiry_time })
    }

    /// Returns the keys of the next step, or `None` if the scan is complete.
    fn next_keys(&mut self) -> Result<Option<Vec<Vec<u8>>>, Failure> {
        let Some(cursor) = self.cursor.take() else { return Ok(None) };
        let reply = call(&mut self.link, &["SCAN", &cursor, "COUNT", SCAN_COUNT]);
        let reply = reply.map_err(|lost| self.failure("SCAN", lost))?;
        let Some([Value::Bulk(cursor), Value::Array(keys)]) = elements(&reply) else {
            return Err(self.failure("SCAN", unexpected_reply(&reply)));
        };
        self.cursor = (cursor != b"0").then(|| String::from_utf8_lossy(cursor).into_owned());
        let key = |key: &Value| match key {
            Value::Bulk(key) => Ok(key.clone()),
            other => Err(self.failure("SCAN", unexpected_reply(other))),
        };
        keys.iter().map(key).collect::<Result<_, _>>().map(Some)
    }

    /// Sends the transaction that reads a key.
    fn request(&mut self, key: &[u8]) -> Result<(), Failure> {
        let commands: &[&[&[u8]]] = match self.has_expiry_time {
            true => &[&[b"MULTI"], &[b"DUMP", key], &[b"PEXPIRETIME", key], &[b"EXEC"]],
            false => &[&[b"MULTI"], &[b"DUMP", key], &[b"PTTL", key], &[b"TIME"], &[b"EXEC"]],
        };
        for command in commands {
            let args: Vec<Vec<u8>> = command.iter().map(|arg| arg.to_vec()).collect();
            self.link.send(&args).map_err(|lost| self.failure("DUMP", lost.into()))?;
        }
        Ok(())
    }

    /// Receives the result of [`Scan::request`], which is `None` if the key no longer exists.
    fn receive(&mut self, key: &[u8]) -> Result<Option<Dumped>, Failure> {
        let result = loop {
            match self.link.receive() {
                // The replies to `MULTI` and to the queued commands.
                Ok(Value::Simple(_)) => {}
                Ok(Value::Array(replies)) => break parse_dump(replies),
                Ok(other) => break Err(unexpected_reply(&other)),
                Err(lost) => break Err(lost.into()),
            }
        };
        result.map_err(|reason| self.failure(&format!("DUMP of key '{}'", show_key(key)), reason))
    }

    fn failure(&self, request: &str, reason: Failure) -> Failure {
        reason.about(request).about(self.link.address())
    }
}

fn elements(value: &Value) -> Option<&[Value]> {
    match value {
        Value::Array(elements) => Some(elements),
        _ => None,
    }
}

/// Parses the replies to `DUMP` and either `PEXPIRETIME`, or `PTTL` and `TIME`.
fn parse_dump(mut replies: Vec<Value>) -> Result<Option<Dumped>, Failure> {
    let expires = match &replies[..] {
        // Before Redis 7.0, a key can expire within a transaction.
        [Value::Nil, ..] | [Value::Bulk(_), Value::Int(-2), ..] => return Ok(None),
        [_, Value::Int(-1), ..] => Some(None),
        [_, Value::Int(at)] => Some(Some(*at)),
        [_, Value::Int(ttl), time] => parse_time(time).map(|now| Some(now.saturating_add(*ttl))),
        _ => None,
    };
    match (replies.first_mut(), expires) {
        (Some(Value::Bulk(payload)), Some(expires)) => {
            Ok(Some((std::mem::take(payload), expires.map(|at| Millis(at.max(1).unsigned_abs())))))
        }
        _ => {
            let error = replies.iter().find(|reply| matches!(reply, Value::Error(_)));
            Err(unexpected_reply(error.unwrap_or(&Value::Nil)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_absolute_with_and_without_pexpiretime() {
        let bulk = |text: &str| Value::Bulk(text.into());
        let time = || Value::Array(vec![bulk("17"), bulk("250999")]);
        let dumped = |at: Option<u64>| Ok(Some((b"payload".to_vec(), at.map(Millis))));
        assert_eq!(parse_dump(vec![bulk("payload"), Value::Int(-1)]), dumped(None));
        assert_eq!(parse_dump(vec![bulk("payload"), Value::Int(99)]), dumped(Some(99)));
        assert_eq!(parse_dump(vec![bulk("payload"), Value::Int(5), time()]), dumped(Some(17_255)));
        assert_eq!(parse_dump(vec![bulk("payload"), Value::Int(-2), time()]), Ok(None));
        assert_eq!(parse_dump(vec![Value::Nil, Value::Int(-2)]), Ok(None));
        let refused = vec![Value::Error("ERR no".into()), Value::Int(-1)];
        assert_eq!(parse_dump(refused), Err("ERR no".into()));
    }
}

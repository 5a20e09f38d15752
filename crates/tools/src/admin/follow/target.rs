//! The follower's requests to the cluster: checkpoints, the transactions that replace them, and
//! the hold that suspends expiry.

use super::Stop;
use super::checkpoint::Checkpoint;
use super::stream::Commands;
use crate::admin::retry::{Request, RetryingClient, is_transient};
use crate::admin::tables::first_tables;
use crate::admin::{Cluster, roles, unexpected_reply};
use crate::output::{self, Failure, Reword};
use quorate_base::archive::ClusterRole;
use quorate_commands::FILTER_IS_FULL;
use quorate_commands::checkpoint::STALE;
use quorate_resp::{Limits, Value};
use std::time::Duration;

/// The name under which expiry and eviction are suspended.
pub(super) const HOLD: &str = "follow";

/// The replacement of one shard's checkpoint.
pub(super) struct Swap<'a> {
    pub(super) shard: usize,
    pub(super) old: Option<&'a Checkpoint>,
    pub(super) new: &'a Checkpoint,
}

/// A connection to the cluster. Each method retries until the timeout, on any node.
pub(super) struct Target<'a> {
    cluster: &'a Cluster,
    client: RetryingClient<'a>,
}

/// The result of one attempt to commit.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Committed,
    /// The transaction may or may not have been committed.
    Retry(Failure),
    /// A checkpoint did not have the expected value.
    Stale,
    /// The transaction was rolled back, because of the command at this index if there is one.
    Rejected(Option<usize>, Failure),
}

impl<'a> Target<'a> {
    pub(super) fn new(cluster: &'a Cluster, timeout: Duration) -> Target<'a> {
        Target { cluster, client: RetryingClient::new(cluster, timeout) }
    }

    /// Sends an idempotent command to a table, and returns its reply. An error reply is an error.
    pub(super) fn call(&mut self, table: u64, args: &[impl AsRef<[u8]>]) -> Result<Value, Failure> {
        self.client.call_in(table, args)
    }

    /// Sends commands once. Returns the first error reply, or the reason that replies are missing.
    pub(super) fn send_once(&mut self, commands: &Commands) -> Result<(), Failure> {
        let replies = self.exchange(commands)?;
        first_error(&replies).map_or(Ok(()), |(_, error)| Err(Failure::from_reply(error)))
    }

    /// Returns a shard's checkpoint, or `None` if it has never been written.
    pub(super) fn checkpoint(&mut self, shard: usize) -> Result<Option<Checkpoint>, Failure> {
        match self.call(0, &["CLUSTER", "CHECKPOINT", &shard.to_string()])? {
            Value::Bulk(text) if text.is_empty() => Ok(None),
            Value::Bulk(text) => {
                let text = String::from_utf8_lossy(&text);
                Checkpoint::parse(&text).map(Some).ok_or_else(|| {
                    format!("checkpoint {shard} is unreadable ({text:?}): set it to \"\"").into()
                })
            }
            other => Err(unexpected_reply(&other)),
        }
    }

    /// Returns the checkpoints of the first `shards` shards.
    pub(super) fn checkpoints(
        &mut self,
        shards: usize,
    ) -> Result<Vec<Option<Checkpoint>>, Failure> {
        (0..shards).map(|shard| self.checkpoint(shard)).collect()
    }

    /// Replaces checkpoints and applies `writes`, atomically and once.
    pub(super) fn commit(&mut self, swaps: &[Swap<'_>], writes: &Commands) -> Result<(), Stop> {
        let mut queue = Commands::default();
        for Swap { shard, old, new } in swaps {
            let old = old.map(Checkpoint::to_string).unwrap_or_default();
            queue.push(&["CLUSTER", "CHECKPOINT", &shard.to_string(), &old, &new.to_string()]);
        }
        queue.bytes.extend_from_slice(&writes.bytes);
        queue.count += writes.count;
        queue.push(&["EXEC"]);
        self.client.record_progress();
        loop {
            match self.attempt(&queue) {
                Outcome::Committed => return Ok(()),
                Outcome::Retry(reason) => self.client.back_off(reason)?,
                Outcome::Stale => {
                    // An earlier attempt, whose reply was lost, may have replaced the checkpoint.
                    let Some(Swap { shard, new, .. }) = swaps.first() else { return Ok(()) };
                    let is_ours = self.checkpoint(*shard)?.as_ref() == Some(*new);
                    return if is_ours { Ok(()) } else { Err(Stop::Superseded) };
                }
                Outcome::Rejected(index, error) => {
                    let command = index.and_then(|index| queue.describe(index));
                    let command = command.unwrap_or_else(|| "the transaction".into());
                    return Err(Stop::Rejected(
                        error.about(format!("the cluster rejects {command}")),
                    ));
                }
            }
        }
    }

    fn attempt(&mut self, queue: &Commands) -> Outcome {
        // Wait for the reply to `MULTI`. If it were rejected, pipelined writes would run unguarded.
        let replies = match self.client.call_once(&[select(0), vec!["MULTI".into()]]) {
            Ok(replies) => match first_error(&replies) {
                Some((_, error)) => return failure(None, error),
                None => self.exchange(queue),
            },
            Err(lost) => return Outcome::Retry(lost),
        };
        replies.map_or_else(|lost| self.explain_loss(queue, lost), |replies| outcome(&replies))
    }

    /// Interprets the loss of the connection that carried `queue`. A node closes the connection
    /// after a request that exceeds its limits, so a retry would fail in the same way.
    fn explain_loss(&mut self, queue: &Commands, lost: Failure) -> Outcome {
        if let Some(limit) = self.argument_bytes_max()
            && let Some(at) = queue.position(|argv| argv.from(0).any(|arg| arg.len() > limit))
        {
            let error = format!("an argument is longer than {limit} bytes: raise limits.value");
            return Outcome::Rejected(Some(at), error.into());
        }
        // A node does not report this limit, so the default is only a hint.
        let limit = Limits::default().argv;
        match queue.position(|argv| argv.len() > limit).and_then(|at| queue.describe(at)) {
            Some(command) => Outcome::Retry(lost.reword(|lost| {
                format!("{lost}; {command} has more than {limit} arguments: check limits.arguments")
            })),
            None => Outcome::Retry(lost),
        }
    }

    /// Returns `limits.value`, or `None` if the next node does not report it.
    fn argument_bytes_max(&mut self) -> Option<usize> {
        let request = ["CONFIG", "GET", "proto-max-bulk-len"].map(Vec::from).to_vec();
        let Value::Array(setting) = self.client.call_once(&[request]).ok()?.pop()? else {
            return None;
        };
        let Value::Bulk(bytes) = setting.last()? else { return None };
        std::str::from_utf8(bytes).ok()?.parse().ok()
    }

    /// Sends commands once on the current connection, and returns their replies. After an error,
    /// the next request goes to another node.
    fn exchange(&mut self, commands: &Commands) -> Result<Vec<Value>, Failure> {
        let replies: Result<Vec<Value>, Failure> = self
            .client
            .send_encoded(&commands.bytes)
            .and_then(|()| (0..commands.count).map(|_| self.client.receive()).collect());
        if !replies.as_ref().is_ok_and(|replies| first_error(replies).is_none()) {
            self.client.disconnect();
        }
        replies
    }

    /// Revokes the writes that snapshot loads have sent so far. The load of another shard repeats
    /// them, but that of a replaced follower cannot.
    pub(super) fn revoke_loads(&mut self) -> Result<(), Failure> {
        crate::admin::fence::end_all_epochs(self.cluster, &mut self.client)
    }

    /// Makes all nodes reject the writes of other clients.
    pub(super) fn reject_writes(&mut self) -> Result<(), Failure> {
        if self.with_role(|cluster| roles::set_migrating(cluster, true))?.is_none() {
            output::eprint_line(
                "warning: a cluster without a durable table cannot be made read-only: keep its \
                 clients from writing until the cut-over",
            );
        }
        Ok(())
    }

    /// Reads or changes the cluster's role, with retries. Returns `None` if the cluster has no
    /// durable table, and therefore stores no role.
    fn with_role<T>(
        &mut self,
        access: impl Fn(&Cluster) -> Result<T, Failure>,
    ) -> Result<Option<T>, Failure> {
        let schema = self.cluster.required_map()?.schema;
        if !schema.stored_ids().filter_map(|id| schema.class_of(id)).any(|class| class.is_logged())
        {
            return Ok(None);
        }
        loop {
            match access(self.cluster) {
                Ok(result) => {
                    self.client.record_progress();
                    return Ok(Some(result));
                }
                Err(failure) => self.client.back_off(failure)?,
            }
        }
    }

    /// Suspends expiry and eviction in all strong tables.
    pub(super) fn hold(&mut self) -> Result<(), Failure> {
        self.set_hold("HOLD")
    }

    /// Leaves the cluster to its clients: resumes expiry and eviction, and allows writes.
    pub(super) fn release(&mut self) -> Result<(), Failure> {
        self.set_hold("UNHOLD")?;
        self.with_role(|cluster| roles::set_migrating(cluster, false)).map(drop)
    }

    fn set_hold(&mut self, verb: &str) -> Result<(), Failure> {
        let mut tables = first_tables(self.cluster);
        tables.try_for_each(|table| self.call(table, &["CLUSTER", verb, HOLD]).map(drop))
    }

    /// Fails if an operator has removed the hold or allowed writes, because the keys may no longer
    /// be a copy of the source.
    pub(super) fn check_hold(&mut self) -> Result<(), Failure> {
        for table in first_tables(self.cluster) {
            let holds = self.call(table, &["CLUSTER", "HOLDS"])?;
            if !matches!(holds, Value::Array(names) if names.contains(&Value::Bulk(HOLD.into()))) {
                return Err(format!(
                    "the hold '{HOLD}' was removed from table {table}, so keys may have expired: \
                     start again with `follow --force`"
                )
                .into());
            }
        }
        if self.with_role(roles::role)?.is_some_and(|state| state.role != ClusterRole::Migrating) {
            return Err("the migration was abandoned, so clients may have written: start again \
                        with `follow --force`"
                .into());
        }
        Ok(())
    }
}

fn select(table: u64) -> Request {
    vec!["SELECT".into(), table.to_string().into()]
}

/// Interprets the replies to the queued commands and to `EXEC`.
fn outcome(replies: &[Value]) -> Outcome {
    match (first_error(replies), replies.last()) {
        (Some((at, error)), _) => failure((at + 1 < replies.len()).then_some(at), error),
        (None, Some(Value::Array(results))) => {
            let error = (0..).zip(results).find_map(|(at, reply)| Some((at, error_in(reply)?)));
            error.map_or(Outcome::Committed, |(at, error)| failure(Some(at), error))
        }
        (None, _) => Outcome::Rejected(None, "unexpected reply to EXEC".into()),
    }
}

fn failure(index: Option<usize>, error: &str) -> Outcome {
    match error {
        STALE => Outcome::Stale,
        _ if is_transient(error) => Outcome::Retry(Failure::from_reply(error)),
        _ => Outcome::Rejected(index, Failure::from_reply(error)),
    }
}

fn first_error(replies: &[Value]) -> Option<(usize, &str)> {
    replies.iter().enumerate().find_map(|(at, reply)| match reply {
        Value::Error(error) => Some((at, error.as_str())),
        _ => None,
    })
}

/// Returns the error in a command's reply. `BF.MADD` reports one among the results for its items.
///
/// A filter that is full is no error here. The source's filter has the same parameters and bits, so it has
/// rejected the same item, and Redis replicates such a command nevertheless.
fn error_in(reply: &Value) -> Option<&str> {
    match reply {
        Value::Error(error) => Some(error.as_str()).filter(|error| *error != FILTER_IS_FULL),
        Value::Array(results) => results.iter().find_map(error_in),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::fake;

    /// Commits `INCR a` against a node that sends `execs` in turn as its replies to `EXEC`, and
    /// reports `stored` as the checkpoint. An empty reply closes the connection.
    fn commit(execs: &[&str], stored: &Checkpoint) -> Result<(), Stop> {
        let (mut execs, stored) = (execs.iter(), stored.to_string());
        let mut answer = |_, args: &[Vec<u8>]| {
            let reply = match (&args[0][..], args.len()) {
                (b"EXEC", _) => execs.next().unwrap().to_string(),
                (b"CLUSTER", 3) => format!("${}\r\n{stored}\r\n", stored.len()),
                _ => "+OK\r\n".into(),
            };
            (!reply.is_empty()).then(|| reply.into_bytes())
        };
        fake::cluster(&mut answer, |cluster| {
            let mut writes = Commands::default();
            writes.push(&["INCR", "a"]);
            let swap = Swap { shard: 0, old: None, new: &Checkpoint::new(1, 0) };
            Target::new(cluster, Duration::from_secs(60)).commit(&[swap], &writes)
        })
    }

    #[test]
    fn unknown_outcome_is_resolved_by_the_checkpoint() {
        let (ours, theirs) = (Checkpoint::new(1, 0), Checkpoint::new(2, 0));
        let stale = format!("*2\r\n-{STALE}\r\n-WRONGTYPE of the second run\r\n");
        assert_eq!(commit(&["", "-UNKNOWN\r\n", &stale], &ours), Ok(()));
        assert_eq!(commit(&["", &stale], &theirs), Err(Stop::Superseded));
        assert_eq!(commit(&["-TRYAGAIN\r\n", "*2\r\n+OK\r\n:1\r\n"], &theirs), Ok(()));
    }

    #[test]
    fn rejection_names_the_command() {
        let rejected =
            |text: &str| Err(Stop::Rejected(format!("the cluster rejects {text}").into()));
        let any = Checkpoint::new(1, 0);
        assert_eq!(commit(&["*2\r\n+OK\r\n-ERR no\r\n"], &any), rejected("INCR \"a\": ERR no"));
        let nested = "*2\r\n+OK\r\n*2\r\n:1\r\n-ERR no\r\n";
        assert_eq!(commit(&[nested], &any), rejected("INCR \"a\": ERR no"));
        assert_eq!(commit(&[&format!("*2\r\n+OK\r\n-{FILTER_IS_FULL}\r\n")], &any), Ok(()));
        assert_eq!(commit(&["-EXECABORT\r\n"], &any), rejected("the transaction: EXECABORT"));
    }
}

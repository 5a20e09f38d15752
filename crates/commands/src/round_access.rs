//! The keys that a client with `CLIENT TRACKING` is about to access.
//!
//! They are registered before its commands run. If `GET a` were registered afterwards, another client
//! could change `a` in between, and the cached value would never be invalidated.

use super::argv::{Argv, ArgvBuf};
use super::command::client::Client;
use super::command::{KEEPS_CACHING, Spec};
use super::tracking::{visit_keys_read, writes_one_key};
use super::transaction::Queue;

/// The keys of the pipelined commands that run together.
#[derive(Debug, Default)]
pub struct RoundAccess {
    /// Whether the client accesses any key.
    pub any: bool,
    /// The keys to track.
    pub reads: ArgvBuf,
    /// The keys that a `NOLOOP` client is about to write.
    pub writes: ArgvBuf,
    /// Whether the writes of a `NOLOOP` client are in flight.
    pub is_writing: bool,
    /// Whether any command may write.
    pub may_write: bool,
}

impl RoundAccess {
    /// Returns whether a `NOLOOP` client's next script must report the keys that it changes.
    pub fn expects_writes(&self) -> bool {
        self.is_writing || !self.writes.argv().is_empty()
    }

    /// Adds a command's keys, and ends the effect of a preceding `CLIENT CACHING`. The commands in an
    /// open transaction, `queue`, count at its `EXEC`.
    pub fn add(&mut self, spec: &Spec, argv: Argv<'_>, client: &mut Client, queue: Option<&Queue>) {
        self.may_write |= spec.may_write() || spec.is_exec();
        // A `CLIENT CACHING` inside a transaction applies to the whole transaction.
        let sets_caching = spec.is_exec() && queue.is_some_and(Queue::has_client_caching);
        let tracks =
            client.tracking.tracks_reads() || sets_caching && !client.tracking.is_broadcast;
        let mut read = |key: &[u8]| {
            self.any = true;
            if tracks {
                self.reads.push(key);
            }
        };
        match queue {
            Some(queue) if spec.is_exec() => queue.visit_keys_read(client.table, &mut read),
            Some(_) => return,
            None if client.tracking.no_loop && writes_one_key(spec, argv) => {
                self.any = true;
                self.writes.push(argv.get(1));
            }
            None if client.tracking.no_loop && spec.callee().is_some() => {
                visit_keys_read(spec, argv, client.table, &mut |key| {
                    read(key);
                    self.writes.push(key);
                });
            }
            None => visit_keys_read(spec, argv, client.table, &mut read),
        }
        if !spec.has(KEEPS_CACHING) {
            client.tracking.caching = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec;
    use crate::tracking::read_mode;
    use quorate_base::ids::Millis;

    fn words(command: &str) -> ArgvBuf {
        ArgvBuf::from_iter(command.split(' '))
    }

    /// Returns the tracked keys and the expected writes of a client with these `options`.
    fn access(options: &str, commands: &[&str], queued: Option<&str>) -> [String; 2] {
        let mut client = Client::new(1, String::new(), String::new(), Millis(0));
        client.resp3 = true;
        let request = words(&format!("CLIENT TRACKING {options}"));
        client.tracking = read_mode(&client, request.argv()).unwrap();
        let queue = queued.map(words).map(|command| {
            let mut queue = Queue::default();
            queue.push(spec::find(command.argv()).unwrap(), command.argv(), usize::MAX).unwrap();
            queue
        });
        let mut round = RoundAccess::default();
        for command in commands.iter().map(|command| words(command)) {
            let spec = spec::find(command.argv()).unwrap();
            round.add(spec, command.argv(), &mut client, queue.as_ref());
        }
        [round.reads, round.writes]
            .map(|keys| keys.argv().from(0).map(|key| key.escape_ascii().to_string()).collect())
    }

    #[test]
    fn reads_are_tracked_and_only_noloop_expects_writes() {
        let commands = ["MGET a b", "SET c 1", "EVAL x 1 d e"];
        assert_eq!(access("ON", &commands, None), ["abd", ""]);
        assert_eq!(access("ON NOLOOP", &commands, None), ["abd", "cd"]);
        assert_eq!(access("ON OPTIN", &commands, None), ["", ""]);
    }

    #[test]
    fn queued_reads_count_at_exec() {
        assert_eq!(access("ON", &["GET a"], Some("GET b")), ["", ""]);
        assert_eq!(access("ON", &["EXEC"], Some("GET b")), ["b", ""]);
    }
}

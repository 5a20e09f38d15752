//! Blocked clients in the Bucket golden tests. Each client action is a separate step, so tests can
//! interleave it with any other event.

use super::nodes::Script;
use super::{Failure, reply};
use quorate_base::ids::{NodeId, PartitionId, TableIndex};
use quorate_base::slots::SlotRanges;
use quorate_batch::{Batch, Replies};
use quorate_cluster::slots::SlotMap;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::blocked::{BlockedCall, Pop};
use quorate_commands::plan::RoutingContext;
use quorate_commands::spec;
use quorate_store::waiters::{PendingKeys, Waiter};
use quorate_testkit::golden::Args;

/// The labels that identify the purpose of a client's batch.
const REQUESTS: &str = "asks";
const POPS: &str = "pops";
const LEAVES: &str = "leaves";

/// The node of all test clients. It has no partitions.
const AT: NodeId = NodeId(9);

impl Script {
    /// Runs one client step against the leader on node `on`.
    ///
    /// - `block CLIENT COMMAND..`: starts a blocking command.
    /// - `pop CLIENT`: pops after a wake-up.
    /// - `again CLIENT`: registers with the leaders that do not know the client.
    /// - `lose CLIENT`: notifies the client of a leader change.
    /// - `leave CLIENT`: disconnects the client or times it out.
    pub(super) fn client(
        &mut self,
        step: &str,
        args: &mut Args<'_>,
        on: NodeId,
    ) -> Result<(), Failure> {
        let client: u64 = args.next()?;
        let slots = SlotMap::new(SlotRanges::new(1), |_| 0);
        let (hasher, table) = (self.hasher, TableIndex::default());
        let routing = RoutingContext {
            slot_map: &slots,
            hasher,
            table,
            resp3: false,
            key_bytes_max: usize::MAX,
        };
        if step == "block" {
            let arguments = args.positional();
            let argv: ArgvBuf = arguments.iter().map(|arg| arg.as_bytes()).collect();
            let spec = spec::lookup(argv.argv().name()).ok_or("no such command")?;
            let call = BlockedCall::new(spec, argv.argv(), &routing);
            let (mut call, _) = call.ok_or("it does not wait")?;
            call.set_waiter(Waiter { node: AT, worker: 0, client, call: 1, key: 0 });
            self.clients.insert(client, call);
        }
        let call = self.clients.get_mut(&client).ok_or("no such client")?;
        let batches = match step {
            "block" | "again" => call.join_requests(),
            "lose" => {
                call.on_queues_lost(|_| true);
                return Ok(());
            }
            "leave" => {
                let batches = call.leave();
                self.clients.remove(&client);
                batches
            }
            _ => {
                let batch = match call.pop(&routing) {
                    Pop::One(_, batch) => batch,
                    // Golden tests have no Coordinator, so a pop from a later key runs as one
                    // batch. It has no guards: use this only where the earlier keys are
                    // empty.
                    Pop::Transaction(mut work, _) => {
                        let (part, mut batch) =
                            (work.parts.pop().ok_or("no part")?.1.batch, Batch::new());
                        batch.push_op(&part.op(part.len() - 1));
                        for (_, leaves) in call.leave() {
                            leaves.iter().for_each(|op| batch.push_op(&op));
                        }
                        batch
                    }
                    Pop::Rejected(error) => return Err(error.into()),
                };
                return self.execute(on, format!("client {client} {POPS} 0"), batch);
            }
        };
        let what = if step == "leave" { LEAVES } else { REQUESTS };
        for (partition, batch) in batches {
            self.execute(on, format!("client {client} {what} {partition}"), batch)?;
        }
        Ok(())
    }

    /// Handles the replies to a client's batch.
    pub(super) fn client_answered(
        &mut self,
        on: NodeId,
        what: &str,
        replies: &Replies,
    ) -> Result<(), Failure> {
        let mut args = what.split(' ').skip(1);
        let (client, what, number) = match (args.next(), args.next(), args.next()) {
            (Some(client), Some(what), Some(number)) => (client, what, number),
            _ => return Err("a client's batch has three words".into()),
        };
        let Some(call) = self.clients.get_mut(&client.parse()?) else { return Ok(()) };
        let line = match what {
            REQUESTS => match call.on_join_replies(PartitionId(number.parse()?), replies) {
                Ok(()) if call.is_due() => "may retry immediately".to_owned(),
                Ok(()) => "waits".to_owned(),
                Err(error) => reply(&error),
            },
            POPS => {
                let (answer, has_left) = BlockedCall::parse_replies(replies, replies.len());
                match call.on_attempt_reply(&answer, has_left.then_some(PartitionId(0))) {
                    true => {
                        let line = reply(&answer);
                        self.clients.remove(&client.parse()?);
                        line
                    }
                    false => "finds nothing".to_owned(),
                }
            }
            _ => return Ok(()),
        };
        self.print(on, &format!("client {client}: {line}"))
    }

    /// Returns the reply to a roll call: the keys whose queues a client has yet to rejoin. Node 2
    /// replies for the clients, because their own node has no link.
    pub(super) fn pending_keys(&self, node: NodeId) -> PendingKeys {
        let mut pending = PendingKeys::NONE;
        let keys = self.clients.values().flat_map(BlockedCall::queued_keys);
        for key in keys.filter(|key| key.joined.is_none() && node == NodeId(2)) {
            pending.insert((key.table, key.hash));
        }
        pending
    }

    /// Delivers a leader's wake-up to a blocked client.
    pub(super) fn wake_client(&mut self, waiter: &Waiter) {
        if let Some(call) = self.clients.get_mut(&waiter.client) {
            call.wake(waiter);
        }
    }
}

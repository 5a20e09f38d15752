//! Clients that wait, in the scripts of Buckets: each step of theirs is one of the script's, so that it
//! can be put before or after anything else.

use super::Failure;
use super::nodes::Script;
use super::reply;
use quorate_base::ids::{NodeId, PartitionId, TableIndex};
use quorate_batch::Replies;
use quorate_cluster::slots::{Atlas, Ring};
use quorate_commands::argv::ArgvBuf;
use quorate_commands::blocked::{BlockedCall, Pop};
use quorate_commands::plan::Placing;
use quorate_commands::spec;
use quorate_store::waiters::Waiter;
use quorate_testkit::golden::Args;

/// What a batch of a client is for, as the script keeps it.
const ASKS: &str = "asks";
const POPS: &str = "pops";
const LEAVES: &str = "leaves";

/// A client of node 9, which holds nothing.
const AT: NodeId = NodeId(9);

impl Script {
    /// A step of a client, at the node that leads.
    ///
    /// `block CLIENT COMMAND..`: its command begins to wait. `pop CLIENT`: it takes its turn. `again
    /// CLIENT`: it asks leaders that do not know of it. `lose CLIENT`: it hears that its leader is
    /// another one. `leave CLIENT`: it leaves, or its time has come.
    pub(super) fn client(
        &mut self,
        step: &str,
        args: &mut Args<'_>,
        on: NodeId,
    ) -> Result<(), Failure> {
        let client: u64 = args.next()?;
        let atlas = Atlas::new(Ring::new(1), |_| 0);
        let (hasher, table) = (self.hasher, TableIndex::default());
        let placing =
            Placing { atlas: &atlas, hasher, table, resp3: false, key_bytes_max: usize::MAX };
        if step == "block" {
            let words = args.words();
            let argv: ArgvBuf = words.iter().map(|word| word.as_bytes()).collect();
            let spec = spec::lookup(argv.argv().name()).ok_or("no such command")?;
            let call = BlockedCall::new(spec, argv.argv(), &placing);
            let (mut call, _) = call.ok_or("it does not wait")?;
            call.name(Waiter { node: AT, arbiter: 0, client, call: 1, key: 0 });
            self.clients.insert(client, call);
        }
        let call = self.clients.get_mut(&client).ok_or("no such client")?;
        let batches = match step {
            "block" | "again" => call.ask(),
            "lose" => {
                call.lose(|_| true);
                return Ok(());
            }
            "leave" => {
                let batches = call.leave();
                self.clients.remove(&client);
                batches
            }
            _ => {
                let (batch, at) = match call.pop(&placing) {
                    Pop::One(_, batch, at) => (batch, at),
                    // Scripts have no Coordinator, so a pop from a later key runs as one batch. Its
                    // guards cannot stop it: use this only where the earlier keys are empty.
                    Pop::Spread(mut work, _) => {
                        let mut batch = work.shares.pop().ok_or("no share")?.1.batch;
                        let at = batch.len() - 1;
                        for (_, leaves) in call.leave() {
                            leaves.iter().for_each(|op| batch.push_op(&op));
                        }
                        (batch, at)
                    }
                    Pop::Refused(error) => return Err(error.into()),
                };
                return self.execute(on, format!("client {client} {POPS} {at}"), batch);
            }
        };
        let what = if step == "leave" { LEAVES } else { ASKS };
        for (partition, batch) in batches {
            self.execute(on, format!("client {client} {what} {partition}"), batch)?;
        }
        Ok(())
    }

    /// A batch of a client is answered.
    pub(super) fn client_answered(
        &mut self,
        on: NodeId,
        what: &str,
        replies: &Replies,
    ) -> Result<(), Failure> {
        let mut words = what.split(' ').skip(1);
        let (client, what, number) = match (words.next(), words.next(), words.next()) {
            (Some(client), Some(what), Some(number)) => (client, what, number),
            _ => return Err("a client's batch has three words".into()),
        };
        let Some(call) = self.clients.get_mut(&client.parse()?) else { return Ok(()) };
        let line = match what {
            ASKS => match call.hear(PartitionId(number.parse()?), replies) {
                Ok(()) if call.is_due() => "may come at once".to_owned(),
                Ok(()) => "waits".to_owned(),
                Err(error) => reply(&error),
            },
            POPS => {
                let (answer, has_left) = call.read(replies, number.parse()?, replies.len());
                match call.popped(&answer, has_left.then_some(PartitionId(0))) {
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
        self.tell(on, &format!("client {client}: {line}"))
    }

    /// A leader tells a client that its turn has come.
    pub(super) fn client_told(&mut self, waiter: &Waiter) {
        if let Some(call) = self.clients.get_mut(&waiter.client) {
            call.wake(waiter);
        }
    }
}

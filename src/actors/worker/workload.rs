//! A worker thread's share of the console's Workload view: hot keys, slow commands and clients.
//!
//! Keys are sampled at the node that receives the command, so each command is seen once, however
//! many partitions and replicas execute it.

use super::clock::TICK;
use quorate_base::ids::{Millis, NodeId, TABLES, TableIndex};
use quorate_batch::Batch;
use quorate_batch::machine::StateMachine;
use quorate_commands::Redis;
use quorate_commands::argv::Argv;
use quorate_commands::client::ClientInfo;
use quorate_commands::describe::visit_keys;
use quorate_commands::latency::SlowLogEntry;
use quorate_commands::spec::{self, Spec, WRITE};
use quorate_console::text::{escape, prefix};
use quorate_console::workload::{
    ClientSummary, KEY_BYTES_MAX, KeyPrefix, KeySketch, NodeWorkload, SlowCommand,
};
use quorate_txn::protocol::TxnRequest;
use std::cell::RefCell;

/// The number of a slow command's arguments that are reported, including its name.
const ARGS_MAX: usize = 12;

/// A decaying sketch of the keys that this thread's clients access most.
#[derive(Debug)]
pub struct HotKeys(RefCell<KeySketch>);

impl HotKeys {
    pub(super) fn new(seed: u64) -> HotKeys {
        HotKeys(RefCell::new(KeySketch::new(seed)))
    }

    /// Ages the samples by one tick.
    pub(super) fn tick(&self) {
        self.0.borrow_mut().advance(TICK.as_millis() as u64);
    }

    /// Returns a workload report that has only the hot keys.
    pub(super) fn report(&self) -> NodeWorkload {
        NodeWorkload { hot_keys: self.0.borrow_mut().report(), ..NodeWorkload::default() }
    }

    /// Samples the keys of a batch's first `count` operations.
    #[inline]
    pub fn sample_batch(&self, batch: &Batch, count: usize) {
        self.0.borrow_mut().observe(count, |index, visit| {
            let op = batch.op(index);
            let writes =
                spec::by_code(op.head.code).is_some_and(|(spec, _)| spec.flags & WRITE != 0);
            Redis::keys(&op, &mut |table, key| {
                if table.index() < TABLES {
                    visit(table.into(), key, writes);
                }
            });
        });
    }

    /// Samples the keys of a transaction.
    pub fn sample_transaction(&self, work: &TxnRequest) {
        // If the Coordinator evaluates the client's commands, the parts only fetch data for it.
        if !work.coordinator_ops.is_empty() {
            return self.sample_batch(&work.coordinator_ops, work.coordinator_ops.len());
        }
        work.parts.iter().for_each(|(_, part)| self.sample_batch(&part.batch, part.batch.len()));
    }

    /// Samples the keys of `count` requests, which `request` returns by index. The keys of a script
    /// are those that it declares.
    #[inline]
    pub fn sample_requests<'a>(
        &self,
        table: TableIndex,
        count: usize,
        request: impl Fn(usize) -> (&'a Spec, Argv<'a>),
    ) {
        self.0.borrow_mut().observe(count, |index, visit| {
            let (spec, argv) = request(index);
            visit_keys(spec, argv, &mut |key| visit(table.into(), key, spec.may_write()));
        });
    }

    /// Samples the keys of one request.
    // Inlining would make the Session store every request's arguments on the stack.
    #[inline(never)]
    pub fn sample_request(&self, table: TableIndex, spec: &Spec, argv: Argv<'_>) {
        self.sample_requests(table, 1, |_| (spec, argv));
    }
}

/// Describes a slow log entry of `node`.
pub(super) fn slow_command(node: NodeId, entry: &SlowLogEntry) -> SlowCommand {
    let mut args: Vec<Vec<u8>> = entry.argv.iter().take(ARGS_MAX).map(Vec::from).collect();
    if entry.argv.iter().count() > ARGS_MAX {
        args.push(b"...".into());
    }
    let key = entry.argv.first_key(spec::begins_with_key).map(|(name, is_truncated)| {
        let key = KeyPrefix::new(0, name);
        KeyPrefix { is_truncated: is_truncated || key.is_truncated, ..key }
    });
    SlowCommand {
        node: node.0,
        id: entry.id,
        at_ms: entry.at.0,
        duration_us: entry.micros,
        args,
        key,
        address: entry.address.clone(),
        name: display(entry.name.as_bytes()),
    }
}

/// Describes a client of `node`.
pub(super) fn client_summary(node: NodeId, now: Millis, client: &ClientInfo) -> ClientSummary {
    let library = [&client.lib_name, &client.lib_ver].map(|text| display(text.as_bytes()));
    ClientSummary {
        node: node.0,
        id: client.id,
        address: client.address.to_string(),
        name: display(client.name.as_bytes()),
        user: display(&client.user),
        library: library.join(" ").trim().to_owned(),
        table: client.table.into(),
        age_s: now.0.saturating_sub(client.connected_at.0) / 1000,
        idle_s: now.0.saturating_sub(client.active_at.0) / 1000,
        commands: client.usage.commands,
        last_command: client.last.map(spec::full_name),
        blocked: client.blocked,
        output_bytes: client.usage.output_bytes as u64,
    }
}

/// Returns the beginning of a name that a client has chosen, as text.
fn display(name: &[u8]) -> String {
    escape(prefix(name, KEY_BYTES_MAX))
}

//! A worker thread's data for the web console's Workload view: hot keys, slow commands and clients.
//!
//! Keys are sampled at the node that receives the command, so a command's weight does not depend on
//! the number of replicas that execute it.

use super::clock::TICK;
use quorate_base::ids::{Millis, NodeId, Slot, TABLES, TableIndex};
use quorate_base::slots::{SlotRange, slot_of};
use quorate_batch::machine::StateMachine;
use quorate_batch::{Batch, Op};
use quorate_cluster::map::survey::{RequestSample, RequestSampler};
use quorate_cluster::slots::SlotMap;
use quorate_commands::Redis;
use quorate_commands::argv::Argv;
use quorate_commands::client::{ClientInfo, address_via};
use quorate_commands::describe::visit_keys;
use quorate_commands::latency::SlowLogEntry;
use quorate_commands::spec::{self, Spec, WRITE};
use quorate_console::text::{escape, prefix};
use quorate_console::workload::{
    ClientSummary, KEY_BYTES_MAX, KeyPrefix, KeySketch, NodeWorkload, SlowCommand, TableLoad,
};
use quorate_scripting::call::is_call;
use quorate_scripting::transaction;
use quorate_txn::protocol::TxnRequest;
use std::cell::RefCell;

/// The number of a slow command's arguments that are reported, including its name.
const ARGS_MAX: usize = 12;

/// A decaying sketch of the keys that this thread's clients access most, and the slots of the same
/// samples.
#[derive(Debug)]
pub struct HotKeys {
    sketch: RefCell<KeySketch>,
    requests: RefCell<RequestSampler>,
}

fn visit_op(op: &Op<'_>, visit: &mut dyn FnMut(TableIndex, &[u8], bool)) {
    if is_call(op.head) {
        return transaction::visit_keys(op, visit);
    }
    let writes = spec::by_code(op.head.code).is_some_and(|(spec, _)| spec.flags & WRITE != 0);
    Redis::keys(op, &mut |table, key| visit(table, key, writes));
}

impl HotKeys {
    pub(super) fn new(seed: u64) -> HotKeys {
        HotKeys { sketch: RefCell::new(KeySketch::new(seed)), requests: RefCell::default() }
    }

    /// Ages the samples by one tick.
    pub(super) fn tick(&self) {
        let (mut sketch, elapsed_ms) = (self.sketch.borrow_mut(), TICK.as_millis() as u64);
        sketch.advance(elapsed_ms);
        self.requests.borrow_mut().advance(elapsed_ms, sketch.period());
    }

    /// Returns a workload report that has only the hot keys, and one entry in `tables` per sample.
    pub(super) fn report(&self, slot_map: &SlotMap) -> NodeWorkload {
        let load = |RequestSample { table, slots, per_minute }| {
            let [first, last] =
                [slots.first, slots.last].map(|slot| slot_map.partition_of(table, Slot(slot)));
            let requests = u64::from(per_minute) * 1000 / 60;
            TableLoad {
                table: table.into(),
                requests,
                spanning: if first == last { 0 } else { requests },
            }
        };
        NodeWorkload {
            hot_keys: self.sketch.borrow_mut().report(),
            tables: self.requests().into_iter().map(load).collect(),
            ..NodeWorkload::default()
        }
    }

    /// Returns the slots of the recently sampled requests.
    pub fn requests(&self) -> Vec<RequestSample> {
        self.requests.borrow().samples()
    }

    /// Observes `count` requests. `keys` visits the keys of a sampled one, each with whether it is
    /// written.
    #[inline]
    fn observe(&self, count: usize, keys: impl Fn(usize, &mut dyn FnMut(TableIndex, &[u8], bool))) {
        self.sketch.borrow_mut().observe(count, |index, visit| {
            let mut span = None;
            keys(index, &mut |table, key, writes| {
                if table.index() < TABLES {
                    visit(table.into(), key, writes);
                    let slot = slot_of(key).0;
                    let (_, slots) =
                        span.get_or_insert((table, SlotRange { first: slot, last: slot }));
                    *slots = SlotRange { first: slots.first.min(slot), last: slots.last.max(slot) };
                }
            });
            span.into_iter()
                .for_each(|(table, slots)| self.requests.borrow_mut().record(table, slots));
        });
    }

    /// Samples the keys of a batch's first `count` operations.
    #[inline]
    pub fn sample_batch(&self, batch: &Batch, count: usize) {
        self.observe(count, |index, visit| visit_op(&batch.op(index), visit));
    }

    /// Samples the keys of a transaction.
    pub fn sample_transaction(&self, work: &TxnRequest) {
        self.observe(1, |_, visit| {
            // If the Coordinator evaluates the client's commands, the parts only fetch data for it.
            let parts = work
                .parts
                .iter()
                .filter(|_| work.coordinator_ops.is_empty())
                .map(|(_, part)| &part.batch);
            parts
                .chain([&work.coordinator_ops])
                .flat_map(Batch::iter)
                .for_each(|op| visit_op(&op, visit));
        });
    }

    /// Samples the keys of one request.
    // Inlining would make the Session store every request's arguments on the stack.
    #[inline(never)]
    pub fn sample_request(&self, table: TableIndex, spec: &Spec, argv: Argv<'_>) {
        self.observe(1, |_, visit| {
            visit_keys(spec, argv, &mut |key| visit(table, key, spec.may_write()));
        });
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
        address: address_via(client.origin.as_deref(), &client.address),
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

//! A blocked client's pop together with its [guards](crate::waits), as one operation.
//!
//! `BLPOP a b` may pop from `b` only while `a` is empty. A guard checks that. If both keys are in
//! one partition, the check and the pop need no transaction.

use super::Redis;
use crate::argv::Argv;
use crate::call::Call;
use crate::codes;
use crate::command::{PLAIN, Spec, Split, WRITE, data_with_keys};
use crate::error::{CommandResult, SYNTAX, WRONG_TYPE};
use crate::key_spec::NO_KEYS;
use crate::waits::{NOT_EMPTY, doc, take, try_available};
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::machine::StateMachine;
use quorate_batch::{Args, Batch, Op, OpCode, OpHead};
use quorate_store::waiters::WaitTarget;
use std::iter::StepBy;
use std::ops::Range;

#[rustfmt::skip]
pub(super) const OPERATIONS: &[Spec] = &[
    Spec { name: "(guarded)", arity: -2, flags: WRITE, keys: NO_KEYS, run: data_with_keys(codes::GUARDED, guarded, Split::Gather, visit_guarded_keys),
        doc: doc("Runs a pop unless an earlier key has data for the blocked client."), ..PLAIN },
];

/// Appends an operation that runs a pop unless one of the `guards` fails. Its arguments are:
///
/// ```text
/// | the pop's opcode, 2, and the number of guards, 2 | key | condition | .. | the pop's arguments ..
/// ```
pub(crate) fn push_guarded(batch: &mut Batch, guards: &Batch, pop: OpHead, argv: Argv<'_>) {
    batch.push_arg([pop.code.0, guards.len() as u16].map(u16::to_le_bytes).as_flattened());
    guards.iter().for_each(|guard| guard.args.iter().take(2).for_each(|arg| batch.push_arg(arg)));
    batch.push(OpHead { code: codes::GUARDED, ..pop }, argv.from(1));
}

/// Decodes the output of [`push_guarded`] into the positions of the guards' keys, and the pop.
pub(super) fn read_guarded(head: OpHead, args: Args<'_>) -> Option<(StepBy<Range<usize>>, Op<'_>)> {
    let mut prefix = args.get(0);
    let [code, count] = [take(&mut prefix)?, take(&mut prefix)?].map(u16::from_le_bytes);
    let (code, end) = (OpCode(code), 1 + 2 * usize::from(count));
    let pops = [
        codes::BLPOP,
        codes::BRPOP,
        codes::BLMPOP,
        codes::BZPOPMIN,
        codes::BZPOPMAX,
        codes::BZMPOP,
    ];
    let guards = (1..end).step_by(2);
    (pops.contains(&code) && end < args.len())
        .then(|| (guards, Op { head: OpHead { code, ..head }, args: args.tail(end) }))
}

fn visit_guarded_keys(table: TableIndex, args: Args<'_>, visit: &mut dyn FnMut(TableIndex, &[u8])) {
    let head = OpHead { table, ..OpHead::without_keys(codes::GUARDED, PartitionId(0)) };
    if let Some((guards, pop)) = read_guarded(head, args) {
        guards.for_each(|at| visit(table, args.get(at)));
        Redis::keys(&pop, visit);
    }
}

fn guarded(call: &mut Call<'_>) -> CommandResult {
    let Call { partition, table, hash, now, .. } = *call;
    let head = OpHead { code: codes::GUARDED, partition, table, resp3: call.reply.resp3(), hash };
    let (guards, pop) = read_guarded(head, call.args).ok_or(SYNTAX)?;
    for at in guards {
        let (key, want) = (call.args.get(at), call.args.get(at + 1));
        let hash = call.tables.hasher().hash(key);
        let target = WaitTarget { table, hash, key, want, place: 0 };
        if try_available(call.tables, target).ok_or(WRONG_TYPE)? > 0 {
            call.reply.raw(NOT_EMPTY);
            return Ok(());
        }
    }
    let mut reply = Vec::new();
    Redis::run(&pop, call.tables, now, &mut reply);
    call.reply.raw(&reply);
    Ok(())
}

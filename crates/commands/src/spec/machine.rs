//! The state machine, which runs operations in a partition and estimates their cost.

use super::{CODES, Redis, Spec, WRITE, by_code, effects, spec_of, traits_of};
use crate::call::Call;
use crate::command::{
    COPIES_VALUE, Data, GROWS_VALUES, READS_CLOCK, RETURNS_VALUES, SCANS_VALUES, SORTS,
};
use crate::error::refusal_text;
use crate::events::{self, default_event};
use crate::reply::Reply;
use crate::{codes, eventual, search, sort, waits};
use quorate_base::ids::{Millis, TableIndex};
use quorate_batch::machine::{
    Administration, Answered, Blocking, CommittedWrite, Costs, Eventual, Quorum, Scope,
    StateMachine, Transactional, too_long,
};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Op, OpCode, OpHead};
use quorate_store::events::{CHANGED, EventCode};
use quorate_store::tables::{Access, Tables};
use quorate_store::waiters::WaitTarget;

/// Runs a command's handler. An error replaces the reply, which starts at the offset `begun`.
#[inline(always)]
fn run_handler(spec: &'static Spec, data: &Data, call: &mut Call<'_>, begun: usize) {
    let result = match call.tables.rule(call.table) {
        None => (data.run)(call),
        Some(rule) => eventual::run(spec, data, call, rule),
    };
    if let Err(error) = result {
        call.reply.replace_by_error(begun, error.as_ref());
    }
}

impl StateMachine for Redis {
    #[inline]
    fn knows(code: OpCode) -> bool {
        by_code(code).is_some()
    }

    #[inline]
    fn access(code: OpCode) -> Access {
        if traits_of(code).flags & WRITE != 0 { Access::Write } else { Access::Read }
    }

    #[inline]
    fn scope(code: OpCode) -> Scope {
        by_code(code).map_or(Scope::Partition, |(spec, _)| spec.scope())
    }

    #[inline]
    fn keys(op: &Op<'_>, visit: &mut dyn FnMut(TableIndex, &[u8])) {
        let Some((spec, data)) = by_code(op.head.code) else { return };
        if let Some(reach) = data.visit_keys {
            return reach(op.head.table, op.args, visit);
        }
        // Key positions count the command name, but an operation's arguments omit it.
        for position in spec.keys.positions(op.args.len() + 1) {
            visit(op.head.table, op.args.get(position - 1));
        }
    }

    #[inline]
    fn has_dynamic_keys(op: &Op<'_>) -> bool {
        traits_of(op.head.code).flags & SORTS != 0
            && by_code(op.head.code)
                .is_some_and(|(spec, _)| sort::has_dynamic_keys(spec, op.args.iter()))
    }

    #[inline(always)]
    fn run(op: &Op<'_>, tables: &mut Tables, now: Millis, reply: &mut Vec<u8>) {
        let mut reply = Reply::new(reply, op.head.resp3);
        let Some((spec, data)) = by_code(op.head.code) else {
            return reply.error("ERR this node does not support the operation");
        };
        let OpHead { table, hash, partition, .. } = op.head;
        let begun = reply.bytes();
        let mut call = Call { args: op.args, table, hash, partition, now, tables, reply };
        match call.tables.observers.is_recording_events() {
            false => run_handler(spec, data, &mut call, begun),
            true => {
                let event = OF_CODE[usize::from(op.head.code.0)];
                let run = |call: &mut Call<'_>| run_handler(spec, data, call, begun);
                events::run_with_events(spec, data, (op, event), &mut call, run);
            }
        }
        if call.reply.is_truncated() {
            let refusal = refusal_text(&too_long::<Redis>(op.head));
            call.reply.replace_by_error(begun, refusal.as_bytes());
        }
    }

    fn refuse(refusal: &Refusal, reply: &mut Vec<u8>) {
        Reply::new(reply, false).error(&refusal_text(refusal));
    }
}

impl Costs for Redis {
    #[inline]
    fn grows(code: OpCode) -> bool {
        traits_of(code).grows
    }

    fn destination(op: &Op<'_>) -> TableIndex {
        let Op { head, args } = effects::growing_command(op).unwrap_or(*op);
        by_code(head.code)
            .and_then(|(spec, _)| spec.other_table?(head.table, args))
            .unwrap_or(head.table)
    }

    #[inline]
    fn is_metered(code: OpCode) -> bool {
        traits_of(code).is_metered
    }

    fn is_blind(op: &Op<'_>) -> bool {
        op.head.code == codes::MSET || op.head.code == codes::SET && op.args.len() == 2
    }

    #[inline]
    fn is_heavy(op: &Op<'_>) -> bool {
        op.args.len() > LIGHT_ARGUMENTS_MAX
            || op.args.bytes().len() > LIGHT_BYTES_MAX
            || traits_of(op.head.code).may_be_heavy && outgrows_arguments(op)
    }

    #[inline]
    fn scans_values(code: OpCode) -> bool {
        traits_of(code).is_on_collection
    }

    fn must_run_once(code: OpCode) -> bool {
        use crate::codes::{HRANDFIELD, SRANDMEMBER, WATCH, ZRANDMEMBER};
        [HRANDFIELD, SRANDMEMBER, WATCH, ZRANDMEMBER].contains(&code)
    }

    #[inline]
    fn returns_values(op: &Op<'_>) -> bool {
        traits_of(op.head.code).flags & RETURNS_VALUES != 0 && !Redis::is_blind(op)
    }

    #[inline]
    fn cost(op: &Op<'_>, values: &mut dyn FnMut() -> usize) -> usize {
        if traits_of(op.head.code).flags & SCANS_VALUES == 0 {
            return 0;
        }
        by_code(op.head.code).map_or(0, |(spec, _)| (spec.scan_cost)(op.args, values))
    }

    #[inline]
    fn max_growth(op: &Op<'_>) -> usize {
        match by_code(op.head.code) {
            Some((spec, _)) if spec.flags & GROWS_VALUES != 0 => {
                spec.padded_len.map_or(usize::MAX, |len| len(op.args))
            }
            _ if op.head.code == codes::GROWING_EFFECT => {
                effects::growing_command(op).map_or(0, |command| Redis::max_growth(&command))
            }
            _ => 0,
        }
    }

    fn growth(op: &Op<'_>, values: &mut dyn FnMut() -> usize) -> usize {
        let op = &effects::growing_command(op).unwrap_or(*op);
        let reach = by_code(op.head.code)
            .and_then(|(spec, _)| spec.padded_len)
            .map_or(0, |len| len(op.args));
        reach.saturating_sub(values())
    }
}

impl Administration for Redis {
    fn seals(code: OpCode) -> bool {
        code == codes::SEAL
    }

    #[inline]
    fn reads_log_end(code: OpCode) -> bool {
        code == codes::CUT
    }

    fn ignores_seal(code: OpCode) -> bool {
        matches!(code, codes::READ_CATALOG | codes::CHANGE_CATALOG | codes::CANCEL_SEAL)
    }

    fn is_maintenance(code: OpCode) -> bool {
        Redis::ignores_seal(code)
            || matches!(
                code,
                codes::REPLAY
                    | codes::COUNT_KEYS
                    | codes::CLUSTER_CHECKPOINT
                    | codes::SEAL
                    | codes::CUT
            )
    }

    fn replayed_changes(op: &Op<'_>) -> Option<usize> {
        (op.head.code == codes::REPLAY).then(|| super::standby::replayed_changes(op))
    }

    fn maintain_indexes(tables: &mut Tables, table: TableIndex, now: u64, is_time: bool) -> bool {
        quorate_search::maintain(tables, table, now, is_time)
    }

    fn record(change: CommittedWrite<'_>, tables: &mut Tables, now: Millis, journal: &mut Batch) {
        super::standby::record(change, tables, now, journal)
    }
}

impl Eventual for Redis {
    fn quorum(op: &Op<'_>, usual: Quorum) -> Quorum {
        by_code(op.head.code).map_or(usual, |(spec, _)| eventual::quorum(spec, op, usual))
    }

    fn merges_record(code: OpCode) -> bool {
        code == codes::V_MERGE
    }

    fn eventual_value_bytes(op: &Op<'_>, held: usize, tables: &Tables) -> usize {
        let sent = op.args.bytes().len();
        let Some((spec, _)) = by_code(op.head.code) else { return held + sent };
        match op.head.code {
            _ if spec.keys.step > 1 => op.args.iter().map(<[u8]>::len).max().unwrap_or(0),
            _ if spec.eventual.is_blind() || spec.eventual.overwrites() => sent,
            codes::V_SET => sent + eventual::concurrent_bytes(op, held, tables),
            _ if Redis::max_growth(op) == 0 => held + sent,
            _ => Redis::growth(op, &mut || held).saturating_add(held + sent),
        }
    }
}

impl Blocking for Redis {
    fn is_hint(op: &Op<'_>, reply: &[u8]) -> bool {
        op.head.code == codes::WAIT_IN_QUEUE && waits::is_hint(op.args.get(1), reply)
            || op.head.code == search::READ && search::is_unfinished(reply)
    }

    #[inline]
    fn waits_for_transfer(op: &Op<'_>) -> bool {
        op.head.code == codes::WAIT_IN_QUEUE && crate::waits::waits_for_transfer(op)
    }

    fn available(tables: &mut Tables, target: WaitTarget<'_>) -> usize {
        waits::available(tables, target)
    }
}

impl Transactional for Redis {
    fn uses_clock(op: &Op<'_>) -> bool {
        by_code(op.head.code)
            .is_some_and(|(spec, _)| spec.has(READS_CLOCK) || (spec.expiry)(op.args).is_some())
    }

    fn has_failed(reply: &[u8]) -> bool {
        reply.first() == Some(&b'-')
    }

    fn constant_reply(op: &Op<'_>, reply: &mut Vec<u8>) -> bool {
        if matches!(op.head.code, codes::EFFECT | codes::GROWING_EFFECT) {
            return true;
        }
        let is_ok = Redis::is_blind(op);
        if is_ok {
            Reply::new(reply, op.head.resp3).ok();
        }
        is_ok
    }

    fn conclude(
        op: &Op<'_>,
        answers: &[Answered<'_>],
        reply: &mut Vec<u8>,
        follows: &mut dyn FnMut(OpHead, &[&[u8]]),
    ) {
        let mut reply = Reply::new(reply, op.head.resp3);
        let steps = by_code(op.head.code).and_then(|(_, data)| data.steps);
        let Some(steps) = steps else {
            return reply.error("ERR this node does not support the operation");
        };
        (steps.conclude)(op.args, answers, &mut reply, &mut |query, code, args| {
            if let Some(Answered { op, .. }) = answers.get(query) {
                follows(OpHead { code, ..op.head }, args);
            }
        });
    }
}

/// The limits on a write that needs no savepoint. Each argument can make it copy one block of a
/// collection.
const LIGHT_ARGUMENTS_MAX: usize = 64;
const LIGHT_BYTES_MAX: usize = 32 << 10;

/// Returns whether an operation may need more than [`LIGHT_BYTES_MAX`], however short its arguments
/// are.
#[inline(never)]
fn outgrows_arguments(op: &Op<'_>) -> bool {
    match op.head.code {
        codes::EFFECT | codes::GROWING_EFFECT => {
            effects::command(op).is_some_and(|(_, command)| Redis::is_heavy(&command))
        }
        codes::GUARDED => super::guarded::read_guarded(op.head, op.args)
            .is_some_and(|(_, pop)| Redis::is_heavy(&pop)),
        // A second argument may be a count, as in `LPOP queue 1000`.
        code => {
            traits_of(code).flags & (SCANS_VALUES | COPIES_VALUE) != 0
                || Redis::max_growth(op) > LIGHT_BYTES_MAX
                || Redis::returns_values(op) && op.args.len() > 1
        }
    }
}

/// The default event of each operation, indexed by opcode.
static OF_CODE: [EventCode; CODES] = {
    let mut events = [CHANGED; CODES];
    let mut code = 0;
    while code < CODES {
        if let Some(spec) = spec_of(code) {
            events[code] = default_event(spec);
        }
        code += 1;
    }
    events
};

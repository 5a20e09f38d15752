//! Every data command of the command table, compared with a serial run on one in-memory store.
//!
//! The workload runs in rounds:
//!
//! 1. Several clients send a few requests at once. A request is a command, a transaction or a
//!    script, and may use several tables.
//! 2. A script reads back all keys of all tables.
//! 3. Some order of the requests must lead from the previous round's keys to these keys, and give
//!    the same replies.
//! 4. The replicas are compared, before the next round can overwrite a difference.
//!
//! Each round starts from keys that the cluster has returned. A round that cannot be judged, for
//! example because a key expired during it, therefore does not weaken the check of the next one.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`program`] | A request, and the commands that it consists of |
//! | [`generate`], [`syntax`] | The choice of commands and arguments |
//! | [`model`] | The in-memory store, and the comparison of replies and keys |
//! | [`serial`] | The search for an order |

mod generate;
mod model;
mod program;
mod serial;
mod syntax;

use super::cluster::request_comparisons;
use super::eventual;
use crate::client::{Checked, Client, Outcome, Request, elements, ensure, eventually, number};
use crate::faults::FaultKind;
use crate::machine::EPOCH_MS;
use crate::plan::{Shape, pick};
use crate::run::{Context, Violation};
use crate::trace;
use futures::future::try_join_all;
use generate::ProgramGenerator;
use model::Store;
use program::Program;
use quorate_base::ids::Millis;
use quorate_resp::Value;
use serial::{Event, Finding, Round};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const CLIENTS: usize = 4;

/// The number of requests of each client in a round.
const REQUESTS: usize = 3;

/// The most rounds in a run. A round takes about the same CPU time in any run.
const ROUNDS_MAX: u32 = 50;

/// The tables in use. 0 and 15 share their partitions, and 1 has its own placement.
const TABLES: [u8; 4] = [0, 1, 2, 15];

/// The table whose storage class depends on the seed.
const VARIED_TABLE: u8 = 2;

/// The greatest error of a partition's clock that skew, drift and failovers explain.
const CLOCK_ERROR: Duration = Duration::from_secs(20);

/// Returns, for each table in `ARGV`, its `DBSIZE` and the name, expiry and payload of each key.
const READ_BACK: &str = "local tables = {} for _, index in ipairs(ARGV) do \
    redis.call('SELECT', index) local keys = {} \
    for at, key in ipairs(redis.call('KEYS', '*')) do \
    keys[at] = {key, redis.call('PEXPIRETIME', key), redis.call('DUMP', key)} end \
    table.insert(tables, {redis.call('DBSIZE'), keys}) end return tables";

/// Returns the definitions of tables 1 and 2 for `cluster.yaml`.
pub fn tables(rng: &mut fastrand::Rng, shape: &Shape, has_splits: bool) -> [String; 2] {
    let mut count = || format!("partitions: {}", pick(rng, &[1, shape.partitions]));
    let (own, other) = (count(), count());
    let own = match has_splits && rng.bool() {
        true => "placement: own".to_owned(),
        false => format!("placement: own, {own}"),
    };
    let other = format!("placement: other, {other}");
    // Two of the classes have three voters, and would not survive two lost disks.
    let has_three_voters = shape.nodes >= 3 && shape.replicas <= 3;
    let varied = match rng.u8(..7) {
        0 => own.clone(),
        1 => format!("{other}, replicas: 1, durability: none"),
        2 if has_three_voters => format!("{other}, replicas: 1, durability: none, failover: true"),
        3 if has_three_voters => format!("{other}, durability: interval"),
        4 => {
            let (replicas, conflict) =
                (eventual::replicas(shape), pick(rng, &["siblings", "merge"]));
            format!("{other}, mode: eventual, replicas: {replicas}, conflict: {conflict}")
        }
        _ => other,
    };
    [format!("1, {own}"), format!("{VARIED_TABLE}, {varied}")]
}

/// The keys of the cluster between two rounds.
struct Snapshot {
    store: Store,
    /// The tables that were read.
    tables: Vec<u8>,
    /// Whether `DBSIZE` counted keys that had expired but were not removed yet.
    has_expired_keys: bool,
}

/// A write whose connection broke. It may take effect in a later round.
struct LostWrite {
    event: Event,
    node: u16,
    lost_at: Instant,
}

pub async fn run(context: &Context) -> Checked {
    let mut generator = ProgramGenerator::new(context.rng().u64(..));
    let mut clients: Vec<Client> = Client::mixed(context, "commands", CLIENTS).collect();
    let mut reader = Client::new(context, "read back");
    let mut before = read_back(context, &mut reader).await?.expect("the tables begin empty");
    let mut lost: Vec<LostWrite> = Vec::new();
    let mut is_last = false;
    while !is_last {
        is_last = !context.is_running();
        if is_last {
            context.healed().await;
        }
        let started = Instant::now();
        let mut filled = before.store.at(before.store.now());
        let fill = generator.fill(&mut filled, &before.tables);
        let mut sent = send(context, &mut clients[0], fill.as_slice()).await?;
        let programs = generator.round(&mut filled, CLIENTS * REQUESTS);
        let shares = clients.iter_mut().zip(programs.chunks(REQUESTS));
        let sends = shares.map(|(client, share)| send(context, client, share));
        sent.extend(try_join_all(sends).await?.into_iter().flatten());

        let mut events: Vec<Event> = lost.iter().map(|write| write.event.clone()).collect();
        for (event, node) in sent {
            if event.call.outcome == Outcome::Lost && event.program.writes() {
                lost.push(LostWrite { event: event.clone(), node, lost_at: Instant::now() });
            }
            events.push(event);
        }
        // A node that runs undisturbed executes or abandons each request within the reply timeout.
        // The read-back then waits for the locks of those that it has executed.
        let limit = reader.reply_timeout();
        lost.retain(|write| {
            write.lost_at.elapsed() < limit
                || context.is_disturbed(write.node, Instant::now() - limit)
        });
        let Some(mut after) = read_back(context, &mut reader).await? else {
            trace!("commands", "the data is too large to read back, so the workload ends");
            break;
        };
        check(context, &before, events, &mut after)?;
        before = after;
        request_comparisons(context).await;
        tokio::time::sleep_until(started + context.plan.duration / ROUNDS_MAX).await;
    }
    Ok(())
}

/// Sends a client's requests one after the other. Returns each with the node that received it.
async fn send(
    context: &Context,
    client: &mut Client,
    programs: &[Program],
) -> Checked<Vec<(Event, u16)>> {
    if client.rng.one_in(20) {
        client.disconnect();
    }
    // A write that is sent over a broken connection would count as possibly executed.
    if programs.is_empty() || client.query("PING").await?.is_none() {
        return Ok(Vec::new());
    }
    let mut events = Vec::new();
    for program in programs {
        // The steps of a commit are about one message delay apart.
        let spread = 2 + 3 * context.plan.timing.latency.as_millis() as u64;
        sleep(Duration::from_millis(client.rng.range(0..spread))).await;
        let requests = program.requests(&mut client.rng);
        let call = client.pipeline(&requests).await?.pop().expect("a program has requests");
        let is_answered = call.reply().is_some();
        events.push((Event { program: program.clone(), call }, client.node()));
        if !is_answered {
            break;
        }
    }
    Ok(events)
}

/// Returns the tables whose keys a serial run predicts. An eventual table has no order of writes,
/// and a table that is not synced may lose its keys in a fault or a move.
fn predictable_tables(context: &Context) -> Vec<u8> {
    let has = |setting| context.plan.yaml.contains(setting);
    let is_volatile = has("durability: none") || has("durability: interval");
    let is_at_risk = context.has_had_faults() || context.plan.membership.is_resized;
    let is_predictable = !(has("mode: eventual") || is_volatile && is_at_risk);
    TABLES.into_iter().filter(|table| is_predictable || *table != VARIED_TABLE).collect()
}

/// Returns the earliest and the latest time that a partition's clock can show now.
fn clock_range(context: &Context) -> (Millis, Millis) {
    let started = context.plan.faults.iter().filter(|fault| fault.start <= trace::now());
    let errors = started.map(|fault| match fault.kind {
        FaultKind::ClockJump => Duration::from_secs(3_600),
        FaultKind::Suspend => fault.length,
        _ => Duration::ZERO,
    });
    let error = (CLOCK_ERROR + errors.sum::<Duration>()).as_millis() as u64;
    let now = EPOCH_MS + trace::now().as_millis() as u64;
    (Millis(now - error), Millis(now + error))
}

/// Reads all keys of the predictable tables at one instant. Repeats the read until it succeeds.
/// Returns `None` if a partition has outgrown the simulator's small limit on gathered elements.
async fn read_back(context: &Context, client: &mut Client) -> Checked<Option<Snapshot>> {
    let mut attempt = async || {
        let (tables, (earliest, _)) = (predictable_tables(context), clock_range(context));
        let head = ["EVAL", READ_BACK, "0"].map(str::to_owned);
        let request = Request::of(head.into_iter().chain(tables.iter().map(u8::to_string)));
        match client.call(request.allowing(super::large::TOO_LARGE)).await?.reply() {
            None => Ok(Err("the read-back fails".to_owned())),
            Some(Value::Error(_)) => Ok(Ok(None)),
            Some(reply) => Snapshot::parse(reply, tables, earliest).map(|found| Ok(Some(found))),
        }
    };
    while context.is_running() {
        match attempt().await? {
            Ok(snapshot) => return Ok(snapshot),
            Err(_) => sleep(Duration::from_millis(500)).await,
        }
    }
    context.healed().await;
    eventually("progress", attempt).await
}

impl Snapshot {
    /// Loads the reply of [`READ_BACK`] into a store whose clock shows `now`.
    fn parse(reply: &Value, tables: Vec<u8>, now: Millis) -> Checked<Snapshot> {
        let (mut store, mut has_expired_keys) = (Store::new(now), false);
        for (table, contents) in tables.iter().zip(elements(reply)) {
            let [count, keys] = elements(contents) else { panic!("a table is {contents:?}") };
            has_expired_keys |= number(count)? != elements(keys).len() as i64;
            for key in elements(keys) {
                let is_restored = matches!(
                    elements(key),
                    [Value::Bulk(name), Value::Int(expires), Value::Bulk(payload)]
                        if store.restore(*table, name, *expires, payload)
                );
                ensure!(is_restored, "every key can be dumped and restored", "{key:?}");
            }
        }
        Ok(Snapshot { store, tables, has_expired_keys })
    }
}

/// Checks that a serial run of `events` leads from one snapshot to the next.
fn check(
    context: &Context,
    before: &Snapshot,
    events: Vec<Event>,
    after: &mut Snapshot,
) -> Checked {
    let (earliest, latest) = clock_range(context);
    let clock = (earliest.min(before.store.now()), latest);
    let round = Round::new(events, predictable_tables(context), clock);
    match round.judge(&before.store, &mut after.store) {
        Finding::Serial => trace!("commands", "the round is serial"),
        Finding::Undecided(reason) => trace!("commands", "the round is undecided: {reason}"),
        Finding::Violated(_) if before.has_expired_keys => {
            trace!("commands", "the round is undecided: DBSIZE may count expired keys");
        }
        Finding::Violated(detail) => {
            return Err(Violation { property: "replies and keys match a serial run", detail });
        }
    }
    Ok(())
}

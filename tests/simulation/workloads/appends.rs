//! The list-append workload, verified by [cycle detection](super::history::cycles).
//!
//! Even lists are Redis lists, and odd lists are strings that `APPEND` extends. Clients move on to
//! new lists as they go, which keeps the reads short.

use super::history::cycles::{List, Step, Txn, check_history};
use crate::client::{
    Call, Checked, Client, Outcome, Request, elements, ensure, ids, number, show, text, tick,
};
use crate::run::{Context, Violation};
use futures::future::try_join_all;
use quorate_resp::Value;
use quorate_testkit::rng::SeededRng;
use std::cell::RefCell;
use std::collections::BTreeMap;

/// The number of lists that are in use at one time.
const WINDOW: usize = 5;

/// The number of transactions after which one list is replaced.
const TXNS_PER_LIST: usize = 20;

/// The number of digits of a value in a string.
const DIGITS: usize = 7;

/// The clients' observations.
#[derive(Default)]
struct History {
    txns: Vec<Txn>,
    /// The transactions that returned `-UNKNOWN`, each with the time of that reply.
    unknown: Vec<(usize, u64)>,
    /// Pairs of transactions that one pipeline sent in this order.
    pipelined: Vec<(usize, usize)>,
    /// The length of the list after each acknowledged append, by value.
    lengths: BTreeMap<u64, usize>,
}

pub async fn run(context: &Context) -> Checked {
    let history = RefCell::new(History::default());
    let clients = Client::mixed(context, "appends", context.rng().usize(3..=6));
    try_join_all(clients.map(|client| work(client, &history))).await?;

    let mut history = history.into_inner();
    let lists = 0..history.first_list() + WINDOW;
    let steps: Vec<Step> = lists.map(|list| Step::Read(list, Vec::new())).collect();
    let (mut client, called) = (Client::new(context, "appends"), tick());
    let reply = client.insist(Request::transaction(steps.iter().map(command))).await?;
    history.record(steps, &Call { outcome: Outcome::Answered(reply), called, returned: tick() })?;
    history.check()
}

async fn work(mut client: Client, history: &RefCell<History>) -> Checked {
    while client.proceed().await? {
        let first = history.borrow().first_list();
        let lists: Vec<List> = (first..first + WINDOW).collect();
        if client.rng.one_in(8) {
            append_if_unchanged(&mut client, &lists, history).await?;
            continue;
        }
        let count = if client.rng.one_in(5) { 2 + client.rng.below(5) } else { 1 };
        let txns: Vec<_> = (0..count).map(|_| random_steps(&lists, &mut client.rng)).collect();
        let requests: Vec<_> = txns.iter().map(|steps| request(steps, &mut client.rng)).collect();
        let calls = client.pipeline(&requests).await?;
        let (mut earlier, mut in_doubt) = (Vec::new(), Vec::new());
        for (steps, call) in txns.into_iter().zip(calls) {
            if call.outcome == Outcome::Unknown {
                in_doubt.extend(appended(&steps).map(|(list, _)| list));
            }
            let mut history = history.borrow_mut();
            if let Some(index) = history.record(steps, &call)? {
                history.pipelined.extend(earlier.iter().map(|earlier| (*earlier, index)));
                earlier.push(index);
            }
        }
        // Settle unknown outcomes as an application would. Another node is more likely to succeed.
        for list in in_doubt {
            for _ in 0..3 {
                if read(&mut client, list, history).await?.is_some() {
                    break;
                }
                client.disconnect();
            }
        }
    }
    Ok(())
}

/// Reads and records one list.
async fn read(
    client: &mut Client,
    list: List,
    history: &RefCell<History>,
) -> Checked<Option<Step>> {
    let step = Step::Read(list, Vec::new());
    let call = client.call(command(&step)).await?;
    let mut history = history.borrow_mut();
    Ok(history.record(vec![step], &call)?.map(|index| history.txns[index].steps[0].clone()))
}

/// Reads a list under `WATCH`, and appends to a list. If `EXEC` succeeds, the read is part of the
/// transaction.
async fn append_if_unchanged(
    client: &mut Client,
    lists: &[List],
    history: &RefCell<History>,
) -> Checked {
    let (watched, target) = (client.rng.pick(lists), client.rng.pick(lists));
    if client.query(format!("WATCH {}", key(watched))).await?.is_some()
        && let Some(observed) = read(client, watched, history).await?
    {
        let append = Step::Append(target, tick());
        let call = client.call(Request::transaction([command(&append)])).await?;
        if call.reply() != Some(&Value::Nil) {
            let mut history = history.borrow_mut();
            if let Some(index) = history.record(vec![append], &call)? {
                history.txns[index].steps.insert(0, observed);
            }
        }
        if call.reply().is_some() {
            return Ok(());
        }
    }
    // The watch must not apply to the next transaction.
    client.disconnect();
    Ok(())
}

fn random_steps(lists: &[List], rng: &mut SeededRng) -> Vec<Step> {
    let append = |list| Step::Append(list, tick());
    let read = |list| Step::Read(list, Vec::new());
    let count = 2 + rng.below(2);
    let some = rng.sample(lists, count);
    match rng.below(10) {
        0..3 => vec![append(some[0])],
        3 => vec![read(some[0])],
        4 => some.into_iter().map(append).collect(),
        5..7 => some.iter().map(|at| if rng.one_in(2) { append(*at) } else { read(*at) }).collect(),
        7 => vec![read(some[0]), append(some[0]), append(some[1]), append(some[0]), read(some[0])],
        _ => some.into_iter().map(read).collect(),
    }
}

/// Returns a list's key. Some neighbours share a hash tag, and therefore a partition.
fn key(list: List) -> String {
    if list % 6 < 3 { format!("{{a{}}}{list}", list / 6) } else { format!("a{list}") }
}

fn is_string(list: List) -> bool {
    list % 2 == 1
}

fn command(step: &Step) -> Request {
    Request::new(match *step {
        Step::Append(list, id) if is_string(list) => format!("APPEND {} {id:0DIGITS$},", key(list)),
        Step::Append(list, id) => format!("RPUSH {} {id}", key(list)),
        Step::Read(list, _) if is_string(list) => format!("GET {}", key(list)),
        Step::Read(list, _) => format!("LRANGE {} 0 -1", key(list)),
    })
}

fn request(steps: &[Step], rng: &mut SeededRng) -> Request {
    let string_read = |step: &Step| match *step {
        Step::Read(list, _) if is_string(list) => Some(key(list)),
        _ => None,
    };
    match (steps, steps.iter().map(string_read).collect::<Option<Vec<String>>>()) {
        ([step], _) if !rng.one_in(4) => command(step),
        (_, Some(keys)) => Request::new(format!("MGET {}", keys.join(" "))),
        _ => Request::atomic(steps.iter().map(command), rng),
    }
}

fn appended(steps: &[Step]) -> impl Iterator<Item = (List, u64)> {
    steps.iter().filter_map(|step| match *step {
        Step::Append(list, value) => Some((list, value)),
        Step::Read(..) => None,
    })
}

impl History {
    fn first_list(&self) -> List {
        self.txns.len() / TXNS_PER_LIST
    }

    /// Records a transaction. Returns its index if it was acknowledged.
    fn record(&mut self, mut steps: Vec<Step>, call: &Call) -> Checked<Option<usize>> {
        let index = self.txns.len();
        match &call.outcome {
            Outcome::Refused => return Ok(None),
            Outcome::Lost => {}
            Outcome::Unknown => self.unknown.push((index, call.returned)),
            Outcome::Answered(reply) => self.fill(&mut steps, reply)?,
        }
        let returned = call.reply().map(|_| call.returned);
        self.txns.push(Txn { steps, called: call.called, returned });
        Ok(returned.map(|_| index))
    }

    /// Stores the values and lengths that a transaction returned.
    fn fill(&mut self, steps: &mut [Step], reply: &Value) -> Checked {
        // A plain `LRANGE` returns an array too, but never an array of arrays.
        let is_plain = match (&*steps, reply) {
            ([Step::Read(list, _)], Value::Array(all)) if !is_string(*list) => {
                !matches!(all[..], [Value::Array(_)])
            }
            _ => !matches!(reply, Value::Array(_)),
        };
        let replies = if is_plain { std::slice::from_ref(reply) } else { elements(reply) };
        let is_valid = replies.len() == steps.len() && !replies.iter().any(Value::is_error);
        ensure!(is_valid, "valid reply", "{steps:?} returned {}", show(reply));
        for (step, reply) in steps.iter_mut().zip(replies) {
            match step {
                Step::Append(list, value) => {
                    let width = if is_string(*list) { DIGITS + 1 } else { 1 };
                    self.lengths.insert(*value, number(reply)? as usize / width);
                }
                Step::Read(list, values) if is_string(*list) => {
                    let text = text(reply);
                    let parts = text.split_terminator(',').map(|part| Value::Simple(part.into()));
                    *values = ids(&Value::Array(parts.collect()))?;
                }
                Step::Read(_, values) => *values = ids(reply)?,
            }
        }
        Ok(())
    }

    /// Checks a history that ends with a read of all lists.
    fn check(&self) -> Checked {
        let property = "strict serialisability";
        check_history(&self.txns).map_err(|detail| Violation { property, detail })?;
        let mut lengths = BTreeMap::new();
        for step in self.txns.last().iter().flat_map(|txn| &txn.steps) {
            if let Step::Read(_, values) = step {
                lengths.extend(values.iter().copied().zip(1..));
            }
        }
        for (value, length) in &self.lengths {
            let actual = lengths.get(value);
            ensure!(actual == Some(length), property, "{value} is at {actual:?}, not at {length}");
        }
        // Returns whether `later` used a list before the append of `earlier` to that list.
        let misses = |later: &Txn, earlier: &Txn| {
            appended(&earlier.steps).any(|(list, value)| {
                let Some(&length) = lengths.get(&value) else { return false };
                later.steps.iter().any(|step| match step {
                    Step::Read(other, values) => *other == list && values.len() < length,
                    Step::Append(other, value) => *other == list && lengths[value] < length,
                })
            })
        };
        for (index, at) in &self.unknown {
            let unknown = &self.txns[*index];
            for later in self.txns.iter().filter(|txn| txn.called > *at && txn.returned.is_some()) {
                let property = "a read after -UNKNOWN is final";
                ensure!(!misses(later, unknown), property, "{unknown:?} applied after {later:?}");
            }
        }
        for (earlier, later) in &self.pipelined {
            let (earlier, later) = (&self.txns[*earlier], &self.txns[*later]);
            ensure!(!misses(later, earlier), "pipeline order", "{later:?} overtook {earlier:?}");
        }
        Ok(())
    }
}

#[test]
fn late_and_reordered_writes_are_detected() {
    let txn = |step, called, returned| Txn { steps: vec![step], called, returned };
    let violated = |history: History| history.check().err().map(|violation| violation.property);
    let txns = |returned| {
        vec![
            txn(Step::Append(0, 7), 1, returned),
            txn(Step::Read(0, vec![]), 3, Some(4)),
            txn(Step::Read(0, vec![7]), 8, Some(9)),
        ]
    };
    assert_eq!(violated(History { txns: txns(None), ..History::default() }), None);
    let late = History { txns: txns(None), unknown: vec![(0, 2)], ..History::default() };
    assert_eq!(violated(late), Some("a read after -UNKNOWN is final"));
    let reordered = History { txns: txns(Some(5)), pipelined: vec![(0, 1)], ..History::default() };
    assert_eq!(violated(reordered), Some("pipeline order"));
    let misplaced = History { txns: txns(Some(5)), lengths: [(7, 2)].into(), ..History::default() };
    assert_eq!(violated(misplaced), Some("strict serialisability"));
}

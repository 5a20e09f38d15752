//! Detects dependency cycles in list-append histories, as Elle does (Kingsbury and Alvaro, *Elle:
//! Inferring Isolation Anomalies from Experimental Observations*, 2020).
//!
//! Each read of an append-only list reveals the order of all earlier writes to that list. This
//! order gives four kinds of edge from a transaction A to a transaction B:
//!
//! - ww: A appended a value and B appended the next one.
//! - wr: A appended a value that B read.
//! - rw: A read the list before B's append.
//! - rt: A returned before B was called.
//!
//! Strict serialisability forbids any cycle of these edges. The search is linear in the size of the
//! history, so histories can be long and transactions can span any keys.

use quorate_testkit::rng::SeededRng;
use std::collections::{BTreeMap, BTreeSet};

/// The index of a list.
pub type List = usize;

/// One step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// An append of a value that is unique within the history.
    Append(List, u64),
    /// A read of a list, with the returned values if the transaction got a reply.
    Read(List, Vec<u64>),
}

/// A transaction or single command, as observed by its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Txn {
    pub steps: Vec<Step>,
    pub called: u64,
    /// The logical time of the reply. If `None`, the reads are meaningless and the appends may or
    /// may not have taken effect.
    pub returned: Option<u64>,
}

/// Checks a history for strict serialisability. Returns the number of graph edges, or a description
/// of the anomaly.
pub fn check_history(history: &[Txn]) -> Result<usize, String> {
    let appenders = appenders(history)?;
    let orders = orders(history, &appenders)?;
    check_atomic_reads(history, &appenders)?;
    check_no_lost_appends(history, &orders)?;
    let graph = Graph::build(history, &appenders, &orders);
    match graph.cycle() {
        None => Ok(graph.edges.iter().map(Vec::len).sum()),
        Some(cycle) => Err(format!("a cycle:\n{}", graph.format_cycle(history, &cycle))),
    }
}

/// Maps each list and value to the transaction that appended the value.
fn appenders(history: &[Txn]) -> Result<BTreeMap<(List, u64), usize>, String> {
    let mut appenders = BTreeMap::new();
    for (index, txn) in history.iter().enumerate() {
        for step in &txn.steps {
            if let Step::Append(list, value) = step
                && appenders.insert((*list, *value), index).is_some()
            {
                return Err(format!("invalid history: value {value} is appended twice"));
            }
        }
    }
    Ok(appenders)
}

/// Returns the reads of all transactions that got a reply.
fn reads(history: &[Txn]) -> impl Iterator<Item = (usize, List, &[u64])> {
    let answered = history.iter().enumerate().filter(|(_, txn)| txn.returned.is_some());
    answered.flat_map(|(index, txn)| {
        txn.steps.iter().filter_map(move |step| match step {
            Step::Read(list, values) => Some((index, *list, values.as_slice())),
            Step::Append(..) => None,
        })
    })
}

/// Returns the order of each list's values, taken from its longest read. Every other read must be a
/// prefix of that read.
fn orders(
    history: &[Txn],
    appenders: &BTreeMap<(List, u64), usize>,
) -> Result<BTreeMap<List, Vec<u64>>, String> {
    let mut orders: BTreeMap<List, Vec<u64>> = BTreeMap::new();
    for (_, list, values) in reads(history) {
        let longest = orders.entry(list).or_default();
        let shared = longest.len().min(values.len());
        if longest[..shared] != values[..shared] {
            return Err(format!("list {list} was read as {longest:?} and as {values:?}"));
        }
        if values.len() > longest.len() {
            *longest = values.to_vec();
        }
    }
    for (list, values) in &orders {
        let mut once = BTreeSet::new();
        for value in values {
            if !appenders.contains_key(&(*list, *value)) {
                return Err(format!("list {list} holds {value}, which was rejected or never sent"));
            }
            if !once.insert(value) {
                return Err(format!("list {list} holds {value} twice"));
            }
        }
    }
    Ok(orders)
}

/// Checks that no transaction reads between another transaction's appends to one list, and that
/// each transaction reads its own appends.
fn check_atomic_reads(
    history: &[Txn],
    appenders: &BTreeMap<(List, u64), usize>,
) -> Result<(), String> {
    for (index, list, values) in reads(history) {
        let Some(last) = values.last() else { continue };
        let appender = appenders[&(list, *last)];
        let mut of_appender = history[appender].steps.iter().filter_map(|step| match step {
            Step::Append(to, value) if *to == list => Some(*value),
            _ => None,
        });
        let final_value = of_appender.next_back().expect("the writer appended the last value read");
        if appender != index && final_value != *last {
            return Err(format!(
                "{:?} reads into the middle of {:?}",
                history[index], history[appender]
            ));
        }
    }
    for txn in history.iter().filter(|txn| txn.returned.is_some()) {
        let mut own: BTreeMap<List, Vec<u64>> = BTreeMap::new();
        for step in &txn.steps {
            match step {
                Step::Append(list, value) => own.entry(*list).or_default().push(*value),
                Step::Read(list, values) => {
                    let own = own.get(list).map_or(&[][..], Vec::as_slice);
                    if !values.ends_with(own) {
                        return Err(format!("{txn:?} does not read what it appended"));
                    }
                }
            }
        }
    }
    Ok(())
}

/// Checks that no acknowledged append is lost and no transaction is partially applied. The history
/// must end with a read of every list.
fn check_no_lost_appends(history: &[Txn], orders: &BTreeMap<List, Vec<u64>>) -> Result<(), String> {
    let there: BTreeSet<(List, u64)> = orders
        .iter()
        .flat_map(|(list, values)| values.iter().map(|value| (*list, *value)))
        .collect();
    for txn in history {
        let appends = txn.steps.iter().filter_map(|step| match step {
            Step::Append(list, value) => Some((*list, *value)),
            Step::Read(..) => None,
        });
        let (found, missing): (Vec<_>, Vec<_>) = appends.partition(|append| there.contains(append));
        if !missing.is_empty() && (txn.returned.is_some() || !found.is_empty()) {
            return Err(format!("{txn:?} was acknowledged or seen, but lost {missing:?}"));
        }
    }
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EdgeKind {
    /// The source appended the value that precedes the target's value.
    Ww,
    /// The source appended a value that the target read.
    Wr,
    /// The source read the list before the target's append.
    Rw,
    /// The source returned before the target was called.
    Rt,
}

/// The dependency graph. Its nodes are the transactions, by index, followed by one time node per
/// return.
///
/// A transaction points to the time node of its return, and each time node points to the next. The
/// last time node before a call points to the called transaction. The number of real-time edges is
/// therefore linear rather than quadratic.
struct Graph {
    edges: Vec<Vec<(usize, EdgeKind)>>,
}

impl Graph {
    fn build(
        history: &[Txn],
        appenders: &BTreeMap<(List, u64), usize>,
        orders: &BTreeMap<List, Vec<u64>>,
    ) -> Graph {
        let mut returns: Vec<(u64, usize)> = history
            .iter()
            .enumerate()
            .filter_map(|(index, txn)| Some((txn.returned?, index)))
            .collect();
        returns.sort_unstable();
        let mut graph = Graph { edges: vec![Vec::new(); history.len() + returns.len()] };
        for (moment, (_, index)) in returns.iter().enumerate() {
            graph.add(*index, history.len() + moment, EdgeKind::Rt);
            if moment > 0 {
                graph.add(history.len() + moment - 1, history.len() + moment, EdgeKind::Rt);
            }
        }
        for (index, txn) in history.iter().enumerate() {
            let before = returns.partition_point(|(time, _)| *time < txn.called);
            if before > 0 {
                graph.add(history.len() + before - 1, index, EdgeKind::Rt);
            }
        }
        for (list, values) in orders {
            for pair in values.windows(2) {
                graph.add(appenders[&(*list, pair[0])], appenders[&(*list, pair[1])], EdgeKind::Ww);
            }
        }
        for (reader, list, values) in reads(history) {
            if let Some(last) = values.last() {
                graph.add(appenders[&(list, *last)], reader, EdgeKind::Wr);
            }
            if let Some(next) = orders[&list].get(values.len()) {
                graph.add(reader, appenders[&(list, *next)], EdgeKind::Rw);
            }
        }
        graph
    }

    fn add(&mut self, from: usize, to: usize, reason: EdgeKind) {
        if from != to {
            self.edges[from].push((to, reason));
        }
    }

    /// Returns a cycle, if one exists, using depth-first search.
    fn cycle(&self) -> Option<Vec<usize>> {
        let (mut entered, mut left) =
            (vec![false; self.edges.len()], vec![false; self.edges.len()]);
        for start in 0..self.edges.len() {
            if entered[start] {
                continue;
            }
            entered[start] = true;
            // The nodes on the current path, each with the index of its next edge to visit.
            let mut path = vec![(start, 0)];
            while let Some((node, edge)) = path.last_mut() {
                let node = *node;
                let Some((to, _)) = self.edges[node].get(*edge).copied() else {
                    left[node] = true;
                    path.pop();
                    continue;
                };
                *edge += 1;
                if !entered[to] {
                    entered[to] = true;
                    path.push((to, 0));
                } else if !left[to] {
                    let nodes = path.iter().map(|(node, _)| *node);
                    return Some(self.shortest(nodes.skip_while(|node| *node != to).collect()));
                }
            }
        }
        None
    }

    /// Returns the shortest cycle through any node of `cycle`, to keep the report readable.
    fn shortest(&self, cycle: Vec<usize>) -> Vec<usize> {
        let mut best = cycle.clone();
        for start in cycle {
            let mut came_from: BTreeMap<usize, usize> = BTreeMap::new();
            let mut queue = std::collections::VecDeque::from([start]);
            'search: while let Some(node) = queue.pop_front() {
                for (to, _) in &self.edges[node] {
                    if *to == start {
                        let mut found = vec![node];
                        while *found.last().expect("the transaction is in the graph") != start {
                            found.push(
                                came_from[found.last().expect("the transaction is in the graph")],
                            );
                        }
                        found.reverse();
                        if found.len() < best.len() {
                            best = found;
                        }
                        break 'search;
                    }
                    if *to != start && !came_from.contains_key(to) {
                        came_from.insert(*to, node);
                        queue.push_back(*to);
                    }
                }
            }
        }
        best
    }

    fn format_cycle(&self, history: &[Txn], cycle: &[usize]) -> String {
        let lines = (0..cycle.len()).filter_map(|at| {
            let (from, to) = (cycle[at], cycle[(at + 1) % cycle.len()]);
            let (_, reason) = self.edges[from].iter().find(|(other, _)| *other == to)?;
            let txn = history.get(from)?;
            Some(format!("  {txn:?}\n    before, by {reason:?},"))
        });
        lines.collect::<Vec<_>>().join("\n")
    }
}

/// Generates a valid history by running transactions serially, with call and return times around
/// each execution.
fn serial_history(rng: &mut SeededRng) -> Vec<Txn> {
    const LISTS: usize = 3;
    let mut lists: BTreeMap<List, Vec<u64>> = BTreeMap::new();
    let mut history = Vec::new();
    for n in 1..=30u64 {
        let mut steps = Vec::new();
        for part in 0..1 + rng.below(3) as u64 {
            let list = rng.below(LISTS);
            if rng.one_in(2) {
                lists.entry(list).or_default().push(n * 10 + part);
                steps.push(Step::Append(list, n * 10 + part));
            } else {
                steps.push(Step::Read(list, lists.get(&list).cloned().unwrap_or_default()));
            }
        }
        let at = n * 100;
        let called = at - rng.below(180).min(at as usize - 1) as u64;
        let returned = (!rng.one_in(10)).then(|| at + rng.below(180) as u64);
        history.push(Txn { steps, called, returned });
    }
    let steps = (0..LISTS)
        .map(|list| Step::Read(list, lists.get(&list).cloned().unwrap_or_default()))
        .collect();
    history.push(Txn { steps, called: 10_000, returned: Some(10_001) });
    history
}

#[test]
fn valid_histories_pass_and_most_corrupted_ones_fail() {
    let mut found = 0;
    const SEEDS: u64 = 1_000;
    for seed in 0..SEEDS {
        let mut rng = SeededRng::new(seed);
        let mut history = serial_history(&mut rng);
        check_history(&history).unwrap_or_else(|reason| panic!("seed {seed}: {reason}"));
        // Make one read stale by dropping its newest values.
        let reads: Vec<(usize, usize)> = (0..history.len() - 1)
            .filter(|at| history[*at].returned.is_some())
            .flat_map(|at| (0..history[at].steps.len()).map(move |step| (at, step)))
            .filter(|(at, step)| {
                matches!(&history[*at].steps[*step], Step::Read(_, values) if values.len() > 1)
            })
            .collect();
        if let Some((at, step)) = (!reads.is_empty()).then(|| rng.pick(&reads)) {
            let Step::Read(_, values) = &mut history[at].steps[step] else { unreachable!() };
            values.truncate(values.len() / 2);
            found += u64::from(check_history(&history).is_err());
        }
    }
    println!("{found} of {SEEDS} changed histories are impossible");
    assert!(found > SEEDS * 8 / 10, "{found} of {SEEDS}");
}

/// Builds a history in which the transactions are called in the given order and all overlap.
fn concurrent(all: &[&[Step]]) -> Vec<Txn> {
    let count = all.len() as u64;
    let txns = (1..).zip(all);
    txns.map(|(n, steps)| Txn { steps: steps.to_vec(), called: n, returned: Some(count + n) })
        .collect()
}

/// Appends the final read of all lists and checks the history.
fn check_with_final_read(mut history: Vec<Txn>, lists: &[&[u64]]) -> Result<usize, String> {
    let steps = lists.iter().enumerate().map(|(list, values)| Step::Read(list, values.to_vec()));
    history.push(Txn { steps: steps.collect(), called: 1_000, returned: Some(1_001) });
    check_history(&history)
}

#[test]
fn standard_anomalies_are_detected() {
    use Step::{Append as A, Read as R};
    let anomaly = |result: Result<usize, String>| result.expect_err("the history is rejected");

    // Dirty write: the appends of two transactions interleave.
    let g0 = concurrent(&[&[A(0, 1), A(1, 1)], &[A(0, 2), A(1, 2)]]);
    assert!(anomaly(check_with_final_read(g0.clone(), &[&[1, 2], &[2, 1]])).contains("Ww"));
    assert!(check_with_final_read(g0, &[&[1, 2], &[1, 2]]).is_ok());

    // Circular information flow: each transaction reads the other's append.
    let g1c = concurrent(&[&[A(0, 1), R(1, vec![1])], &[A(1, 1), R(0, vec![1])]]);
    assert!(anomaly(check_with_final_read(g1c, &[&[1], &[1]])).contains("Wr"));

    // Read skew: a reader sees only one of a transaction's two appends.
    let skew = concurrent(&[&[A(0, 1), A(1, 1)], &[R(0, vec![1]), R(1, vec![])]]);
    assert!(anomaly(check_with_final_read(skew, &[&[1], &[1]])).contains("Rw"));

    // Write skew: neither transaction sees the other's append.
    let g2 = concurrent(&[&[R(0, vec![]), A(1, 1)], &[R(1, vec![]), A(0, 1)]]);
    assert!(anomaly(check_with_final_read(g2, &[&[1], &[1]])).contains("Rw"));

    // Stale read: serialisable, but not in real-time order.
    let mut stale = concurrent(&[&[A(0, 1)], &[R(0, vec![])]]);
    assert!(check_with_final_read(stale.clone(), &[&[1]]).is_ok());
    (stale[1].called, stale[1].returned) = (10, Some(11));
    assert!(anomaly(check_with_final_read(stale, &[&[1]])).contains("Rt"));

    // Intermediate read: a reader sees only the first of two appends to one list.
    let half = concurrent(&[&[A(0, 1), A(0, 2)], &[R(0, vec![1])]]);
    assert!(anomaly(check_with_final_read(half, &[&[1, 2]])).contains("middle"));

    // A lost append, diverging reads, a duplicated value and a value that was never appended.
    assert!(
        anomaly(check_with_final_read(concurrent(&[&[A(0, 1)], &[A(0, 2)]]), &[&[2]]))
            .contains("lost")
    );
    let fork = concurrent(&[&[A(0, 1)], &[A(0, 2)], &[R(0, vec![2])]]);
    assert!(anomaly(check_with_final_read(fork, &[&[1, 2]])).contains("was read as"));
    assert!(
        anomaly(check_with_final_read(concurrent(&[&[A(0, 1)]]), &[&[1, 1]])).contains("twice")
    );
    assert!(
        anomaly(check_with_final_read(concurrent(&[&[A(0, 1)]]), &[&[1, 2]]))
            .contains("never sent")
    );

    // A transaction must read its own appends.
    let own = concurrent(&[&[A(0, 1), R(0, vec![])]]);
    assert!(anomaly(check_with_final_read(own, &[&[1]])).contains("does not read"));

    // A transaction with an unknown outcome may apply fully or not at all, but not partially.
    let mut unknown = concurrent(&[&[A(0, 1), A(1, 1)]]);
    unknown[0].returned = None;
    assert!(check_with_final_read(unknown.clone(), &[&[1], &[1]]).is_ok());
    assert!(check_with_final_read(unknown.clone(), &[&[], &[]]).is_ok());
    assert!(anomaly(check_with_final_read(unknown, &[&[1], &[]])).contains("lost"));
}

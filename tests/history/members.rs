//! The set and sorted-set workload. Each client modifies only its own members, so it can predict
//! the result of every read.

use crate::collections::Worker;
use crate::queues::texts;
use crate::recorder::Outcome;
use redis::Value;
use std::collections::BTreeMap;

/// The maximum number of members that one client adds.
const MEMBERS_MAX: usize = 500;

/// The state that one client expects.
#[derive(Debug, Default)]
pub struct MemberLog {
    /// The possible locations of each member: a set's index, or `None` for no set.
    places: BTreeMap<String, Vec<Option<usize>>>,
    /// The lower and upper bound of the client's score in each sorted set.
    scores: Vec<(i64, i64)>,
    member: String,
}

/// Adds and moves members and increments scores until stopped.
pub fn work(mut worker: Worker<'_>, sets: &[String], sorted: &[String]) -> MemberLog {
    let member = worker.unique_value();
    let mut notes = MemberLog { member, scores: vec![(0, 0); 3], ..MemberLog::default() };
    while worker.is_running() {
        if worker.rng.one_in(2) {
            run_set_op(&mut worker, sets, &mut notes);
        } else {
            run_score_op(&mut worker, sorted, &mut notes);
        }
    }
    notes
}

/// Adds a new member, or checks, moves or removes a member whose location is known.
fn run_set_op(worker: &mut Worker<'_>, sets: &[String], notes: &mut MemberLog) {
    let at = worker.rng.below(sets.len());
    let sure: Vec<String> = notes
        .places
        .iter()
        .filter(|(_, places)| places.len() == 1)
        .map(|(member, _)| member.clone())
        .collect();
    if notes.places.len() < MEMBERS_MAX && worker.rng.one_in(3) || sure.is_empty() {
        let member = worker.unique_value();
        let line = format!("SADD {} {member}", sets[at]);
        let places = match worker.request(&line) {
            Outcome::Answered(Value::Int(1)) => vec![Some(at)],
            Outcome::Answered(other) => panic!("{line} was answered with {other:?}"),
            Outcome::Unknown => vec![Some(at), None],
            Outcome::Refused => vec![None],
        };
        notes.places.insert(member, places);
        return;
    }
    let member = worker.rng.pick(&sure);
    let is = notes.places[&member][0];
    let (line, expected, then) = match (is, worker.rng.below(6)) {
        (Some(from), 0..3) if from != at => {
            (format!("SMOVE {} {} {member}", sets[from], sets[at]), true, Some(at))
        }
        (Some(from), 3) => (format!("SREM {} {member}", sets[from]), true, None),
        _ => (format!("SISMEMBER {} {member}", sets[at]), is == Some(at), is),
    };
    let places = match worker.request(&line) {
        Outcome::Answered(Value::Int(answer)) if answer == i64::from(expected) => vec![then],
        Outcome::Answered(other) => panic!("{line} was answered with {other:?}"),
        // The request may still take effect later, so the client never uses this member again.
        Outcome::Unknown if then != is => vec![is, then],
        Outcome::Refused | Outcome::Unknown => vec![is],
    };
    notes.places.insert(member, places);
}

/// Increments or reads the client's score in a random sorted set.
fn run_score_op(worker: &mut Worker<'_>, sorted: &[String], notes: &mut MemberLog) {
    let at = worker.rng.below(sorted.len());
    let (key, member) = (&sorted[at], &notes.member);
    let (least, most) = &mut notes.scores[at];
    let adds = worker.rng.one_in(2);
    let line =
        if adds { format!("ZINCRBY {key} 1 {member}") } else { format!("ZSCORE {key} {member}") };
    match worker.request(&line) {
        Outcome::Answered(reply) => {
            let score = texts(&reply).first().map_or(0, |score| score.parse().expect("a score"));
            *least += i64::from(adds);
            *most += i64::from(adds);
            assert!((*least..=*most).contains(&score), "{line}: {score}, not {least} to {most}");
            *least = score;
        }
        Outcome::Unknown if adds => *most += 1,
        Outcome::Refused | Outcome::Unknown => {}
    }
}

/// Checks the clients' expected state against the stored sets and scores.
pub fn check(client: &mut Worker<'_>, sets: &[String], sorted: &[String], notes: &[MemberLog]) {
    if notes.iter().any(|notes| !notes.places.is_empty()) {
        let mut found: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for (at, set) in sets.iter().enumerate() {
            let members = texts(&client.request_with_retry(&format!("SMEMBERS {set}")));
            assert_eq!(
                client.request_with_retry(&format!("SCARD {set}")),
                Value::Int(members.len() as i64)
            );
            members.into_iter().for_each(|member| found.entry(member).or_default().push(at));
        }
        for (member, places) in notes.iter().flat_map(|notes| &notes.places) {
            let fits = match found.remove(member).as_deref() {
                None => places.contains(&None),
                Some([at]) => places.contains(&Some(*at)),
                Some(_) => false,
            };
            assert!(fits, "{member} is not where it must be: {places:?}");
        }
        assert!(found.is_empty(), "never added: {found:?}");
    }
    for notes in notes {
        for (key, (least, most)) in sorted.iter().zip(&notes.scores) {
            if *most > 0 {
                let score =
                    texts(&client.request_with_retry(&format!("ZSCORE {key} {}", notes.member)));
                let score = score.first().map_or(0, |score| score.parse().expect("a score"));
                assert!((*least..=*most).contains(&score), "{key}: {score}, not {least} to {most}");
            }
        }
    }
    println!("members: {}", notes.iter().map(|notes| notes.places.len()).sum::<usize>());
}

//! Pairs of keys that one transaction gives the same TTL, and reads around their expiry.

use crate::client::{Checked, Client, Request, elements, ensure, tick};
use crate::faults::FaultKind;
use crate::plan::Plan;
use crate::run::Context;
use futures::future::try_join_all;
use quorate_resp::Value;
use std::cell::RefCell;
use std::time::Duration;
use tokio::time::Instant;

/// The error that a TTL may have, in addition to 10% of its length.
const TOLERANCE: Duration = Duration::from_millis(100);

/// A pair whose write was acknowledged.
#[derive(Debug)]
struct Pair {
    id: u64,
    /// The earliest and the latest time at which the pair may expire, if the clocks are accurate.
    expires: Option<(Instant, Instant)>,
    /// The logical time at which a read first found each key expired.
    expired: [Option<u64>; 2],
}

/// A read of a pair.
struct Read {
    called: (u64, Instant),
    returned: (u64, Instant),
    exists: [bool; 2],
}

pub async fn run(context: &Context) -> Checked {
    let are_clocks_accurate = are_clocks_accurate(&context.plan);
    let pairs = RefCell::new(Vec::new());
    let clients = Client::mixed(context, "expiry", 4).map(async |mut client| {
        while client.proceed().await? {
            let count = pairs.borrow().len();
            if count == 0 || client.rng.one_in(5) {
                let pair = write(&mut client, are_clocks_accurate).await?;
                pairs.borrow_mut().extend(pair);
                continue;
            }
            let at = count - 1 - client.rng.below(count.min(8));
            let id = pairs.borrow()[at].id;
            let sent = Instant::now();
            let call = client.call(Request::new(format!("MGET x{id}a x{id}b"))).await?;
            if let Some([a, b]) = call.reply().map(elements) {
                pairs.borrow_mut()[at].check(&Read {
                    called: (call.called, sent),
                    returned: (call.returned, Instant::now()),
                    exists: [*a != Value::Nil, *b != Value::Nil],
                })?;
            }
        }
        Ok(())
    });
    try_join_all(clients).await.map(drop)
}

/// Returns whether the clocks of all partitions stay close to the true time. A suspension can stop
/// a monotonic clock, and a new leader's clock lags if its predecessor's last messages were late.
fn are_clocks_accurate(plan: &Plan) -> bool {
    let has_any = |kinds: &[FaultKind]| kinds.iter().any(|kind| plan.has_fault(*kind));
    let delays_messages = has_any(&[FaultKind::Pause, FaultKind::Stall, FaultKind::Partition]);
    let has_wrong_clock = has_any(&[FaultKind::ClockJump, FaultKind::Suspend]);
    !(plan.timing.has_skew || has_wrong_clock || delays_messages && plan.shape.replicas > 1)
}

async fn write(client: &mut Client, are_clocks_accurate: bool) -> Checked<Option<Pair>> {
    let (id, longest) = (tick(), client.rng.pick(&[40, 1_000, 5_000]));
    let ttl = Duration::from_millis(1 + client.rng.below(longest) as u64);
    let writes = ["a", "b"].map(|key| format!("SET x{id}{key} 1 PX {}", ttl.as_millis()));
    let request = Request::atomic(writes.map(Request::new), &mut client.rng);
    let sent = Instant::now();
    let call = client.call(request).await?;
    let earliest = sent + (ttl * 9 / 10).saturating_sub(TOLERANCE);
    let latest = Instant::now() + ttl * 10 / 9 + TOLERANCE;
    let expires = are_clocks_accurate.then_some((earliest, latest));
    Ok(call.reply().map(|_| Pair { id, expires, expired: [None; 2] }))
}

impl Pair {
    fn check(&mut self, read: &Read) -> Checked {
        let id = self.id;
        for (exists, expired) in read.exists.into_iter().zip(&mut self.expired) {
            let was_expired = expired.is_some_and(|at| at < read.called.0);
            ensure!(!(exists && was_expired), "expired keys stay expired", "pair x{id} is back");
            if !exists {
                expired.get_or_insert(read.returned.0);
            }
        }
        let Some((earliest, latest)) = self.expires else { return Ok(()) };
        let [exists, other] = read.exists;
        ensure!(exists == other, "keys expire together", "one key of x{id} has expired");
        let (early, late) = (earliest - read.returned.1, read.called.1 - latest);
        ensure!(exists || early.is_zero(), "accurate TTL", "x{id} expired {early:?} early");
        ensure!(!exists || late.is_zero(), "accurate TTL", "x{id} exists {late:?} too long");
        Ok(())
    }
}

#[test]
fn wrong_expiry_is_detected() {
    let start = Instant::now();
    let time = |second| (second, start + Duration::from_secs(second));
    let violated = |reads: &[(u64, [bool; 2])]| {
        let mut pair = Pair { id: 1, expires: Some((time(2).1, time(5).1)), expired: [None; 2] };
        let mut reads =
            reads.iter().map(|&(at, exists)| Read { called: time(at), returned: time(at), exists });
        reads.try_for_each(|read| pair.check(&read)).err().map(|violation| violation.property)
    };
    let (both, neither) = ([true; 2], [false; 2]);
    assert_eq!(violated(&[(1, both), (3, both), (4, neither)]), None);
    assert_eq!(violated(&[(3, neither), (4, both)]), Some("expired keys stay expired"));
    assert_eq!(violated(&[(3, [true, false])]), Some("keys expire together"));
    assert_eq!([violated(&[(1, neither)]), violated(&[(6, both)])], [Some("accurate TTL"); 2]);
}

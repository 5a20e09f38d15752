//! Job queues whose consumers block without a timeout.
//!
//! Each consumer waits on shared lists and on a list of its own. The own list reveals a consumer
//! that is stuck, even if other consumers empty the shared lists.

use super::writes::Additions;
use crate::client::{
    Checked, Client, Outcome, Request, elements, eventually, ids, number, show, tick,
};
use crate::run::Context;
use futures::future::try_join_all;
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::time::sleep;

const CONSUMERS: usize = 4;
const SHARED_LISTS: usize = 2;
const LISTS: usize = CONSUMERS + SHARED_LISTS;

#[derive(Default)]
struct Jobs {
    pushed: RefCell<Additions>,
    popped: RefCell<Vec<u64>>,
    /// The jobs of list 0, which no lost reply can take.
    moved: RefCell<Vec<u64>>,
    /// The number of pops without a reply. Each may have removed one job.
    unknown_pops: Cell<usize>,
}

pub async fn run(context: &Context) -> Checked {
    let jobs = Jobs::default();
    let consumers = Client::mixed(context, "consumer", CONSUMERS).enumerate();
    let consumers = try_join_all(consumers.map(|(own, client)| consume(client, own, &jobs)));
    tokio::select! {
        biased;
        result = consumers => result.map(drop),
        result = produce_and_check(context, &jobs) => result,
    }
}

/// Pops jobs until a check fails.
async fn consume(mut client: Client, own: usize, jobs: &Jobs) -> Checked {
    loop {
        let mut lists: Vec<String> =
            (CONSUMERS..LISTS).chain([own]).map(|list| format!("jobs:{list}")).collect();
        lists = client.rng.sample(&lists, lists.len());
        // The first consumer moves its jobs, so it may never lose one.
        let line = match own {
            0 => "BLMOVE jobs:0 jobs:done LEFT RIGHT 0".to_owned(),
            1 => format!("BLMPOP 0 {} {} LEFT", lists.len(), lists.join(" ")),
            _ => format!("BRPOP {} 0", lists.join(" ")),
        };
        match client.call(Request::new(line).blocking(Duration::MAX)).await?.outcome {
            Outcome::Answered(_) if own == 0 => {}
            Outcome::Answered(reply) => {
                let job = elements(&reply).last().unwrap_or(&reply);
                let job = elements(job).last().unwrap_or(job);
                jobs.popped.borrow_mut().push(number(job)?.unsigned_abs());
            }
            outcome => {
                let may_have_popped = own != 0 && outcome != Outcome::Refused;
                jobs.unknown_pops.set(jobs.unknown_pops.get() + usize::from(may_have_popped));
                sleep(Duration::from_millis(300)).await;
            }
        }
    }
}

async fn push(client: &mut Client, list: usize, jobs: &Jobs) -> Checked {
    let ids: Vec<u64> = (0..1 + client.rng.below(2)).map(|_| tick()).collect();
    let arguments: Vec<String> = ids.iter().map(u64::to_string).collect();
    let mut request = Request::new(format!("RPUSH jobs:{list} {}", arguments.join(" ")));
    if client.rng.one_in(3) {
        let count = Request::new("INCR jobs:count");
        request = Request::atomic([request, count], &mut client.rng);
    }
    ids.iter().for_each(|id| jobs.pushed.borrow_mut().begin(*id));
    jobs.moved.borrow_mut().extend(ids.iter().filter(|_| list == 0));
    let call = client.call(request).await?;
    ids.iter().for_each(|id| jobs.pushed.borrow_mut().finish(*id, &call));
    Ok(())
}

async fn produce_and_check(context: &Context, jobs: &Jobs) -> Checked {
    let producers = Client::mixed(context, "producer", 2).map(async |mut client| {
        while client.proceed().await? {
            let list = client.rng.below(LISTS);
            push(&mut client, list, jobs).await?;
        }
        Ok(())
    });
    try_join_all(producers).await?;

    // A push would wake a stuck consumer, so the lists must first drain without one.
    let mut client = Client::new(context, "jobs");
    wait_until_drained(&mut client).await?;
    for list in 0..LISTS {
        push(&mut client, list, jobs).await?;
    }
    wait_until_drained(&mut client).await?;
    // The replies to the last pops may still be in flight.
    eventually("no lost job", async || {
        let mut found = ids(&client.insist(Request::new("LRANGE jobs:done 0 -1")).await?)?;
        found.extend(jobs.popped.borrow().iter());
        let missing = jobs.pushed.borrow().missing(&found, u64::MAX)?;
        let unknown = jobs.unknown_pops.get();
        let has_lost_move = missing.iter().any(|id| jobs.moved.borrow().contains(id));
        Ok(match missing.len() <= unknown && !has_lost_move {
            true => Ok(()),
            false => Err(format!("{unknown} pops without a reply cannot have taken {missing:?}")),
        })
    })
    .await
}

async fn wait_until_drained(client: &mut Client) -> Checked {
    eventually("no client stays blocked on a non-empty key", async || {
        let reads = (0..LISTS).map(|list| Request::new(format!("LLEN jobs:{list}")));
        let lengths = client.insist(Request::transaction(reads)).await?;
        Ok(match ids(&lengths)?.iter().all(|length| *length == 0) {
            true => Ok(()),
            false => Err(format!("the lengths of the lists are {}", show(&lengths))),
        })
    })
    .await
}

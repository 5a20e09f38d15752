//! Publishers and subscribers on all nodes.
//!
//! A message is a unique number. Its publisher first adds that number to a set, in the same
//! pipeline.

use crate::client::{
    Checked, Client, Outcome, Request, elements, ensure, eventually, number, tick,
};
use crate::run::Context;
use futures::future::try_join_all;
use quorate_resp::Value;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const SUBSCRIPTIONS: [&str; 3] = ["SUBSCRIBE news", "PSUBSCRIBE n*s", "SUBSCRIBE news"];

/// The time within which a subscriber reads a message if there is no fault.
const DELIVERY: Duration = Duration::from_secs(2);

/// A message that was sent.
#[derive(Clone, Copy, Debug, Default)]
struct Sent {
    /// The publisher's connection.
    connection: u64,
    is_refused: bool,
    /// Whether the write before the message was acknowledged.
    is_stored: bool,
    /// Whether the message had time to arrive before the first fault.
    must_arrive: bool,
}

#[derive(Default)]
struct History {
    sent: BTreeMap<u64, Sent>,
    /// The messages of each subscriber's connection, by the time of its subscription.
    received: BTreeMap<u64, Vec<u64>>,
    /// The current connection of each subscriber.
    connections: [Option<u64>; SUBSCRIPTIONS.len()],
    /// The messages whose write a subscriber did not find.
    early: Vec<u64>,
}

pub async fn run(context: &Context) -> Checked {
    let history = RefCell::new(History::default());
    let clients = Client::several(context, "subscriber", SUBSCRIPTIONS.len()).enumerate();
    let subscribers = clients.map(|(at, client)| {
        subscribe(client.with("HELLO 3").with(SUBSCRIPTIONS[at]), at, &history)
    });
    tokio::select! {
        biased;
        result = try_join_all(subscribers) => drop(result?),
        result = publish_until_delivered(context, &history) => result?,
    }
    history.borrow().check()
}

async fn publish_until_delivered(context: &Context, history: &RefCell<History>) -> Checked {
    let publishers = Client::several(context, "publisher", 2).map(async |mut client| {
        while client.proceed().await? {
            publish(context, &mut client, history).await?;
        }
        Ok(())
    });
    try_join_all(publishers).await?;
    // The subscriptions that lived through the faults must be known to every node again.
    for node in 1..=context.plan.shape.nodes {
        let mut client = Client::new(context, "publisher").at(node);
        eventually("subscribers receive messages", async || {
            let id = publish(context, &mut client, history).await?;
            tokio::time::sleep(Duration::from_millis(300)).await;
            let history = history.borrow();
            let has = |at: u64| history.received.get(&at).is_some_and(|all| all.contains(&id));
            Ok(match history.connections.iter().position(|at| !at.is_some_and(has)) {
                None => Ok(()),
                Some(at) => Err(format!("subscriber {} misses node {node}'s messages", at + 1)),
            })
        })
        .await?;
    }
    Ok(())
}

/// Publishes a few messages, and returns the last one.
async fn publish(
    context: &Context,
    client: &mut Client,
    history: &RefCell<History>,
) -> Checked<u64> {
    if client.connected().is_none() {
        client.query("PING").await?;
    }
    let Some(connection) = client.connected() else { return Ok(0) };
    let ids: Vec<u64> = (0..1 + client.rng.below(2)).map(|_| tick()).collect();
    let lines = ids.iter().flat_map(|id| [format!("SADD sent {id}"), format!("PUBLISH news {id}")]);
    let calls = client.pipeline(&lines.map(Request::new).collect::<Vec<_>>()).await?;
    for (id, calls) in ids.iter().zip(calls.chunks(2)) {
        let (is_stored, is_refused) =
            (calls[0].reply().is_some(), calls[1].outcome == Outcome::Refused);
        // A drained node disconnects its subscribers.
        let is_calm = context.is_calm_for(DELIVERY)
            && !context.machines().iter().any(|one| one.may_be_drained());
        let must_arrive = context.is_running() && is_calm && !is_refused;
        let sent = Sent { connection, is_refused, is_stored, must_arrive };
        history.borrow_mut().sent.insert(*id, sent);
    }
    Ok(ids[ids.len() - 1])
}

/// Receives messages until a check fails.
async fn subscribe(mut client: Client, at: usize, history: &RefCell<History>) -> Checked {
    let mut connection = 0;
    loop {
        // The request also detects a node that has lost power.
        client.query("PING").await?;
        history.borrow_mut().connections[at] = client.connected();
        connection = client.connected().unwrap_or(connection);
        for _ in 0..20 {
            client.listen(Duration::from_millis(100)).await;
            let mut last = None;
            for push in std::mem::take(&mut client.pushes) {
                let id = number(elements(&push).last().unwrap_or(&push))?.unsigned_abs();
                history.borrow_mut().received.entry(connection).or_default().push(id);
                last = Some(id);
            }
            if client.connected().is_none() {
                break;
            }
            if let Some(id) = last.filter(|_| at == 0)
                && client.query(format!("SISMEMBER sent {id}")).await? == Some(Value::Int(0))
            {
                history.borrow_mut().early.push(id);
            }
        }
    }
}

impl History {
    /// Checks the received messages.
    fn check(&self) -> Checked {
        for (subscribed, ids) in &self.received {
            let (mut latest, mut unique) = (BTreeMap::new(), BTreeSet::new());
            for id in ids {
                ensure!(unique.insert(id), "no message arrives twice", "message {id}");
                let sent = self.sent.get(id).filter(|sent| !sent.is_refused);
                ensure!(sent.is_some(), "no rejected message", "message {id} arrived");
                let earlier = latest.insert(sent.map(|sent| sent.connection), id);
                ensure!(earlier < Some(id), "message order", "{id} arrived after {earlier:?}");
            }
            let mut later = self.sent.range(subscribed..);
            let lost = later.find(|(id, sent)| sent.must_arrive && !unique.contains(id));
            ensure!(lost.is_none(), "no lost message", "{lost:?}");
        }
        let early = self.early.iter().find(|id| self.sent.get(id).is_some_and(|it| it.is_stored));
        ensure!(early.is_none(), "messages follow writes", "{early:?} overtook its write");
        Ok(())
    }
}

#[test]
fn duplicated_reordered_and_lost_messages_are_detected() {
    let violated = |ids: &[u64]| {
        let sent = [1, 2].map(|id| (id, Sent { must_arrive: true, ..Sent::default() })).into();
        let history = History { sent, received: [(0, ids.to_vec())].into(), ..History::default() };
        history.check().err().map(|violation| violation.property)
    };
    assert_eq!(violated(&[1, 2]), None);
    assert_eq!(violated(&[1, 1, 2]), Some("no message arrives twice"));
    assert_eq!(violated(&[2, 1]), Some("message order"));
    assert_eq!(violated(&[2]), Some("no lost message"));
}

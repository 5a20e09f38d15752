//! Tests of delivery, including a seeded simulation in which clients subscribe, send, leave and
//! rejoin while reads are delayed arbitrarily.

use super::*;

const USERS: [&str; 3] = ["ann", "bob", "eve"];

/// A model of a room in the cluster: its messages and changes in the order in which they were
/// stored.
#[derive(Debug, Default)]
struct Stored {
    /// Each entry, with the departing user if the entry is a departure.
    entries: Vec<(Item<u64>, Option<&'static str>)>,
    /// The numbers of deleted messages, keyed by the number of the change that deleted each.
    deleted: BTreeMap<u64, u64>,
    members: BTreeSet<&'static str>,
    end: RoomPosition,
}

impl Stored {
    /// Returns the entries after `at`, with at most `limit` from each stream.
    fn after(&self, at: RoomPosition, limit: usize) -> RoomRead<u64> {
        let all = || self.entries.iter();
        let is_there = |place: RoomPosition| place.log > at.log && !self.is_gone(place.log);
        let messages: Vec<_> = all().filter(|(item, _)| is_there(item.place)).take(limit).collect();
        let changes: Vec<_> =
            all().filter(|(item, _)| item.place.changes > at.changes).take(limit).collect();
        let left = changes.iter().filter_map(|(_, left)| left.map(str::to_owned)).collect();
        let deleted = changes.iter().filter_map(|(item, _)| self.deleted.get(&item.place.changes));
        let members = self.members.iter().map(|member| (*member).to_owned()).collect();
        RoomRead {
            deleted: deleted.copied().collect(),
            left,
            members: (changes.len() == limit).then_some(members),
            more: messages.len() == limit || changes.len() == limit,
            items: messages.into_iter().chain(changes).map(|(item, _)| item.clone()).collect(),
        }
    }

    fn is_gone(&self, number: u64) -> bool {
        self.deleted.values().any(|deleted| *deleted == number)
    }

    fn push(&mut self, is_message: bool, left: Option<&'static str>) {
        let place = match is_message {
            true => RoomPosition { log: self.end.log + 1, changes: 0 },
            false => RoomPosition { log: 0, changes: self.end.changes + 1 },
        };
        self.end.advance(place);
        let frame = self.entries.len() as u64;
        self.entries.push((Item { place, frame }, left));
    }
}

/// A simulated client and the frames that it received.
#[derive(Debug)]
struct Client {
    user: &'static str,
    had: RoomPosition,
    received: Vec<u64>,
    dismissed: bool,
}

fn run(seed: u64) -> Result<(), String> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let room: Rc<str> = "room".into();
    let (mut stored, mut core) = (Stored::default(), Deliveries::<u64>::default());
    let mut clients: BTreeMap<SocketId, Client> = BTreeMap::new();
    let mut effects: Vec<Effect<u64>> = Vec::new();
    // `pending` holds reads that have not been executed. `under_way` holds executed reads whose
    // results have not been returned to the core.
    let mut pending: Vec<Effect<u64>> = Vec::new();
    let mut under_way: Vec<(Effect<u64>, RoomPosition, Option<RoomRead<u64>>)> = Vec::new();
    stored.members.extend(USERS);
    let steps = 400;
    let mut is_notified = false;
    for step in 0.. {
        let is_draining = step >= steps;
        if is_draining && pending.is_empty() && under_way.is_empty() {
            // The system is idle. One final notification must recover everything that lost
            // notifications missed.
            if std::mem::replace(&mut is_notified, true) {
                break;
            }
            core.notify("room", &mut effects);
        }
        let user = USERS[rng.usize(..USERS.len())];
        match rng.u8(..14) {
            0..4 if !is_draining => {
                stored.push(true, None);
                // Drop one notification in four.
                if rng.u8(..4) > 0 {
                    core.notify("room", &mut effects);
                }
            }
            4..6 if !is_draining && !stored.members.remove(user) => {
                stored.members.insert(user);
                stored.push(false, None);
            }
            4..6 if !is_draining => {
                stored.push(false, Some(user));
                core.notify("room", &mut effects);
            }
            6 if !is_draining => {
                let (socket, had) = (step as SocketId, stored.end);
                let had =
                    RoomPosition { log: rng.u64(..=had.log), changes: rng.u64(..=had.changes) };
                core.open(&room, socket, &user.into(), had, &mut effects);
                clients
                    .insert(socket, Client { user, had, received: Vec::new(), dismissed: false });
            }
            7 if !is_draining => {
                let Some(&socket) = clients.keys().nth(rng.usize(..clients.len().max(1))) else {
                    continue;
                };
                core.close_all(socket, &mut effects);
                clients.remove(&socket);
            }
            9 if !is_draining && stored.end.log > 0 => {
                let number = stored.end.log.saturating_sub(rng.u64(..4)).max(1);
                if !stored.is_gone(number) {
                    stored.push(false, None);
                    stored.deleted.insert(stored.end.changes, number);
                    core.notify("room", &mut effects);
                }
            }
            8 => {
                let stale = core.stale(false).into_iter();
                stale.for_each(|(name, _)| core.notify(&name, &mut effects));
            }
            10..12 if !pending.is_empty() => {
                let effect = pending.swap_remove(rng.usize(..pending.len()));
                let reading = match &effect {
                    Effect::Read(_, _, at) => Some(stored.after(*at, 5)),
                    Effect::CatchUp(_, socket, _, at) => {
                        let user = clients.get(socket).map(|client| client.user);
                        let is_member = user.is_some_and(|user| stored.members.contains(user));
                        is_member.then(|| stored.after(*at, 5))
                    }
                    _ => None,
                };
                under_way.push((effect, stored.end, reading));
            }
            _ => {
                let Some(at) = under_way.len().checked_sub(1).map(|last| rng.usize(..=last)) else {
                    continue;
                };
                let (effect, end, reading) = under_way.swap_remove(at);
                match effect {
                    Effect::Begin(name, ticket) => core.begin(&name, ticket, end, &mut effects),
                    Effect::Read(name, ticket, _) => {
                        let reading = reading.filter(|_| rng.u8(..10) > 0);
                        core.read(&name, ticket, reading, &mut effects);
                    }
                    Effect::CatchUp(name, socket, ticket, _) => {
                        core.catch_up(&name, (socket, ticket), reading, &mut effects);
                    }
                    _ => {}
                }
            }
        }
        for effect in std::mem::take(&mut effects) {
            match &effect {
                Effect::Deliver(socket, frame) => {
                    let client = clients
                        .get_mut(socket)
                        .ok_or("a disconnected client received a message")?;
                    client.received.push(*frame);
                }
                Effect::Unsubscribe(_, socket) => {
                    if let Some(client) = clients.get_mut(socket) {
                        client.dismissed = true;
                    }
                }
                _ => pending.push(effect),
            }
        }
    }
    for (socket, client) in &clients {
        let is_message = |frame: &&u64| stored.entries[**frame as usize].0.place.log > 0;
        let messages: Vec<u64> = client.received.iter().filter(is_message).copied().collect();
        if !messages.is_sorted_by(|one, next| one < next) {
            return Err(format!("client {socket} received {messages:?}"));
        }
        if client.dismissed {
            continue;
        }
        // Compute the messages left on the client's screen. A message that arrives after its
        // deletion would stay there.
        let mut seen: BTreeSet<u64> = BTreeSet::new();
        for frame in &client.received {
            let place = stored.entries[*frame as usize].0.place;
            match stored.deleted.get(&place.changes) {
                _ if place.log > 0 => drop(seen.insert(place.log)),
                Some(deleted) => drop(seen.remove(deleted)),
                None => {}
            }
        }
        let wanted =
            (client.had.log + 1..=stored.end.log).filter(|number| !stored.is_gone(*number));
        let wanted: BTreeSet<u64> = wanted.collect();
        if seen != wanted {
            return Err(format!("client {socket} sees {seen:?}, not {wanted:?}"));
        }
    }
    // A former member must not receive anything stored after its departure, however delayed the
    // reads are.
    let outside = |client: &&Client| !stored.members.contains(client.user);
    for client in clients.values().filter(outside) {
        let left = stored.entries.iter().rposition(|(_, left)| *left == Some(client.user));
        let left = left.ok_or("it never left")? as u64;
        if let Some(late) = client.received.iter().find(|frame| **frame > left) {
            return Err(format!("{} left at {left} but received {late}", client.user));
        }
    }
    Ok(())
}

#[test]
fn members_receive_every_message_once_and_in_order() {
    for seed in 0..2_000 {
        run(seed).unwrap_or_else(|wrong| panic!("seed {seed}: {wrong}"));
    }
}

/// The position that one client claims must not affect other clients.
#[test]
fn future_position_does_not_affect_other_clients() {
    let (room, mut effects): (Rc<str>, _) = ("room".into(), Vec::new());
    let mut core = Deliveries::<u64>::default();
    core.open(
        &room,
        1,
        &"eve".into(),
        RoomPosition { log: u64::MAX, changes: u64::MAX },
        &mut effects,
    );
    core.open(&room, 2, &"ann".into(), RoomPosition::default(), &mut effects);
    assert_eq!(effects, [Effect::Begin(room.clone(), 1)]);
    effects.clear();
    core.begin(&room, 1, RoomPosition::default(), &mut effects);
    let of = |items| {
        let (left, deleted) = Default::default();
        Some(RoomRead { items, left, members: None, deleted, more: false })
    };
    core.catch_up(&room, (1, 2), of(vec![]), &mut effects);
    core.catch_up(&room, (2, 3), of(vec![]), &mut effects);
    core.notify("room", &mut effects);
    effects.clear();
    let item = Item { place: RoomPosition { log: 1, changes: 0 }, frame: 7 };
    core.read(&room, 4, of(vec![item]), &mut effects);
    assert_eq!(effects, [Effect::Deliver(2, 7)]);
}

/// A buffered message may have been deleted by the time of the client's catch-up read.
#[test]
fn message_is_not_delivered_after_its_deletion() {
    let (room, mut effects): (Rc<str>, _) = ("room".into(), Vec::new());
    let mut core = Deliveries::<&str>::default();
    let item = |log, changes, frame| Item { place: RoomPosition { log, changes }, frame };
    let of = |items, deleted: &[u64]| {
        let deleted = deleted.iter().copied().collect();
        Some(RoomRead { items, left: BTreeSet::new(), members: None, deleted, more: false })
    };
    core.open(&room, 1, &"ann".into(), RoomPosition::default(), &mut effects);
    core.begin(&room, 1, RoomPosition::default(), &mut effects);
    core.notify("room", &mut effects);
    effects.clear();
    core.read(&room, 3, of(vec![item(1, 0, "one"), item(2, 0, "two")], &[]), &mut effects);
    assert_eq!(effects, [], "it is behind");
    core.catch_up(&room, (1, 2), of(vec![item(0, 1, "one is deleted")], &[1]), &mut effects);
    assert_eq!(effects, [Effect::Deliver(1, "one is deleted"), Effect::Deliver(1, "two")]);
}

//! Decides which clients receive which room events, and in what order. This is a state machine
//! without I/O.
//!
//! A room's streams in the cluster are the source of truth. A *notification* is an empty pub/sub
//! message that only signals new entries. The server then reads from its last position, so all
//! clients receive the same messages in the same order. A lost or duplicated notification never
//! loses or duplicates a message.
//!
//! A subscribing client states its position. It is *catching up* until it has received everything
//! after that position, and live events are buffered for it in the meantime. Messages and changes
//! are read atomically, so if a user left before a message was stored, the server sees the
//! departure before it delivers the message.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The ID of a client's connection.
pub(crate) type SocketId = u64;

/// The maximum number of events buffered for a client that is catching up. Beyond that, the buffer
/// is dropped and the events are read again.
const BUFFERED_MAX: usize = 400;

/// A position in a room's two streams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RoomPosition {
    /// The number of the last message.
    pub log: u64,
    /// The number of the last change. A change is a join, departure, edit or deletion.
    pub changes: u64,
}

impl RoomPosition {
    fn advance(&mut self, to: RoomPosition) {
        *self = RoomPosition { log: self.log.max(to.log), changes: self.changes.max(to.changes) };
    }
}

/// A message or change, encoded for clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Item<F> {
    /// The item's number in its own stream, and 0 for the other stream.
    pub place: RoomPosition,
    /// The frame to send to clients.
    pub frame: F,
}

/// The result of one read of a room's streams.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RoomRead<F> {
    /// The messages in order, followed by the changes in order.
    pub items: Vec<Item<F>>,
    /// The users that left the room in the changes that were read. They may have rejoined, so their
    /// membership is checked again before delivery.
    pub left: BTreeSet<String>,
    /// The room's members, fetched after the messages. Present only if the read of the changes was
    /// truncated, because `left` may then be incomplete.
    pub members: Option<BTreeSet<String>>,
    /// The numbers of the messages deleted in this range. Such a message may have been read earlier
    /// and still be buffered for a client, so catch-up drops it from the buffer.
    pub deleted: BTreeSet<u64>,
    /// Whether the read hit its limit, so that more entries may follow.
    pub more: bool,
}

impl<F> RoomRead<F> {
    /// Returns whether `user` may not have been a member when one of these messages was stored. If
    /// so, the user's membership is rechecked before delivery.
    fn may_have_left(&self, user: &str) -> bool {
        let is_member = |members: &BTreeSet<String>| members.contains(user);
        self.left.contains(user) || !self.members.as_ref().is_none_or(is_member)
    }
}

/// An action for the caller to perform. The caller passes the ticket back with the result, and
/// results with a stale ticket are ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Effect<F> {
    /// Subscribe to the room's notifications, then fetch its current position and call
    /// [`Deliveries::begin`].
    Begin(Rc<str>, Ticket),
    /// Unsubscribe from the room's notifications.
    End(Rc<str>),
    /// Read the room's entries after this server's position, for all subscribers, and call
    /// `Deliveries::read`.
    Read(Rc<str>, Ticket, RoomPosition),
    /// Read the entries after a client's position, check its membership in the same transaction,
    /// and call `Deliveries::catch_up`.
    CatchUp(Rc<str>, SocketId, Ticket, RoomPosition),
    /// Send a frame to a client.
    Deliver(SocketId, F),
    /// Notify a client that it is not a member of the room.
    Unsubscribe(Rc<str>, SocketId),
}

/// The ID of an asynchronous operation, used to match its result.
pub(crate) type Ticket = u64;

#[derive(Debug)]
struct RoomSubscriber<F> {
    user: Rc<str>,
    at: RoomPosition,
    /// The catch-up state. `None` once the client receives live events.
    behind: Option<CatchUpState<F>>,
}

#[derive(Debug)]
struct CatchUpState<F> {
    /// The catch-up read in progress. `None` until the room's position is known.
    ticket: Option<Ticket>,
    /// Whether the read in progress is outdated and must be repeated when it completes. This keeps
    /// a client to one read at a time, however often it resubscribes.
    is_stale: bool,
    /// The live events buffered during the catch-up. `None` if the buffer overflowed, in which case
    /// another catch-up read follows.
    held: Option<Vec<Item<F>>>,
}

impl<F> CatchUpState<F> {
    fn new(ticket: Option<Ticket>) -> Option<CatchUpState<F>> {
        Some(CatchUpState { ticket, is_stale: false, held: Some(Vec::new()) })
    }
}

#[derive(Debug)]
struct Room<F> {
    /// The position up to which this server has read. `None` until the subscription is established.
    at: Option<RoomPosition>,
    /// The read or initial subscription in progress, if any.
    reading: Option<Ticket>,
    is_notified: bool,
    /// Whether the room has been read since the last sweep. If so, the next sweep does not poll it
    /// for lost notifications.
    is_fresh: bool,
    subscribers: BTreeMap<SocketId, RoomSubscriber<F>>,
}

/// The delivery state of all rooms to which this server's clients subscribe.
#[derive(Debug)]
pub(crate) struct Deliveries<F> {
    rooms: BTreeMap<Rc<str>, Room<F>>,
    of_socket: BTreeMap<SocketId, BTreeSet<Rc<str>>>,
    last_ticket: Ticket,
}

impl<F> Default for Deliveries<F> {
    fn default() -> Self {
        Deliveries { rooms: BTreeMap::new(), of_socket: BTreeMap::new(), last_ticket: 0 }
    }
}

fn next(last: &mut Ticket) -> Ticket {
    *last += 1;
    *last
}

impl<F: Clone> Deliveries<F> {
    /// Subscribes a client to a room. The client already has all events up to `at`.
    pub(crate) fn open(
        &mut self,
        name: &Rc<str>,
        socket: SocketId,
        user: &Rc<str>,
        at: RoomPosition,
        effects: &mut Vec<Effect<F>>,
    ) {
        let last = &mut self.last_ticket;
        let room = self.rooms.entry(name.clone()).or_insert_with(|| {
            let ticket = next(last);
            effects.push(Effect::Begin(name.clone(), ticket));
            let (is_notified, is_fresh, subscribers) = (false, true, BTreeMap::new());
            Room { at: None, reading: Some(ticket), is_notified, is_fresh, subscribers }
        });
        let fresh = || RoomSubscriber { user: user.clone(), at, behind: CatchUpState::new(None) };
        let subscriber = room.subscribers.entry(socket).or_insert_with(fresh);
        subscriber.at = at;
        if room.at.is_some() {
            subscriber.start_catch_up(name, socket, last, effects);
        }
        self.of_socket.entry(socket).or_default().insert(name.clone());
    }

    /// Completes `Effect::Begin`. `at` is the room's position, fetched after subscribing to its
    /// notifications.
    pub(crate) fn begin(
        &mut self,
        name: &Rc<str>,
        ticket: Ticket,
        at: RoomPosition,
        effects: &mut Vec<Effect<F>>,
    ) {
        let room = self.rooms.get_mut(name).filter(|room| room.reading == Some(ticket));
        let Some(room) = room else { return };
        (room.at, room.reading) = (Some(at), None);
        for (socket, subscriber) in &mut room.subscribers {
            let ticket = next(&mut self.last_ticket);
            subscriber.behind = CatchUpState::new(Some(ticket));
            effects.push(Effect::CatchUp(name.clone(), *socket, ticket, subscriber.at));
        }
        if room.is_notified {
            self.notify(name, effects);
        }
    }

    /// Unsubscribes a client from a room.
    pub(crate) fn close(&mut self, name: &Rc<str>, socket: SocketId, effects: &mut Vec<Effect<F>>) {
        if let Some(names) = self.of_socket.get_mut(&socket) {
            names.remove(name);
            if names.is_empty() {
                self.of_socket.remove(&socket);
            }
        }
        let Some(room) = self.rooms.get_mut(name) else { return };
        room.subscribers.remove(&socket);
        if room.subscribers.is_empty() {
            self.rooms.remove(name);
            effects.push(Effect::End(name.clone()));
        }
    }

    /// Unsubscribes a disconnected client from all its rooms.
    pub(crate) fn close_all(&mut self, socket: SocketId, effects: &mut Vec<Effect<F>>) {
        for name in self.of_socket.remove(&socket).unwrap_or_default() {
            self.close(&name, socket, effects);
        }
    }

    /// Returns the number of rooms to which a client subscribes.
    pub(crate) fn count(&self, socket: SocketId) -> usize {
        self.of_socket.get(&socket).map_or(0, BTreeSet::len)
    }

    /// Returns whether a client subscribes to a room.
    pub(crate) fn is_open(&self, name: &str, socket: SocketId) -> bool {
        self.rooms.get(name).is_some_and(|room| room.subscribers.contains_key(&socket))
    }

    /// Returns the room's caught-up subscribers, excluding the connections of `user`. They receive
    /// that user's typing indicator.
    pub(crate) fn others(&self, name: &str, user: &str) -> Vec<SocketId> {
        let subscribers = self.rooms.get(name).map(|room| &room.subscribers);
        let others = subscribers.into_iter().flatten().filter(|(_, subscriber)| {
            // A client that is catching up may not be a member.
            &*subscriber.user != user && subscriber.behind.is_none()
        });
        others.map(|(socket, _)| *socket).collect()
    }

    /// Handles a notification: starts a read of the room, or schedules one to follow the operation
    /// in progress.
    pub(crate) fn notify(&mut self, name: &str, effects: &mut Vec<Effect<F>>) {
        let Some((name, _)) = self.rooms.get_key_value(name) else { return };
        let name = name.clone();
        let Some(room) = self.rooms.get_mut(&name) else { return };
        match room.at.filter(|_| room.reading.is_none()) {
            None => room.is_notified = true,
            Some(at) => {
                let ticket = next(&mut self.last_ticket);
                room.reading = Some(ticket);
                effects.push(Effect::Read(name, ticket, at));
            }
        }
    }

    /// Returns the rooms to poll in case a notification was lost, with their positions. These are
    /// the rooms not read since the previous call, or all rooms if `all` is set.
    pub(crate) fn stale(&mut self, all: bool) -> Vec<(Rc<str>, RoomPosition)> {
        let is_stale = |room: &mut Room<F>| !std::mem::take(&mut room.is_fresh) || all;
        let stale = |(name, room): (&Rc<str>, &mut Room<F>)| {
            // Include rooms with a read in progress; they are read again if necessary.
            let at = room.at.filter(|_| is_stale(room))?;
            Some((name.clone(), at))
        };
        self.rooms.iter_mut().filter_map(stale).collect()
    }

    /// Completes `Effect::Read` and delivers the entries. `reading` is `None` if the read failed,
    /// in which case it is retried.
    pub(crate) fn read(
        &mut self,
        name: &Rc<str>,
        ticket: Ticket,
        reading: Option<RoomRead<F>>,
        effects: &mut Vec<Effect<F>>,
    ) {
        let room = self.rooms.get_mut(name).filter(|room| room.reading == Some(ticket));
        let Some(room) = room else { return };
        (room.reading, room.is_fresh) = (None, true);
        let is_again = reading.as_ref().is_none_or(|reading| reading.more);
        let is_again = std::mem::take(&mut room.is_notified) || is_again;
        let Some(reading) = reading else { return self.notify(name, effects) };
        // A user that has left must not receive these messages, which may be newer than the
        // departure. Put such clients into catch-up, which rechecks membership in case the user has
        // rejoined.
        for (socket, subscriber) in room
            .subscribers
            .iter_mut()
            .filter(|(_, subscriber)| reading.may_have_left(&subscriber.user))
        {
            subscriber.start_catch_up(name, *socket, &mut self.last_ticket, effects);
        }
        for item in &reading.items {
            if let Some(at) = &mut room.at {
                at.advance(item.place);
            }
            for (socket, subscriber) in &mut room.subscribers {
                match &mut subscriber.behind {
                    None => subscriber.deliver(*socket, item, effects),
                    Some(CatchUpState { held, .. }) => {
                        held.take_if(|held| held.len() >= BUFFERED_MAX);
                        held.iter_mut().for_each(|held| held.push(item.clone()));
                    }
                }
            }
        }
        if is_again {
            self.notify(name, effects);
        }
    }

    /// Completes `Effect::CatchUp`: delivers the entries and then the buffered live events, or
    /// starts another catch-up read if entries may be missing. `reading` is `None` if the client is
    /// not a member of the room, which ends its subscription.
    pub(crate) fn catch_up(
        &mut self,
        name: &Rc<str>,
        (socket, ticket): (SocketId, Ticket),
        reading: Option<RoomRead<F>>,
        effects: &mut Vec<Effect<F>>,
    ) {
        let subscriber =
            self.rooms.get_mut(name).and_then(|room| room.subscribers.get_mut(&socket));
        let is_due = |subscriber: &&mut RoomSubscriber<F>| {
            subscriber.behind.as_ref().is_some_and(|behind| behind.ticket == Some(ticket))
        };
        let Some(subscriber) = subscriber.filter(is_due) else { return };
        if subscriber.behind.as_ref().is_some_and(|behind| behind.is_stale) {
            subscriber.behind = None;
            return subscriber.start_catch_up(name, socket, &mut self.last_ticket, effects);
        }
        let Some(reading) = reading else {
            effects.push(Effect::Unsubscribe(name.clone(), socket));
            return self.close(name, socket, effects);
        };
        reading.items.iter().for_each(|item| subscriber.deliver(socket, item, effects));
        let held = subscriber.behind.take().and_then(|behind| behind.held);
        match held.filter(|_| !reading.more) {
            Some(held) => {
                let is_there = |item: &&Item<F>| !reading.deleted.contains(&item.place.log);
                held.iter()
                    .filter(is_there)
                    .for_each(|item| subscriber.deliver(socket, item, effects));
            }
            None => subscriber.start_catch_up(name, socket, &mut self.last_ticket, effects),
        }
    }
}

impl<F: Clone> RoomSubscriber<F> {
    /// Starts a catch-up from the client's position, or marks the catch-up in progress as stale.
    fn start_catch_up(
        &mut self,
        name: &Rc<str>,
        socket: SocketId,
        last: &mut Ticket,
        effects: &mut Vec<Effect<F>>,
    ) {
        match &mut self.behind {
            Some(behind) if behind.ticket.is_some() => {
                (behind.is_stale, behind.held) = (true, Some(Vec::new()));
            }
            _ => {
                let ticket = next(last);
                self.behind = CatchUpState::new(Some(ticket));
                effects.push(Effect::CatchUp(name.clone(), socket, ticket, self.at));
            }
        }
    }

    /// Delivers `item` unless the client already has it.
    fn deliver(&mut self, socket: SocketId, item: &Item<F>, effects: &mut Vec<Effect<F>>) {
        if item.place.log > self.at.log || item.place.changes > self.at.changes {
            self.at.advance(item.place);
            effects.push(Effect::Deliver(socket, item.frame.clone()));
        }
    }
}

#[cfg(test)]
mod tests;

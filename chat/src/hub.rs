//! This server's connected clients: delivers room events to them, maintains their presence, and
//! disconnects them when their sessions end.

use crate::accounts::Session;
use crate::cluster::{ChatTable, Links};
use crate::delivery::{Deliveries, Effect, RoomPosition, RoomRead, SocketId};
use crate::keys;
use crate::protocol::{ChatError, ChatEvent};
use crate::rooms::frame;
use axum::extract::ws::Utf8Bytes;
use futures::StreamExt;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

/// The maximum number of frames queued for a client. A client that falls further behind is
/// disconnected, and resumes from its position when it reconnects.
pub(crate) const QUEUED_FRAMES_MAX: usize = 1_024;

/// The maximum number of connections per user on this server. `ROOMS_MAX` limits the room
/// subscriptions per connection.
const SOCKETS_MAX: usize = 50;
const ROOMS_MAX: usize = 500;

/// The maximum number of concurrent catch-up reads per shard.
const CATCH_UP_READS_MAX: usize = 4;

/// The interval at which quiet rooms are polled and presence is refreshed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// How long a user counts as online after a presence refresh, in seconds.
const PRESENCE_SECONDS: u64 = 20;

/// The interval between pings on the pub/sub connection, which detect a failed node. That
/// connection's timeouts are multiples of it.
const PING: Duration = Duration::from_secs(1);

/// The delay before reconnecting pub/sub to another node. It also paces other loops in this module.
const PAUSE: Duration = Duration::from_millis(100);

/// The delay before retrying a failed cluster request.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of channels, rooms or keys in one request to the cluster.
const CHANNELS_MAX: usize = 256;

/// A command for the task that owns the pub/sub connection.
#[derive(Debug)]
enum SubscriberCommand {
    Subscribe(String),
    /// Subscribes to a room's channel, then fetches the room's position and passes it to
    /// `Deliveries::begin` with this ticket.
    Begin(Rc<str>, u64),
    Unsubscribe(String),
}

#[derive(Debug)]
struct Client {
    session: Session,
    output: mpsc::Sender<Utf8Bytes>,
}

/// The registry of this server's clients.
#[derive(Debug)]
pub(crate) struct Hub {
    links: Rc<Links>,
    core: RefCell<Deliveries<Utf8Bytes>>,
    clients: RefCell<BTreeMap<SocketId, Client>>,
    of_user: RefCell<BTreeMap<Rc<str>, BTreeSet<SocketId>>>,
    /// The commands for the pub/sub task. Their number is proportional to this server's rooms and
    /// users, so the channel needs no bound.
    orders: mpsc::UnboundedSender<SubscriberCommand>,
    /// The per-shard limits on concurrent catch-up reads, each of which may return a megabyte.
    readings: Vec<Semaphore>,
}

impl Hub {
    /// Creates an empty hub and spawns its background tasks.
    pub(crate) fn start(links: &Rc<Links>) -> Rc<Hub> {
        let (orders, receiver) = mpsc::unbounded_channel();
        let (core, clients, of_user) = Default::default();
        let readings = (0..keys::SHARDS).map(|_| Semaphore::new(CATCH_UP_READS_MAX)).collect();
        let hub = Rc::new(Hub { links: links.clone(), core, clients, of_user, orders, readings });
        actix_rt::spawn(run_subscriber(hub.clone(), receiver));
        actix_rt::spawn(run_sweeps(hub.clone()));
        actix_rt::spawn(run_presence(hub.clone()));
        hub
    }

    /// Fails if `user` has reached the connection limit.
    pub(crate) fn check_sockets(&self, user: &str) -> Result<(), ChatError> {
        match self.of_user.borrow().get(user).is_some_and(|sockets| sockets.len() >= SOCKETS_MAX) {
            true => Err(ChatError::rate_limited(format!(
                "too many connections: the limit is {SOCKETS_MAX} per user"
            ))),
            false => Ok(()),
        }
    }

    /// Registers an authenticated client. A user's first connection also subscribes to the user's
    /// channel and marks the user online. Fails if the user has reached the connection limit.
    pub(crate) fn connect(
        self: &Rc<Hub>,
        socket: SocketId,
        session: &Session,
        output: mpsc::Sender<Utf8Bytes>,
    ) -> Result<(), ChatError> {
        self.check_sockets(&session.user)?;
        let mut of_user = self.of_user.borrow_mut();
        let sockets = of_user.entry(session.user.clone()).or_default();
        if sockets.is_empty() {
            self.order(SubscriberCommand::Subscribe(keys::user_channel(&session.user)));
            let (hub, user) = (self.clone(), session.user.clone());
            actix_rt::spawn(async move { hub.refresh_presence(&[user]).await });
        }
        sockets.insert(socket);
        self.clients.borrow_mut().insert(socket, Client { session: session.clone(), output });
        Ok(())
    }

    /// Removes a client and its subscriptions.
    pub(crate) fn disconnect(self: &Rc<Hub>, socket: SocketId) {
        let Some(client) = self.clients.borrow_mut().remove(&socket) else { return };
        let mut effects = Vec::new();
        self.core.borrow_mut().close_all(socket, &mut effects);
        let user = client.session.user;
        let mut of_user = self.of_user.borrow_mut();
        if let Some(sockets) = of_user.get_mut(&user) {
            sockets.remove(&socket);
            if sockets.is_empty() {
                of_user.remove(&user);
                self.order(SubscriberCommand::Unsubscribe(keys::user_channel(&user)));
            }
        }
        drop(of_user);
        self.perform(effects);
    }

    /// Subscribes a client to a room's events after the position `at`.
    pub(crate) fn watch(
        self: &Rc<Hub>,
        socket: SocketId,
        user: &Rc<str>,
        room: &str,
        at: RoomPosition,
    ) -> Result<(), ChatError> {
        let mut effects = Vec::new();
        let mut core = self.core.borrow_mut();
        if core.count(socket) >= ROOMS_MAX && !core.is_open(room, socket) {
            return Err(ChatError::rate_limited(format!(
                "too many subscriptions: the limit is {ROOMS_MAX} rooms"
            )));
        }
        core.open(&room.into(), socket, user, at, &mut effects);
        drop(core);
        self.perform(effects);
        Ok(())
    }

    fn order(&self, order: SubscriberCommand) {
        // The pub/sub task runs as long as the hub exists, so the send cannot fail.
        let _ = self.orders.send(order);
    }

    /// Queues a frame for a client. Disconnects the client if its queue is full.
    fn deliver(self: &Rc<Hub>, socket: SocketId, frame: Utf8Bytes) {
        let clients = self.clients.borrow();
        let Some(client) = clients.get(&socket) else { return };
        if client.output.try_send(frame).is_err() {
            drop(clients);
            log::debug!(target: "chat", "closing client {socket}: it is not reading");
            self.disconnect(socket);
        }
    }

    fn perform(self: &Rc<Hub>, effects: Vec<Effect<Utf8Bytes>>) {
        for effect in effects {
            match effect {
                Effect::Begin(room, ticket) => self.order(SubscriberCommand::Begin(room, ticket)),
                Effect::End(room) => {
                    self.order(SubscriberCommand::Unsubscribe(keys::room_channel(&room)))
                }
                Effect::Deliver(socket, frame) => self.deliver(socket, frame),
                Effect::Unsubscribe(room, socket) => {
                    self.deliver(socket, frame(&ChatEvent::Left { room: room.to_string() }));
                }
                Effect::Read(room, ticket, at) => self.spawn_step(async move |hub, effects| {
                    let reading = hub.links.read_after(&room, at, None).await;
                    if reading.is_err() {
                        // The core retries a failed read immediately, so delay the result.
                        sleep(RETRY_DELAY).await;
                    }
                    let reading = reading.ok().flatten();
                    hub.core.borrow_mut().read(&room, ticket, reading, effects);
                }),
                Effect::CatchUp(room, socket, ticket, at) => {
                    self.spawn_step(async move |hub, effects| {
                        let reading = hub.read_for(&room, socket, at).await;
                        if let Some(reading) = reading {
                            let of = (socket, ticket);
                            hub.core.borrow_mut().catch_up(&room, of, reading, effects);
                        }
                    })
                }
            }
        }
    }

    /// Performs a catch-up read, retrying on failure and waiting until the client's queue has space
    /// for the result. Returns `None` if the client has disconnected, and `Some(None)` if its user
    /// is not a member of the room.
    async fn read_for(
        &self,
        room: &str,
        socket: SocketId,
        at: RoomPosition,
    ) -> Option<Option<RoomRead<Utf8Bytes>>> {
        let client = || {
            let clients = self.clients.borrow();
            let client = clients.get(&socket)?;
            Some((client.session.user.clone(), client.output.capacity() > QUEUED_FRAMES_MAX / 2))
        };
        let turns = &self.readings[keys::shard(room) as usize];
        loop {
            let (user, has_room) = client()?;
            if !has_room {
                sleep(PAUSE).await;
                continue;
            }
            let turn = turns.acquire().await;
            let reading = self.links.read_after(room, at, Some(&user)).await;
            drop(turn);
            match reading {
                // Check again, because the client's other rooms may have filled its queue during
                // the read.
                Ok(reading) if client()?.1 => return Some(reading),
                Ok(_) => {}
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Spawns `step` as a task, and then performs the effects that it produced.
    fn spawn_step(
        self: &Rc<Hub>,
        step: impl AsyncFnOnce(&Rc<Hub>, &mut Vec<Effect<Utf8Bytes>>) + 'static,
    ) {
        let hub = self.clone();
        actix_rt::spawn(async move {
            let mut effects = Vec::new();
            step(&hub, &mut effects).await;
            hub.perform(effects);
        });
    }

    /// Fetches a room's position, retrying on failure, and passes it to the core. The room's
    /// channel must already be subscribed.
    fn begin(self: &Rc<Hub>, room: Rc<str>, ticket: u64) {
        self.spawn_step(async move |hub, effects| {
            loop {
                if let Ok(place) = hub.links.position(&room).await {
                    return hub.core.borrow_mut().begin(&room, ticket, place, effects);
                }
                sleep(RETRY_DELAY).await;
            }
        });
    }

    /// Handles a pub/sub notification. On a room's channel, an empty payload signals new entries,
    /// and any other payload names a user that is typing. On a user's channel, `rooms` signals a
    /// changed room list, and any other payload triggers a check of the user's sessions.
    fn on_notification(self: &Rc<Hub>, channel: &str, word: &str) {
        let mut effects = Vec::new();
        if let Some(room) = channel.strip_prefix(&keys::room_channel("")) {
            if word.is_empty() {
                self.core.borrow_mut().notify(room, &mut effects);
            } else {
                let event =
                    frame(&ChatEvent::Typing { room: room.to_owned(), sender: word.to_owned() });
                let others = self.core.borrow().others(room, word);
                others.into_iter().for_each(|socket| self.deliver(socket, event.clone()));
            }
        } else if let Some(user) = channel.strip_prefix(&keys::user_channel("")) {
            let sockets = self.of_user.borrow().get(user).cloned().unwrap_or_default();
            if word == "rooms" {
                let event = frame(&ChatEvent::RoomsChanged);
                sockets.into_iter().for_each(|socket| self.deliver(socket, event.clone()));
            } else {
                self.check_sessions(sockets.into_iter().collect());
            }
        }
        self.perform(effects);
    }

    /// Rechecks all rooms, sessions and room lists after the pub/sub connection is established,
    /// because notifications may have been missed without it.
    fn resync(self: &Rc<Hub>) {
        self.poll_rooms(true);
        self.check_sessions(self.clients.borrow().keys().copied().collect());
        self.refresh_room_lists();
    }

    /// Prompts all clients to reload their room lists, which may have changed.
    fn refresh_room_lists(self: &Rc<Hub>) {
        let event = frame(&ChatEvent::RoomsChanged);
        let sockets: Vec<SocketId> = self.clients.borrow().keys().copied().collect();
        let hub = self.clone();
        actix_rt::spawn(async move {
            // Each client responds with a request, so spread the events over time.
            for sockets in sockets.chunks(SOCKETS_MAX) {
                sockets.iter().for_each(|socket| hub.deliver(*socket, event.clone()));
                sleep(PAUSE).await;
            }
        });
    }

    /// Polls rooms for entries whose notifications were lost, and starts a read of each room that
    /// has some.
    fn poll_rooms(self: &Rc<Hub>, all: bool) {
        let mut shards: BTreeMap<u32, Vec<(Rc<str>, RoomPosition)>> = BTreeMap::new();
        for (room, at) in self.core.borrow_mut().stale(all) {
            shards.entry(keys::shard(&room)).or_default().push((room, at));
        }
        self.spawn_step(async move |hub, effects| {
            for rooms in shards.values().flat_map(|rooms| rooms.chunks(CHANNELS_MAX)) {
                // After a failure, the next sweep checks these rooms again.
                for room in hub.links.with_new_entries(rooms).await.unwrap_or_default() {
                    hub.core.borrow_mut().notify(&room, effects);
                }
            }
        });
    }

    /// Disconnects each of `sockets` whose session no longer exists.
    fn check_sessions(self: &Rc<Hub>, mut sockets: Vec<SocketId>) {
        let clients = self.clients.borrow();
        sockets.retain(|socket| clients.contains_key(socket));
        let digest = |socket| clients[socket].session.digest.clone();
        let digests: Vec<String> = sockets.iter().map(digest).collect();
        drop(clients);
        let hub = self.clone();
        actix_rt::spawn(async move {
            for (sockets, digests) in sockets.chunks(CHANNELS_MAX).zip(digests.chunks(CHANNELS_MAX))
            {
                // After a failure, the next periodic check covers these sessions.
                let go_on = hub.links.sessions_exist(digests).await.unwrap_or_default();
                let over = sockets.iter().zip(go_on).filter(|(_, goes_on)| !goes_on);
                over.for_each(|(socket, _)| hub.end_session(*socket));
            }
        });
    }

    /// Notifies a client that its session has ended, and disconnects it.
    fn end_session(self: &Rc<Hub>, socket: SocketId) {
        self.deliver(socket, frame(&ChatEvent::SessionEnded));
        self.disconnect(socket);
    }

    async fn refresh_presence(&self, users: &[Rc<str>]) {
        for users in users.chunks(CHANNELS_MAX) {
            let mut writes = redis::pipe();
            for user in users {
                let key = keys::presence(user);
                writes.cmd("SET").arg(key).arg(1).arg("EX").arg(PRESENCE_SECONDS).ignore();
            }
            // A failure is harmless, because presence is refreshed periodically.
            let _ = self.links.query::<()>(ChatTable::Presence, &writes).await;
        }
    }
}

/// Runs the periodic maintenance: polls quiet rooms and disconnects expired sessions.
async fn run_sweeps(hub: Rc<Hub>) {
    let mut turns = interval(SWEEP_INTERVAL);
    turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for turn in (0..12).cycle() {
        turns.tick().await;
        hub.poll_rooms(false);
        let now = Instant::now();
        let is_over = |(socket, client): (&SocketId, &Client)| {
            (client.session.expires <= now).then_some(*socket)
        };
        let over: Vec<SocketId> = hub.clients.borrow().iter().filter_map(is_over).collect();
        over.into_iter().for_each(|socket| hub.end_session(socket));
        // Once a minute, recheck sessions and room lists in case a notification was lost.
        if turn == 11 {
            hub.check_sessions(hub.clients.borrow().keys().copied().collect());
            hub.refresh_room_lists();
        }
    }
}

/// Periodically refreshes the presence of connected users. This is a separate task, so that a slow
/// refresh delays nothing else.
async fn run_presence(hub: Rc<Hub>) {
    loop {
        let users: Vec<Rc<str>> = hub.of_user.borrow().keys().cloned().collect();
        hub.refresh_presence(&users).await;
        sleep(SWEEP_INTERVAL).await;
    }
}

/// Maintains the pub/sub connection, switching to the next node whenever it fails.
async fn run_subscriber(hub: Rc<Hub>, mut orders: mpsc::UnboundedReceiver<SubscriberCommand>) {
    let mut channels = BTreeSet::new();
    let mut begins: Vec<(Rc<str>, u64)> = Vec::new();
    loop {
        // `listen` returns only when the connection fails.
        let ended = listen(&hub, &mut orders, &mut channels, &mut begins).await;
        if let Err(error) = ended {
            log::info!(target: "chat", "lost the pub/sub connection, trying another node: {error}");
        }
        sleep(PAUSE).await;
    }
}

async fn listen(
    hub: &Rc<Hub>,
    orders: &mut mpsc::UnboundedReceiver<SubscriberCommand>,
    channels: &mut BTreeSet<String>,
    begins: &mut Vec<(Rc<str>, u64)>,
) -> Result<(), redis::RedisError> {
    let lost = || redis::RedisError::from((redis::ErrorKind::Io, "the node is not responding"));
    let link = timeout(2 * PING, hub.links.node(ChatTable::Durable).get_async_pubsub())
        .await
        .map_err(|_| lost())??;
    let (mut sink, mut notifications) = link.split();
    let mut new: Vec<String> = channels.iter().cloned().collect();
    let mut received = Vec::new();
    let mut pings = interval(PING);
    let mut is_new = true;
    loop {
        for channels in new.chunks(CHANNELS_MAX) {
            timeout(10 * PING, sink.subscribe(channels)).await.map_err(|_| lost())??;
        }
        new.clear();
        begins.drain(..).for_each(|(room, ticket)| hub.begin(room, ticket));
        if std::mem::take(&mut is_new) {
            hub.resync();
        }
        tokio::select! {
            _ = orders.recv_many(&mut received, CHANNELS_MAX) => {
                let mut old = Vec::new();
                for order in received.drain(..) {
                    match order {
                        SubscriberCommand::Begin(room, ticket) => {
                            new.push(keys::room_channel(&room));
                            begins.push((room, ticket));
                        }
                        SubscriberCommand::Subscribe(channel) => new.push(channel),
                        SubscriberCommand::Unsubscribe(channel) => {
                            new.retain(|new| *new != channel);
                            channels.remove(&channel);
                            old.push(channel);
                        }
                    }
                }
                channels.extend(new.iter().cloned());
                old.retain(|old| !channels.contains(old));
                if !old.is_empty() {
                    timeout(10 * PING, sink.unsubscribe(old)).await.map_err(|_| lost())??;
                }
            }
            notification = notifications.next() => {
                let notification = notification.ok_or_else(lost)?;
                let word: String = notification.get_payload().unwrap_or_default();
                hub.on_notification(notification.get_channel_name(), &word);
            }
            _ = pings.tick() => {
                timeout(2 * PING, sink.ping::<redis::Value>()).await.map_err(|_| lost())??;
            }
        }
    }
}

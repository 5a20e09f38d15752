//! Tests of two links connected by a simulated network, with delays, one-way cuts, resets and
//! forged handshakes.

use super::detector::{SILENCE_MS, STEADY_MS};
use super::run_time::STOPPED_MS;
use super::*;
use quorate_base::ids::ClusterId;
use quorate_testkit::network::Network;
use quorate_testkit::rng::SeededRng;
use std::collections::{BTreeMap, BTreeSet};

const SUSPECT_MS: u64 = 600;

/// Returns the epoch below which the link has revoked its peer's requests.
pub(super) fn peer_epoch(link: &Link) -> Epoch {
    link.up.as_ref().map_or(0, |up| up.lease.peer_epoch)
}

pub(super) fn hello(node: u16, incarnation: u64) -> Hello {
    Hello {
        version: crate::version::NEWEST,
        newest_version: crate::version::NEWEST,
        cluster: "quorate".into(),
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
        digest: 0xabc,
        formed: true,
        unverified: Vec::new(),
        seen: LastSeen::default(),
        nonce: 0,
        settings: Vec::new(),
        cluster_id: ClusterIdState::Settled(ClusterId(0xa)),
        workers: 1,
        founding_digest: 0,
    }
}

#[derive(Clone, Debug)]
enum Event {
    /// The link starts dialling.
    Begin,
    /// An extra tick that the link requested.
    Tick,
    IncomingHello(StreamId, Hello),
    Answered(StreamId, Hello),
    /// The dial of this stream failed.
    Failed(StreamId, DialFailure),
    Message(StreamId, LinkMessage),
    /// An ordinary packet, which a node sends once its link is up.
    Packet(StreamId),
    Closed(StreamId),
}

impl Event {
    fn stream(&self) -> Option<StreamId> {
        match self {
            Event::IncomingHello(stream, _)
            | Event::Answered(stream, _)
            | Event::Message(stream, _)
            | Event::Packet(stream)
            | Event::Closed(stream) => Some(*stream),
            _ => None,
        }
    }
}

/// The links of nodes 1 and 2 (indexes 0 and 1), and the events in flight between them.
struct LinkPair {
    now: u64,
    links: [Link; 2],
    /// The events in flight, with their receivers. Each stream is in order for each receiver.
    network: Network<(usize, StreamId), (usize, Event)>,
    rng: SeededRng,
    streams: BTreeSet<StreamId>,
    /// For each node, the stream of its latest dial.
    attempt: [Option<StreamId>; 2],
    /// For each receiver, whether all traffic to it is dropped.
    cut: [bool; 2],
    delay: [u64; 2],
    /// The maximum random extra delay in ms, which lets streams overtake each other.
    jitter: u64,
    effects: [Vec<LinkEffect>; 2],
    next: u64,
    stopped: [bool; 2],
    /// For each receiver, the events queued behind an ordinary packet. They are not read until the
    /// link is up.
    unread: [BTreeMap<StreamId, Vec<Event>>; 2],
    /// The streams of the latest link. `lost` has the streams of links lost since the last `Final`
    /// effect.
    of_link: [[StreamId; 2]; 2],
    lost: [Vec<StreamId>; 2],
    /// For each receiver, a stream that delivers nothing.
    stalled: [Option<StreamId>; 2],
    /// For each sender, the epoch of the last request that it abandoned on the current link.
    abandoned: [Option<u64>; 2],
}

impl LinkPair {
    fn new() -> LinkPair {
        let link = |own, other| Link::new(hello(own, 1), NodeId(other), SUSPECT_MS);
        LinkPair {
            now: 1_000,
            links: [link(1, 2), link(2, 1)],
            network: Network::default(),
            rng: SeededRng::new(0),
            streams: BTreeSet::new(),
            attempt: [None; 2],
            cut: [false; 2],
            delay: [1; 2],
            jitter: 0,
            effects: [Vec::new(), Vec::new()],
            next: 100,
            stopped: [false; 2],
            unread: [BTreeMap::new(), BTreeMap::new()],
            of_link: [[0; 2]; 2],
            lost: [Vec::new(), Vec::new()],
            stalled: [None; 2],
            abandoned: [None; 2],
        }
    }

    fn linked() -> LinkPair {
        let mut wire = LinkPair::new();
        wire.at(0, Event::Begin);
        wire.at(1, Event::Begin);
        wire.run(500);
        assert!(wire.links.iter().all(Link::is_up), "{:?}", wire.effects);
        wire.effects = [Vec::new(), Vec::new()];
        wire
    }

    fn at(&mut self, side: usize, event: Event) {
        self.network.schedule(self.now, (side, event));
    }

    /// Sends an event to one side, unless that direction is cut or the stream is stalled.
    fn send(&mut self, side: usize, event: Event) {
        if self.cut[side] || self.stalled[side].is_some_and(|one| event.stream() == Some(one)) {
            return;
        }
        let at = self.now + self.delay[side] + self.rng.range(0..self.jitter + 1);
        match event.stream() {
            Some(stream) => self.network.send((side, stream), at, (side, event)),
            None => self.network.schedule(at, (side, event)),
        }
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now += 1;
            while let Some((side, event)) =
                self.network.receive_if(self.now, |(side, _)| !self.stopped[*side])
            {
                self.deliver(side, event);
            }
            if self.now.is_multiple_of(TICK_MS) {
                for side in 0..2 {
                    let mut effects = Vec::new();
                    if !self.stopped[side] {
                        self.links[side].tick(self.now, self.now, &mut effects);
                    }
                    self.apply_effects(side, effects);
                    self.check_abandoned(side);
                }
            }
        }
    }

    /// Checks that an abandoned request would not be executed if it arrived now.
    fn check_abandoned(&self, side: usize) {
        let (Some(request), there) = (self.abandoned[side], &self.links[1 - side]) else { return };
        let is_same_link = self.of_link[side].iter().all(|stream| there.has(*stream));
        let is_served = there.serves_until() > self.now && request >= peer_epoch(there);
        assert!(!(is_same_link && is_served), "request {request} at {}", self.now);
    }

    fn deliver(&mut self, side: usize, event: Event) {
        let mut effects = Vec::new();
        let link = &mut self.links[side];
        match event {
            Event::Begin => link.begin(&mut effects),
            Event::Tick => link.tick(self.now, self.now, &mut effects),
            Event::IncomingHello(stream, hello) => {
                match link.on_hello(stream, hello, "somewhere", self.now, &mut effects) {
                    HandshakeResult::Accept(own) | HandshakeResult::Inform(own) => {
                        self.send(1 - side, Event::Answered(stream, own));
                    }
                    HandshakeResult::Close | HandshakeResult::Reject => {
                        self.send(1 - side, Event::Failed(stream, DialFailure::Refused));
                    }
                }
            }
            // A cancelled dial reports no result.
            Event::Answered(stream, _) | Event::Failed(stream, _)
                if self.attempt[side] != Some(stream) => {}
            Event::Answered(stream, hello) => {
                link.on_dial_response(stream, hello, self.now, &mut effects);
            }
            Event::Failed(_, failure) => link.dial_failed(failure, self.now, &mut effects),
            Event::Message(stream, word) => {
                let is_packet = matches!(
                    word,
                    LinkMessage::Ping { .. } | LinkMessage::Pong(_) | LinkMessage::Keepalive
                );
                let unread = &mut self.unread[side];
                if !link.is_up() && (is_packet || unread.contains_key(&stream)) {
                    unread.entry(stream).or_default().push(Event::Message(stream, word));
                } else if link.has(stream) {
                    link.on_packet(stream, self.now);
                    assert!(link.on_message(stream, word, self.now, &mut effects), "{word:?}");
                }
            }
            Event::Packet(stream) => {
                if !link.is_up() {
                    self.unread[side].entry(stream).or_default();
                }
            }
            Event::Closed(stream) => {
                link.closed(stream, "closed", self.now, &mut effects);
            }
        }
        self.apply_effects(side, effects);
    }

    fn dial(&mut self, side: usize) {
        self.next += 1;
        let (stream, nonce) = (self.next, self.next * 1_000_003);
        let Some(hello) = self.links[side].dial(nonce, self.now) else { return };
        self.attempt[side] = Some(stream);
        if !self.cut[0] && !self.cut[1] {
            self.streams.insert(stream);
            self.send(1 - side, Event::IncomingHello(stream, hello));
        }
    }

    fn apply_effects(&mut self, side: usize, effects: Vec<LinkEffect>) {
        for effect in effects {
            match &effect {
                LinkEffect::Dial => {
                    self.dial(side);
                    continue;
                }
                LinkEffect::Retry(after) => {
                    self.network.schedule(self.now + after, (side, Event::Tick));
                    continue;
                }
                LinkEffect::CancelDial => {
                    if let Some(stream) = self.attempt[side].take()
                        && self.streams.remove(&stream)
                    {
                        self.send(1 - side, Event::Closed(stream));
                    }
                    continue;
                }
                LinkEffect::Send(stream, word) => {
                    if self.streams.contains(stream) {
                        self.send(1 - side, Event::Message(*stream, *word));
                    }
                    continue;
                }
                LinkEffect::Close(stream) => {
                    self.streams.remove(stream);
                    self.send(1 - side, Event::Closed(*stream));
                    continue;
                }
                // The peer must not execute an abandoned request, whether it was sent over the
                // current link or over a lost one.
                LinkEffect::Suspect | LinkEffect::Final => {
                    let mut requests = std::mem::take(&mut self.lost[side]);
                    if effect == LinkEffect::Suspect {
                        requests.extend(self.of_link[side]);
                        self.abandoned[side] =
                            self.links[side].up.as_ref().map(|up| up.detector.epoch);
                    }
                    let there = &self.links[1 - side];
                    let reads = |stream: &StreamId| there.is_up() && there.has(*stream);
                    let late = there.serves_until() > self.now && requests.iter().any(reads);
                    assert!(!late, "{effect:?} at {}", self.now);
                }
                LinkEffect::Up(_) => {
                    self.abandoned[side] = None;
                    let link = &self.links[side];
                    let streams = [link.dialled_stream(), link.accepted_stream()];
                    self.of_link[side] =
                        streams.map(|stream| stream.expect("a link has both streams"));
                    let unread = std::mem::take(&mut self.unread[side]);
                    unread.into_values().flatten().for_each(|event| self.at(side, event));
                    for stream in self.of_link[side] {
                        self.send(1 - side, Event::Packet(stream));
                    }
                }
                LinkEffect::Down(_) => self.lost[side].extend(self.of_link[side]),
                LinkEffect::Seen(_) | LinkEffect::Probed(_) | LinkEffect::Revoke(_) => continue,
                _ => {}
            }
            self.effects[side].push(effect);
        }
    }

    fn counted(&self, side: usize, effect: &LinkEffect) -> usize {
        self.effects[side].iter().filter(|emitted| *emitted == effect).count()
    }
}

#[test]
fn simultaneous_dials_establish_link() {
    LinkPair::linked();
}

/// The link must come up regardless of which side is up first and starts sending packets.
#[test]
fn link_comes_up_when_streams_overtake_each_other() {
    for seed in 0..500 {
        let mut wire = LinkPair::new();
        (wire.rng, wire.jitter) = (SeededRng::new(seed), 40);
        wire.at(0, Event::Begin);
        wire.now += seed % 30;
        wire.at(1, Event::Begin);
        wire.run(500);
        assert!(wire.links.iter().all(Link::is_up), "seed {seed}: {:?}", wire.effects);
        let linked = |emitted: &LinkEffect| matches!(emitted, LinkEffect::Up(_));
        assert!(
            wire.effects.iter().all(|emitted| emitted.iter().all(linked) && emitted.len() == 1)
        );
    }
}

#[test]
fn incoming_dial_triggers_dial_back() {
    let mut wire = LinkPair::new();
    wire.at(0, Event::Begin);
    wire.run(500);
    assert!(wire.links.iter().all(Link::is_up), "{:?}", wire.effects);
}

/// A forged handshake must not affect an established link, regardless of its incarnation.
#[test]
fn forged_hello_does_not_drop_link() {
    for incarnation in [1, 2, u64::MAX] {
        let mut wire = LinkPair::linked();
        for stream in 1..20 {
            let mut effects = Vec::new();
            let forged = Hello { nonce: stream, ..hello(2, incarnation) };
            let answer = wire.links[0].on_hello(stream, forged, "a", wire.now, &mut effects);
            let HandshakeResult::Accept(own) = answer else { panic!("{answer:?}") };
            assert_eq!(own.nonce, 0, "a nonce is a secret");
            assert!(wire.links[0].on_message(
                stream,
                LinkMessage::VerifyNonce(stream),
                wire.now,
                &mut effects
            ));
            wire.apply_effects(0, effects);
        }
        assert!((1..20).filter(|one| wire.links[0].has(*one)).count() <= PENDING_MAX);
        wire.run(PENDING_TIMEOUT_MS);
        assert!(wire.links.iter().all(Link::is_up));
        assert!((1..20).all(|stream| !wire.links[0].has(stream)));
        let quiet = |emitted: &LinkEffect| matches!(emitted, LinkEffect::Warn(_));
        assert!(wire.effects.iter().flatten().all(quiet), "{:?}", wire.effects);
    }
}

#[test]
fn restarted_peer_reconnects_after_old_streams_close() {
    let mut wire = LinkPair::linked();
    wire.links[1] = Link::new(hello(2, 2), NodeId(1), SUSPECT_MS);
    for stream in std::mem::take(&mut wire.streams) {
        wire.send(0, Event::Closed(stream));
    }
    wire.at(1, Event::Begin);
    wire.run(1_000);
    assert!(wire.links.iter().all(Link::is_up), "{:?}", wire.effects);
    assert_eq!(wire.links[0].incarnation(), Some(Incarnation(2)));
    // The old incarnation has exited, so the requests sent to it are final.
    assert_eq!(wire.counted(0, &LinkEffect::Final), 1);
}

/// A node that lost its data directory has forgotten its incarnations, and its clock may be too far
/// behind to yield a newer one.
#[test]
fn stale_incarnation_is_notified_and_reconnects_with_newer_one() {
    let seen = LastSeen { incarnation: Incarnation(7), generation: 3 };
    let mut wire = LinkPair::new();
    wire.links[0].record_seen(seen, &mut Vec::new());
    wire.at(1, Event::Begin);
    wire.at(0, Event::Begin);
    wire.run(500);
    assert!(!wire.links.iter().any(Link::is_up));
    assert!(wire.counted(1, &LinkEffect::StaleIncarnation(seen)) > 0, "{:?}", wire.effects);
    let mut effects = Vec::new();
    wire.links[1].bump_incarnation(Incarnation(8), wire.now, &mut effects);
    wire.apply_effects(1, effects);
    wire.run(3_000);
    assert!(wire.links.iter().all(Link::is_up), "{:?}", wire.effects);
    assert_eq!(wire.links[0].incarnation(), Some(Incarnation(8)));
}

#[test]
fn one_way_cut_is_suspected_after_election_timeout() {
    for unresponsive in 0..2 {
        let mut wire = LinkPair::linked();
        wire.cut[unresponsive] = true;
        wire.run(SUSPECT_MS - SUSPECT_MS / 4 - 2 * TICK_MS);
        assert!(wire.effects.iter().all(Vec::is_empty), "too early: {:?}", wire.effects);
        wire.run(SUSPECT_MS / 4 + 4 * TICK_MS);
        for side in 0..2 {
            assert_eq!(
                wire.effects[side],
                [LinkEffect::Suspect],
                "side {side}, {unresponsive} receives nothing"
            );
            assert!(wire.links[side].is_up(), "the link is kept");
        }
        wire.cut[unresponsive] = false;
        wire.run(SUSPECT_MS);
        for effects in wire.effects {
            assert_eq!(effects, [LinkEffect::Suspect, LinkEffect::Trust(1)]);
        }
    }
}

#[test]
fn a_silent_node_is_lost_and_linked_again() {
    let mut wire = LinkPair::linked();
    wire.cut = [true, true];
    wire.run(SILENCE_MS + SUSPECT_MS);
    let down = LinkEffect::Down("silent for 2800 ms".into());
    for effects in &wire.effects {
        assert_eq!(*effects, [LinkEffect::Suspect, down.clone(), LinkEffect::Final]);
    }
    wire.cut = [false, false];
    wire.run(5_000);
    assert!(wire.links.iter().all(Link::is_up));
}

#[test]
fn stalled_snapshot_connection_is_redialled_within_3_s() {
    for receiver in 0..2 {
        let mut wire = LinkPair::linked();
        wire.stalled[receiver] = wire.links[receiver].snapshot_stream();
        wire.run(3_000);
        let down = LinkEffect::Down("the snapshot connection was silent for 2800 ms".into());
        assert_eq!(wire.counted(receiver, &down), 1, "{:?}", wire.effects);
        assert!(wire.links.iter().all(Link::is_up), "{:?}", wire.effects);
    }
}

#[test]
fn stalled_control_connection_is_redialled_soon_after_the_suspicion() {
    for receiver in 0..2 {
        let mut wire = LinkPair::linked();
        wire.run(STEADY_MS);
        wire.stalled[receiver] = wire.links[receiver].control_stream();
        wire.run(SUSPECT_MS + 2 * SUSPECT_MS / PINGS);
        let reason = "the control connection was silent while another connection worked";
        assert_eq!(wire.counted(receiver, &LinkEffect::Down(reason.into())), 1);
        assert!(wire.links.iter().all(|link| link.is_up() && !link.is_suspected()));
    }
}

#[test]
fn connections_may_resume_separately_after_all_were_silent() {
    for pause_ms in (300..2_400).step_by(50) {
        let mut wire = LinkPair::linked();
        wire.run(STEADY_MS);
        for elapsed_ms in (0..pause_ms + 1_500).step_by(50) {
            wire.stopped[1] = elapsed_ms < pause_ms;
            wire.links[0].on_stalled(wire.now);
            wire.run(50);
        }
        wire.links[0].on_recovered(wire.now, &mut wire.effects[0]);
        wire.run(SUSPECT_MS);
        let is_down = |effect: &LinkEffect| matches!(effect, LinkEffect::Down(_));
        assert!(!wire.effects.iter().flatten().any(is_down), "{pause_ms}: {:?}", wire.effects);
    }
}

#[test]
fn short_pauses_do_not_hide_a_stalled_snapshot_connection() {
    let mut wire = LinkPair::linked();
    wire.stalled[0] = wire.links[0].snapshot_stream();
    for _ in 0..4 {
        wire.run(1_000);
        wire.stopped[0] = true;
        wire.run(STOPPED_MS + TICK_MS);
        wire.stopped[0] = false;
    }
    let down = LinkEffect::Down("the snapshot connection was silent for 2800 ms".into());
    assert_eq!(wire.counted(0, &down), 1, "{:?}", wire.effects);
}

#[test]
fn keepalives_keep_an_idle_link_up() {
    let mut wire = LinkPair::linked();
    wire.run(3 * SILENCE_MS);
    assert_eq!(wire.effects, [[], []]);
}

/// A paused process receives nothing, and must not mistake that for a failure of its peer.
#[test]
fn paused_process_neither_suspects_peer_nor_executes_late() {
    let mut wire = LinkPair::linked();
    wire.stopped[1] = true;
    wire.run(SUSPECT_MS + 200);
    assert_eq!(wire.effects[0], [LinkEffect::Suspect]);
    // The peer has abandoned the requests that wait in the paused node's sockets.
    assert!(wire.links[1].serves_until() <= wire.now);
    wire.stopped[1] = false;
    wire.run(200);
    assert_eq!(wire.effects[0], [LinkEffect::Suspect, LinkEffect::Trust(1)]);
    assert_eq!(wire.effects[1], []);
    assert!(wire.links[1].serves_until() > wire.now);
}

#[test]
fn stalled_data_connection_is_redialled_although_pongs_arrive() {
    let mut wire = LinkPair::linked();
    let stall = |wire: &mut LinkPair, intervals| {
        for _ in 0..intervals {
            wire.links[0].on_stalled(wire.now);
            wire.run(SUSPECT_MS / PINGS);
        }
    };
    stall(&mut wire, 1);
    wire.run(2 * SUSPECT_MS);
    assert_eq!(wire.effects, [[], []], "a single report expires");
    for _ in 0..5 {
        stall(&mut wire, PINGS - 2);
        wire.links[0].on_recovered(wire.now, &mut wire.effects[0]);
    }
    assert_eq!(wire.effects, [[], []], "the ignored pongs count after each recovery");
    stall(&mut wire, PINGS + 1);
    wire.run(SUSPECT_MS);
    let effects = std::mem::take(&mut wire.effects[0]);
    assert_eq!(effects, [LinkEffect::Suspect, LinkEffect::Trust(1)], "stalls are common here");
    wire.run(STEADY_MS);
    stall(&mut wire, PINGS + 1);
    let reason = "a data connection was silent while another connection worked";
    assert_eq!(wire.effects[0][..2], [LinkEffect::Suspect, LinkEffect::Down(reason.into())]);
    wire.run(SUSPECT_MS);
    assert!(wire.links.iter().all(|link| link.is_up() && !link.is_suspected()));
}

#[test]
fn only_the_peer_knows_the_nonce_that_opens_data_connections() {
    let wire = LinkPair::linked();
    let [dialler, listener] = &wire.links;
    let nonce = dialler.peer_nonce().unwrap();
    assert!(dialler.dials_data() && listener.is_own_nonce(nonce));
    assert!(!listener.is_own_nonce(0) && !listener.is_own_nonce(listener.peer_nonce().unwrap()));
}

/// Injects delays, cuts, pauses and resets. [`LinkPair::apply_effects`] checks that the peer never
/// executes a request after its sender has abandoned it.
#[test]
fn abandoned_request_is_never_executed_under_network_faults() {
    let mut served = 0;
    for seed in 0..200_u64 {
        let mut rng = SeededRng::new(seed);
        let mut wire = LinkPair::linked();
        for _ in 0..60 {
            for side in 0..2 {
                wire.cut[side] = rng.one_in(8);
                wire.stopped[side] = rng.one_in(12);
                if rng.one_in(4) {
                    wire.links[side].on_stalled(wire.now);
                }
                wire.delay[side] = rng.pick(&[1, 5, 100, 400]);
                wire.jitter = rng.pick(&[0, 4, 60]);
            }
            if rng.one_in(6)
                && let Some(stream) = wire.links[0].dialled_stream()
            {
                // Reset the connection on this side without notifying the other.
                wire.cut[1] = true;
                wire.at(0, Event::Closed(stream));
            }
            wire.run(rng.range(0..700));
            served += usize::from(wire.links[0].serves_until() > wire.now);
        }
        (wire.cut, wire.stopped, wire.delay, wire.jitter) = ([false; 2], [false; 2], [1; 2], 0);
        wire.run(10_000);
        assert!(wire.links.iter().all(Link::is_up), "seed {seed}: {:?}", wire.effects);
    }
    assert!(served > 1_000, "served too rarely: {served}");
}

#[test]
fn incarnation_between_two_recorded_ones_proves_a_stale_directory() {
    let (own, past) = (hello(1, 40), [10, 30].map(Incarnation));
    let is_stale = |seen| {
        let mut other = hello(2, 1);
        other.seen.incarnation = Incarnation(seen);
        matches!(
            validate(&own, &past, NodeId(2), &other),
            HelloCheck::Member { is_own_stale: true }
        )
    };
    assert_eq!([5, 10, 30, 40].map(is_stale), [false; 4]);
    assert_eq!([20, 35, 50].map(is_stale), [true; 3]);
}

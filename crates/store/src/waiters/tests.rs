use super::*;

const LIST: &[u8] = b"list";
const NONE: [u64; 0] = [];

/// A test fixture: one wait queue and the number of elements in its key.
#[derive(Default)]
struct Queue {
    waiters: Waiters,
    elements: usize,
    now: u64,
}

fn waiter(node: u16, client: u64) -> Waiter {
    Waiter { node: NodeId(node), worker: 0, client, call: 1, key: 0 }
}

fn stand(want: &[u8], place: Place) -> WaitTarget<'_> {
    WaitTarget { table: TableIndex::default(), hash: 7, key: b"jobs", want, place }
}

impl Queue {
    fn wait(&mut self, client: u64, place: Place) -> Place {
        self.waiters.wait(waiter(1, client), stand(LIST, place), Millis(self.now)).unwrap()
    }

    /// Serves the queue and returns the notified clients.
    fn notified(&mut self) -> Vec<u64> {
        let elements = self.elements;
        self.waiters.serve(Millis(self.now), |_| elements);
        self.waiters.take_notifications().iter().map(|waiter| waiter.client).collect()
    }

    fn push(&mut self, elements: usize) -> Vec<u64> {
        self.elements += elements;
        self.waiters.touch(TableIndex::default(), 7);
        self.notified()
    }

    /// Pops an element and leaves. Returns the clients notified afterwards.
    fn pop(&mut self, client: u64, place: Place) -> Vec<u64> {
        self.elements = self.elements.saturating_sub(1);
        self.waiters.touch(TableIndex::default(), 7);
        self.waiters.leave(waiter(1, client), stand(LIST, place));
        self.notified()
    }

    /// Lets time pass, and returns the roll call that is then due.
    fn tick(&mut self, ms: u64) -> Option<RollCall> {
        self.now += ms;
        self.waiters.tick(Millis(self.now));
        self.waiters.take_roll_calls(PartitionId(0), Millis(self.now)).pop().map(|(_, call)| call)
    }

    /// Delivers node 1's reply to a roll call, and returns the notified clients.
    fn reply(&mut self, call: RollCall, hashes: &[u64]) -> Vec<u64> {
        let keys = hashes.iter().map(|hash| (TableIndex::default(), *hash)).collect();
        self.waiters.on_roll_reply(NodeId(1), call, &PendingKeys::Some(keys), Millis(self.now));
        self.notified()
    }
}

fn new_leader(partition: u32, term: u64, now: u64) -> Queue {
    Queue { waiters: Waiters::of_new_leader(PartitionId(partition), Term(term)), elements: 0, now }
}

#[test]
fn one_element_notifies_only_the_oldest_client() {
    let mut queue = Queue::default();
    let places: Vec<Place> = (0..1000).map(|client| queue.wait(client, 0)).collect();
    assert!(places.is_sorted() && queue.notified().is_empty());
    assert_eq!(queue.push(1), [0]);
    assert_eq!(queue.pop(0, places[0]), NONE);
    assert_eq!(queue.push(1), [1]);
    assert_eq!(queue.push(1), NONE, "the next waiter is woken after this one returns");
    assert_eq!(queue.pop(1, places[1]), [2]);
    assert_eq!(queue.pop(2, places[2]), NONE);
    assert_eq!(queue.waiters.len(), 997);
}

#[test]
fn client_that_found_nothing_keeps_its_place() {
    let mut queue = Queue::default();
    let (first, second) = (queue.wait(1, 0), queue.wait(2, 0));
    assert_eq!(queue.push(1), [1]);
    // Another client popped the element first.
    queue.elements = 0;
    queue.pop(1, first);
    assert_eq!(queue.wait(1, first), first);
    assert_eq!(queue.push(1), [1]);
    assert_eq!(queue.pop(1, first), NONE);
    assert_eq!(queue.push(1), [2]);
    queue.pop(2, second);
    assert!(queue.waiters.is_empty() && queue.waiters.bytes() == 0);
}

#[test]
fn leaving_client_passes_on_the_turn() {
    let mut queue = Queue::default();
    let first = queue.wait(1, 0);
    queue.wait(2, 0);
    assert_eq!(queue.push(1), [1]);
    queue.waiters.leave(waiter(1, 1), stand(LIST, first));
    assert_eq!(queue.notified(), [2]);
    // This client has not received its place yet.
    queue.waiters.leave(waiter(1, 2), stand(LIST, 0));
    assert!(queue.waiters.is_empty());
}

#[test]
fn notified_client_is_dropped_only_if_its_node_reports_the_turn_as_unused() {
    let mut queue = Queue::default();
    let first = queue.wait(1, 0);
    queue.wait(2, 0);
    assert_eq!(queue.push(1), [1]);
    assert_eq!(queue.tick(TURN_CHECK_MS - 1), None);
    let call = queue.tick(1).unwrap();
    assert_eq!(queue.tick(60_000), Some(call), "the call is repeated");
    assert_eq!(queue.reply(call, &[7]), NONE);
    let next = queue.tick(TURN_CHECK_MS).unwrap();
    assert_eq!(queue.reply(call, &[]), NONE, "a duplicate of the first reply");
    assert_eq!(queue.reply(next, &[8]), [2]);
    // The dropped client is still alive and registers again.
    queue.wait(1, first);
    assert_eq!(queue.notified(), [1], "it does not wait for a client later in the queue");
}

#[test]
fn a_client_that_is_behind_is_notified_once_when_the_key_is_emptied() {
    let mut queue = Queue::default();
    let first = queue.wait(1, 0);
    queue.wait(2, 0);
    assert_eq!(queue.push(1), [1]);
    let last = queue.wait(3, 0);
    queue.waiters.note_behind(waiter(1, 3), stand(LIST, last));
    queue.waiters.leave(waiter(1, 1), stand(LIST, first));
    queue.waiters.serve(Millis(0), |_| 0);
    let notified = queue.waiters.take_notifications();
    assert!(matches!(notified[..], [one] if one.client == 3 && one.is_drained()), "{notified:?}");
    assert_eq!(notified[0].key_index(), 0);
    queue.elements = 0;
    assert_eq!(queue.push(0), NONE);
    assert_eq!(queue.push(1), [2]);
}

#[test]
fn deadline_applies_only_to_its_own_turn() {
    let mut queue = Queue::default();
    let first = queue.wait(1, 0);
    assert_eq!(queue.push(1), [1]);
    let call = queue.tick(TURN_CHECK_MS).unwrap();
    queue.wait(1, first);
    assert_eq!(queue.notified(), [1], "it is woken again");
    assert_eq!(queue.tick(TURN_CHECK_MS), Some(call));
    queue.reply(call, &[]);
    assert_eq!(queue.waiters.len(), 1, "the call has preceded the second turn");
    let call = queue.tick(TURN_CHECK_MS).unwrap();
    queue.reply(call, &[]);
    assert!(queue.waiters.is_empty());
}

#[test]
fn clients_of_a_suspected_node_are_skipped() {
    let mut queue = Queue::default();
    let place = queue.waiters.wait(waiter(2, 1), stand(LIST, 0), Millis(0)).unwrap();
    queue.wait(2, 0);
    assert_eq!(queue.push(1), [1]);
    queue.waiters.suspect(NodeId(2), true);
    assert_eq!(queue.notified(), [2]);
    queue.waiters.leave(waiter(1, 2), stand(LIST, 0));
    assert_eq!(queue.notified(), NONE);
    queue.waiters.suspect(NodeId(2), false);
    assert_eq!(queue.notified(), [1]);
    queue.waiters.forget_node(NodeId(2));
    queue.waiters.leave(waiter(2, 1), stand(LIST, place));
    assert!(queue.waiters.is_empty() && queue.waiters.bytes() == 0);
}

#[test]
fn shared_data_notifies_all_clients() {
    let mut queue = Queue::default();
    for client in 0..10 {
        queue.wait(client, 0);
    }
    queue.elements = ALL;
    assert_eq!(queue.push(0), (0..10).collect::<Vec<u64>>());
    assert_eq!(queue.push(0), NONE);
}

#[test]
fn different_wants_have_independent_queues() {
    let mut queue = Queue::default();
    queue.wait(1, 0);
    queue.waiters.wait(waiter(1, 2), stand(b"sorted set", 0), Millis(0)).unwrap();
    queue.waiters.serve(Millis(0), |stand| usize::from(stand.want != LIST));
    assert_eq!(queue.waiters.take_notifications(), [waiter(1, 2)]);
    assert!(!queue.waiters.has_work());
}

#[test]
fn caller_can_take_its_own_notification() {
    let mut queue = Queue { elements: 2, ..Queue::default() };
    queue.wait(1, 0);
    queue.waiters.serve(Millis(0), |_| 2);
    assert!(queue.waiters.has_work() && queue.waiters.take_notification(waiter(1, 1)));
    assert!(!queue.waiters.has_work() && !queue.waiters.take_notification(waiter(1, 1)));
}

#[test]
fn new_places_follow_those_of_earlier_leaders_whose_clocks_were_ahead() {
    let leaders = [(1, 1, 9_000), (1, 2, 8_000), (1, 900, 7_000), (2, 1, 6_000)];
    let places = leaders.map(|(id, term, now)| new_leader(id, term, now).wait(1, 0));
    assert!(places.is_sorted());
}

/// The previous leader's clients keep their priority, even over a new client that arrives
/// immediately and finds an element.
#[test]
fn new_leader_waits_for_clients_to_register_again() {
    let (mut before, mut queue) = (new_leader(0, 1, 0), new_leader(0, 2, 0));
    let old = [1, 2].map(|client| before.wait(client, 0));
    queue.waiters.await_clients_of(NodeId(1));
    let call = queue.tick(0).unwrap();
    queue.wait(3, 0);
    queue.wait(2, old[1]);
    assert_eq!(queue.push(1), NONE);
    queue.tick(60_000);
    assert_eq!(queue.reply(RollCall { term: Term(1), ..call }, &[]), NONE);
    assert_eq!(queue.reply(call, &[7, 8]), NONE);
    assert!(!queue.waiters.has_work(), "blocked waiters request no turn");
    queue.wait(1, old[0]);
    let call = queue.tick(100).unwrap();
    assert_eq!(queue.reply(call, &[8]), [1], "another key does not matter");
    assert_eq!(queue.pop(1, old[0]), NONE);
    assert_eq!(queue.push(1), [2]);
}

#[test]
fn new_leader_does_not_wait_for_a_suspected_or_lost_node() {
    let mut queue = new_leader(0, 2, 0);
    [2, 3].into_iter().for_each(|node| queue.waiters.await_clients_of(NodeId(node)));
    queue.wait(1, 0);
    queue.waiters.suspect(NodeId(2), true);
    assert_eq!(queue.push(1), NONE);
    queue.waiters.forget_node(NodeId(3));
    assert_eq!(queue.notified(), [1]);
}

/// A client may wait on one stream with 4,000 different ids. If the stream has not changed, only
/// the queues whose waiters changed are checked.
#[test]
fn waiter_change_checks_only_its_own_queue() {
    const MANY: u64 = 4_000;
    let mut waiters = Waiters::default();
    let mut looked = 0;
    let mut poll = |waiters: &mut Waiters| {
        looked = 0;
        waiters.serve(Millis(1), |_| {
            looked += 1;
            0
        });
        looked
    };
    let wants: Vec<[u8; 8]> = (0..MANY).map(u64::to_be_bytes).collect();
    let places: Vec<Place> = wants
        .iter()
        .map(|want| {
            let place = waiters.wait(waiter(1, 1), stand(want, 0), Millis(0)).unwrap();
            assert_eq!(poll(&mut waiters), 1);
            place
        })
        .collect();
    waiters.touch(TableIndex::default(), 7);
    assert_eq!(poll(&mut waiters), MANY, "the key may now have an element for each waiter");
    for (want, place) in wants.iter().zip(places) {
        waiters.leave(waiter(1, 1), stand(want, place));
        assert_eq!(poll(&mut waiters), 0);
    }
    assert!(waiters.is_empty() && waiters.bytes() == 0);
}

#[test]
fn yielding_clients_are_skipped_in_doubling_rounds() {
    let mut queue = Queue::default();
    let places: Vec<Place> = (0..1000).map(|client| queue.wait(client, 0)).collect();
    let (mut round, mut sizes) = (queue.push(1), Vec::new());
    while !round.contains(&200) {
        sizes.push(round.len());
        queue.now += 250;
        for client in round {
            let target = stand(LIST, places[client as usize]);
            queue.waiters.yield_turn(waiter(1, client), target, Millis(queue.now));
        }
        round = queue.notified();
    }
    assert_eq!(sizes, [1, 1, 1, 2, 4, 8, 16, 32, 64]);

    // A long time without yields restores the order.
    let call = queue.tick(YIELDS_RESET_MS).unwrap();
    assert_eq!(queue.reply(call, &[]).len(), 1);
}

#[test]
fn a_pop_ends_the_series_of_yields() {
    let mut queue = Queue::default();
    let places: Vec<Place> = (0..20).map(|client| queue.wait(client, 0)).collect();
    for stuck in (0..16).step_by(2) {
        assert_eq!(queue.push(1), [stuck]);
        queue.waiters.yield_turn(waiter(1, stuck), stand(LIST, places[stuck as usize]), Millis(0));
        assert_eq!(queue.notified(), [stuck + 1]);
        queue.pop(stuck + 1, places[stuck as usize + 1]);
    }
}

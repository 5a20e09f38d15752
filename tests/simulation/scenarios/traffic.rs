//! Test data, and background clients for stories in which no client may see an error.

use crate::client::{elements, text};
use crate::connection::Connection;
use crate::plan::CLIENT_PORT;
use crate::scripted::{Cluster, ms, show};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// The number of keys that [`fill`] writes.
pub const KEYS: usize = 60;

/// The pause between two rounds of one client.
const PAUSE: Duration = ms(40);

/// Sets `key:n` to `n`, for each `n` below [`KEYS`].
#[track_caller]
pub fn fill(cluster: &Cluster, id: u16, table: u8) {
    let writes: Vec<String> = (0..KEYS).map(|key| format!("SET key:{key} {key}")).collect();
    assert_eq!(cluster.connect_to_table(id, table).pipeline(&writes), ["OK"; KEYS]);
}

#[track_caller]
pub fn assert_filled(cluster: &Cluster, id: u16, table: u8) {
    let keys: String = (0..KEYS).map(|key| format!(" key:{key}")).collect();
    let values: Vec<String> = (0..KEYS).map(|key| format!("\"{key}\"")).collect();
    let reply = cluster.connect_to_table(id, table).call(&format!("MGET{keys}"));
    assert_eq!(reply, format!("[{}]", values.join(" ")));
}

/// A group of clients, each of which repeats a round of commands on one connection.
pub struct Traffic<'a> {
    cluster: &'a Cluster,
    is_stopped: Rc<Cell<bool>>,
}

impl Traffic<'_> {
    pub fn new(cluster: &Cluster) -> Traffic<'_> {
        Traffic { cluster, is_stopped: Rc::default() }
    }

    /// Adds a client that calls `round` with the numbers from 1, and does so at least once.
    pub fn repeat(
        &self,
        id: u16,
        table: u8,
        mut round: impl AsyncFnMut(&mut Connection, u64) + 'static,
    ) {
        let is_stopped = self.is_stopped.clone();
        self.cluster.spawn(async move {
            let mut connection = Connection::open(id, CLIENT_PORT).await.unwrap();
            expect(&mut connection, &format!("SELECT {table}"), "OK").await;
            for number in 1.. {
                round(&mut connection, number).await;
                if is_stopped.get() {
                    break;
                }
                tokio::time::sleep(PAUSE).await;
            }
        });
    }

    /// Adds a client that runs writes, transactions, scripts and scans on a filled strong table.
    pub fn add_mixed(&self, id: u16, table: u8) {
        let script = "redis.call('INCR',KEYS[1])return(redis.call('INCR',KEYS[2]))";
        let name = format!("client{}", crate::client::tick());
        self.repeat(id, table, async move |client, round| {
            let (one, other) = (format!("{name}:{}", round % 7), format!("{name}:x{}", round % 5));
            let next = round + 1;
            expect(client, &format!("INCR {name}"), round).await;
            expect(client, &format!("MSET {one} {round} {other} {round}"), "OK").await;
            expect(client, &format!("EVAL {script} 2 {one} {other}"), next).await;
            expect(client, &format!("MGET {one} {other}"), format!("[\"{next}\" \"{next}\"]"))
                .await;
            if round % 10 == 0 {
                assert_eq!(scan(client).await.len(), KEYS);
            }
        });
    }

    /// Adds a client that counts, and writes and deletes keys. Only its 8 counters remain.
    pub fn add_counters(&self, id: u16, table: u8) {
        self.repeat(id, table, async |client, round| {
            for key in 0..8 {
                expect(client, &format!("INCR counter:{key}"), round).await;
            }
            expect(client, &format!("SET short:{round} 1"), "OK").await;
            expect(client, &format!("DEL short:{round}"), 1).await;
        });
    }

    /// Waits until each client has finished its round.
    #[track_caller]
    pub fn stop(self) {
        self.is_stopped.set(true);
        self.cluster.step_until("the clients stop", || Rc::strong_count(&self.is_stopped) == 1);
    }
}

/// Sends a command, and checks its reply.
pub async fn expect(client: &mut Connection, line: &str, expected: impl ToString) {
    let reply = client.call(line).await.map_or_else(|error| format!("({error})"), |one| show(&one));
    assert_eq!(reply, expected.to_string(), "the reply to {line:.80}");
}

/// Returns the keys of [`fill`] that one complete `SCAN` finds.
async fn scan(client: &mut Connection) -> BTreeSet<String> {
    let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
    loop {
        let reply = client.call(&format!("SCAN {cursor} MATCH key:* COUNT 20")).await.unwrap();
        let [next, keys] = elements(&reply) else { panic!("SCAN returns {}", show(&reply)) };
        found.extend(elements(keys).iter().map(text));
        cursor = text(next);
        if cursor == "0" {
            return found;
        }
    }
}

//! `SCAN` across nodes.

use crate::client::{elements, text};
use crate::scripted::{Client, Cluster, Setup, ms};
use std::collections::BTreeSet;

/// Returns the next cursor and the keys of one page.
#[track_caller]
fn page(client: &mut Client, cursor: &str, count: &str) -> (String, Vec<String>) {
    let reply = client.query(&["SCAN", cursor, "COUNT", count]);
    let [cursor, keys] = elements(&reply) else { panic!("SCAN returns {reply:?}") };
    (text(cursor), elements(keys).iter().map(text).collect())
}

/// Scans through alternating nodes, and kills node 3 in the middle.
fn scan_survives_a_node(cluster: &Cluster) {
    let mut clients = Vec::from([1, 2, 3].map(|id| cluster.connect(id)));
    assert_eq!(page(&mut clients[0], "0", "10"), ("0".into(), Vec::new()));
    let keys: BTreeSet<String> = (0..300).map(|number| format!("key:{number}")).collect();
    let sets: Vec<String> = keys.iter().map(|key| format!("SET {key} 1")).collect();
    assert_eq!(clients[0].pipeline(&sets), ["OK"; 300]);
    // An eventual table replicates after it has replied.
    cluster.advance(ms(100));
    for client in &mut clients {
        let (cursor, found) = page(client, "0", "1000");
        assert_eq!((&*cursor, found.len()), ("0", keys.len()), "one page has all keys");
    }
    let (mut cursor, mut seen) = ("0".to_owned(), BTreeSet::new());
    for call in 0.. {
        if call == 10 {
            cluster.kill(3);
            clients.pop();
        }
        let turn = call % clients.len();
        let (next, found) = page(&mut clients[turn], &cursor, "10");
        seen.extend(found);
        cursor = next;
        if cursor == "0" {
            break;
        }
    }
    assert_eq!((clients.len(), seen), (2, keys));
}

#[test]
fn scan_fills_pages_and_survives_a_leader_change() {
    Setup::new().run(scan_survives_a_node);
}

#[test]
fn scan_of_an_eventual_table_survives_a_change_of_replica() {
    let class = "{ mode: eventual, replicas: 3, durability: interval }";
    Setup::new().class(class).run(scan_survives_a_node);
}

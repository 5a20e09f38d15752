//! Tests of `SCAN` across nodes.

use crate::harness::{Client, Cluster, TIMEOUT, eventually};
use std::collections::BTreeSet;

/// Returns the next cursor and the keys of one page, or `None` if the call failed.
fn page(client: &mut Client, cursor: u64, count: usize) -> Option<(u64, Vec<String>)> {
    let reply = client.query(&["SCAN", &cursor.to_string(), "COUNT", &count.to_string()]);
    redis::from_redis_value(reply.ok()?).ok()
}

/// Scans through alternating nodes, and kills the third node in the middle.
fn scan_survives_a_node(mut cluster: Cluster) {
    let mut clients = [1, 2, 3].map(|node| cluster.connect(node));
    assert_eq!(page(&mut clients[0], 0, 10), Some((0, Vec::new())));
    let keys: BTreeSet<String> = (0..600).map(|number| format!("key:{number}")).collect();
    let sets: Vec<String> = keys.iter().map(|key| format!("SET {key} 1")).collect();
    assert!(clients[0].pipeline(&sets).iter().all(|reply| reply == "OK"));
    for client in &mut clients {
        eventually("one page has all keys", TIMEOUT, || {
            page(client, 0, 1_000)
                .filter(|(cursor, found)| *cursor == 0 && found.len() == keys.len())
        });
    }
    let (mut cursor, mut seen, mut nodes) = (0, BTreeSet::new(), 3);
    for call in 0.. {
        if call == 20 {
            cluster.kill(3);
            nodes = 2;
        }
        let found;
        (cursor, found) =
            eventually("a page", TIMEOUT, || page(&mut clients[call % nodes], cursor, 10));
        seen.extend(found);
        if cursor == 0 {
            break;
        }
    }
    assert_eq!((nodes, seen), (2, keys));
}

#[test]
fn scan_fills_pages_and_survives_a_leader_change() {
    scan_survives_a_node(Cluster::start());
}

#[test]
fn scan_of_an_eventual_table_survives_a_change_of_replica() {
    let table = "{ mode: eventual, replicas: 3, durability: interval }";
    scan_survives_a_node(Cluster::start_networked_of(3, table));
}

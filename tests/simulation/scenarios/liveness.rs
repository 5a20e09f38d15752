//! Commands get their replies although disks are slow or hang.

use crate::scripted::{Client, Cluster, Condition, Setup, ms, seconds};

#[test]
fn write_on_a_hung_disk_gets_a_reply_even_without_a_successor() {
    Setup::new().with("partitions: 3").run(|cluster| {
        let key = cluster.key_on(2, "disk");
        cluster.kill(3);
        cluster.impose(2, Condition::HungDisk);
        let (begun, mut client) = (cluster.now(), cluster.connect(1));
        client.send(&format!("SET {key} x"));
        cluster.wait_for_log(2, &["has waited for the disk", "election_timeout"]);
        // The node exits 20 s after the warning.
        let reason = cluster.wait_for_exit(2);
        assert!(reason.contains("disk"), "{reason}");
        // Node 1 waits another 5 s for a leader that could have the write's receipt.
        assert!(client.reply().starts_with("-UNKNOWN"));
        assert!(cluster.now() - begun < seconds(22 + 5), "{:?}", cluster.now() - begun);
    });
}

/// An attempt of a blocking command waits 250 ms for its locks. That limit must not include the
/// time of the commit, or no attempt would ever succeed.
#[test]
fn blocking_commands_over_several_nodes_complete_on_slow_disks() {
    Setup::new().timing(|timing| timing.disk_ms = 0).run(|cluster| {
        let (first, second) = (cluster.key_on(1, "first"), cluster.key_on(2, "second"));
        let mut client = cluster.connect(3);
        assert_eq!(client.call(&format!("RPUSH {second} a b")), "2");
        client.send(&format!("BLPOP {first} {second} 0"));
        assert_eq!(reply_with_slow_syncs(cluster, &mut client), format!("[\"{second}\" \"a\"]"));
        client.send(&format!("BLMOVE {second} {first} LEFT LEFT 0"));
        assert_eq!(reply_with_slow_syncs(cluster, &mut client), "\"b\"");
    });
}

/// Waits for a reply while the disks of all nodes complete their syncs only every 300 ms.
fn reply_with_slow_syncs(cluster: &Cluster, client: &mut Client) -> String {
    let reply = (0..10).find_map(|_| {
        (1..=3).for_each(|id| cluster.impose(id, Condition::HungDisk));
        let reply = client.reply_within(ms(300));
        (1..=3).for_each(|id| cluster.lift(id, Condition::HungDisk));
        cluster.advance(ms(1));
        reply
    });
    reply.expect("a reply within ten syncs")
}

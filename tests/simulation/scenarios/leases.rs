//! The conditions under which a leader may serve reads and acknowledge writes.

use crate::scripted::{Cluster, Condition, Rule, Setup, ms};
use quorate_consensus::GroupRule;

fn setup() -> Setup {
    Setup::new().with("partitions: 3")
}

/// Stops a leader that holds a lease until its successor has overwritten a key. The old leader then
/// receives a read before any message from its peers.
fn read_at_replaced_leader(cluster: &Cluster, conditions: &[Condition]) {
    let (key, mut reader) = (cluster.key_on(1, "key"), cluster.connect(1));
    assert_eq!(reader.call(&format!("SET {key} old")), "OK");
    assert_eq!(reader.call(&format!("GET {key}")), "\"old\"");
    conditions.iter().for_each(|condition| cluster.impose(1, *condition));
    cluster.isolate(&[1]);
    cluster.wait_for("another node leads", ms(1_200), || {
        cluster.leader_of(&key, 2).filter(|leader| *leader != 1)
    });
    assert_eq!(cluster.call(2, &format!("SET {key} new")), "OK");
    reader.send(&format!("GET {key}"));
    cluster.advance(ms(10));
    conditions.iter().for_each(|condition| cluster.lift(1, *condition));
    cluster.after(ms(50), Cluster::heal);
    let reply = reader.reply();
    assert!(reply == "\"new\"" || reply.starts_with("-TRYAGAIN"), "the read returns {reply}");
}

#[test]
fn replaced_leader_serves_no_stale_read_after_a_pause() {
    let setup = setup().ignoring_absences().detects(Rule::ReadsNeedLease);
    setup.run(|cluster| read_at_replaced_leader(cluster, &[Condition::Paused]));
}

/// Only the wall clock shows that the lease has expired.
#[test]
fn replaced_leader_serves_no_stale_read_after_its_monotonic_clock_stood_still() {
    let setup = setup().ignoring_absences().detects(GroupRule::LeaseWatchesBothClocks);
    setup.run(|cluster| read_at_replaced_leader(cluster, &[Condition::Paused, Condition::Frozen]));
}

#[test]
fn leader_with_a_hung_disk_is_replaced() {
    setup().detects(GroupRule::StalledLeaderStepsDown).run(|cluster| {
        let (key, mut client) = (cluster.key_on(1, "key"), cluster.connect(1));
        cluster.impose(1, Condition::HungDisk);
        client.send(&format!("SET {key} 1"));
        cluster.wait_for("another node leads", ms(1_500), || {
            cluster.leader_of(&key, 2).filter(|leader| *leader != 1)
        });
        assert_eq!(cluster.call(2, &format!("SET {key} 2")), "OK");
    });
}

#[test]
fn write_is_not_acknowledged_before_a_quorum_has_synced_it() {
    setup().detects(GroupRule::AcknowledgeAfterSync).run(|cluster| {
        let (key, mut client) = (cluster.key_on(1, "key"), cluster.connect(1));
        [2, 3].into_iter().for_each(|id| cluster.impose(id, Condition::HungDisk));
        client.send(&format!("SET {key} 1"));
        let reply = client.reply_within(ms(200));
        cluster.cut_power(&[1, 2, 3]);
        [2, 3].into_iter().for_each(|id| cluster.lift(id, Condition::HungDisk));
        [2, 3].into_iter().for_each(|id| cluster.launch(id));
        cluster.wait_ready(2);
        let value = cluster.call(2, &format!("GET {key}"));
        assert!(reply.is_none() || value == "\"1\"", "the key is {value} after {reply:?}");
    });
}

//! The turns in which the followers apply a slow entry.

use super::*;

/// Commits a slow entry while node 3 is cut off, as if it were busy applying that entry.
fn in_first_turn() -> Cluster {
    let mut cluster = Cluster::with_leader(3);
    cluster.isolate(3);
    cluster[1].expect_apply_time(200);
    write(&mut cluster, 1, b"slow");
    write(&mut cluster, 1, b"fast");
    cluster.run(300);
    cluster
}

fn applied(cluster: &Cluster) -> [usize; 3] {
    [1, 2, 3].map(|node| cluster.data(node).len())
}

#[test]
fn follower_keeps_the_quorum_until_the_other_has_applied_the_entry() {
    let mut cluster = in_first_turn();
    assert_eq!(applied(&cluster), [2, 0, 0]);
    cluster.heal();
    assert!(cluster.run_until(400, |cluster| applied(cluster)[2] == 2));
    cluster.run(200);
    assert_eq!(applied(&cluster), [2, 2, 2]);
}

#[test]
fn turn_of_a_failed_follower_times_out() {
    let mut cluster = in_first_turn();
    cluster.run(1_300);
    assert_eq!(applied(&cluster), [2, 0, 0]);
    cluster.run(400);
    assert_eq!(applied(&cluster), [2, 2, 0]);
}

#[test]
fn only_follower_is_not_held_back() {
    let mut cluster = Cluster::with_leader(2);
    cluster[1].expect_apply_time(200);
    write(&mut cluster, 1, b"slow");
    cluster.run(200);
    assert_eq!(cluster.data(2), [b"slow"]);
}

#[test]
fn follower_that_stores_a_membership_change_knows_all_earlier_commits() {
    let knows_earlier_commits = || {
        let mut cluster = in_first_turn();
        let change = cluster[1].change(MemberChange::AddLearner(replica_id(4))).unwrap();
        cluster.drive_all(1);
        cluster.deliver_until(|cluster| cluster[2].last_index() == change.index);
        cluster[2].commit_index() + 1 >= change.index
    };
    assert!(knows_earlier_commits());
    assert!(!broken(GroupRule::MemberChangesRevealCommits, knows_earlier_commits));
}

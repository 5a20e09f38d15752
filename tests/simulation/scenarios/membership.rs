//! Nodes that join, leave, change their address or stay dead while the cluster serves.

use super::traffic::{Traffic, assert_filled, fill};
use crate::client::{elements, number, text};
use crate::connection::Connection;
use crate::plan::{CLIENT_PORT, PEER_PORT, host};
use crate::scripted::{Cluster, DECOMMISSIONED, Setup, TIMEOUT, ms, show};
use quorate_base::ids::PartitionId;
use quorate_cluster::map::ClusterMap;
use quorate_resp::Value;
use quorate_wal::Disk;
use serde_json::Value as Json;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;

/// Returns a `cluster.yaml` with the given nodes, the cluster's partition count and `settings`.
pub fn file(cluster: &Cluster, nodes: &[u16], settings: &str) -> String {
    cluster.yaml_of(nodes, &format!("partitions: {}\n{settings}\n", cluster.partitions()))
}

/// Returns the cluster map in a node's status.
#[track_caller]
pub fn map(cluster: &Cluster, id: u16) -> Json {
    cluster.status(id).expect("a status")["map"].take()
}

pub fn parse_map(map: &Json) -> ClusterMap {
    ClusterMap::parse(map.to_string().as_bytes()).unwrap()
}

/// Returns the partitions of which a node has a replica, according to the node itself.
#[track_caller]
pub fn held(cluster: &Cluster, id: u16) -> BTreeSet<u16> {
    partitions_in(&cluster.status(id).expect("a status"))
}

fn partitions_in(status: &Json) -> BTreeSet<u16> {
    let replicas = status["replicas"].as_array().into_iter().flatten();
    replicas.map(|one| one["id"].as_u64().unwrap() as u16).collect()
}

fn is_moving(map: &Json) -> bool {
    map["placement"]
        .as_object()
        .into_iter()
        .flat_map(|all| all.values())
        .any(|one| one["moving"].is_object())
}

/// Waits until `nodes` are the only members, no move is in progress, and their shares of each
/// storage class differ by at most one. `replicas` is the sum of the classes' replica counts.
#[track_caller]
pub fn wait_balanced(cluster: &Cluster, nodes: &[u16], replicas: usize) {
    let total = replicas * usize::from(cluster.partitions());
    cluster.wait_for("the replicas are balanced", 2 * TIMEOUT, || {
        let is_settled = |map: &Json| {
            map["members"].as_object().is_some_and(|all| all.len() == nodes.len())
                && !is_moving(map)
        };
        let mut shares = BTreeMap::new();
        for (index, id) in nodes.iter().enumerate() {
            let status = cluster.status(*id).filter(|status| is_settled(&status["map"]))?;
            let schema = parse_map(&status["map"]).schema;
            for partition in partitions_in(&status) {
                // The copies of an eventual class are balanced together.
                let class =
                    schema.class_of(PartitionId(partition.into()))?.replica_classes().next();
                shares.entry(class).or_insert(vec![0; nodes.len()])[index] += 1;
            }
        }
        let is_even = |all: &Vec<usize>| all.iter().all(|a| all.iter().all(|b| *a <= b + 1));
        (shares.values().all(is_even) && shares.values().flatten().sum::<usize>() == total)
            .then_some(())
    });
}

/// Waits until `admin status` exits with 0.
#[track_caller]
pub fn wait_healthy(cluster: &Cluster) {
    cluster.wait_for("the cluster is healthy", TIMEOUT, || cluster.try_admin("status").ok());
}

/// Runs `admin decommission`, waits until the nodes have shut down, and returns the output.
#[track_caller]
pub fn decommission(cluster: &Cluster, nodes: &[u16]) -> String {
    let ids: String = nodes.iter().map(|id| format!(" {id}")).collect();
    let output = cluster.admin(&format!("decommission{ids}"));
    nodes.iter().for_each(|id| assert_eq!(cluster.wait_for_exit(*id), DECOMMISSIONED));
    output
}

/// Moves are expensive to simulate, and four nodes can share four partitions evenly.
pub fn few_partitions() -> Setup {
    Setup::new().with("partitions: 4")
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn clients_see_no_errors_while_nodes_join_and_leave() {
    Setup::new().run(|cluster| {
        fill(cluster, 1, 0);
        let (mut blocked, mut subscriber) = (cluster.connect(3), cluster.connect(3));
        blocked.send("BLPOP queue 0");
        subscriber.call("SUBSCRIBE news");
        assert_eq!(cluster.call(1, "ACL SETUSER early on >secret +ping"), "OK");
        let traffic = Traffic::new(cluster);
        traffic.add_mixed(3, 0);
        cluster.join(2);
        traffic.add_mixed(4, 0);
        cluster.join(4);
        cluster.admin("moves wait");
        wait_balanced(cluster, &[1, 2, 3, 4, 5], 3);
        // Node 1 has led the partition of the map and the users.
        let output = decommission(cluster, &[1, 2]);
        assert!(output.ends_with("update the configuration file, and delete the old data\n"));
        wait_balanced(cluster, &[3, 4, 5], 3);
        traffic.stop();

        assert_filled(cluster, 5, 0);
        assert_eq!(cluster.call(5, "RPUSH queue job"), "1");
        assert_eq!(blocked.reply(), r#"["queue" "job"]"#);
        assert_eq!(cluster.call(5, "PUBLISH news hello"), "1");
        assert_eq!(subscriber.reply(), r#"["message" "news" "hello"]"#);
        assert_eq!(cluster.call(5, "AUTH early secret"), "OK");
        assert!(cluster.admin("status").starts_with("Healthy: all 3 nodes are up"));
        cluster.admin("status --verify");
    });
}

#[test]
fn cluster_survives_the_loss_of_a_zone_and_keeps_its_third_zone() {
    Setup::new().nodes(4).zones(&["a", "a", "b", "c"]).run(|cluster| {
        fill(cluster, 3, 0);
        cluster.admin_fails("decommission 4", "zone a would hold a quorum");
        cluster.kill_all(&[1, 2]);
        assert_filled(cluster, 3, 0);
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn commands_name_a_missing_node_instead_of_waiting_for_it() {
    few_partitions().nodes(4).run(|cluster| {
        cluster.kill(3);
        cluster.admin_fails("decommission 2", "restart or replace node 3 first");
        let begun = cluster.now();
        let output = cluster.admin_fails("moves wait", "the replicas on node 3 are unavailable");
        assert!(output.contains("Not responding: node 3."));
        assert_eq!((cluster.now() - begun).as_secs(), 30);
    });
}

#[test]
fn removed_node_is_refused_when_it_returns_with_its_data() {
    few_partitions().run(|cluster| {
        fill(cluster, 1, 0);
        cluster.join(1);
        cluster.kill(2);
        cluster.admin("decommission 2");
        wait_balanced(cluster, &[1, 3, 4], 3);
        // The peers refuse the first start. The second one does not need them.
        for _ in 0..2 {
            cluster.launch(2);
            let reason = cluster.wait_for_exit(2);
            assert!(reason.contains("has been removed") && reason.contains("new --id and --join"));
            cluster.isolate(&[2]);
        }
        cluster.heal();
        cluster.lose_disk(2);
        cluster.launch_joining(2, 1);
        let reason = cluster.wait_for_exit(2);
        assert!(reason.contains("ids are never reused: choose a new id, such as 5"));
        assert_filled(cluster, 4, 0);
    });
}

/// Returns `yaml` with another peer port for one node.
fn with_peer_port(yaml: &str, id: u16, port: u16) -> String {
    let entry = |port| format!("{}, client: {CLIENT_PORT}, peer: {port}", host(id));
    yaml.replace(&entry(PEER_PORT), &entry(port))
}

/// Waits until node 1 knows a node's new peer port.
#[track_caller]
fn wait_for_peer_port(cluster: &Cluster, id: u16, port: u16) {
    cluster.wait_for("the map has the new address", TIMEOUT, || {
        (map(cluster, 1)["members"][id.to_string()]["node"]["peer"] == port).then_some(())
    });
}

#[test]
fn node_changes_its_address_and_is_replaced_without_a_restart_elsewhere() {
    few_partitions().run(|cluster| {
        fill(cluster, 1, 0);
        cluster.kill(3);
        let yaml = with_peer_port(&cluster.yaml(), 3, 7103);
        cluster.set_yaml_of(3, &yaml);
        cluster.start(3);
        wait_for_peer_port(cluster, 3, 7103);
        cluster.wait_for("node 1 reaches all nodes", TIMEOUT, || {
            cluster.status(1)?["unreachable"].as_array()?.is_empty().then_some(())
        });
        assert_filled(cluster, 3, 0);

        cluster.lose_disk(2);
        cluster.wait_for_log(1, &["lost node 2"]);
        cluster.set_yaml_of(2, &with_peer_port(&yaml, 2, 7102));
        cluster.launch_joining(2, 1);
        wait_for_peer_port(cluster, 2, 7102);
        wait_healthy(cluster);
        cluster.kill(1);
        assert_filled(cluster, 2, 0);
    });
}

#[test]
fn apply_keeps_an_unlisted_node_and_announces_the_address_of_a_stopped_one() {
    few_partitions().run(|cluster| {
        cluster.join(1);
        cluster.admin_fails("apply", "add node 4 to the file");
        wait_balanced(cluster, &[1, 2, 3, 4], 3);
        cluster.kill(3);
        (1..=2).for_each(|id| _ = cluster.wait_for_log(id, &["lost node 3"]));
        cluster.set_yaml(&with_peer_port(&file(cluster, &[1, 2, 3, 4], ""), 3, 7103));
        cluster.admin("apply");
        wait_for_peer_port(cluster, 3, 7103);
    });
}

#[test]
fn replicas_of_a_dead_node_are_rebuilt_elsewhere() {
    few_partitions().nodes(4).with("moves: { rebuild_after: 3s }").run(|cluster| {
        fill(cluster, 1, 0);
        cluster.kill(1);
        cluster.advance(ms(2_900));
        assert!(!cluster.try_admin("status").unwrap_err().contains("Dead"));
        cluster.wait_for("the other nodes hold everything", TIMEOUT, || {
            (2..=4).all(|id| held(cluster, id).len() == 4).then_some(())?;
            let output = cluster.admin_fails("status", "Dead: node 1.");
            (!output.contains("Moves left")).then_some(())
        });
        cluster.pause(2);
        assert_filled(cluster, 3, 0);
        cluster.resume(2);
        cluster.launch(1);
        wait_balanced(cluster, &[1, 2, 3, 4], 3);
    });
}

#[test]
fn join_needs_the_same_tables() {
    few_partitions().run(|cluster| {
        let tables = "tables: [{ index: 1, durability: interval }]";
        cluster.set_yaml_of(4, &file(cluster, &[1, 2, 3, 4], tables));
        cluster.launch_joining(4, 1);
        let reason = cluster.wait_for_exit(4);
        assert!(reason.contains("differs in durability of table 1: 'interval' on the new node"));
        assert!(!cluster.log(1).contains("node 4 is joining"));

        cluster.set_yaml_of(4, &file(cluster, &[1, 2, 3, 4], ""));
        cluster.launch_joining(4, 1);
        cluster.wait_for_log(1, &["node 4 is active"]);
        cluster.wait_for_log(4, &["installed snapshot"]);
    });
}

#[test]
fn node_joins_through_any_of_several_members() {
    few_partitions().run(|cluster| {
        cluster.kill(1);
        cluster.set_yaml_of(4, &file(cluster, &[1, 2, 3, 4], ""));
        let mut config = cluster.config(4);
        config.join = vec![(host(1), PEER_PORT), (host(2), PEER_PORT)];
        cluster.launch_with(4, config);
        cluster.wait_for_log(2, &["node 4 is active"]);
    });
}

#[test]
fn node_refuses_to_start_without_the_map_that_its_replicas_follow() {
    few_partitions().run(|cluster| {
        cluster.join(1);
        wait_balanced(cluster, &[1, 2, 3, 4], 3);
        let (disk, path) = (cluster.disk(1), Path::new("/data/node-1/map"));
        let earlier = disk.bytes_of(path).unwrap();
        decommission(cluster, &[2]);
        cluster.kill(1);
        disk.clear_failures();
        disk.remove(path).unwrap();
        for problem in ["the file is missing", "the map is older than the replicas"] {
            cluster.launch(1);
            let reason = cluster.wait_for_exit(1);
            assert!(reason.contains(problem));
            assert!(reason.contains("copy this file from another node"));
            disk.put(path, &earlier);
        }
        disk.put(path, &cluster.disk(3).bytes_of(Path::new("/data/node-3/map")).unwrap());
        cluster.launch(1);
        wait_balanced(cluster, &[1, 3, 4], 3);
    });
}

#[test]
fn cluster_shrinks_to_one_node_only_with_force() {
    few_partitions().run(|cluster| {
        fill(cluster, 1, 0);
        cluster.set_yaml(&file(cluster, &[3], "defaults: { replicas: 1 }"));
        assert!(cluster.admin_fails("apply", "--force").contains("from 3 to 1"));
        cluster.admin("apply --force");
        (1..=2).for_each(|id| assert_eq!(cluster.wait_for_exit(id), DECOMMISSIONED));
        wait_balanced(cluster, &[3], 1);
        assert_filled(cluster, 3, 0);
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn member_returns_after_all_its_peers_were_replaced() {
    few_partitions().with("moves: { rebuild_after: 2s }").run(|cluster| {
        fill(cluster, 1, 0);
        cluster.kill(3);
        for id in 4..=6 {
            cluster.launch_joining(id, 1);
            cluster.wait_for_log(1, &[&format!("node {id} is active")]);
        }
        decommission(cluster, &[1, 2]);
        cluster.set_yaml_of(3, &file(cluster, &[3, 4, 5, 6], ""));
        cluster.launch(3);
        wait_balanced(cluster, &[3, 4, 5, 6], 3);
        assert_filled(cluster, 3, 0);
    });
}

/// Clients that transfer money and pass jobs through a queue. They connect to any of seven nodes,
/// and choose another one after each error.
#[derive(Default)]
struct Bank {
    is_closed: Cell<bool>,
    acknowledged_jobs: RefCell<Vec<String>>,
}

impl Bank {
    const ACCOUNTS: &str = "a b c d e f g h i j k l m n o p";

    fn open(cluster: &Cluster) -> Rc<Bank> {
        let bank = Rc::new(Bank::default());
        (1..=3).for_each(|seed| cluster.spawn(bank.clone().run_client(seed)));
        bank
    }

    async fn run_client(self: Rc<Bank>, seed: u64) {
        let mut rng = fastrand::Rng::with_seed(seed);
        while !self.is_closed.get() {
            let Ok(mut client) = Connection::open(rng.u16(1..=7), CLIENT_PORT).await else {
                continue;
            };
            while !self.is_closed.get() && self.transact(&mut client, &mut rng).await.is_some() {
                tokio::time::sleep(ms(100)).await;
                if rng.u8(..20) == 0 {
                    break;
                }
            }
        }
    }

    async fn transact(&self, client: &mut Connection, rng: &mut fastrand::Rng) -> Option<Value> {
        let mut call = async |line: &str| client.call(line).await.ok().filter(|it| !it.is_error());
        let (from, to) = (rng.char('a'..='p'), rng.char('a'..='p'));
        for line in ["MULTI", &format!("DECRBY {from} 7"), &format!("INCRBY {to} 7"), "EXEC"] {
            call(line).await?;
        }
        Bank::check_balances(&call(&format!("MGET {}", Bank::ACCOUNTS)).await?);
        let job = rng.u64(..).to_string();
        call(&format!("RPUSH jobs {job}")).await?;
        self.acknowledged_jobs.borrow_mut().push(job);
        call("BLMOVE jobs done LEFT RIGHT 0.01").await
    }

    fn check_balances(balances: &Value) {
        let total: i64 = elements(balances).iter().map(|one| number(one).unwrap()).sum();
        assert!(total == 0 && !balances.is_error(), "the balances are {}", show(balances));
    }

    fn close(self: &Rc<Bank>, cluster: &Cluster) {
        self.is_closed.set(true);
        cluster.step_until("the bank's clients stop", || Rc::strong_count(self) == 1);
    }

    /// Checks through a node that no money and no job was lost or duplicated.
    fn audit(&self, cluster: &Cluster, id: u16) {
        let mut client = cluster.connect(id);
        let mut query = |line: &str| client.query(&line.split(' ').collect::<Vec<_>>());
        Bank::check_balances(&query(&format!("MGET {}", Bank::ACCOUNTS)));
        let lists = [query("LRANGE jobs 0 -1"), query("LRANGE done 0 -1")];
        let jobs: Vec<String> = lists.iter().flat_map(elements).map(text).collect();
        let distinct: BTreeSet<&String> = jobs.iter().collect();
        assert_eq!(distinct.len(), jobs.len(), "a job was duplicated");
        let acknowledged = self.acknowledged_jobs.borrow();
        assert!(!acknowledged.is_empty() && acknowledged.iter().all(|job| distinct.contains(job)));
    }
}

#[track_caller]
fn restart_during_a_move(cluster: &Cluster, id: u16, observer: u16) {
    let is_due = || is_moving(&map(cluster, observer)).then_some(());
    cluster.wait_for("a move is in progress", TIMEOUT, is_due);
    cluster.kill(id);
    cluster.launch(id);
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn one_node_grows_to_seven_and_shrinks_to_three_others_while_nodes_are_killed() {
    Setup::new().nodes(1).with("partitions: 7").run(|cluster| {
        (2..=7).for_each(|id| drop(cluster.machine(id)));
        fill(cluster, 1, 0);
        let bank = Bank::open(cluster);

        cluster.set_yaml(&file(cluster, &[1, 2, 3], "defaults: { replicas: 3 }"));
        let plan = cluster.admin("apply --dry-run");
        assert!(plan.contains("add node 3") && plan.contains("tables 0-15 from 1 to 3"));
        assert_eq!(map(cluster, 1)["revision"], 1);
        cluster.admin("apply");
        (2..=3).for_each(|id| cluster.launch(id));
        restart_during_a_move(cluster, 2, 1);
        wait_balanced(cluster, &[1, 2, 3], 3);

        (4..=7).for_each(|id| cluster.launch_joining(id, id % 3 + 1));
        restart_during_a_move(cluster, 1, 2);
        wait_balanced(cluster, &[1, 2, 3, 4, 5, 6, 7], 3);

        cluster.set_yaml(&file(cluster, &[5, 6, 7], "defaults: { replicas: 3 }"));
        cluster.admin("apply --force");
        restart_during_a_move(cluster, 5, 6);
        cluster.kill(3);
        [1, 2, 4].iter().for_each(|id| assert_eq!(cluster.wait_for_exit(*id), DECOMMISSIONED));
        wait_balanced(cluster, &[5, 6, 7], 3);
        bank.close(cluster);

        cluster.kill_all(&[5, 6, 7]);
        (5..=7).for_each(|id| cluster.launch(id));
        cluster.wait_ready(7);
        assert_filled(cluster, 7, 0);
        bank.audit(cluster, 7);
    });
}

//! Health checks, backups and `WAIT` in a cluster whose tables have different replica counts.

use crate::harness::{Cluster, TIMEOUT, eventually, http};
use crate::membership::wait_healthy;
use crate::operations::{admin, admin_ok, rows};

/// Table 1 has partitions 12-23, table 2 has 24-59 (three replicas) and table 3 has 60-71.
const TABLES: &str = "tables:
  - { index: 1, replicas: 1, durability: none }
  - { index: 2, mode: eventual, replicas: 3, durability: none }
  - { index: 3, durability: interval }
";

fn wait_for_status(cluster: &Cluster, id: u16, status: &str) -> (u16, String) {
    eventually(&format!("node {id} is {status}"), TIMEOUT, || {
        let answer = http(cluster.ports(id).http, "/health");
        answer.filter(|(_, body)| body.contains(&format!(r#""status":"{status}""#)))
    })
}

#[test]
fn node_is_ready_while_it_reaches_a_quorum() {
    let mut cluster = Cluster::start_with(TABLES);
    let code = |cluster: &Cluster, id, path| http(cluster.ports(id).http, path).expect(path).0;
    cluster.kill(3);
    for id in [1, 2] {
        let (health, body) = wait_for_status(&cluster, id, "degraded");
        assert_eq!((health, code(&cluster, id, "/readyz")), (200, 200), "{body}");
    }

    // Node 1 still serves a third of table 1 and all of table 2.
    cluster.kill(2);
    assert_eq!(wait_for_status(&cluster, 1, "no_quorum").0, 503);
    let paths = ["/readyz", "/readyz?exclude=quorum", "/livez"];
    assert_eq!(paths.map(|path| code(&cluster, 1, path)), [503, 200, 200]);
}

#[test]
fn backup_names_unavailable_partitions_and_can_skip_their_tables() {
    let mut cluster = Cluster::start_with(TABLES);
    // A new eventual replica counts as catching up until all others have repaired it once.
    wait_healthy(&cluster);
    let mut client = cluster.connect(1);
    for table in 0..=4 {
        assert_eq!(client.call(&format!("SELECT {table}")), "OK");
        assert_eq!(client.call("MSET a 1 b 2"), "OK");
    }
    cluster.kill(3);
    let out = eventually("only the partitions without a quorum lack a leader", TIMEOUT, || {
        let (_, out, _) = admin(&cluster, &["status", "--partitions"]);
        let count = |column: usize, cell| {
            rows(&out, "PARTITION").iter().filter(|row| row[column] == cell).count()
        };
        (count(2, "none") == 16 && count(1, "unavailable") == 4).then_some(out)
    });
    let sentence =
        "Unavailable: node 3 is down, and 4 partitions of table 1 cannot be served; data";
    assert!(out.starts_with(sentence), "{out}");
    let tables: Vec<String> = rows(&out, "TABLES").iter().map(|row| row[..4].join("|")).collect();
    let expected =
        ["0, 4-15|strong|sync|3", "1|strong|none|1", "2|eventual|none|3", "3|strong|interval|3"];
    assert_eq!(tables, expected);

    let temp_dir = tempfile::TempDir::new().unwrap();
    let dir = temp_dir.path().to_str().unwrap();
    let (code, _, err) = admin(&cluster, &["backup", dir, "--timeout", "2"]);
    assert_eq!(code, Some(1), "{err}");
    for words in ["partitions 20-23 of table 1", "node 3", "--skip-tables 1,2 ", "retrying"] {
        assert!(err.contains(words), "{words}: {err}");
    }
    // Table 4 shares its partitions with table 0.
    let out = admin_ok(&cluster, &["backup", dir, "--skip-tables", "1,2,4"]);
    assert!(out.starts_with("backed up 4 keys") && out.contains("without tables 1-2, 4"), "{out}");

    let mut other = Cluster::new(1);
    other.start_all();
    assert!(admin_ok(&other, &["restore", dir]).contains("without tables 1-2, 4"));
    let mut client = other.connect(1);
    for (table, keys) in ["2", "0", "0", "2", "0"].into_iter().enumerate() {
        assert_eq!(client.call(&format!("SELECT {table}")), "OK");
        assert_eq!(client.call("DBSIZE"), keys, "table {table}");
    }
    // The connection has selected table 4, which is not in the backup and so could not be restored.
    assert_eq!(client.call("SET only here"), "OK");
    let (code, _, err) = admin(&other, &["restore", dir, "--force"]);
    assert!(code == Some(1) && err.contains("1 keys of table 4"), "{err}");
    assert_eq!(client.call("DBSIZE"), "1");
}

#[test]
fn wait_counts_the_replicas_of_the_connections_writes() {
    let cluster = Cluster::start_with(TABLES);
    for (commands, wait, wait_aof) in [
        ("PING", "1", "[1 1]"),
        ("SET a 1", "1", "[1 1]"),
        ("EVAL return(1) 0", "1", "[1 1]"),
        ("SET a 1; SELECT 1; GET a; MGET a b", "1", "[1 1]"),
        ("SELECT 1; SET a 1; SELECT 0; SET a 1", "0", "[0 0]"),
        ("SELECT 1; SET a 1; WAIT 1 0; SELECT 0; SET a 1", "1", "[1 1]"),
        ("SELECT 1; MSET a 1 b 2; SELECT 0", "0", "[0 0]"),
        ("SELECT 1; BLPOP list 0.01; SELECT 0", "0", "[0 0]"),
        ("SELECT 2; SET a 1", "0", "[0 0]"),
        ("SELECT 3; SET a 1", "1", "[0 0]"),
        ("EVAL redis.call('select',1)redis.call('set','z',1) 0", "0", "[0 0]"),
        ("EVAL redis.call('select',3)redis.call('set',KEYS[1],1) 1 z", "1", "[0 0]"),
        ("EVAL redis.call('select',1)redis.call('set',KEYS[1],1) 1 a", "0", "[0 0]"),
        ("EVAL redis.call('select',1)redis.call('set',KEYS[1],1) 1 b", "0", "[0 0]"),
        ("MULTI; EVAL redis.call('copy','a','d','DB',1) 0; EXEC", "0", "[0 0]"),
        ("COPY a c DB 1", "0", "[0 0]"),
        ("MULTI; SELECT 1; SET a 1; SELECT 0; EXEC", "0", "[0 0]"),
        ("SELECT 1; MULTI; SELECT 0; SET a 1; EXEC", "1", "[1 1]"),
    ] {
        let mut client = cluster.connect(1);
        for command in commands.split(';') {
            let reply = client.call(command);
            assert!(!reply.starts_with('-'), "{command}: {reply}");
        }
        assert_eq!(client.call("WAIT 1 100"), wait, "{commands}");
        assert_eq!(client.call("WAITAOF 0 1 100"), wait_aof, "{commands}");
    }
}

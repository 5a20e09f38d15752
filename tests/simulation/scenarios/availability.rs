//! Health checks, backups and `WAIT` in a cluster whose tables have different replica counts.

use crate::scripted::{Cluster, FAILOVER, Setup, TIMEOUT, ms};
use std::time::Duration;

/// Table 1 has partitions 12-23, table 2 has 24-59 (three replicas) and table 3 has 60-71.
const TABLES: &str = "partitions: 12
tables:
  - { index: 1, replicas: 1, durability: none }
  - { index: 2, mode: eventual, replicas: 3, durability: none }
  - { index: 3, durability: interval }";

/// Waits until `/health` reports a status, and returns the response's code.
#[track_caller]
fn wait_for_health(cluster: &Cluster, id: u16, status: &str, limit: Duration) -> u16 {
    cluster.wait_for(&format!("node {id} is {status}"), limit, || {
        let (code, body) = cluster.http(id, "/health")?;
        body.contains(&format!(r#""status":"{status}""#)).then_some(code)
    })
}

/// Returns the cells of the table in `output` whose heading starts with `heading`.
fn rows<'a>(output: &'a str, heading: &str) -> Vec<Vec<&'a str>> {
    let lines = output.lines().skip_while(|line| !line.starts_with(heading)).skip(1);
    let lines = lines.take_while(|line| line.starts_with(|first: char| first.is_ascii_digit()));
    let cells = |line: &'a str| line.split("  ").map(str::trim).filter(|cell| !cell.is_empty());
    lines.map(|line| cells(line).collect()).collect()
}

/// Waits until the cluster is healthy. A new eventual replica counts as catching up until all
/// others have repaired it once.
fn wait_healthy(cluster: &Cluster) {
    cluster.wait_for("the cluster is healthy", TIMEOUT, || cluster.try_admin("status").ok());
}

#[test]
fn node_is_ready_while_it_reaches_a_quorum() {
    Setup::new().with(TABLES).run(|cluster| {
        let code = |id, path| cluster.http(id, path).unwrap().0;
        cluster.kill(3);
        for id in [1, 2] {
            assert_eq!(wait_for_health(cluster, id, "degraded", FAILOVER), 200);
            assert_eq!(code(id, "/readyz"), 200);
        }

        // Node 1 still serves a third of table 1 and all of table 2. The check tolerates a gap of
        // 2.8 s, which begins when its leaders have stepped down.
        cluster.kill(2);
        assert_eq!(wait_for_health(cluster, 1, "no_quorum", FAILOVER + ms(2_800)), 503);
        let paths = ["/readyz", "/readyz?exclude=quorum", "/livez"];
        assert_eq!(paths.map(|path| code(1, path)), [503, 200, 200]);
    });
}

#[test]
fn status_names_the_partitions_without_a_quorum() {
    Setup::new().with(TABLES).run(|cluster| {
        wait_healthy(cluster);
        cluster.kill(3);
        cluster.advance(FAILOVER);
        let output = cluster.admin_fails("status --partitions", "Unavailable");
        let sentence = "Unavailable: node 3 is down, and 4 partitions of table 1 cannot be served;";
        assert!(output.starts_with(&format!("{sentence} data")), "{output}");
        let partitions = rows(&output, "PARTITION");
        let count =
            |column: usize, cell| partitions.iter().filter(|row| row[column] == cell).count();
        assert_eq!((count(2, "none"), count(1, "unavailable")), (16, 4));

        let tables: Vec<_> = rows(&output, "TABLES").iter().map(|row| row[..4].join("|")).collect();
        let expected = [
            "0, 4-15|strong|sync|3",
            "1|strong|none|1",
            "2|eventual|none|3",
            "3|strong|interval|3",
        ];
        assert_eq!(tables, expected);
    });
}

#[test]
fn backup_names_unavailable_partitions_and_can_skip_their_tables() {
    Setup::new().with(TABLES).run(|cluster| {
        wait_healthy(cluster);
        for table in 0..=4 {
            assert_eq!(cluster.connect_to_table(1, table).call("MSET a 1 b 2"), "OK");
        }
        cluster.kill(3);
        cluster.advance(FAILOVER);
        let directory = tempfile::TempDir::new().unwrap();
        let path = directory.path().display();
        let error = cluster.admin_fails(&format!("backup {path} --timeout 2s"), "retrying");
        for words in ["partitions 20-23 of table 1", "node 3", "--skip-tables 1,2 "] {
            assert!(error.contains(words), "{words}: {error}");
        }
        // Table 4 shares its partitions with table 0.
        let output = cluster.admin(&format!("backup {path} --skip-tables 1,2,4"));
        assert!(output.contains("backed up 4 keys") && output.contains("without tables 1-2, 4"));

        // A new cluster of one node replaces the old one.
        (1..=3).for_each(|id| cluster.lose_disk(id));
        let settings = "partitions: 12\ndefaults: { mode: strong, replicas: 1, durability: sync }";
        cluster.set_yaml(&cluster.yaml_of(&[1], settings));
        cluster.start(1);
        assert!(cluster.admin(&format!("restore {path}")).contains("without tables 1-2, 4"));
        let sizes = [0, 1, 2, 3, 4].map(|table| cluster.connect_to_table(1, table).call("DBSIZE"));
        assert_eq!(sizes, ["2", "0", "0", "2", "0"]);

        // Table 4 is not in the backup, so a restore could not replace its keys.
        let mut client = cluster.connect_to_table(1, 4);
        assert_eq!(client.call("SET only here"), "OK");
        cluster.admin_fails(&format!("restore {path} --force"), "1 keys of table 4");
        assert_eq!(client.call("DBSIZE"), "1");
    });
}

#[test]
fn wait_counts_the_replicas_of_the_connections_writes() {
    Setup::new().with(TABLES).run(|cluster| {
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
    });
}

use super::*;

fn config(text: &str) -> Result<Config, YamlError> {
    super::config(text, &Environment::default(), 1)
}

#[track_caller]
fn problem(text: &str) -> String {
    Config::parse("c.yaml", text).expect_err("must be rejected").to_string()
}

/// Returns a four-line configuration for one node, followed by `more`.
fn with(more: &str) -> String {
    format!(
        "cluster: quorate\nnodes:\n  - {{ id: 1, host: a.example, client: 7001, peer: 7101, \
         http: 7201 }}\n\n{more}"
    )
}

/// Returns a five-line configuration for three nodes, followed by `more`.
fn three(more: &str) -> String {
    let node = |id| format!("  - {{ id: {id}, host: h{id}, client: 1, peer: 2, http: 3 }}\n");
    format!("cluster: quorate\nnodes:\n{}{more}", (1..=3).map(node).collect::<String>())
}

/// Returns a configuration with one valid node, followed by `node` as the second entry.
fn second(node: &str) -> String {
    format!(
        "cluster: quorate\nnodes:\n  - {{ id: 1, host: a.example, client: 7001, peer: 7101, \
         http: 7201 }}\n  - {node}\n"
    )
}

#[test]
fn advertised_addresses_replace_the_host_and_the_listed_ports() {
    let node = |more| second(&format!("{{ id: 2, host: b, client: 1, peer: 2, http: 3, {more} }}"));
    let text = node("sentinel: 4, advertise: { host: Public.example, sentinel: 40 }");
    let config = Config::parse("c.yaml", &text).expect("valid");
    let [plain, mapped] = config.nodes() else { panic!("two nodes") };
    assert_eq!(plain.advertised(7001), ("a.example", 7001));
    assert_eq!([1, 4].map(|port| mapped.advertised(port).1), [1, 40]);
    assert_eq!((mapped.advertised(1).0, mapped.host.as_str()), ("public.example", "b"));
    for (more, expected) in [
        ("advertise: { sentinel: 40 }", "node 2 has no `sentinel` port"),
        ("advertise: { peer: 20 }", "advertise.peer: unknown field"),
        ("advertise: { host: 0.0.0.0 }", "is not a reachable address"),
        ("advertise: { host: a.example, client: 7001 }", "a.example:7001 is already advertised"),
        ("cluster_client: 4", "only some nodes have a `cluster_client` port"),
        ("sentinel: 3", "port 3 is already used by node 2"),
    ] {
        let problem = problem(&node(more));
        assert!(problem.contains(expected), "{problem}");
    }
}

#[test]
fn sentinel_needs_a_client_port() {
    let text = "cluster: a\nnodes: [{ id: 1, host: a, client: 0, sentinel: 4 }]\nunixsocket: q\n";
    assert!(problem(text).contains("a Sentinel needs a port to offer"));
}

#[test]
fn errors_give_location_and_remedy() {
    let ways = (1..=3).flat_map(|replicas| ["none", "interval", "sync"].map(|way| (replicas, way)));
    let eventual: String = ways
        .zip(1..)
        .map(|((replicas, way), index)| {
            format!(
                "  - {{ index: {index}, mode: eventual, replicas: {replicas}, durability: {way} }}\n"
            )
        })
        .collect();
    let cases: &[(String, &str)] = &[
        // Invalid YAML, or not a single mapping.
        ("".into(), "c.yaml:1:1: expected fields of the form `name: value`, found nothing"),
        (
            "quorate".into(),
            "c.yaml:1:1: expected fields of the form `name: value`, found \"quorate\"",
        ),
        ("cluster: [".into(), "c.yaml:1:10: unclosed bracket '['"),
        (
            "cluster: x\ncluster: y".into(),
            "c.yaml:2:1: duplicate mapping key `cluster` is not allowed here",
        ),
        (
            "cluster: x\n---\ncluster: y".into(),
            "c.yaml:3:1: only single YAML document expected but multiple found",
        ),
        // Unknown or missing fields.
        (
            with("partition: 12"),
            "c.yaml:5:1: partition: unknown field; did you mean \"partitions\"?",
        ),
        (
            with("zzz: 12"),
            "c.yaml:5:1: zzz: unknown field; expected one of: cluster, nodes, data, partitions, defaults, tables, http_table, sentinel_master, replication, moves, archive, splits, limits, process_memory, threads, bind, unixsocket, unixsocketperm, log, users, requirepass, acl_file, tls, secret, http_token, insecure",
        ),
        (
            with("limits: { zzz: 1GiB }"),
            "c.yaml:5:11: limits.zzz: unknown field; expected one of: key, value, arguments, inline, query_buffer, pipeline, transaction, memory, connections, backup, idle, output_timeout, lock_wait, failover_wait, script_time, login",
        ),
        (
            with("limits:\n  conections: 3"),
            "c.yaml:6:3: limits.conections: unknown field; did you mean \"connections\"?",
        ),
        (
            with("log: { levle: info }"),
            "c.yaml:5:8: log.levle: unknown field; did you mean \"level\"?",
        ),
        (
            second("{ id: 2, hots: b }"),
            "c.yaml:4:14: nodes[1].hots: unknown field; did you mean \"host\"?",
        ),
        ("nodes: []".into(), "c.yaml:1:1: cluster: is missing; give the cluster a name"),
        ("cluster: x".into(), "c.yaml:1:1: nodes: is missing; list at least one node"),
        ("cluster: x\nnodes:".into(), "c.yaml:1:1: nodes: is missing; list at least one node"),
        (
            second("{ host: b }"),
            "c.yaml:4:5: nodes[1].id: is missing; set a unique node id, starting at 1",
        ),
        (
            second("{ id: 2 }"),
            "c.yaml:4:5: nodes[1].host: is missing; set the node's host name or IP address",
        ),
        (
            second("{ id: 2, host: b, client: 1, peer: 2 }"),
            "c.yaml:4:5: nodes[1].http: is missing; set a port number",
        ),
        (
            with("tables: [ { name: cache } ]"),
            "c.yaml:5:11: tables[0].index: is missing; set a table number from 0 to 15",
        ),
        // Values of the wrong type.
        ("cluster: 7".into(), "c.yaml:1:10: cluster: expected text, found 7; put it in quotes"),
        ("cluster: [ x ]".into(), "c.yaml:1:10: cluster: expected text, found a list"),
        (
            "cluster: x\nnodes: { id: 1 }".into(),
            "c.yaml:2:8: nodes: expected a list, found a mapping",
        ),
        (
            "cluster: x\nnodes: [ 1 ]".into(),
            "c.yaml:2:10: nodes[0]: expected fields of the form `name: value`, found 1",
        ),
        (
            with("partitions: many"),
            "c.yaml:5:13: partitions: expected a whole number, found \"many\"",
        ),
        (with("partitions: 1.5"), "c.yaml:5:13: partitions: expected a whole number, found 1.5"),
        (
            with("limits: { key: 64KX }"),
            "c.yaml:5:16: limits.key: expected a size such as 65536, 64KiB or 512MiB, found \"64KX\"",
        ),
        (
            with("limits: { key: -1 }"),
            "c.yaml:5:16: limits.key: expected a size such as 65536, 64KiB or 512MiB, found -1",
        ),
        (
            with("limits: { key: 99999999999999999GiB }"),
            "c.yaml:5:16: limits.key: expected a size such as 65536, 64KiB or 512MiB, found \"99999999999999999GiB\"",
        ),
        (
            with("limits: { lock_wait: soon }"),
            "c.yaml:5:22: limits.lock_wait: expected a time with a unit, such as 500ms, 5s, 2m or 7d, found \"soon\"",
        ),
        (
            with("log: { level: loud }"),
            "c.yaml:5:15: log.level: expected one of off, error, warn, info, debug, trace, found \"loud\"",
        ),
        // Names, hosts and addresses.
        (
            "cluster: my cluster".into(),
            "c.yaml:1:10: cluster: \"my cluster\" is not a valid name; use up to 64 letters, digits, -, _ or ., starting with a letter",
        ),
        (
            second("{ id: 2, host: 127.0.0.256 }"),
            "c.yaml:4:20: nodes[1].host: \"127.0.0.256\" is not a valid host name or IP address",
        ),
        (
            second("{ id: 2, host: \"a b\" }"),
            "c.yaml:4:20: nodes[1].host: \"a b\" is not a valid host name or IP address",
        ),
        (
            second("{ id: 2, host: \"a:7001\" }"),
            "c.yaml:4:20: nodes[1].host: \"a:7001\" is not a valid host name or IP address",
        ),
        (
            second("{ id: 2, host: 0.0.0.0 }"),
            "c.yaml:4:20: nodes[1].host: 0.0.0.0 is not a reachable address; set the node's host name or IP address (and `bind: 0.0.0.0` to listen on all addresses)",
        ),
        (
            with("bind: everywhere"),
            "c.yaml:5:7: bind: invalid address \"everywhere\"; use a local IP address, or 0.0.0.0 for all interfaces",
        ),
        // Numbers out of range.
        ("cluster: x\nnodes: []".into(), "c.yaml:2:8: nodes: is empty; list at least one node"),
        (second("{ id: 0 }"), "c.yaml:4:11: nodes[1].id: 0 is out of range; expected 1 to 65535"),
        (
            second("{ id: 65536 }"),
            "c.yaml:4:11: nodes[1].id: 65536 is out of range; expected 1 to 65535",
        ),
        (
            second("{ id: 2, host: b, client: 0 }"),
            "c.yaml:4:31: nodes[1].client: 0 is out of range; expected 1 to 65535",
        ),
        (
            second("{ id: 2, host: b, client: 70001 }"),
            "c.yaml:4:31: nodes[1].client: 70001 is out of range; expected 1 to 65535",
        ),
        (with("partitions: 0"), "c.yaml:5:13: partitions: 0 is out of range; expected 1 to 4096"),
        (
            with("partitions: 16384"),
            "c.yaml:5:13: partitions: 16384 is out of range; expected 1 to 4096",
        ),
        (with("threads: 0"), "c.yaml:5:10: threads: 0 is out of range; expected 1 to 256"),
        (
            with("limits: { key: 1GiB }"),
            "c.yaml:5:16: limits.key: 1073741824 bytes is out of range; expected 1 to 15728640 bytes",
        ),
        (
            with("limits: { connections: -5 }"),
            "c.yaml:5:24: limits.connections: -5 is out of range; expected 1 to 1000000",
        ),
        (
            with("limits: { lock_wait: 0 }"),
            "c.yaml:5:22: limits.lock_wait: 0 ms is out of range; expected 1 to 3600000 ms",
        ),
        (
            with("tables: [ { index: 16 } ]"),
            "c.yaml:5:20: tables[0].index: 16 is out of range; expected 0 to 15",
        ),
        // Duplicates.
        (
            second("{ id: 1 }"),
            "c.yaml:4:11: nodes[1].id: id 1 is already used; node ids must be unique",
        ),
        (
            second("{ id: 2, host: a.example, client: 7001 }"),
            "c.yaml:4:39: nodes[1].client: port 7001 is already used by node 1; nodes on one host need different ports",
        ),
        (
            second("{ id: 2, host: A.example, client: 7101 }"),
            "c.yaml:4:39: nodes[1].client: port 7101 is already used by node 1; nodes on one host need different ports",
        ),
        (
            second("{ id: 2, host: b, client: 7002, peer: 7002 }"),
            "c.yaml:4:43: nodes[1].peer: port 7002 is already used by node 2; each service needs a different port",
        ),
        (
            with("tables:\n  - { index: 1 }\n  - { index: 1 }"),
            "c.yaml:7:14: tables[1].index: table 1 is already listed; list each once",
        ),
        (
            with("tables:\n  - { index: 1, name: x }\n  - { index: 2, name: x }"),
            "c.yaml:7:23: tables[1].name: the name \"x\" is already used by table 1; table names must be unique",
        ),
        (
            with("limits: { failover_wait: 2h }"),
            "c.yaml:5:26: limits.failover_wait: 7200000 ms is out of range; expected 0 to 3600000 ms",
        ),
        (with("data: [ a ]"), "c.yaml:5:7: data: expected text, found a list"),
        (
            with("data: \"\""),
            "c.yaml:5:7: data: \"\" is not a valid path; set a directory, such as ./data",
        ),
        (
            with("data: ~/data"),
            "c.yaml:5:7: data: \"~/data\" starts with ~, which is not expanded; use an absolute path",
        ),
        // Replicas and durability.
        (
            with("defaults: { replicas: 3 }"),
            "c.yaml:5:23: defaults.replicas: 3 is out of range; in a cluster of 1 node it must be 1",
        ),
        (
            three("defaults: { replicas: 0 }"),
            "c.yaml:6:23: defaults.replicas: 0 is out of range; in a cluster of 3 nodes it must be 1 or 3",
        ),
        (
            three("defaults: { replicas: 2 }"),
            "c.yaml:6:23: defaults.replicas: 2 is out of range; in a cluster of 3 nodes it must be 1 or 3",
        ),
        (
            three("defaults: { replicas: 300 }"),
            "c.yaml:6:23: defaults.replicas: 300 is out of range; in a cluster of 3 nodes it must be 1 or 3",
        ),
        (
            three("tables: [ { index: 2, replicas: 5 } ]"),
            "c.yaml:6:33: tables[0].replicas: 5 is out of range; in a cluster of 3 nodes it must be 1 or 3",
        ),
        (
            three("defaults: { replicas: all }"),
            "c.yaml:6:23: defaults.replicas: expected a whole number, found \"all\"",
        ),
        (
            three("defaults: { durability: always }"),
            "c.yaml:6:25: defaults.durability: expected one of none, interval, sync, found \"always\"",
        ),
        (
            three("defaults: { durability: none }"),
            "c.yaml:6:25: defaults.durability: replicated strong tables need a log, which durability none disables; use sync or interval, or 1 replica",
        ),
        (
            three("tables: [ { index: 2, durability: none, replicas: 3 } ]"),
            "c.yaml:6:35: tables[0].durability: replicated strong tables need a log, which durability none disables; use sync or interval, or 1 replica",
        ),
        // The durability comes from the defaults, so the error points at the field that the table
        // sets.
        (
            three(
                "defaults: { replicas: 1, durability: none }\ntables: [ { index: 2, replicas: 3 } ]",
            ),
            "c.yaml:7:33: tables[0].replicas: replicated strong tables need a log, which durability none disables; use sync or interval, or 1 replica",
        ),
        // Replication.
        (
            with("replication: { hearbeat: 1s }"),
            "c.yaml:5:16: replication.hearbeat: unknown field; did you mean \"heartbeat\"?",
        ),
        (
            with("replication: { heartbeat: 5ms }"),
            "c.yaml:5:27: replication.heartbeat: 5 ms is out of range; expected 10 to 10000 ms",
        ),
        (
            with("replication: { election_timeout: 2m }"),
            "c.yaml:5:34: replication.election_timeout: 120000 ms is out of range; expected 40 to 60000 ms",
        ),
        (
            with("replication: { election_timeout: 399ms }"),
            "c.yaml:5:34: replication.election_timeout: an election timeout of 399 ms is too short for heartbeats every 100 ms; make it 400 ms or more",
        ),
        (
            with("replication: { heartbeat: 151ms }"),
            "c.yaml:5:27: replication.heartbeat: an election timeout of 600 ms is too short for heartbeats every 151 ms; make it 604 ms or more",
        ),
        (
            with("replication: { segment: 50% }"),
            "c.yaml:5:25: replication.segment: expected a size such as 65536, 64KiB or 512MiB, found \"50%\"",
        ),
        (
            with("replication: { segment: 1KiB }"),
            "c.yaml:5:25: replication.segment: 1024 bytes is out of range; expected 1048576 to 1073741824 bytes",
        ),
        (
            with("replication: { snapshot_after: 79MiB }"),
            "c.yaml:5:32: replication.snapshot_after: snapshot_after (82837504) is less than retain (16777216) plus segment (67108864); set it to at least 83886080 bytes",
        ),
        (
            with("replication: { retain: 193MiB }"),
            "c.yaml:5:24: replication.retain: snapshot_after (268435456) is less than retain (202375168) plus segment (67108864); set it to at least 269484032 bytes",
        ),
        (
            with("tables: [ { index: 2, mode: weak } ]"),
            "c.yaml:5:29: tables[0].mode: expected one of strong, eventual, found \"weak\"",
        ),
        (
            with("tables: [ { index: 2, conflict: siblings } ]"),
            "c.yaml:5:33: tables[0].conflict: applies only to eventual tables; set mode: eventual",
        ),
        (
            with("tables: [ { index: 2, mode: eventual, conflict: first } ]"),
            "c.yaml:5:49: tables[0].conflict: expected one of siblings, order, last-write, merge, found \"first\"",
        ),
        (with("http_table: 16"), "c.yaml:5:13: http_table: 16 is out of range; expected 0 to 15"),
        (
            with("http_table: carts\ntables: [ { index: 2, name: cart } ]"),
            "c.yaml:5:13: http_table: no table has the name \"carts\"; use a name from `tables`, or a number from 0 to 15",
        ),
        (
            with("http_table: [ 1 ]"),
            "c.yaml:5:13: http_table: expected a whole number, found a list",
        ),
        (
            three(&format!("partitions: 4096\ntables:\n{}", eventual)),
            "c.yaml:6:13: partitions: too many partitions for 28 storage classes (an eventual class counts as its replicas plus one); the maximum is 16384 in total",
        ),
    ];
    let wrong: Vec<_> = cases
        .iter()
        .map(|(text, message)| (text, message, problem(text)))
        .filter(|(_, message, found)| found != *message)
        .map(|(text, message, found)| format!("--- {text}\nexpected {message}\n   found {found}"))
        .collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn too_many_nodes_are_refused() {
    let node = |i| format!("  - {{ id: {i}, host: h{i}, client: 1, peer: 2, http: 3 }}\n");
    let cluster = |n| format!("cluster: x\nnodes:\n{}", (1..=n).map(node).collect::<String>());
    assert_eq!(config(&cluster(NODES_MAX)).map(|config| config.nodes.len()), Ok(NODES_MAX));
    assert_eq!(
        problem(&cluster(NODES_MAX + 1)),
        "c.yaml:3:3: nodes: 65 nodes are too many; the maximum is 64"
    );
}

#[test]
fn omitted_settings_use_defaults() {
    let config = config(&with("")).expect("valid");
    assert_eq!(config.partitions(), 1);
    assert_eq!(config.limits, Limits::default());
    assert_eq!(config.log_level, LevelFilter::Info);
    assert_eq!(config.bind, None);
    assert!(config.threads >= 1);
    assert_eq!(config.tables.len(), 16);
    assert!(config.tables.iter().all(|table| table.class.to_string() == "strong,1,sync"));
    assert_eq!(config.replication, Replication::default());
    assert_eq!(config.data_dir(NodeId(7)).to_str(), Some("./data/node-7"));
    // An empty section counts as absent, because all its lines may be commented out.
    let empty = self::config(&with("data:\ntables:\nreplication:\nlimits:\nlog:\nbind:\n"));
    assert_eq!(empty, Ok(config));
}

#[test]
fn replicas_and_durability_have_defaults_by_the_number_of_nodes() {
    let classes = |text: &str| {
        let config = config(text).expect("valid");
        config.classes().iter().map(Class::to_string).collect::<Vec<_>>()
    };
    assert_eq!(
        classes(&second("{ id: 2, host: b, client: 1, peer: 2, http: 3 }")),
        ["strong,1,sync"]
    );
    assert_eq!(classes(&three("")), ["strong,3,sync"]);
    assert_eq!(classes(&three("defaults: { replicas: 1 }")), ["strong,1,sync"]);
    assert_eq!(
        classes(&three(
            "tables:\n  - { index: 3, replicas: 1, durability: none }\n  - { index: 1 }"
        )),
        ["strong,3,sync", "strong,1,none"]
    );
}

#[test]
fn http_table_accepts_a_name_or_an_index() {
    let chosen = |more: &str| config(&with(more)).expect("valid").http_table.index();
    assert_eq!(chosen(""), 0);
    assert_eq!(chosen("http_table: 15"), 15);
    assert_eq!(chosen("http_table: carts\ntables: [ { index: 5, name: carts } ]"), 5);
}

#[test]
fn explicit_settings_are_parsed() {
    let config = config(
        "cluster: shop
nodes:
  - { id: 3, host: ::1, client: 1, peer: 2, http: 3 }
  - { id: 1, host: Db-1.Example, client: 1, peer: 2, http: 3 }
data: /var/lib/quorate
partitions: 7
threads: 2
bind: 0.0.0.0
log: { level: off }
tables:
  - { index: 5, name: carts, mode: strong, replicas: 1, durability: none }
replication: { election_timeout: 2s, heartbeat: 500ms, segment: 1MiB, snapshot_after: 3MiB, retain: 0 }
limits:
  key: 1KiB
  value: 2 MiB
  arguments: 9
  inline: 4096
  query_buffer: 4KiB
  pipeline: 16
  transaction: 2KiB
  memory: 3GiB
  connections: 8
  backup: 32MiB
  idle: 1m
  output_timeout: 1500ms
  lock_wait: 2m
  failover_wait: 0
",
    )
    .expect("valid");
    assert_eq!(config.cluster, "shop");
    let hosts: Vec<_> = config.nodes.iter().map(|n| (n.id.0, n.host.as_str())).collect();
    assert_eq!(hosts, [(1, "db-1.example"), (3, "::1")], "in order of id");
    assert_eq!(config.nodes[1].address(Service::Peer), "[::1]:2");
    assert_eq!(config.bind(&config.nodes[1], Service::Http), ("0.0.0.0".to_owned(), 3));
    assert_eq!((config.partitions(), config.threads), (7, 2));
    assert_eq!(config.log_level, LevelFilter::Off);
    assert_eq!(config.tables[5].name.as_deref(), Some("carts"));
    let limits = Limits {
        key: 1024,
        value: 2 << 20,
        arguments: 9,
        inline: 4096,
        query_buffer: 4 << 10,
        pipeline: 16,
        transaction: 2 << 10,
        memory: 3 << 30,
        connections: 8,
        backup: 32 << 20,
        idle: Duration::from_secs(60),
        output_timeout: Duration::from_millis(1500),
        lock_wait: Duration::from_secs(120),
        failover_wait: Duration::ZERO,
        ..Limits::default()
    };
    assert_eq!(config.limits, limits);
    let replication = Replication {
        election_timeout: Duration::from_secs(2),
        heartbeat: Duration::from_millis(500),
        segment: 1 << 20,
        snapshot_after: 3 << 20,
        retain: 0,
    };
    assert_eq!(config.replication, replication);
    assert_eq!(config.data_dir(NodeId(3)).to_str(), Some("/var/lib/quorate/node-3"));
    let classes: Vec<_> = config.classes().iter().map(Class::to_string).collect();
    assert_eq!(classes, ["strong,1,sync", "strong,1,none"]);
}

#[test]
fn key_limit_cannot_exceed_the_longest_storable_key() {
    assert!(problem(&three("limits: { key: 16MiB }")).contains("out of range"));
}

#[test]
fn tables_have_their_own_eviction_policy_and_budget() {
    let text = three(
        "defaults: { eviction: volatile-ttl }\ntables:\n  - { index: 1, eviction: allkeys-lru, \
         memory: 25%, replicas: 1, durability: none, failover: true }",
    );
    let config = Config::parse("c.yaml", &text).expect("valid");
    let [plain, cache, ..] = config.tables() else { panic!("16 tables") };
    assert_eq!((config.schema().eviction.name(), plain.eviction), ("volatile-ttl", None));
    assert_eq!(
        (cache.eviction, cache.memory),
        (EvictionPolicy::named("allkeys-lru"), Size::Percent(25))
    );
    assert_eq!((cache.class, cache.class.of_keys()), (Class::LEADER_ONLY, Class::IN_MEMORY));
    assert_eq!(config.class_of(config.catalog()), plain.class);

    for (text, expected) in [
        (three("tables: [{ index: 1, mode: eventual, eviction: allkeys-lru }]"), "cannot evict"),
        (three("tables: [{ index: 1, failover: true }]"), "set replicas: 1 and durability: none"),
        (with("tables: [{ index: 1, durability: none, failover: true }]"), "at least 3 nodes"),
    ] {
        assert!(problem(&text).contains(expected), "{}", problem(&text));
    }
}

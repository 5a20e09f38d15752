use super::*;
use std::path::Path;

fn local(nodes: u16) -> Config {
    Config::local(nodes, 7000).expect("valid")
}

#[test]
fn sample_is_valid_and_matches_the_local_cluster() {
    let sample =
        Config::parse("cluster.yaml", include_str!("../../../cluster.yaml")).expect("valid");
    assert_eq!(sample.nodes, local(3).nodes);
    assert_eq!(sample.cluster, "quorate");
    assert_eq!(sample.tables, local(3).tables, "all tables are strong and durable");
    assert_eq!(sample.replication, Replication::default());
    assert_eq!(sample.limits, Limits::default());
    assert_eq!(sample.data_dir(NodeId(2)), Path::new("./data/node-2"));
}

/// The sample file presents its commented-out settings as the defaults, so they must be valid and
/// equal the defaults.
#[test]
fn commented_sample_settings_equal_the_defaults() {
    let text = include_str!("../../../cluster.yaml");
    let setting = |line: &str| {
        let name = line.split(':').next().unwrap_or_default().trim_start();
        line.contains(':') && !name.is_empty() && !name.contains(' ')
    };
    // The security settings are examples, not defaults.
    let (head, rest) = text.split_once("# Authentication").expect("a section");
    let (security, tail) = rest.split_once("\n\n").expect("the end of the section");
    let examples = security.lines().filter_map(|line| line.strip_prefix("# "));
    let examples = examples.filter(|line| setting(line) || line.starts_with("  "));
    let examples: Vec<_> =
        examples.filter(|line| !line.starts_with(['`']) && !line.starts_with("acl_file")).collect();
    let protected = Config::parse("examples", &[text, &examples.join("\n")].concat());
    assert!(protected.expect("valid").security.tls.is_some());
    let uncommented: String = [head, tail]
        .concat()
        .lines()
        .filter(|line| *line != "# tables:" && !line.starts_with("# unixsocket:"))
        .filter(|line| !line.starts_with("# partitions:") && *line != "# archive:")
        .filter(|line| !line.starts_with("#   url:") && !line.starts_with("#   retention:"))
        .filter(|line| !line.starts_with("# bind") && !line.starts_with("# threads"))
        .map(|line| match line.strip_prefix("# ") {
            Some(rest) if setting(rest) => format!("{rest}\n"),
            _ => format!("{line}\n"),
        })
        .collect();
    for last in ["\n  failover_wait: 5s", "\n  retain: 16MiB"] {
        assert!(uncommented.contains(last), "{uncommented}");
    }
    let sample = Config::parse("cluster.yaml", text).expect("valid");
    assert_eq!(Config::parse("uncommented", &uncommented).expect("valid"), sample);
}

#[test]
fn unix_socket_has_a_path_per_node_and_octal_permissions() {
    let socket = |more: &str| {
        let text = "cluster: a\nnodes: [{ id: 1, host: a, client: 0 }]\nunixsocket: 'q{id}.sock'\n";
        Config::parse("c.yaml", &[text, more].concat()).ok()?.unix_socket
    };
    assert_eq!(socket("").expect("valid").path(NodeId(1)), "q1.sock");
    let mode = |digits| socket(&format!("unixsocketperm: {digits}")).map(|socket| socket.mode);
    assert_eq!(["", "770", "'0660'"].map(mode), [0o700, 0o770, 0o660].map(Some));
    assert_eq!(["780", "0o770", "0770", "rw"].map(mode), [None; 4]);
}

#[test]
fn local_cluster_derives_ports_from_the_base() {
    let config = local(3);
    let node = config.node(NodeId(2)).expect("listed");
    assert_eq!((node.client, node.peer, node.http), (7002, 7102, 7202));
    assert!(config.node(NodeId(4)).is_none());
    let refused = |nodes, base| Config::local(nodes, base).expect_err("refused").to_string();
    assert_eq!(refused(0, 7000), "--nodes 0 is out of range; expected 1 to 64");
    assert_eq!(refused(65, 7000), "--nodes 65 is out of range; expected 1 to 64");
    assert_eq!(
        refused(3, 65133),
        "--port 65133 is too high: 3 nodes use ports up to 65536; the maximum is 65132"
    );
    assert!(Config::local(3, 65132).is_ok());
}

#[test]
fn a_local_cluster_has_the_class_it_is_given() {
    let class = |nodes, replicas, durability| {
        let config = local(nodes).with_class(replicas, durability);
        config.map(|config| config.classes()[0].to_string()).map_err(|error| error.to_string())
    };
    assert_eq!(class(3, None, None).as_deref(), Ok("strong,3,sync"));
    assert_eq!(class(2, None, None).as_deref(), Ok("strong,1,sync"));
    assert_eq!(class(1, None, None).as_deref(), Ok("strong,1,sync"));
    assert_eq!(class(5, None, Some(Durability::Interval)).as_deref(), Ok("strong,3,interval"));
    assert_eq!(class(3, Some(1), Some(Durability::None)).as_deref(), Ok("strong,1,none"));
    let problem = |nodes, replicas, durability| class(nodes, replicas, durability).unwrap_err();
    assert_eq!(
        problem(3, Some(5), None),
        "--replicas: 5 is out of range; in a cluster of 3 nodes it must be 1 or 3"
    );
    assert_eq!(
        problem(3, None, Some(Durability::None)),
        "--durability: replicated strong tables need a log, which durability none disables; use \
         sync or interval, or 1 replica"
    );
}

#[test]
fn classes_are_ordered_by_durability() {
    assert!(Durability::None < Durability::Interval && Durability::Interval < Durability::Sync);
    let class = |replicas, durability| Class { mode: TableMode::Strong, replicas, durability };
    assert!(class(1, Durability::None) < class(1, Durability::Sync));
    assert!(class(1, Durability::Sync) < class(3, Durability::Interval));
    assert!(class(3, Durability::Interval) < class(3, Durability::Sync));
}

#[test]
fn digests_cover_only_shared_settings() {
    let digests = |config: &Config| {
        [config.shared_settings(), config.founding_settings()].map(|of| digest(&of))
    };
    let [shared, founding] = digests(&local(3));
    // Nodes running different builds compare the digests, so they may change only with the
    // protocol.
    assert_eq!([shared, founding], [2_127_508_422_973_795_095, 13_549_236_321_435_548_713]);

    let same = Config {
        bind: Some("0.0.0.0".to_owned()),
        threads: 9,
        limits: Limits { key: 1, ..Limits::default() },
        log_level: LevelFilter::Trace,
        data: "elsewhere".into(),
        replication: Replication { segment: 1, ..Replication::default() },
        ..local(3)
    };
    assert_eq!(digests(&same), [shared, founding]);

    // The nodes matter only while the cluster forms.
    for change in [
        |node: &mut Node| node.id = NodeId(9),
        |node: &mut Node| node.host = "b".to_owned(),
        |node: &mut Node| node.client = 1,
        |node: &mut Node| node.peer = 1,
        |node: &mut Node| node.http = 1,
        |node: &mut Node| node.zone = Some("east".to_owned()),
    ] {
        let mut other = local(3);
        change(&mut other.nodes[2]);
        assert!(digests(&other)[0] == shared && digests(&other)[1] != founding);
    }
    assert_ne!(
        digests(&Config { schema: table::schema_of(Some(13), &local(3).tables), ..local(3) })[0],
        shared
    );
    let interval = Class { durability: Durability::Interval, ..local(3).classes()[0] };
    for class in [interval, Class { replicas: 1, ..interval }] {
        assert_ne!(digests(&with_table(3, class))[0], shared);
    }
    let mut slower = local(3);
    slower.replication.election_timeout *= 2;
    assert_ne!(digests(&slower)[0], shared);
}

/// Returns the local three-node cluster with one table changed to `class`.
fn with_table(index: usize, class: Class) -> Config {
    let mut config = local(3);
    config.tables[index].class = class;
    config.schema = table::schema_of(config.schema.partitions, &config.tables);
    config
}

#[test]
fn layout_covers_only_data_placement() {
    let layout = local(3).layout();
    // These strings are stored on disk, so they may change only with the on-disk format.
    let tables = ["0"; 16].join(" ");
    let expected = [("partitions", "auto"), ("classes", "strong,3,disk"), ("tables", &tables)];
    assert_eq!(layout, expected.map(|(name, value)| (name, value.to_owned())));

    let mut moved = local(3);
    moved.nodes[0].host = "b".to_owned();
    moved.nodes[1].client = 1;
    moved.replication.election_timeout *= 2;
    moved.data = "elsewhere".into();
    assert_eq!(moved.layout(), layout);
    let weaker = local(3).with_class(None, Some(Durability::Interval)).expect("valid");
    assert_eq!(weaker.layout(), layout, "same partitions and placement");

    assert_eq!(local(5).layout(), layout);
    assert_ne!(
        Config { schema: table::schema_of(Some(13), &local(3).tables), ..local(3) }.layout(),
        layout
    );
    let cache = local(3).with_class(Some(1), Some(Durability::None)).expect("valid");
    assert_eq!(cache.layout(), [], "nothing is stored on disk");
    assert_ne!(local(3).with_class(Some(1), None).expect("valid").layout(), layout);
    let interval = Class { durability: Durability::Interval, ..local(3).classes()[0] };
    assert_ne!(with_table(3, interval).layout(), layout, "table 3 has separate partitions");
    assert_ne!(with_table(3, interval).layout(), with_table(4, interval).layout());
}

#[test]
fn clusters_of_different_names_place_keys_differently() {
    let other = Config { cluster: "other".to_owned(), ..local(3) };
    assert_ne!(other.hash_seed(), local(3).hash_seed());
    assert_eq!(local(3).hash_seed(), local(5).hash_seed());
}

#[test]
fn fnv1a_matches_published_test_vectors() {
    assert_eq!(fnv1a(b""), 0xcbf2_9ce4_8422_2325);
    assert_eq!(fnv1a(b"foobar"), 0x8594_4171_f739_67e8);
}

#[test]
fn read_error_names_the_file() {
    let error = Config::load(Path::new("/nowhere/cluster.yaml")).expect_err("missing");
    let text = error.to_string();
    assert!(text.starts_with("cannot read /nowhere/cluster.yaml: "), "{text}");
    assert_eq!(error.exit_code(), 2);
}

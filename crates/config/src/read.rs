//! Converts the parsed tree of `cluster.yaml` to a [`Config`], validating every setting.

use super::yaml::{Field, Section, Tree, YamlError};
use super::{
    Advertise, Class, Config, Conflict, DATA, Durability, EVENTUAL_REPLICAS_MAX,
    HEARTBEATS_PER_ELECTION, Limits, Moves, NODES_MAX, Node, Replication, SENTINEL_MASTER, Service,
    Table, TableMode, WORKER_THREADS_MAX, tables_of,
};
use crate::table::schema_of;
use crate::{Environment, Size, UnixSocket};
use log::LevelFilter;
use quorate_base::eviction::EvictionPolicy;
use quorate_base::ids::{NodeId, TABLES, TableIndex};
use quorate_base::schema::{PARTITIONS_MAX, SplitPolicy};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

const LEVELS: [(&str, LevelFilter); 6] = [
    ("off", LevelFilter::Off),
    ("error", LevelFilter::Error),
    ("warn", LevelFilter::Warn),
    ("info", LevelFilter::Info),
    ("debug", LevelFilter::Debug),
    ("trace", LevelFilter::Trace),
];

/// The upper bound for the `idle` and `output_timeout` timeouts: 24 days, in seconds.
const TIMEOUT_SECONDS_MAX: u64 = 24 * 86_400;

/// The maximum length of a cluster or table name.
const NAME_MAX: usize = 64;

/// Parses and validates the whole file, for a process that runs `sharing` of its nodes.
pub(super) fn config(
    text: &str,
    environment: &Environment,
    sharing: u16,
) -> Result<Config, YamlError> {
    let tree = Tree::parse(text)?;
    let root = Section::root(
        &tree,
        &environment.overrides,
        &environment.directory,
        &[
            "cluster",
            "nodes",
            "data",
            "partitions",
            "defaults",
            "tables",
            "http_table",
            "sentinel_master",
            "replication",
            "moves",
            "archive",
            "splits",
            "limits",
            "process_memory",
            "threads",
            "bind",
            "unixsocket",
            "unixsocketperm",
            "log",
            "users",
            "requirepass",
            "acl_file",
            "tls",
            "secret",
            "http_token",
            "insecure",
        ],
    )?;
    let cluster = root.require("cluster", "give the cluster a name")?;
    let cluster = name(&cluster)?;
    let unix_socket = unix_socket(&root)?;
    let nodes = nodes(&root.require("nodes", "list at least one node")?, unix_socket.is_some())?;
    let data = match root.get("data") {
        Some(field) => data(&field)?,
        None => environment.directory.join(DATA),
    };
    let partitions =
        root.get("partitions").map(|field| field.number(1..=PARTITIONS_MAX)).transpose()?;
    let mut defaults = Class::default_for(nodes.len());
    let mut default_eviction = None;
    if let Some(field) = root.get("defaults") {
        let section = field.section(&["mode", "replicas", "durability", "eviction"])?;
        defaults = class(&section, defaults, nodes.len())?;
        default_eviction = eviction(&section, defaults)?;
    }
    let tables = tables(root.get("tables"), defaults, nodes.len())?;
    let http_table = match root.get("http_table") {
        Some(field) => table_reference(&field, &tables)?,
        None => TableIndex::default(),
    };
    let sentinel_master = match root.get("sentinel_master") {
        Some(field) => name(&field)?,
        None => SENTINEL_MASTER.to_owned(),
    };
    let process_memory = root.get("process_memory").map(|field| field.size()).transpose()?;
    let process_memory = process_memory.unwrap_or(Size::Percent(100)).bytes(environment.memory);
    let memory = process_memory / u64::from(sharing);
    let replication = match root.get("replication") {
        Some(field) => replication(field)?,
        None => Replication::default(),
    };
    let replication = replication.fitted_to(memory);
    let limits = match root.get("limits") {
        Some(field) => limits(field, memory)?,
        None => Limits::fitted_to(memory),
    };
    let threads = match root.get("threads") {
        Some(field) => field.number(1..=WORKER_THREADS_MAX)?,
        None => super::default_worker_threads(),
    };
    let bind = match root.get("bind") {
        Some(field) => {
            let bind = field.text()?;
            if bind.parse::<IpAddr>().is_err() {
                return Err(field.error(format!(
                    "invalid address {bind:?}; use a local IP address, or 0.0.0.0 for all \
                     interfaces"
                )));
            }
            Some(bind.to_owned())
        }
        None => None,
    };
    let log = root.get("log").map(|field| field.section(&["level", "format"])).transpose()?;
    let log = |name| log.as_ref().and_then(|section| section.get(name));
    let log_level = log("level").map_or(Ok(LevelFilter::Info), |field| field.word(&LEVELS))?;
    let formats = [("text", false), ("json", true)];
    let log_is_json = log("format").map_or(Ok(false), |field| field.word(&formats))?;
    let sources = environment.overrides.iter().map(|one| &one.source);
    let variables = sources.map(|source| (source.clone(), root.uses(source))).collect();
    let security = super::security::security(&root, &nodes)?;
    let mut schema = schema_of(partitions, &tables);
    schema.eviction = default_eviction.unwrap_or_default();
    if let Some(field) =
        root.get("partitions").or(root.get("tables")).filter(|_| !schema.has_room())
    {
        return Err(field.error(format!(
        "too many partitions for {} storage classes (an eventual class counts as its replicas plus \
             one); the maximum is {} in total",
        schema.range_count(), quorate_base::ids::PartitionId::INDEXES
    )));
    }
    Ok(Config {
        cluster,
        nodes,
        schema,
        catalog: None,
        archive: root.get("archive").map(crate::ArchiveConfig::read).transpose()?,
        moves: root.get("moves").map_or(Ok(Moves::default()), moves)?,
        splits: root.get("splits").map_or(Ok(SplitPolicy::default()), splits)?,
        join: Vec::new(),
        is_local: sharing > 1,
        tables,
        http_table,
        sentinel_master,
        data,
        replication,
        bind,
        threads,
        limits,
        security,
        log_level,
        log_is_json,
        unix_socket,
        process_memory,
        node_memory: memory,
        variables,
        settings: Vec::new(),
        skip_unreadable_keys: false,
        file: None,
    })
}

fn unix_socket(root: &Section<'_>) -> Result<Option<UnixSocket>, YamlError> {
    let mode = match root.get("unixsocketperm") {
        Some(field) => {
            let number = field.number(0..=u32::MAX).map(|number| number.to_string());
            let digits = number.as_deref().or(field.text()).unwrap_or_default();
            // Without the owner's rights, the value is probably an octal number shown in decimal.
            let mode = u32::from_str_radix(digits, 8).ok();
            mode.filter(|mode| (0o600..=0o777).contains(mode)).ok_or_else(|| {
                field.error("expected three octal digits from 600 to 777, without a leading 0")
            })?
        }
        None => 0o700,
    };
    let path = root.get("unixsocket").map(|field| data(&field)).transpose()?;
    Ok(path.map(|path| UnixSocket { path: path.display().to_string(), mode }))
}

fn nodes(list: &Field<'_>, has_unix_socket: bool) -> Result<Vec<Node>, YamlError> {
    let entries = list.list()?;
    if entries.is_empty() {
        return Err(list.error("is empty; list at least one node"));
    }
    if entries.len() > NODES_MAX {
        return Err(
            list.error(format!("{} nodes are too many; the maximum is {NODES_MAX}", entries.len()))
        );
    }
    let mut nodes: Vec<Node> = Vec::with_capacity(entries.len());
    let is_alone = entries.len() == 1;
    for entry in entries {
        let section = entry.section(&[
            "id",
            "host",
            "client",
            "peer",
            "http",
            "tls_client",
            "sentinel",
            "cluster_client",
            "advertise",
            "zone",
        ])?;
        let node = node(&section, &nodes, is_alone)?;
        if let Some(field) = section.get("client").filter(|_| node.client == 0 && !has_unix_socket)
        {
            return Err(field.error("0 leaves clients no way to connect; also set unixsocket"));
        }
        nodes.push(node);
    }
    nodes.sort_by_key(|node| node.id);
    Ok(nodes)
}

/// Reads one node. `earlier` holds the nodes listed before it, to detect duplicate IDs and ports.
/// A node that `is_alone` in its cluster may leave ports closed.
fn node(section: &Section<'_>, earlier: &[Node], is_alone: bool) -> Result<Node, YamlError> {
    let field = section.require("id", "set a unique node id, starting at 1")?;
    let id = NodeId(field.number(1..=u16::MAX)?);
    if earlier.iter().any(|node| node.id == id) {
        return Err(field.error(format!("id {id} is already used; node ids must be unique")));
    }
    let host_field = section.require("host", "set the node's host name or IP address")?;
    let host = host(&host_field)?;
    let mut ports = Vec::new();
    let mut port = |field: Field<'_>| {
        let port = field.number(1..=u16::MAX)?;
        let here = earlier.iter().filter(|node| node.host == host);
        let mut used = here.flat_map(|node| node.ports().map(|port| (node.id, port)));
        if let Some((user, _)) = used.find(|(_, used)| *used == port) {
            return Err(field.error(format!(
                "port {port} is already used by node {user}; nodes on one host need different \
                 ports"
            )));
        }
        if ports.contains(&port) {
            return Err(field.error(format!(
                "port {port} is already used by node {id}; each service needs a different port"
            )));
        }
        ports.push(port);
        Ok(port)
    };
    let mut needed = |service: Service| match section.get(service.name()) {
        None if is_alone && service != Service::Client => Ok(0),
        Some(field) if is_alone && field.number(0..=0).is_ok() => Ok(0),
        _ => port(section.require(service.name(), "set a port number")?),
    };
    let (client, peer, http) =
        (needed(Service::Client)?, needed(Service::Peer)?, needed(Service::Http)?);
    let mut optional = |name| section.get(name).map(&mut port).transpose();
    let tls_client = optional("tls_client")?;
    let sentinel = optional("sentinel")?;
    let cluster_client = optional("cluster_client")?;
    if earlier.first().is_some_and(|one| one.cluster_client.is_some() != cluster_client.is_some()) {
        return Err(host_field.error(format!(
            "only some nodes have a `cluster_client` port; give one to all nodes or to none (see \
             node {id})"
        )));
    }
    if let Some(field) = section.get("sentinel").filter(|_| client == 0) {
        return Err(field.error("a Sentinel needs a port to offer; set `client`, or remove this"));
    }
    let advertise = Advertise::default();
    let zone = section.get("zone").as_ref().map(name).transpose()?;
    let mut node = Node {
        id,
        host,
        client,
        tls_client,
        peer,
        http,
        sentinel,
        cluster_client,
        advertise,
        zone,
    };
    let field = section.get("advertise");
    if let Some(field) = &field {
        node.advertise = self::advertise(field.clone(), &node)?;
    }
    check_advertised(&node, earlier)
        .map_err(|problem| field.unwrap_or(host_field).error(problem))?;
    Ok(node)
}

/// Reads the public host of `node`, and the public numbers of its client ports.
fn advertise(field: Field<'_>, node: &Node) -> Result<Advertise, YamlError> {
    let own = node.client_ports();
    let known: Vec<&str> = ["host"].into_iter().chain(own.iter().map(|(name, _)| *name)).collect();
    let section = field.section(&known)?;
    let mut ports = Vec::new();
    for (name, port) in own {
        let Some(field) = section.get(name) else { continue };
        let port = port.ok_or_else(|| {
            field.error(format!("node {} has no `{name}` port; add one, or remove this", node.id))
        })?;
        ports.push((port, field.number(1..=u16::MAX)?));
    }
    Ok(Advertise { host: section.get("host").as_ref().map(host).transpose()?, ports })
}

/// Checks that no two listeners advertise the same address, since it can lead to only one of them.
fn check_advertised(node: &Node, earlier: &[Node]) -> Result<(), String> {
    let mut seen = Vec::new();
    for one in earlier.iter().chain([node]) {
        for port in one.client_ports().into_iter().filter_map(|(_, port)| port) {
            let address = one.advertised(port);
            if let Some((user, _)) = seen.iter().find(|(_, used)| *used == address) {
                return Err(format!(
                    "{} is already advertised by node {user}; each port needs its own address",
                    super::host_and_port(address.0, address.1)
                ));
            }
            seen.push((one.id, address));
        }
    }
    Ok(())
}

/// Reads a host name or IP address that other machines can connect to.
fn host(field: &Field<'_>) -> Result<String, YamlError> {
    let host = field.text()?;
    if let Ok(address) = host.parse::<IpAddr>() {
        if address.is_unspecified() || address.is_multicast() {
            return Err(field.error(format!(
                "{host} is not a reachable address; set the node's host name or IP address (and \
                 `bind: {host}` to listen on all addresses)"
            )));
        }
        return Ok(host.to_owned());
    }
    let label = |label: &str| {
        let letters = label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_');
        (1..=63).contains(&label.len()) && letters && !label.starts_with('-')
    };
    // Do not accept a malformed IP address, such as 127.0.0.256, as a host name.
    let numeric = host.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    if host.len() > 253 || numeric || !host.split('.').all(label) {
        return Err(field.error(format!("{host:?} is not a valid host name or IP address")));
    }
    Ok(host.to_ascii_lowercase())
}

/// Reads the path of the data directory.
fn data(field: &Field<'_>) -> Result<PathBuf, YamlError> {
    let path = field.text()?;
    if path.is_empty() || path.contains('\0') {
        return Err(field.error(format!(
            "{path:?} is not a valid path; set a directory, such as \
                     {DATA}"
        )));
    }
    // A shell would expand `~` to the home directory, but here it would create a directory named
    // `~`.
    if path.starts_with('~') {
        return Err(field.error(format!(
            "{path:?} starts with ~, which is not expanded; use an \
                     absolute path"
        )));
    }
    field.file()
}

fn tables(list: Option<Field<'_>>, defaults: Class, nodes: usize) -> Result<Vec<Table>, YamlError> {
    let mut tables = tables_of(defaults);
    let mut listed: Vec<TableIndex> = Vec::new();
    for entry in list.map_or(Ok(Vec::new()), |list| list.list())? {
        let section = entry.section(&[
            "index",
            "name",
            "mode",
            "replicas",
            "durability",
            "conflict",
            "read",
            "write",
            "eviction",
            "memory",
            "failover",
            "placement",
            "partitions",
        ])?;
        let field = section.require("index", "set a table number from 0 to 15")?;
        let number = field.number(0..=TABLES as u8 - 1)?;
        let index = TableIndex::new(number).ok_or_else(|| field.error("no such table"))?;
        if listed.contains(&index) {
            return Err(field.error(format!("table {index} is already listed; list each once")));
        }
        listed.push(index);
        let name = match section.get("name") {
            Some(field) => {
                let name = name(&field)?;
                let same = |table: &&Table| table.name.as_ref() == Some(&name);
                if let Some(Table { index, .. }) = tables.iter().find(same) {
                    return Err(field.error(format!(
                        "the name \"{name}\" is already used by table {index}; table names must \
                     be unique"
                    )));
                }
                Some(name)
            }
            None => None,
        };
        let class = class(&section, defaults, nodes)?;
        let conflict = match section.get("conflict") {
            None => Conflict::Siblings,
            Some(field) if !class.is_eventual() => {
                return Err(field.error("applies only to eventual tables; set mode: eventual"));
            }
            Some(field) => field.word(&Conflict::ALL.map(|rule| (rule.name(), rule)))?,
        };
        let replicas = |name| match section.get(name) {
            None => Ok(1),
            Some(field) if !class.is_eventual() => {
                Err(field.error("applies only to eventual tables; set mode: eventual"))
            }
            Some(field) => field.number(1..=class.replicas),
        };
        let (read, write) = (replicas("read")?, replicas("write")?);
        let eviction = eviction(&section, class)?;
        let memory = section.get("memory").map_or(Ok(Size::Bytes(0)), |field| field.size())?;
        let class = with_failover(&section, class, nodes)?;
        let (placement, partitions) = placement(&section, class, &tables)?;
        tables[index.index()] = Table {
            index,
            name,
            class,
            conflict,
            read,
            write,
            eviction,
            memory,
            placement,
            partitions,
        };
    }
    Ok(tables)
}

/// Reads the eviction policy for tables of `class`, if there is one.
fn eviction(section: &Section<'_>, class: Class) -> Result<Option<EvictionPolicy>, YamlError> {
    let Some(field) = section.get("eviction") else { return Ok(None) };
    let policy = field.word(&EvictionPolicy::NAMED)?;
    if class.is_eventual() && policy != EvictionPolicy::NoEviction {
        return Err(field.error("eventual tables cannot evict; set mode: strong"));
    }
    Ok(Some(policy))
}

/// Returns the class of a table whose other settings give `class`, after its `failover` setting.
fn with_failover(section: &Section<'_>, class: Class, nodes: usize) -> Result<Class, YamlError> {
    let Some(field) = section.get("failover") else { return Ok(class) };
    if !field.flag()? {
        return Ok(class);
    }
    if class != Class::IN_MEMORY {
        return Err(field.error(
            "applies only to strong tables in one node's memory; set replicas: 1 and durability: none",
        ));
    }
    if nodes < usize::from(Class::LEADER_ONLY.replicas) {
        return Err(
            field.error(format!("needs at least 3 nodes, but the cluster has {nodes}; remove it"))
        );
    }
    Ok(Class::LEADER_ONLY)
}

/// Reads a reference to a table, given by name or by index.
fn table_reference(field: &Field<'_>, tables: &[Table]) -> Result<TableIndex, YamlError> {
    // A variable's number also reads as text, but a name starts with a letter.
    let Some(name) = field.text().ok().filter(|text| text.parse::<u8>().is_err()) else {
        let number = field.number(0..=TABLES as u8 - 1)?;
        return TableIndex::new(number).ok_or_else(|| field.error("no such table"));
    };
    let named = tables.iter().find(|table| table.name.as_deref() == Some(name));
    named.map(|table| table.index).ok_or_else(|| {
        field.error(format!(
            "no table has the name {name:?}; use a name from `tables`, or a number from 0 to 15"
        ))
    })
}

/// Reads a storage class. Omitted fields take their values from `defaults`.
fn class(section: &Section<'_>, defaults: Class, nodes: usize) -> Result<Class, YamlError> {
    let mut class = defaults;
    if let Some(field) = section.get("mode") {
        class.mode = field.word(
            &[TableMode::Strong, TableMode::Eventual { copy: 0 }].map(|mode| (mode.name(), mode)),
        )?;
    }
    let (replicas, durability) = (section.get("replicas"), section.get("durability"));
    if let Some(field) = &replicas {
        let number = field.number(i128::MIN..=i128::MAX)?;
        class.replicas = match class.is_eventual() {
            // Eventual tables need no majority, so an even replica count is allowed.
            true => field.number(1..=EVENTUAL_REPLICAS_MAX.min(nodes as u8))?,
            false => {
                Class::check_replicas(number, nodes).map_err(|problem| field.error(problem))?
            }
        };
    }
    if let Some(field) = &durability {
        class.durability = field.word(&Durability::ALL.map(|word| (word.name(), word)))?;
    }
    match (class.check(), durability.or(replicas)) {
        (Err(problem), Some(field)) => Err(field.error(problem)),
        // If neither field is set, both come from the defaults, which were already validated.
        _ => Ok(class),
    }
}

fn replication(field: Field<'_>) -> Result<Replication, YamlError> {
    const MS: fn(u64) -> Duration = Duration::from_millis;
    let section =
        field.section(&["election_timeout", "heartbeat", "segment", "snapshot_after", "retain"])?;
    let mut replication = Replication::default();
    let heartbeat = section.get("heartbeat");
    if let Some(field) = &heartbeat {
        replication.heartbeat = field.duration(MS(10)..=MS(10_000))?;
    }
    let election_timeout = section.get("election_timeout");
    if let Some(field) = &election_timeout {
        replication.election_timeout = field.duration(MS(40)..=MS(60_000))?;
    }
    let segment = section.get("segment");
    if let Some(field) = &segment {
        replication.segment = field.bytes(1 << 20..=1 << 30)?;
    }
    let retain = section.get("retain");
    if let Some(field) = &retain {
        replication.retain = field.bytes(0..=1 << 40)?;
    }
    let snapshot_after = section.get("snapshot_after");
    if let Some(field) = &snapshot_after {
        replication.snapshot_after = field.bytes(1 << 20..=1 << 40)?;
    }

    // Report a conflict between settings on a field that is in the file, not on a default.
    let shortest = replication.heartbeat * HEARTBEATS_PER_ELECTION;
    if let Some(field) = election_timeout.or(heartbeat)
        && replication.election_timeout < shortest
    {
        return Err(field.error(format!(
            "an election timeout of {} ms is too short for heartbeats every {} ms; make it {} ms \
             or more",
            replication.election_timeout.as_millis(),
            replication.heartbeat.as_millis(),
            shortest.as_millis()
        )));
    }
    // The log is compacted in whole segments. With less than one segment between `retain` and
    // `snapshot_after`, a snapshot could free nothing, and the next one would be due immediately.
    let minimum = replication.retain + replication.segment;
    if let Some(field) = snapshot_after.or(retain).or(segment)
        && replication.snapshot_after < minimum
    {
        return Err(field.error(format!(
            "snapshot_after ({}) is less than retain ({}) plus segment ({}); set it to at least \
             {minimum} bytes",
            replication.snapshot_after, replication.retain, replication.segment
        )));
    }
    Ok(replication)
}

fn moves(field: Field<'_>) -> Result<Moves, YamlError> {
    let section = field.section(&["rate", "rebuild_after"])?;
    let mut moves = Moves::default();
    if let Some(field) = section.get("rate") {
        moves.rate = field.bytes(64 << 10..=1 << 40)?;
    }
    if let Some(field) = section.get("rebuild_after") {
        let range = Duration::from_secs(1)..=Duration::from_secs(TIMEOUT_SECONDS_MAX);
        moves.rebuild_after = field.duration(range)?;
    }
    Ok(moves)
}

fn splits(field: Field<'_>) -> Result<SplitPolicy, YamlError> {
    let section = field.section(&["cpu_percent", "spread_above", "merge_after"])?;
    let mut policy = SplitPolicy::default();
    if let Some(field) = section.get("cpu_percent") {
        policy.cpu_percent = field.number(1..=100)?;
    }
    if let Some(field) = section.get("spread_above") {
        policy.spread_above = field.size()?;
        if !policy.is_valid() {
            return Err(field.error("is zero; use a size such as 4GiB, or a share such as 25%"));
        }
    }
    if let Some(field) = section.get("merge_after") {
        let range = Duration::from_secs(1)..=Duration::from_secs(TIMEOUT_SECONDS_MAX);
        policy.merge_after_ms = field.duration(range)?.as_millis() as u64;
    }
    Ok(policy)
}

/// Reads the name of a table's placement and its fixed count. `others` are the tables that have
/// been read.
fn placement(
    section: &Section<'_>,
    class: Class,
    others: &[Table],
) -> Result<(Option<String>, Option<u16>), YamlError> {
    let Some(field) = section.get("placement") else {
        let problem = "applies to a placement; add `placement: NAME`, or set it at the top level";
        return section
            .get("partitions")
            .map_or(Ok((None, None)), |field| Err(field.error(problem)));
    };
    let (name, count) = (
        Some(name(&field)?),
        section.get("partitions").map(|field| field.number(1..=PARTITIONS_MAX)).transpose()?,
    );
    match others.iter().find(|other| other.placement == name && (other.class, other.partitions) != (class, count)) {
        None => Ok((name, count)),
        Some(Table { index, .. }) => Err(field.error(format!(
            "is shared with table {index}; give both the same mode, replicas, durability and partitions"
        ))),
    }
}

/// Reads the limits of a node that has `memory` bytes available.
fn limits(field: Field<'_>, memory: u64) -> Result<Limits, YamlError> {
    let section = field.section(&[
        "key",
        "value",
        "arguments",
        "inline",
        "query_buffer",
        "pipeline",
        "transaction",
        "memory",
        "connections",
        "backup",
        "idle",
        "output_timeout",
        "lock_wait",
        "failover_wait",
        "script_time",
        "login",
    ])?;
    let mut limits = Limits::fitted_to(memory);
    if let Some(field) = section.get("key") {
        // The store keeps a key's length in 24 bits.
        limits.key = field.bytes(1..=15 << 20)?;
    }
    // These bounds come from the protocol, in which a length has at most 32 bits.
    if let Some(field) = section.get("value") {
        limits = limits.with_value(field.bytes(1..=512 << 20)?);
    }
    if let Some(field) = section.get("arguments") {
        limits.arguments = field.number(1..=1 << 20)?;
    }
    if let Some(field) = section.get("inline") {
        limits.inline = field.bytes(64..=1 << 20)?;
    }
    if let Some(field) = section.get("query_buffer") {
        limits.query_buffer = field.bytes(1 << 10..=1 << 30)?;
    }
    if let Some(field) = section.get("pipeline") {
        limits.pipeline = field.number(1..=1 << 20)?;
    }
    if let Some(field) = section.get("transaction") {
        limits.transaction = field.bytes(1 << 10..=1 << 30)?;
    }
    if let Some(field) = section.get("memory") {
        limits.memory = field.size()?.bytes(memory).min(1 << 50) as usize;
    }
    if let Some(field) = section.get("idle") {
        limits.idle = field.duration(Duration::ZERO..=Duration::from_secs(TIMEOUT_SECONDS_MAX))?;
    }
    if let Some(field) = section.get("output_timeout") {
        limits.output_timeout =
            field.duration(Duration::from_millis(1)..=Duration::from_secs(TIMEOUT_SECONDS_MAX))?;
    }
    if let Some(field) = section.get("connections") {
        limits.connections = field.number(1..=1_000_000)?;
    }
    if let Some(field) = section.get("backup") {
        // The minimum leaves ample space for the backup chunks of all partitions.
        limits.backup = field.bytes(16 << 20..=1 << 40)?;
    }

    if let Some(field) = section.get("script_time") {
        limits.script_time =
            field.duration(Duration::from_millis(100)..=Duration::from_secs(3600))?;
    }
    if let Some(field) = section.get("login") {
        limits.login = field.duration(Duration::from_millis(100)..=Duration::from_secs(3600))?;
    }
    if let Some(field) = section.get("lock_wait") {
        limits.lock_wait = field.duration(Duration::from_millis(1)..=Duration::from_secs(3600))?;
    }
    if let Some(field) = section.get("failover_wait") {
        limits.failover_wait = field.duration(Duration::ZERO..=Duration::from_secs(3600))?;
    }
    Ok(limits)
}

/// Reads a name that starts with a letter and contains only letters, digits, `-`, `_` and `.`.
fn name(field: &Field<'_>) -> Result<String, YamlError> {
    let name = field.text()?;
    let rest = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    let good = name.starts_with(|c: char| c.is_ascii_alphabetic()) && name.bytes().all(rest);
    if !good || name.len() > NAME_MAX {
        return Err(field.error(format!(
            "{name:?} is not a valid name; use up to {NAME_MAX} letters, digits, -, _ or ., \
             starting with a letter"
        )));
    }
    Ok(name.to_owned())
}

#[cfg(test)]
mod tests;

//! Metrics: asks every actor of the node once a second, and answers those who ask the node.

use super::interval::run_interval;
use crate::actors::book::Book;
use crate::actors::bucket::{self, Inform, Meet, Move, PartitionReport};
use crate::actors::coordinator;
use crate::actors::lock_manager::CountWaiting;
use crate::actors::node::Birth;
use crate::metrics::{Counters, LogCounts, LogUsage, Sample, Series, Snapshot, prometheus};
use crate::net::http::{Ask, Health, Unserved};
use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{
    Actor, Addr, AsyncContext, Context, Handler, Message, ResponseActFuture, ResponseFuture,
};
use quorate_base::ids::{Incarnation, NodeId, PartitionId};
use quorate_cluster::barrier::Standing;
use quorate_cluster::slots::Ring;
use quorate_commands::facts::{
    Calls, ClassFacts, Facts, LogFacts, NodeFacts, PartitionFacts, TableFacts, WriteGuarantee,
};
use quorate_commands::spec;
use quorate_config::{Class, Config, Conflict, Durability, Mode, Node, Table};
use quorate_pubsub::MessageCounts;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;

/// How often the node is looked at.
const PERIOD: Duration = Duration::from_secs(1);

/// The election timeouts for which a node without any leader stays ready. Otherwise one election
/// could remove all nodes from a load balancer.
const GRACE_ELECTIONS: u32 = 3;

/// The actor.
#[derive(Debug)]
pub struct Metrics {
    config: Arc<Config>,
    own: Node,
    birth: Birth,
    life: Incarnation,
    book: Arc<Book>,
    disk: Disk,
    connected: Arc<AtomicUsize>,
    refused: Arc<Refused>,
    latest: Snapshot,
    /// What clients see of it, and who cannot be reached.
    told: Shown,
    /// The most bytes that the tables ever took, as far as was looked.
    peak: u64,
    /// What was counted when clients last asked to forget.
    before: Before,
    /// What the latest second brought.
    pace: Pace,
    series: Series,
    /// When the node last had a quorum, in ms of the monotonic clock.
    quorum_seen_at: Option<u64>,
    is_stopping: bool,
}

/// Connections that a node's ports have turned away.
#[derive(Debug, Default)]
pub struct Refused {
    /// Clients, for there were too many.
    pub clients: AtomicUsize,
    /// Strangers at the port for nodes.
    pub strangers: AtomicUsize,
}

/// Figures that are counted without end, as they were when they were to be forgotten.
#[derive(Clone, Copy, Debug, Default)]
struct Before {
    expired: u64,
    hits: u64,
    misses: u64,
    refused: u64,
}

impl Before {
    fn of(snapshot: &Snapshot) -> Before {
        let &Snapshot { expired, hits, misses, refused, .. } = snapshot;
        Before { expired, hits, misses, refused }
    }
}

/// What the node's log has counted, if it has one. The log itself is not asked: its disk may hang.
pub type Disk = Option<Arc<LogCounts>>;

/// What a second brought.
#[derive(Clone, Copy, Debug, Default)]
struct Pace {
    commands: u64,
    bytes_in: u64,
    bytes_out: u64,
}

/// What a look at the node brings beside its snapshot.
#[derive(Clone, Debug, Default)]
struct Shown {
    /// Counted since clients last asked to forget.
    counted: Counters,
    /// What became of each command's requests since then.
    calls: BTreeMap<String, Calls>,
    /// Error replies since then, by their first word.
    errors: BTreeMap<String, u64>,
    /// Clients that a pause holds back.
    blocked: u64,
    messages: MessageCounts,
    met: BTreeSet<NodeId>,
    /// Keys that clients watch, in the partitions that this node leads.
    watched: u64,
    unreachable: BTreeSet<NodeId>,
    /// Linked nodes that do not answer.
    suspected: BTreeSet<NodeId>,
    /// The partitions held, by number.
    partitions: Vec<PartitionReport>,
    /// The latest changes of leaders, oldest first.
    moves: Vec<Move>,
    log: Option<LogUsage>,
}

/// Look at the node now, for a client that asks for figures.
#[derive(Message)]
#[rtype(result = "Option<Arc<Facts>>")]
pub struct Refresh;

/// Count from zero again what clients ask to forget.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Forget;

/// The node has begun to shut down, so it is no longer ready.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Stopping;

/// A question over HTTP.
#[derive(Message)]
#[rtype(result = "()")]
struct Asked(Ask);

/// Look at the whole node now.
#[derive(Message)]
#[rtype(result = "Option<(Snapshot, Shown, Standing)>")]
struct Look;

impl Metrics {
    /// The metrics of the node `own`.
    #[allow(clippy::too_many_arguments, reason = "one for each part of it")]
    pub fn new(
        config: Arc<Config>,
        own: Node,
        birth: Birth,
        life: Incarnation,
        book: Arc<Book>,
        disk: Disk,
        connected: Arc<AtomicUsize>,
        refused: Arc<Refused>,
    ) -> Metrics {
        let (latest, told, series) = (Snapshot::default(), Shown::default(), Series::default());
        let (before, pace) = (Before::default(), Pace::default());
        Metrics {
            config,
            own,
            birth,
            life,
            book,
            disk,
            connected,
            refused,
            latest,
            told,
            peak: 0,
            before,
            pace,
            series,
            quorum_seen_at: None,
            is_stopping: false,
        }
    }

    /// Notes a second's snapshot and tells the Sessions.
    fn note(&mut self, snapshot: Snapshot, told: Shown) {
        self.peak = snapshot.table_bytes.max(self.peak);
        let now = (self.birth.clock)().wall;
        let sample = Sample::between(now.0 / 1000, &self.latest, &snapshot);
        self.series.push(sample);
        let (old, new) = (&self.latest.counters, &snapshot.counters);
        self.pace = Pace {
            // On a busy node an older look may come second.
            commands: new.commands().saturating_sub(old.commands()),
            bytes_in: new.bytes_in.saturating_sub(old.bytes_in),
            bytes_out: new.bytes_out.saturating_sub(old.bytes_out),
        };
        self.latest = snapshot;
        self.observe_quorum(&told);
        self.told = told;
        let facts = Arc::new(self.facts(&self.latest, &self.told));
        self.book.buckets.iter().for_each(|bucket| bucket.do_send(Inform(facts.clone())));
    }

    fn facts(&self, snapshot: &Snapshot, told: &Shown) -> Facts {
        let usage = (self.birth.usage)();
        let (before, pace) = (&self.before, &self.pace);
        let (counters, tables) = (&told.counted, &snapshot.tables);
        let tables = (0..).zip(tables).filter(|(_, (keys, _))| *keys > 0);
        let tables = tables.map(|(index, &(keys, volatile))| TableFacts { index, keys, volatile });
        Facts {
            now: (self.birth.clock)().wall,
            started_at: self.birth.started,
            run_id: format!("{:08x}{:032x}", self.own.id.0, self.life.0),
            node: self.own.id.0,
            nodes: self.config.nodes().len(),
            os: std::env::consts::OS.to_owned() + " " + std::env::consts::ARCH,
            process_id: std::process::id(),
            port: self.own.client,
            config_file: self
                .config
                .file
                .as_ref()
                .map(|file| file.display().to_string())
                .unwrap_or_default(),
            clients_connected: snapshot.connected,
            memory_tables: snapshot.table_bytes,
            memory_peak: snapshot.table_bytes.max(self.peak),
            connections_total: counters.connections_opened,
            connections_rejected: snapshot.refused - before.refused,
            commands_total: counters.commands(),
            commands_per_second: pace.commands,
            bytes_per_second: (pace.bytes_in, pace.bytes_out),
            memory_resident: usage.map(|usage| usage.resident),
            cpu_seconds: usage.map(|usage| (usage.kernel_seconds, usage.own_seconds)),
            expired_total: Some(snapshot.expired.saturating_sub(before.expired)),
            hits_total: Some(snapshot.hits.saturating_sub(before.hits)),
            misses_total: Some(snapshot.misses.saturating_sub(before.misses)),
            clients_blocked: told.blocked,
            keys_watched: told.watched,
            errors: told.errors.iter().map(|(kind, count)| (kind.clone(), *count)).collect(),
            input_bytes: Some(counters.bytes_in),
            output_bytes: Some(counters.bytes_out),
            errors_total: Some(counters.errors),
            tables: tables.collect(),
            cluster: self.cluster(&told.unreachable),
            partitions: self.partitions(),
            classes: self.classes(),
            guarantees: std::array::from_fn(|table| guarantee(&self.config.tables()[table])),
            log: told.log.as_ref().map(|log| LogFacts {
                segments: log.segments,
                bytes: log.bytes,
                syncs: log.syncs,
                batches: log.batches,
                appended: log.appended,
            }),
            led_and_held: (
                told.partitions.iter().filter(|one| one.role == "leader").count(),
                told.partitions.len(),
            ),
            calls: told.calls.iter().map(|(name, calls)| (name.clone(), *calls)).collect(),
            transactions: (snapshot.commits, snapshot.aborts, snapshot.wounds),
            lock_waiting: snapshot.waiting,
            copies: (snapshot.conflicts, snapshot.repairs, snapshot.owed, snapshot.behind_ms),
            messages: told.messages,
            ..Facts::default()
        }
    }

    /// The nodes as clients that know Redis Cluster see them.
    fn cluster(&self, unreachable: &BTreeSet<NodeId>) -> Vec<NodeFacts> {
        let ring = Ring::new(self.config.partitions());
        let slots = |node: NodeId| {
            let all = (0..self.config.partitions()).map(PartitionId);
            let led = all.filter(move |id| self.book.leader(*id) == node);
            let mut runs: Vec<(u16, u16)> = Vec::new();
            for slots in led.map(|id| ring.slots_of(id)) {
                match runs.last_mut() {
                    Some((_, last)) if *last + 1 == *slots.start() => *last = *slots.end(),
                    _ => runs.push((*slots.start(), *slots.end())),
                }
            }
            runs
        };
        let facts = |node: &Node| NodeFacts {
            node: node.id.0,
            name: format!("{:016x}{:024x}", self.config.hash_seed(), node.id.0),
            host: node.host.clone(),
            port: node.client,
            peer_port: node.peer,
            tls_port: node.tls_client,
            linked: !unreachable.contains(&node.id),
            slots: slots(node.id),
        };
        self.config.nodes().iter().map(facts).collect()
    }

    fn partitions(&self) -> Vec<PartitionFacts> {
        let ring = Ring::new(self.config.partitions());
        let facts = |id: PartitionId| {
            let (slots, leader) = (ring.slots_of(id), self.book.leader(id));
            let others =
                self.book.topology.placement().replicas(id).iter().filter(|node| **node != leader);
            PartitionFacts {
                slots: (*slots.start(), *slots.end()),
                leader: leader.0,
                followers: others.map(|node| node.0).collect(),
            }
        };
        (0..self.config.partitions()).map(PartitionId).map(facts).collect()
    }

    /// Returns the storage classes. The replicas of an eventual table count as one class.
    fn classes(&self) -> Vec<ClassFacts> {
        let facts = |class: &Class| ClassFacts {
            tables: self.tables_of(*class),
            is_eventual: class.is_eventual(),
            replicas: usize::from(class.replicas),
            durability: class.durability.name(),
        };
        let is_first = |class: &&Class| !matches!(class.mode, Mode::Eventual { copy: 1.. });
        self.config.classes().iter().filter(is_first).map(facts).collect()
    }

    /// Returns the tables of a class, or of the eventual class that it is a replica of.
    fn tables_of(&self, class: Class) -> Vec<u8> {
        let key = |class: Class| (class.is_eventual(), class.replicas, class.durability);
        let tables = self.config.tables().iter().filter(|table| key(table.class) == key(class));
        tables.map(|table| table.index.into()).collect()
    }

    /// Whether the values of a table merge by themselves.
    fn merges(&self, table: u8) -> bool {
        let table = self.config.tables().get(usize::from(table));
        table.is_some_and(|table| table.conflict == Conflict::Merge)
    }

    /// Returns the partitions that this node cannot reach, including single replicas of eventual
    /// tables.
    fn unavailable(&self, told: &Shown) -> Vec<Unserved> {
        let describe = |id: PartitionId| {
            let why = why_unserved(id, &self.book, told)?;
            Some(Unserved {
                partition: id.0,
                tables: self.tables_of(self.config.class_of(id)),
                why,
            })
        };
        (0..self.config.groups()).map(PartitionId).filter_map(describe).collect()
    }

    /// Returns whether clients can use the partition. One replica of an eventual table is enough.
    fn is_served(&self, id: PartitionId, told: &Shown) -> bool {
        let mut replicas = std::iter::once(id).chain(self.config.copies_of(id));
        replicas.any(|id| why_unserved(id, &self.book, told).is_none())
    }

    /// Records the time if the node serves any partition of the most replicated strong tables.
    ///
    /// Tables with fewer replicas do not count: their loss affects all nodes alike, and an isolated
    /// node still serves its share of them.
    fn observe_quorum(&mut self, told: &Shown) {
        let strength = |id| {
            let class = self.config.class_of(id);
            (class.is_eventual(), class.replicas)
        };
        let strongest = strength(self.config.catalog());
        let mut all = (0..self.config.groups()).map(PartitionId);
        if all.any(|id| strength(id) == strongest && self.is_served(id, told)) {
            self.quorum_seen_at = Some((self.birth.clock)().mono);
        }
    }

    fn health(&self, told: &Shown, standing: &Standing) -> Health {
        let grace = PERIOD + self.config.replication.election_timeout * GRACE_ELECTIONS;
        let now = (self.birth.clock)().mono;
        let is_stale = |seen: u64| Duration::from_millis(now.saturating_sub(seen)) > grace;
        let mut unserved = self.unavailable(told);
        unserved.retain(|one| !self.is_served(PartitionId(one.partition), told));
        Health {
            waiting_for: match standing {
                Standing::Formed => None,
                Standing::Waiting(nodes) => Some(nodes.iter().map(|node| node.0).collect()),
            },
            is_stopping: self.is_stopping,
            lacks_quorum: self.quorum_seen_at.is_none_or(is_stale),
            unserved,
        }
    }

    fn status(&self, snapshot: &Snapshot, told: &Shown, standing: &Standing) -> serde_json::Value {
        let health = self.health(told, standing);
        let led = |node: NodeId| -> Vec<usize> {
            let all = (0..self.config.groups()).map(PartitionId);
            all.filter(|id| self.book.leader(*id) == node).map(PartitionId::index).collect()
        };
        let nodes = self.config.nodes().iter().map(|node| {
            json!({
                "id": node.id.0,
                "host": node.host,
                "client": node.client,
                "tls_client": node.tls_client,
                "peer": node.peer,
                "http": node.http,
                "leads": led(node.id),
            })
        });
        json!({
            "cluster": self.config.cluster(),
            "node": self.own.id.0,
            "life": self.life.0,
            "formed": *standing == Standing::Formed,
            "insecure": self.config.security.insecure,
            "warnings": self.config.security.warnings(),
            "health": health.status(),
            "waiting_for": health.waiting_for.unwrap_or_default(),
            "unavailable": self.unavailable(told),
            "nodes": nodes.collect::<Vec<_>>(),
            "partitions": self.config.partitions(),
            "tables": self.classes().iter().map(|class| json!({
                "tables": class.tables,
                "mode": if class.is_eventual { "eventual" } else { "strong" },
                "merging": class.tables.iter().filter(|table| self.merges(**table)).collect::<Vec<_>>(),
                "replicas": class.replicas,
                "durability": class.durability,
            })).collect::<Vec<_>>(),
            "replicas": told.partitions,
            "moves": told.moves,
            "log": told.log.as_ref().map(|log| json!({
                "segments": log.segments,
                "bytes": log.bytes,
                "written": log.written,
                "syncs": log.syncs,
                "batches": log.batches,
                "appended": log.appended,
                "copied": log.copied,
            })),
            "unreachable": told.unreachable.iter().map(|node| node.0).collect::<Vec<_>>(),
            "suspected": told.suspected.iter().map(|node| node.0).collect::<Vec<_>>(),
            "now": snapshot,
        })
    }
}

/// Returns what the acknowledgement of a write to `table` guarantees.
fn guarantee(table: &Table) -> WriteGuarantee {
    let Class { replicas, durability, .. } = table.class;
    let copies = if table.class.is_eventual() { table.write } else { replicas / 2 + 1 };
    WriteGuarantee {
        followers: copies.saturating_sub(1),
        is_logged: durability != Durability::None,
        is_synced: durability == Durability::Sync,
    }
}

/// Why a node cannot serve a partition, if it cannot: its leader is not known or is out of reach, or
/// this node leads it and a majority is out of reach.
fn why_unserved(id: PartitionId, book: &Book, told: &Shown) -> Option<String> {
    let is_lost = |node: NodeId| {
        node != book.node && (!told.met.contains(&node) || told.unreachable.contains(&node))
    };
    let is_away = |node: NodeId| is_lost(node) || told.suspected.contains(&node);
    let here = told.partitions.iter().find(|one| one.id == id.0);
    let leader = match here {
        Some(here) => here.leader.map(NodeId),
        None => Some(book.leader(id)),
    };
    match (leader, here) {
        (None, _) => Some("it has no leader".into()),
        (Some(leader), Some(here)) if leader == book.node => {
            let near = here.voters.iter().filter(|node| !is_away(NodeId(**node))).count();
            let majority = here.voters.len() / 2 + 1;
            match here.serves {
                _ if near < majority => {
                    let voters = here.voters.len();
                    Some(format!("{near} of its {voters} replicas are in reach, {majority} needed"))
                }
                false => Some("its leader does not serve yet".into()),
                true => None,
            }
        }
        (Some(leader), _) if is_lost(leader) => {
            Some(format!("its leader, node {leader}, cannot be reached"))
        }
        (Some(leader), _) if is_away(leader) => {
            Some(format!("its leader, node {leader}, does not answer"))
        }
        (Some(_), Some(_)) => None,
        // A node without a replica is not notified when the leader loses its quorum.
        (Some(_), None) => {
            let replicas = book.topology.placement().replicas(id);
            let near = replicas.iter().filter(|node| !is_away(**node)).count();
            (near <= replicas.len() / 2).then(|| "most of its replicas are unreachable".into())
        }
    }
}

/// Carries questions from HTTP to the actor, and commands to the Buckets in turn.
pub async fn answer(mut asks: mpsc::Receiver<Ask>, metrics: Addr<Metrics>, book: Arc<Book>) {
    let mut buckets = book.buckets.iter().cycle();
    while let Some(ask) = asks.recv().await {
        match ask {
            Ask::Command(command) => {
                if let Some(bucket) = buckets.next() {
                    bucket.do_send(bucket::Run(command));
                }
            }
            // Always the same one, which counts the failures.
            Ask::Admit(admit) => book.buckets[0].do_send(bucket::Identify(admit)),
            ask => metrics.do_send(Asked(ask)),
        }
    }
}

type Looked = Option<(Snapshot, Shown, Standing)>;

async fn look(
    book: Arc<Book>,
    disk: Disk,
    connected: u64,
    [refused, strangers]: [u64; 2],
) -> Looked {
    let mut told = Shown::default();
    let mut counters = Counters::default();
    let mut snapshot = Snapshot { connected, refused, strangers, ..Snapshot::default() };
    snapshot.tables = vec![(0, 0); quorate_base::ids::TABLES];
    let mut is_loading = false;
    for bucket in &book.buckets {
        let report = bucket.send(bucket::Observe).await.ok()?;
        is_loading |= report.is_loading;
        let tally = report.tally;
        counters.add(&tally.counters);
        told.counted.add(&tally.counted);
        for (row, calls) in tally.calls {
            told.calls.entry(spec::full_name(row)).or_default().add(&calls);
        }
        for (kind, count) in tally.errors {
            *told.errors.entry(kind).or_default() += count;
        }
        told.blocked += tally.blocked;
        told.messages.add(&tally.messages);
        told.met.extend(report.met);
        told.unreachable.extend(report.unreachable);
        told.suspected.extend(report.suspected);
        told.partitions.extend(report.partitions);
        told.moves.extend(report.moves);
        snapshot.batches += report.core.batches;
        snapshot.operations += report.core.operations;
        snapshot.waits += report.core.waits;
        snapshot.expired += report.core.expired;
        snapshot.hits += report.core.hits;
        snapshot.misses += report.core.misses;
        snapshot.conflicts += report.core.conflicts;
        snapshot.table_bytes += report.bytes as u64;
        snapshot.unsettled += report.unsettled as u64;
        told.watched += report.watched as u64;
        for (sum, (items, volatile)) in snapshot.tables.iter_mut().zip(report.tables) {
            sum.0 += items as u64;
            sum.1 += volatile as u64;
        }
    }
    told.partitions.sort_unstable_by_key(|one| one.id);
    for copy in told.partitions.iter().flat_map(|one| &one.copies) {
        snapshot.repairs += copy.repairs;
        snapshot.owed += copy.keys_owed as u64;
        snapshot.behind_ms = snapshot.behind_ms.max(copy.behind_ms);
    }
    told.moves.sort_by_key(|one| one.at_ms);
    told.log = disk.as_deref().map(LogCounts::usage);
    let log = told.log.unwrap_or_default();
    snapshot.counters = counters;
    let messages = &told.messages;
    snapshot.messages = (messages.published, messages.delivered, messages.lost);
    snapshot.topics = (messages.channels + messages.patterns + messages.shards) as u64;
    (snapshot.log_syncs, snapshot.log_batches) = (log.syncs, log.batches);
    snapshot.log_bytes = log.appended;
    snapshot.lines_dropped = quorate_logging::dropped();
    snapshot.waiting = book.locks.send(CountWaiting).await.ok()? as u64;
    let report = book.coordinator.send(coordinator::Observe).await.ok()?;
    snapshot.active = report.active as u64;
    snapshot.commits = report.counts.commits;
    snapshot.aborts = report.counts.aborts;
    snapshot.wounds = report.counts.wounds;
    snapshot.bundled = report.counts.bundled;
    let standing = match report.standing {
        // Clients are served only after the formation is on disk.
        Standing::Formed if is_loading => Standing::Waiting(Vec::new()),
        standing => standing,
    };
    Some((snapshot, told, standing))
}

impl Actor for Metrics {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        // Until the first second is over the Sessions know what was configured.
        let facts = self.facts(&Snapshot::default(), &Shown::default());
        let facts = Arc::new(facts);
        for bucket in &self.book.buckets {
            bucket.do_send(Inform(facts.clone()));
            bucket.do_send(Meet(ctx.address()));
        }
        run_interval(ctx, PERIOD, |metrics, ctx| {
            let look = ctx.address().send(Look).into_actor(metrics);
            ctx.spawn(look.map(|looked, metrics, _| {
                if let Ok(Some((snapshot, told, _))) = looked {
                    metrics.note(snapshot, told);
                }
            }));
        });
    }
}

impl Handler<Look> for Metrics {
    type Result = ResponseFuture<Looked>;

    fn handle(&mut self, _: Look, _: &mut Context<Self>) -> Self::Result {
        let connected = self.connected.load(Ordering::Relaxed) as u64;
        let refused = [&self.refused.clients, &self.refused.strangers]
            .map(|count| count.load(Ordering::Relaxed) as u64);
        Box::pin(look(self.book.clone(), self.disk.clone(), connected, refused))
    }
}

impl Handler<Refresh> for Metrics {
    type Result = ResponseActFuture<Self, Option<Arc<Facts>>>;

    fn handle(&mut self, _: Refresh, ctx: &mut Context<Self>) -> Self::Result {
        let look = ctx.address().send(Look).into_actor(self);
        Box::pin(look.map(|looked, metrics, _| {
            let (snapshot, told, _) = looked.ok()??;
            metrics.peak = snapshot.table_bytes.max(metrics.peak);
            Some(Arc::new(metrics.facts(&snapshot, &told)))
        }))
    }
}

impl Handler<Forget> for Metrics {
    type Result = ResponseActFuture<Self, ()>;

    fn handle(&mut self, _: Forget, ctx: &mut Context<Self>) -> Self::Result {
        let look = ctx.address().send(Look).into_actor(self);
        Box::pin(look.map(|looked, metrics, _| {
            if let Ok(Some((snapshot, ..))) = looked {
                metrics.before = Before::of(&snapshot);
            }
        }))
    }
}

impl Handler<Stopping> for Metrics {
    type Result = ();

    fn handle(&mut self, _: Stopping, _: &mut Context<Self>) {
        self.is_stopping = true;
    }
}

impl Handler<Asked> for Metrics {
    type Result = ();

    fn handle(&mut self, Asked(ask): Asked, ctx: &mut Context<Self>) {
        if let Ask::Series(answer) = ask {
            // Who asked may have gone: here and below nothing is lost then.
            let _ = answer.send(self.series.samples());
            return;
        }
        let look = ctx.address().send(Look).into_actor(self);
        ctx.spawn(look.map(|looked, metrics, _| {
            let Ok(Some((snapshot, told, standing))) = looked else { return };
            metrics.observe_quorum(&told);
            match ask {
                Ask::Health(answer) => {
                    let _ = answer.send(metrics.health(&told, &standing));
                }
                Ask::Status(answer) => {
                    let _ = answer.send(metrics.status(&snapshot, &told, &standing));
                }
                Ask::Metrics(answer) => {
                    let _ = answer.send(prometheus(&snapshot));
                }
                // None of these needs a look.
                Ask::Series(_) | Ask::Admit(_) | Ask::Command(_) => {}
            }
        }));
    }
}

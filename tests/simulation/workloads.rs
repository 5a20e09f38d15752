//! The workloads, and the properties that they check from outside the cluster.
//!
//! `docs/internals/simulation.md` lists the clients and the checks of each workload.
//! [`crate::client`] checks every request, and [`check_cluster`] checks the final state.

mod acl;
mod appends;
mod backup;
mod bank;
mod cluster;
mod commands;
mod eventual;
mod eviction;
mod expiry;
mod extremes;
mod flush;
mod functions;
mod jobs;
mod keyspace;
mod large;
mod linearizable;
mod operator;
mod priorities;
mod pubsub;
mod search;
mod splits;
mod standby;
mod tables;
mod tracking;
mod writes;

/// The checkers that the process tests also use.
#[path = "../history"]
#[allow(dead_code, clippy::disallowed_types, clippy::disallowed_macros)]
pub mod history {
    pub mod checker;
    pub mod cycles;
    pub mod model;
    pub mod queues;
}

/// The generator of commands that the comparison with Redis also uses.
#[path = "../differential"]
#[allow(dead_code)]
mod differential {
    pub mod generator;
    pub mod rows;
}

pub use cluster::check_cluster;

use crate::client::Checked;
use crate::plan::Shape;
use crate::run::Context;
use clap::ValueEnum;

/// The table with an eviction policy.
const CACHE_TABLE: u8 = 1;
/// The eventual tables, with `conflict: siblings` and `conflict: merge`.
const SIBLINGS_TABLE: u8 = 2;
const MERGE_TABLE: u8 = 3;
/// An ordinary table that only one workload uses.
const KEYSPACE_TABLE: u8 = 4;
/// The source and the target of `MIGRATE`.
const MIGRATION_TABLES: [u8; 2] = [5, 6];
/// The table that changes its storage class.
const CHANGING_TABLE: u8 = 7;
/// The tables with search indexes. The first two are swapped.
const DOCUMENT_TABLES: [u8; 2] = [8, 9];
const ACCOUNTS_TABLE: u8 = 10;

/// A group of clients and the checks of their replies.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub enum Workload {
    Appends,
    Registers,
    Bank,
    Large,
    Queues,
    Priorities,
    Jobs,
    Eventual,
    Expiry,
    Flush,
    Eviction,
    Pubsub,
    Tracking,
    Acl,
    Backup,
    Extremes,
    Keyspace,
    Functions,
    Operator,
    Tables,
    Commands,
    Standby,
    Splits,
    Search,
}

impl Workload {
    /// Returns whether the workload would disturb any other, because it sends `FLUSHALL` or makes
    /// the cluster read-only.
    pub fn runs_alone(self) -> bool {
        matches!(self, Workload::Flush | Workload::Commands | Workload::Standby)
    }
}

/// Chooses one to three workloads that can run together. Half of the runs also split and merge, and some
/// also search.
pub fn choose(rng: &mut fastrand::Rng) -> Vec<Workload> {
    let mut all = Workload::value_variants().to_vec();
    all.retain(|workload| ![Workload::Splits, Workload::Search].contains(workload));
    // These workloads cover the most code, so they run more often.
    all.extend([Workload::Appends, Workload::Appends, Workload::Appends, Workload::Eventual]);
    all.push(Workload::Commands);
    rng.shuffle(&mut all);
    all.truncate(rng.usize(1..=3));
    if let Some(alone) = all.iter().find(|workload| workload.runs_alone()) {
        all = vec![*alone];
    } else if rng.clone().u8(..4) == 0 {
        // The draw leaves the generator as it is, so that the saved seeds keep their faults.
        all.push(Workload::Search);
    }
    all.extend(rng.bool().then_some(Workload::Splits));
    let variants = Workload::value_variants().iter().copied();
    variants.filter(|workload| all.contains(workload)).collect()
}

/// Returns the `tables` section of `cluster.yaml` that the workloads need.
pub fn tables(workloads: &[Workload], rng: &mut fastrand::Rng, shape: &Shape) -> String {
    let mut tables = Vec::new();
    // Without a count for the whole cluster, a table that cannot split would get 60 partitions.
    let count = |name: &str| match workloads.contains(&Workload::Splits) {
        true => format!(", placement: {name}, partitions: {}", shape.partitions),
        false => String::new(),
    };
    if workloads.contains(&Workload::Eviction) {
        let class = match rng.u8(..3) {
            0 => ", replicas: 1, durability: none",
            // These caches have three voters, and would not survive two lost disks.
            1 if shape.nodes >= 3 && shape.replicas <= 3 => match rng.bool() {
                true => ", replicas: 1, durability: none, failover: true",
                false => ", durability: interval",
            },
            _ => "",
        };
        let policy = ["lru", "lfu", "random"][rng.usize(..3)];
        let budget = eviction::BUDGET;
        let class =
            class.to_owned() + &if class.contains("none") { count("cache") } else { String::new() };
        tables.push(format!("{CACHE_TABLE}, eviction: allkeys-{policy}, memory: {budget}{class}"));
    }
    if workloads.contains(&Workload::Eventual) || workloads.contains(&Workload::Flush) {
        let replicas = eventual::replicas(shape);
        let write = rng.u16(1..=replicas.min(2));
        let count = count("eventual");
        let durability = if rng.bool() { "sync" } else { "interval" };
        let class = format!(
            "mode: eventual, replicas: {replicas}, durability: {durability}, write: {write}{count}"
        );
        tables.push(format!("{SIBLINGS_TABLE}, {class}"));
        tables.push(format!("{MERGE_TABLE}, {class}, conflict: merge"));
    }
    if workloads.contains(&Workload::Commands) {
        tables.extend(commands::tables(rng, shape, workloads.contains(&Workload::Splits)));
    }
    let tables: Vec<String> = tables.iter().map(|table| format!("{{ index: {table} }}")).collect();
    format!("tables: [{}]\n", tables.join(", "))
}

/// Runs a workload's clients during the fault phase, waits for the repairs, and checks the result.
pub async fn run(workload: Workload, context: Context) -> Checked {
    let context = &context;
    match workload {
        Workload::Appends => appends::run(context).await,
        Workload::Registers => linearizable::run_registers(context).await,
        Workload::Bank => bank::run(context).await,
        Workload::Large => large::run(context).await,
        Workload::Queues => linearizable::run_queues(context).await,
        Workload::Priorities => priorities::run(context).await,
        Workload::Jobs => jobs::run(context).await,
        Workload::Eventual => eventual::run(context).await,
        Workload::Expiry => expiry::run(context).await,
        Workload::Flush => flush::run(context).await,
        Workload::Eviction => eviction::run(context).await,
        Workload::Pubsub => pubsub::run(context).await,
        Workload::Tracking => tracking::run(context).await,
        Workload::Acl => acl::run(context).await,
        Workload::Backup => backup::run(context).await,
        Workload::Extremes => extremes::run(context).await,
        Workload::Keyspace => keyspace::run(context).await,
        Workload::Functions => functions::run(context).await,
        Workload::Operator => operator::run(context).await,
        Workload::Commands => commands::run(context).await,
        Workload::Standby => standby::run(context).await,
        Workload::Splits => splits::run(context).await,
        Workload::Tables => tables::run(context).await,
        Workload::Search => search::run(context).await,
    }
}

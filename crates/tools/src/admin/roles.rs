//! `admin promote`, `admin demote` and `admin new-archive`. Each checks what it can, stores the next
//! [role](quorate_archive::role) in the cluster map, and waits for the cluster to act on it. Running
//! one again continues an interrupted change.

use super::apply::{delete_keys, expect_success};
use super::archive::{Location, MomentChoice};
use super::dialogue::confirm;
use super::restore::{RestoreArgs, Verified, count_keys};
use super::retry::RetryingClient;
use super::selection::Selection;
use super::status::{archive_report, describe_archive};
use super::tables::ClusterTables;
use super::{Cluster, Node, call, show};
use crate::output::{self, Failure, FailureKind, Reword};
use clap::Args;
use quorate_archive::role::{Command, FENCED, request};
use quorate_archive::source::scope;
use quorate_base::archive::{ClusterRole, RoleState};
use quorate_base::ids::{Millis, TableIndex, TableSet};
use quorate_cluster::map::edit::MapEdit;
use quorate_config::duration::parse_duration;
use quorate_config::{Config, host_and_port};
use quorate_logging::time;
use quorate_resp::Value;
use quorate_transport::socket::blocking;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

const NO_ARCHIVE: &str = "the cluster has no archive: set archive.url";

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

const NODE_WAIT: Duration = Duration::from_secs(3);

/// How long a primary may take to show that it can write its archive.
const ARCHIVE_WAIT: Duration = Duration::from_secs(15);

/// How long a standby may take to repeat a failed request to its store.
const STORE_WAIT: Duration = Duration::from_secs(3);

/// The number of addresses that a question names.
const ADDRESSES_SHOWN: usize = 3;

#[derive(Debug, Args)]
pub(super) struct PromoteArgs {
    /// Keep the present state, without reading the rest of the archive; this works while the store
    /// is unreachable
    #[arg(long)]
    force: bool,
    /// Archive from which to restore the eventual tables [default: that of --config]
    #[arg(long, value_name = "LOCATION")]
    archive: Option<String>,
    /// File with its encryption key
    #[arg(long, value_name = "FILE", requires = "archive")]
    key_file: Option<PathBuf>,
    /// Stop waiting after this long; the promotion continues
    #[arg(long, default_value = "60s", value_name = "TIME", value_parser = parse_duration)]
    timeout: Duration,
}

#[derive(Debug, Args)]
pub(super) struct DemoteArgs {
    /// Proceed although caches or in-memory tables have keys, which are not archived
    #[arg(long)]
    accept_loss: bool,
    /// Delete all keys and follow the archive, even if it lacks some writes
    #[arg(long)]
    force: bool,
    /// Stop waiting after this long; the demotion continues
    #[arg(long, default_value = "60s", value_name = "TIME", value_parser = parse_duration)]
    timeout: Duration,
}

/// Runs `admin promote`. `file` is the configuration file, if there is one. `abandon` ends a
/// migration.
pub(super) fn promote(
    mut cluster: Cluster,
    args: &PromoteArgs,
    file: Option<&Path>,
    abandon: fn(&Cluster, Duration) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let state = role(&cluster)?;
    let next =
        plan(&cluster, state, if args.force { Command::ForcePromotion } else { Command::Promote })?;
    let site = describe(&cluster, state);
    if state.role == ClusterRole::Migrating {
        confirm(&format!("abandon the migration into {site}, and let clients write"))?;
        abandon(&cluster, args.timeout)?;
        return show("the migration is abandoned: clients may write, and keys expire again");
    }
    let location = args.location(file);
    if next.role == ClusterRole::Promoting && !args.force {
        if next != state {
            check_store(&mut cluster)?;
        }
        check_eventual_tables(&cluster, state, location.as_ref()).reword(|problem| {
            format!(
                "cannot restore the eventual tables: {problem}; nothing was changed, and --force \
                 would go on without them"
            )
        })?;
    }
    if next != state {
        confirm(&match next.role {
            ClusterRole::Resuming => format!("cancel the demotion of {site}"),
            _ => format!(
                "make {site} the primary; unless the old primary was demoted, its unarchived \
                 writes are lost"
            ),
        })?;
    }
    set_role(&cluster, next)?;
    let mut state = wait(
        &mut cluster,
        args.timeout,
        "`admin demote` cancels the promotion, and --force promotes the present state",
    )?;
    if state.role == ClusterRole::Fenced {
        return Err(FENCED.into());
    }
    let promotion = state.promotion.ok_or(
        "the cluster was not promoted, because it is still loading or cannot use the archive: see \
         `admin status`",
    )?;
    if state.role == ClusterRole::Restoring {
        // The new epoch disconnects any other run of this command.
        state = request(state, Command::Restart)?;
        set_role(&cluster, state)?;
        wait_for_nodes(&cluster, state);
        restore_eventual_tables(&mut cluster, location, args.timeout, state).reword(|problem| {
            format!(
                "cannot restore the eventual tables: {problem}; repeat the command, or pass \
                 --force to go on without them"
            )
        })?;
        state = request(state, Command::Restored)?;
        set_role(&cluster, state)?;
    }
    wait_for_nodes(&cluster, state);
    let tables = ClusterTables::of(&cluster);
    for table in TableIndex::all()
        .filter(|table| args.force && promotion.time.is_some() && tables.is_eventual(*table))
    {
        output::eprint_line(&format!(
            "warning: the eventual table {table} is empty or outdated: see `admin restore --db`"
        ));
    }
    show(&match (promotion.is_lossless, promotion.time.map(time::format)) {
        (true, Some(time)) => {
            format!("promoted: no write is lost up to the old primary's demotion at {time}")
        }
        (true, None) => "promoted with the cluster's own data: no write is lost".into(),
        (false, Some(time)) => format!(
            "promoted: any writes that the old primary has acknowledged after {time} may be lost"
        ),
        (false, None) => {
            "promoted with the cluster's own data: any writes of another primary are lost".into()
        }
    })
}

/// Runs `admin demote`.
pub(super) fn demote(mut cluster: Cluster, args: &DemoteArgs) -> Result<(), Failure> {
    let command = if args.force { Command::ForceDemotion } else { Command::Demote };
    let mut state = role(&cluster)?;
    let mut next = plan(&cluster, state, command)?;
    if next == state && state.role == ClusterRole::Standby {
        return show("the cluster is already a standby");
    }
    if next != state && next.role == ClusterRole::Demoting {
        archive_report(&cluster).ok_or(NO_ARCHIVE)?;
        if !args.accept_loss {
            check_unarchived(&cluster)?;
        }
        if state.role == ClusterRole::Primary {
            set_role(&cluster, request(state, Command::Restart)?)?;
            wait_for_archive(&mut cluster, state, ARCHIVE_WAIT.min(args.timeout)).reword(
                |problem| format!("the archive does not work, so nothing was changed: {problem}"),
            )?;
            state = role(&cluster)?;
            next = plan(&cluster, state, command)?;
        }
    }
    if next.role == ClusterRole::Demoting && has_eventual_tables(&cluster) {
        output::eprint_line(
            "note: `admin promote` will need --archive and any --key-file for the eventual tables",
        );
    }
    let site = describe(&cluster, state);
    if next != state {
        confirm(&match next.role {
            _ if args.force => format!("discard the keys of {site}, and make it a standby"),
            ClusterRole::Standby => format!("cancel the promotion of {site}"),
            _ if args.accept_loss => {
                format!("stop all writes to {site}, and discard its unarchived tables")
            }
            _ => format!("stop all writes to {site}, and make it a standby"),
        })?;
    }
    set_role(&cluster, next)?;
    match wait(&mut cluster, args.timeout, "`admin promote` cancels the demotion")?.role {
        ClusterRole::Standby if args.force => {
            show("demoted: the cluster replaces its keys with the primary's")
        }
        ClusterRole::Standby if next.role == ClusterRole::Standby => {
            show("the promotion is cancelled; check that it has not fenced the old primary")
        }
        ClusterRole::Standby => {
            show("demoted: the archive has all writes; now run `admin promote` on the standby")
        }
        ClusterRole::Fenced => Err(FENCED.into()),
        _ => Err("another command has cancelled the demotion".into()),
    }
}

/// Runs `admin new-archive`.
pub(super) fn new_archive(mut cluster: Cluster, timeout: Duration) -> Result<(), Failure> {
    archive_report(&cluster).ok_or(NO_ARCHIVE)?;
    let state = role(&cluster)?;
    let next = plan(&cluster, state, Command::NewArchive)?;
    confirm(&format!(
        "let {} begin a new archive if archive.url is empty; that archive has no earlier moments, \
         and the standbys of the old one stop following",
        describe(&cluster, state)
    ))?;
    set_role(&cluster, next)?;
    wait_for_archive(&mut cluster, state, timeout).reword(|problem| {
        format!("nothing is restorable yet; the cluster keeps trying: {problem}")
    })?;
    show(match role(&cluster)?.archive == state.archive {
        true => "the location has the cluster's archive, which it continues",
        false => "the new archive is restorable; run `admin demote --force` on each standby",
    })
}

/// Makes a primary reject or accept the writes of clients other than `admin follow`.
pub(super) fn set_migrating(cluster: &Cluster, is_migrating: bool) -> Result<(), Failure> {
    let mut state = role(cluster)?;
    if is_migrating != (state.role == ClusterRole::Migrating) {
        state = request(state, if is_migrating { Command::Migrate } else { Command::Promote })?;
        set_role(cluster, state)?;
    }
    wait_for_nodes(cluster, state);
    Ok(())
}

/// Returns the state that a command leads to.
fn plan(cluster: &Cluster, state: RoleState, command: Command) -> Result<RoleState, Failure> {
    request(state, command).map_err(|problem| {
        format!("nothing was changed in {}: {problem}", describe(cluster, state)).into()
    })
}

/// Names a cluster by its role and its addresses, because both sites have the same name.
fn describe(cluster: &Cluster, state: RoleState) -> String {
    let nodes = cluster.nodes.iter().filter(|node| node.status.is_some()).take(ADDRESSES_SHOWN);
    let addresses = Vec::from_iter(nodes.map(|node| host_and_port(&node.host, node.client)));
    format!("the {} cluster '{}' at {}", state.role, cluster.name, addresses.join(", "))
}

/// Waits until a role after `before` has stored a restorable cut. An older report would not do,
/// because an idle cluster notices an outage of its store only after seconds.
fn wait_for_archive(
    cluster: &mut Cluster,
    before: RoleState,
    limit: Duration,
) -> Result<(), Failure> {
    let begun = Instant::now();
    loop {
        cluster.refresh_statuses();
        let report = archive_report(cluster).filter(|report| report.epoch > before.epoch);
        let problem = report.and_then(|report| report.problem.as_deref());
        if problem.is_none() && report.is_some_and(|report| report.newest.is_some()) {
            return Ok(());
        }
        if begun.elapsed() >= limit {
            return Err(problem.unwrap_or("the store has not responded").into());
        }
        blocking::sleep(POLL_INTERVAL);
    }
}

/// Fails if a switchover would lose the keys of a table that the archive leaves out.
fn check_unarchived(cluster: &Cluster) -> Result<(), Failure> {
    let has_caches =
        cluster.nodes.iter().find_map(|node| info(node, "quorate_archives_caches")) == Some(1);
    let (archived, mut client) = (
        scope(&cluster.edit(&[], true)?.schema, None, has_caches),
        RetryingClient::new(cluster, NODE_WAIT),
    );
    for table in
        TableIndex::all().filter(|table| !archived.values().any(|one| one.tables.contains(*table)))
    {
        if let keys @ 1.. = count_keys(&mut client, [table.index()])? {
            return Err(format!(
                "table {table} is not archived, so its {keys} keys would be lost: pass \
                 --accept-loss"
            )
            .into());
        }
    }
    Ok(())
}

/// Returns a number from `INFO replication`, unless the node does not respond.
fn info(node: &Node, field: &str) -> Option<u32> {
    node.status.as_ref()?;
    let Value::Bulk(text) = call(&mut node.link().ok()?, &["INFO", "replication"]).ok()? else {
        return None;
    };
    String::from_utf8_lossy(&text)
        .lines()
        .find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.parse().ok())
}

/// Waits until the responding nodes act on a role. A node that is cut off never does, so the wait
/// is limited.
fn wait_for_nodes(cluster: &Cluster, state: RoleState) {
    let begun = Instant::now();
    while begun.elapsed() < NODE_WAIT
        && cluster
            .nodes
            .iter()
            .any(|node| info(node, "quorate_role_epoch").is_some_and(|epoch| epoch < state.epoch))
    {
        blocking::sleep(POLL_INTERVAL);
    }
}

pub(super) fn role(cluster: &Cluster) -> Result<RoleState, Failure> {
    Ok(cluster.edit(&[], true)?.role)
}

fn set_role(cluster: &Cluster, next: RoleState) -> Result<(), Failure> {
    cluster.edit(&[MapEdit::SetRole(next)], false).map(drop)
}

/// Waits for the end of a change of role, and prints the archive's status meanwhile.
fn wait(cluster: &mut Cluster, timeout: Duration, advice: &str) -> Result<RoleState, Failure> {
    let (begun, mut printed) = (Instant::now(), Instant::now());
    while begun.elapsed() < timeout {
        if let Some(state) = role(cluster).ok().filter(|state| {
            !matches!(
                state.role,
                ClusterRole::Promoting | ClusterRole::Demoting | ClusterRole::Resuming
            )
        }) {
            return Ok(state);
        }
        if printed.elapsed() >= PROGRESS_INTERVAL {
            cluster.refresh_statuses();
            describe_archive(cluster).iter().for_each(|line| output::eprint_line(line.trim()));
            printed = Instant::now();
        }
        blocking::sleep(POLL_INTERVAL);
    }
    Err(format!(
        "the cluster has not finished after {timeout:?}, and keeps trying: see its log; {advice}"
    )
    .into())
}

impl PromoteArgs {
    /// Returns the archive that the options or the configuration file name.
    fn location(&self, file: Option<&Path>) -> Option<Location> {
        let configured = || {
            let archive = Config::load(file?).ok()?.archive?;
            Some(Location { url: archive.url, key_file: archive.key_file })
        };
        let given = self.archive.clone();
        given.map(|url| Location { url, key_file: self.key_file.clone() }).or_else(configured)
    }
}

fn has_eventual_tables(cluster: &Cluster) -> bool {
    let tables = ClusterTables::of(cluster);
    TableIndex::all().any(|table| tables.is_eventual(table))
}

/// Fails while the standby cannot reach its store. The promotion would otherwise wait for the store,
/// and could then depose a primary that has recovered meanwhile.
fn check_store(cluster: &mut Cluster) -> Result<(), Failure> {
    let begun = Instant::now();
    while let Some(report) = archive_report(cluster).filter(|report| report.is_store_down) {
        if begun.elapsed() >= STORE_WAIT {
            let problem = report.problem.as_deref().unwrap_or("it has not responded");
            let mut text = format!("the store does not work, so nothing was changed: {problem}");
            if !report.is_loading {
                text += "; --force promotes the present state";
            }
            return Err(text.into());
        }
        blocking::sleep(POLL_INTERVAL);
        cluster.refresh_statuses();
    }
    Ok(())
}

/// Reads the eventual tables once before the takeover, so that a wrong option stops no primary.
fn check_eventual_tables(
    cluster: &Cluster,
    state: RoleState,
    location: Option<&Location>,
) -> Result<(), Failure> {
    if has_eventual_tables(cluster)
        || archive_report(cluster).is_some_and(|report| !report.eventual_tables.is_empty())
    {
        read_eventual_tables(cluster, state, location)?;
    }
    Ok(())
}

/// Returns the newest state of the archive's eventual tables, with its time and the tables.
fn read_eventual_tables(
    cluster: &Cluster,
    state: RoleState,
    location: Option<&Location>,
) -> Result<(Verified, Millis, TableSet), Failure> {
    let needed = || FailureKind::Usage.with("pass --archive with any --key-file, or --config");
    let location = location.ok_or_else(needed)?;
    let archive = location.open()?;
    if state.archive.is_some_and(|id| id != archive.id()) {
        return Err(format!("{} is not the archive that the cluster follows", location.url).into());
    }
    let (time, tables) = archive.eventual_tables()?;
    let rebuilt = archive.rebuild(&MomentChoice::default(), |_| tables)?;
    let backup = Verified::new(rebuilt, &Selection::of(tables))?;
    backup.check_tables(cluster)?;
    Ok((backup, time, tables))
}

/// Replaces the eventual tables with their state at the promotion.
fn restore_eventual_tables(
    cluster: &mut Cluster,
    location: Option<Location>,
    timeout: Duration,
    state: RoleState,
) -> Result<(), Failure> {
    let (backup, time, tables) = read_eventual_tables(cluster, state, location.as_ref())?;
    let is_current = Some(time) == state.promotion.and_then(|promotion| promotion.time);
    let location =
        location.filter(|_| is_current).ok_or("the location has an earlier copy of the archive")?;
    // A node closes writable connections when the epoch ends, and the dry run then rejects new
    // ones.
    let (edits, mut link) =
        (serde_json::json!([MapEdit::SetRole(state)]).to_string(), cluster.any_link()?);
    for request in [&["CLUSTER", "WRITABLE"][..], &["CLUSTER", "RECONFIGURE", &edits, "DRYRUN"]] {
        expect_success(&mut link, request)?;
        cluster.nodes.iter_mut().for_each(|node| {
            node.greeting.push(request.iter().map(|word| Vec::from(*word)).collect())
        });
    }
    // A former primary still has the keys of that time.
    tables.iter().try_for_each(|table| delete_keys(&mut link, table))?;
    backup.restore(cluster, &RestoreArgs::of_tables(location, tables, timeout))
}

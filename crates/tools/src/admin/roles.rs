//! `admin promote` and `admin demote`. Each stores the next role in the cluster map, and waits for
//! the cluster to act on it. Running one again continues an interrupted change.

use super::apply::{delete_keys, expect_success};
use super::archive::{Location, MomentChoice};
use super::dialogue::confirm;
use super::restore::{RestoreArgs, Verified, count_keys};
use super::retry::RetryingClient;
use super::selection::Selection;
use super::tables::ClusterTables;
use super::{Cluster, Node, call, show};
use crate::output::{self, Failure, Reword};
use clap::Args;
use quorate_archive::source::scope;
use quorate_base::archive::{ClusterRole, RoleState};
use quorate_base::ids::TableIndex;
use quorate_cluster::map::edit::MapEdit;
use quorate_config::Config;
use quorate_config::duration::parse_duration;
use quorate_logging::time;
use quorate_resp::Value;
use quorate_transport::socket::blocking;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

const NODE_WAIT: Duration = Duration::from_secs(3);

const FENCED: &str = "another cluster has been promoted: `admin demote --force` discards this \
                      cluster's unarchived writes, and `admin promote --force` discards the new \
                      primary's writes; `admin backup` can save either first";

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

/// Runs `admin promote`. `file` is the configuration file, if there is one.
pub(super) fn promote(
    mut cluster: Cluster,
    args: &PromoteArgs,
    file: Option<&Path>,
) -> Result<(), Failure> {
    let state = role(&cluster)?;
    let next = match state.role {
        _ if args.force => RoleState {
            is_forced: true,
            promotion: state
                .promotion
                .filter(|_| state.is_forced || state.role == ClusterRole::Restoring),
            ..state.then(ClusterRole::Promoting)
        },
        ClusterRole::Standby => state.then(ClusterRole::Promoting),
        ClusterRole::Demoting => state.then(ClusterRole::Resuming),
        ClusterRole::Fenced => return Err(FENCED.into()),
        ClusterRole::Primary => {
            return Err("nothing was changed, because the cluster is not a standby: see `admin \
                        status`"
                .into());
        }
        ClusterRole::Promoting | ClusterRole::Resuming | ClusterRole::Restoring => state,
    };
    if next != state {
        confirm(&format!(
            "make cluster '{}' the primary; unless the old primary was demoted, its unarchived \
             writes are lost",
            cluster.name
        ))?;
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
        state = RoleState { promotion: state.promotion, ..state.then(ClusterRole::Restoring) };
        set_role(&cluster, state)?;
        wait_for_nodes(&cluster, state);
        restore_eventual_tables(&mut cluster, args, file, state).reword(|problem| {
            format!(
                "cannot restore the eventual tables: {problem}; repeat the command, or pass \
                 --force to go on without them"
            )
        })?;
        state = RoleState { promotion: state.promotion, ..state.then(ClusterRole::Primary) };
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
    let state = role(&cluster)?;
    let next = match state.role {
        _ if args.force => RoleState { is_forced: true, ..state.then(ClusterRole::Standby) },
        ClusterRole::Standby => return show("the cluster is already a standby"),
        _ if state.is_forced => {
            return Err(
                "a forced promotion has not reached the archive yet: see `admin status`".into()
            );
        }
        ClusterRole::Primary | ClusterRole::Resuming => state.then(ClusterRole::Demoting),
        ClusterRole::Promoting | ClusterRole::Restoring => state.then(ClusterRole::Standby),
        ClusterRole::Demoting | ClusterRole::Fenced => state,
    };
    if next.role == ClusterRole::Demoting && next != state && !args.accept_loss {
        check_unarchived(&cluster)?;
    }
    if args.force || args.accept_loss {
        let keys = if args.force { "keys" } else { "unarchived tables" };
        confirm(&format!("discard the {keys} of cluster '{}'", cluster.name))?;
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

fn role(cluster: &Cluster) -> Result<RoleState, Failure> {
    Ok(cluster.edit(&[], true)?.role.unwrap_or_default())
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
            super::status::describe_archive(cluster)
                .iter()
                .for_each(|line| output::eprint_line(line.trim()));
            printed = Instant::now();
        }
        blocking::sleep(POLL_INTERVAL);
    }
    Err(format!(
        "the cluster has not finished after {timeout:?}, and keeps trying: see its log; {advice}"
    )
    .into())
}

/// Replaces the eventual tables with their state at the promotion.
fn restore_eventual_tables(
    cluster: &mut Cluster,
    args: &PromoteArgs,
    file: Option<&Path>,
    state: RoleState,
) -> Result<(), Failure> {
    let configured = || {
        Config::load(file?)
            .ok()?
            .archive
            .map(|archive| Location { url: archive.url, key_file: archive.key_file })
    };
    let location = args
        .archive
        .clone()
        .map(|url| Location { url, key_file: args.key_file.clone() })
        .or_else(configured)
        .ok_or("--archive is needed")?;
    let archive = location.open()?;
    let (time, tables) = archive.eventual_tables()?;
    if Some(time) != state.promotion.and_then(|promotion| promotion.time) {
        return Err(
            format!("{} is not the archive that the cluster has followed", location.url).into()
        );
    }
    let backup = Verified::new(
        archive.rebuild(&MomentChoice::default(), |_| tables)?,
        &Selection::of(tables),
    )?;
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
    backup.restore(cluster, &RestoreArgs::of_tables(location, tables, args.timeout))
}

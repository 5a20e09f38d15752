//! `admin promote` and `admin demote`. Each stores the next role in the cluster map, and waits for the cluster to act on it. Running
//! one again continues an interrupted change.

use super::apply::delete_keys;
use super::archive::{Location, MomentChoice};
use super::restore::{RestoreArgs, Verified};
use super::selection::Selection;
use super::{Cluster, call, show};
use crate::output;
use clap::Args;
use quorate_archive::time;
use quorate_base::archive::{ClusterRole, Promotion, RoleState};
use quorate_cluster::map::edit::MapEdit;
use quorate_config::Config;
use quorate_transport::socket::blocking;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(super) struct PromoteArgs {
    /// Keep the present state, without reading the rest of the archive; this works while the store is unreachable
    #[arg(long)]
    force: bool,
    /// Archive from which to restore the eventual tables [default: that of the configuration file]
    #[arg(long, value_name = "LOCATION")]
    archive: Option<String>,
    /// File with its encryption key
    #[arg(long, value_name = "FILE", requires = "archive")]
    key_file: Option<PathBuf>,
    /// Stop waiting after this many seconds; the promotion continues
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    timeout: u16,
}

#[derive(Debug, Args)]
pub(super) struct DemoteArgs {
    /// Give up the writes that the archive lacks
    #[arg(long)]
    force: bool,
    /// Stop waiting after this many seconds; the demotion continues
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    timeout: u16,
}

/// Runs `admin promote`. `file` is the configuration file, if there is one.
pub(super) fn promote(
    mut cluster: Cluster,
    args: &PromoteArgs,
    file: Option<&Path>,
) -> Result<(), String> {
    let state = role(&cluster)?;
    match state.role {
_ if args.force => set_role(&cluster, RoleState { is_forced: true, ..state.then(ClusterRole::Promoting) })?,
ClusterRole::Standby | ClusterRole::Demoting => set_role(&cluster, state.then(ClusterRole::Promoting))?,
ClusterRole::Fenced => return Err("another cluster has been promoted since: follow it with `admin demote --force`, or pass --force to discard its writes".into()),
ClusterRole::Primary if state.promotion.is_none() => return Err("the cluster is not a standby, or has not begun to follow: see `admin status`".into()),
ClusterRole::Primary | ClusterRole::Promoting | ClusterRole::Restoring => {}
}
    let state = wait_while(
        &mut cluster,
        ClusterRole::Promoting,
        args.timeout,
        "`admin promote --force` keeps the present state",
    )?;
    let promotion = state.promotion.ok_or("the cluster was not promoted: it is still loading, or another command has intervened; see `admin status`")?;
    if state.role == ClusterRole::Restoring {
        restore_eventual_tables(&mut cluster, args, file, promotion).map_err(|problem| format!("cannot restore the eventual tables: {problem}; repeat the command, or pass --force to go on without them"))?;
        set_role(
            &cluster,
            RoleState { promotion: Some(promotion), ..state.then(ClusterRole::Primary) },
        )?;
    }
    show(&match promotion {
        Promotion { is_lossless: true, .. } => "promoted: no write is lost".into(),
        Promotion { time: Some(time), .. } => format!(
            "promoted: any writes that the old primary has acknowledged after {} may be lost",
            time::format(time)
        ),
        Promotion { time: None, .. } => {
            "promoted with the cluster's own data: any writes of another primary are lost".into()
        }
    })
}

/// Runs `admin demote`.
pub(super) fn demote(mut cluster: Cluster, args: &DemoteArgs) -> Result<(), String> {
    let state = role(&cluster)?;
    match state.role {
        _ if args.force => {
            set_role(&cluster, RoleState { is_forced: true, ..state.then(ClusterRole::Standby) })?
        }
        ClusterRole::Primary if !state.is_forced => {
            set_role(&cluster, state.then(ClusterRole::Demoting))?
        }
        ClusterRole::Primary | ClusterRole::Promoting | ClusterRole::Restoring => {
            return Err(
                "a promotion has not finished: see `admin status`, or pass --force to abandon it"
                    .into(),
            );
        }
        ClusterRole::Standby => return show("the cluster is already a standby"),
        ClusterRole::Demoting | ClusterRole::Fenced => {}
    }
    match wait_while(&mut cluster, ClusterRole::Demoting, args.timeout, "`admin promote --force` allows writes again")?.role {
ClusterRole::Standby if args.force => show("demoted: the cluster replaces its keys with those of the archive's primary"),
ClusterRole::Standby => show("demoted: the archive has all writes; now run `admin promote` on the standby"),
ClusterRole::Fenced => Err("another cluster has been promoted, and may lack this one's last writes: save them with `admin backup`, and pass --force".into()),
_ => Err("another command has cancelled the demotion".into()),
}
}

fn role(cluster: &Cluster) -> Result<RoleState, String> {
    Ok(cluster.edit(&[], true)?.role.unwrap_or_default())
}

fn set_role(cluster: &Cluster, next: RoleState) -> Result<(), String> {
    cluster.edit(&[MapEdit::SetRole(next)], false).map(drop)
}

/// Returns the role that follows `current`, and prints the archive's status meanwhile.
fn wait_while(
    cluster: &mut Cluster,
    current: ClusterRole,
    timeout: u16,
    advice: &str,
) -> Result<RoleState, String> {
    let (begun, mut printed) = (Instant::now(), Instant::now());
    while begun.elapsed().as_secs() < timeout.into() {
        if let Some(state) = role(cluster).ok().filter(|state| state.role != current) {
            return Ok(state);
        }
        // A standalone server may have no HTTP port.
        if printed.elapsed() >= PROGRESS_INTERVAL && cluster.map().is_some() {
            cluster.refresh_statuses();
            show::describe_archive(cluster)
                .iter()
                .for_each(|line| output::eprint_line(line.trim()));
            printed = Instant::now();
        }
        blocking::sleep(POLL_INTERVAL);
    }
    Err(format!(
        "the cluster has not finished after {timeout} s, and keeps trying: see its log; {advice}"
    ))
}

/// Replaces the eventual tables with their state at the promotion.
fn restore_eventual_tables(
    cluster: &mut Cluster,
    args: &PromoteArgs,
    file: Option<&Path>,
    promotion: Promotion,
) -> Result<(), String> {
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
    if Some(time) != promotion.time {
        return Err(format!("{} is not the archive that the cluster has followed", location.url));
    }
    let backup = Verified::new(
        archive.rebuild(&MomentChoice::default(), |_| tables)?,
        &Selection::of(tables),
    )?;
    let (writable, mut link) = (["CLUSTER", "WRITABLE"], cluster.any_link()?);
    call(&mut link, &writable)?;
    if role(cluster)?.role != ClusterRole::Restoring {
        return Err("another command has finished the promotion".into());
    }
    // A former primary still has the keys of that time.
    tables.iter().try_for_each(|table| delete_keys(&mut link, table))?;
    cluster.nodes.iter_mut().for_each(|node| node.greeting.push(writable.map(Vec::from).to_vec()));
    backup.restore(cluster, &RestoreArgs::of_tables(location, tables, args.timeout))
}

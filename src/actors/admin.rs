//! Commands about the node or the cluster as a whole, such as `INFO`, `CLIENT LIST` and `CONFIG SET`.
//! Each sends a message to the actors that own the answer, and waits for their replies.

mod migrate;
pub(super) mod users;

use self::users::{check_user_filter, configure, record_backup};
use crate::actors::catalog::CatalogClient;
use crate::actors::messages::bucket::BucketQuery;
use crate::actors::messages::execute::stopping;
use crate::actors::messages::map_store::{Edit, EditError};
use crate::actors::messages::metrics::{HttpQuery, Refresh, ResetStats};
use crate::actors::messages::snapshot_store::ReadSaved;
use crate::actors::requester::{Requester, killed};
use crate::actors::wal_writer::SyncLog;
use crate::net::http::NodeRequest;
use quorate_archive::source::{ChunkRequest, Response};
use quorate_base::ids::PartitionId;
use quorate_batch::refusal::Refusal;
use quorate_cluster::map::ClusterMap;
use quorate_cluster::map::edit::{MapEdit, parse_edits};
use quorate_commands::argv::ArgvBuf;
use quorate_commands::audit::AuditClass;
use quorate_commands::catalog::CatalogQuery;
use quorate_commands::node_query::{NodeQuery, NodeReplyFormat, StatsFn, WorkerRequest};
use quorate_commands::reply::Reply;
use quorate_commands::stats::NodeStats;
use quorate_commands::{CommandError, refusal_text, spec};
use quorate_console::audit::parse_records;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{SemaphorePermit, oneshot};
use tokio::time::{Instant, sleep};

pub(super) use self::migrate::{error_text, parse_reply};

/// Executes a command and appends its reply.
///
/// # Errors
/// When the client has been killed or the node is stopping.
pub(super) async fn execute(
    requester: Requester<'_>,
    query: NodeQuery,
    out: &mut Vec<u8>,
) -> io::Result<()> {
    let reply = &mut Reply::new(out, requester.client.resp3);
    let result = match query {
        NodeQuery::Broadcast(request, show) => match check_user_filter(requester, &request) {
            Ok(()) => return query_buckets(requester, request, &show, out).await,
            error => error,
        },
        NodeQuery::Configure(change) => configure(requester, change).await.map(|()| reply.ok()),
        NodeQuery::RecordBackup => record_backup(requester).await.map(|()| reply.ok()),
        NodeQuery::EditMap { edits, is_dry_run } => {
            let map = edit_map(requester, &edits, is_dry_run).await;
            map.map(|map| reply.bulk(map.text().as_bytes()))
        }
        NodeQuery::Status => return reply_with_status(requester, out).await,
        NodeQuery::Audit(count) => {
            let _turn = wait_for_query_turn(requester).await?;
            list_audit_records(requester, count, reply).await
        }
        NodeQuery::ReadSaved { partition, round, offset } => {
            let _turn = wait_for_query_turn(requester).await?;
            let chunk =
                read_saved(requester, partition, ChunkRequest { index: round, offset }).await;
            chunk.map(|chunk| reply.bulk(&chunk))
        }
        NodeQuery::Collect(show, argv) => {
            return reply_with_stats(requester, show, &argv, out).await;
        }
        NodeQuery::Sleep(ms) => {
            sleep(Duration::from_millis(ms)).await;
            reply.ok();
            Ok(())
        }
        NodeQuery::Save(status) => return save(requester).await.map(|()| reply.simple(status)),
        NodeQuery::Migrate(migration) => {
            let status = Box::pin(migrate::execute(requester, &migration)).await?;
            status.map(|status| reply.simple(status)).map_err(CommandError::from)
        }
        NodeQuery::AbortShutdown if requester.worker.setup.shutdown.is_closed() => {
            Err("ERR the shutdown cannot be aborted: start the node again after it exits".into())
        }
        NodeQuery::AbortShutdown => Err("ERR No shutdown in progress.".into()),
        // These take over the connection. Only `MONITOR` can get here, from inside a transaction.
        NodeQuery::Monitor | NodeQuery::SendRdb | NodeQuery::Shutdown(_) => {
            Err("ERR MONITOR isn't allowed for DENY BLOCKING client".into())
        }
    };
    if let Err(error) = result {
        reply.error(&error);
    }
    Ok(())
}

/// Returns a chunk of the data that a diverged replica has saved, or an error reply.
async fn read_saved(
    requester: Requester<'_>,
    id: PartitionId,
    request: ChunkRequest,
) -> Result<Vec<u8>, CommandError> {
    let store =
        requester.worker.router.snapshot_store.as_ref().ok_or("ERR this node has no disk")?;
    let (read, round) = (store.send(ReadSaved(id, request)).await, request.index);
    let problem = match read.map_err(|_| "ERR the node is stopping")? {
        Ok(Response::Chunk(_, chunk)) => return Ok(chunk),
        Ok(Response::Pending) => {
            format!("no data of partition {id} was saved in round {round}")
        }
        Ok(_) => "another client has read a saved file meanwhile: start again".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(format!("ERR {problem}").into())
}

/// Applies a JSON list of edits to the cluster map. Returns the new map, or an error reply.
async fn edit_map(
    requester: Requester<'_>,
    edits: &[u8],
    is_dry_run: bool,
) -> Result<Arc<ClusterMap>, CommandError> {
    let edits = parse_edits(edits).map_err(|problem| format!("ERR {problem}"))?;
    if edits.iter().any(|edit| matches!(edit, MapEdit::SetRole(next) if !next.role.is_primary())) {
        requester
            .worker
            .router
            .config()
            .check_roles()
            .map_err(|problem| format!("ERR {problem}"))?;
    }
    let (reply, outcome) = oneshot::channel();
    let period = requester.period;
    requester.worker.router.map_store.do_send(Edit { edits, is_dry_run, period, reply });
    match outcome.await {
        Ok(Ok(map)) => Ok(map),
        Ok(Err(EditError::Refused(reason))) => Err(format!("ERR {reason}").into()),
        Ok(Err(EditError::Unavailable(error))) => Err(error.into()),
        Err(_) => Err("UNKNOWN the node is stopping".into()),
    }
}

/// Waits until few other queries are running. A killed client stops waiting, so that its memory
/// is freed.
async fn wait_for_query_turn(requester: Requester<'_>) -> io::Result<SemaphorePermit<'_>> {
    tokio::select! {
        biased;
        turn = requester.worker.node_queries.acquire() => turn.map_err(|_| killed()),
        () = requester.entry.signal.wait_for_kill() => Err(killed()),
    }
}

async fn query_buckets(
    requester: Requester<'_>,
    query: WorkerRequest,
    show: &NodeReplyFormat,
    out: &mut Vec<u8>,
) -> io::Result<()> {
    let _turn = wait_for_query_turn(requester).await?;
    if !requester.pass_gate().await {
        Reply::new(out, false).error(&*refusal_text(&Refusal::Absent));
        return Ok(());
    }
    let forgets = matches!(query, WorkerRequest::ResetCounters);
    let mut answers = Vec::new();
    for bucket in &requester.worker.router.buckets {
        answers.push(bucket.send(BucketQuery(query.clone())).await.map_err(|_| stopping())?);
    }
    let metrics = requester.worker.metrics.borrow().clone().filter(|_| forgets);
    if let Some(metrics) = metrics {
        metrics.send(ResetStats).await.map_err(|_| stopping())?;
    }
    let now = requester.worker.setup.steady();
    let slow_max = requester.worker.node.stats().settings.size("slowlog-max-len");
    show.reply(
        answers,
        now,
        slow_max,
        spec::full_name,
        &mut Reply::new(out, requester.client.resp3),
    );
    Ok(())
}

async fn reply_with_status(requester: Requester<'_>, out: &mut Vec<u8>) -> io::Result<()> {
    let _turn = wait_for_query_turn(requester).await?;
    let (request, status) = oneshot::channel();
    if let Some(metrics) = &*requester.worker.metrics.borrow() {
        metrics.do_send(HttpQuery(NodeRequest::Status(request)));
    } else {
        drop(request);
    }
    match status.await.ok().and_then(|page| serde_json::to_vec(&page).ok()) {
        Some(json) => Reply::new(out, false).bulk(&json),
        None => Reply::new(out, false).error("LOADING the node is starting or stopping"),
    }
    Ok(())
}

async fn reply_with_stats(
    requester: Requester<'_>,
    show: StatsFn,
    argv: &ArgvBuf,
    out: &mut Vec<u8>,
) -> io::Result<()> {
    let _turn = wait_for_query_turn(requester).await?;
    let metrics = requester.worker.metrics.borrow().clone();
    let fresh = match metrics {
        Some(metrics) => metrics.send(Refresh).await.map_err(|_| stopping())?,
        None => None,
    };
    let stats = match fresh {
        Some(stats) => requester.worker.node.with_settings(&stats),
        None => requester.worker.node.stats().as_ref().clone(),
    };
    let stats = NodeStats { is_cluster_mode: requester.client.is_cluster_mode, ..stats };
    show(&stats, argv.argv(), &mut Reply::new(out, requester.client.resp3));
    Ok(())
}

/// Executes `CLUSTER AUDIT`.
///
/// # Errors
/// The error text for the client.
async fn list_audit_records(
    requester: Requester<'_>,
    count: u64,
    reply: &mut Reply<'_>,
) -> Result<(), CommandError> {
    let until = Instant::now() + requester.worker.node.limits().failover_wait;
    let (catalog, mut lines) = (CatalogClient::until(&requester.worker.router, until), Vec::new());
    for class in AuditClass::ALL {
        lines.extend(catalog.query(CatalogQuery::Audit(class, count)).await?.content);
    }
    let records = parse_records(&lines.join(&b'\n'));
    reply.array(records.len());
    for record in records {
        reply.bulk(&serde_json::to_vec(&record).unwrap_or_default());
    }
    Ok(())
}

/// Syncs this node's log, and advances `LASTSAVE` on all worker threads.
async fn save(requester: Requester<'_>) -> io::Result<()> {
    let wall = || (requester.worker.setup.clock)().wall;
    // Scripts wait until `LASTSAVE` changes, so a save must not share a second with the last.
    let next = (requester.worker.node.stats().last_save() + 1) * 1000;
    let early = next.saturating_sub(wall().0);
    if early > 0 {
        sleep(Duration::from_millis(early.min(1000) + 1)).await;
    }
    let begun = wall();
    let log = requester.worker.router.log.as_ref().ok_or_else(stopping)?;
    if !log.send(SyncLog).await.unwrap_or(false) {
        return Err(stopping());
    }
    for bucket in &requester.worker.router.buckets {
        bucket.send(BucketQuery(WorkerRequest::Saved(begun))).await.map_err(|_| stopping())?;
    }
    Ok(())
}

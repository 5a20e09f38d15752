//! The `SCRIPT` and `FUNCTION` commands, and script lookup. All of them query the catalog
//! partition.

use crate::actors::catalog::CatalogClient;
use crate::actors::executor::execute_for_client;
use crate::actors::messages::execute::{Execute, ReplyTo};
use crate::actors::tags::CatalogCaller;
use crate::actors::worker::WorkerState;
use futures::future::join_all;
use quorate_base::ids::Now;
use quorate_batch::retry::RetryBudget;
use quorate_batch::{Batch, OpCode, OpHead, OpResult, Replies};
use quorate_cluster::presence::Period;
use quorate_commands::CommandError;
use quorate_commands::argv::Argv;
use quorate_commands::catalog::{CatalogQuery, CatalogRecord, CatalogReply, RecordStamp};
use quorate_commands::dump::read_libraries;
use quorate_commands::reply::Reply;
use quorate_commands::scripts::{Callee, KILL, REVOKE, ScriptCommand};
use quorate_lua::Sha;
use quorate_scripting::cache::LEASE;
use quorate_scripting::libraries::{LIBRARIES_BYTES_MAX, Libraries, Library, LibraryChange};
use quorate_scripting::script::Script;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// The maximum number of attempts of a catalog request during a leader change.
const TRIES_MAX: usize = 4;

/// The maximum number of compare-and-swap attempts for a change to the libraries.
const SWAPS_MAX: usize = 64;

/// The timeout for catalog requests that a script call can proceed without (renewing the cache's
/// lease, caching an `EVAL` script), and for kill requests to other nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The time limit for loading a new script or library. One that is already in the catalog has no
/// limit.
const LOAD_MAX: Duration = Duration::from_millis(250);

const CONTENDED: &str = "TRYAGAIN the function libraries are being changed concurrently";
const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

/// The error text for a client.
type Refused = Vec<u8>;

async fn query_catalog(
    worker: &Rc<WorkerState>,
    budget: &mut RetryBudget,
    query: CatalogQuery<'_>,
) -> Result<CatalogReply, Refused> {
    query_for_client(worker, CatalogCaller::INTERNAL, budget, query).await
}

/// Like [`query_catalog`], for a client's request whose reply is `+OK`.
async fn query_for_client(
    worker: &Rc<WorkerState>,
    caller: CatalogCaller,
    budget: &mut RetryBudget,
    query: CatalogQuery<'_>,
) -> Result<CatalogReply, Refused> {
    let (partition, mut error) =
        (worker.setup.catalog, b"CLUSTERDOWN the node is stopping".to_vec());
    for _ in 0..TRIES_MAX {
        let ticket = worker.scripts.cache.borrow_mut().begin_request((worker.setup.clock)());
        let batch = caller.batch(query, partition, b"+OK\r\n");
        let sent = execute_for_client(worker, caller.period, partition, batch, &mut *budget);
        let Ok((_, replies)) = sent.await else { break };
        let OpResult::Answered(reply) = replies.result(0) else { continue };
        if let Some(answer) = CatalogReply::read(reply) {
            worker.scripts.cache.borrow_mut().on_response(ticket, &answer);
            return Ok(answer);
        }
        // Once an attempt may have been applied, report that regardless of later errors.
        if !error.starts_with(b"UNKNOWN") {
            error = reply.strip_prefix(b"-").unwrap_or(reply).trim_ascii_end().to_vec();
        }
        if reply.starts_with(b"-CLUSTERDOWN")
            || error.starts_with(b"UNKNOWN") && !query.is_idempotent()
        {
            break;
        }
    }
    Err(error)
}

/// Returns whether the script cache's lease has expired, in which case the call must wait for
/// [`renew_if_expired`]. Returns false if the catalog is not responding. Also starts a background renewal once
/// half of the lease has elapsed.
pub(super) fn lease_expired(worker: &Rc<WorkerState>, now: Now) -> bool {
    worker.scripts.observe_revocations();
    let age = worker.scripts.cache.borrow().age(now);
    if age >= LEASE.ms / 2 && worker.scripts.renewal.get().is_none() {
        worker.scripts.renewal.set(Some(now.mono));
        let worker = worker.clone();
        actix_rt::spawn(async move {
            let query = CatalogQuery::Exists(b"");
            while query_catalog(&worker, &mut RetryBudget::default(), query).await.is_err() {
                sleep(Duration::from_millis(LEASE.ms)).await;
            }
            worker.scripts.renewal.set(None);
        });
    }
    age >= LEASE.ms && !is_unresponsive(worker, now)
}

/// Returns whether the catalog is not responding. Cached scripts may still run then, because a
/// digest always identifies the same source.
fn is_unresponsive(worker: &WorkerState, now: Now) -> bool {
    let since = worker.scripts.renewal.get();
    since.is_some_and(|since| {
        u128::from(now.mono.saturating_sub(since)) >= REQUEST_TIMEOUT.as_millis()
    })
}

/// Renews an expired lease of the script cache with a catalog request, which checks that the cached
/// entries are still valid. Gives up silently after `REQUEST_TIMEOUT`.
pub(super) async fn renew_if_expired(worker: &Rc<WorkerState>, budget: &mut RetryBudget) {
    if lease_expired(worker, (worker.setup.clock)()) {
        let query = query_catalog(worker, budget, CatalogQuery::Exists(b""));
        let _ = timeout(REQUEST_TIMEOUT, query).await;
    }
}

/// Returns the script or function of a call, from the cache or else from the catalog.
pub(super) async fn look_up(
    worker: &Rc<WorkerState>,
    budget: &mut RetryBudget,
    callee: Callee,
    argv: Argv<'_>,
) -> Result<Script, Refused> {
    let name = argv.get(1);
    worker.scripts.observe_revocations();
    if let Some(script) = worker.scripts.cache.borrow().find(callee, name, (worker.setup.clock)()) {
        return Ok(script.clone());
    }
    if callee == Callee::Function {
        let (libraries, _) = libraries(worker, budget).await?;
        return Ok(libraries.function(name).ok_or("ERR Function not found")?.clone());
    }
    // Check in the same order as Redis.
    if callee == Callee::Digest && name.len() != 2 * size_of::<Sha>() {
        return Err(NO_SCRIPT.into());
    }
    callee.keys(argv.get(2), argv.len() - 3)?;
    let (script, answer) = if callee == Callee::Digest {
        let answer =
            query_catalog(worker, budget, CatalogQuery::Source(Sha::parse(name).ok_or(NO_SCRIPT)?))
                .await?;
        (compile(worker, answer.content.as_deref().ok_or(NO_SCRIPT)?, Duration::MAX)?, Some(answer))
    } else if is_unresponsive(worker, (worker.setup.clock)()) {
        (compile(worker, name, LOAD_MAX)?, None)
    } else {
        let script = compile(worker, name, LOAD_MAX)?;
        let response = timeout(
            REQUEST_TIMEOUT,
            query_catalog(
                worker,
                budget,
                CatalogQuery::Cache(script.sha, name, worker.setup.scripts_bytes_max()),
            ),
        )
        .await;
        (script, response.ok().and_then(Result::ok))
    };
    worker.scripts.cache.borrow_mut().insert_script(script.clone(), answer.as_ref());
    Ok(script)
}

/// Returns whether a call names a script or function with the flag `no-writes`.
pub(super) async fn is_read_only(worker: &Rc<WorkerState>, callee: Callee, argv: Argv<'_>) -> bool {
    let script = look_up(worker, &mut RetryBudget::default(), callee, argv).await;
    script.is_ok_and(|script| script.flags.has(quorate_lua::ScriptFlags::NO_WRITES))
}

fn compile(worker: &WorkerState, text: &[u8], max: Duration) -> Result<Script, Refused> {
    if !quorate_base::meter::can_keep_admitted(text.len()) {
        return Err(
            quorate_commands::refusal_text(&quorate_batch::refusal::Refusal::Exhausted).into()
        );
    }
    let (sha, begun) = (Sha::of(text), Instant::now());
    let flags =
        worker.scripts.evaluator.borrow_mut().compile(sha, text, &|| begun.elapsed() > max)?;
    Ok(Script { sha, text: text.into(), function: None, flags })
}

/// Returns the current libraries and their revision.
pub(super) async fn libraries(
    worker: &Rc<WorkerState>,
    budget: &mut RetryBudget,
) -> Result<(Arc<Libraries>, RecordStamp), Refused> {
    let CatalogReply { version: current, stamp, .. } =
        query_catalog(worker, budget, CatalogQuery::Exists(b"")).await?;
    let is_outdated = worker.scripts.cache.borrow().libraries().1 != current;
    let _turn = if is_outdated {
        Some(wait_for_turn(worker, &worker.scripts.fetch_turn).await?)
    } else {
        None
    };
    let (known, version) = worker.scripts.cache.borrow().libraries();
    if version == current {
        return Ok((known, stamp));
    }
    let answer =
        query_catalog(worker, budget, CatalogQuery::Get(CatalogRecord::Libraries, 0)).await?;
    let texts = match answer.content.as_deref() {
        None | Some([]) => Vec::new(),
        Some(payload) => read_libraries(payload, LIBRARIES_BYTES_MAX)?,
    };
    let libraries =
        Arc::new(Libraries::of(compile_all(worker, &texts, Duration::MAX).await?.iter())?);
    worker.scripts.cache.borrow_mut().set_libraries(libraries.clone(), answer.version);
    Ok((libraries, answer.stamp))
}

async fn wait_for_turn<'a>(
    worker: &WorkerState,
    turn: &'a Semaphore,
) -> Result<SemaphorePermit<'a>, Refused> {
    let permit = timeout(worker.node.limits().lock_wait, turn.acquire()).await;
    Ok(permit.ok().and_then(Result::ok).ok_or(CONTENDED)?)
}

async fn compile_all(
    worker: &WorkerState,
    texts: &[Vec<u8>],
    each_max: Duration,
) -> Result<Vec<Library>, Refused> {
    let mut compiled = Vec::new();
    for text in texts {
        let (known, _) = worker.scripts.cache.borrow().libraries();
        let begun = Instant::now();
        let is_late = || begun.elapsed() > each_max;
        compiled.push(known.compile(text, &mut worker.scripts.evaluator.borrow_mut(), &is_late)?);
        tokio::task::yield_now().await;
    }
    Ok(compiled)
}

/// Executes a subcommand of `SCRIPT` or `FUNCTION`. See [`LibraryChange::is_repeatable`] for
/// `is_repeatable`. Returns false if it was asked to load libraries that are already stored.
pub(super) async fn serve(
    worker: &Rc<WorkerState>,
    command: ScriptCommand,
    argv: Argv<'_>,
    (user, is_repeatable): (&[u8], bool),
    caller: CatalogCaller,
    reply: &mut Reply<'_>,
) -> bool {
    if !command.check_options(argv, reply) {
        return true;
    }
    let executed = execute(worker, command, argv, (user, is_repeatable), caller, reply).await;
    executed.inspect_err(|error| reply.error_bytes(error)).unwrap_or(true)
}

async fn execute(
    worker: &Rc<WorkerState>,
    command: ScriptCommand,
    argv: Argv<'_>,
    (user, is_repeatable): (&[u8], bool),
    caller: CatalogCaller,
    reply: &mut Reply<'_>,
) -> Result<bool, Refused> {
    let budget = &mut RetryBudget::default();
    match command {
        ScriptCommand::Call(_) => return Err("ERR a script cannot be called here".into()),
        ScriptCommand::Load => {
            let script = compile(worker, argv.get(2), LOAD_MAX)?;
            let answer = query_catalog(
                worker,
                budget,
                CatalogQuery::Load(script.sha, argv.get(2), worker.setup.scripts_bytes_max(), user),
            )
            .await?;
            answer
                .content
                .as_ref()
                .ok_or("ERR too many scripts are loaded: remove them with SCRIPT FLUSH")?;
            reply.bulk(&script.sha.hex());
            worker.scripts.cache.borrow_mut().insert_script(script, Some(&answer));
        }
        ScriptCommand::Exists => {
            let digests = argv.from(2).flat_map(|hex| Sha::parse(hex).map_or([0; 20], |sha| sha.0));
            let answer =
                query_catalog(worker, budget, CatalogQuery::Exists(&digests.collect::<Vec<u8>>()))
                    .await?;
            let known = answer.content.unwrap_or_default();
            reply.array(known.len());
            known.into_iter().for_each(|is_there| reply.int(is_there.into()));
        }
        ScriptCommand::Flush => {
            query_for_client(worker, caller, budget, CatalogQuery::Flush).await?;
            end_leases(worker).await;
            reply.ok();
        }
        ScriptCommand::Kill { function } if kill(worker, function).await => reply.ok(),
        ScriptCommand::Kill { .. } => reply.error("NOTBUSY No scripts in execution right now."),
        ScriptCommand::DumpLibraries => reply.bulk(&libraries(worker, budget).await?.0.dump()),
        ScriptCommand::ListLibraries => libraries(worker, budget).await?.0.list(argv, reply),
        ScriptCommand::Stats => stats(worker, &libraries(worker, budget).await?.0, reply),
        ScriptCommand::LoadLibrary
        | ScriptCommand::DeleteLibrary
        | ScriptCommand::FlushLibraries
        | ScriptCommand::RestoreLibraries => {
            let turn = wait_for_turn(worker, &worker.scripts.change_turn).await?;
            let mut change = LibraryChange::read(command, argv)?;
            change.is_repeatable = is_repeatable;
            let added = compile_all(worker, &change.added, LOAD_MAX).await?;
            let mut answer = Vec::new();
            match added.first().filter(|_| command == ScriptCommand::LoadLibrary) {
                Some(library) => Reply::new(&mut answer, false).bulk(library.name()),
                None => Reply::new(&mut answer, false).ok(),
            }
            let is_new =
                swap(worker, caller, budget, &change, &added, &answer).await? || added.is_empty();
            reply.raw(&answer);
            drop((turn, change, added));
            // This is needed even if nothing has changed: a cache may hold a library that another
            // client has just removed.
            end_leases(worker).await;
            return Ok(is_new);
        }
    }
    Ok(true)
}

/// Changes the libraries with a compare-and-swap, and retries if another client has changed them
/// first. Returns whether they had to be written.
async fn swap(
    worker: &Rc<WorkerState>,
    caller: CatalogCaller,
    budget: &mut RetryBudget,
    change: &LibraryChange,
    added: &[Library],
    answer: &[u8],
) -> Result<bool, Refused> {
    for _ in 0..SWAPS_MAX {
        let (before, stamp) = match change.flushes {
            // Do not load the libraries: the flush may be meant to remove one that no longer
            // compiles.
            true => (
                Arc::default(),
                query_catalog(worker, budget, CatalogQuery::Exists(b"")).await?.stamp,
            ),
            false => libraries(worker, budget).await?,
        };
        let after = change.apply(&before, added)?;
        let payload = after.dump();
        // Skip an unchanged library, so that clients that load it at the same time do not conflict.
        if !change.flushes && payload == before.dump() {
            return Ok(false);
        }
        // Every thread has a copy, and every change logs all libraries.
        let bytes_max = worker.setup.scripts_bytes_max();
        if !added.is_empty() && after.bytes() > bytes_max {
            return Err(format!("ERR the libraries exceed this node's limit of {bytes_max} bytes: delete some, or add memory").into());
        }
        let catalog = CatalogClient::until(
            &worker.router,
            Instant::now() + worker.node.limits().failover_wait,
        )
        .for_client(caller);
        let swap = catalog.swap(
            CatalogRecord::Libraries,
            stamp.revision.saturating_add(1),
            Some(stamp.writer),
            &payload,
            answer,
        );
        if swap.await.map_err(|error| CommandError::from(error).as_ref().to_vec())? {
            return Ok(true);
        }
    }
    Err(CONTENDED.into())
}

/// Waits until no script cache in the cluster has a lease from before this call: all nodes have
/// revoked their leases, or the leases have expired.
pub(super) async fn end_leases(worker: &WorkerState) {
    let expired = Instant::now() + Duration::from_millis(LEASE.expiry_wait_ms());
    worker.scripts.revoke_leases();
    if ask_peers(worker, REVOKE, &[], expired).await.contains(&false) {
        sleep_until(expired).await;
    }
}

/// Stops the long-running scripts on all nodes, or the functions if `function` is set. Returns
/// whether any was stopped.
///
/// If any script has exceeded `lua-time-limit`, the scripts below that limit keep running: killing
/// a runaway script must not fail the scripts of other clients.
async fn kill(worker: &WorkerState, function: bool) -> bool {
    kill_everywhere(worker, function, true).await || kill_everywhere(worker, function, false).await
}

async fn kill_everywhere(worker: &WorkerState, function: bool, only_busy: bool) -> bool {
    let flags = [u8::from(function), u8::from(only_busy)];
    let here = worker.scripts.kill(function, only_busy);
    let elsewhere = ask_peers(worker, KILL, &flags, Instant::now() + REQUEST_TIMEOUT).await;
    here || elsewhere.contains(&true)
}

/// Sends an operation to every other node, with one argument per flag. Returns for each node
/// whether it has confirmed the operation before the deadline.
async fn ask_peers(worker: &WorkerState, code: OpCode, flags: &[u8], until: Instant) -> Vec<bool> {
    let pending = worker.router.peers().into_iter().map(|(_, peer)| {
        let mut batch = Batch::new();
        batch.push(OpHead::without_keys(code, worker.setup.catalog), flags.chunks(1));
        let (answer, outcome) = oneshot::channel();
        peer.do_send(Execute {
            batch,
            replies: Replies::default(),
            answer: ReplyTo::Session(answer, Period::INTERNAL),
        });
        timeout_at(until, outcome)
    });
    let responses = join_all(pending).await.into_iter();
    responses.map(|one| matches!(one, Ok(Ok((_, replies))) if replies.bytes == [1])).collect()
}

fn stats(worker: &WorkerState, libraries: &Libraries, reply: &mut Reply<'_>) {
    let running = worker.setup.long_scripts.running(true).min_by_key(|running| running.since);
    reply.map(2);
    reply.bulk(b"running_script");
    match running.as_ref().and_then(|running| Some((running, running.function.as_ref()?))) {
        None => reply.nil(),
        Some((running, name)) => {
            reply.map(3);
            [b"name", &name[..], b"command"].iter().for_each(|arg| reply.bulk(arg));
            reply.array(2 + running.args.iter().count());
            [b"fcall", &name[..]].iter().for_each(|arg| reply.bulk(arg));
            running.args.iter().for_each(|arg| reply.bulk(arg));
            reply.bulk(b"duration_ms");
            reply.count(running.since.elapsed().as_millis() as usize);
        }
    }
    reply.bulk(b"engines");
    libraries.count(reply);
}

//! `SCRIPT` and `FUNCTION`, and how a call finds its script: questions to the partition that has the catalog.

use super::ask::{send, settled};
use crate::actors::bucket::{Answer, Execute};
use crate::actors::local::Local;
use futures::future::join_all;
use quorate_base::ids::Now;
use quorate_batch::{Batch, OpHead, Part, Replies};
use quorate_commands::argv::Argv;
use quorate_commands::catalog::{CatalogAnswer, CatalogQuery};
use quorate_commands::dump::read_libraries;
use quorate_commands::reply::Reply;
use quorate_commands::scripts::{Callee, KILL, ScriptCommand};
use quorate_lua::Sha;
use quorate_scripting::cache::{LEASE_MS, LEASES_END_MS, Program};
use quorate_scripting::libraries::{LIBRARIES_BYTES_MAX, Libraries, Library, LibraryChange};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

/// How often the catalog is asked while its leader changes.
const TRIES_MAX: usize = 4;

/// How often a change of libraries is tried that others have come before.
const SWAPS_MAX: usize = 64;

/// For how long a call waits for the catalog where it can do without; and a kill for the other nodes.
const PATIENCE: Duration = Duration::from_secs(1);

/// For how long a new script or library may take to load. One that was accepted is never refused for its time.
const LOAD_MAX: Duration = Duration::from_millis(250);

const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

/// The text of an error for a client.
type Refused = Vec<u8>;

async fn ask(local: &Rc<Local>, query: CatalogQuery<'_>) -> Result<CatalogAnswer, Refused> {
    let (partition, mut error) =
        (local.setup.catalog, b"CLUSTERDOWN the node is stopping".to_vec());
    for _ in 0..TRIES_MAX {
        let ticket = local.scripts.cache.borrow_mut().ask((local.setup.clock)());
        let asked = send(local, partition, query.batch(partition));
        let Ok(replies) = settled(local.clone(), asked).await else { break };
        let Part::Answered(reply) = replies.part(0) else { continue };
        if let Some(answer) = CatalogAnswer::read(reply) {
            local.scripts.cache.borrow_mut().hear(ticket, &answer);
            return Ok(answer);
        }
        // What may have been applied stays so, whatever a later try is told.
        if !error.starts_with(b"UNKNOWN") {
            error = reply.strip_prefix(b"-").unwrap_or(reply).trim_ascii_end().to_vec();
        }
        if reply.starts_with(b"-CLUSTERDOWN") {
            break;
        }
    }
    Err(error)
}

/// Has the lease of the cache renewed in time. Tells whether a call has to wait for that: [`renew`].
pub(super) fn has_lapsed(local: &Rc<Local>, now: Now) -> bool {
    let age = local.scripts.cache.borrow().age(now);
    if age >= LEASE_MS / 2 && local.scripts.renewal.get().is_none() {
        local.scripts.renewal.set(Some(now.mono));
        let local = local.clone();
        actix_rt::spawn(async move {
            while ask(&local, CatalogQuery::Exists(b"")).await.is_err() {
                sleep(Duration::from_millis(LEASE_MS)).await;
            }
            local.scripts.renewal.set(None);
        });
    }
    age >= LEASE_MS && !is_silent(local, now)
}

/// Whether the catalog does not answer. Scripts that are known go on then: a digest never means another text.
fn is_silent(local: &Local, now: Now) -> bool {
    let since = local.scripts.renewal.get();
    since.is_some_and(|since| u128::from(now.mono.saturating_sub(since)) >= PATIENCE.as_millis())
}

/// Asks whether what the cache has is still there.
pub(super) async fn renew(local: &Rc<Local>) {
    let _ = timeout(PATIENCE, ask(local, CatalogQuery::Exists(b""))).await;
}

/// What a call names, where the cache does not have it.
pub(super) async fn find(
    local: &Rc<Local>,
    callee: Callee,
    argv: Argv<'_>,
) -> Result<Program, Refused> {
    let name = argv.get(1);
    if callee == Callee::Function {
        let (libraries, _) = libraries(local).await?;
        return Ok(libraries.function(name).ok_or("ERR Function not found")?.clone());
    }
    // In the order in which Redis looks.
    if callee == Callee::Digest && name.len() != 2 * size_of::<Sha>() {
        return Err(NO_SCRIPT.into());
    }
    callee.keys(argv.get(2), argv.len() - 3)?;
    let (program, answer) = if callee == Callee::Digest {
        let answer = ask(local, CatalogQuery::Source(Sha::parse(name).ok_or(NO_SCRIPT)?)).await?;
        (compile(local, answer.content.as_deref().ok_or(NO_SCRIPT)?, Duration::MAX)?, Some(answer))
    } else if is_silent(local, (local.setup.clock)()) {
        (compile(local, name, LOAD_MAX)?, None)
    } else {
        let program = compile(local, name, LOAD_MAX)?;
        let told = timeout(PATIENCE, ask(local, CatalogQuery::Remember(program.sha, name))).await;
        (program, told.ok().and_then(Result::ok))
    };
    local.scripts.cache.borrow_mut().keep_script(program.clone(), answer.as_ref());
    Ok(program)
}

/// Returns whether a call names a script or function with the flag `no-writes`.
pub(super) async fn is_read_only(local: &Rc<Local>, callee: Callee, argv: Argv<'_>) -> bool {
    let (name, now) = (argv.get(1), (local.setup.clock)());
    let known = local.scripts.cache.borrow().program(callee, name, now).map(|known| known.flags);
    let flags = match known {
        Some(flags) => Some(flags),
        None => find(local, callee, argv).await.ok().map(|program| program.flags),
    };
    flags.is_some_and(|flags| flags.has(quorate_lua::ScriptFlags::NO_WRITES))
}

fn compile(local: &Local, text: &[u8], max: Duration) -> Result<Program, Refused> {
    let (sha, begun) = (Sha::of(text), Instant::now());
    let flags =
        local.scripts.evaluator.borrow_mut().compile(sha, text, &|| begun.elapsed() > max)?;
    Ok(Program { sha, text: text.into(), function: None, flags })
}

/// The libraries as they are now, and their version.
async fn libraries(local: &Rc<Local>) -> Result<(Arc<Libraries>, Sha), Refused> {
    let (known, version) = local.scripts.cache.borrow().libraries();
    let answer = ask(local, CatalogQuery::Libraries(version)).await?;
    let texts = match answer.content.as_deref() {
        None => return Ok((known, version)),
        Some([]) => Vec::new(),
        Some(payload) => read_libraries(payload, LIBRARIES_BYTES_MAX)?,
    };
    let libraries =
        Arc::new(Libraries::of(compile_all(local, &texts, Duration::MAX).await?.iter())?);
    local.scripts.cache.borrow_mut().keep_libraries(libraries.clone(), answer.version);
    Ok((libraries, answer.version))
}

async fn compile_all(
    local: &Local,
    texts: &[Vec<u8>],
    each_max: Duration,
) -> Result<Vec<Library>, Refused> {
    let mut compiled = Vec::new();
    for text in texts {
        let (known, _) = local.scripts.cache.borrow().libraries();
        let begun = Instant::now();
        let is_late = || begun.elapsed() > each_max;
        compiled.push(known.compile(text, &mut local.scripts.evaluator.borrow_mut(), &is_late)?);
        tokio::task::yield_now().await;
    }
    Ok(compiled)
}

/// Carries out a subcommand of `SCRIPT` or `FUNCTION`.
pub(super) async fn serve(
    local: &Rc<Local>,
    command: ScriptCommand,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) {
    if command.admits(argv, reply)
        && let Err(error) = carry_out(local, command, argv, reply).await
    {
        reply.error_bytes(&error);
    }
}

async fn carry_out(
    local: &Rc<Local>,
    command: ScriptCommand,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Refused> {
    match command {
        ScriptCommand::Call(_) => return Err("ERR a script cannot be called here".into()),
        ScriptCommand::Load => {
            let program = compile(local, argv.get(2), LOAD_MAX)?;
            let answer = ask(local, CatalogQuery::Load(program.sha, argv.get(2))).await?;
            answer
                .content
                .as_ref()
                .ok_or("ERR too many scripts are loaded: SCRIPT FLUSH makes room")?;
            reply.bulk(&program.sha.hex());
            local.scripts.cache.borrow_mut().keep_script(program, Some(&answer));
        }
        ScriptCommand::Exists => {
            let digests = argv.from(2).flat_map(|hex| Sha::parse(hex).map_or([0; 20], |sha| sha.0));
            let answer = ask(local, CatalogQuery::Exists(&digests.collect::<Vec<u8>>())).await?;
            let known = answer.content.unwrap_or_default();
            reply.array(known.len());
            known.into_iter().for_each(|is_there| reply.int(is_there.into()));
        }
        ScriptCommand::Flush => {
            ask(local, CatalogQuery::Flush).await?;
            sleep(Duration::from_millis(LEASES_END_MS)).await;
            reply.ok();
        }
        ScriptCommand::Kill { function } if kill(local, function).await => reply.ok(),
        ScriptCommand::Kill { .. } => reply.error("NOTBUSY No scripts in execution right now."),
        ScriptCommand::DumpLibraries => reply.bulk(&libraries(local).await?.0.dump()),
        ScriptCommand::ListLibraries => libraries(local).await?.0.list(argv, reply),
        ScriptCommand::Stats => stats(local, &libraries(local).await?.0, reply),
        ScriptCommand::LoadLibrary
        | ScriptCommand::DeleteLibrary
        | ScriptCommand::FlushLibraries
        | ScriptCommand::RestoreLibraries => {
            let change = LibraryChange::read(command, argv)?;
            let added = compile_all(local, &change.added, LOAD_MAX).await?;
            swap(local, &change, &added).await?;
            match added.first().filter(|_| command == ScriptCommand::LoadLibrary) {
                Some(library) => reply.bulk(library.name()),
                None => reply.ok(),
            }
        }
    }
    Ok(())
}

/// Changes the libraries, unless another client has done so since they were read: then it reads them again.
async fn swap(local: &Rc<Local>, change: &LibraryChange, added: &[Library]) -> Result<(), Refused> {
    for _ in 0..SWAPS_MAX {
        let (before, version) = match change.flushes {
            // They may be what has to go because it loads no more.
            true => (Arc::default(), ask(local, CatalogQuery::Exists(b"")).await?.version),
            false => libraries(local).await?,
        };
        let after = change.apply(&before, added)?;
        let payload = after.dump();
        if ask(local, CatalogQuery::Swap(version, &payload)).await?.version == Sha::of(&payload) {
            // What another client has just taken away may be in a cache too.
            sleep(Duration::from_millis(LEASES_END_MS)).await;
            return Ok(());
        }
    }
    Err("TRYAGAIN other clients keep changing the libraries".into())
}

/// Stops the scripts that run for long on any node, or the functions. False if there are none.
///
/// If some have exceeded `lua-time-limit`, only those are stopped: killing a runaway script must not fail
/// the long scripts of other clients.
async fn kill(local: &Local, function: bool) -> bool {
    kill_everywhere(local, function, true).await || kill_everywhere(local, function, false).await
}

async fn kill_everywhere(local: &Local, function: bool, only_busy: bool) -> bool {
    let flags = [u8::from(function), u8::from(only_busy)];
    let asked = local.book.peers.values().map(|peer| {
        let mut batch = Batch::new();
        batch.push(OpHead::without_keys(KILL, local.setup.catalog), flags.chunks(1));
        let (answer, outcome) = oneshot::channel();
        peer.do_send(Execute {
            batch,
            replies: Replies::default(),
            answer: Answer::Session(answer),
        });
        timeout(PATIENCE, outcome)
    });
    let here = local.kill_scripts(function, only_busy);
    let told = join_all(asked).await;
    here || told.iter().any(|told| matches!(told, Ok(Ok(Ok((_, replies)))) if replies.bytes == [1]))
}

fn stats(local: &Local, libraries: &Libraries, reply: &mut Reply<'_>) {
    let running = local.setup.runners.running(true).min_by_key(|running| running.since);
    reply.map(2);
    reply.bulk(b"running_script");
    match running.as_ref().and_then(|running| Some((running, running.function.as_ref()?))) {
        None => reply.nil(),
        Some((running, name)) => {
            reply.map(3);
            [b"name", &name[..], b"command"].iter().for_each(|word| reply.bulk(word));
            reply.array(2 + running.words.iter().count());
            [b"fcall", &name[..]].iter().for_each(|word| reply.bulk(word));
            running.words.iter().for_each(|word| reply.bulk(word));
            reply.bulk(b"duration_ms");
            reply.count(running.since.elapsed().as_millis() as usize);
        }
    }
    reply.bulk(b"engines");
    libraries.count(reply);
}

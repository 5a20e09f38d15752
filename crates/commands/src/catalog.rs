//! The catalog, which stores the cluster's scripts, function libraries, users and map.
//!
//! The catalog is a table that clients cannot select. It lives in one partition of the most durable
//! storage class, so it is logged, replicated and snapshotted like any other table.

use super::call::Call;
use super::command::{NO_KEYS, SCRIPTING, Spec, Split, WRITE, data};
use super::error::CommandResult;
use super::{codes, scripts};
use quorate_base::governor::SharedSlots;
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::{Batch, OpHead};
use quorate_lua::Sha;
use quorate_store::tables::{Expires, Tables};

#[rustfmt::skip]
pub(super) const OPERATIONS: &[Spec] = &[
    Spec { name: "(read catalog)", arity: 4, flags: SCRIPTING, keys: NO_KEYS, run: data(codes::READ_CATALOG, read, Split::Partition),
        doc: scripts::doc("7.0.0", "Reads scripts or libraries from the catalog.", "") },
    Spec { name: "(change catalog)", arity: -4, flags: WRITE | SCRIPTING, keys: NO_KEYS, run: data(codes::CHANGE_CATALOG, change, Split::Partition),
        doc: scripts::doc("7.0.0", "Updates scripts or libraries in the catalog.", "") },
];

/// The maximum number of loaded scripts.
const SCRIPTS_MAX: usize = 1 << 16;

/// The bytes that a stored script needs in addition to its source.
const SCRIPT_OVERHEAD_BYTES: usize = 64;

/// The maximum number of scripts that are cached by `EVAL` alone, without `SCRIPT LOAD`. The oldest
/// is evicted first.
const EVALUATED_MAX: usize = 500;

/// The length of a script's key, which is its digest. No other catalog key has this length, so a
/// flush identifies scripts by it.
const DIGEST_BYTES: usize = size_of::<Sha>();
/// The key of the digests of the scripts that are cached by `EVAL` alone, oldest first.
const EVALUATED: &[u8] = b"evaluated";
const SCRIPTS_BYTES: &[u8] = b"bytes";
const FLUSHES: &[u8] = b"flushes";

/// The key of the space that all loaded scripts take. With the digest of a name appended, it is that user's part.
const LOADED: &[u8] = b"loaded";
/// The keys of all libraries in `FUNCTION DUMP` format, and of that payload's digest.
const LIBRARIES: &[u8] = b"libraries";
const VERSION: &[u8] = b"version";
/// The keys of all users in text form, and of their revision number.
const USERS: &[u8] = b"users";
const REVISION: &[u8] = b"revision";
/// The keys of the cluster map in text form, and of its revision number.
const MAP: &[u8] = b"map";
const MAP_REVISION: &[u8] = b"map revision";

/// The key of the archivers' recent tokens, newest first, and the number that it keeps.
const TOKENS: &[u8] = b"tokens";
const TOKENS_MAX: usize = 32;

/// A request to the catalog. Each variant describes the `content` of its reply.
#[derive(Clone, Copy, Debug)]
pub enum CatalogQuery<'a> {
    /// Returns the function libraries, unless their version equals this digest, which means that
    /// the caller's copy is current.
    Libraries(Sha),
    /// Returns the source of a script, if it is stored.
    Source(Sha),
    /// Returns one byte for each of these concatenated digests: 1 if the script is stored,
    /// otherwise 0.
    Exists(&'a [u8]),
    /// Stores a script until the next flush, for the user with this name. The reply has content only if all scripts
    /// fit in the given number of bytes, and the user has left room for others.
    Load(Sha, &'a [u8], usize, &'a [u8]),
    /// Caches a script from `EVAL`. Unlike a loaded script, it may be evicted later. The reply has
    /// content only if all scripts fit in
    /// the given number of bytes.
    Cache(Sha, &'a [u8], usize),
    /// Deletes all scripts.
    Flush,
    /// Replaces the function libraries if their current version equals this digest
    /// (compare-and-swap). The reply has content only if they were replaced.
    Swap(Sha, &'a [u8]),
    /// Returns the users if the stored revision is newer than this one.
    Users(u64),
    /// Stores the users if this revision is newer than the stored one. Returns the users that are
    /// stored afterwards.
    PutUsers(u64, &'a [u8]),
    /// Records the archiver's new token, if its previous one is 0 or is still recorded. Only then has the reply content.
    AddToken(u64, &'a [u8; 8]),
    /// Returns the cluster map if the stored revision is newer than this one.
    Map(u64),
    /// Stores the cluster map if this revision is newer than the stored one. Returns the map that is
    /// stored afterwards.
    PutMap(u64, &'a [u8]),
}

/// The catalog's reply, which reflects the state after the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatalogReply {
    /// The number of times that the scripts have been flushed.
    pub flushes: u64,
    /// The version of the libraries: their digest, or [`NO_LIBRARIES`].
    pub version: Sha,
    /// The requested data, if any.
    pub content: Option<Vec<u8>>,
}

/// The version of a catalog that has never stored libraries.
pub const NO_LIBRARIES: Sha = Sha([0; DIGEST_BYTES]);

impl CatalogQuery<'_> {
    /// Returns whether the request may be resent after an unknown outcome. A second flush or swap
    /// could undo a change that another client made after the first.
    pub fn is_idempotent(self) -> bool {
        !matches!(self, CatalogQuery::Flush | CatalogQuery::Swap(..))
    }

    /// Encodes the request as a batch for `partition`, which holds the catalog.
    pub fn batch(self, partition: PartitionId) -> Batch {
        // A revision is sent in the digest argument, padded with zeros.
        let padded = |revision: u64| {
            Sha(std::array::from_fn(|at| *revision.to_le_bytes().get(at).unwrap_or(&0)))
        };
        let (code, verb, digest, content): (_, &[u8], _, &[u8]) = match self {
            CatalogQuery::Libraries(version) => (codes::READ_CATALOG, b"libraries", version, b""),
            CatalogQuery::Source(sha) => (codes::READ_CATALOG, b"source", sha, b""),
            CatalogQuery::Exists(digests) => {
                (codes::READ_CATALOG, b"exists", NO_LIBRARIES, digests)
            }
            CatalogQuery::Load(sha, source, ..) => (codes::CHANGE_CATALOG, b"load", sha, source),
            CatalogQuery::Cache(sha, source, _) => {
                (codes::CHANGE_CATALOG, b"remember", sha, source)
            }
            CatalogQuery::Flush => (codes::CHANGE_CATALOG, b"flush", NO_LIBRARIES, b""),
            CatalogQuery::Swap(version, libraries) => {
                (codes::CHANGE_CATALOG, b"swap", version, libraries)
            }
            CatalogQuery::Users(revision) => (codes::READ_CATALOG, USERS, padded(revision), b""),
            CatalogQuery::PutUsers(revision, text) => {
                (codes::CHANGE_CATALOG, USERS, padded(revision), text)
            }
            CatalogQuery::AddToken(previous, token) => {
                (codes::CHANGE_CATALOG, TOKENS, padded(previous), token)
            }
            CatalogQuery::Map(revision) => (codes::READ_CATALOG, MAP, padded(revision), b""),
            CatalogQuery::PutMap(revision, text) => {
                (codes::CHANGE_CATALOG, MAP, padded(revision), text)
            }
        };
        let mut batch = Batch::new();
        // The limit is logged, because replicas with different memory must evict the same scripts.
        let (limit, user, len) = match self {
            CatalogQuery::Load(.., bytes, user) => (bytes, user, 5),
            CatalogQuery::Cache(.., bytes) => (bytes, &b""[..], 4),
            _ => (0, &b""[..], 3),
        };
        let limit = (limit as u64).to_le_bytes();
        let args = [verb, &digest.0, content, &limit, user].into_iter().take(len);
        batch.push(OpHead::without_keys(code, partition), args);
        batch
    }
}

impl CatalogReply {
    /// Decodes the reply to a request. Returns `None` if it is an error reply.
    pub fn read(reply: &[u8]) -> Option<CatalogReply> {
        let (&has_content @ (0 | 1), rest) = reply.split_first()? else { return None };
        let (flushes, rest) = rest.split_first_chunk()?;
        let (version, content) = rest.split_first_chunk()?;
        let content = (has_content == 1).then(|| content.to_vec());
        Some(CatalogReply {
            flushes: u64::from_le_bytes(*flushes),
            version: Sha(*version),
            content,
        })
    }
}

fn read(call: &mut Call<'_>) -> CommandResult {
    let (catalog, digest) = (Catalog(call.tables), call.args.get(1));
    let content = match call.args.get(0) {
        b"libraries" if catalog.version().0 != digest => Some(catalog.get(LIBRARIES).to_vec()),
        b"source" if !quorate_base::meter::can_keep_admitted(catalog.get(digest).len()) => {
            return Err(crate::refusal_text(&quorate_batch::refusal::Refusal::Exhausted).into());
        }
        b"source" if catalog.has(digest) => Some(catalog.get(digest).to_vec()),
        key @ (USERS | MAP) if catalog.number(revision_key(key)) > revision(digest) => {
            Some(catalog.get(key).to_vec())
        }
        b"exists" => {
            let digests = call.args.get(2).chunks(DIGEST_BYTES);
            Some(digests.map(|digest| u8::from(catalog.has(digest))).collect())
        }
        _ => None,
    };
    write_reply(call, content.as_deref());
    Ok(())
}

fn change(call: &mut Call<'_>) -> CommandResult {
    let (mut catalog, digest, content) = (Catalog(call.tables), call.args.get(1), call.args.get(2));
    let mut is_done = digest.len() == DIGEST_BYTES;
    let bytes_max = call.args.get(3).try_into().map_or(0, u64::from_le_bytes) as usize;
    match call.args.get(0) {
        b"load" if is_done => {
            is_done = catalog.load_script(digest, content, call.args.get(4), bytes_max)
        }
        b"remember" if is_done => is_done = catalog.store_script(digest, content, false, bytes_max),
        b"flush" => catalog.flush(),
        b"swap" if catalog.version().0 == digest => {
            catalog.put(LIBRARIES, content);
            catalog.put(VERSION, &Sha::of(content).0);
        }
        TOKENS => {
            let (previous, stored) = (revision(digest).to_le_bytes(), catalog.get(TOKENS));
            is_done = previous == [0; 8] || stored.chunks(8).any(|token| token == previous);
            if is_done {
                // The previous token stays near the front, because the upload of the new one may fail.
                let older = stored.chunks(8).filter(|token| *token != previous);
                let tokens: Vec<_> =
                    [content, &previous].into_iter().chain(older).take(TOKENS_MAX).collect();
                catalog.put(TOKENS, &tokens.concat());
            }
        }
        key @ (USERS | MAP) => {
            if revision(digest) > catalog.number(revision_key(key)) {
                catalog.put(key, content);
                catalog.put(revision_key(key), &revision(digest).to_le_bytes());
            }
            let stored = catalog.get(key).to_vec();
            write_reply(call, Some(&stored));
            return Ok(());
        }
        _ => is_done = false,
    }
    write_reply(call, is_done.then_some(b""));
    Ok(())
}

/// Returns the key of the revision number that belongs to the users or the map.
fn revision_key(key: &[u8]) -> &'static [u8] {
    if key == MAP { MAP_REVISION } else { REVISION }
}

fn revision(padded: &[u8]) -> u64 {
    padded.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

fn write_reply(call: &mut Call<'_>, content: Option<&[u8]>) {
    let catalog = Catalog(call.tables);
    call.reply.raw(&[u8::from(content.is_some())]);
    call.reply.raw(&catalog.number(FLUSHES).to_le_bytes());
    call.reply.raw(&catalog.version().0);
    call.reply.raw(content.unwrap_or_default());
}

struct Catalog<'a>(&'a mut Tables);

impl Catalog<'_> {
    /// Stores a script until the next flush, unless the user already has its part of the space.
    fn load_script(&mut self, digest: &[u8], source: &[u8], user: &[u8], max: usize) -> bool {
        if self.has(digest) && !self.get(EVALUATED).chunks(DIGEST_BYTES).any(|one| one == digest) {
            return true;
        }
        let (own, space) = (
            [LOADED, &Sha::of(user).0].concat(),
            (source.len() + SCRIPT_OVERHEAD_BYTES).max(max / SCRIPTS_MAX),
        );
        let [used, held] =
            [LOADED, &own].map(|key| (self.number(key) as usize).saturating_add(space));
        let is_loaded = SharedSlots { used, max, threads: 1 }.admit(|| held)
            && self.store_script(digest, source, true, max);
        if is_loaded {
            self.put(LOADED, &(used as u64).to_le_bytes());
            self.put(&own, &(held as u64).to_le_bytes());
        }
        is_loaded
    }

    /// Stores a script, evicting the oldest `EVAL` scripts if necessary. If `is_loaded` is set, the
    /// script itself is never evicted. Returns `false` if the script does not fit.
    fn store_script(
        &mut self,
        digest: &[u8],
        source: &[u8],
        is_loaded: bool,
        bytes_max: usize,
    ) -> bool {
        let listed = self.get(EVALUATED).to_vec();
        let mut evaluated: Vec<&[u8]> = listed.chunks(DIGEST_BYTES).collect();
        evaluated.retain(|other| !is_loaded || *other != digest);
        let mut bytes = self.number(SCRIPTS_BYTES) as usize;
        while !self.has(digest) {
            let count = self.0.keyspace.len(TableIndex::CATALOG);
            let fits = bytes + source.len() + count * SCRIPT_OVERHEAD_BYTES <= bytes_max
                && (is_loaded || evaluated.len() < EVALUATED_MAX);
            if fits {
                self.put(digest, source);
                bytes += source.len();
                evaluated.extend((!is_loaded).then_some(digest));
            } else if evaluated.is_empty() {
                break;
            } else {
                let oldest = evaluated.remove(0);
                bytes = bytes.saturating_sub(self.get(oldest).len());
                self.remove(oldest);
            }
        }
        self.put(EVALUATED, &evaluated.concat());
        self.put(SCRIPTS_BYTES, &(bytes as u64).to_le_bytes());
        self.has(digest)
    }

    fn flush(&mut self) {
        let mut keys = vec![EVALUATED.to_vec(), SCRIPTS_BYTES.to_vec()];
        self.0.keyspace.for_each(TableIndex::CATALOG, &mut |item| {
            keys.extend(
                (item.key().len() == DIGEST_BYTES || item.key().starts_with(LOADED))
                    .then(|| item.key().to_vec()),
            );
        });
        keys.iter().for_each(|key| self.remove(key));
        self.put(FLUSHES, &self.number(FLUSHES).wrapping_add(1).to_le_bytes());
    }

    fn version(&self) -> Sha {
        self.get(VERSION).try_into().map_or(NO_LIBRARIES, Sha)
    }

    fn number(&self, key: &[u8]) -> u64 {
        self.get(key).try_into().map_or(0, u64::from_le_bytes)
    }

    fn has(&self, key: &[u8]) -> bool {
        self.0.has_key(TableIndex::CATALOG, key, self.0.now())
    }

    fn get(&self, key: &[u8]) -> &[u8] {
        self.0.keyspace.content(self.0.key(TableIndex::CATALOG, key))
    }

    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.0.put(TableIndex::CATALOG, self.0.hasher().hash(key), key, value, Expires::Never);
    }

    fn remove(&mut self, key: &[u8]) {
        self.0.remove(TableIndex::CATALOG, self.0.hasher().hash(key), key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Redis;
    use quorate_base::ids::Millis;
    use quorate_batch::machine::StateMachine;
    use quorate_store::tables::KeyHasher;

    fn execute(tables: &mut Tables, query: CatalogQuery<'_>) -> CatalogReply {
        let mut reply = Vec::new();
        Redis::run(&query.batch(PartitionId(0)).op(0), tables, Millis(1), &mut reply);
        CatalogReply::read(&reply).unwrap()
    }

    #[test]
    fn eval_scripts_are_evicted_and_loaded_scripts_are_not() {
        let mut tables = Tables::new(KeyHasher::new(1));
        let sha = |number: usize| Sha::of(&number.to_le_bytes());
        for number in 0..EVALUATED_MAX + 2 {
            execute(&mut tables, CatalogQuery::Cache(sha(number), b"return 1", 1 << 20));
            execute(&mut tables, CatalogQuery::Load(sha(0), b"return 1", 1 << 20, b"ann"));
        }
        let digests = [0, 1, 2].map(|number| sha(number).0).concat();
        assert_eq!(
            execute(&mut tables, CatalogQuery::Exists(&digests)).content.unwrap(),
            [1, 0, 1]
        );
        assert_eq!(execute(&mut tables, CatalogQuery::Flush).flushes, 1);
        assert_eq!(
            execute(&mut tables, CatalogQuery::Exists(&digests)).content.unwrap(),
            [0, 0, 0]
        );
    }

    #[test]
    fn swap_with_stale_version_is_ignored() {
        let mut tables = Tables::new(KeyHasher::new(1));
        let first = execute(&mut tables, CatalogQuery::Swap(NO_LIBRARIES, b"first")).version;
        assert_eq!(
            execute(&mut tables, CatalogQuery::Swap(NO_LIBRARIES, b"second")).version,
            first
        );
        execute(&mut tables, CatalogQuery::Flush);
        assert_eq!(execute(&mut tables, CatalogQuery::Libraries(first)).content, None);
        let reply = execute(&mut tables, CatalogQuery::Libraries(NO_LIBRARIES));
        assert_eq!(reply.content.unwrap(), b"first");
    }
}

//! The catalog, which stores the scripts, function libraries, ACL users, cluster map and audit log.
//!
//! The catalog is a table (a Redis database) that clients cannot select. Its scripts and records
//! live in one partition (`Config::catalog`), where they are logged, replicated and snapshotted
//! like any other table.
//!
//! Scripts never change, so each is stored under its digest. The libraries, the users and the map
//! are each a [`CatalogRecord`], which changes by compare-and-swap. Suppose two nodes read revision
//! 4 of the users, and each adds a user. Both send revision 5, and the catalog keeps the first. The
//! reply's [`RecordStamp`] shows the second node that it has lost, so it retries on top of the
//! stored revision 5.

use super::audit::AuditClass;
use super::audit::retention::{ProtectedRecords, RingPlace, summarise};
use super::call::Call;
use super::command::{PLAIN, SCRIPTING, Spec, Split, WRITE, data};
use super::error::CommandResult;
use super::key_spec::NO_KEYS;
use super::{codes, scripts};
use quorate_base::governor::SharedSlots;
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::{Batch, OpHead};
use quorate_lua::Sha;
use quorate_store::tables::{Expires, Tables};

#[rustfmt::skip]
pub(super) const OPERATIONS: &[Spec] = &[
    Spec { name: "(read catalog)", arity: 4, flags: SCRIPTING, keys: NO_KEYS, run: data(codes::READ_CATALOG, read, Split::Partition),
        doc: scripts::doc("7.0.0", "Reads scripts or libraries from the catalog.", ""), ..PLAIN },
    Spec { name: "(change catalog)", arity: -4, flags: WRITE | SCRIPTING, keys: NO_KEYS, run: data(codes::CHANGE_CATALOG, change, Split::Partition),
        doc: scripts::doc("7.0.0", "Updates scripts or libraries in the catalog.", ""), ..PLAIN },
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

/// The key of the space that all loaded scripts take. With the digest of a name appended, it is
/// that user's part.
const LOADED: &[u8] = b"loaded";
/// The key of the digest of the libraries.
const VERSION: &[u8] = b"version";

/// The key of the archivers' recent tokens, newest first, and the number that it keeps.
const TOKENS: &[u8] = b"tokens";
const TOKENS_MAX: usize = 32;

/// The prefix of the [keys](audit_key) of audit records. Each class of records is a ring.
const AUDIT: &[u8] = b"audit";

/// The position of the [echo](CatalogQuery::batch_with_echo) among the arguments of a change.
const ECHO_ARGUMENT: usize = 5;

/// A value in the catalog that is replaced as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatalogRecord {
    /// The users and the values of `CONFIG SET`, as text.
    Users,
    /// The cluster map, as JSON.
    Map,
    /// The function libraries, in the format of `FUNCTION DUMP`.
    Libraries,
}

impl CatalogRecord {
    fn key(self) -> &'static [u8] {
        match self {
            CatalogRecord::Users => b"users",
            CatalogRecord::Map => b"map",
            CatalogRecord::Libraries => b"libraries",
        }
    }

    fn stamp_key(self) -> Vec<u8> {
        [self.key(), b" stamp"].concat()
    }

    fn with_key(key: &[u8]) -> Option<CatalogRecord> {
        [Self::Users, Self::Map, Self::Libraries].into_iter().find(|record| record.key() == key)
    }
}

/// The identity of one write of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordStamp {
    /// The record's revision, or 0 if it was never written.
    pub revision: u64,
    /// A random number, by which the writer recognises its own write after a lost reply.
    pub writer: u64,
}

impl RecordStamp {
    fn to_bytes(self) -> Vec<u8> {
        [self.revision.to_le_bytes(), self.writer.to_le_bytes()].concat()
    }

    fn read(bytes: &[u8]) -> RecordStamp {
        RecordStamp { revision: number(bytes), writer: number(bytes.get(8..).unwrap_or_default()) }
    }
}

/// A request to the catalog. Each variant describes the `content` of its reply.
#[derive(Clone, Copy, Debug)]
pub enum CatalogQuery<'a> {
    /// Returns a record if its revision is newer than this one.
    Get(CatalogRecord, u64),
    /// Replaces a record, unless it has already reached the stamp's revision. The reply has no
    /// content.
    ///
    /// If the third field is set, the stored stamp's `writer` must equal it. Nodes keep the users
    /// and the map on their own disks, and pass `None` for both, so that they can refill a catalog
    /// that has lost its data.
    Put(CatalogRecord, RecordStamp, Option<u64>, &'a [u8]),
    /// Returns the source of a script, if it is stored.
    Source(Sha),
    /// Returns one byte for each of these concatenated digests: 1 if the script is stored,
    /// otherwise 0.
    Exists(&'a [u8]),
    /// Stores a script until the next flush, for the user with this name. The reply has content
    /// only if all scripts fit in the given number of bytes, and the user has left room for others.
    Load(Sha, &'a [u8], usize, &'a [u8]),
    /// Caches a script from `EVAL`. Unlike a loaded script, it may be evicted later. The reply has
    /// content only if all scripts fit in
    /// the given number of bytes.
    Cache(Sha, &'a [u8], usize),
    /// Deletes all scripts.
    Flush,
    /// Appends audit records, each of which is one line of text.
    AddAudit(AuditClass, &'a [u8]),
    /// Returns up to this many of a class's latest audit records, one per line, oldest first.
    Audit(AuditClass, u64),
    /// Records the archiver's new token, if its previous one is 0 or is still recorded. Only then
    /// has the reply content.
    AddToken(u64, &'a [u8; 8]),
}

/// The catalog's reply, which reflects the state after the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatalogReply {
    /// The number of times that the scripts have been flushed.
    pub flushes: u64,
    /// The version of the libraries: their digest, or [`NO_LIBRARIES`].
    pub version: Sha,
    /// The last write of the requested record. Other requests report that of the libraries.
    pub stamp: RecordStamp,
    /// The requested data, if any.
    pub content: Option<Vec<u8>>,
}

/// The version of a catalog that has never stored libraries.
pub const NO_LIBRARIES: Sha = Sha([0; DIGEST_BYTES]);

/// The operation of every query that does not change the catalog.
pub const READ_CATALOG: quorate_batch::OpCode = codes::READ_CATALOG;

impl CatalogQuery<'_> {
    /// Returns whether the request may be resent after an unknown outcome. A second flush
    /// could undo a change that another client made after the first.
    pub fn is_idempotent(self) -> bool {
        !matches!(self, CatalogQuery::Flush)
    }

    /// Encodes the request as a batch for `partition`, which holds the catalog.
    pub fn batch(self, partition: PartitionId) -> Batch {
        self.batch_with_echo(partition, None)
    }

    /// Like [`CatalogQuery::batch`]. If a `Put` or a `Flush` succeeds, its reply has `echo` as content.
    ///
    /// A proxy's receipt is the reply of an operation. The echo puts the client's reply into it, such
    /// as `:2` for an `ACL DELUSER`, which the catalog could not compute.
    pub fn batch_with_echo(self, partition: PartitionId, echo: Option<&[u8]>) -> Batch {
        let (read, change) = (codes::READ_CATALOG, codes::CHANGE_CATALOG);
        let (code, verb, subject, content): (_, &[u8], Vec<u8>, &[u8]) = match self {
            CatalogQuery::Get(record, known) => {
                (read, record.key(), known.to_le_bytes().into(), b"")
            }
            CatalogQuery::Put(record, stamp, after, text) => {
                let after = after.into_iter().flat_map(u64::to_le_bytes);
                (change, record.key(), stamp.to_bytes().into_iter().chain(after).collect(), text)
            }
            CatalogQuery::Source(sha) => (read, b"source", sha.0.into(), b""),
            CatalogQuery::Exists(digests) => (read, b"exists", Vec::new(), digests),
            CatalogQuery::Load(sha, source, ..) => (change, b"load", sha.0.into(), source),
            CatalogQuery::Cache(sha, source, _) => (change, b"remember", sha.0.into(), source),
            CatalogQuery::Flush => (change, b"flush", Vec::new(), b""),
            CatalogQuery::AddAudit(class, line) => (change, AUDIT, vec![class as u8], line),
            CatalogQuery::Audit(class, count) => {
                (read, AUDIT, [class as u8].into_iter().chain(count.to_le_bytes()).collect(), b"")
            }
            CatalogQuery::AddToken(previous, token) => {
                (change, TOKENS, previous.to_le_bytes().into(), token)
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
        let args = [verb, &subject, content, &limit, user, echo.unwrap_or_default()];
        let args = args.into_iter().take(if echo.is_some() { ECHO_ARGUMENT + 1 } else { len });
        batch.push(OpHead::without_keys(code, partition), args);
        batch
    }
}

impl CatalogReply {
    /// Decodes the reply to a request. Returns `None` if it is an error reply.
    pub fn read(reply: &[u8]) -> Option<CatalogReply> {
        let (&has_content @ (0 | 1), rest) = reply.split_first()? else { return None };
        let (flushes, rest) = rest.split_first_chunk()?;
        let (version, rest) = rest.split_first_chunk()?;
        let (stamp, content) = rest.split_at_checked(size_of::<RecordStamp>())?;
        let content = (has_content == 1).then(|| content.to_vec());
        Some(CatalogReply {
            flushes: u64::from_le_bytes(*flushes),
            version: Sha(*version),
            stamp: RecordStamp::read(stamp),
            content,
        })
    }
}

fn read(call: &mut Call<'_>) -> CommandResult {
    let (catalog, digest) = (Catalog(call.tables), call.args.get(1));
    let content = match call.args.get(0) {
        b"source" if !quorate_base::meter::can_keep_admitted(catalog.get(digest).len()) => {
            return Err(crate::refusal_text(&quorate_batch::refusal::Refusal::Exhausted).into());
        }
        b"source" if catalog.has(digest) => Some(catalog.get(digest).to_vec()),
        b"exists" => {
            let digests = call.args.get(2).chunks(DIGEST_BYTES);
            Some(digests.map(|digest| u8::from(catalog.has(digest))).collect())
        }
        AUDIT => {
            audit_class(digest).map(|class| catalog.audit_records(class, number(&digest[1..])))
        }
        key => CatalogRecord::with_key(key)
            .filter(|record| catalog.stamp(*record).revision > number(digest))
            .map(|_| catalog.get(key).to_vec()),
    };
    write_reply(call, content.as_deref());
    Ok(())
}

fn change(call: &mut Call<'_>) -> CommandResult {
    let (mut catalog, digest, content) = (Catalog(call.tables), call.args.get(1), call.args.get(2));
    let mut is_done = digest.len() == DIGEST_BYTES;
    let bytes_max = call.args.get(3).try_into().map_or(0, u64::from_le_bytes) as usize;
    let echo = call.args.get(ECHO_ARGUMENT);
    match call.args.get(0) {
        b"load" if is_done => {
            is_done = catalog.load_script(digest, content, call.args.get(4), bytes_max)
        }
        b"remember" if is_done => is_done = catalog.store_script(digest, content, false, bytes_max),
        b"flush" => {
            catalog.flush();
            is_done = !echo.is_empty();
        }
        AUDIT => {
            audit_class(digest).into_iter().for_each(|class| catalog.add_audit(class, content))
        }
        TOKENS => {
            let (previous, stored) = (number(digest).to_le_bytes(), catalog.get(TOKENS));
            is_done = previous == [0; 8] || stored.chunks(8).any(|token| token == previous);
            if is_done {
                // The previous token stays near the front, because the upload of the new one may
                // fail.
                let older = stored.chunks(8).filter(|token| *token != previous);
                let tokens: Vec<_> =
                    [content, &previous].into_iter().chain(older).take(TOKENS_MAX).collect();
                catalog.put(TOKENS, &tokens.concat());
            }
        }
        key => {
            is_done = false;
            if let Some(record) = CatalogRecord::with_key(key) {
                catalog.put_record(record, digest, content);
                is_done = !echo.is_empty() && catalog.stamp(record) == RecordStamp::read(digest);
            }
        }
    }
    write_reply(call, is_done.then_some(echo));
    Ok(())
}

fn audit_class(subject: &[u8]) -> Option<AuditClass> {
    AuditClass::ALL.get(usize::from(*subject.first()?)).copied()
}

/// Returns the key of the audit record with this sequence number, or else of the class's count.
fn audit_key(class: AuditClass, sequence: Option<u64>) -> Vec<u8> {
    let position = sequence.map(|sequence| (sequence % class.capacity()).to_le_bytes());
    [AUDIT, &[class as u8], position.as_ref().map_or(&[], |bytes| bytes)].concat()
}

fn number(bytes: &[u8]) -> u64 {
    bytes.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

fn write_reply(call: &mut Call<'_>, content: Option<&[u8]>) {
    let catalog = Catalog(call.tables);
    call.reply.raw(&[u8::from(content.is_some())]);
    call.reply.raw(&catalog.number(FLUSHES).to_le_bytes());
    call.reply.raw(&catalog.version().0);
    let record = CatalogRecord::with_key(call.args.get(0)).unwrap_or(CatalogRecord::Libraries);
    call.reply.raw(&catalog.stamp(record).to_bytes());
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
        if !is_loaded && self.has(digest) {
            return true;
        }
        // Only scripts count. Transactions write other keys of this table, such as checkpoints, and
        // the leader may apply them at another moment than its followers.
        let size = |source: &[u8]| source.len() + SCRIPT_OVERHEAD_BYTES;
        let listed = self.get(EVALUATED).to_vec();
        let mut evaluated: Vec<&[u8]> = listed.chunks(DIGEST_BYTES).collect();
        evaluated.retain(|other| !is_loaded || *other != digest);
        let mut bytes = self.number(SCRIPTS_BYTES) as usize;
        while !self.has(digest) {
            let fits =
                bytes + size(source) <= bytes_max && (is_loaded || evaluated.len() < EVALUATED_MAX);
            if fits {
                self.put(digest, source);
                bytes += size(source);
                evaluated.extend((!is_loaded).then_some(digest));
            } else if evaluated.is_empty() {
                break;
            } else {
                let oldest = evaluated.remove(0);
                bytes = bytes.saturating_sub(size(self.get(oldest)));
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

    fn add_audit(&mut self, class: AuditClass, lines: &[u8]) {
        let (mut total, now) = (self.number(&audit_key(class, None)), self.0.now());
        let protected_key = [&audit_key(class, None)[..], b"protected"].concat();
        let mut protected = ProtectedRecords::decode(self.get(&protected_key), now);
        for line in lines.split(|byte| *byte == b'\n') {
            let place = match class {
                AuditClass::Administration => RingPlace::Next,
                _ => protected.admit(line, class.capacity(), now),
            };
            if let RingPlace::Summary(distance) = place {
                let key = audit_key(class, Some(total.saturating_sub(distance)));
                self.put(&key, &summarise(self.get(&key), line));
            } else {
                self.put(&audit_key(class, Some(total)), line);
                total = total.saturating_add(1);
            }
        }
        self.put(&protected_key, &protected.encode());
        self.put(&audit_key(class, None), &total.to_le_bytes());
    }

    fn audit_records(&self, class: AuditClass, count: u64) -> Vec<u8> {
        let total = self.number(&audit_key(class, None));
        let latest = total.saturating_sub(count.min(class.capacity()))..total;
        Vec::from_iter(latest.map(|at| self.get(&audit_key(class, Some(at))))).join(&b'\n')
    }

    fn put_record(&mut self, record: CatalogRecord, subject: &[u8], content: &[u8]) {
        let (stamp, stored) = (RecordStamp::read(subject), self.stamp(record));
        let after = subject.get(size_of::<RecordStamp>()..).filter(|after| !after.is_empty());
        if stamp.revision <= stored.revision
            || after.is_some_and(|after| number(after) != stored.writer)
        {
            return;
        }
        self.put(record.key(), content);
        self.put(&record.stamp_key(), &stamp.to_bytes());
        // Caches compare digests, because an in-memory catalog repeats its revisions after a
        // restart.
        if record == CatalogRecord::Libraries {
            self.put(VERSION, &Sha::of(content).0);
        }
    }

    fn stamp(&self, record: CatalogRecord) -> RecordStamp {
        RecordStamp::read(self.get(&record.stamp_key()))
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
    use serde_json::Value as Json;

    fn execute(tables: &mut Tables, query: CatalogQuery<'_>) -> CatalogReply {
        let mut reply = Vec::new();
        Redis::run(&query.batch(PartitionId(0)).op(0), tables, Millis(1), &mut reply);
        CatalogReply::read(&reply).unwrap()
    }

    #[test]
    fn room_for_scripts_does_not_depend_on_other_keys() {
        let mut tables = Tables::new(KeyHasher::new(1));
        tables.begin(Millis(1), quorate_store::tables::Access::Write);
        [b"1", b"2"].into_iter().for_each(|checkpoint| Catalog(&mut tables).put(checkpoint, b"x"));
        let fits = [0, 1].map(|room| {
            let query = CatalogQuery::Cache(Sha::of(b"a"), b"a", SCRIPT_OVERHEAD_BYTES + room);
            execute(&mut tables, query).content.is_some()
        });
        assert_eq!(fits, [false, true]);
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
    fn first_writer_of_a_revision_wins_and_may_repeat_its_write() {
        let mut tables = Tables::new(KeyHasher::new(1));
        for record in [CatalogRecord::Users, CatalogRecord::Map, CatalogRecord::Libraries] {
            let mut put = |revision, writer: u8| {
                let stamp = RecordStamp { revision, writer: writer.into() };
                execute(&mut tables, CatalogQuery::Put(record, stamp, None, &[writer])).stamp
                    == stamp
            };
            assert_eq!(
                [put(1, 7), put(1, 8), put(1, 7), put(2, 8), put(1, 7)],
                [true, false, true, true, false]
            );
            let stamp = RecordStamp { revision: 9, writer: 1 };
            let mut put_after = |writer| {
                execute(&mut tables, CatalogQuery::Put(record, stamp, Some(writer), &[8])).stamp
                    == stamp
            };
            assert_eq!([put_after(7), put_after(8)], [false, true]);
            execute(&mut tables, CatalogQuery::Flush);
            let mut get = |known| execute(&mut tables, CatalogQuery::Get(record, known)).content;
            assert_eq!([get(1), get(9)], [Some(vec![8]), None]);
        }
    }

    #[test]
    fn each_class_of_audit_records_overwrites_only_its_own_oldest() {
        let mut tables = Tables::new(KeyHasher::new(1));
        let (mut catalog, class) = (Catalog(&mut tables), AuditClass::Administration);
        catalog.add_audit(AuditClass::Login, b"auth");
        (0..12_500).for_each(|number| catalog.add_audit(class, number.to_string().as_bytes()));
        catalog.flush();
        assert_eq!(catalog.audit_records(AuditClass::Login, u64::MAX), b"auth");
        assert_eq!(catalog.audit_records(class, 2), b"12498\n12499");
        assert!(catalog.audit_records(class, u64::MAX).starts_with(b"2500\n2501\n"));
        assert!(tables.keyspace.len(TableIndex::CATALOG) < 10_010);
    }

    #[test]
    fn flood_of_audit_records_is_counted_and_displaces_none_for_a_week() {
        let (mut tables, class) = (Tables::new(KeyHasher::new(1)), AuditClass::Permission);
        let mut add = |day: u64, user: &str, actions: std::ops::Range<u64>| {
            let line = |n: u64| {
                format!(r#"{{"user":"{user}","action":"a{}","target":"{n}","count":2}}"#, n % 50)
            };
            tables.begin(Millis(day * 86_400_000), quorate_store::tables::Access::Write);
            let mut catalog = Catalog(&mut tables);
            catalog.add_audit(class, Vec::from_iter(actions.map(line)).join("\n").as_bytes());
            let lines = catalog.audit_records(class, u64::MAX);
            let lines = lines.split(|byte| *byte == b'\n');
            Vec::from_iter(lines.map(|one| serde_json::from_slice::<Json>(one).unwrap()))
        };
        let total =
            |all: &[Json]| all.iter().map(|one| one["count"].as_u64().unwrap()).sum::<u64>();
        let first = add(1, "eve", 0..10);
        let flooded = add(1, "eve", 0..5_000);
        assert!(flooded.starts_with(&first));
        assert_eq!((flooded.len(), total(&flooded)), (226, 10_020));
        assert_eq!([&flooded[200]["action"], &flooded[200]["target"]], ["a40", "(various)"]);
        let before = add(2, "ann", 7..8);
        assert_eq!([&before[226]["user"], &before[226]["target"]], ["ann", "7"]);

        (0..19).for_each(|user| drop(add(7, &user.to_string(), 0..300)));
        let full = add(7, "last", 0..300);
        assert!(full.starts_with(&before));
        assert_eq!((full.len(), total(&full)), (2_000, 22_022));
        assert_eq!(full[1_999]["user"], "(various)");
        let later = add(8, "eve", 0..5_000);
        assert!(later.contains(&before[226]) && later[1_800]["user"] == "eve");
    }
}

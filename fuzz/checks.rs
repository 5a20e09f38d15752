//! Properties that must hold for arbitrary bytes from the network or from disk: no input causes a
//! panic, and the result does not depend on how a stream is split into reads. The fuzz targets and
//! the corpus test share these checks.
//!
//! A fuzzer cannot guess checksums. For checksummed formats, each input is therefore parsed twice:
//! unchanged, and with its checksums repaired. The second pass exercises malformed data that has a
//! valid checksum.

use futures::FutureExt;
use futures::future::BoxFuture;
use quorate::net::frame;
use quorate_acl::user::User;
use quorate_acl::users::Users;
use quorate_archive::archive::{Archive, segment_name};
use quorate_archive::codec::Codec;
use quorate_archive::error::ArchiveError;
use quorate_archive::history::History;
use quorate_archive::replay::Contents;
use quorate_base::ids::{Millis, NodeId, PartitionId, TableIndex, TxnId};
use quorate_batch::encoded_ops::EncodedOps;
use quorate_batch::machine::StateMachine;
use quorate_batch::{Batch, Layout, OpHead};
use quorate_cluster::challenge::{Challenge, ChallengeSide, ClusterSecret};
use quorate_commands::argv::ArgvBuf;
use quorate_commands::dump::{RdbError, RdbReader, RdbRecord, ValueEnd, ValuePart, sealed};
use quorate_commands::{Redis, spec};
use quorate_partition::record::{Entry, Section};
use quorate_partition::replica::{ApplyResults, Mutation, Replica};
use quorate_partition::snapshot::Restorer;
use quorate_proxy::directory::NodeDirectory;
use quorate_proxy::protocol::{DoubtfulWindow, WindowId};
use quorate_proxy::recovery::resolve;
use quorate_proxy::relay::{Relay, RelayCounts};
use quorate_resp::{Limits, ReplyReader, RequestParser, Value};
use quorate_store::image::{IMAGE_BLOCK_BYTES, IMAGE_PREFIX_BYTES, ImageReader};
use quorate_store::packed::intset::{self, IntSet};
use quorate_store::packed::{self, Element, Packed, PackedMut};
use quorate_store::pages::{BLOCK_BYTES, BlockKind, DamagedAt, checksum};
use quorate_store::tables::{Access, KeyHasher, Tables};
use quorate_txn::protocol::Decision;
use quorate_wal::disk::File;
use quorate_wal::{Disk, Identity, Options, Recovered, SegmentLog};
use quorate_wire::Packet;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::LazyLock;

/// Parser limits small enough for fuzzer inputs to reach.
const LIMITS: Limits = Limits { arg_bytes: 4096, argv: 64, line_bytes: 256, request_bytes: 16384 };

/// Read sizes in bytes, used cyclically.
const READS: [usize; 6] = [1, 2, 3, 7, 1, 61];

/// Splits the input into reads of varying size.
fn reads(data: &[u8]) -> Vec<&[u8]> {
    let mut rest = data;
    let mut pieces = Vec::new();
    for length in READS.iter().cycle() {
        if rest.is_empty() {
            break;
        }
        let (piece, after) = rest.split_at((*length).min(rest.len()));
        pieces.push(piece);
        rest = after;
    }
    pieces
}

/// The parsed requests, and the protocol error that stopped parsing, if any.
type ParsedRequests = (Vec<Vec<Vec<u8>>>, Option<Vec<u8>>);

fn parse_requests(pieces: &[&[u8]]) -> ParsedRequests {
    let (mut requests, mut buffer, mut parsed) = (RequestParser::new(), Vec::new(), Vec::new());
    for piece in pieces {
        buffer.extend_from_slice(piece);
        loop {
            match requests.next(&buffer, &LIMITS) {
                Ok(Some(words)) => parsed.push(words.from(0).map(<[u8]>::to_vec).collect()),
                Ok(None) => break,
                Err(error) => return (parsed, Some(error.reply_text())),
            }
        }
        assert!(
            requests.required_len(buffer.len()) > buffer.len(),
            "the parser waits for input that it already has"
        );
        let done = requests.consumed();
        buffer.drain(..done);
        requests.discard(done);
    }
    (parsed, None)
}

/// Checks that RESP requests parse identically whether the input arrives whole or in pieces.
pub fn requests(data: &[u8]) {
    let whole = parse_requests(&[data]);
    let cut = parse_requests(&reads(data));
    // An excessive length may be rejected before its line is complete, so the error text can
    // differ. The preceding requests must be identical.
    assert_eq!(whole.0, cut.0);
    assert_eq!(whole.1.is_some(), cut.1.is_some());
}

/// Passes a node's output to a proxy's client that has sent a transaction, and reads it as a list of
/// receipts too. A proxy may be given the address of any server.
pub fn proxy(data: &[u8]) {
    let (mut relay, mut counts) = (Relay::new("client".into(), 7), RelayCounts::default());
    let mut directory = NodeDirectory::new(vec![("node".into(), 1)], 10_000, 0);
    relay.on_client_input(b"MULTI\r\nINCR n\r\nEXEC\r\nPUBLISH news x\r\nGET n\r\n", 0);
    for (now, piece) in (0..).step_by(20).zip(reads(data)) {
        relay.advance(&mut directory, &mut counts, now);
        relay.on_node_input(piece, &mut directory, &mut counts, now);
    }
    assert!(counts.requests <= 5, "a request is answered once");
    let id = WindowId { first: 1, end: 9, ..WindowId::default() };
    let window = DoubtfulWindow { id, ..DoubtfulWindow::default() };
    let outcome = resolve(&window, &[data.to_vec().into()], TableIndex::all().collect());
    assert!(outcome.answers.keys().all(|number| (1..9).contains(number)));
}

/// Checks that RESP reply boundaries are identical whether the input arrives whole or in pieces.
pub fn replies(data: &[u8]) {
    let (mut at, mut lengths) = (0, Vec::new());
    while let Ok(Some(length)) = ReplyReader::new().next(&data[at..]) {
        if let Ok(parsed) = Value::parse(&data[at..]) {
            assert_eq!(parsed.map(|(_, length)| length), Some(length));
        }
        assert!(length > 0, "a reply consumes at least one byte");
        at += length;
        lengths.push(length);
    }
    let (mut reader, mut buffer, mut cut) = (ReplyReader::new(), Vec::new(), Vec::new());
    'reads: for piece in reads(data) {
        buffer.extend_from_slice(piece);
        loop {
            match reader.next(&buffer) {
                Ok(Some(length)) => {
                    buffer.drain(..length);
                    cut.push(length);
                }
                Ok(None) => break,
                Err(_) => break 'reads,
            }
        }
    }
    assert_eq!(lengths, cut);
}

/// Checks that peer frames decode identically whether the input arrives whole or in pieces.
pub fn frames(data: &[u8]) {
    let mut buffer = data.to_vec();
    let mut whole: Vec<Packet> = Vec::new();
    let is_valid = frame::take(&mut buffer, &mut whole).is_ok();
    let (mut buffer, mut cut) = (Vec::new(), Vec::new());
    let cut_is_valid = reads(data).into_iter().all(|piece| {
        buffer.extend_from_slice(piece);
        frame::take(&mut buffer, &mut cut).is_ok()
    });
    assert_eq!((is_valid, &whole), (cut_is_valid, &cut));
    // Every decoded packet must survive a round trip.
    for packet in whole {
        let mut again = Vec::new();
        frame::push(&packet, &mut again).expect("a decoded packet fits in a frame");
        let mut packets = Vec::new();
        frame::take(&mut again, &mut packets).expect("an encoded frame decodes");
        assert_eq!(packets, [packet]);
    }
}

/// The partition used for all entries and snapshots.
pub const PARTITION: PartitionId = PartitionId(7);

/// The key hasher. It is created once because each `KeyHasher::new` leaks its seed.
pub static HASHER: LazyLock<KeyHasher> = LazyLock::new(|| KeyHasher::new(5));

/// A time later than any timestamp in the samples.
const LATER: Millis = Millis(1 << 41);

/// Decodes every section of an entry, including its operations.
fn decode_entry(data: &[u8]) -> Result<(), DamagedAt> {
    let mut entry = Entry::read(data)?;
    let mut layout = Layout::default();
    while let Some(section) = entry.next_section()? {
        let runs = match section {
            Section::Runs(runs) => runs,
            Section::Stage(chunk) => match EncodedOps::read(chunk, 0) {
                Some(ops) => ops,
                None => continue,
            },
            Section::Part(part) => {
                part.participants().for_each(drop);
                part.locks.iter().for_each(drop);
                part.ops
            }
            _ => continue,
        };
        let batch_ref = runs.decode(&mut layout)?;
        assert_eq!(batch_ref.len(), runs.len());
        for op in batch_ref.iter() {
            assert_eq!(op.args.iter().map(<[u8]>::len).sum::<usize>(), op.args.bytes().len());
        }
    }
    Ok(())
}

/// Commits every intent, so that the prepared operations are executed.
fn commit_all(replica: &mut Replica<Redis>) {
    let txns: Vec<TxnId> = replica.txns.intents().iter().map(|(txn, _)| *txn).collect();
    for txn in txns {
        replica.apply(Mutation::Decide(txn, Decision::Commit), LATER, &mut Vec::new());
    }
}

/// Applies the input as a partition log entry, on a leader and on a follower.
pub fn entries(data: &[u8]) {
    let decoded = decode_entry(data);
    let mut digests = [true, false].map(|leads| {
        let mut replica = Replica::<Redis>::new(PARTITION, *HASHER);
        let mut answers = ApplyResults::default();
        // Apply the entry twice, so that it also runs against the state that it created.
        for _ in 0..2 {
            let applied = replica.apply_entry(data, leads, &mut answers);
            if decoded.is_err() {
                assert!(applied.is_err(), "a malformed entry is not applied");
            }
            if applied.is_err() {
                return None;
            }
        }
        commit_all(&mut replica);
        assert!(replica.txns.intents().is_empty(), "a prepared transaction is still pending");
        Some(replica.digest())
    });
    // The resulting state must not depend on whether clients wait for replies.
    let [leader, follower] = &mut digests;
    assert_eq!(leader, follower);
}

/// Checks the packed encodings of small collections. Readers must terminate on any input, and input
/// that passes validation must equal the encoding rebuilt from its elements.
pub fn packed(data: &[u8]) {
    let read = Packed::new(data);
    let forward: Vec<Vec<u8>> = read.iter().map(Element::to_vec).collect();
    let mut backward: Vec<Vec<u8>> = read.iter().rev().map(Element::to_vec).collect();
    backward.reverse();
    read.pairs().for_each(drop);
    read.scores().for_each(drop);
    let mut built = Vec::new();
    if packed::check(data).is_ok() && !forward.is_empty() {
        assert_eq!(forward, backward);
        let mut edit = PackedMut::new(&mut built);
        for element in &forward {
            edit.push_back(Element::new(element)).expect("the original elements fit");
        }
        assert_eq!(built, data, "equal elements have equal encodings");
    }
    built.clear();
    if packed::check_scores(data).is_ok() && !read.is_empty() {
        let mut edit = PackedMut::new(&mut built);
        for (member, score) in read.scores().rev() {
            edit.set_score(member, score).expect("the original elements fit");
        }
        assert_eq!(built, data, "members and scores have the same order");
    }
    let integers: Vec<i64> = IntSet::new(data).iter().collect();
    if intset::check(data).is_ok() {
        assert!(integers.is_sorted_by(|one, next| one < next));
        assert!(integers.iter().all(|integer| IntSet::new(data).contains(*integer)));
    }
}

/// Treats the input as a value payload without its footer. `RESTORE` must either reject the payload
/// or create a value that survives a `DUMP` and `RESTORE` round trip.
pub fn payloads(data: &[u8]) {
    let mut tables = Tables::new(*HASHER);
    let mut run = |name: &str, args: &[&[u8]]| run_command(&mut tables, name, args);
    let dumped = |reply: Vec<u8>| match Value::parse(&reply) {
        Ok(Some((Value::Bulk(payload), _))) => payload,
        odd => panic!("a value has a payload, not {odd:?}"),
    };
    if run("restore-native", &[b"one", b"0", &sealed(data.to_vec(), 9)]) != b"+OK\r\n" {
        return;
    }
    // A hash whose fields have all expired is not created.
    if run("exists", &[b"one"]) == b":0\r\n" {
        return;
    }
    let payload = dumped(run("dump", &[b"one"]));
    assert_eq!(run("restore", &[b"other", b"0", &payload]), b"+OK\r\n");
    let [one, other] = [b"one".as_slice(), b"other"].map(|key| {
        let (held, mut described) = (tables.key_state(TableIndex::default(), key).held, Vec::new());
        held.expect("a dumped value can be restored")
            .value
            .borrow()
            .describe(*HASHER, &mut described);
        described
    });
    // Native payloads (type 0xf0 and above) record details of a string that Redis's format
    // drops.
    assert!(one == other || data[0] >= 0xf0);
}

/// Runs a command whose first argument is its only key, and returns the reply.
fn run_command(tables: &mut Tables, name: &str, args: &[&[u8]]) -> Vec<u8> {
    let spec = spec::lookup(name.as_bytes()).expect("a command");
    let code = spec.operation().expect("a data command").code;
    let (table, hash) = (TableIndex::default(), HASHER.hash(args[0]));
    let (mut batch, mut reply) = (Batch::new(), Vec::new());
    batch.push(
        OpHead { code, partition: PARTITION, table, resp3: false, hash },
        args.iter().copied(),
    );
    tables.begin(Millis(1_000), Access::Write);
    Redis::run(&batch.op(0), tables, Millis(1_000), &mut reply);
    reply
}

/// Stores a JSON text. The text that it then returns must parse to the same document.
pub fn documents(data: &[u8]) {
    let tables = &mut Tables::new(*HASHER);
    if run_command(tables, "json.set", &[b"one", b"$", data]) != b"+OK\r\n" {
        return assert_eq!(run_command(tables, "exists", &[b"one"]), b":0\r\n");
    }
    let reply = run_command(tables, "json.get", &[b"one"]);
    let Ok(Some((Value::Bulk(text), _))) = Value::parse(&reply) else { panic!("no text") };
    assert_eq!(run_command(tables, "json.set", &[b"other", b"$", &text]), b"+OK\r\n");
    assert_eq!(run_command(tables, "json.get", &[b"other"]), reply);
}

/// Uses a path on a small and on a large document. A command that fails must change nothing.
pub fn paths(path: &[u8]) {
    for padding in [1, 5_000] {
        let (tables, padding) = (&mut Tables::new(*HASHER), "x".repeat(padding));
        let text = format!(
            r#"{{"n":2,"rows":[{{"n":1,"s":"aa"}},{{"n":2,"v":[2,true]}},"{padding}"],"o":{{"a-b":{{}}}}}}"#
        );
        run_command(tables, "json.set", &[b"d", b"$", text.as_bytes()]);
        let (get, value): (&[&[u8]], &[u8]) = (&[b"d"], br#"{"n":[null]}"#);
        for (name, args) in [
            ("json.get", &[b"d", path][..]),
            ("json.numincrby", &[b"d", path, b"1"]),
            ("json.arrinsert", &[b"d", path, b"1", value]),
            ("json.merge", &[b"d", path, value]),
            ("json.set", &[b"d", path, value]),
            ("json.del", &[b"d", path]),
        ] {
            let before = run_command(tables, "json.get", get);
            if run_command(tables, name, args).starts_with(b"-") {
                assert_eq!(run_command(tables, "json.get", get), before, "{name}");
            }
        }
    }
}

/// Uses lines as the arguments of a definition, a search and an aggregation. None may panic or hang.
pub fn queries(data: &[u8]) {
    let (tables, table) = (&mut Tables::new(*HASHER), TableIndex::default());
    for line in [
        "ft.create i SCHEMA t TEXT SORTABLE g TAG INDEXMISSING n NUMERIC p GEO v VECTOR FLAT 6 TYPE UINT8 DIM 2 DISTANCE_METRIC COSINE",
        "hset d1 t red,shoe,running g a,b n 2 p 1,2 v ab",
        "hset d2 t green n -0.5 v ba",
        r#"json.set d3 $ {"t":["red","é"],"g":["a",null],"n":3}"#,
    ] {
        let (name, args) = line.split_once(' ').unwrap_or_default();
        run_command(tables, name, &Vec::from_iter(args.split(' ').map(str::as_bytes)));
    }
    let lines = Vec::from_iter(data.split(|byte| *byte == b'\n'));
    let [own, created] = [b"i", b"j"].map(|name| [&[&name[..]], &lines[..]].concat());
    run_command(tables, "ft.create", &created);
    for (is_aggregation, args) in [(false, &own[..]), (true, &own[..]), (false, &[b"j", b"*"])] {
        let Ok(request) = quorate_search::request::SearchRequest::parse(is_aggregation, args)
        else {
            continue;
        };
        let outcome = quorate_search::search(
            tables,
            table,
            &request,
            quorate_search::SearchPace::Unpaused,
            &Default::default(),
        );
        let Ok(quorate_search::SliceOutcome::Done(result)) = outcome else { continue };
        let (parts, mut slices) =
            ([quorate_search::PartialResult::decode(&result).expect("a valid result")], 0..100);
        let pause = async || slices.next().map(drop).ok_or_else(quorate_search::too_long);
        let emit = &mut |row: quorate_search::Row| {
            row.fields.iter().for_each(|(_, value)| drop(value.text()))
        };
        let merged = std::pin::pin!(quorate_search::merge(&request, &parts, pause, emit));
        assert!(
            merged.poll(&mut std::task::Context::from_waker(std::task::Waker::noop())).is_ready()
        );
    }
}

/// Reads an RDB file. The result must not depend on the size of the reads, and an error's offset
/// must lie within the file.
pub fn files(data: &[u8]) {
    let read = |capacity: usize, pieces: &mut Vec<Option<Vec<u8>>>| {
        let mut source = std::io::BufReader::with_capacity(capacity, data);
        let mut reader = RdbReader::open(&mut source)?;
        loop {
            match reader.record()? {
                RdbRecord::End { .. } => return Ok(reader.offset()),
                RdbRecord::Key(_) => {}
                _ => continue,
            }
            let mut sink = |part: ValuePart, _| pieces.push(part.into_piece(0));
            if let ValueEnd::Last(last) = reader.value(100, &mut sink)? {
                pieces.push(last.into_payload(&Tables::new(*HASHER)));
            }
        }
    };
    let [whole, split] = [data.len() + 1, 3].map(|capacity| {
        let mut pieces = Vec::new();
        let end: Result<u64, RdbError> = read(capacity, &mut pieces);
        assert!(end.as_ref().map_or_else(|error| error.offset, |end| *end) <= data.len() as u64);
        (end.map_err(|error| error.to_string()), pieces)
    });
    assert_eq!(whole, split);
}

/// Returns the encoded snapshot of a replica.
pub fn snapshot(replica: &mut Replica<Redis>) -> Vec<u8> {
    let mut stream = Vec::new();
    replica.begin_snapshot(&mut stream);
    while replica.snapshot_step(&mut stream, 1000) {}
    stream
}

fn restore(pieces: &[&[u8]]) -> Result<Replica<Redis>, DamagedAt> {
    let length = pieces.iter().map(|piece| piece.len() as u64).sum();
    let mut restorer = Restorer::new(PARTITION, *HASHER, length);
    for piece in pieces {
        if let Err(damaged) = restorer.push(piece) {
            assert_eq!(
                restorer.push(b"more"),
                Err(damaged.clone()),
                "a rejected snapshot stays rejected"
            );
            return Err(damaged);
        }
    }
    restorer.finish()
}

/// Parses a backup file and returns its item count.
fn read_image(stream: &[u8]) -> Result<u64, String> {
    let cut = || "truncated input".to_string();
    let (prefix, mut rest) = stream.split_first_chunk::<IMAGE_PREFIX_BYTES>().ok_or_else(cut)?;
    let (mut reader, mut items) = (ImageReader::read(*prefix)?, 0);
    while let Some((head, behind)) = rest.split_first_chunk::<IMAGE_BLOCK_BYTES>() {
        let bytes = ImageReader::content_bytes(*head)?;
        let (content, behind) = behind.split_at_checked(bytes).ok_or_else(cut)?;
        reader.take(*head, content, &mut |_| items += 1)?;
        rest = behind;
    }
    let reported = reader.finish()?;
    assert_eq!(reported, items, "the reader yields as many items as it counts");
    Ok(reported)
}

/// Returns the stream with its block checksums repaired. Head blocks are left alone, because the
/// reader trusts their item count when it preallocates memory.
fn with_block_checksums(stream: &[u8]) -> Vec<u8> {
    let mut stream = stream.to_vec();
    let mut at = IMAGE_PREFIX_BYTES;
    while let Some(head) = stream.get(at..at + BLOCK_BYTES) {
        let bytes = u32::from_le_bytes([head[1], head[2], head[3], head[4]]) as usize;
        let (kind, content) = (head[0], at + BLOCK_BYTES);
        let Some(sum) = stream.get(content..content + bytes).map(|block| checksum(kind, block))
        else {
            break;
        };
        if kind != BlockKind::Head as u8 {
            stream[at + 5..content].copy_from_slice(&sum.to_le_bytes());
        }
        at = content + bytes;
    }
    stream
}

/// Parses the input as a replica snapshot and as a backup file.
pub fn snapshots(data: &[u8]) {
    for stream in [data, &with_block_checksums(data)] {
        let whole = restore(&[stream]).map(|replica| replica.digest());
        let cut = restore(&reads(stream));
        assert_eq!(whole, cut.as_ref().map(Replica::digest).map_err(Clone::clone));
        if let Ok(mut replica) = cut {
            // Every restored replica must survive a snapshot round trip.
            let again = restore(&[&snapshot(&mut replica)]).map(|replica| replica.digest());
            assert_eq!(again, whole);
            commit_all(&mut replica);
        }
        let _ = read_image(stream);
    }
}

/// An in-memory file system for the WAL.
#[derive(Clone, Default)]
pub struct MemoryDisk {
    files: Rc<RefCell<BTreeMap<PathBuf, MemoryFile>>>,
}

/// A file on a `MemoryDisk`.
#[derive(Clone, Default)]
pub struct MemoryFile(Rc<RefCell<Vec<u8>>>);

impl Disk for MemoryDisk {
    type File = MemoryFile;
    type Lock = ();

    fn create(&self, path: &Path) -> io::Result<MemoryFile> {
        let file = MemoryFile::default();
        self.files.borrow_mut().insert(path.to_owned(), file.clone());
        Ok(file)
    }

    fn open(&self, path: &Path) -> io::Result<MemoryFile> {
        let file = self.files.borrow().get(path).cloned();
        file.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut files = self.files.borrow_mut();
        let file = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.insert(to.to_owned(), file);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let removed = self.files.borrow_mut().remove(path);
        removed.map(drop).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn make_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let files = self.files.borrow();
        let inside = files.keys().filter(|path| path.parent() == Some(dir));
        Ok(inside.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn lock(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
}

impl File for MemoryFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let bytes = self.0.borrow();
        let rest = bytes.get(offset as usize..).unwrap_or_default();
        let read = rest.len().min(buffer.len());
        buffer[..read].copy_from_slice(&rest[..read]);
        Ok(read)
    }

    fn write_at(&self, written: &[u8], offset: u64) -> io::Result<()> {
        let mut bytes = self.0.borrow_mut();
        let (from, to) = (offset as usize, offset as usize + written.len());
        let longer = bytes.len().max(to);
        bytes.resize(longer, 0);
        bytes[from..to].copy_from_slice(written);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.0.borrow().len() as u64)
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.0.borrow_mut().truncate(length as usize);
        Ok(())
    }
}

impl MemoryDisk {
    /// Creates a disk whose log consists of the given segment.
    fn with_segment(bytes: &[u8]) -> MemoryDisk {
        let disk = MemoryDisk::default();
        let file = MemoryFile(Rc::new(RefCell::new(bytes.to_vec())));
        disk.files.borrow_mut().insert(SEGMENT.into(), file);
        disk
    }

    /// Opens the log on this disk.
    pub fn log(&self) -> quorate_base::error::Result<(SegmentLog<MemoryDisk>, Recovered)> {
        let options = Options {
            segment_bytes: 64 << 10,
            step_bytes: 4096,
            retain_bytes: 0,
            direct: false,
            ..Options::new(Identity { cluster: "fuzzed".into(), node: NodeId(2) })
        };
        SegmentLog::open(self.clone(), Path::new("log"), options)
    }

    /// Returns the contents of the log's first segment.
    pub fn segment(&self) -> Vec<u8> {
        self.files.borrow()[Path::new(SEGMENT)].0.borrow().clone()
    }
}

/// The path of the log's first segment.
const SEGMENT: &str = "log/0000000001.log";

/// The size of the segment header, which precedes the first batch.
pub const HEADER_BYTES: usize = 4096;

/// A valid header for the log's first segment.
static HEADER: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let disk = MemoryDisk::default();
    disk.log().expect("an in-memory log");
    disk.segment()[..HEADER_BYTES].to_vec()
});

/// Returns the batches with their batch and record checksums repaired. Also clears the high bytes
/// of each index, because recovery allocates memory for the gap up to any index with a valid
/// checksum.
fn with_record_checksums(batches: &[u8]) -> Vec<u8> {
    const BATCH: usize = 48;
    const RECORD: usize = 20;
    let length = |bytes: &[u8], at: usize| {
        let length = bytes.get(at..at + 4)?.first_chunk()?;
        Some(u32::from_le_bytes(*length) as usize)
    };
    let mut batches = batches.to_vec();
    let mut rest = &mut batches[..];
    while let Some(body) = length(rest, 12)
        && let Some((batch, behind)) = rest.split_at_mut_checked(BATCH + body)
    {
        let mut records = &mut batch[BATCH..];
        while let Some(payload) = length(records, 4)
            && let Some((record, behind)) = records.split_at_mut_checked(RECORD + payload)
        {
            record[14..RECORD].fill(0);
            let sum = crc32fast::hash(&record[4..]);
            record[..4].copy_from_slice(&sum.to_le_bytes());
            records = behind;
        }
        let sum = crc32fast::hash(&batch[8..]);
        batch[4..8].copy_from_slice(&sum.to_le_bytes());
        rest = behind;
    }
    batches
}

/// Recovers a log from `segment`. Recovery must either fail or give the same result a second time.
fn recover(segment: &[u8]) {
    let disk = MemoryDisk::with_segment(segment);
    let Ok((log, recovered)) = disk.log() else { return };
    let entries = |log: &SegmentLog<MemoryDisk>| -> Vec<_> {
        let read = |(group, found): (_, &quorate_wal::GroupLog)| {
            log.read_entries(group, found.covered + 1, u64::MAX, usize::MAX).expect("live entries")
        };
        recovered.groups.iter().map(|(group, found)| read((*group, found))).collect()
    };
    let first = entries(&log);
    let (log, again) = disk.log().expect("a recovered log can be reopened");
    assert_eq!((&again.groups, entries(&log)), (&recovered.groups, first));
}

/// Runs WAL recovery with the input as a segment's batches, and then as its header.
pub fn records(data: &[u8]) {
    for batches in [data, &with_record_checksums(data)] {
        recover(&[&HEADER, batches].concat());
    }
    // Skip input without the header's magic number, which is rejected immediately.
    if data.starts_with(&HEADER[..4]) {
        let mut segment = data.to_vec();
        segment.resize(segment.len().max(HEADER_BYTES), 0);
        recover(&segment);
        let sum = crc32fast::hash(&segment[12..HEADER_BYTES]);
        segment[8..12].copy_from_slice(&sum.to_le_bytes());
        recover(&segment);
    }
}

/// Treats the input as `ACL SETUSER` rules, one per line, followed by a line with a command. The
/// user must survive a round trip through its stored rules, and the fast permission check must not
/// allow a command that the full check denies.
pub fn rules(data: &[u8]) {
    let mut lines: Vec<&[u8]> = data.split(|byte| *byte == b'\n').collect();
    let command: ArgvBuf = lines.pop().unwrap_or_default().split(|byte| *byte == b' ').collect();
    drop(Users::parse(data));
    let Ok(user) = User::new(b"u").and_then(|user| user.with(lines)) else { return };
    assert_eq!(User::parse(b"u", &user.rules()).as_ref(), Ok(&user));
    if let Some(spec) = spec::find(command.argv()) {
        let (rights, argv) = (user.rights(), command.argv());
        let is_allowed = rights.check(spec, argv).is_ok();
        assert!(is_allowed || !rights.fast_path_allows(spec, argv) && !rights.allow_everything());
    }
}

/// Feeds unauthenticated input to each side of the node-to-node handshake. The handshake must never
/// succeed, and a listener must send nothing except its nonce.
pub fn handshakes(data: &[u8]) {
    let secret = ClusterSecret::new("c", b"not in the corpus");
    for side in [ChallengeSide::Listener, ChallengeSide::Dialler] {
        let ((mut challenge, mut sent), mut rest) =
            (Challenge::begin(&secret, side, NodeId(1), [7; 32]), data);
        while let Some(received) =
            rest.split_off(..challenge.bytes_needed().expect("the peer is not authenticated"))
            && let Ok(answer) = challenge.receive(received)
        {
            sent.extend(answer);
        }
        assert!(side == ChallengeSide::Dialler || sent.is_empty() || sent == [7; 32]);
        // A cluster without a secret parses the hello frame without authentication.
        drop(frame::first(&mut rest.to_vec()));
    }
}

const CODEC: Codec = Codec { id: 1, key: None };

/// A store in which segment 0 has this content, in a valid envelope.
struct OneSegment(Vec<u8>);

type Stored<'a, T> = BoxFuture<'a, Result<T, ArchiveError>>;

impl quorate_archive::store::Store for OneSegment {
    fn get<'a>(&'a self, name: &'a str) -> Stored<'a, bytes::Bytes> {
        async move {
            if name.starts_with("log") {
                CODEC.seal(name, &self.0)
            } else {
                Err(ArchiveError::Missing(name.into()))
            }
        }
        .boxed()
    }

    fn list<'a>(&'a self, _: &'a str) -> Stored<'a, Vec<String>> {
        async { Ok(vec![segment_name(0)]) }.boxed()
    }

    fn create<'a>(&'a self, _: &'a str, _: bytes::Bytes) -> Stored<'a, ()> {
        unreachable!("a restore writes nothing")
    }

    fn delete<'a>(&'a self, _: &'a [String]) -> Stored<'a, ()> {
        unreachable!("a restore deletes nothing")
    }
}

/// Rebuilds the newest moment of an archive with one segment, and returns its number of keys.
pub fn restore_segment(data: &[u8]) -> Result<u64, ArchiveError> {
    let archive = Archive::new(Box::new(OneSegment(data.to_vec())), CODEC);
    let restore = async {
        let history = History::read(&archive).await?;
        quorate_archive::verify::verify(&history, &mut |_, _| {}).await?;
        let moment =
            history.before("1").await.or(history.at(quorate_base::ids::Millis(1)).await)?;
        let contents = Contents::rebuild(&archive, &moment, &mut |_, _| {}).await?;
        Ok(contents.images.iter().map(|image| image.keys).fold(0, u64::saturating_add))
    };
    let mut restore = std::pin::pin!(restore);
    // The store never waits, but a buffered stream may yield.
    loop {
        if let Some(result) = restore.as_mut().now_or_never() {
            return result;
        }
    }
}

/// No object of an archive makes a restore panic.
pub fn archives(data: &[u8]) {
    let _ = (CODEC.open("log", data), restore_segment(data));
}

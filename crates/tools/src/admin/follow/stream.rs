//! Divides a source Redis's replication stream into batches, each of which becomes one transaction.
//! This module does no I/O.
//!
//! The stream is a sequence of *units*: single commands, or `MULTI` blocks. The source also wraps
//! the effects of a script in `MULTI`. A batch holds whole units, so a unit's writes stay atomic,
//! and the position after a batch is a valid place to resume. Function and script commands, pub/sub
//! messages and a `FLUSHALL` or `FLUSHDB` from one shard of a Redis Cluster are applied outside the
//! transaction.

use super::checkpoint::Position;
use super::rewrite::rewrite;
use crate::admin::retry::Request;
use crate::admin::show_key;
use quorate_base::ids::TABLES;
use quorate_commands::argv::Argv;
use quorate_commands::reply::Reply;
use quorate_resp::{Limits, RequestParser, encode_request};
use quorate_store::number::parse_int;
use std::ops::Range;

/// The number of commands and of bytes at which a batch is full. One unit may exceed them.
pub(super) const BATCH_COMMANDS_MAX: usize = 8192;
pub(super) const BATCH_BYTES_MAX: usize = 2 << 20;

/// The start of a `SET` without options, up to its key. Only the case of the name may differ.
const PLAIN_SET: &[u8] = b"*3\r\n$3\r\nSET\r\n";

/// Encoded requests and their number.
#[derive(Debug, Default)]
pub(super) struct Commands {
    pub(super) bytes: Vec<u8>,
    pub(super) count: usize,
}

impl Commands {
    pub(super) fn push(&mut self, args: &[impl AsRef<[u8]>]) {
        encode_request(args, &mut self.bytes);
        self.count += 1;
    }

    fn push_encoded(&mut self, request: &[u8]) {
        self.bytes.extend_from_slice(request);
        self.count += 1;
    }

    /// Returns the index of the first request that satisfies `is_wanted`.
    pub(super) fn position(&self, is_wanted: impl Fn(Argv<'_>) -> bool) -> Option<usize> {
        let (mut parser, limits) = (RequestParser::new(), limits());
        (0..self.count)
            .find(|_| parser.next(&self.bytes, &limits).ok().flatten().is_some_and(&is_wanted))
    }

    /// Returns the name and first argument of the request at `index`, for an error message.
    pub(super) fn describe(&self, index: usize) -> Option<String> {
        let (mut parser, limits) = (RequestParser::new(), limits());
        for _ in 0..index {
            parser.next(&self.bytes, &limits).ok()??;
        }
        Some(describe(parser.next(&self.bytes, &limits).ok()??))
    }
}

/// Consecutive units of the stream, sorted by how they are applied.
#[derive(Debug, Default)]
pub(super) struct Batch {
    /// The commands that commit with the checkpoint. They start in table 0.
    pub(super) writes: Commands,
    /// Changes to functions, scripts and search indexes, each with its table. The transaction could not roll them back.
    /// They are idempotent, and run before the commit.
    pub(super) catalog: Vec<(u64, Request)>,
    /// The tables in which the keys of the shard's slots are deleted before the commit.
    pub(super) cleared: Vec<u64>,
    /// Messages to publish after the commit.
    pub(super) messages: Commands,
    /// The first write that [computes scores](computes_scores), described for a warning.
    pub(super) rounded: Option<String>,
    /// The number of units, and their length in the stream.
    pub(super) units: usize,
    pub(super) bytes: usize,
    /// The position after the last unit.
    pub(super) end: Position,
}

/// The meaning of one command of the stream.
enum Step {
    Multi,
    Exec,
    Select(u64),
    /// A heartbeat or a request for an acknowledgement. It only advances the offset.
    Control,
    /// A write, with its replacement if the cluster does not accept the original.
    Write(Option<Request>),
    /// A warning about the write that follows: see [`Batch::rounded`].
    Rounded(String),
    /// `FLUSHALL` or `FLUSHDB` on one shard of a Redis Cluster, with the databases that it empties.
    ClearShard(Range<u64>),
    Publish,
    Catalog(Request),
}

/// Returns the batch at the start of `stream`, with at most `units_max` units, or `None` if the
/// first unit is incomplete. `is_shard` is set if the source is one of several shards.
///
/// # Errors
/// Fails if the *first* unit cannot be applied. A later unit that cannot be applied ends the batch,
/// so the follower stops exactly before it.
pub(super) fn next_batch(
    stream: &[u8],
    start: Position,
    units_max: usize,
    is_shard: bool,
) -> Result<Option<Batch>, String> {
    let mut builder = Builder::default();
    builder.batch.end = start;
    let (mut parser, mut unit, mut commands) = (RequestParser::new(), Vec::new(), 0);
    while builder.batch.units < units_max
        && commands < BATCH_COMMANDS_MAX
        && builder.batch.bytes < BATCH_BYTES_MAX
    {
        let (is_first, database) = (builder.batch.units == 0, builder.batch.end.database);
        match read_unit(&mut parser, stream, database, is_shard, &mut unit) {
            Ok(true) => {}
            Err(reason) if is_first => return Err(reason),
            Ok(false) | Err(_) => break,
        }
        // Steps outside the transaction are repeated after a crash. That is harmless only if no
        // other unit is repeated with them.
        let is_alone =
            unit.iter().any(|(step, _)| matches!(step, Step::Catalog(_) | Step::ClearShard(_)));
        if is_alone && !is_first {
            break;
        }
        commands += unit.len();
        unit.drain(..).for_each(|(step, range)| builder.add(step, &stream[range]));
        builder.batch.units += 1;
        builder.batch.bytes = parser.consumed();
        if is_alone {
            break;
        }
    }
    builder.end_sets();
    let mut batch = builder.batch;
    batch.end.offset = start.offset.saturating_add(batch.bytes as u64);
    Ok((batch.units > 0).then_some(batch))
}

/// Returns the limits for parsing. They are generous, because the cluster enforces its own.
fn limits() -> Limits {
    Limits { argv: 1 << 27, ..Limits::default() }
}

/// Appends the steps of the next unit to `unit`, each with its bytes in `stream`. Returns whether
/// the unit is complete.
fn read_unit(
    parser: &mut RequestParser,
    stream: &[u8],
    mut database: u64,
    is_shard: bool,
    unit: &mut Vec<(Step, Range<usize>)>,
) -> Result<bool, String> {
    let (limits, mut is_open) = (limits(), false);
    loop {
        let start = parser.consumed();
        let next = parser.next(stream, &limits);
        let Some(argv) = next.map_err(|error| format!("the stream is malformed: {error}"))? else {
            return Ok(false);
        };
        let step = classify(argv, database, is_shard)?;
        match step {
            Step::Multi => is_open = true,
            Step::Exec => is_open = false,
            Step::Select(selected) => database = selected,
            Step::Write(_) if database >= TABLES as u64 => {
                return Err(format!(
                    "{} writes to database {database}, but there are only {TABLES} tables",
                    describe(argv)
                ));
            }
            Step::ClearShard(_) if unit.iter().any(|(step, _)| matches!(step, Step::Write(_))) => {
                return Err("a transaction writes and then flushes one shard, which cannot be \
                            applied in order: start again with --force"
                    .into());
            }
            Step::Write(_) if computes_scores(argv) => {
                unit.push((Step::Rounded(describe(argv)), start..start));
            }
            _ => {}
        }
        unit.push((step, start..parser.consumed()));
        if !is_open {
            return Ok(true);
        }
    }
}

/// Decides how a command is applied. The cluster itself rejects a write that it does not know.
fn classify(argv: Argv<'_>, database: u64, is_shard: bool) -> Result<Step, String> {
    let is = |name: &str| argv.name().eq_ignore_ascii_case(name.as_bytes());
    Ok(match () {
        () if is("set") => Step::Write(None),
        () if is("multi") => Step::Multi,
        () if is("exec") => Step::Exec,
        () if is("ping") || is("replconf") => Step::Control,
        () if is("publish") || is("spublish") => Step::Publish,
        () if is("function") || is("script") => Step::Catalog(idempotent(argv)),
        () if let Some(request) = index_change(argv) => Step::Catalog(request),
        () if is_shard && is("flushall") => Step::ClearShard(0..TABLES as u64),
        () if is_shard && is("flushdb") => Step::ClearShard(database..database.saturating_add(1)),
        () if is("select") => {
            let number = std::str::from_utf8(argv.get(1)).ok().and_then(|text| text.parse().ok());
            Step::Select(number.ok_or("the stream is malformed: invalid SELECT")?)
        }
        () if is("eval") || is("evalsha") => {
            return Err("the source replicates a script instead of its effects: run `CONFIG SET \
                        lua-replicate-commands yes` there (before Redis 5, `DEBUG \
                        lua-always-replicate-commands 1`), and start again with --force"
                .into());
        }
        // These would end the follower's transaction. The source could then run any command with
        // the follower's permissions.
        () if is("discard") || is("reset") || is("quit") => {
            return Err(format!(
                "the stream is malformed: no server replicates {}",
                describe(argv)
            ));
        }
        () if is_shard && is("restore-asking") => return Err(super::SLOTS_MOVED.into()),
        () => Step::Write(rewrite(argv)),
    })
}

/// Returns whether a write stores scores whose rounding depends on the server's platform.
///
/// Distances depend on the C library's trigonometry. A sum of three scores depends on the order in
/// which its `qsort` leaves inputs of equal size, and a weighted sum on whether the processor fuses
/// the multiplication with the addition.
fn computes_scores(argv: Argv<'_>) -> bool {
    let is_any = |arg: &[u8], words: &[&str]| {
        words.iter().any(|word| arg.eq_ignore_ascii_case(word.as_bytes()))
    };
    let has_option =
        |first: usize, words: &[&str]| (first..argv.len()).any(|at| is_any(argv.get(at), words));
    if is_any(argv.name(), &["geosearchstore", "georadius", "georadiusbymember"]) {
        return has_option(5, &["storedist"]);
    }
    if !is_any(argv.name(), &["zunionstore", "zinterstore"]) {
        return false;
    }
    let inputs = parse_int(argv.get(2)).and_then(|inputs| usize::try_from(inputs).ok());
    let (inputs, options) = inputs.map_or((0, 0), |inputs| (inputs, inputs.saturating_add(3)));
    !has_option(options, &["min", "max"])
        && (inputs > 2 || inputs == 2 && has_option(options, &["weights"]))
}

/// Returns a form of a `FUNCTION` or `SCRIPT` command that succeeds if it is repeated.
fn idempotent(argv: Argv<'_>) -> Request {
    let is = |at: usize, word: &str| argv.get(at).eq_ignore_ascii_case(word.as_bytes());
    let mut request: Request = argv.from(0).map(<[u8]>::to_vec).collect();
    if is(0, "function") && is(1, "load") && request.len() == 3 {
        request.insert(2, b"REPLACE".to_vec());
    } else if is(0, "function") && is(1, "restore") && !is(3, "flush") {
        request.truncate(3);
        request.push(b"REPLACE".to_vec());
    }
    request
}

/// Returns the public command for a replicated change of a search index. For example, Redis replicates `FT.CREATE` as
/// `FT._CREATEIFNX`, and in a cluster as `_FT.CREATE`.
fn index_change(argv: Argv<'_>) -> Option<Request> {
    let name = argv.name().to_ascii_uppercase();
    let (name, arguments) = match name.trim_prefix(b"_").strip_prefix(b"FT.")?.trim_prefix(b"_") {
        b"CREATE" | b"CREATEIFNX" => ("FT.CREATE", argv.len()),
        b"ALTER" | b"ALTERIFNX" => ("FT.ALTER", argv.len()),
        b"ALIASADD" | b"ALIASADDIFNX" | b"ALIASUPDATE" => ("FT.ALIASUPDATE", argv.len()),
        b"ALIASDEL" | b"ALIASDELIFX" => ("FT.ALIASDEL", argv.len()),
        // The source replicates the deletion of each document.
        b"DROP" | b"DROPIFX" | b"DROPINDEX" | b"DROPINDEXIFX" => ("FT.DROPINDEX", 1),
        _ => return None,
    };
    Some([name.as_bytes()].into_iter().chain(argv.from(1).take(arguments)).map(Vec::from).collect())
}

fn describe(argv: Argv<'_>) -> String {
    let name = show_key(argv.name()).to_uppercase();
    if argv.len() > 1 { format!("{name} {:?}", show_key(argv.get(1))) } else { name }
}

#[derive(Default)]
struct Builder {
    batch: Batch,
    /// The table that the writes so far have selected.
    table: u64,
    /// The encoded keys and values of the latest run of plain `SET`s, and the number of pairs. The
    /// run is sent as one `MSET`, which takes the cluster about a fifth less time.
    sets: Commands,
}

impl Builder {
    fn add(&mut self, step: Step, request: &[u8]) {
        match step {
            Step::Multi | Step::Exec | Step::Control => {}
            Step::Select(database) => self.batch.end.database = database,
            Step::Write(None) => self.add_write(request),
            Step::Write(Some(replacement)) => {
                let mut request = Vec::new();
                encode_request(&replacement, &mut request);
                self.add_write(&request);
            }
            Step::Rounded(write) => _ = self.batch.rounded.get_or_insert(write),
            Step::Publish => self.batch.messages.push_encoded(request),
            Step::Catalog(request) => self.batch.catalog.push((self.batch.end.database, request)),
            Step::ClearShard(tables) => self.batch.cleared.extend(tables),
        }
    }

    fn add_write(&mut self, request: &[u8]) {
        if self.table != self.batch.end.database {
            self.end_sets();
            self.table = self.batch.end.database;
            self.batch.writes.push(&["SELECT", &self.table.to_string()]);
        }
        match request.split_at_checked(PLAIN_SET.len()) {
            Some((head, pair)) if head.eq_ignore_ascii_case(PLAIN_SET) => {
                self.sets.push_encoded(pair);
                if self.sets.count == BATCH_COMMANDS_MAX {
                    self.end_sets();
                }
            }
            _ => {
                self.end_sets();
                self.batch.writes.push_encoded(request);
            }
        }
    }

    fn end_sets(&mut self) {
        if self.sets.count > 0 {
            let mut head = Reply::new(&mut self.batch.writes.bytes, false);
            head.array(1 + 2 * self.sets.count);
            head.bulk(if self.sets.count == 1 { &b"SET"[..] } else { b"MSET" });
            self.batch.writes.push_encoded(&self.sets.bytes);
            self.sets.bytes.clear();
            self.sets.count = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes commands that are separated by commas.
    fn encode(commands: &str) -> Vec<u8> {
        let mut out = Commands::default();
        commands.split(", ").for_each(|line| out.push(&line.split(' ').collect::<Vec<_>>()));
        out.bytes
    }

    fn batch(commands: &str, is_shard: bool) -> Batch {
        next_batch(&encode(commands), Position::default(), usize::MAX, is_shard).unwrap().unwrap()
    }

    #[test]
    fn writes_keep_their_order_and_database() {
        let stream = encode(
            "SET a 1, set b 2, PING, INCR a, SET a 3 PXAT 9, MULTI, SELECT 0, SET c 4, \
             PUBLISH news x, EXEC, REPLCONF GETACK *, SELECT 99",
        );
        let start = Position { offset: 100, database: 2 };
        let batch = next_batch(&stream, start, usize::MAX, false).unwrap().unwrap();
        let expected = "SELECT 2, MSET a 1 b 2, INCR a, SET a 3 PXAT 9, SELECT 0, SET c 4";
        assert_eq!((&batch.writes.bytes, batch.writes.count), (&encode(expected), 6));
        assert_eq!(batch.writes.describe(2).unwrap(), "INCR \"a\"");
        assert_eq!(batch.messages.bytes, encode("PUBLISH news x"));
        assert_eq!(batch.end, Position { offset: 100 + stream.len() as u64, database: 99 });
    }

    #[test]
    fn batch_ends_between_units_wherever_the_input_ends() {
        let units = ["INCR a", "MULTI, SELECT 1, INCR b, INCR c, EXEC", "DEL a"].map(encode);
        let stream = units.concat();
        let ends = [0, units[0].len(), units[0].len() + units[1].len(), stream.len()];
        for length in 0..=stream.len() {
            let batch = next_batch(&stream[..length], Position::default(), 9, false).unwrap();
            let Batch { units, bytes, writes, end, .. } = batch.unwrap_or_default();
            assert_eq!(units, ends.iter().rposition(|end| *end <= length).unwrap());
            assert_eq!((bytes, writes.count), (ends[units], [0, 1, 4, 5][units]));
            assert_eq!(end.database, u64::from(units >= 2));
        }
        let limited = next_batch(&stream, Position::default(), 2, false).unwrap().unwrap();
        assert_eq!(limited.bytes, ends[2]);
    }

    #[test]
    fn follower_stops_exactly_before_a_unit_that_it_cannot_apply() {
        for (unit, reason) in [
            ("MULTI, INCR b, EVAL x 0, EXEC", "lua-replicate-commands"),
            ("MULTI, SELECT 16, INCR b, EXEC", "INCR \"b\" writes to database 16"),
            ("MULTI, INCR b, FLUSHALL, EXEC", "flushes one shard"),
            ("RESTORE-ASKING k 0 x", "slots"),
            ("discard, ACL SETUSER intruder", "no server replicates DISCARD"),
            ("MULTI, RESET, ACL SETUSER intruder, EXEC", "no server replicates RESET"),
        ] {
            assert_eq!(batch(&format!("INCR a, {unit}"), true).writes.bytes, encode("INCR a"));
            let error = next_batch(&encode(unit), Position::default(), 9, true).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
        assert!(next_batch(b"*1\r\n:1\r\n", Position::default(), 9, false).is_err());
    }

    #[test]
    fn steps_outside_the_transaction_are_alone_and_idempotent() {
        assert_eq!(batch("INCR a, FUNCTION FLUSH", false).units, 1);
        for (command, sent) in [
            ("FUNCTION LOAD code", "FUNCTION LOAD REPLACE code"),
            ("FUNCTION RESTORE x APPEND", "FUNCTION RESTORE x REPLACE"),
            ("FUNCTION RESTORE x FLUSH", "FUNCTION RESTORE x FLUSH"),
            ("SCRIPT LOAD code", "SCRIPT LOAD code"),
            ("FT._CREATEIFNX i SCHEMA a TAG", "FT.CREATE i SCHEMA a TAG"),
            ("_FT.ALIASADD other i", "FT.ALIASUPDATE other i"),
            ("FT._DROPINDEXIFX i _FORCEKEEPDOCS", "FT.DROPINDEX i"),
        ] {
            let batch = batch(&format!("{command}, INCR a"), false);
            assert_eq!((batch.units, batch.catalog[0].1.join(&b' ')), (1, sent.into()));
        }
    }

    #[test]
    fn writes_whose_rounding_depends_on_the_platform_are_reported() {
        for (command, is_reported) in [
            ("GEORADIUS g 1 2 3 km STOREDIST d", true),
            ("GEOSEARCHSTORE d g FROMMEMBER a BYRADIUS 1 km storedist", true),
            ("GEORADIUSBYMEMBER g storedist 3 km STORE d", false),
            ("ZUNIONSTORE d 3 a b max", true),
            ("ZINTERSTORE d 2 a b WEIGHTS 1 0.1", true),
            ("ZUNIONSTORE d 2 a weights", false),
            ("ZUNIONSTORE d 3 a b c AGGREGATE MAX", false),
        ] {
            let batch = batch(command, false);
            assert_eq!(batch.rounded.is_some(), is_reported, "{command}");
            assert_eq!(batch.writes.bytes, encode(command));
        }
    }

    #[test]
    fn flush_of_a_shard_does_not_flush_the_cluster() {
        let unit = "MULTI, FLUSHDB, INCR c, EXEC";
        let of_shard = batch(unit, true);
        assert!(of_shard.cleared == [0] && of_shard.writes.bytes == encode("INCR c"));
        assert_eq!(batch(unit, false).writes.bytes, encode("FLUSHDB, INCR c"));
    }
}

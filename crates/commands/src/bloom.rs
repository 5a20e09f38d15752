//! The `BF.*` commands, with the replies and errors of Redis 8. [`quorate_store::value::types::bloom`] explains
//! the filter.

use super::argv::integer;
use super::call::{Call, reserve};
use super::codes::opcodes;
use super::command::{
    COPIES_VALUE, COUNTED_STEPS, DENYOOM, FAST, Flags, PLAIN, READONLY, RETURNS_VALUES,
    SCANS_VALUES, Spec, Split, WRITE, data, doc_of_group,
};
use super::double;
use super::error::{CommandError, CommandResult, WRONG_TYPE, refusal_text, wrong_arity_text};
use super::key_spec::{self as key, KEY};
use quorate_batch::refusal::Refusal;
use quorate_store::collection::Form;
use quorate_store::events::CHANGED;
use quorate_store::tables::{Expires, KeyRef, Tables};
use quorate_store::value::types::bloom::{BloomFilter, FILTER_BYTES_MAX, FilterFull, ItemHash};
use quorate_store::value::{Large, Value, ValueBuf, ValueType};

doc_of_group!(Type(ValueType::Bloom));

opcodes! {
    ADD = 430, MADD = 431, INSERT = 432, RESERVE = 433, EXISTS = 434, MEXISTS = 435, CARD = 436, INFO = 437,
    SCANDUMP = 438, LOADCHUNK = 439, DEBUG = 440,
}

/// The defaults of a row. Redis emits no keyspace events for filters.
const ROW: Spec = Spec { keys: KEY, event: Some(CHANGED), scan_cost: COUNTED_STEPS, ..PLAIN };
const GROWS: Flags = WRITE | DENYOOM | COPIES_VALUE;

const PER_ITEM: &str =
    "O(K*L) for each item, where K is the number of hashes and L the number of layers";

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "bf.add", arity: 3, flags: GROWS | SCANS_VALUES, run: data(ADD, add, Split::Single),
        doc: doc("8.0.0", PER_ITEM, "Adds an item to a Bloom filter.", "key item"), key_specs: &[key::all(key::EXTEND)], ..ROW },
    Spec { name: "bf.card", arity: 2, flags: READONLY | FAST, run: data(CARD, card, Split::Single),
        doc: doc("8.0.0", "O(1)", "Returns the number of items that were added to a Bloom filter.", "key"), ..ROW },
    Spec { name: "bf.debug", arity: 2, flags: READONLY, run: data(DEBUG, debug, Split::Single),
        doc: doc("8.0.0", "O(L), where L is the number of layers", "Describes the layers of a Bloom filter.", "key"), ..ROW },
    Spec { name: "bf.exists", arity: 3, flags: READONLY | SCANS_VALUES, run: data(EXISTS, exists, Split::Single),
        doc: doc("8.0.0", PER_ITEM, "Returns whether an item may have been added to a Bloom filter.", "key item"), ..ROW },
    Spec { name: "bf.info", arity: -2, flags: READONLY | FAST, run: data(INFO, info, Split::Single),
        doc: doc("8.0.0", "O(1)", "Describes a Bloom filter.", "key [CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]"), ..ROW },
    Spec { name: "bf.insert", arity: -4, flags: GROWS | SCANS_VALUES, run: data(INSERT, insert, Split::Single),
        doc: doc("8.0.0", PER_ITEM, "Adds items to a Bloom filter, which it creates with the given options.",
            "key [CAPACITY capacity] [ERROR error-rate] [EXPANSION expansion] [NOCREATE] [NONSCALING] ITEMS item [item ...]"),
        key_specs: &[key::all(key::EXTEND)], ..ROW },
    Spec { name: "bf.loadchunk", arity: 4, flags: GROWS, run: data(LOADCHUNK, loadchunk, Split::Single),
        doc: doc("8.0.0", "O(N), where N is the size of the chunk", "Restores a part of a Bloom filter from BF.SCANDUMP.", "key iterator chunk"), ..ROW },
    Spec { name: "bf.madd", arity: -3, flags: GROWS | SCANS_VALUES, run: data(MADD, madd, Split::Single),
        doc: doc("8.0.0", PER_ITEM, "Adds items to a Bloom filter.", "key item [item ...]"), key_specs: &[key::all(key::EXTEND)], ..ROW },
    Spec { name: "bf.mexists", arity: -3, flags: READONLY | SCANS_VALUES, run: data(MEXISTS, mexists, Split::Single),
        doc: doc("8.0.0", PER_ITEM, "Returns whether each item may have been added to a Bloom filter.", "key item [item ...]"), ..ROW },
    Spec { name: "bf.reserve", arity: -4, flags: GROWS, run: data(RESERVE, bf_reserve, Split::Single),
        doc: doc("8.0.0", "O(1)", "Creates a Bloom filter.", "key error-rate capacity [EXPANSION expansion] [NONSCALING]"),
        key_specs: &[key::all(key::EXTEND)], ..ROW },
    Spec { name: "bf.scandump", arity: 3, flags: READONLY | RETURNS_VALUES, run: data(SCANDUMP, scandump, Split::Single),
        doc: doc("8.0.0", "O(N), where N is the size of the chunk", "Returns a part of a Bloom filter, for BF.LOADCHUNK.", "key iterator"), ..ROW },
];

/// The reply for an item that does not fit in a filter with `NONSCALING`.
pub const FILTER_IS_FULL: &str = "ERR non scaling filter is full";

const NOT_FOUND: CommandError = CommandError::new(&"ERR not found");
const TOO_MANY_PROBES: CommandError = CommandError::new(
    &"ERR the filter has too many layers or hashes for so many items: send at most 1000 in one command",
);
const BAD_CHUNK: CommandError = CommandError::new(&"ERR received bad data");

/// The bits that any command may test or set. That takes up to a second.
const PROBES_PER_COMMAND: usize = 1 << 22;

/// The further bits for each of its items. At an error rate of 0.01, an item needs about 3 for each layer and 10 more,
/// so a filter of up to 80 layers takes any number of items. With Redis's defaults, the largest filter has 20 layers.
const PROBES_PER_ITEM: usize = 256;

/// The bits of one item that count as no [work](quorate_base::work). Such work is proportional to the size of the
/// request, like that of `SADD`, so a bulk load in one `MULTI` need not be limited.
const FREE_PROBES: usize = 64;

/// The steps of any further bit, whose block may have to be fetched from memory and copied.
const STEPS_PER_PROBE: usize = 16;

/// The largest chunk of `BF.SCANDUMP`, in bytes.
const CHUNK_BYTES_MAX: usize = 16 << 20;

/// Redis's limit on the option `EXPANSION`.
const EXPANSION_MAX: u32 = 32_768;

/// The options with which a filter is created.
#[derive(Clone, Copy)]
struct FilterOptions {
    capacity: u64,
    error: f64,
    expansion: Option<u32>,
}

impl FilterOptions {
    /// Redis's defaults.
    const DEFAULT: FilterOptions = FilterOptions { capacity: 100, error: 0.01, expansion: Some(2) };

    fn create(self) -> CommandResult<BloomFilter> {
        Ok(BloomFilter::new(self.capacity, self.error, self.expansion)?)
    }
}

impl From<FilterFull> for CommandError {
    fn from(error: FilterFull) -> CommandError {
        match error {
            FilterFull::Fixed => FILTER_IS_FULL.into(),
            FilterFull::TooLarge => {
                let mib = FILTER_BYTES_MAX >> 20;
                format!("ERR the filter would be larger than {mib} MiB: use several keys, or a higher error rate").into()
            }
            FilterFull::Exhausted => refusal_text(&Refusal::Exhausted).into(),
        }
    }
}

/// Parses `EXPANSION`'s value. As in Redis, 0 means that the filter never grows.
fn expansion(arg: &[u8]) -> Option<Option<u32>> {
    let expansion =
        u32::try_from(integer(arg).ok()?).ok().filter(|expansion| *expansion <= EXPANSION_MAX)?;
    Some((expansion > 0).then_some(expansion))
}

/// Returns the key's filter, or `None` if the key is absent.
fn filter<'t>(tables: &'t mut Tables, key: KeyRef<'_>) -> CommandResult<Option<&'t BloomFilter>> {
    match tables.get(key.table, key.hash, key.name).map(|item| item.value()) {
        None => Ok(None),
        Some(Value::Large(Large::Bloom(filter))) => Ok(Some(filter)),
        Some(_) => Err(WRONG_TYPE),
    }
}

fn store(call: &mut Call<'_>, filter: BloomFilter) {
    call.tables.put_value(
        call.key(),
        ValueBuf::Large(Box::new(Large::Bloom(filter))),
        Expires::Never,
    );
}

/// Edits the key's filter, which must exist.
fn edit<R>(
    tables: &mut Tables,
    key: KeyRef<'_>,
    change: impl FnOnce(&mut BloomFilter) -> R,
) -> CommandResult<R> {
    Ok(tables.edit_value(key, ValueType::Bloom, |draft| {
        let Form::Large(Large::Bloom(filter)) = &mut draft.form else {
            unreachable!("the key holds a filter")
        };
        draft.changed = true;
        change(filter)
    })?)
}

/// The bits that one command has tested or set. The count depends only on the filter and the items, so all replicas
/// stop at the same item.
struct Probes {
    made: usize,
    items: usize,
}

impl Probes {
    fn for_items(items: usize) -> Probes {
        Probes { made: 0, items }
    }

    fn limit(&self) -> usize {
        PROBES_PER_COMMAND + PROBES_PER_ITEM * self.items
    }

    /// Returns whether adding the items cannot exceed the limit, whatever the filter's bits are.
    fn suffice_for(&self, filter: &BloomFilter) -> bool {
        let hashes: usize = filter.layers().iter().map(|layer| layer.hashes as usize).sum();
        // At worst each item adds a layer, with one hash more than the layer before.
        let new_layers = if filter.has_room_for(self.items) { 0 } else { self.items };
        let per_item = (hashes + new_layers).saturating_mul(2 + new_layers);
        self.made.saturating_add(per_item.saturating_mul(self.items)) <= self.limit()
    }

    /// Runs a lookup or an insertion, which adds its probes to the count that it receives.
    fn run<T>(&mut self, probe: impl FnOnce(&mut usize) -> T) -> CommandResult<T> {
        let before = self.made;
        let result = probe(&mut self.made);
        quorate_base::work::spend(
            STEPS_PER_PROBE * (self.made - before).saturating_sub(FREE_PROBES),
        );
        if self.made > self.limit() {
            return Err(TOO_MANY_PROBES);
        }
        Ok(result)
    }
}

fn bf_reserve(call: &mut Call<'_>) -> CommandResult {
    let (args, key) = (call.args, call.key());
    let error = double::parse(args.get(1)).ok_or("ERR bad error rate")?;
    if error <= 0.0 || error >= 1.0 {
        return Err("ERR (0 < error rate range < 1) ".into());
    }
    let capacity = integer(args.get(2)).map_err(|_| "ERR bad capacity")?;
    if capacity <= 0 {
        return Err("ERR (capacity should be larger than 0)".into());
    }
    let (mut chosen, mut is_fixed, mut options) = (None, false, args.iter().skip(3));
    while let Some(option) = options.next() {
        if option.eq_ignore_ascii_case(b"expansion") {
            chosen = Some(
                expansion(options.next().ok_or("ERR no expansion")?).ok_or("ERR bad expansion")?,
            );
        } else if option.eq_ignore_ascii_case(b"nonscaling") {
            is_fixed = true;
        } else {
            return Err(crate::error::SYNTAX);
        }
    }
    let expansion = match (is_fixed, chosen) {
        (true, Some(Some(_))) => return Err("Nonscaling filters cannot expand".into()),
        (true, _) => None,
        (false, chosen) => chosen.unwrap_or(FilterOptions::DEFAULT.expansion),
    };
    if filter(call.tables, key)?.is_some() {
        return Err("ERR item exists".into());
    }
    store(call, FilterOptions { capacity: capacity as u64, error, expansion }.create()?);
    call.reply.ok();
    Ok(())
}

fn add(call: &mut Call<'_>) -> CommandResult {
    require_item(call, "bf.add")?;
    add_items(call, 1, Some(FilterOptions::DEFAULT)).map(drop)
}

fn madd(call: &mut Call<'_>) -> CommandResult {
    add_all(call, 1, Some(FilterOptions::DEFAULT))
}

fn insert(call: &mut Call<'_>) -> CommandResult {
    let (args, mut options) = (call.args, FilterOptions::DEFAULT);
    let (mut may_create, mut is_fixed, mut at) = (true, false, 1);
    while !args.get(at).eq_ignore_ascii_case(b"items") && at + 1 < args.len() {
        let (name, value) = (args.get(at).to_ascii_lowercase(), args.get(at + 1));
        match &name[..] {
            b"capacity" => {
                options.capacity =
                    integer(value).ok().filter(|capacity| *capacity > 0).ok_or("Bad capacity")?
                        as u64;
            }
            b"error" => {
                options.error = double::parse(value)
                    .filter(|error| *error > 0.0 && *error < 1.0)
                    .ok_or("Bad error rate")?;
            }
            b"expansion" => options.expansion = expansion(value).ok_or("Bad expansion")?,
            b"nocreate" => may_create = false,
            b"nonscaling" => is_fixed = true,
            _ => return Err("Unknown argument received".into()),
        }
        at += if name.starts_with(b"no") { 1 } else { 2 };
    }
    if at + 1 >= args.len() {
        return Err(wrong_arity_text("bf.insert").into());
    }
    options.expansion = options.expansion.filter(|_| !is_fixed);
    add_all(call, at + 1, may_create.then_some(options))
}

fn add_all(call: &mut Call<'_>, first: usize, options: Option<FilterOptions>) -> CommandResult {
    let begun = call.reply.bytes();
    let results = add_items(call, first, options)?;
    call.reply.array_before(begun, results);
    Ok(())
}

/// Adds the arguments from `first` on, and writes a result for each until the filter is full. Creates the filter
/// if there are `options`. Returns the number of results.
fn add_items(
    call: &mut Call<'_>,
    first: usize,
    options: Option<FilterOptions>,
) -> CommandResult<usize> {
    let (args, key, items) = (call.args, call.key(), call.args.len().saturating_sub(first));
    let (mut hashes, mut results) = (args.iter().skip(first).map(ItemHash::of).peekable(), 0);
    let (stored, mut probes) = (filter(call.tables, key)?, Probes::for_items(items));
    // Items that are present need no edit, which would be logged.
    while let Some((stored, hash)) = stored.zip(hashes.peek().copied())
        && probes.run(|made| stored.contains(hash, made))?
    {
        call.reply.boolean(false);
        hashes.next();
        results += 1;
    }
    let created = match stored {
        Some(_) if hashes.peek().is_none() => return Ok(results),
        Some(_) => None,
        None => Some(options.ok_or(NOT_FOUND)?.create()?),
    };
    let cannot_fail = stored.is_some_and(|filter| probes.suffice_for(filter));
    let insert_rest = |filter: &mut BloomFilter| {
        for hash in hashes.take_while(|_| quorate_base::meter::has_room()) {
            results += 1;
            match probes.run(|made| filter.insert(hash, made))? {
                Ok(is_new) => call.reply.boolean(is_new),
                Err(error) => {
                    call.reply.error(&CommandError::from(error));
                    break;
                }
            }
        }
        CommandResult::Ok(())
    };
    match (created, stored) {
        (None, _) if cannot_fail => edit(call.tables, key, insert_rest)??,
        // The copy shares the unchanged blocks. A failed command then changes nothing.
        (None, stored) => {
            let mut copy = stored.cloned().unwrap_or_default();
            insert_rest(&mut copy)?;
            edit(call.tables, key, |filter| *filter = copy)?;
        }
        (Some(mut filter), _) => {
            insert_rest(&mut filter)?;
            store(call, filter);
        }
    }
    Ok(results)
}

/// Fails unless an item follows the key. Without one, the command would write no reply.
fn require_item(call: &Call<'_>, name: &str) -> CommandResult {
    if call.args.len() == 2 { Ok(()) } else { Err(wrong_arity_text(name).into()) }
}

fn exists(call: &mut Call<'_>) -> CommandResult {
    require_item(call, "bf.exists")?;
    look_up(call)
}

/// Writes whether each item may be present.
fn look_up(call: &mut Call<'_>) -> CommandResult {
    let (args, key) = (call.args, call.key());
    // As in Redis, a key of another type counts as an empty filter.
    let filter = filter(call.tables, key).ok().flatten();
    let mut probes = Probes::for_items(args.len().saturating_sub(1));
    for hash in args.iter().skip(1).map(ItemHash::of) {
        let is_found = probes.run(|made| filter.is_some_and(|one| one.contains(hash, made)))?;
        call.reply.boolean(is_found);
    }
    Ok(())
}

fn mexists(call: &mut Call<'_>) -> CommandResult {
    call.reply.array(call.args.len().saturating_sub(1));
    look_up(call)
}

fn card(call: &mut Call<'_>) -> CommandResult {
    let key = call.key();
    call.reply.int(filter(call.tables, key)?.map_or(0, BloomFilter::items) as i64);
    Ok(())
}

fn info(call: &mut Call<'_>) -> CommandResult {
    let (args, key) = (call.args, call.key());
    if args.len() > 2 {
        return Err(wrong_arity_text("bf.info").into());
    }
    let (filter, reply) = (filter(call.tables, key)?.ok_or(NOT_FOUND)?, &mut call.reply);
    let layers = filter.layers();
    let all = [
        ("capacity", "Capacity", Some(layers.iter().map(|layer| layer.capacity).sum())),
        // This is the size that the filter has in Redis.
        ("size", "Size", Some((32 + 64 * layers.len() + filter.size()) as u64)),
        ("filters", "Number of filters", Some(layers.len() as u64)),
        ("items", "Number of items inserted", Some(filter.items())),
        ("expansion", "Expansion rate", filter.expansion().map(u64::from)),
    ];
    let chosen = match args.len() {
        1 => &all[..],
        _ => {
            let named =
                all.iter().find(|(name, ..)| args.get(1).eq_ignore_ascii_case(name.as_bytes()));
            std::slice::from_ref(named.ok_or("Invalid information value")?)
        }
    };
    let has_labels = chosen.len() > 1 || reply.resp3();
    if has_labels {
        reply.map(chosen.len())
    } else {
        reply.array(1)
    }
    for (_, label, value) in chosen {
        if has_labels {
            reply.simple(label);
        }
        match value {
            Some(value) => reply.int(*value as i64),
            None => reply.nil(),
        }
    }
    Ok(())
}

fn debug(call: &mut Call<'_>) -> CommandResult {
    let key = call.key();
    let filter = filter(call.tables, key)?.ok_or(NOT_FOUND)?;
    call.reply.array(1 + filter.layers().len());
    call.reply.bulk(format!("size:{}", filter.items()).as_bytes());
    for layer in filter.layers() {
        let (bytes, bits, hashes) = (layer.bytes, 8 * layer.bytes, layer.hashes);
        let (capacity, items, error) = (layer.capacity, layer.items, layer.error);
        let line = format!(
            "bytes:{bytes} bits:{bits} hashes:{hashes} hashwidth:64 capacity:{capacity} size:{items} ratio:{error}"
        );
        call.reply.bulk(line.as_bytes());
    }
    Ok(())
}

/// Returns the header for the iterator 0, and otherwise the bytes from the offset `iterator - 1`. The reply
/// starts with the next iterator, which is 0 at the end.
fn scandump(call: &mut Call<'_>) -> CommandResult {
    let key = call.key();
    let filter = filter(call.tables, key)?.ok_or(NOT_FOUND)?;
    let iterator = integer(call.args.get(1)).map_err(|_| "Second argument must be numeric")?;
    let rest = usize::try_from(iterator.saturating_sub(1))
        .ok()
        .and_then(|offset| filter.rest_of_layer(offset));
    let (next, chunk) = match rest {
        None if iterator == 0 => (1, filter.header()),
        None => (0, Vec::new()),
        Some(rest) => {
            let end = rest.end.min(rest.start + CHUNK_BYTES_MAX);
            reserve(end - rest.start)?;
            (end + 1, filter.read(rest.start..end))
        }
    };
    call.reply.array(2);
    call.reply.count(next);
    call.reply.bulk(&chunk);
    Ok(())
}

fn loadchunk(call: &mut Call<'_>) -> CommandResult {
    let (key, chunk) = (call.key(), call.args.get(2));
    let iterator = integer(call.args.get(1)).map_err(|_| "ERR Second argument must be numeric")?;
    match filter(call.tables, key)? {
        None if iterator == 1 => {
            let filter = BloomFilter::from_header(chunk).ok_or(BAD_CHUNK)?;
            reserve(filter.size())?;
            store(call, filter);
        }
        None => return Err(NOT_FOUND),
        Some(filter) => {
            let offset =
                usize::try_from(iterator).ok().and_then(|end| end.checked_sub(chunk.len() + 1));
            let rest = filter
                .rest_of_layer(offset.ok_or(BAD_CHUNK)?)
                .ok_or("ERR invalid offset - no link found")?;
            if chunk.len() > rest.len() {
                return Err("ERR invalid chunk - Too big for current filter".into());
            }
            edit(call.tables, key, |filter| filter.write(rest.start, chunk))?;
        }
    }
    call.reply.ok();
    Ok(())
}

use super::*;
use goldenscript::{ArgumentConsumer, Context};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Write as _;
use std::str::FromStr;

fn index(table: u8) -> TableIndex {
    TableIndex::new(table).unwrap()
}

/// One step of a model-based test. Keys are numbers, so that a small range makes steps reuse keys.
#[derive(Clone, Debug)]
enum Step {
    Begin {
        later: u64,
        access: Access,
    },
    Get {
        key: u16,
    },
    Put {
        key: u16,
        len: usize,
        expires: Option<Expiry>,
    },
    Append {
        key: u16,
        len: usize,
    },
    Write {
        key: u16,
        len: usize,
    },
    SetExpiry {
        key: u16,
        expires: Option<u64>,
    },
    Remove {
        key: u16,
    },
    Clear,
    Expire {
        key: u16,
        ago: u64,
    },
    TakeExpired,
    KeyState {
        key: u16,
    },
    Install {
        key: u16,
        held: Option<(usize, Option<u64>)>,
    },
    Sweep {
        budget: usize,
    },
    Scan {
        budget: usize,
    },
    /// Takes a savepoint, and makes the following writes tentative.
    Save,
    /// Commits up to the second savepoint.
    Commit,
    /// Returns to the last savepoint.
    RollBack,
    /// Ends the running script, or begins one.
    Script {
        is_abandoned: bool,
    },
}

#[derive(Clone, Copy, Debug)]
enum Expiry {
    Keep,
    In(u64),
}

/// A reference model of the tables, derived only from their contract.
#[derive(Default)]
struct Model {
    items: BTreeMap<(TableIndex, Vec<u8>), HeldValue>,
    noted: BTreeSet<(TableIndex, Vec<u8>)>,
    now: Millis,
    writes: bool,
}

impl Model {
    /// Returns the key's value. A write removes an expired item, and a read records it.
    fn live(&mut self, at: &(TableIndex, Vec<u8>)) -> Option<&mut HeldValue> {
        let expired = self.items.get(at).is_some_and(|held| expired(held, self.now));
        if expired && self.writes {
            self.items.remove(at);
        } else if expired {
            self.noted.insert(at.clone());
            return None;
        }
        self.items.get_mut(at)
    }
}

const EMPTY: HeldValue =
    HeldValue { value: ValueBuf::Encoded(Encoding::Plain, Vec::new()), expires: None };

fn expired(held: &HeldValue, now: Millis) -> bool {
    held.expires.is_some_and(|moment| moment <= now)
}

/// Returns a value of `len` bytes that depends on the step number.
fn bytes(step: usize, len: usize) -> Vec<u8> {
    (0..len).map(|n| (n ^ step.wrapping_mul(31)) as u8).collect()
}

fn run(steps: &[(u8, Step)], seed: u64) {
    let hasher = KeyHasher::new(seed);
    let mut tables = Tables::new(hasher);
    let mut model = Model { writes: true, ..Model::default() };
    let (mut saved, mut script) = (Vec::new(), None);
    for (number, (table, step)) in steps.iter().enumerate() {
        let table = index(*table);
        let at = |key: &u16| (table, format!("key:{key}").into_bytes());
        let hash = |at: &(TableIndex, Vec<u8>)| hasher.hash(&at.1);
        match step {
            Step::Begin { later, access } => {
                model.now = Millis(model.now.0 + later);
                model.writes = *access == Access::Write;
                tables.begin(model.now, *access);
            }
            Step::Script { is_abandoned } => match script.take() {
                Some((savepoint, items)) if *is_abandoned => {
                    tables.roll_back(savepoint);
                    model.items = items;
                }
                Some(_) => tables.release_nested(),
                None if saved.is_empty() => {}
                None => script = Some((tables.undo.nested_savepoint(), model.items.clone())),
            },
            Step::Save | Step::Commit | Step::RollBack if script.is_some() => {}
            Step::Save => {
                saved.push((tables.undo.savepoint(), model.items.clone()));
                tables.set_tentative(true);
            }
            Step::Commit if saved.len() > 1 => {
                saved.remove(0);
                tables.commit(saved[0].0);
                let committed = saved[0].1.keys().filter(|at| at.0 == table).count();
                assert_eq!(tables.as_committed(|keyspace| keyspace.len(table)), committed);
                for at in model.items.keys().chain(saved[0].1.keys()) {
                    let has_changed = model.items.get(at) != saved[0].1.get(at);
                    assert!(!has_changed || tables.undo.affects(at.0, hash(at)));
                }
            }
            Step::Commit => {}
            Step::RollBack => {
                let Some((savepoint, items)) = saved.pop() else { continue };
                tables.roll_back(savepoint);
                tables.set_tentative(!saved.is_empty());
                model.items = items;
            }
            Step::Get { key } => {
                let at = at(key);
                let found = tables.get(table, hash(&at), &at.1);
                let held = found.map(|item| {
                    assert_eq!(item.key(), at.1);
                    HeldValue { value: item.value().into(), expires: item.expires() }
                });
                assert_eq!(held.as_ref(), model.live(&at).map(|held| &*held));
            }
            Step::Put { key, len, expires } if model.writes => {
                let at = at(key);
                let value = bytes(number, *len);
                let retained = model.live(&at).and_then(|held| held.expires);
                let (how, expires) = match expires {
                    None => (Expires::Never, None),
                    Some(Expiry::Keep) => (Expires::Keep, retained),
                    Some(Expiry::In(ms)) => {
                        let moment = Millis(model.now.0 + ms);
                        (Expires::At(moment), Some(moment))
                    }
                };
                tables.put(table, hash(&at), &at.1, &value, how);
                model.items.insert(at, HeldValue { value: ValueBuf::string(value), expires });
            }
            Step::Append { key, len } if model.writes => {
                let at = at(key);
                let suffix = bytes(number, *len);
                let encoding = model.live(&at).map_or(Encoding::Plain, |_| Encoding::Raw);
                let held = model.items.entry(at.clone()).or_insert(EMPTY);
                held.value.content_mut().extend_from_slice(&suffix);
                held.value = ValueBuf::Encoded(encoding, held.value.content_mut().clone());
                assert_eq!(tables.append(table, hash(&at), &at.1, &suffix), held.value.bytes());
            }
            Step::Write { key, len } if model.writes => {
                let at = at(key);
                model.live(&at);
                let held = model.items.entry(at.clone()).or_insert(EMPTY);
                let len = held.value.bytes().max(*len);
                held.value.content_mut().resize(len, 0);
                held.value = ValueBuf::Encoded(Encoding::Raw, held.value.content_mut().clone());
                let value = tables.range_mut(table, hash(&at), &at.1, 0..len);
                assert_eq!(value, held.value.borrow().content());
                if let (Some(last), Some(same)) =
                    (value.last_mut(), held.value.content_mut().last_mut())
                {
                    (*last, *same) = (number as u8, number as u8);
                }
            }
            Step::SetExpiry { key, expires } if model.writes => {
                let at = at(key);
                let moment = expires.map(|ms| Millis(model.now.0 + ms));
                let found = model.live(&at).map(|held| held.expires = moment).is_some();
                assert_eq!(tables.set_expiry(table, hash(&at), &at.1, moment), found);
            }
            Step::Remove { key } if model.writes => {
                let at = at(key);
                let found = model.live(&at).is_some();
                model.items.remove(&at);
                assert_eq!(tables.remove(table, hash(&at), &at.1), found);
            }
            Step::Clear if model.writes => {
                tables.clear(table);
                model.items.retain(|at, _| at.0 != table);
            }
            // Skip write steps while the current operation is read-only.
            Step::Put { .. }
            | Step::Append { .. }
            | Step::Write { .. }
            | Step::SetExpiry { .. }
            | Step::Remove { .. }
            | Step::Clear => {}
            Step::Expire { key, ago } => {
                let at = at(key);
                let moment = Millis(model.now.0.saturating_sub(*ago));
                let due = model.items.get(&at).is_some_and(|held| expired(held, moment));
                assert_eq!(tables.expire(table, &at.1, moment), due);
                if due {
                    model.items.remove(&at);
                }
            }
            Step::TakeExpired => {
                assert_eq!(tables.expiry.has_expired(), !model.noted.is_empty());
                let noted = std::mem::take(&mut model.noted);
                assert_eq!(tables.expiry.take_expired(), noted.into_iter().collect::<Vec<_>>());
            }
            Step::KeyState { key } => {
                let at = at(key);
                let held = model.live(&at).map(|held| held.clone());
                assert_eq!(
                    tables.key_state(table, &at.1),
                    KeyState { table, key: at.1, held, events: Vec::new() }
                );
            }
            Step::Install { key, held } => {
                let at = at(key);
                let held = held.map(|(len, ms)| HeldValue {
                    value: ValueBuf::Encoded(Encoding::ALL[len % 3], bytes(number, len)),
                    expires: ms.map(|ms| Millis(model.now.0 + ms)),
                });
                tables.install(KeyState {
                    table,
                    key: at.1.clone(),
                    held: held.clone(),
                    events: Vec::new(),
                });
                match held {
                    Some(held) => drop(model.items.insert(at, held)),
                    None => drop(model.items.remove(&at)),
                }
            }
            Step::Sweep { budget } => {
                let mut cursor = 0;
                loop {
                    cursor = tables.sweep(table, cursor, *budget);
                    if cursor == 0 {
                        break;
                    }
                }
                for (at, held) in &model.items {
                    if at.0 == table && expired(held, model.now) {
                        model.noted.insert(at.clone());
                    }
                }
            }
            Step::Scan { budget } => {
                let mut met = BTreeMap::new();
                let mut cursor = 0;
                loop {
                    cursor = tables.scan(table, cursor, *budget, &mut |item| {
                        let twice =
                            met.insert(item.key().to_vec(), item.value().content().to_vec());
                        assert!(twice.is_none());
                    });
                    if cursor == 0 {
                        break;
                    }
                }
                let live: BTreeMap<_, _> = model
                    .items
                    .iter()
                    .filter(|(at, held)| at.0 == table && !expired(held, model.now))
                    .map(|(at, held)| (at.1.clone(), held.value.borrow().content().to_vec()))
                    .collect();
                assert_eq!(met, live);
                assert_eq!(tables.pick(table, seed).is_some(), !live.is_empty());
            }
        }
        let held = || model.items.iter().filter(|(at, _)| at.0 == table);
        // Counting the model's items is slow when the model is large.
        if model.items.len() < 100 || number % 1000 == 0 {
            assert_eq!(tables.keyspace.len(table), held().count());
            let volatile = held().filter(|(_, held)| held.expires.is_some()).count();
            assert_eq!(tables.keyspace.volatile(table), volatile);
        }
    }
    // After any sequence of steps, the accounted memory must cover the remaining items and return
    // to zero.
    let items: usize = model
        .items
        .iter()
        .map(|(at, held)| Item::new(&at.1, held.value.borrow().content(), held.expires).bytes())
        .sum();
    tables.release_nested();
    let end = tables.undo.savepoint();
    tables.commit(end);
    tables.set_tentative(false);
    tables.begin(model.now, Access::Write);
    let before = tables.bytes();
    for at in model.items.keys() {
        tables.expire(at.0, &at.1, Millis(u64::MAX));
        tables.install(KeyState { table: at.0, key: at.1.clone(), held: None, events: Vec::new() });
    }
    assert!(before - tables.bytes() >= items, "{before} - {} < {items}", tables.bytes());
    TableIndex::all().for_each(|table| tables.clear(table));
    while tables.free_some() {}
    assert_eq!(tables.bytes(), 0);
}

fn step(keys: u16) -> impl Strategy<Value = Step> {
    let key = 0..keys;
    // Use short and long values, and lengths near the size class boundaries.
    let len = prop_oneof![6 => 0..20usize, 3 => 60..140usize, 1 => 3000..9000usize];
    let expires = prop_oneof![
        2 => Just(None),
        1 => Just(Some(Expiry::Keep)),
        3 => (0..60u64).prop_map(|ms| Some(Expiry::In(ms)))
    ];
    let access = prop_oneof![2 => Just(Access::Write), 1 => Just(Access::Read)];
    let held = proptest::option::of((0..200usize, proptest::option::of(0..60u64)));
    prop_oneof![
        6 => (0..20u64, access).prop_map(|(later, access)| Step::Begin { later, access }),
        4 => key.clone().prop_map(|key| Step::Get { key }),
        8 => (key.clone(), len.clone(), expires)
            .prop_map(|(key, len, expires)| Step::Put { key, len, expires }),
        3 => (key.clone(), len.clone()).prop_map(|(key, len)| Step::Append { key, len }),
        2 => (key.clone(), len).prop_map(|(key, len)| Step::Write { key, len }),
        3 => (key.clone(), proptest::option::of(0..60u64))
            .prop_map(|(key, expires)| Step::SetExpiry { key, expires }),
        3 => key.clone().prop_map(|key| Step::Remove { key }),
        2 => (key.clone(), 0..30u64).prop_map(|(key, ago)| Step::Expire { key, ago }),
        1 => Just(Step::TakeExpired),
        1 => key.clone().prop_map(|key| Step::KeyState { key }),
        1 => (key, held).prop_map(|(key, held)| Step::Install { key, held }),
    ]
}

/// Generates a step on one key or, occasionally, on a whole table.
fn mixed(keys: u16) -> impl Strategy<Value = (u8, Step)> {
    let whole = prop_oneof![
        4 => Just(Step::Save),
        3 => Just(Step::Commit),
        2 => Just(Step::RollBack),
        8 => any::<bool>().prop_map(|is_abandoned| Step::Script { is_abandoned }),
        1 => Just(Step::Clear),
        3 => (1..100usize).prop_map(|budget| Step::Sweep { budget }),
        3 => (1..100usize).prop_map(|budget| Step::Scan { budget }),
    ];
    (0..3u8, prop_oneof![5 => step(keys), 1 => whole])
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn tables_match_the_model(steps in proptest::collection::vec(mixed(12), 1..300), seed: u64) {
        run(&steps, seed);
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 3,
        max_shrink_iters: 50,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// Uses enough keys to split segments. Time advances slowly, so few keys expire.
    #[test]
    fn large_tables_match_the_model(
        mut steps in proptest::collection::vec((Just(0), step(u16::MAX)), 30_000),
        seed: u64,
    ) {
        for (number, (_, step)) in steps.iter_mut().enumerate() {
            match step {
                Step::Begin { later, access } if number % 10 != 0 => {
                    (*later, *access) = (0, Access::Write);
                }
                Step::Put { expires: expires @ Some(Expiry::In(_)), .. } if number % 10 != 0 => {
                    *expires = None;
                }
                Step::Begin { .. } if number % 1000 == 10 => *step = Step::Scan { budget: 100 },
                _ => {}
            }
        }
        run(&steps, seed);
    }
}

#[test]
fn a_small_item_takes_little_memory() {
    let hasher = KeyHasher::new(1);
    let mut tables = Tables::new(hasher);
    let table = TableIndex::default();
    let mut most: f64 = 0.0;
    for n in 0..1_000_000u32 {
        let key = format!("key:{n:012}");
        tables.put(table, hasher.hash(key.as_bytes()), key.as_bytes(), &[b'v'; 64], Expires::Never);
        // All segments split at nearly the same time, so the memory per key varies as the table
        // grows.
        if n >= 100_000 && n % 1000 == 0 {
            most = most.max(tables.bytes() as f64 / f64::from(n + 1));
        }
    }
    assert_eq!(tables.keyspace.len(table), 1_000_000);
    assert!(most <= 126.0, "{most} bytes per key at worst");
    let last = tables.bytes() as f64 / 1e6;
    assert!(last <= 116.0, "{last} bytes per key");
}

#[test]
fn aligned_copy_keeps_its_remaining_ttl() {
    for (expires, moved) in [(Millis(50), Millis(57)), (Millis::LATEST, Millis::LATEST)] {
        let mut overlay = Overlay::new(KeyHasher::new(1));
        let held = HeldValue { value: ValueBuf::string(b"v".to_vec()), expires: Some(expires) };
        let behind = overlay.insert(overlay.tables.key(index(0), b"a"), Millis(3), Some(held));
        let ahead = overlay.insert(overlay.tables.key(index(0), b"b"), Millis(10), None);
        assert_eq!(overlay.align(&[behind, ahead]), Some(Millis(10)));
        assert_eq!(overlay.peek(behind).unwrap().expires(), Some(moved));
        overlay.unalign(&[behind, ahead], Millis(10));
        assert_eq!(overlay.peek(behind).unwrap().expires(), Some(Millis(moved.0 - 7)));
    }
}

/// Fields expire like keys: they are hidden at their expiry time, and logged operations remove them
/// in batches.
#[test]
fn expired_fields_are_hidden_noted_and_removed() {
    let mut tables = Tables::new(KeyHasher::new(7));
    let (table, name) = (index(0), &b"h"[..]);
    let key = KeyRef { table, hash: tables.hasher().hash(name), name };
    tables.begin(Millis(1), Access::Write);
    let edited = tables.edit_hash(key, |hash| {
        hash.set(b"stays", b"");
        hash.set_with_expiry(b"first", b"", Some(Millis(10)));
        for n in 0..FIELDS_EXPIRED_MAX + 5 {
            hash.set_with_expiry(&n.to_le_bytes(), b"", Some(Millis(20)));
        }
    });
    assert_eq!((edited, tables.keyspace.volatile(table)), (Ok(()), 1));

    let noted = [(table, name.to_vec())];
    tables.begin(Millis(9), Access::Read);
    assert!(tables.hash(key).unwrap().get(b"first").is_some() && !tables.expiry.has_expired());
    tables.begin(Millis(10), Access::Read);
    assert!(tables.hash(key).unwrap().get(b"first").is_none());
    assert_eq!(tables.expiry.take_expired(), noted);
    while tables.sweep(table, 0, 1000) != 0 {}
    assert_eq!(tables.expiry.take_expired(), noted);
    assert!(tables.expire(table, name, Millis(10)) && !tables.expire(table, name, Millis(10)));

    tables.begin(Millis(20), Access::Read);
    assert_eq!(tables.hash(key).unwrap().len(), 1);
    let steps = std::iter::from_fn(|| tables.expire(table, name, Millis(20)).then_some(()));
    assert_eq!(steps.count(), 2);
    tables.begin(Millis(20), Access::Write);
    assert_eq!((tables.hash(key).unwrap().len(), tables.keyspace.volatile(table)), (1, 0));

    // The key is removed when its last field expires.
    tables.edit_hash(key, |hash| hash.set_expiry(b"stays", Some(Millis(30)))).unwrap();
    tables.begin(Millis(30), Access::Read);
    assert!(tables.get(table, key.hash, name).is_none());
    tables.begin(Millis(30), Access::Write);
    assert!(tables.get(table, key.hash, name).is_none() && tables.keyspace.len(table) == 0);
}

#[test]
fn watch_requests_the_removal_of_expired_fields_that_are_too_many_to_count() {
    let mut tables = Tables::new(KeyHasher::new(1));
    let (key, now) = (tables.key(index(0), b"h"), Millis(20));
    tables.begin(Millis(1), Access::Write);
    let edited = tables.edit_hash(key, |hash| {
        hash.set(b"stays", b"");
        for n in 0..FIELDS_EXPIRED_MAX + 1 {
            hash.set_with_expiry(&n.to_le_bytes(), b"", Some(Millis(10)));
        }
    });
    edited.unwrap();
    for is_counted in [false, true] {
        tables.begin(now, Access::Read);
        let version = tables.watch(key.table, key.hash, key.name).unwrap();
        assert_eq!(tables.is_unchanged((key.table, key.name), version, now), is_counted);
        assert_eq!(tables.expiry.take_expired().is_empty(), is_counted);
        assert!(tables.expire(key.table, key.name, now));
        assert_eq!(tables.is_unchanged((key.table, key.name), version, now), is_counted);
    }
}

#[test]
fn recorded_expired_keys_are_bounded() {
    let hasher = KeyHasher::new(1);
    let mut tables = Tables::new(hasher);
    let table = TableIndex::default();
    for n in 0..3 * EXPIRED_NOTED_MAX {
        let key = n.to_string();
        let hash = hasher.hash(key.as_bytes());
        tables.put(table, hash, key.as_bytes(), b"", Expires::At(Millis(1)));
    }
    tables.begin(Millis(1), Access::Read);
    let mut rounds = 0;
    while tables.keyspace.len(table) > 0 {
        tables.sweep(table, 0, usize::MAX);
        let noted = tables.expiry.take_expired();
        assert!((1..=EXPIRED_NOTED_MAX).contains(&noted.len()));
        noted.iter().for_each(|(table, key)| assert!(tables.expire(*table, key, Millis(1))));
        rounds += 1;
    }
    assert_eq!(rounds, 3);
}

#[test]
#[should_panic(expected = "a read-only operation must not write")]
fn write_during_a_read_panics() {
    let mut tables = Tables::new(KeyHasher::new(1));
    tables.begin(Millis(0), Access::Read);
    tables.remove(TableIndex::default(), 0, b"key");
}

#[test]
fn tables_can_move_to_another_thread() {
    fn send<T: Send>() {}
    send::<Tables>();
}

/// The golden script runner for tables.
///
/// `at MS` begins a write operation, and `at MS read` begins a read. The other commands are
/// `put K=V.. [expires=MS|keep]`, `get K..`, `append K=V..`, `write K LEN`, `expiry K [MS]`,
/// `remove K..`, `clear`, `expire K MS`, `expired`, `image K`, `install K [V] [expires=MS]`,
/// `sweep`, `keys` and `count`. Every command accepts `table=N`.
struct Runner {
    tables: Tables,
}

fn text(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

fn show(value: &[u8], expires: Option<Millis>) -> String {
    let value = text(value);
    expires.map_or(value.clone(), |moment| format!("{value} until {}", moment.0))
}

fn pos<'a>(args: &mut ArgumentConsumer<'a>) -> Result<&'a str, Box<dyn Error>> {
    Ok(args.next_pos().ok_or("an argument is missing")?)
}

impl goldenscript::Runner for Runner {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &Context,
    ) -> Result<String, Box<dyn Error>> {
        let tables = &mut self.tables;
        let hasher = tables.hasher();
        let hash = |key: &str| hasher.hash(key.as_bytes());
        let mut out = String::new();
        let mut args = command.consume_args();
        let table = index(args.take_key("table").map_or(Ok(0), u8::from_str)?);
        let expires = args.take_key("expires");
        let moment = |text: &str| u64::from_str(text).map(Millis);
        match command.name.as_str() {
            "at" => {
                let now = moment(pos(&mut args)?)?;
                let access = match args.next_pos() {
                    None => Access::Write,
                    Some("read") => Access::Read,
                    Some(other) => return Err(format!("no access {other}").into()),
                };
                tables.begin(now, access);
            }
            "put" => {
                let expires = match expires {
                    None => Expires::Never,
                    Some("keep") => Expires::Keep,
                    Some(text) => Expires::At(moment(text)?),
                };
                while let Some((key, value)) = args.next_key() {
                    tables.put(table, hash(key), key.as_bytes(), value.as_bytes(), expires);
                }
            }
            "get" => {
                while let Some(key) = args.next_pos() {
                    let held = match tables.get(table, hash(key), key.as_bytes()) {
                        Some(item) => show(item.value().content(), item.expires()),
                        None => "absent".into(),
                    };
                    writeln!(out, "{key}: {held}")?;
                }
            }
            "append" => {
                while let Some((key, value)) = args.next_key() {
                    let len = tables.append(table, hash(key), key.as_bytes(), value.as_bytes());
                    writeln!(out, "{key}: {len} bytes")?;
                }
            }
            "write" => {
                let (key, len) = (pos(&mut args)?, pos(&mut args)?.parse()?);
                let value = tables.range_mut(table, hash(key), key.as_bytes(), 0..len);
                writeln!(out, "{key}: {}", text(value))?;
            }
            "expiry" => {
                let key = pos(&mut args)?;
                let expires = args.next_pos().map(moment).transpose()?;
                let found = tables.set_expiry(table, hash(key), key.as_bytes(), expires);
                writeln!(out, "{key}: {}", if found { "set" } else { "absent" })?;
            }
            "remove" => {
                while let Some(key) = args.next_pos() {
                    let found = tables.remove(table, hash(key), key.as_bytes());
                    writeln!(out, "{key}: {}", if found { "removed" } else { "absent" })?;
                }
            }
            "clear" => tables.clear(table),
            "expire" => {
                let (key, now) = (pos(&mut args)?, moment(pos(&mut args)?)?);
                let gone = tables.expire(table, key.as_bytes(), now);
                writeln!(out, "{key}: {}", if gone { "expired" } else { "not expired" })?;
            }
            "expired" => {
                for (table, key) in tables.expiry.take_expired() {
                    writeln!(out, "table {table}: {}", text(&key))?;
                }
            }
            "image" => {
                let key = pos(&mut args)?;
                let held = match tables.key_state(table, key.as_bytes()).held {
                    Some(held) => show(held.value.borrow().content(), held.expires),
                    None => "absent".into(),
                };
                writeln!(out, "{key}: {held}")?;
            }
            "install" => {
                let key = pos(&mut args)?.as_bytes().to_vec();
                let expires = expires.map(moment).transpose()?;
                let value = args.next_pos();
                let held = value.map(|value| HeldValue { value: ValueBuf::string(value), expires });
                tables.install(KeyState { table, key, held, events: Vec::new() });
            }
            "sweep" => {
                let cursor = tables.sweep(table, 0, usize::MAX);
                assert_eq!(cursor, 0);
            }
            "keys" => {
                let mut keys = Vec::new();
                tables.scan(table, 0, usize::MAX, &mut |item| keys.push(text(item.key())));
                keys.sort_unstable();
                writeln!(out, "{}", keys.join(" "))?;
            }
            "count" => {
                let (len, volatile) = (tables.keyspace.len(table), tables.keyspace.volatile(table));
                writeln!(out, "{len} items, {volatile} volatile")?;
            }
            name => return Err(format!("unknown command {name}").into()),
        }
        args.reject_next()?;
        Ok(out)
    }
}

#[test]
fn scripts() {
    for script in ["values", "expiry", "key_snapshots"] {
        let mut runner = Runner { tables: Tables::new(KeyHasher::new(1)) };
        goldenscript::run(&mut runner, format!("tests/golden/table/{script}")).unwrap();
    }
}

#[test]
fn entry_keeps_a_large_value_once_however_often_it_is_replaced() {
    let mut tables = Tables::new(KeyHasher::new(1));
    let (KeyRef { table, hash, name }, value) = (tables.key(index(0), b"key"), vec![7; 100_000]);
    tables.put(table, hash, name, &value, Expires::Never);
    tables.set_tentative(true);
    for round in 0..40 {
        // The later rounds are scripts.
        if round >= 20 {
            tables.undo.nested_savepoint();
        }
        tables.range_mut(table, hash, name, 0..value.len()).fill(round);
        tables.set_expiry(table, hash, name, Some(Millis(9)));
        tables.remove(table, hash, name);
        tables.put(table, hash, name, &value, Expires::Never);
        tables.release_nested();
    }
    assert!(tables.undo.bytes() < 2 * value.len(), "{} bytes", tables.undo.bytes());
    tables.roll_back(Savepoint::default());
    let item = tables.get(table, hash, name).unwrap();
    assert_eq!((item.value().content(), item.expires()), (&value[..], None));
}

#[test]
fn clone_counts_in_full_once_its_original_is_deleted() {
    for is_script in [false, true] {
        let mut tables = Tables::new(KeyHasher::new(1));
        let key = tables.key(index(0), b"set");
        let add = |tables: &mut Tables, member: usize| {
            tables.edit_set(key, |set| set.insert(format!("member:{member}").as_bytes())).unwrap();
        };
        (0..20_000).for_each(|member| add(&mut tables, member));
        tables.set_tentative(true);
        add(&mut tables, 20_000);
        assert!(tables.undo.bytes() < 10_000);
        if is_script {
            tables.undo.nested_savepoint();
        }
        tables.remove(key.table, key.hash, key.name);
        tables.release_nested();
        assert!(tables.undo.bytes() > 200_000);
        tables.roll_back(Savepoint::default());
        assert_eq!(tables.set(key).unwrap().len(), 20_000);
    }
}

/// An edit of up to 8 members saves them one by one. A larger edit continues with a clone.
#[test]
fn edits_of_large_collections_are_undone_whatever_their_size() {
    let mut tables = Tables::new(KeyHasher::new(1));
    let [hash, set, scored] =
        [&b"hash"[..], b"set", b"scored"].map(|key| tables.key(index(0), key));
    // Overwrites, adds and removes members. The first one changes twice.
    let edit = |tables: &mut Tables, members: std::ops::Range<usize>, version: u8| {
        let names = members.clone().chain([members.start]).map(|at| (at, format!("member:{at}")));
        let names =
            || names.clone().map(|(at, name)| (at % 3 == usize::from(version), name.into_bytes()));
        let expires = (version == 1).then_some(Millis(u64::MAX >> 20));
        let edited = tables.edit_hash(hash, |hash| {
            names().for_each(|(removes, name)| match removes {
                true => _ = hash.remove(&name),
                false => _ = hash.set_with_expiry(&name, &[version; 9], expires),
            })
        });
        edited.unwrap();
        let edited = tables.edit_set(set, |set| {
            names().for_each(|(removes, name)| match removes {
                true => _ = set.remove(&name),
                false => _ = set.insert(&name),
            })
        });
        edited.unwrap();
        let edited = tables.edit_sorted_set(scored, |set| {
            names().for_each(|(removes, name)| match removes {
                true => _ = set.remove(&name),
                false => _ = set.insert(&name, version.into()),
            })
        });
        edited.unwrap();
    };
    let contents = |tables: &mut Tables| {
        let mut all = Vec::new();
        for name in (0..2_000).map(|at| format!("member:{at}").into_bytes()) {
            let field = tables.hash(hash).unwrap().get_with_expiry(&name);
            let field = field.map(|(value, expires)| (value.to_vec(), expires));
            let score = tables.sorted_set(scored).unwrap().score(&name);
            all.push((field, tables.set(set).unwrap().contains(&name), score));
        }
        all
    };
    edit(&mut tables, 0..2_000, 0);
    let original = contents(&mut tables);
    tables.set_tentative(true);
    for count in [1, 3, 8, 9, 500] {
        let start = tables.undo.savepoint();
        edit(&mut tables, 0..count, 1);
        let (middle, edited) = (tables.undo.savepoint(), contents(&mut tables));
        assert_ne!(edited, original);
        edit(&mut tables, 0..count + 1, 2);
        tables.roll_back(middle);
        assert!(contents(&mut tables) == edited, "{count} members");
        tables.roll_back(start);
        assert!(contents(&mut tables) == original, "{count} members");
    }
}

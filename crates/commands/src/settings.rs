//! The settings that `CONFIG GET` and `CONFIG SET` access.
//!
//! A setting normally takes the first of these values that exists:
//!
//! 1. Its *override*, which `CONFIG SET` stores for the whole cluster and `CONFIG RESET` removes.
//!    The overrides are replicated and persisted together with the ACL users
//!    (`quorate_acl::users`).
//! 2. Its *configured* value, which a node derives from its own configuration ([`Settings::init`]).
//! 3. Its default in the table `SETTINGS`.
//!
//! No setting is accepted and ignored. A Redis setting that has no effect in Quorate is either
//! rejected or `Fixed`. A `Fixed` setting accepts only its current value, which is never stored.

use super::error::{CommandError, CommandResult, clip};
use super::unsupported::{self, DURABILITY, NO_RDB, NO_REPLICAS};
use SettingKind::{
    Bytes, Choice, Events, Fixed, Immutable, Memory, Number, OutputLimits, Percentiles, Saves,
    Switch, Text, UpTo,
};
use quorate_base::eviction::EvictionPolicy;
use quorate_base::ids::TableIndex;
use quorate_base::size::{Size, request_bytes_for};
use quorate_store::collection::Thresholds;
use quorate_store::events::EventClasses;
use quorate_store::glob;
use quorate_store::number::parse_int;
use std::collections::BTreeMap;

/// The type and allowed values of a setting.
#[derive(Clone, Copy, Debug)]
enum SettingKind {
    /// An integer in this inclusive range.
    Number(i64, i64),
    /// A number of bytes in this inclusive range, with an optional unit.
    Bytes(i64, i64),
    /// A memory limit: a number of bytes with an optional unit, or a percentage.
    Memory,
    /// `yes` or `no`.
    Switch,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// Redis's RDB save points, as pairs of numbers.
    Saves,
    /// Output buffer limits: one or more groups of a client class, a hard limit, a soft limit and
    /// seconds.
    OutputLimits,
    /// Keyspace event classes, one letter each.
    Events,
    /// Numbers from 0 to 100, separated by spaces.
    Percentiles,
    /// Any text.
    Text,
    /// A value of the given kind, with a maximum lower than Redis's. The value is first checked
    /// against Redis's range, so that errors match Redis's.
    UpTo(&'static SettingKind, i64),
    /// A setting that accepts only its current value. Any other valid value of the given kind is
    /// rejected with this reason.
    Fixed(&'static str, &'static SettingKind),
    /// A setting that `CONFIG SET` always rejects, even with its current value.
    Immutable,
}

const INT: i64 = i32::MAX as i64;
const ADAPTIVE: &str = "eviction tunes itself: set only maxmemory and maxmemory-policy";
const NO_HZ: &str = "background tasks have fixed timers: leave this setting unchanged";
const LAZY_FREE: &str = "large values are always freed in the background: use yes";

/// The values of `maxmemory-policy.N`: `default`, which follows `maxmemory-policy`, and then
/// Redis's eviction policies.
const TABLE_POLICIES: &[&str] = &[
    "default",
    "volatile-lru",
    "volatile-lfu",
    "volatile-random",
    "volatile-ttl",
    "volatile-lrm",
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-random",
    "allkeys-lrm",
    "noeviction",
];

/// Builds the table of settings from the given rows, followed by the rows of each client table.
macro_rules! settings {
    ($($row:expr),* $(,)?) => {
        settings!(@tables [$($row),*] 0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15)
    };
    (@tables [$($row:expr),*] $($table:literal)*) => {
        &[
            $($row,)*
            $((concat!("maxmemory.", $table), "0", Memory),)*
            $((concat!("maxmemory-policy.", $table), "default", Choice(TABLE_POLICIES)),)*
        ]
    };
}

/// The name, default value and kind of each setting.
const SETTINGS: &[(&str, &str, SettingKind)] = settings![
    (
        "acl-pubsub-default",
        "resetchannels",
        Fixed(
            "grant users the allchannels rule instead",
            &Choice(&["allchannels", "resetchannels"]),
        ),
    ),
    ("acllog-max-len", "128", UpTo(&Number(0, i64::MAX), 10_000)),
    ("activedefrag", "yes", Fixed(unsupported::DEFRAG, &Switch)),
    ("activerehashing", "yes", Fixed("tables always grow incrementally: use yes", &Switch)),
    ("appendfsync", "everysec", Fixed(DURABILITY, &Choice(&["everysec", "always", "no"]))),
    ("appendonly", "no", Fixed(DURABILITY, &Switch)),
    ("bind", "", Immutable),
    ("busy-reply-threshold", "5000", Number(0, i64::MAX)),
    (
        "client-output-buffer-limit",
        "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60",
        OutputLimits,
    ),
    ("client-query-buffer-limit", "1073741824", UpTo(&Bytes(1 << 20, i64::MAX), 1 << 30)),
    ("cluster-enabled", "no", Immutable),
    ("databases", "16", Immutable),
    ("dbfilename", "dump.rdb", Fixed(NO_RDB, &Text)),
    ("dir", "", Fixed("set `data` in cluster.yaml, and restart", &Text)),
    ("dynamic-hz", "yes", Fixed(NO_HZ, &Switch)),
    ("hash-max-listpack-entries", "512", Number(0, i64::MAX)),
    ("hash-max-listpack-value", "64", Bytes(0, i64::MAX)),
    ("hash-max-ziplist-entries", "512", Number(0, i64::MAX)),
    ("hash-max-ziplist-value", "64", Bytes(0, i64::MAX)),
    (
        "hll-sparse-max-bytes",
        "3000",
        Fixed("all replicas must use one limit: use 3000", &Bytes(0, i64::MAX)),
    ),
    ("hz", "10", Fixed(NO_HZ, &Number(0, INT))),
    ("io-threads", "1", Immutable),
    ("latency-monitor-threshold", "0", Number(0, i64::MAX)),
    ("latency-tracking", "yes", Switch),
    ("latency-tracking-info-percentiles", "50 99 99.9", Percentiles),
    ("lazyfree-lazy-eviction", "yes", Fixed(LAZY_FREE, &Switch)),
    ("lazyfree-lazy-expire", "yes", Fixed(LAZY_FREE, &Switch)),
    ("lazyfree-lazy-server-del", "yes", Fixed(LAZY_FREE, &Switch)),
    ("lazyfree-lazy-user-del", "yes", Fixed(LAZY_FREE, &Switch)),
    ("lazyfree-lazy-user-flush", "yes", Fixed(LAZY_FREE, &Switch)),
    ("lfu-decay-time", "1", Fixed(ADAPTIVE, &Number(0, INT))),
    ("lfu-log-factor", "10", Fixed(ADAPTIVE, &Number(0, INT))),
    ("list-compress-depth", "0", Fixed("lists are never compressed: use 0", &Number(0, INT))),
    ("list-max-listpack-size", "-2", Number(i32::MIN as i64, INT)),
    ("list-max-ziplist-size", "-2", Number(i32::MIN as i64, INT)),
    (
        "loglevel",
        "notice",
        Fixed(
            "set `log.level` in cluster.yaml, and send SIGHUP; or restart with --log-level",
            &Choice(&["debug", "verbose", "notice", "warning", "nothing"]),
        ),
    ),
    ("lua-time-limit", "5000", Number(0, i64::MAX)),
    ("masterauth", "", Fixed(NO_REPLICAS, &Text)),
    ("maxclients", "10000", UpTo(&Number(1, u32::MAX as i64), 1_000_000)),
    ("maxmemory", "0", Memory),
    ("maxmemory-clients", "0", Memory),
    ("maxmemory-policy", "noeviction", Choice(TABLE_POLICIES.split_at(1).1)),
    ("maxmemory-samples", "5", Fixed(ADAPTIVE, &Number(1, INT))),
    ("min-replicas-to-write", "0", Fixed(NO_REPLICAS, &Number(0, INT))),
    ("notify-keyspace-events", "", Events),
    ("port", "0", Immutable),
    ("proto-max-bulk-len", "536870912", UpTo(&Bytes(1 << 20, i64::MAX), 512 << 20)),
    (COMPARE_RATE, "2097152", Bytes(0, 40 << 20)),
    ("repl-backlog-size", "1048576", Fixed(NO_REPLICAS, &Bytes(1, i64::MAX))),
    ("replica-read-only", "yes", Fixed(NO_REPLICAS, &Switch)),
    ("replicaof", "", Immutable),
    (REQUIREPASS, "", Text),
    ("save", "", Fixed(NO_RDB, &Saves)),
    ("set-max-intset-entries", "512", Number(0, i64::MAX)),
    ("slowlog-log-slower-than", "10000", Number(-1, i64::MAX)),
    ("slowlog-max-len", "128", UpTo(&Number(0, i64::MAX), SLOW_LEN_MAX)),
    ("stop-writes-on-bgsave-error", "no", Fixed(NO_RDB, &Switch)),
    ("stream-node-max-bytes", "4096", Bytes(0, i64::MAX)),
    ("stream-node-max-entries", "100", Number(0, i64::MAX)),
    (
        "tcp-keepalive",
        "0",
        Fixed(
            "TCP keepalive is not supported: use `timeout` to close idle clients",
            &Number(0, INT),
        ),
    ),
    ("timeout", "0", Number(0, INT)),
    ("tracking-table-max-keys", "1000000", Number(0, i64::MAX)),
    ("unixsocket", "", Immutable),
    ("zset-max-listpack-entries", "128", Number(0, i64::MAX)),
    ("zset-max-listpack-value", "64", Bytes(0, i64::MAX)),
    ("zset-max-ziplist-entries", "128", Number(0, i64::MAX)),
    ("zset-max-ziplist-value", "64", Bytes(0, i64::MAX)),
];

/// The setting that changes the password of the user `default`. Its value is not stored here, so
/// `CONFIG GET` never reveals it.
const REQUIREPASS: &str = "requirepass";

/// The setting that limits the continuous comparison of replicas, in bytes per second and worker
/// thread.
pub const COMPARE_RATE: &str = "quorate-compare-rate";

/// Pairs of a setting's legacy name and current name. Both names refer to the same value.
const ALIASES: &[(&str, &str)] = &[
    ("hash-max-ziplist-entries", "hash-max-listpack-entries"),
    ("hash-max-ziplist-value", "hash-max-listpack-value"),
    ("list-max-ziplist-size", "list-max-listpack-size"),
    ("lua-time-limit", "busy-reply-threshold"),
    ("zset-max-ziplist-entries", "zset-max-listpack-entries"),
    ("zset-max-ziplist-value", "zset-max-listpack-value"),
];

/// Returns the canonical name under which a setting's value is stored.
fn canonical_name(name: &'static str) -> &'static str {
    ALIASES.iter().find(|(old, _)| *old == name).map_or(name, |(_, present)| present)
}

/// Returns whether a row of `SETTINGS` can have an override.
fn can_override((name, _, kind): &(&str, &str, SettingKind)) -> bool {
    !matches!(kind, Fixed(..) | Immutable) && *name != REQUIREPASS
}

/// The change that one `CONFIG SET` or `CONFIG RESET` makes to the cluster, atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SettingsChange {
    /// The new overrides, by canonical name. `None` removes the setting's override.
    pub overrides: Vec<(&'static str, Option<String>)>,
    /// The new password of the user `default`. An empty password means that none is required.
    pub password: Option<String>,
}

impl SettingsChange {
    /// Returns the change for the pairs that [`Settings::validate`] has approved. It omits fixed
    /// settings, because they already have the requested value.
    pub(crate) fn set(approved: Vec<(&'static str, String)>) -> SettingsChange {
        let mut change = SettingsChange::default();
        for (name, value) in approved {
            if name == REQUIREPASS {
                change.password = Some(value);
            } else if SETTINGS.iter().any(|row| row.0 == name && can_override(row)) {
                change.overrides.push((canonical_name(name), Some(value)));
            }
        }
        change
    }

    /// Returns the change that removes the overrides of all settings that match a name or pattern.
    ///
    /// # Errors
    /// Returns the error reply if a name is unknown, or is `requirepass`.
    pub(crate) fn reset(patterns: &[&[u8]]) -> CommandResult<SettingsChange> {
        let matches = |pattern: &[u8], name: &str| glob::matches(pattern, name.as_bytes(), true);
        for name in patterns.iter().filter(|pattern| !is_pattern(pattern)) {
            if matches(name, REQUIREPASS) {
                return Err(
                    "ERR requirepass changes the user 'default': run ACL LOAD to return to \
                            the configured users"
                        .into(),
                );
            }
            if !SETTINGS.iter().any(|row| matches(name, row.0)) {
                let begin = b"ERR Unknown option for CONFIG RESET - '";
                return Err([begin.as_slice(), clip(name, usize::MAX), b"'"].concat().into());
            }
        }
        let rows = SETTINGS.iter().filter(|row| patterns.iter().any(|one| matches(one, row.0)));
        let overrides = rows.map(|row| (canonical_name(row.0), None)).collect();
        Ok(SettingsChange { overrides, password: None })
    }
}

/// The reason why a setting cannot take a value.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidSetting(String);

impl From<&str> for InvalidSetting {
    fn from(reason: &str) -> InvalidSetting {
        InvalidSetting(reason.into())
    }
}

impl std::fmt::Display for InvalidSetting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// The upper bound for `slowlog-max-len`, which limits the slow log's memory use.
const SLOW_LEN_MAX: i64 = 100_000;

/// A node's settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The values from the node's configuration, which replace the defaults.
    configured: BTreeMap<&'static str, String>,
    /// The values from `CONFIG SET`, which replace the configured ones.
    overrides: BTreeMap<&'static str, String>,
    /// The values that follow from other settings. See [`Settings::resolve`].
    resolved: BTreeMap<&'static str, String>,
    /// The bytes to which a percentage in `maxmemory` refers.
    available_memory: u64,
    /// The number of clients that the operating system's limits allow, if known. `CONFIG SET`
    /// rejects a higher `maxclients`.
    clients_max: Option<i64>,
    /// The names of the eviction policies of eventual tables, which `CONFIG SET` cannot change.
    fixed_policies: Vec<String>,
}

impl Settings {
    /// Returns a setting's value as `CONFIG GET` shows it, or `None` for an unknown name.
    pub fn get(&self, name: &str) -> Option<&str> {
        let (name, value, _) = SETTINGS.iter().find(|(row, ..)| *row == name)?;
        Some(self.value(name, value))
    }

    /// Returns a setting's current value, or its default `first` if it has not been changed.
    fn value(&self, name: &'static str, first: &'static str) -> &str {
        let name = canonical_name(name);
        let layers = [&self.resolved, &self.overrides, &self.configured];
        layers.iter().find_map(|values| values.get(name)).map_or(first, String::as_str)
    }

    /// Converts the percentages in the memory limits to bytes. `maxmemory` is relative to the
    /// available memory. It is converted first, because the other limits are relative to
    /// `maxmemory`.
    ///
    /// Also enlarges `client-query-buffer-limit` to fit a `proto-max-bulk-len` that was raised at
    /// run time, and forces `noeviction` on eventual tables.
    fn resolve(&mut self) {
        const BUFFER: &str = "client-query-buffer-limit";
        const VALUE: &str = "proto-max-bulk-len";
        self.resolved.clear();
        // An override may date from before its table became eventual.
        for (name, ..) in
            SETTINGS.iter().filter(|row| self.fixed_policies.iter().any(|one| one == row.0))
        {
            self.resolved.insert(name, EvictionPolicy::NoEviction.name().to_owned());
        }
        let configured = self.configured.get(VALUE).and_then(|bytes| bytes.parse().ok());
        let is_raised = configured.is_some_and(|configured| self.size(VALUE) > configured);
        if is_raised && !self.overrides.contains_key(BUFFER) {
            let bytes = self.size(BUFFER).max(request_bytes_for(self.size(VALUE)));
            self.resolved.insert(BUFFER, bytes.to_string());
        }
        for (name, default, _) in SETTINGS.iter().filter(|row| matches!(row.2, Memory)) {
            if let Some(share @ Size::Percent(_)) = Size::parse(self.value(name, default)) {
                let total = match *name {
                    "maxmemory" => self.available_memory,
                    _ => self.size("maxmemory") as u64,
                };
                self.resolved.insert(name, share.bytes(total).to_string());
            }
        }
    }

    /// Sets the bytes to which a percentage in `maxmemory` refers.
    pub fn set_available_memory(&mut self, bytes: u64) {
        self.available_memory = bytes;
        self.resolve();
    }

    /// Returns the name, the override and the configured value of each overridden setting.
    pub fn overrides(&self) -> impl Iterator<Item = [&str; 3]> {
        SETTINGS.iter().filter_map(|(name, default, _)| {
            let configured = self.configured.get(name).map_or(*default, String::as_str);
            Some([*name, self.overrides.get(name)?.as_str(), configured])
        })
    }

    /// Returns the size limits for the compact encodings of collections.
    pub fn collections(&self) -> Thresholds {
        Thresholds {
            hash_entries: self.size("hash-max-listpack-entries"),
            hash_value: self.size("hash-max-listpack-value"),
            list_size: self.number("list-max-listpack-size"),
            set_integers: self.size("set-max-intset-entries"),
            sorted_set_entries: self.size("zset-max-listpack-entries"),
            sorted_set_value: self.size("zset-max-listpack-value"),
            stream_block_bytes: self.size("stream-node-max-bytes"),
            stream_block_entries: self.size("stream-node-max-entries"),
        }
    }

    /// Returns a table's memory budget in bytes, or 0 if it has none, and its eviction policy.
    pub fn table_memory(&self, table: TableIndex) -> (usize, EvictionPolicy) {
        let policy = |name: &str| EvictionPolicy::named(self.get(name)?);
        let own = policy(&format!("maxmemory-policy.{table}"));
        let bytes = self.size(&format!("maxmemory.{table}"));
        (bytes, own.or_else(|| policy("maxmemory-policy")).unwrap_or_default())
    }

    /// Returns whether the durations of commands are recorded in histograms.
    pub fn tracks_latency(&self) -> bool {
        self.get("latency-tracking") == Some("yes")
    }

    /// Returns the percentiles that `INFO latencystats` reports.
    pub(crate) fn percentiles(&self) -> Vec<f64> {
        let percents = self.get("latency-tracking-info-percentiles").unwrap_or_default();
        percents.split(' ').filter_map(|percent| percent.parse().ok()).collect()
    }

    /// Returns the classes of keyspace events that are published.
    pub fn events(&self) -> EventClasses {
        let classes = self.get("notify-keyspace-events").unwrap_or_default();
        EventClasses::read(classes.as_bytes()).unwrap_or_default()
    }

    /// Returns the output buffer limits for subscribers: the hard limit in bytes, the soft limit in
    /// bytes, and the seconds for which the soft limit may be exceeded.
    pub fn pubsub_output_limits(&self) -> [usize; 3] {
        let limits = self.get("client-output-buffer-limit").unwrap_or_default();
        let args = limits.split(' ').skip_while(|arg| *arg != "pubsub").skip(1);
        let mut numbers = args.map(|arg| arg.parse().unwrap_or(0));
        std::array::from_fn(|_| numbers.next().unwrap_or(0))
    }

    /// Returns a setting's value as an integer, or 0 if it is not an integer.
    pub fn number(&self, name: &str) -> i64 {
        self.get(name).and_then(|value| parse_int(value.as_bytes())).unwrap_or(0)
    }

    /// Returns a setting's value as a size or count, or 0 if it is not a non-negative integer.
    pub fn size(&self, name: &str) -> usize {
        usize::try_from(self.number(name)).unwrap_or(0)
    }

    /// Returns the names and values of the settings that match any of the patterns.
    pub(crate) fn matching<'p>(
        &self,
        patterns: impl Iterator<Item = &'p [u8]> + Clone,
    ) -> Vec<(&'p [u8], &str)> {
        let row = |(name, value, _): &'static (&'static str, &str, SettingKind)| {
            // Redis echoes a name in the client's letter case, unless a glob pattern matched it.
            let requested = patterns.clone().find(|pattern| {
                !is_pattern(pattern) && pattern.eq_ignore_ascii_case(name.as_bytes())
            });
            let matches = |pattern: &[u8]| {
                is_pattern(pattern) && glob::matches(pattern, name.as_bytes(), true)
            };
            let requested = match patterns.clone().any(matches) {
                true => Some(name.as_bytes()),
                false => requested,
            };
            Some((requested?, self.value(name, value)))
        };
        SETTINGS.iter().filter_map(row).collect()
    }

    /// Initialises a setting from the node's configuration, even if clients cannot change it.
    pub fn init(&mut self, name: &str, value: String) {
        let row = SETTINGS.iter().find(|(row, ..)| *row == name);
        assert!(row.is_some(), "{name} is a setting");
        if let Some((name, ..)) = row {
            self.configured.insert(canonical_name(name), value);
        }
        self.resolve();
    }

    /// Fixes the eviction policy of an eventual table at `noeviction`.
    pub fn forbid_eviction(&mut self, table: TableIndex) {
        let name = format!("maxmemory-policy.{table}");
        self.fixed_policies.push(name.clone());
        self.init(&name, EvictionPolicy::NoEviction.name().to_owned());
    }

    /// Sets the highest `maxclients` value that `CONFIG SET` accepts.
    pub fn limit_clients(&mut self, most: usize) {
        self.clients_max = i64::try_from(most).ok();
    }

    /// Applies an override that the cluster has stored. A `maxclients` that is too high for this
    /// node is lowered to the node's limit.
    ///
    /// # Errors
    /// Returns the reason if this version cannot apply the override, which another version may have
    /// stored. The setting is then unchanged.
    pub fn apply(&mut self, name: &str, value: &str) -> Result<(), InvalidSetting> {
        let checked = self.check(name, value).ok_or("this version cannot change the setting")?;
        self.overrides.extend([checked?]);
        self.resolve();
        Ok(())
    }

    /// Validates a value for this node. Returns the setting's canonical name and the normalised
    /// value, or `None` if `CONFIG SET` cannot change a setting of this name.
    pub fn check(
        &self,
        name: &str,
        value: &str,
    ) -> Option<Result<(&'static str, String), InvalidSetting>> {
        let (name, default, kind) =
            SETTINGS.iter().find(|row| row.0 == name && can_override(row))?;
        Some(validate(*kind, value.as_bytes(), self.value(name, default)).map(|value| {
            let most = self.exceeded_clients_max(name, &value);
            (canonical_name(name), most.map_or(value, |most| most.to_string()))
        }))
    }

    /// Returns the node's limit on clients, if the setting is `maxclients` and `value` exceeds it.
    fn exceeded_clients_max(&self, name: &str, value: &str) -> Option<i64> {
        let exceeds = |most: &i64| parse_int(value.as_bytes()).is_some_and(|number| number > *most);
        self.clients_max.filter(|most| name == "maxclients" && exceeds(most))
    }

    /// Validates the name-value pairs of a `CONFIG SET`, and returns them in normalised form.
    ///
    /// # Errors
    /// Returns the error reply, in Redis's wording, if any pair is rejected.
    pub fn validate(&self, pairs: &[(&[u8], &[u8])]) -> CommandResult<Vec<(&'static str, String)>> {
        let refused = |row: &str, reason: &str| {
            CommandError::from(format!(
                "ERR CONFIG SET failed (possibly related to argument '{row}') - {reason}"
            ))
        };
        let mut rows: Vec<&(&'static str, &str, SettingKind)> = Vec::new();
        for (name, _) in pairs {
            let is =
                |(row, ..): &&(&str, &str, SettingKind)| row.as_bytes().eq_ignore_ascii_case(name);
            let Some(row) = SETTINGS.iter().find(is) else {
                if let Some(advice) = unsupported::setting(name) {
                    return Err(refused(&text(name), &format!("not supported: {advice}")));
                }
                let begin = b"ERR Unknown option or number of arguments for CONFIG SET - '";
                return Err([begin.as_slice(), clip(name, usize::MAX), b"'"].concat().into());
            };
            if matches!(row.2, Immutable) {
                let advice = unsupported::setting(name).unwrap_or(unsupported::IN_FILE);
                return Err(refused(&text(name), &format!("can't set immutable config: {advice}")));
            }
            if rows.iter().any(|earlier| earlier.0 == row.0) {
                return Err(refused(&text(name), "duplicate parameter"));
            }
            rows.push(row);
        }
        // Check the values only after all names have been validated.
        let validated = rows.iter().zip(pairs).map(|((row, _, kind), (_, value))| {
            let kind = match self.fixed_policies.iter().any(|name| name == row) {
                true => &Fixed(
                    "eventual tables cannot evict: use a strong table",
                    &Choice(TABLE_POLICIES),
                ),
                false => kind,
            };
            let value = validate(*kind, value, self.get(row).unwrap_or_default());
            let value = value.and_then(|value| match self.exceeded_clients_max(row, &value) {
                // This is Redis's wording.
                Some(most) => Err(InvalidSetting(format!(
                    "The operating system is not able to handle the specified number of clients, \
                     try with {most}"
                ))),
                None => Ok(value),
            });
            value.map(|value| (*row, value)).map_err(|reason| refused(row, &reason.0))
        });
        validated.collect()
    }
}

/// Applies changes to the current `client-output-buffer-limit` value `now`, and returns the new
/// value.
///
/// Only the `pubsub` class can change. Normal clients are limited by `maxmemory-clients`, and
/// there are no Redis-style replicas.
fn update_output_limits(value: &[u8], now: &str) -> Result<String, InvalidSetting> {
    let args: Vec<&[u8]> =
        value.split(|byte| *byte == b' ').filter(|arg| !arg.is_empty()).collect();
    let mut limits: Vec<String> = now.split(' ').map(str::to_owned).collect();
    let (groups, rest) = args.as_chunks::<4>();
    if groups.is_empty() || !rest.is_empty() {
        return Err("Wrong number of arguments in buffer limit configuration.".into());
    }
    for [class, hard, soft, seconds] in groups {
        let class = match class.to_ascii_lowercase().as_slice() {
            b"normal" => "normal",
            b"slave" | b"replica" => "slave",
            b"pubsub" => "pubsub",
            _ => "",
        };
        let Some(at) = limits.iter().position(|arg| arg == class) else {
            return Err("Invalid client class specified in buffer limit configuration.".into());
        };
        let wrong = || "Error in hard, soft or soft_seconds setting in buffer limit configuration.";
        let numbers = [bytes(hard), bytes(soft), parse_int(seconds)];
        for (place, number) in (at + 1..).zip(numbers) {
            let number = number.filter(|number| *number >= 0).ok_or_else(wrong)?.to_string();
            if class != "pubsub" && limits[place] != number {
                return Err(InvalidSetting(format!(
                    "the limit for {class} clients cannot change: set `maxmemory-clients` instead"
                )));
            }
            limits[place] = number;
        }
    }
    Ok(limits.join(" "))
}

/// The maximum number of percentiles per command in `INFO latencystats`.
const PERCENTILES_MAX: usize = 32;

/// Validates a list of percentiles, and returns it with at most six decimals each.
fn percentiles(value: &str) -> Result<String, InvalidSetting> {
    const NAME: &str = "latency-tracking-info-percentiles";
    if value.split_whitespace().count() > PERCENTILES_MAX {
        return Err(InvalidSetting(format!("{NAME} takes at most {PERCENTILES_MAX} percentiles")));
    }
    let percent = |arg: &str| match arg.parse::<f64>() {
        Ok(percent @ 0.0..=100.0) => Ok(((percent.abs() * 1e6).round() / 1e6).to_string()),
        Ok(_) => Err(InvalidSetting(format!("{NAME} parameters should sit between [0.0,100.0]"))),
        Err(_) => Err(InvalidSetting(format!("Invalid {NAME} parameters"))),
    };
    Ok(value.split_whitespace().map(percent).collect::<Result<Vec<_>, _>>()?.join(" "))
}

fn is_pattern(name: &[u8]) -> bool {
    name.iter().any(|byte| matches!(byte, b'[' | b'*' | b'?'))
}

fn validate(kind: SettingKind, value: &[u8], now: &str) -> Result<String, InvalidSetting> {
    let within = |number: i64, min: i64, max: i64| match (min..=max).contains(&number) {
        true => Ok(number.to_string()),
        false => Err(InvalidSetting(format!("argument must be between {min} and {max} inclusive"))),
    };
    match kind {
        Number(min, max) => match parse_int(value) {
            Some(number) => within(number, min, max),
            None => Err("argument couldn't be parsed into an integer".into()),
        },
        Bytes(min, max) => match bytes(value) {
            Some(number) => within(number, min, max),
            None => Err("argument must be a memory value".into()),
        },
        Memory => match Size::parse(&text(value)) {
            Some(share @ Size::Percent(_)) => Ok(share.to_string()),
            _ => validate(Bytes(0, i64::MAX), value, now),
        },
        Switch => match value.to_ascii_lowercase().as_slice() {
            b"yes" => Ok("yes".into()),
            b"no" => Ok("no".into()),
            _ => Err("argument must be 'yes' or 'no'".into()),
        },
        Choice(argv) => {
            let is = |arg: &&&str| arg.as_bytes().eq_ignore_ascii_case(value);
            let found = argv.iter().find(is).map(|arg| (*arg).to_owned());
            let text = || format!("argument(s) must be one of the following: {}", argv.join(", "));
            found.ok_or_else(text).map_err(InvalidSetting)
        }
        Saves => {
            let pairs = value.split(|byte| *byte == b' ').map(parse_int).collect::<Vec<_>>();
            let right = value.is_empty()
                || pairs.len().is_multiple_of(2)
                    && pairs.iter().all(|number| number.is_some_and(|number| number >= 0));
            match right {
                true => Ok(text(value)),
                false => Err("Invalid save parameters".into()),
            }
        }
        OutputLimits => update_output_limits(value, now),
        Percentiles => percentiles(&text(value)),
        Events => match EventClasses::read(value) {
            Some(classes) => Ok(classes.to_string()),
            None => Err("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.".into()),
        },
        Text => {
            String::from_utf8(value.to_vec()).map_err(|_| "argument must be valid UTF-8".into())
        }
        UpTo(kind, most) => {
            let value = validate(*kind, value, now)?;
            match (kind, parse_int(value.as_bytes())) {
                (Number(min, _) | Bytes(min, _), Some(number)) if number > most => {
                    within(number, *min, most)
                }
                _ => Ok(value),
            }
        }
        Fixed(reason, kind) => match validate(*kind, value, now)? {
            value if value == now => Ok(value),
            _ => Err(reason.into()),
        },
        Immutable => Err("can't set immutable config".into()),
    }
}

fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value).into_owned()
}

/// Parses a byte count with an optional unit. As in Redis, `1kb` is 1024 and `1k` is 1000.
fn bytes(value: &[u8]) -> Option<i64> {
    match Size::parse(str::from_utf8(value).ok()?)? {
        Size::Bytes(bytes) => i64::try_from(bytes).ok(),
        Size::Percent(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_limit_follows_a_raised_value_limit_until_it_is_set() {
        const BUFFER: &str = "client-query-buffer-limit";
        let mut settings = Settings::default();
        settings.init("proto-max-bulk-len", (8 << 20).to_string());
        settings.init(BUFFER, (9 << 20).to_string());
        settings.apply("proto-max-bulk-len", "20mb").unwrap();
        assert_eq!(settings.size(BUFFER), 21 << 20);
        settings.apply(BUFFER, "9mb").unwrap();
        assert_eq!(settings.size(BUFFER), 9 << 20);
    }

    fn set(name: &str, value: &str) -> Result<Vec<(&'static str, String)>, String> {
        let validated = Settings::default().validate(&[(name.as_bytes(), value.as_bytes())]);
        validated.map_err(|error| error.to_string())
    }

    /// Runs `CONFIG SET` as a node does: validates the value, and applies what would be stored.
    fn store(settings: &mut Settings, name: &str, value: &str) {
        for (name, value) in SettingsChange::set(set(name, value).unwrap()).overrides {
            settings.apply(name, &value.unwrap()).unwrap();
        }
    }

    #[test]
    fn accepted_values_are_normalised() {
        for (name, value, taken) in [
            ("maxclients", "77", "77"),
            ("MaxMemory", "2mb", "2097152"),
            ("maxmemory.3", "2Gi", "2147483648"),
            ("proto-max-bulk-len", "1.5mb", "1572864"),
            ("slowlog-log-slower-than", "-1", "-1"),
            ("hash-max-listpack-entries", "9", "9"),
            ("notify-keyspace-events", "", ""),
            ("lazyfree-lazy-expire", "YES", "yes"),
            ("appendonly", "no", "no"),
            ("save", "", ""),
        ] {
            let mut settings = Settings::default();
            store(&mut settings, name, value);
            assert_eq!(settings.get(&name.to_lowercase()), Some(taken), "{name}");
        }
    }

    #[test]
    fn override_precedes_configured_value_and_default() {
        let mut settings = Settings::default();
        store(&mut settings, "timeout", "7");
        store(&mut settings, "maxmemory", "9");
        settings.init("maxmemory", "8".into());
        assert_eq!([settings.size("maxmemory"), settings.size("timeout")], [9, 7]);
        let overrides: Vec<_> = settings.overrides().collect();
        assert_eq!(overrides, [["maxmemory", "9", "8"], ["timeout", "7", "0"]]);
    }

    #[test]
    fn percentages_follow_the_available_memory_and_maxmemory() {
        let mut settings = Settings::default();
        settings.set_available_memory(10_000);
        settings.init("maxmemory.1", "25%".into());
        store(&mut settings, "maxmemory.2", "10%");
        for (value, sizes) in [("80%", [8_000, 2_000, 800]), ("1k", [1_000, 250, 100])] {
            store(&mut settings, "maxmemory", value);
            let names = ["maxmemory", "maxmemory.1", "maxmemory.2"];
            assert_eq!(names.map(|name| settings.size(name)), sizes);
        }
        assert_eq!(settings.overrides().last(), Some(["maxmemory.2", "10%", "0"]));
    }

    #[test]
    fn fixed_settings_and_the_password_are_never_overrides() {
        assert_eq!(SettingsChange::set(set("hz", "10").unwrap()), SettingsChange::default());
        let change = SettingsChange::set(set("requirepass", "pw").unwrap());
        assert_eq!(change, SettingsChange { overrides: vec![], password: Some("pw".into()) });
        let mut settings = Settings::default();
        for (name, value) in [("hz", "10"), ("requirepass", "pw"), ("new", "1"), ("timeout", "x")] {
            assert!(settings.apply(name, value).is_err(), "{name}");
        }
        assert_eq!(settings, Settings::default());
    }

    #[test]
    fn reset_accepts_names_aliases_and_patterns() {
        let reset = |pattern: &str| SettingsChange::reset(&[pattern.as_bytes()]);
        assert_eq!(reset("LUA-time-limit").unwrap().overrides, [("busy-reply-threshold", None)]);
        assert_eq!(reset("slowlog-max-*").unwrap().overrides, [("slowlog-max-len", None)]);
        assert_eq!(reset("nosuch*"), Ok(SettingsChange::default()));
        assert_eq!(reset("*").unwrap().password, None);
        assert!(reset("nosuch").is_err() && reset("requirepass").is_err());
    }

    #[test]
    fn aliases_share_one_value() {
        let mut settings = Settings::default();
        assert_eq!(settings.collections(), Thresholds::default());
        for (old, present) in ALIASES {
            store(&mut settings, old, "7");
            assert_eq!([settings.get(old), settings.get(present)], [Some("7"); 2]);
            store(&mut settings, present, "9");
            assert_eq!([settings.get(old), settings.get(present)], [Some("9"); 2]);
        }
        let shown = settings.matching([b"hash-max-*-value".as_slice()].into_iter());
        assert!(shown.iter().all(|(_, value)| *value == "9") && shown.len() == 2);
        assert_eq!(settings.collections().hash_value, 9);
    }

    #[test]
    fn unsupported_and_invalid_values_are_rejected() {
        for (name, value, reason) in [
            ("appendonly", "yes", DURABILITY),
            ("save", "900 1", NO_RDB),
            ("maxmemory-samples", "9", ADAPTIVE),
            ("port", "1", "can't set immutable config: change cluster.yaml, and restart"),
            ("hz", "100", NO_HZ),
            ("lazyfree-lazy-user-del", "no", LAZY_FREE),
            ("TLS-port", "1", "not supported: set `tls` in cluster.yaml"),
            ("maxclients", "many", "argument couldn't be parsed into an integer"),
            ("maxclients", "0", "argument must be between 1 and 4294967295 inclusive"),
            ("maxclients", "1000001", "argument must be between 1 and 1000000 inclusive"),
            ("appendonly", "maybe", "argument must be 'yes' or 'no'"),
            ("save", "900", "Invalid save parameters"),
            ("databases", "16", "can't set immutable config: there are always 16 tables"),
            ("maxmemory", "101%", "argument must be a memory value"),
            ("maxmemory", "9000000Ti", "argument must be a memory value"),
            ("proto-max-bulk-len", "50%", "argument must be a memory value"),
            ("activerehashing", "maybe", "argument must be 'yes' or 'no'"),
        ] {
            let expected =
                format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {reason}");
            assert_eq!(set(name, value), Err(expected));
        }
        let unknown = "ERR Unknown option or number of arguments for CONFIG SET - 'nosuch'";
        assert_eq!(set("nosuch", "1"), Err(unknown.into()));
    }

    #[test]
    fn maxclients_cannot_exceed_system_limit() {
        let mut settings = Settings::default();
        settings.limit_clients(500);
        assert!(settings.validate(&[(b"maxclients", b"500")]).is_ok());
        let refused = settings.validate(&[(b"maxclients", b"501")]).unwrap_err();
        assert!(refused.as_ref().ends_with(b"number of clients, try with 500"), "{refused:?}");
        // A node with a higher limit may have stored the value.
        settings.apply("maxclients", "501").unwrap();
        assert_eq!(settings.size("maxclients"), 500);
    }

    #[test]
    fn settings_are_sorted_and_defaults_are_valid() {
        // The settings of single tables follow in numerical order.
        assert!(
            SETTINGS.iter().map(|(name, ..)| *name).filter(|name| !name.contains('.')).is_sorted()
        );
        for (name, value, kind) in SETTINGS.iter().filter(|row| !matches!(row.2, Immutable)) {
            assert_eq!(validate(*kind, value.as_bytes(), value).as_deref(), Ok(*value), "{name}");
        }
    }
}

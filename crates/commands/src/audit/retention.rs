//! Decides where a new audit record goes, so that a flood of records cannot displace earlier ones.
//!
//! Each class of records is a ring, in which a new record overwrites the oldest. In the classes
//! that any client can fill, a record is *protected* for 7 days and is not overwritten meanwhile.
//! To stay bounded, the ring counts excess events in *summaries*:
//!
//! | The user's protected records | A new event |
//! | --- | --- |
//! | Fewer than 200 | Gets a record of its own. |
//! | Fewer than 225 | Is counted in a summary for its user, action and outcome. |
//! | 225 or more | Is counted in such a summary if it exists, or else in one for its user. |
//! | Any number, in a full ring | Is counted in one of these if it exists, or else in one for the class. |
//!
//! For example, 10,000 loads of a function by one user leave the first 200 records, and a summary
//! with the count 9,800. Other users still get their own records.

use quorate_base::ids::Millis;
use serde_json::{Map, Value};
use xxhash_rust::xxh3::xxh3_64;

/// The value of a field in a record that counts events with different values.
const VARIOUS: &str = "(various)";

/// The time for which a record cannot be overwritten.
const PROTECTION_MS: u64 = 7 * 86_400_000;

/// The number of a user's protected records from which its events are counted by action.
const RECORDS_PER_USER: usize = 200;

/// The number of further records that a user's summaries by action may take.
const SUMMARIES_PER_USER: usize = 25;

/// The [group](ProtectedRecord::group) of a record that is not a summary.
const SINGLE: u64 = 0;

/// The [group](ProtectedRecord::group) of the summary for the whole class.
const WHOLE_CLASS: u64 = 1;

/// The protected records of one class, oldest first. They are the latest records of its ring.
pub(crate) struct ProtectedRecords(Vec<ProtectedRecord>);

struct ProtectedRecord {
    /// The end of the protection, in ms since the Unix epoch.
    until: u64,
    /// The hash of the user's name.
    user: u64,
    /// The events that the record counts, as a hash of the fields that they have in common.
    group: u64,
}

/// The place of a new event in the ring.
pub(crate) enum RingPlace {
    /// It overwrites the oldest record.
    Next,
    /// It is counted in the summary that lies this many records before the next one.
    Summary(u64),
}

impl ProtectedRecords {
    /// Decodes the output of [`Self::encode`], and drops the records whose protection has ended.
    pub(crate) fn decode(bytes: &[u8], now: Millis) -> ProtectedRecords {
        let entries = bytes.as_chunks::<8>().0.as_chunks::<3>().0.iter().map(|words| {
            let [until, user, group] = words.map(u64::from_le_bytes);
            ProtectedRecord { until, user, group }
        });
        ProtectedRecords(entries.skip_while(|entry| entry.until <= now.0).collect())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let words = self.0.iter().flat_map(|entry| [entry.until, entry.user, entry.group]);
        words.flat_map(u64::to_le_bytes).collect()
    }

    /// Returns the place of a record's JSON in a ring of `capacity` records, and protects it.
    pub(crate) fn admit(&mut self, record: &[u8], capacity: u64, now: Millis) -> RingPlace {
        let fields = parse(record);
        let hash = |names: &[&str]| {
            let values = names.iter().filter_map(|name| fields.get(*name)?.as_str());
            xxh3_64(Vec::from_iter(values).join("\n").as_bytes())
        };
        let (user, action) = (hash(&["user"]), hash(&["user", "action", "outcome"]));
        let held = self.0.iter().filter(|entry| entry.user == user).count();
        // The last place is reserved for the summary of the whole class.
        let has_room = self.0.len() as u64 + 1 < capacity;
        let group = [
            (SINGLE, RECORDS_PER_USER),
            (action, RECORDS_PER_USER + SUMMARIES_PER_USER),
            (user, usize::MAX),
        ]
        .into_iter()
        .find(|(group, limit)| has_room && held < *limit || self.summary(*group).is_some())
        .map_or(WHOLE_CLASS, |(group, _)| group);
        self.summary(group).unwrap_or_else(|| {
            self.0.push(ProtectedRecord {
                until: now.0.saturating_add(PROTECTION_MS),
                user,
                group,
            });
            RingPlace::Next
        })
    }

    fn summary(&self, group: u64) -> Option<RingPlace> {
        let later = self.0.iter().rev().position(|entry| group != SINGLE && entry.group == group);
        later.map(|later| RingPlace::Summary(later as u64 + 1))
    }
}

/// Returns a summary that also counts `record`. It has the time and the client of `record`, and
/// names a user, an action, a target or an outcome only if all of its events have the same one.
pub(crate) fn summarise(summary: &[u8], record: &[u8]) -> Vec<u8> {
    let (earlier, mut fields) = (parse(summary), parse(record));
    for (name, mixed) in
        [("user", VARIOUS), ("action", VARIOUS), ("target", VARIOUS), ("outcome", "unknown")]
    {
        if earlier.get(name) != fields.get(name) {
            fields.insert(name.into(), mixed.into());
        }
    }
    let [before, added] =
        [&earlier, &fields].map(|one| one.get("count").and_then(Value::as_u64).unwrap_or(1));
    fields.insert("count".into(), before.saturating_add(added).into());
    Value::Object(fields).to_string().into()
}

fn parse(record: &[u8]) -> Map<String, Value> {
    serde_json::from_slice(record).unwrap_or_default()
}

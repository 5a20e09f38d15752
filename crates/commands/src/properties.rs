//! The values of the optional fields in a command's [row](crate::command::Spec).

use quorate_base::ids::Millis;
use quorate_batch::Args;
use quorate_store::events::EventCode;
use smallvec::SmallVec;
use std::cmp::Ordering;

// The tips of `COMMAND INFO`.
pub(crate) const VARYING: &[&str] = &["nondeterministic_output"];

pub(crate) const UNORDERED: &[&str] = &["nondeterministic_output_order"];

pub(crate) const EACH_NODE_OK: &[&str] =
    &["request_policy:all_nodes", "response_policy:all_succeeded"];

pub(crate) const EACH_NODE: &[&str] =
    &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"];

/// The unit of an expiry argument.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Unit {
    Seconds,
    Milliseconds,
    UnixSeconds,
    UnixMilliseconds,
}

impl Unit {
    /// Parses the option `EX`, `PX`, `EXAT` or `PXAT`.
    pub(super) fn named(arg: &[u8]) -> Option<Unit> {
        let is = |name: &str| arg.eq_ignore_ascii_case(name.as_bytes());
        match () {
            () if is("ex") => Some(Unit::Seconds),
            () if is("px") => Some(Unit::Milliseconds),
            () if is("exat") => Some(Unit::UnixSeconds),
            () if is("pxat") => Some(Unit::UnixMilliseconds),
            () => None,
        }
    }

    /// Returns the option that [`Unit::named`] parses.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Unit::Seconds => "ex",
            Unit::Milliseconds => "px",
            Unit::UnixSeconds => "exat",
            Unit::UnixMilliseconds => "pxat",
        }
    }

    /// Converts `number` to an absolute expiry time. Returns `None` if it is not positive or
    /// overflows, using the same checks as Redis.
    pub(super) fn expires_at(self, number: i64, now: Millis) -> Option<Millis> {
        let scaled = match self {
            Unit::Seconds | Unit::UnixSeconds => number.checked_mul(1000)?,
            Unit::Milliseconds | Unit::UnixMilliseconds => number,
        };
        let moment = match self {
            Unit::Seconds | Unit::Milliseconds => scaled.checked_add_unsigned(now.0)?,
            Unit::UnixSeconds | Unit::UnixMilliseconds => scaled,
        };
        (number > 0).then_some(Millis(moment as u64))
    }

    pub(super) fn is_absolute(self) -> bool {
        matches!(self, Unit::UnixSeconds | Unit::UnixMilliseconds)
    }
}

/// The unit and the unparsed value of an expiry, such as `EX 10`.
pub(crate) type ExpiryArgument<'a> = (Unit, &'a [u8]);

/// The way in which a command uses a key of an eventual table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventualUse {
    /// The command needs totally ordered writes, like `LPUSH`.
    Unsupported,
    /// The command reads or edits one value, like `APPEND`. Conflicting siblings are an error.
    Value,
    /// The result is the same for any value, as for `DEL`, so it needs no read quorum.
    Blind,
    /// A blind write that counts even if the value is unchanged. It must still compete with
    /// concurrent writes.
    Overwrite,
    /// An overwrite with the options of `SET`: `GET` and `KEEPTTL` read the value, and conditions
    /// are unsupported.
    OverwriteWithOptions,
    /// An overwrite that returns the old value.
    Exchange,
    /// The command needs `conflict: merge`, like `SREM`.
    Crdt,
    /// Likewise, and concurrent changes add up.
    CrdtCounter,
    /// Likewise, and every `step`th argument names a member that is added even if it is present.
    CrdtAdd { step: usize },
    /// The command handles siblings itself. `READ n` or `WRITE n` may follow at this argument
    /// index.
    Versioned { quorum_at: usize },
}

impl EventualUse {
    pub(crate) fn is_blind(self) -> bool {
        matches!(self, Self::Blind | Self::Overwrite | Self::OverwriteWithOptions)
    }

    pub(crate) fn overwrites(self) -> bool {
        matches!(self, Self::Overwrite | Self::OverwriteWithOptions | Self::Exchange)
    }

    pub(crate) fn needs_crdt(self) -> bool {
        matches!(self, Self::Crdt | Self::CrdtCounter | Self::CrdtAdd { .. })
    }
}

/// The reply which proves that a command has changed its key exactly once.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ChangeProof {
    None,
    Ok,
    Integer,
    NonZero,
    NonNil,
}

/// The arguments of a command that can block.
#[derive(Clone, Copy, Debug)]
pub(crate) enum BlockingForm {
    /// `key [key ...] timeout`
    Pop(PoppedType),
    /// `source destination [LEFT|RIGHT LEFT|RIGHT] timeout`
    Move { has_ends: bool },
    /// `timeout numkeys key [key ...] options`
    MultiPop(PoppedType),
    /// `options STREAMS key [key ...] id [id ...]`
    Streams,
}

/// The collection from which a blocking command pops.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PoppedType {
    List,
    SortedSet,
}

/// The keyspace events for one key, in the order of emission.
pub(crate) type KeyEvents = SmallVec<EventCode, 2>;

/// Lists [`KeyEvents`] by name. The empty name only invalidates client caches.
macro_rules! events {
    ($($name:literal),*) => {
        $crate::properties::KeyEvents::from([
            $(const { quorate_store::events::event($name) }),*
        ])
    };
}
pub(crate) use events;

/// A key that a command has just changed.
pub(crate) struct ChangedKey<'a> {
    pub args: Args<'a>,
    /// Whether it is the command's first key.
    pub is_first: bool,
    /// Whether it exists after the command.
    pub exists: bool,
    pub expiry: Option<ExpiryArgument<'a>>,
    /// The command's time, and the time up to which keys have expired.
    pub now: Millis,
    pub cutoff: Millis,
    /// The stream's new length compared with its old one, for a row with `STREAM_EVENTS`.
    pub entries: Ordering,
    /// Whether the stream's last ID has changed, for such a row.
    pub has_new_id: bool,
    /// Whether the key had an expiry before the command.
    pub had_expiry: bool,
}

impl ChangedKey<'_> {
    /// Returns whether an argument after the first is this word.
    pub(crate) fn has(&self, word: &[u8]) -> bool {
        self.args.iter().skip(1).any(|arg| arg.eq_ignore_ascii_case(word))
    }

    pub(crate) fn by_key(&self, source: KeyEvents, destination: KeyEvents) -> KeyEvents {
        if self.is_first { source } else { destination }
    }
}

pub(crate) fn has_word(args: Args<'_>, word: &[u8]) -> bool {
    args.iter().any(|arg| arg.eq_ignore_ascii_case(word))
}

/// Returns the cost of matching the pattern of `HSCAN`, `SSCAN` or `ZSCAN` against a whole value.
pub(crate) fn pattern_cost(args: Args<'_>, bytes: &mut dyn FnMut() -> usize) -> usize {
    let patterns = args.iter().skip(2).map(quorate_store::glob::steps_per_byte);
    patterns.max().unwrap_or(0).saturating_mul(bytes())
}

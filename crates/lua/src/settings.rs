//! Per-run state that the built-in libraries store outside Lua. Each run starts with the defaults.

use crate::FunctionInfo;
use smallvec::SmallVec;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

/// The state of the built-in libraries for one run, which is reset so that runs do not affect each
/// other.
#[derive(Debug, Default)]
pub(super) struct RunSettings {
    /// Whether the script has called `redis.setresp(3)`.
    pub resp3: Cell<bool>,
    /// The state of `math.random`.
    pub random: Cell<u64>,
    /// The options of `cjson`, followed by those of each `cjson.new()` instance. Missing entries
    /// use the defaults.
    pub json: RefCell<Vec<JsonOptions>>,
    /// The number of objects to which `tostring` has assigned a serial number, which it shows
    /// instead of an address so that runs are repeatable.
    pub numbered: Cell<usize>,
    /// The source name and line of an uncaught error.
    pub failed_at: RefCell<Option<Vec<u8>>>,
    /// The current mode of `redis.register_function`.
    pub registration: RefCell<Registration>,
    /// The buffer for the host's replies. Only its capacity is reused between calls.
    pub reply: RefCell<Vec<u8>>,
}

impl RunSettings {
    pub(crate) fn reset(&self, seed: u64) {
        self.resp3.set(false);
        // Mix the seed, so that similar seeds do not produce similar first numbers.
        self.random.set((seed ^ seed >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16);
        self.json.take();
        self.numbered.set(0);
        self.failed_at.take();
    }
}

/// The maximum nesting depth, regardless of the configured options.
pub(super) const DEPTH_MAX: i32 = 1000;

/// The options of one `cjson` instance. An on/off option is stored as an index into `SWITCH`.
#[derive(Clone, Copy, Debug)]
pub(super) struct JsonOptions {
    pub(crate) sparse_convert: i32,
    pub(crate) sparse_ratio: i32,
    pub(crate) sparse_safe: i32,
    pub(crate) encode_depth: i32,
    pub(crate) encode_invalid: i32,
    pub(crate) precision: i32,
    pub(crate) keep_buffer: i32,
    pub decode_depth: i32,
    pub decode_invalid: i32,
}

/// The mode of `redis.register_function`.
#[derive(Debug, Default)]
pub(super) enum Registration {
    /// Registration fails, because no top-level code is running.
    #[default]
    Closed,
    /// Every function is recorded, as during `FUNCTION LOAD`. The set holds the lower-case names,
    /// to detect duplicates.
    Listing(Vec<FunctionInfo>, BTreeSet<Vec<u8>>),
    /// The top-level code is running again before a call. Only the function with this name is kept,
    /// in `RegistrySlot::Callback`.
    Seeking(SmallVec<u8, 32>),
}

impl Registration {
    pub(crate) fn is_closed(&self) -> bool {
        matches!(self, Registration::Closed)
    }
}

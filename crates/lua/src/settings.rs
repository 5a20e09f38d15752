//! Per-run state that the built-in libraries store outside Lua. Each run starts with the defaults.

use std::cell::{Cell, RefCell};

use super::json::JsonOptions;
use super::library::Registration;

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

//! The flags that a script declares in its shebang line, or that a function declares at
//! registration.

/// A set of script flags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScriptFlags(pub u8);

const NAMES: [(&str, ScriptFlags); 5] = [
    ("no-writes", ScriptFlags::NO_WRITES),
    ("allow-oom", ScriptFlags::ALLOW_OOM),
    ("allow-stale", ScriptFlags::ALLOW_STALE),
    ("no-cluster", ScriptFlags::NO_CLUSTER),
    ("allow-cross-slot-keys", ScriptFlags::ALLOW_CROSS_SLOT),
];

impl ScriptFlags {
    /// The script only reads.
    pub const NO_WRITES: ScriptFlags = ScriptFlags(1);
    /// The script may run when the memory limit has been reached.
    pub const ALLOW_OOM: ScriptFlags = ScriptFlags(2);
    /// The script may run on a stale replica.
    pub(crate) const ALLOW_STALE: ScriptFlags = ScriptFlags(4);
    /// The script is not meant for Redis Cluster.
    pub(crate) const NO_CLUSTER: ScriptFlags = ScriptFlags(8);
    /// The script may use keys of several slots.
    pub(crate) const ALLOW_CROSS_SLOT: ScriptFlags = ScriptFlags(16);
    /// The flags were declared: the script has a shebang, or is a function.
    pub const DECLARED: ScriptFlags = ScriptFlags(32);

    /// Returns whether all of `flags` are set.
    pub fn has(self, flags: ScriptFlags) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// Returns the flag names as shown by `FUNCTION LIST`.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        NAMES.into_iter().filter(move |(_, flag)| self.has(*flag)).map(|(name, _)| name)
    }

    /// Returns this set with the named flag added, or `None` if the name is unknown.
    pub(super) fn with(self, name: &[u8]) -> Option<ScriptFlags> {
        let (_, flag) = NAMES.iter().find(|(known, _)| known.as_bytes() == name)?;
        Some(ScriptFlags(self.0 | flag.0))
    }
}

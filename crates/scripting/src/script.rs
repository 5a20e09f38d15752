//! A script or function that is ready to run.

use quorate_lua::{ScriptFlags, Sha};
use std::sync::Arc;

/// A callable script or function.
#[derive(Clone, Debug)]
pub struct Script {
    /// The SHA-1 digest of `text`.
    pub sha: Sha,
    /// The source of the script, or of the function's library.
    pub text: Arc<[u8]>,
    /// The function's name, or `None` for a script.
    pub function: Option<Vec<u8>>,
    /// The declared flags, such as `no-writes`.
    pub flags: ScriptFlags,
}

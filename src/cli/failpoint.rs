//! Reads from the environment the failpoint at which a crash test kills this process. Only builds
//! with the `failpoints` feature have failpoints.

use crate::actors::failpoint::Failpoint;
use quorate_base::error::Result;

/// The environment variable that names the failpoint, for example `prepare.logged` or
/// `prepare.logged:3`.
#[cfg(feature = "failpoints")]
const VARIABLE: &str = "QUORATE_FAILPOINT";

/// Returns the failpoint named by the environment, or an unarmed one if the variable is unset.
///
/// # Errors
/// Fails if the variable names an unknown failpoint.
#[cfg(feature = "failpoints")]
pub(crate) fn armed() -> Result<Failpoint> {
    use quorate_base::error::Error;

    let Some(text) = std::env::var_os(VARIABLE) else { return Ok(Failpoint::default()) };
    let armed = Failpoint::armed(&text.to_string_lossy(), quorate_sys::process::kill_self);
    armed.map_err(|reason| Error::Arguments(format!("{VARIABLE}: {reason}")))
}

/// Returns an unarmed failpoint, because this build has no failpoints.
#[cfg(not(feature = "failpoints"))]
pub(crate) fn armed() -> Result<Failpoint> {
    Ok(Failpoint::default())
}

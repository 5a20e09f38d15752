//! Status notifications for systemd, if it started the process. See sd_notify(3).

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Sends state lines such as `READY=1` to systemd. Does nothing if `NOTIFY_SOCKET` is unset, and
/// only logs a failure.
pub(super) fn notify(state: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let sent = UnixDatagram::unbound().and_then(|own| {
        own.set_nonblocking(true)?;
        own.send_to_addr(state.as_bytes(), &address(&socket)?)
    });
    if let Err(error) = sent {
        log::warn!(target: "node", "cannot notify the supervisor at {}: {error}", socket.display());
    }
}

fn address(socket: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let [b'@', name @ ..] = socket.as_encoded_bytes() {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(socket)
}

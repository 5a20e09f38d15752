//! Blocking operations for the command-line tools: socket calls, sleeping and joining threads.
//!
//! With the `simulation` feature, blocking advances the simulated cluster instead. A simulator test
//! can therefore run the real `admin` tool.

use std::io;
use std::net::ToSocketAddrs;
use std::time::Duration;

pub use std::net::TcpStream;
pub use std::thread::sleep;

/// Connects to the first address of `host` that accepts within `timeout`, and sets `TCP_NODELAY`.
///
/// # Errors
/// The error from the last address.
pub fn connect(host: &str, port: u16, timeout: Duration) -> io::Result<TcpStream> {
    let mut socket =
        Err(io::Error::new(io::ErrorKind::NotFound, "the host name resolves to no address"));
    for address in (host, port).to_socket_addrs()? {
        socket = socket.or_else(|_| TcpStream::connect_timeout(&address, timeout));
    }
    let socket = socket?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// Calls `work` for each item on a thread of its own, and waits for all of the calls.
pub fn for_each_at_once<T: Send>(items: impl IntoIterator<Item = T>, work: impl Fn(T) + Sync) {
    std::thread::scope(|scope| {
        for item in items {
            scope.spawn(|| work(item));
        }
    });
}

//! The blocking operations of a command-line tool, on the simulated network.
//!
//! The tool runs on the simulator's thread. Where it would block, it passes a future to the
//! [`Driver`], which advances the cluster until the future is ready.

#![allow(missing_docs, reason = "the standard library documents the items of the same names")]
#![allow(clippy::expect_used, clippy::panic, reason = "only the simulator contains this code")]

use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::pin::{Pin, pin};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// A function that runs a future on the clients' host, and returns once the future is ready.
pub type Driver = fn(Pin<&mut dyn Future<Output = ()>>);

thread_local! {
    pub static DRIVER: Cell<Option<Driver>> = const { Cell::new(None) };
    /// The number of writes after which all of the tool's calls fail, as if it had been killed.
    pub static WRITES_LEFT: Cell<u64> = const { Cell::new(u64::MAX) };
}

/// Advances the simulation until `future` is ready, and returns its output.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut output = None;
    DRIVER.get().expect("a running scenario")(pin!(async { output = Some(future.await) }));
    output.expect("a finished future")
}

fn block_within<T>(
    limit: Option<Duration>,
    call: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    if WRITES_LEFT.get() == 0 {
        return Err(ErrorKind::ConnectionAborted.into());
    }
    let result =
        block_on(async { tokio::time::timeout(limit.unwrap_or(Duration::MAX), call).await });
    result.unwrap_or(Err(ErrorKind::WouldBlock.into()))
}

pub fn sleep(duration: Duration) {
    block_on(async { tokio::time::sleep(duration).await });
}

pub fn connect(host: &str, port: u16, timeout: Duration) -> io::Result<TcpStream> {
    let stream = block_within(Some(timeout), super::TcpStream::connect((host, port)))?;
    Ok(TcpStream { stream: Some(stream), timeout: None.into(), is_nonblocking: false.into() })
}

/// Calls `work` for one item after the other, because threads would not be deterministic.
pub fn for_each_at_once<T: Send>(items: impl IntoIterator<Item = T>, work: impl Fn(T) + Sync) {
    items.into_iter().for_each(work);
}

#[derive(Debug)]
pub struct TcpStream {
    /// `None` only while the stream is dropped.
    stream: Option<super::TcpStream>,
    /// The limit of both reads and writes. The tools never give them different ones.
    timeout: Cell<Option<Duration>>,
    is_nonblocking: Cell<bool>,
}

impl TcpStream {
    pub fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.timeout.set(timeout);
        Ok(())
    }

    pub fn set_write_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.set_read_timeout(timeout)
    }

    pub fn set_nonblocking(&self, is_nonblocking: bool) -> io::Result<()> {
        self.is_nonblocking.set(is_nonblocking);
        Ok(())
    }

    fn limit(&self) -> Option<Duration> {
        if self.is_nonblocking.get() { Some(Duration::ZERO) } else { self.timeout.get() }
    }
}

impl io::Read for TcpStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        block_within(self.limit(), self.stream.as_mut().expect("an open stream").read(buffer))
    }
}

impl io::Write for TcpStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written =
            block_within(self.limit(), self.stream.as_mut().expect("an open stream").write(bytes));
        WRITES_LEFT.set(WRITES_LEFT.get().saturating_sub(1));
        written
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for TcpStream {
    fn drop(&mut self) {
        // turmoil sends the FIN only if the stream is dropped on its host.
        block_on(async { self.stream = None });
    }
}

impl From<TcpStream> for OwnedFd {
    fn from(_: TcpStream) -> OwnedFd {
        panic!("a simulated socket has no descriptor, so the load generator cannot use it")
    }
}

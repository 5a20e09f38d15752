//! The replica's side of Redis replication, with which `admin follow` reads its source server. See
//! <https://redis.io/docs/latest/operate/oss_and_stack/management/replication/>.
//!
//! ```text
//! PSYNC id offset  ->  +CONTINUE [new id]                           stream...
//!                  ->  +FULLRESYNC id offset   $length   RDB        stream...   from a file
//!                  ->  +FULLRESYNC id offset   $EOF:mark RDB mark   stream...   diskless
//! ```
//!
//! While the source prepares a snapshot, it sends empty lines to keep the connection alive.

use super::Stop;
use super::checkpoint::{Checkpoint, Phase};
use super::spool::SpoolWriter;
use crate::output::{Failure, FailureKind, Reword};
use quorate_resp::encode_request;
use quorate_transport::dial::Channel;
use quorate_transport::socket::blocking::TcpStream;
use std::io::{self, ErrorKind, Read, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The silence after which the source is considered lost. It sends `PING` every 10 s by default.
pub(super) const SOURCE_TIMEOUT: Duration = Duration::from_secs(60);

/// The longest delay before a commit is acknowledged to the source.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The interval at which an unchanged offset is acknowledged. After a diskless snapshot, the source
/// holds back the stream until the next acknowledgement.
const ACK_INTERVAL: Duration = Duration::from_millis(200);

const LINE_BYTES_MAX: usize = 1024;
const READ_BYTES: usize = 256 << 10;

/// The length of a replication ID, and of the mark that ends a diskless snapshot.
const ID_BYTES: usize = 40;

/// The error codes of a source that cannot serve a replica yet.
const TRANSIENT_ERRORS: [&str; 4] = ["-LOADING", "-NOMASTERLINK", "-MASTERDOWN", "-BUSY"];

/// The source's response to `PSYNC`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Resync {
    /// The stream continues after the checkpoint. After a failover, its history has a new ID.
    Partial { history: String },
    /// A snapshot follows, and then the stream after `offset`.
    Full { history: String, offset: u64, end: SnapshotEnd },
}

/// The framing of a snapshot.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SnapshotEnd {
    Length(u64),
    Mark(Vec<u8>),
}

/// Requests the stream after `checkpoint`, and reads the response up to the first byte of data.
pub(super) fn handshake(
    channel: &mut (impl Read + Write),
    checkpoint: &Checkpoint,
) -> Result<Resync, Stop> {
    // A source that lacks an option rejects it, which is harmless. Valkey cannot send hash field
    // expiry to a replica that reports no version.
    for options in [&["capa", "eof", "capa", "psync2"][..], &["version", "9.0.0"]] {
        send(channel, &[&["REPLCONF"], options].concat())?;
        read_line(channel)?;
    }
    let is_resuming = checkpoint.phase == Phase::Streaming;
    let next = checkpoint.position.offset.saturating_add(1).to_string();
    match is_resuming {
        true => send(channel, &["PSYNC", &checkpoint.history, &next])?,
        false => send(channel, &["PSYNC", "?", "-1"])?,
    }
    let line = read_line(channel)?;
    let invalid = |line: &str| Stop::Fatal(format!("unexpected reply to PSYNC: {line:?}").into());
    match line.split(' ').collect::<Vec<_>>()[..] {
        ["+CONTINUE"] if is_resuming => Ok(Resync::Partial { history: checkpoint.history.clone() }),
        ["+CONTINUE", id] if is_resuming && id.len() == ID_BYTES => {
            Ok(Resync::Partial { history: id.into() })
        }
        ["+FULLRESYNC", id, offset] if id.len() == ID_BYTES => {
            let offset = offset.parse().map_err(|_| invalid(&line))?;
            let header = read_line(channel)?;
            let end = match (header.strip_prefix("$EOF:"), header.strip_prefix('$')) {
                (Some(mark), _) if mark.len() == ID_BYTES => SnapshotEnd::Mark(mark.into()),
                (_, Some(length)) => {
                    SnapshotEnd::Length(length.parse().map_err(|_| invalid(&header))?)
                }
                _ => {
                    return Err(Stop::Disconnected(
                        format!("the snapshot failed: {header}").into(),
                    ));
                }
            };
            Ok(Resync::Full { history: id.into(), offset, end })
        }
        [code, ..] if TRANSIENT_ERRORS.contains(&code) => Err(Stop::Disconnected(line.into())),
        _ if line.starts_with('-') => Err(refusal(&line)),
        _ => Err(invalid(&line)),
    }
}

/// Fails if the source refuses `PSYNC`. The connection must not be used afterwards.
///
/// A source checks its permissions and state before it parses the offset. An invalid offset thus
/// tests them without starting a snapshot, except before Redis 7, where the sync begins anyway.
pub(super) fn probe(channel: &mut (impl Read + Write)) -> Result<(), Stop> {
    send(channel, &["PSYNC", "?", "probe"])?;
    match read_line(channel)? {
        line if !line.starts_with('-') || line.contains("not an integer") => Ok(()),
        line if TRANSIENT_ERRORS.iter().any(|code| line.starts_with(code)) => {
            Err(Stop::Disconnected(line.into()))
        }
        line => Err(refusal(&line)),
    }
}

fn refusal(line: &str) -> Stop {
    let failure = Failure::from_reply(line.trim_start_matches('-').trim_end());
    Stop::Fatal(failure.reword(|reason| format!("the source refuses PSYNC ({reason}): grant its user +psync +replconf, or copy the data with \
         `quorate admin copy URL`")))
}

/// Copies the source's bytes to the spool until the connection fails or the spool is abandoned.
///
/// It acknowledges only `committed`, so `WAIT` at the source counts the cluster as a replica only
/// for writes that the cluster has. It does so even while the spool is full, because the source
/// disconnects a silent replica.
pub(super) fn receive(
    mut channel: Channel<TcpStream>,
    mut spool: SpoolWriter,
    committed: &AtomicU64,
) -> Result<(), Stop> {
    channel.socket.set_read_timeout(Some(POLL_INTERVAL)).map_err(lost)?;
    let mut buffer = vec![0; READ_BYTES];
    let (mut acked, mut acked_at, mut received_at) = (None, Instant::now(), Instant::now());
    while !spool.is_abandoned() {
        let offset = committed.load(Ordering::Relaxed);
        if acked != Some(offset) || acked_at.elapsed() >= ACK_INTERVAL {
            send(&mut channel, &["REPLCONF", "ACK", &offset.to_string()])?;
            (acked, acked_at) = (Some(offset), Instant::now());
        }
        if spool.is_full() {
            std::thread::sleep(POLL_INTERVAL);
            received_at = Instant::now();
            continue;
        }
        match channel.read(&mut buffer) {
            Ok(0) => return Err(lost(ErrorKind::UnexpectedEof.into())),
            Ok(length) => {
                spool.write(&buffer[..length])?;
                received_at = Instant::now();
            }
            Err(error) if is_timeout(&error) && received_at.elapsed() < SOURCE_TIMEOUT => {}
            Err(error) => return Err(lost(error)),
        }
    }
    Ok(())
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}

fn lost(error: io::Error) -> Stop {
    Stop::Disconnected(FailureKind::Unreachable.with(match error.kind() {
        ErrorKind::UnexpectedEof => "the source closed the connection".into(),
        _ if is_timeout(&error) => "the source is silent".into(),
        _ => error.to_string(),
    }))
}

fn send(channel: &mut impl Write, args: &[&str]) -> Result<(), Stop> {
    let mut request = Vec::new();
    encode_request(args, &mut request);
    channel.write_all(&request).and_then(|()| channel.flush()).map_err(lost)
}

/// Returns the next line that is not empty. It reads single bytes, so that it consumes no data.
fn read_line(channel: &mut impl Read) -> Result<String, Stop> {
    let (mut line, mut byte) = (Vec::new(), [0]);
    while line.len() < LINE_BYTES_MAX {
        channel.read_exact(&mut byte).map_err(lost)?;
        match byte {
            [b'\n'] if !line.is_empty() => return Ok(String::from_utf8_lossy(&line).into_owned()),
            [b'\r' | b'\n'] => {}
            _ => line.extend(byte),
        }
    }
    Err(Stop::Fatal("the source does not speak the replication protocol".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A source that sends fixed bytes and records the requests.
    struct Script(io::Cursor<String>, Vec<u8>);

    impl Read for Script {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.read(buffer)
        }
    }

    impl Write for Script {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.1.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Resumes after offset 41 of history `old`. A successful handshake must leave the data unread.
    fn resume(reply: &str) -> Result<Resync, Stop> {
        let mut checkpoint = Checkpoint::new(1, 1);
        (checkpoint.phase, checkpoint.position.offset) = (Phase::Streaming, 41);
        checkpoint.history = "old".into();
        let text = format!("+OK\r\n-ERR Unrecognized REPLCONF option\r\n{reply}data");
        let mut source = Script(io::Cursor::new(text), Vec::new());
        let resync = handshake(&mut source, &checkpoint)?;
        assert!(source.1.ends_with(b"PSYNC\r\n$3\r\nold\r\n$2\r\n42\r\n"));
        assert_eq!(io::read_to_string(source.0).unwrap(), "data");
        Ok(resync)
    }

    #[test]
    fn every_form_of_resynchronisation_is_understood() {
        let id = "a".repeat(ID_BYTES);
        let partial = |history: &str| Ok(Resync::Partial { history: history.into() });
        assert_eq!(resume("+CONTINUE\r\n"), partial("old"));
        assert_eq!(resume(&format!("+CONTINUE {id}\r\n")), partial(&id));
        let full = |end| Ok(Resync::Full { history: id.clone(), offset: 7, end });
        let start = format!("\n\n+FULLRESYNC {id} 7\r\n\n\n");
        assert_eq!(resume(&format!("{start}$88\r\n")), full(SnapshotEnd::Length(88)));
        let mark = SnapshotEnd::Mark(id.clone().into());
        assert_eq!(resume(&format!("{start}$EOF:{id}\r\n")), full(mark));
    }

    #[test]
    fn only_transient_refusals_are_retried() {
        for reply in ["", "-LOADING wait\r\n"] {
            assert!(matches!(resume(reply), Err(Stop::Disconnected(_))), "{reply}");
        }
        let refusal = resume("-ERR unknown command 'PSYNC'\r\n");
        assert!(
            matches!(refusal, Err(Stop::Fatal(reason)) if reason.message.contains("admin copy"))
        );
        assert!(matches!(resume("+FULLRESYNC x\r\n"), Err(Stop::Fatal(_))));
    }
}

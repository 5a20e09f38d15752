//! A pipe between two threads that buffers its bytes in temporary files.
//!
//! Redis disconnects a replica whose unread stream exceeds `client-output-buffer-limit`, by default
//! 256 MiB. `admin follow` therefore keeps reading into this pipe, up to a size limit, while it
//! loads a snapshot or waits for the cluster. The files have no names, so they disappear with the
//! process.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender};
use std::time::Duration;

/// The size of one file. A file is freed when it has been read.
const SEGMENT_BYTES: u64 = if cfg!(test) { 100 } else { 64 << 20 };

/// The total numbers of bytes that have passed each end.
#[derive(Default)]
struct Totals {
    written: AtomicU64,
    read: AtomicU64,
}

pub(super) struct SpoolWriter {
    dir: PathBuf,
    limit: u64,
    totals: Arc<Totals>,
    segment: Option<Arc<File>>,
    segments: Sender<Arc<File>>,
    wake: SyncSender<()>,
}

pub(super) struct SpoolReader {
    totals: Arc<Totals>,
    segment: Option<Arc<File>>,
    segments: Receiver<Arc<File>>,
    wake: Receiver<()>,
    /// Whether a read has reached the end: the writer is gone, and no bytes remain.
    pub(super) is_exhausted: bool,
}

/// Creates a spool in `dir` that is full at `limit` unread bytes.
pub(super) fn spool(dir: PathBuf, limit: u64) -> (SpoolWriter, SpoolReader) {
    let (totals, segments, wake) =
        (Arc::<Totals>::default(), mpsc::channel(), mpsc::sync_channel(1));
    let writer = SpoolWriter {
        dir,
        limit,
        totals: totals.clone(),
        segment: None,
        segments: segments.0,
        wake: wake.0,
    };
    let is_exhausted = false;
    (
        writer,
        SpoolReader { totals, segment: None, segments: segments.1, wake: wake.1, is_exhausted },
    )
}

impl SpoolWriter {
    /// Returns whether the writer must wait for the reader.
    pub(super) fn is_full(&self) -> bool {
        let Totals { written, read } = &*self.totals;
        written.load(Ordering::Relaxed) - read.load(Ordering::Relaxed) >= self.limit
    }

    /// Returns whether the reader has been dropped.
    pub(super) fn is_abandoned(&self) -> bool {
        Arc::strong_count(&self.totals) == 1
    }

    pub(super) fn write(&mut self, mut bytes: &[u8]) -> Result<(), String> {
        while !bytes.is_empty() {
            let written = self.write_segment(bytes).map_err(|error| {
                let dir = self.dir.display();
                format!("cannot buffer the stream in {dir}: {error}; choose another --spool-dir")
            })?;
            bytes = &bytes[written..];
        }
        // A full channel already holds a signal.
        let _ = self.wake.try_send(());
        Ok(())
    }

    /// Writes the bytes that fit into the current file, and returns their number.
    fn write_segment(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let at = self.totals.written.load(Ordering::Relaxed) % SEGMENT_BYTES;
        let file = match self.segment.take().filter(|_| at > 0) {
            Some(file) => file,
            None => {
                let file = Arc::new(tempfile::tempfile_in(&self.dir)?);
                let _ = self.segments.send(file.clone());
                file
            }
        };
        let length = bytes.len().min((SEGMENT_BYTES - at) as usize);
        self.segment.insert(file).write_all_at(&bytes[..length], at)?;
        self.totals.written.fetch_add(length as u64, Ordering::Release);
        Ok(length)
    }
}

impl SpoolReader {
    /// Returns the number of unread bytes.
    pub(super) fn available(&self) -> u64 {
        self.totals.written.load(Ordering::Acquire) - self.totals.read.load(Ordering::Relaxed)
    }

    /// Waits until there are bytes to read, the spool is exhausted, or `timeout` has passed.
    pub(super) fn wait(&mut self, timeout: Duration) {
        while self.available() == 0 {
            if let Err(error) = self.wake.recv_timeout(timeout) {
                let is_closed = error == RecvTimeoutError::Disconnected;
                self.is_exhausted = is_closed && self.available() == 0;
                return;
            }
        }
    }
}

impl Read for SpoolReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.wait(Duration::MAX);
        let at = self.totals.read.load(Ordering::Relaxed) % SEGMENT_BYTES;
        let length = buffer.len().min(self.available().min(SEGMENT_BYTES - at) as usize);
        if length == 0 {
            return Ok(0);
        }
        if at == 0 {
            self.segment = self.segments.try_recv().ok();
        }
        let file = self.segment.as_ref().ok_or(io::ErrorKind::NotFound)?;
        file.read_exact_at(&mut buffer[..length], at)?;
        self.totals.read.fetch_add(length as u64, Ordering::Relaxed);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_cross_segments_in_order_and_outlive_the_writer() {
        let (mut writer, mut reader) = spool(std::env::temp_dir(), 1_000);
        let bytes: Vec<u8> = (0..1_000).map(|n| (n % 251) as u8).collect();
        reader.wait(Duration::ZERO);
        assert!(!reader.is_exhausted && !writer.is_full() && !writer.is_abandoned());
        bytes.chunks(130).for_each(|chunk| writer.write(chunk).unwrap());
        assert!(writer.is_full());
        let mut read = vec![0; 150];
        reader.read_exact(&mut read).unwrap();
        assert!(!writer.is_full());
        drop(writer);
        reader.read_to_end(&mut read).unwrap();
        assert!(read == bytes && reader.is_exhausted);
    }
}

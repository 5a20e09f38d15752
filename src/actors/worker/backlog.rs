//! The bytes that a client's socket has not accepted yet.
//!
//! They count towards a total for the worker thread, for as long as any backlog refers to
//! them. A message that many backlogs share counts once.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;

/// The size in bytes up to which small writes are collected in one chunk.
const CHUNK_BYTES: usize = 16 << 10;

/// The total bytes that a thread's clients hold.
pub(super) type HeldBytes = Rc<Cell<usize>>;

/// Consecutive bytes of output.
#[derive(Debug)]
pub(crate) struct Chunk {
    bytes: Vec<u8>,
    /// The total that includes these bytes.
    total: HeldBytes,
}

impl Chunk {
    pub(super) fn new(bytes: Vec<u8>, total: &HeldBytes) -> Rc<Chunk> {
        total.update(|held| held + bytes.len());
        Rc::new(Chunk { bytes, total: total.clone() })
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.total.update(|held| held - self.bytes.len());
    }
}

/// A client's unsent bytes, in order.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Each chunk with the position of its first unsent byte.
    chunks: VecDeque<(Rc<Chunk>, usize)>,
    bytes: usize,
}

impl Backlog {
    /// Returns the size in bytes of the chunks, including their sent parts.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends a copy of `bytes`.
    pub(super) fn copy(&mut self, bytes: &[u8], total: &HeldBytes) {
        let last = self
            .chunks
            .back_mut()
            .and_then(|(last, _)| Rc::get_mut(last))
            .filter(|last| last.bytes.len() + bytes.len() <= CHUNK_BYTES);
        let Some(last) = last else { return self.share(Chunk::new(bytes.to_vec(), total), 0) };
        last.bytes.extend_from_slice(bytes);

        total.update(|held| held + bytes.len());
        self.bytes += bytes.len();
    }

    /// Appends the bytes of `chunk` from the position `start`, without copying them.
    pub(super) fn share(&mut self, chunk: Rc<Chunk>, start: usize) {
        self.bytes += chunk.bytes.len();

        self.chunks.push_back((chunk, start));
    }

    /// Returns the chunks of a backlog of which nothing was sent.
    pub(super) fn into_chunks(self) -> impl Iterator<Item = Rc<Chunk>> {
        self.chunks.into_iter().map(|(chunk, _)| chunk)
    }

    /// Passes the first chunk to `write`, and removes as many bytes as it returns.
    pub(super) fn take(
        &mut self,
        write: impl FnOnce(&[u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let Some((first, start)) = self.chunks.front_mut() else { return Ok(0) };
        let written = write(&first.bytes[*start..])?;
        *start += written;
        if *start == first.bytes.len() {
            self.bytes -= first.bytes.len();

            self.chunks.pop_front();
        }
        Ok(written)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_keeps_its_order_and_a_shared_message_counts_once() {
        let total = HeldBytes::default();
        let (mut backlog, mut other) = (Backlog::default(), Backlog::default());
        let shared = Chunk::new(b"--efghij".to_vec(), &total);
        backlog.copy(b"ab", &total);
        backlog.copy(b"c", &total);
        backlog.copy(b"d", &total);
        backlog.share(shared.clone(), 2);
        other.share(shared, 0);
        backlog.copy(b"k", &total);
        backlog.copy(b"l", &total);
        assert_eq!((total.get(), backlog.bytes(), other.bytes()), (14, 14, 8));

        let mut written: Vec<u8> = Vec::new();
        let mut write = |chunk: &[u8]| {
            written.extend(chunk.iter().take(3));
            Ok(chunk.len().min(3))
        };
        while backlog.take(&mut write).unwrap() > 0 {}
        assert_eq!(written, b"abcdefghijkl");
        assert_eq!((total.get(), backlog.bytes()), (8, 0));
        drop(other);
        assert_eq!(total.get(), 0);
    }
}

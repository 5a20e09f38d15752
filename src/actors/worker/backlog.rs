//! The bytes that a client's socket has not accepted yet.
//!
//! Push messages count towards a total for the worker thread, for as long as any backlog refers to
//! them. A message that many backlogs share counts once.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;

/// The size in bytes up to which small writes are collected in one chunk.
const CHUNK_BYTES: usize = 16 << 10;

/// The total size in bytes of a thread's buffered push messages.
pub(super) type PushTotal = Rc<Cell<usize>>;

/// Consecutive bytes of output: either replies or push messages.
#[derive(Debug)]
pub(super) struct Chunk {
    bytes: Vec<u8>,
    /// The total that includes these bytes, if they are push messages.
    total: Option<PushTotal>,
}

impl Chunk {
    pub(super) fn new(bytes: Vec<u8>, total: Option<&PushTotal>) -> Rc<Chunk> {
        total.inspect(|total| total.update(|held| held + bytes.len()));
        Rc::new(Chunk { bytes, total: total.cloned() })
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.total.as_ref().inspect(|total| total.update(|held| held - self.bytes.len()));
    }
}

/// A client's unsent bytes, in order.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Each chunk with the position of its first unsent byte.
    chunks: VecDeque<(Rc<Chunk>, usize)>,
    push_bytes: usize,
}

impl Backlog {
    /// Returns the size in bytes of the chunks of push messages, including their sent parts.
    pub(super) fn push_bytes(&self) -> usize {
        self.push_bytes
    }

    /// Appends a copy of `bytes`. They are push messages if a `total` is given.
    pub(super) fn copy(&mut self, bytes: &[u8], total: Option<&PushTotal>) {
        let last = self.chunks.back_mut().and_then(|(last, _)| Rc::get_mut(last)).filter(|last| {
            last.total.is_some() == total.is_some() && last.bytes.len() + bytes.len() <= CHUNK_BYTES
        });
        let Some(last) = last else { return self.share(Chunk::new(bytes.to_vec(), total), 0) };
        last.bytes.extend_from_slice(bytes);
        if let Some(total) = total {
            total.update(|held| held + bytes.len());
            self.push_bytes += bytes.len();
        }
    }

    /// Appends the bytes of `chunk` from the position `start`, without copying them.
    pub(super) fn share(&mut self, chunk: Rc<Chunk>, start: usize) {
        if chunk.total.is_some() {
            self.push_bytes += chunk.bytes.len();
        }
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
            if first.total.is_some() {
                self.push_bytes -= first.bytes.len();
            }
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
        let total = PushTotal::default();
        let (mut backlog, mut other) = (Backlog::default(), Backlog::default());
        let shared = Chunk::new(b"--efghij".to_vec(), Some(&total));
        backlog.copy(b"ab", None);
        backlog.copy(b"c", Some(&total));
        backlog.copy(b"d", Some(&total));
        backlog.share(shared.clone(), 2);
        other.share(shared, 0);
        backlog.copy(b"k", Some(&total));
        backlog.copy(b"l", None);
        assert_eq!((total.get(), backlog.push_bytes(), other.push_bytes()), (11, 11, 8));

        let mut written: Vec<u8> = Vec::new();
        let mut write = |chunk: &[u8]| {
            written.extend(chunk.iter().take(3));
            Ok(chunk.len().min(3))
        };
        while backlog.take(&mut write).unwrap() > 0 {}
        assert_eq!(written, b"abcdefghijkl");
        assert_eq!((total.get(), backlog.push_bytes()), (8, 0));
        drop(other);
        assert_eq!(total.get(), 0);
    }
}

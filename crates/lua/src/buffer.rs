//! A buffer outside the Lua heap that counts against the run's memory and work budget.

use super::budget::Budget;
use super::stack::{Fallible, Stack};

/// The maximum number of bytes copied between two polls.
const CHUNK_BYTES: usize = 1 << 16;

/// A writer that appends to a vector. The appended bytes count against the budget until the writer
/// is dropped.
pub(super) struct Metered<'a> {
    bytes: &'a mut Vec<u8>,
    start: usize,
    budget: &'a Budget,
}

impl<'a> Metered<'a> {
    pub(crate) fn new(budget: &'a Budget, bytes: &'a mut Vec<u8>) -> Metered<'a> {
        Metered { start: bytes.len(), bytes, budget }
    }

    pub(crate) fn put(&mut self, lua: &Stack<'_>, bytes: &[u8]) -> Fallible {
        lua.reserve(bytes.len())?;
        for piece in bytes.chunks(CHUNK_BYTES) {
            self.budget.hold(piece.len());
            self.bytes.extend_from_slice(piece);
            lua.spend(8 + piece.len())?;
        }
        Ok(())
    }

    /// Returns the bytes appended by this writer.
    pub(crate) fn written(&self) -> &[u8] {
        &self.bytes[self.start..]
    }
}

impl Drop for Metered<'_> {
    fn drop(&mut self) {
        self.budget.release(self.written().len());
    }
}

impl Stack<'_> {
    /// Pushes the string that `write` builds. Returns 1, the number of values pushed.
    pub(crate) fn push_built(
        &mut self,
        write: impl FnOnce(&mut Self, &mut Metered<'_>) -> Fallible,
    ) -> Fallible<i32> {
        let mut bytes = Vec::with_capacity(128);
        let mut out = Metered::new(self.budget(), &mut bytes);
        write(self, &mut out)?;
        self.push_bytes(out.written()).map(|()| 1)
    }
}

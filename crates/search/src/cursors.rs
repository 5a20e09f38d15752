//! The rows of an aggregation that a client has not read yet.
//!
//! `FT.AGGREGATE ... WITHCURSOR` computes all rows at one instant. The rows after the first page wait in the memory of
//! one partition's leader, where any node can read them. They are not replicated, so after a change of leader the
//! client gets an error, and never a part of the rows.
//!
//! A read whose reply is lost has still consumed its page, and a client or a proxy that repeats it on a new connection
//! must not get the following one. The low bits of the id in each reply therefore count the pages. A read with an
//! older id fails, unless it has the first id and comes from the connection that has received the last page.
//! Redis's ids never change, so some clients keep using the first.

use crate::error::{SearchError, SearchResult};
use crate::row::Row;
use quorate_base::meter;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::BTreeMap;

/// The most cursors of a table.
const CURSORS_MAX: usize = 1_024;

/// The most rows in a page. A read decodes them without a pause.
const PAGE_ROWS_MAX: usize = 16 << 10;

/// The time in ms for which a cursor outlasts its last page, in case that read is sent again.
const FINISHED_MS: u64 = 3_000;

/// The bits of an id that count the pages. They are 0 in a new cursor's id.
pub const PAGE_MASK: u64 = (1 << 12) - 1;

/// The error for a cursor that is finished, deleted, idle for too long, or lost.
pub const UNKNOWN_CURSOR: &str = "Cursor not found";

/// The cursors of one table.
#[derive(Debug, Default)]
pub struct Cursors {
    all: BTreeMap<u64, OpenCursor>,
    /// The time of the last maintenance, in ms.
    clock: u64,
}

/// The properties of a cursor.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CursorHead {
    /// The key prefixes of the index, which the reader must be allowed to read.
    pub prefixes: Vec<ByteBuf>,
    /// The number of rows in a page, unless the reader chooses another.
    pub count: usize,
    /// The time in ms after which an unused cursor is deleted.
    pub idle_ms: u64,
    /// The count that each reply reports.
    pub total: u64,
}

/// The identity of one read of a cursor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reader {
    /// A number that differs for each connection of the cluster. It changes after an error, which may have replaced a page.
    pub connection: u64,
    /// A number that rises with each of the connection's reads.
    pub serial: u64,
}

#[derive(Debug)]
struct OpenCursor {
    head: CursorHead,
    rows: Vec<u8>,
    /// The range of `rows` in the last page, its reader, and the count in the next read's id.
    page: std::ops::Range<usize>,
    reader: Reader,
    pages: u64,
    /// The time of the first maintenance after the last use.
    idle_since: Option<u64>,
}

impl OpenCursor {
    fn is_finished(&self) -> bool {
        self.page.end == self.rows.len()
    }
}

impl Cursors {
    /// Keeps some [encoded](Row::write) rows. Repeating this has no effect.
    ///
    /// # Errors
    /// Fails if there are too many cursors, or memory is short.
    pub fn open(&mut self, id: u64, head: CursorHead, rows: &[u8]) -> SearchResult {
        if self.all.len() >= CURSORS_MAX {
            self.all.retain(|_, cursor| !cursor.is_finished());
        }
        if self.all.len() >= CURSORS_MAX {
            return Err(
                "Too many cursors allocated for index: read them to the end, or use FT.CURSOR DEL"
                    .into(),
            );
        }
        if !meter::can_keep(self.bytes() + rows.len()) {
            return Err(SearchError::exhausted());
        }
        self.all.entry(id).or_insert_with(|| OpenCursor {
            head,
            rows: rows.to_vec(),
            page: 0..0,
            reader: Reader::default(),
            pages: 0,
            idle_since: None,
        });
        Ok(())
    }

    /// Returns the next `count` encoded rows, and the id for the next read if more follow. A node may resend its read,
    /// so the same `reader` gets the same page again.
    ///
    /// # Errors
    /// Fails if the cursor does not exist, or the reader may have missed a page.
    pub fn read(
        &mut self,
        id: u64,
        reader: Reader,
        count: Option<usize>,
    ) -> SearchResult<(CursorHead, Vec<u8>, Option<u64>)> {
        let cursor = self.all.get_mut(&(id & !PAGE_MASK)).ok_or(UNKNOWN_CURSOR)?;
        if cursor.reader != reader {
            let is_same = cursor.reader.connection == reader.connection;
            let is_late = is_same && reader.serial < cursor.reader.serial;
            let is_next =
                !is_late && (id & PAGE_MASK == cursor.pages || is_same && id & PAGE_MASK == 0);
            if !is_next || cursor.is_finished() {
                return Err(UNKNOWN_CURSOR.into());
            }
            // The count skips 0 when it wraps, or the first id would be valid again for any connection.
            (cursor.reader, cursor.pages) = (reader, cursor.pages % PAGE_MASK + 1);
            let mut rest = &cursor.rows[cursor.page.end..];
            for _ in 0..count.unwrap_or(cursor.head.count).clamp(1, PAGE_ROWS_MAX) {
                if !rest.is_empty() {
                    Row::read(&mut rest)?;
                }
            }
            cursor.page = cursor.page.end..cursor.rows.len() - rest.len();
        }
        cursor.idle_since = None;
        if cursor.is_finished() {
            cursor.head.idle_ms = FINISHED_MS;
        }
        let next = (!cursor.is_finished()).then_some(id & !PAGE_MASK | cursor.pages);
        Ok((cursor.head.clone(), cursor.rows[cursor.page.clone()].to_vec(), next))
    }

    /// Deletes a cursor, and returns whether it existed.
    pub fn close(&mut self, id: u64) -> bool {
        self.all.remove(&(id & !PAGE_MASK)).is_some_and(|cursor| !cursor.is_finished())
    }

    pub(crate) fn bytes(&self) -> usize {
        self.all.values().map(|cursor| size_of::<OpenCursor>() + cursor.rows.len()).sum()
    }

    /// Deletes the cursors that have been idle for too long. `now` is a monotonic time in ms.
    pub(crate) fn expire(&mut self, now: u64) {
        if std::mem::replace(&mut self.clock, now) != now {
            self.all.retain(|_, cursor| {
                now.saturating_sub(*cursor.idle_since.get_or_insert(now)) < cursor.head.idle_ms
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_id_fails_on_another_connection_after_any_number_of_pages() {
        let (mut cursors, mut rows, id) = (Cursors::default(), Vec::new(), PAGE_MASK + 1);
        (0..5_000).for_each(|_| Row::default().write(&mut rows));
        cursors.open(id, CursorHead::default(), &rows).unwrap();
        for serial in 1..5_000 {
            assert!(cursors.read(id, Reader { connection: 1, serial }, Some(1)).is_ok());
            assert!(
                cursors.read(id, Reader { connection: 2, serial }, Some(1)).is_err(),
                "{serial}"
            );
        }
    }
}

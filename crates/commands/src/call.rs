//! The context in which a data handler runs one operation.

use super::error::{CommandResult, refusal_text};
use super::reply::Reply;
use quorate_base::ids::{Millis, PartitionId, TableIndex};
use quorate_base::meter;
use quorate_batch::Args;
use quorate_batch::refusal::Refusal;
use quorate_store::tables::{Expires, ItemRef, KeyRef, Tables};
use quorate_store::value::WrongType;

/// The maximum value size in bytes, matching Redis's `proto-max-bulk-len`.
pub(crate) const VALUE_BYTES_MAX: usize = 512 << 20;

/// A handler that runs in the partition that holds the data.
pub type DataFn = fn(&mut Call<'_>) -> CommandResult;

/// The context that a data handler receives for one operation.
pub struct Call<'a> {
    /// The arguments, without the command name.
    pub args: Args<'a>,
    /// The selected table.
    pub table: TableIndex,
    /// The hash of the first key, which locates it in the table.
    pub hash: u64,
    /// The partition that runs the operation.
    pub partition: PartitionId,
    /// The operation's timestamp.
    pub now: Millis,
    /// The partition's tables.
    pub tables: &'a mut Tables,
    /// The reply writer.
    pub reply: Reply<'a>,
}

/// The maximum number of times that `ZUNION`, `ZINTER`, `ZDIFF`, `XREAD` and their variants accept
/// the same key. These commands read the value again for each occurrence.
const KEY_REPEATS_MAX: usize = 16;

/// Fails unless the request may allocate this many bytes. A command calls this before it allocates
/// them in one piece.
pub(crate) fn reserve(bytes: usize) -> CommandResult {
    match meter::reserve(bytes) {
        true => Ok(()),
        false => Err(refusal_text(&Refusal::Exhausted).into()),
    }
}

impl<'a> Call<'a> {
    /// Runs a handler. If it fails, its error replaces any partial reply.
    pub(crate) fn run(&mut self, handler: DataFn) {
        let begun = self.reply.bytes();
        if let Err(error) = handler(self) {
            self.reply.replace_by_error(begun, error.as_ref());
        }
    }

    /// Returns the time up to which keys and hash fields have expired: the operation's timestamp,
    /// or 0 during a hold.
    #[inline]
    pub(crate) fn expiry_time(&self) -> Millis {
        self.tables.expiry.time(self.now)
    }

    /// Returns the item stored at the key in the first argument.
    #[inline]
    pub(crate) fn get(&mut self) -> Option<ItemRef<'_>> {
        self.tables.get(self.table, self.hash, self.args.get(0))
    }

    /// Like `get`, but does not reset the item's idle time.
    pub(crate) fn peek(&mut self) -> Option<ItemRef<'_>> {
        self.tables.peek(self.table, self.hash, self.args.get(0))
    }

    /// Returns the first argument as a key.
    #[inline]
    pub(crate) fn key(&self) -> KeyRef<'a> {
        KeyRef { table: self.table, hash: self.hash, name: self.args.get(0) }
    }

    /// Returns the argument at `index` as a key.
    #[inline]
    pub(crate) fn key_at(&self, index: usize) -> KeyRef<'a> {
        KeyRef { table: self.table, hash: self.hash_of(index), name: self.args.get(index) }
    }

    /// Returns the distinct keys among the arguments at `indices`, in order. Each is given as the
    /// index of its first occurrence and the number of its occurrences.
    ///
    /// A command can name one large value a million times, so it must not read a value once per
    /// argument.
    pub(crate) fn distinct_keys(
        &self,
        indices: impl Iterator<Item = usize>,
    ) -> Vec<(usize, usize)> {
        let mut keys = std::collections::BTreeMap::new();
        indices.for_each(|index| keys.entry(self.args.get(index)).or_insert((index, 0)).1 += 1);
        let mut keys: Vec<(usize, usize)> = keys.into_values().collect();
        keys.sort_unstable();
        keys
    }

    /// Fails if a key occurs more than [`KEY_REPEATS_MAX`] times among the arguments at `indices`.
    /// This is for commands that have to read a value again for each occurrence.
    pub(crate) fn limit_repeats(&self, indices: std::ops::Range<usize>) -> CommandResult {
        if indices.len() > KEY_REPEATS_MAX
            && self.distinct_keys(indices).iter().any(|(_, count)| *count > KEY_REPEATS_MAX)
        {
            return Err(format!(
                "ERR this command accepts the same key at most {KEY_REPEATS_MAX} times"
            )
            .into());
        }
        Ok(())
    }

    /// Returns the length of the string at the first key, or 0 if the key is missing.
    pub(crate) fn string_len(&mut self) -> Result<usize, WrongType> {
        self.get().map_or(Ok(0), |item| item.value().string().map(<[u8]>::len))
    }

    /// Stores a string at the first key.
    #[inline]
    pub(crate) fn put(&mut self, value: &[u8], expires: Expires) {
        self.tables.put(self.table, self.hash, self.args.get(0), value, expires);
    }

    /// Removes the first key, and returns whether it existed.
    pub(crate) fn remove(&mut self) -> bool {
        self.tables.remove(self.table, self.hash, self.args.get(0))
    }

    /// Returns the hash of the key at `index`. The first key's hash is precomputed.
    #[inline]
    pub(crate) fn hash_of(&self, index: usize) -> u64 {
        match index {
            0 => self.hash,
            _ => self.tables.hasher().hash(self.args.get(index)),
        }
    }
}

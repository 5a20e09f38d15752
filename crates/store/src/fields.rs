//! Large hashes and sets, stored in small copy-on-write blocks.
//!
//! [`Fields`] is a hash of any size and [`MemberSet`] is a set. Both use the same three-level tree,
//! ordered by the top 32 bits of each element's 64-bit hash:
//!
//! ```text
//!   collection:  | region | region | ..          a few hundred at 10 million elements
//!                    |
//!   region:      | block | block | ..            up to 256
//!                   |
//!   block:       | tags and lengths | free | bodies |       normally up to 2 KiB
//! ```
//!
//! - **Lookup time**: hashes are uniformly distributed, so a lookup estimates the index of the
//!   region or block by interpolation and checks the 16 nearest boundaries. It then incurs cache
//!   misses for the block's *tags* (one hash byte per element) and for the element's bytes (its
//!   *body*), which normally share one allocation.
//! - **Memory**: for short elements without expiry, the overhead is two bytes per set member and
//!   three per hash field, plus a share of the block's free space (see `bytes`).
//! - **No long pauses**: growth splits one block or region at a time, and never rehashes the whole
//!   collection.
//! - **Clones** share regions and blocks. A write copies only the shared ones that it modifies.
//!
//! A scan makes one ascending pass over the hash space, so it terminates despite concurrent changes
//! and returns every element that is present throughout.

mod block;
mod region;
mod tree;

use crate::key::KeyHasher;
use crate::relocation::{Relocate, Walk};
use block::StoredField;
use quorate_base::error::Damaged;
use quorate_base::ids::Millis;
use quorate_base::random::Random;
use smallvec::SmallVec;
use std::ops::Deref;
use std::sync::atomic::{AtomicU32, Ordering};
use tree::HashTree;

/// A field of a hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Field<'a> {
    /// The field's name.
    pub name: &'a [u8],
    /// The field's value.
    pub value: &'a [u8],
    /// The field's expiry time, if it has one.
    pub expires: Option<Millis>,
}

impl Field<'_> {
    /// Returns whether the field has expired at `now`. A field is already expired at exactly its
    /// expiry time.
    #[inline]
    pub fn is_expired(&self, now: Millis) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }

    /// Appends the field to a serialised piece.
    fn put(&self, out: &mut Vec<u8>) {
        put_number(out, self.name.len() as u64);
        out.extend_from_slice(self.name);
        // The lowest bit indicates whether an expiry time follows.
        put_number(out, (self.value.len() as u64) << 1 | u64::from(self.expires.is_some()));
        out.extend_from_slice(self.value);
        if let Some(expires) = self.expires {
            out.extend_from_slice(&expires.0.to_le_bytes());
        }
    }
}

impl<'a> From<StoredField<'a>> for Field<'a> {
    #[inline]
    fn from(element: StoredField<'a>) -> Field<'a> {
        let StoredField { name, value, expires } = element;
        Field { name: name.bytes, value: value.bytes, expires }
    }
}

/// A large hash.
#[derive(Clone)]
pub struct Fields {
    tree: HashTree<2>,
    live_hint: LiveBlockHint,
}

/// The hash prefix of the block in which an unexpired field was last found. The next search starts
/// there, because earlier blocks may contain millions of expired fields.
#[derive(Default)]
struct LiveBlockHint(AtomicU32);

impl Clone for LiveBlockHint {
    fn clone(&self) -> LiveBlockHint {
        LiveBlockHint(self.0.load(Ordering::Relaxed).into())
    }
}

impl Fields {
    /// Creates an empty hash. The hasher's seed must be kept secret, or clients could craft
    /// colliding fields.
    pub fn new(hasher: KeyHasher) -> Fields {
        Fields { tree: HashTree::new(hasher), live_hint: LiveBlockHint::default() }
    }

    /// Returns the number of fields, including expired ones that have not been removed yet.
    #[inline]
    pub fn len(&self) -> usize {
        self.tree.len()
    }

    /// Returns whether the hash is empty.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the memory usage in bytes. Shared memory is counted in full for every clone.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.tree.bytes()
    }

    /// Returns the field called `name`, even if it has expired.
    #[inline]
    pub fn get(&self, name: &[u8]) -> Option<Field<'_>> {
        self.tree.get(name).map(Field::from)
    }

    /// Sets a field's value and expiry time. Returns whether the field is new.
    #[inline]
    pub fn insert(&mut self, name: &[u8], value: &[u8], expires: Option<Millis>) -> bool {
        self.tree.insert(StoredField::new(name, value, expires))
    }

    /// Removes a field. Returns whether it was present.
    #[inline]
    pub fn remove(&mut self, name: &[u8]) -> bool {
        self.tree.remove(name)
    }

    /// Returns all fields, including expired ones, in unspecified order.
    pub fn iter(&self) -> impl Iterator<Item = Field<'_>> {
        self.tree.iter().map(Field::from)
    }

    /// Visits about `budget` fields starting at `cursor`, and returns the next cursor. A scan
    /// starts and ends with cursor 0. Cursors are less than 2^32.
    ///
    /// A field that is present throughout the scan is visited exactly once. The scan terminates
    /// regardless of changes between calls.
    pub fn scan<'a>(&'a self, cursor: u64, budget: usize, visit: &mut dyn FnMut(Field<'a>)) -> u64 {
        scan(&self.tree, cursor, budget, &mut |element| visit(element.into()))
    }

    /// Visits the fields from the cursor `from` until `visit` returns false. Returns the next cursor, if any.
    pub(crate) fn walk(&self, from: u32, mut visit: impl FnMut(Field<'_>) -> bool) -> Option<u32> {
        self.tree.walk(from, usize::MAX, |element| visit(element.into()))
    }

    /// Returns a uniformly random field, which may have expired. Another replica may choose another.
    pub fn sample(&self, random: u64) -> Option<Field<'_>> {
        self.tree.nth_stored(rank(self.len(), random)).map(Field::from)
    }

    /// Returns the earliest expiry time of any field.
    #[inline]
    pub fn earliest_expiry(&self) -> Option<Millis> {
        self.tree.earliest_expiry()
    }

    /// Returns the number of unexpired fields at `now`. Takes constant time if no field has
    /// expired.
    pub fn live(&self, now: Millis) -> usize {
        match self.earliest_expiry() {
            Some(soonest) if soonest <= now => self.len() - self.tree.expired(now).count(),
            _ => self.len(),
        }
    }

    /// Returns whether any field is unexpired at `now`.
    pub(crate) fn has_live(&self, now: Millis) -> bool {
        let last = self.live_hint.0.load(Ordering::Relaxed);
        let found = self.tree.find_live_block(last, now);
        let found = found.or_else(|| self.tree.find_live_block(0, now).filter(|_| last > 0));
        self.live_hint.0.store(found.unwrap_or(0), Ordering::Relaxed);
        found.is_some()
    }

    /// Returns the number of expired fields at `now`, counting at most `most`.
    pub fn expired(&self, now: Millis, most: usize) -> usize {
        self.tree.expired(now).take(most).count()
    }

    /// Removes at most `most` fields that have expired at `now`. The choice does not depend on the
    /// block layout, so equal hashes remain equal.
    pub fn expire(&mut self, now: Millis, most: usize) {
        for name in self.tree.first_expired(now, most) {
            self.remove(&name);
        }
    }

    /// Serialises a piece of the hash: appends about `budget` bytes of fields, and at least one
    /// field, to `out`. Starts at position `at`, which is 0 for the first piece. Returns the next
    /// position, or `None` at the end.
    ///
    /// Call this on a clone that does not change between pieces.
    pub fn piece(&self, at: u64, budget: usize, out: &mut Vec<u8>) -> Option<u64> {
        piece(&self.tree, at, budget, out, |field, out| Field::from(field).put(out))
    }

    /// Inserts the fields of a serialised piece. Fails on invalid input, possibly after inserting
    /// some fields.
    pub fn take(&mut self, mut piece: &[u8]) -> Result<(), Damaged> {
        while !piece.is_empty() {
            let name = take_number(&mut piece)?;
            let name = take_bytes(&mut piece, name)?;
            let value = take_number(&mut piece)?;
            let expires = value & 1 == 1;
            let value = take_bytes(&mut piece, value >> 1)?;
            let expires = if expires { Some(take_expiry(&mut piece)?) } else { None };
            if !self.insert(name, value, expires) {
                return Err("duplicate field".into());
            }
        }
        Ok(())
    }

    /// Performs one step of lazily freeing a deleted hash, which takes tens of microseconds.
    /// Returns whether more remains.
    pub fn shrink(&mut self) -> bool {
        self.tree.shrink()
    }
}

/// A large set.
#[derive(Clone)]
pub struct MemberSet {
    tree: HashTree<1>,
}

impl MemberSet {
    /// Creates an empty set. The hasher's seed must be kept secret, or clients could craft
    /// colliding members.
    pub fn new(hasher: KeyHasher) -> MemberSet {
        MemberSet { tree: HashTree::new(hasher) }
    }

    /// Returns the number of members.
    #[inline]
    pub fn len(&self) -> usize {
        self.tree.len()
    }

    /// Returns whether the set is empty.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the memory usage in bytes. Shared memory is counted in full for every clone.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.tree.bytes()
    }

    /// Returns whether the set contains `member`.
    #[inline]
    pub fn contains(&self, member: &[u8]) -> bool {
        self.tree.get(member).is_some()
    }

    /// Adds a member. Returns whether it is new.
    #[inline]
    pub fn insert(&mut self, member: &[u8]) -> bool {
        self.tree.insert(StoredField::new(member, &[], None))
    }

    /// Removes a member. Returns whether it was present.
    #[inline]
    pub fn remove(&mut self, member: &[u8]) -> bool {
        self.tree.remove(member)
    }

    /// Returns all members in unspecified order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.tree.iter().map(|element| element.name.bytes)
    }

    /// Visits about `budget` members starting at `cursor`, and returns the next cursor. See
    /// [`Fields::scan`].
    pub fn scan<'a>(&'a self, cursor: u64, budget: usize, visit: &mut dyn FnMut(&'a [u8])) -> u64 {
        scan(&self.tree, cursor, budget, &mut |element| visit(element.name.bytes))
    }

    /// Returns a member chosen by the random value `random`. The choice is uniform if `random` is,
    /// and is the same on every replica.
    ///
    /// The value `random` is mapped to a rank among the members, ordered by hash and then by bytes.
    /// The result therefore depends only on `random`, the members and the cluster-wide hasher.
    /// [`pick_from`] selects the same member from a set in any other encoding.
    pub fn pick(&self, random: u64) -> Option<&[u8]> {
        self.tree.nth(rank(self.len(), random)).map(|element| element.name.bytes)
    }

    /// Like [`MemberSet::pick`], but hashes no member. Another replica may choose another one.
    pub fn sample(&self, random: u64) -> Option<&[u8]> {
        self.tree.nth_stored(rank(self.len(), random)).map(|element| element.name.bytes)
    }

    /// Serialises a piece of the set to `out`, starting at position `at`. See [`Fields::piece`].
    pub fn piece(&self, at: u64, budget: usize, out: &mut Vec<u8>) -> Option<u64> {
        piece(&self.tree, at, budget, out, |member, out| {
            put_number(out, member.name.bytes.len() as u64);
            out.extend_from_slice(member.name.bytes);
        })
    }

    /// Inserts the members of a serialised piece. Fails on invalid input, possibly after inserting
    /// some members.
    pub fn take(&mut self, mut piece: &[u8]) -> Result<(), Damaged> {
        while !piece.is_empty() {
            let member = take_number(&mut piece)?;
            if !self.insert(take_bytes(&mut piece, member)?) {
                return Err("duplicate member".into());
            }
        }
        Ok(())
    }

    /// Performs one step of lazily freeing a deleted set, which takes tens of microseconds. Returns
    /// whether more remains.
    pub fn shrink(&mut self) -> bool {
        self.tree.shrink()
    }
}

/// Returns the member that [`MemberSet::pick`] would select from a set of these `len` members,
/// which may be in any order.
pub(crate) fn pick_from<T: Deref<Target = [u8]>>(
    hasher: KeyHasher,
    len: usize,
    members: impl Iterator<Item = T>,
    random: u64,
) -> Option<T> {
    let mut members: Vec<T> = members.collect();
    let hashes: Vec<u64> = members.iter().map(|member| hasher.digest(member)).collect();
    let nth = nth_by_hash(&hashes, |at| &members[at], rank(len, random))?;
    Some(members.swap_remove(nth))
}

/// Maps `random` to a uniformly distributed rank below `len`. Consecutive inputs are acceptable,
/// because the value is mixed first.
pub(crate) fn rank(len: usize, random: u64) -> usize {
    Random::new(random).below(len as u64) as usize
}

/// Returns the index of the element with the given `rank` when ordered by hash and then by name.
fn nth_by_hash<'a>(hashes: &[u64], name: impl Fn(usize) -> &'a [u8], rank: usize) -> Option<usize> {
    if rank >= hashes.len() {
        return None;
    }
    let (_, &mut nth, _) = hashes.to_vec().select_nth_unstable(rank);
    let before = hashes.iter().filter(|&&hash| hash < nth).count();
    let mut alike: SmallVec<usize, 4> = (0..hashes.len()).filter(|&at| hashes[at] == nth).collect();
    if alike.len() > 1 {
        alike.sort_unstable_by_key(|&at| name(at));
    }
    alike.get(rank - before).copied()
}

fn scan<'a, const COLUMNS: usize>(
    tree: &'a HashTree<COLUMNS>,
    cursor: u64,
    budget: usize,
    visit: &mut dyn FnMut(StoredField<'a>),
) -> u64 {
    let mut visited = 0;
    let next = u32::try_from(cursor).ok().and_then(|from| {
        tree.walk(from, budget, |element| {
            visit(element);
            visited += 1;
            visited < budget
        })
    });
    next.map_or(0, u64::from)
}

fn piece<const COLUMNS: usize>(
    tree: &HashTree<COLUMNS>,
    at: u64,
    budget: usize,
    out: &mut Vec<u8>,
    put: impl Fn(StoredField<'_>, &mut Vec<u8>),
) -> Option<u64> {
    let full = out.len().saturating_add(budget);
    let next = tree.walk(u32::try_from(at).ok()?, usize::MAX, |element| {
        put(element, out);
        out.len() < full
    });
    next.map(u64::from)
}

/// Appends `number` as an unsigned LEB128 varint: seven bits per byte, least significant first.
fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn take_number(piece: &mut &[u8]) -> Result<u64, Damaged> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let (&byte, rest) = piece.split_first().ok_or("unterminated length")?;
        *piece = rest;
        let bits = u64::from(byte & 0x7f);
        if bits << shift >> shift != bits || byte == 0 && shift > 0 {
            return Err("invalid length".into());
        }
        number |= bits << shift;
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Err("unterminated length".into())
}

fn take_bytes<'a>(piece: &mut &'a [u8], len: u64) -> Result<&'a [u8], Damaged> {
    let len = usize::try_from(len).unwrap_or(usize::MAX);
    let (bytes, rest) = piece.split_at_checked(len).ok_or("truncated element")?;
    *piece = rest;
    Ok(bytes)
}

/// The maximum expiry time of a field. It is limited to 46 bits, as in Redis.
pub const EXPIRY_MAX: Millis = Millis((1 << 46) - 1);

fn take_expiry(piece: &mut &[u8]) -> Result<Millis, Damaged> {
    let (&bytes, rest) = piece.split_first_chunk().ok_or("truncated expiry")?;
    *piece = rest;
    let expires = Millis(u64::from_le_bytes(bytes));
    if expires == block::NEVER { Err("invalid expiry".into()) } else { Ok(expires.min(EXPIRY_MAX)) }
}

impl Relocate for Fields {
    fn relocate(&mut self, walk: &mut Walk) {
        self.tree.relocate(walk);
    }
}

impl Relocate for MemberSet {
    fn relocate(&mut self, walk: &mut Walk) {
        self.tree.relocate(walk);
    }
}

#[cfg(test)]
mod tests;

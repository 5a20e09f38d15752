//! Large hashes and sets: fields and members by hash, in small blocks that clones share.
//!
//! [`Fields`] is a hash of any size, [`MemberSet`] a set. Both are the same tree of three levels,
//! ordered by the top half of a 64-bit hash:
//!
//! ```text
//!   the collection:  | region | region | ..          some hundred at 10 million elements
//!                        |
//!   a region:        | block | block | ..            up to 256
//!                       |
//!   a block:         | tags and lengths | free | bodies |       up to 2 KiB
//! ```
//!
//! - **Time**: hashes are spread evenly, so one guesses where in a list the right region or block is,
//!   and looks at its neighbours in one cache line. A search then misses the cache for the block's
//!   heads and for the element, which are one allocation.
//! - **Memory**: a member takes two bytes beside its own, a field three, and each its part of the
//!   room that a block has left (`bytes`).
//! - **No pause**: the longest thing that is ever moved is a region's list of blocks.
//! - **Clones** share regions and blocks. A write copies what it changes of them, if it is shared.
//! - **Order**: by hash only. A scan goes through the hashes once, from the least to the greatest,
//!   so it comes to its end whatever happens meanwhile, and misses nothing that is there throughout.
//!   What is scanned here may be inserted into another collection in that order, which makes no
//!   block long: blocks split where they are full, and not in turn.

mod block;
mod region;
mod tree;

use crate::tables::KeyHasher;
use block::StoredField;
use quorate_base::ids::Millis;
use smallvec::SmallVec;
use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering};
use tree::HashTree;

/// A field of a hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Field<'a> {
    /// Its name.
    pub name: &'a [u8],
    /// Its value.
    pub value: &'a [u8],
    /// When it expires, if ever.
    pub expires: Option<Millis>,
}

impl Field<'_> {
    /// Whether it is expired at `now`: its last moment is the one before its expiry.
    #[inline]
    pub fn is_expired(&self, now: Millis) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }

    /// Writes it as it is in a piece.
    fn put(&self, out: &mut Vec<u8>) {
        put_number(out, self.name.len() as u64);
        out.extend_from_slice(self.name);
        // The lowest bit tells whether an expiry follows.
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
    living: LivingRegion,
}

/// Where a field was found last that is not expired: those before it may be a million that are.
#[derive(Default)]
struct LivingRegion(AtomicUsize);

impl Clone for LivingRegion {
    fn clone(&self) -> LivingRegion {
        LivingRegion(self.0.load(Ordering::Relaxed).into())
    }
}

impl Fields {
    /// A hash without fields. The hasher's seed is to be kept from clients, who could make fields
    /// that collide.
    pub fn new(hasher: KeyHasher) -> Fields {
        Fields { tree: HashTree::new(hasher), living: LivingRegion::default() }
    }

    /// How many fields there are, expired ones too.
    #[inline]
    pub fn len(&self) -> usize {
        self.tree.len()
    }

    /// Whether there are none.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The memory held. What is shared with clones counts in each of them.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.tree.bytes()
    }

    /// The field of this name.
    #[inline]
    pub fn get(&self, name: &[u8]) -> Option<Field<'_>> {
        self.tree.get(name).map(Field::from)
    }

    /// Gives a field its value and its expiry. True: it is new.
    #[inline]
    pub fn insert(&mut self, name: &[u8], value: &[u8], expires: Option<Millis>) -> bool {
        self.tree.insert(StoredField::new(name, value, expires))
    }

    /// Removes a field. False: there was none.
    #[inline]
    pub fn remove(&mut self, name: &[u8]) -> bool {
        self.tree.remove(name)
    }

    /// All fields, in no order to speak of.
    pub fn iter(&self) -> impl Iterator<Item = Field<'_>> {
        self.tree.iter().map(Field::from)
    }

    /// Visits fields from `cursor` on, about `budget` of them; returns the next cursor. Zero is the
    /// beginning and the end; cursors are less than two to the power of 32.
    ///
    /// A field that is there throughout a scan is visited, and only once if it is not removed
    /// meanwhile. A scan comes to its end however the hash changes.
    pub fn scan<'a>(&'a self, cursor: u64, budget: usize, visit: &mut dyn FnMut(Field<'a>)) -> u64 {
        scan(&self.tree, cursor, budget, &mut |element| visit(element.into()))
    }

    /// One of the fields, each as likely: as [`MemberSet::pick`] does it.
    pub fn pick(&self, dice: u64) -> Option<Field<'_>> {
        self.tree.nth(rank(self.len(), dice)).map(Field::from)
    }

    /// The earliest expiry of a field.
    #[inline]
    pub fn soonest(&self) -> Option<Millis> {
        self.tree.soonest()
    }

    /// How many fields are not expired at `now`. Takes no time unless some are.
    pub fn live(&self, now: Millis) -> usize {
        match self.soonest() {
            Some(soonest) if soonest <= now => self.len() - self.tree.expired(now).count(),
            _ => self.len(),
        }
    }

    /// Whether there is a field that is not expired at `now`.
    pub(crate) fn has_live(&self, now: Millis) -> bool {
        let last = self.living.0.load(Ordering::Relaxed);
        let found = self.tree.living_region(last, now);
        let found = found.or_else(|| self.tree.living_region(0, now).filter(|_| last > 0));
        self.living.0.store(found.unwrap_or(0), Ordering::Relaxed);
        found.is_some()
    }

    /// How many fields are expired at `now`, counted up to so many.
    pub fn expired(&self, now: Millis, most: usize) -> usize {
        self.tree.expired(now).take(most).count()
    }

    /// Removes fields that are expired at `now`, at most so many. Which these are follows from the
    /// fields alone: hashes that are equal stay so.
    pub fn expire(&mut self, now: Millis, most: usize) {
        for name in self.tree.first_expired(now, most) {
            self.remove(&name);
        }
    }

    /// Appends some fields from position `at` (0 = start) to `out`, about `budget` bytes of them and
    /// at least one; returns the next position, none at the end. Asked of a clone that does not
    /// change.
    pub fn piece(&self, at: u64, budget: usize, out: &mut Vec<u8>) -> Option<u64> {
        piece(&self.tree, at, budget, out, |field, out| Field::from(field).put(out))
    }

    /// Adds the fields of a piece. Bytes that are none are refused, after some fields perhaps.
    pub fn take(&mut self, mut piece: &[u8]) -> Result<(), &'static str> {
        while !piece.is_empty() {
            let name = take_number(&mut piece)?;
            let name = take_bytes(&mut piece, name)?;
            let value = take_number(&mut piece)?;
            let expires = value & 1 == 1;
            let value = take_bytes(&mut piece, value >> 1)?;
            let expires = if expires { Some(take_expiry(&mut piece)?) } else { None };
            if !self.insert(name, value, expires) {
                return Err("a field that is there twice");
            }
        }
        Ok(())
    }

    /// Frees some of the fields, some tens of microseconds' worth; false once there are none.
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
    /// A set without members. The hasher's seed is to be kept from clients, who could make members
    /// that collide.
    pub fn new(hasher: KeyHasher) -> MemberSet {
        MemberSet { tree: HashTree::new(hasher) }
    }

    /// How many members there are.
    #[inline]
    pub fn len(&self) -> usize {
        self.tree.len()
    }

    /// Whether there are none.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The memory held. What is shared with clones counts in each of them.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.tree.bytes()
    }

    /// Whether the set has a member.
    #[inline]
    pub fn contains(&self, member: &[u8]) -> bool {
        self.tree.get(member).is_some()
    }

    /// Adds a member. True: it is new.
    #[inline]
    pub fn insert(&mut self, member: &[u8]) -> bool {
        self.tree.insert(StoredField::new(member, &[], None))
    }

    /// Removes a member. False: there was none.
    #[inline]
    pub fn remove(&mut self, member: &[u8]) -> bool {
        self.tree.remove(member)
    }

    /// All members, in no order to speak of.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.tree.iter().map(|element| element.name.bytes)
    }

    /// Visits members from `cursor` on, about `budget` of them; returns the next cursor: as
    /// [`Fields::scan`].
    pub fn scan<'a>(&'a self, cursor: u64, budget: usize, visit: &mut dyn FnMut(&'a [u8])) -> u64 {
        scan(&self.tree, cursor, budget, &mut |element| visit(element.name.bytes))
    }

    /// One of the members, each as likely if the dice are: the same on every replica.
    ///
    /// It is the member of a rank that follows from the dice, in the order of the members' hashes
    /// (and of their bytes, where these are equal). So it depends on nothing but the dice, the
    /// members, and the hasher, which is the cluster's. [`pick_from`] picks the same one from
    /// members that are kept in another way.
    pub fn pick(&self, dice: u64) -> Option<&[u8]> {
        self.tree.nth(rank(self.len(), dice)).map(|element| element.name.bytes)
    }

    /// Appends some members from position `at` to `out`: as [`Fields::piece`].
    pub fn piece(&self, at: u64, budget: usize, out: &mut Vec<u8>) -> Option<u64> {
        piece(&self.tree, at, budget, out, |member, out| {
            put_number(out, member.name.bytes.len() as u64);
            out.extend_from_slice(member.name.bytes);
        })
    }

    /// Adds the members of a piece. Bytes that are none are refused, after some members perhaps.
    pub fn take(&mut self, mut piece: &[u8]) -> Result<(), &'static str> {
        while !piece.is_empty() {
            let member = take_number(&mut piece)?;
            if !self.insert(take_bytes(&mut piece, member)?) {
                return Err("a member that is there twice");
            }
        }
        Ok(())
    }

    /// Frees some of the members, some tens of microseconds' worth; false once there are none.
    pub fn shrink(&mut self) -> bool {
        self.tree.shrink()
    }
}

/// What [`MemberSet::pick`] picks from a set of these `len` members, which come in any order.
pub(crate) fn pick_from<T: Deref<Target = [u8]>>(
    hasher: KeyHasher,
    len: usize,
    members: impl Iterator<Item = T>,
    dice: u64,
) -> Option<T> {
    let mut members: Vec<T> = members.collect();
    let hashes: Vec<u64> = members.iter().map(|member| hasher.hash(member)).collect();
    let nth = nth_by_hash(&hashes, |at| &members[at], rank(len, dice))?;
    Some(members.swap_remove(nth))
}

/// A rank below `len`, each as likely if the dice are. Dice that follow each other will do.
fn rank(len: usize, dice: u64) -> usize {
    // The finaliser of SplitMix64: one number for each, none twice.
    let mixed = dice.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    let mixed = mixed ^ mixed >> 31;
    ((u128::from(mixed) * len as u128) >> 64) as usize
}

/// Which element has `rank` others before it, in the order of their hashes and names.
fn nth_by_hash<'a>(hashes: &[u64], name: impl Fn(usize) -> &'a [u8], rank: usize) -> Option<usize> {
    if rank >= hashes.len() {
        return None;
    }
    let (_, &mut nth, _) = hashes.to_vec().select_nth_unstable(rank);
    let before = hashes.iter().filter(|&&hash| hash < nth).count();
    let mut alike: SmallVec<[usize; 4]> =
        (0..hashes.len()).filter(|&at| hashes[at] == nth).collect();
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
        tree.walk(from, |element| {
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
    let next = tree.walk(u32::try_from(at).ok()?, |element| {
        put(element, out);
        out.len() < full
    });
    next.map(u64::from)
}

/// Writes a number in groups of seven bits, the lowest first.
fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn take_number(piece: &mut &[u8]) -> Result<u64, &'static str> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let (&byte, rest) = piece.split_first().ok_or("a length without an end")?;
        *piece = rest;
        let bits = u64::from(byte & 0x7f);
        if bits << shift >> shift != bits || byte == 0 && shift > 0 {
            return Err("a length that is none");
        }
        number |= bits << shift;
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Err("a length without an end")
}

fn take_bytes<'a>(piece: &mut &'a [u8], len: u64) -> Result<&'a [u8], &'static str> {
    let len = usize::try_from(len).unwrap_or(usize::MAX);
    let (bytes, rest) = piece.split_at_checked(len).ok_or("an element that is cut")?;
    *piece = rest;
    Ok(bytes)
}

/// The latest expiry time of a field: 46 bits, as in Redis.
pub const EXPIRY_MAX: Millis = Millis((1 << 46) - 1);

fn take_expiry(piece: &mut &[u8]) -> Result<Millis, &'static str> {
    let (&bytes, rest) = piece.split_first_chunk().ok_or("an expiry that is cut")?;
    *piece = rest;
    let expires = Millis(u64::from_le_bytes(bytes));
    if expires == block::NEVER {
        Err("an expiry that is none")
    } else {
        Ok(expires.min(EXPIRY_MAX))
    }
}

#[cfg(test)]
mod tests;

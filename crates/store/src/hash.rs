//! The hash type: a map from fields to values, either *packed* into one byte string or, in its
//! *large* form, stored in a tree of blocks.
//!
//! Fields can expire. Only the large form stores expiries, so setting the first one converts a
//! packed hash. Reads never see expired fields, and [`Tables`](super::tables::Tables) removes them
//! incrementally.

use crate::collection::{Draft, Form};
use crate::fields::Fields;
use crate::key::KeyHasher;
use crate::packed::{Element, Packed, PackedMut, Text};
use crate::value::Large;
use crate::value::{Encoding, Value, WrongType};
use quorate_base::ids::Millis;

/// A borrowed hash.
#[derive(Clone, Copy)]
pub enum HashRef<'a> {
    /// A packed hash.
    Packed(Packed<'a>),
    /// A large hash, with the time at which field expiry is evaluated.
    Large(&'a Fields, Millis),
}

impl<'a> HashRef<'a> {
    /// The empty hash, which represents an absent key.
    pub const EMPTY: HashRef<'static> = HashRef::Packed(Packed::EMPTY);

    /// Interprets `value` as a hash at time `now`.
    ///
    /// # Errors
    /// Fails if the value is not a hash.
    #[inline]
    pub fn of(value: Value<'a>, now: Millis) -> Result<HashRef<'a>, WrongType> {
        match value {
            Value::Encoded(Encoding::PackedHash, bytes) => Ok(HashRef::Packed(Packed::new(bytes))),
            Value::Large(Large::Hash(fields)) => Ok(HashRef::Large(fields, now)),
            _ => Err(WrongType),
        }
    }

    /// Returns the number of live fields.
    pub fn len(self) -> usize {
        match self {
            HashRef::Packed(packed) => packed.len() / 2,
            HashRef::Large(fields, now) => fields.live(now),
        }
    }

    /// Returns whether there are no live fields.
    pub fn is_empty(self) -> bool {
        match self {
            HashRef::Packed(packed) => packed.is_empty(),
            HashRef::Large(fields, now) => !fields.has_live(now),
        }
    }

    /// Returns the value of a field.
    #[inline]
    pub fn get(self, field: &[u8]) -> Option<Text<'a>> {
        Some(self.get_with_expiry(field)?.0)
    }

    /// Returns the value of a field and its expiry time, if any.
    #[inline]
    pub fn get_with_expiry(self, field: &[u8]) -> Option<(Text<'a>, Option<Millis>)> {
        match self {
            HashRef::Packed(packed) => {
                packed.find_pair(Element::new(field)).map(|(_, value)| (value.text(), None))
            }
            HashRef::Large(fields, now) => {
                let field = fields.get(field).filter(|field| !field.is_expired(now))?;
                Some((Text::Bytes(field.value), field.expires))
            }
        }
    }

    /// Visits all fields with their values.
    pub fn for_each(self, mut visit: impl FnMut(Text<'a>, Text<'a>)) {
        match self {
            HashRef::Packed(packed) => {
                packed.pairs().for_each(|(name, value)| visit(name.text(), value.text()));
            }
            HashRef::Large(fields, now) => {
                fields.iter().filter(|field| !field.is_expired(now)).for_each(|field| {
                    visit(Text::Bytes(field.name), Text::Bytes(field.value));
                });
            }
        }
    }

    /// Visits about `budget` fields and their values, starting at `cursor`. Returns the next
    /// cursor, or 0 at the end. A packed hash is visited completely in one call.
    pub fn scan(
        self,
        cursor: u64,
        budget: usize,
        visit: &mut dyn FnMut(Text<'_>, Text<'_>),
    ) -> u64 {
        match self {
            HashRef::Packed(_) => {
                self.for_each(visit);
                0
            }
            HashRef::Large(fields, now) => fields.scan(cursor, budget, &mut |field| {
                if !field.is_expired(now) {
                    visit(Text::Bytes(field.name), Text::Bytes(field.value));
                }
            }),
        }
    }

    /// Returns a field and its value, selected uniformly by the 64 random bits in `random`.
    pub fn pick(self, hasher: KeyHasher, random: u64) -> Option<(Text<'a>, Text<'a>)> {
        /// The maximum number of random picks to try while they hit expired fields. After that, the
        /// first live field is returned.
        const PICKS_MAX: u64 = 32;
        match self {
            HashRef::Packed(packed) => {
                let nth = (u128::from(random) * self.len() as u128) >> 64;
                packed.pairs().nth(nth as usize).map(|(name, value)| (name.text(), value.text()))
            }
            HashRef::Large(fields, now) => {
                let throw = |nth: u64| hasher.digest(&(random ^ nth).to_le_bytes());
                let mut picks = (0..PICKS_MAX).filter_map(|nth| fields.sample(throw(nth)));
                let live = picks.find(|field| !field.is_expired(now));
                live.or_else(|| fields.iter().find(|field| !field.is_expired(now)))
                    .map(|field| (Text::Bytes(field.name), Text::Bytes(field.value)))
            }
        }
    }
}

/// A hash that is being edited.
pub struct HashMut<'e>(Draft<'e>);

impl<'e> HashMut<'e> {
    /// Starts editing `draft`, which must hold a hash.
    pub(super) fn new(draft: Draft<'e>) -> HashMut<'e> {
        HashMut(draft)
    }

    /// Finishes editing and returns the draft.
    pub(super) fn end(self) -> Draft<'e> {
        self.0
    }
}

impl HashMut<'_> {
    /// Returns a read-only view of the hash.
    pub fn as_ref(&self) -> HashRef<'_> {
        let large = match &self.0.form {
            Form::Packed(_, bytes) => return HashRef::Packed(Packed::new(bytes)),
            Form::Large(large) => large,
            Form::Grown(large) => &**large,
        };
        match large {
            Large::Hash(fields) => HashRef::Large(fields, self.0.now),
            _ => HashRef::EMPTY,
        }
    }

    /// Sets a field and clears its expiry. Returns whether the field is new.
    pub fn set(&mut self, field: &[u8], value: &[u8]) -> bool {
        self.0.changed = true;
        let limits = self.0.thresholds;
        if let Form::Packed(_, bytes) = &mut self.0.form {
            let mut packed = PackedMut::new(bytes);
            let fits = field.len().max(value.len()) <= limits.hash_value
                && packed.as_ref().len() / 2 <= limits.hash_entries;
            if fits && let Ok(new) = packed.set_pair(Element::new(field), Element::new(value)) {
                if packed.as_ref().len() / 2 > limits.hash_entries {
                    self.grow(None);
                }
                return new;
            }
        }
        self.put(field, value, None)
    }

    /// Sets a field with an optional expiry. Returns whether the field is new.
    pub fn set_with_expiry(&mut self, field: &[u8], value: &[u8], expires: Option<Millis>) -> bool {
        match expires {
            None => self.set(field, value),
            expires => self.put(field, value, expires),
        }
    }

    /// Replaces the expiry of a field, or clears it if `expires` is `None`. Does nothing if the
    /// field is absent or expired.
    pub fn set_expiry(&mut self, field: &[u8], expires: Option<Millis>) {
        let Some((value, before)) = self.as_ref().get_with_expiry(field) else { return };
        if before == expires {
            // One command can name a field a million times, and each rewrite copies the value.
            self.0.changed = true;
            return;
        }
        let value = value.to_vec();
        self.put(field, &value, expires);
    }

    fn put(&mut self, field: &[u8], value: &[u8], expires: Option<Millis>) -> bool {
        self.0.changed = true;
        let now = self.0.now;
        self.grow(Some(field)).is_some_and(|fields| {
            let hides = hides(fields, field, now);
            fields.insert(field, value, expires) || hides
        })
    }

    /// Removes a field. Returns whether it existed.
    pub fn remove(&mut self, field: &[u8]) -> bool {
        let removed = match &mut self.0.form {
            Form::Packed(_, bytes) => PackedMut::new(bytes).remove_pair(Element::new(field)),
            _ => {
                let now = self.0.now;
                self.grow(Some(field))
                    .is_some_and(|fields| !hides(fields, field, now) && fields.remove(field))
            }
        };
        self.0.changed |= removed;
        removed
    }

    /// Returns the large form, converting a packed hash first.
    /// `member` is the only member that the caller will change, if there is one.
    fn grow(&mut self, member: Option<&[u8]>) -> Option<&mut Fields> {
        if let Form::Packed(_, bytes) = &mut self.0.form {
            let mut fields = Fields::new(self.0.hasher);
            for (name, value) in Packed::new(bytes).pairs() {
                fields.insert(&name.text(), &value.text(), None);
            }
            self.0.form = Form::Grown(Box::new(Large::Hash(fields)));
        }
        match self.0.large_for(member)? {
            Large::Hash(fields) => Some(fields),
            _ => None,
        }
    }
}

/// Returns whether a field is stored but expired, in which case it counts as absent.
fn hides(fields: &Fields, field: &[u8], now: Millis) -> bool {
    fields.earliest_expiry().is_some_and(|soonest| soonest <= now)
        && fields.get(field).is_some_and(|field| field.is_expired(now))
}

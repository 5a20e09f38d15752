//! Hashes: fields with values, small or large.
//!
//! A field may expire. Only large hashes have such fields, so one becomes large with its first. Who
//! looks sees none that is expired ([`Tables`](super::tables::Tables) removes them by and by).

use crate::collection::{Draft, Form};
use crate::fields::Fields;
use crate::large::Large;
use crate::packed::{Element, Packed, PackedMut, Text};
use crate::tables::KeyHasher;
use crate::value::{Encoding, Value, WrongType};
use quorate_base::ids::Millis;

/// A borrowed hash.
#[derive(Clone, Copy)]
pub enum HashRef<'a> {
    /// Small.
    Packed(Packed<'a>),
    /// Large, as of a moment.
    Large(&'a Fields, Millis),
}

impl<'a> HashRef<'a> {
    /// A hash without fields, as which an absent key counts.
    pub const EMPTY: HashRef<'static> = HashRef::Packed(Packed::EMPTY);

    /// The value as a hash at this moment.
    ///
    /// # Errors
    /// When it is none.
    #[inline]
    pub fn of(value: Value<'a>, now: Millis) -> Result<HashRef<'a>, WrongType> {
        match value {
            Value::Encoded(Encoding::PackedHash, bytes) => Ok(HashRef::Packed(Packed::new(bytes))),
            Value::Large(Large::Hash(fields)) => Ok(HashRef::Large(fields, now)),
            _ => Err(WrongType),
        }
    }

    /// How many fields there are.
    pub fn len(self) -> usize {
        match self {
            HashRef::Packed(packed) => packed.len() / 2,
            HashRef::Large(fields, now) => fields.live(now),
        }
    }

    /// Whether there are none.
    pub fn is_empty(self) -> bool {
        match self {
            HashRef::Packed(packed) => packed.is_empty(),
            HashRef::Large(fields, now) => !fields.has_live(now),
        }
    }

    /// The value of a field.
    #[inline]
    pub fn get(self, field: &[u8]) -> Option<Text<'a>> {
        Some(self.look(field)?.0)
    }

    /// The value of a field, and when it expires, if ever.
    #[inline]
    pub fn look(self, field: &[u8]) -> Option<(Text<'a>, Option<Millis>)> {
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

    /// Visits fields with their values from a cursor on, about `budget` of a large hash; the next
    /// cursor, 0 at the end.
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

    /// One of the fields, each as likely, by dice of 64 bits.
    pub fn pick(self, hasher: KeyHasher, dice: u64) -> Option<(Text<'a>, Text<'a>)> {
        /// Among hidden fields another is picked at most so often.
        const PICKS_MAX: u64 = 32;
        match self {
            HashRef::Packed(packed) => {
                let nth = (u128::from(dice) * self.len() as u128) >> 64;
                packed.pairs().nth(nth as usize).map(|(name, value)| (name.text(), value.text()))
            }
            HashRef::Large(fields, now) => {
                let throw = |nth: u64| hasher.hash(&(dice ^ nth).to_le_bytes());
                let mut picks = (0..PICKS_MAX).filter_map(|nth| fields.pick(throw(nth)));
                let live = picks.find(|field| !field.is_expired(now));
                live.or_else(|| fields.iter().find(|field| !field.is_expired(now)))
                    .map(|field| (Text::Bytes(field.name), Text::Bytes(field.value)))
            }
        }
    }
}

/// A hash that is edited.
pub struct HashMut<'e>(Draft<'e>);

impl<'e> HashMut<'e> {
    /// Begins to edit. The draft is of this type.
    pub(super) fn new(draft: Draft<'e>) -> HashMut<'e> {
        HashMut(draft)
    }

    /// What has become of it.
    pub(super) fn end(self) -> Draft<'e> {
        self.0
    }
}

impl HashMut<'_> {
    /// The hash, to be read.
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

    /// Gives a field a value, and takes its expiry away. Returns whether the field is new.
    pub fn set(&mut self, field: &[u8], value: &[u8]) -> bool {
        self.0.changed = true;
        let limits = self.0.thresholds;
        if let Form::Packed(_, bytes) = &mut self.0.form {
            let mut packed = PackedMut::new(bytes);
            let fits = field.len().max(value.len()) <= limits.hash_value
                && packed.as_ref().len() / 2 <= limits.hash_entries;
            if fits && let Ok(new) = packed.set_pair(Element::new(field), Element::new(value)) {
                if packed.as_ref().len() / 2 > limits.hash_entries {
                    self.grow();
                }
                return new;
            }
        }
        self.put(field, value, None)
    }

    /// Gives a field a value and an expiry, if any. Returns whether the field is new.
    pub fn set_until(&mut self, field: &[u8], value: &[u8], expires: Option<Millis>) -> bool {
        match expires {
            None => self.set(field, value),
            expires => self.put(field, value, expires),
        }
    }

    /// Replaces the expiry of a field that is there.
    pub fn set_expiry(&mut self, field: &[u8], expires: Option<Millis>) {
        let Some((value, before)) = self.as_ref().look(field) else { return };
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
        self.grow().is_some_and(|fields| {
            let hides = hides(fields, field, now);
            fields.insert(field, value, expires) || hides
        })
    }

    /// Removes a field. Returns whether it was there.
    pub fn remove(&mut self, field: &[u8]) -> bool {
        let removed = match &mut self.0.form {
            Form::Packed(_, bytes) => PackedMut::new(bytes).remove_pair(Element::new(field)),
            _ => {
                let now = self.0.now;
                self.grow().is_some_and(|fields| !hides(fields, field, now) && fields.remove(field))
            }
        };
        self.0.changed |= removed;
        removed
    }

    /// The large form, which a small hash takes now.
    fn grow(&mut self) -> Option<&mut Fields> {
        if let Form::Packed(_, bytes) = &mut self.0.form {
            let mut fields = Fields::new(self.0.hasher);
            for (name, value) in Packed::new(bytes).pairs() {
                fields.insert(&name.text(), &value.text(), None);
            }
            self.0.form = Form::Grown(Box::new(Large::Hash(fields)));
        }
        match &mut self.0.form {
            Form::Large(Large::Hash(fields)) => Some(fields),
            Form::Grown(large) => match &mut **large {
                Large::Hash(fields) => Some(fields),
                _ => None,
            },
            Form::Large(_) | Form::Packed(..) => None,
        }
    }
}

/// Whether a field is there and expired: it counts as removed.
fn hides(fields: &Fields, field: &[u8], now: Millis) -> bool {
    fields.soonest().is_some_and(|soonest| soonest <= now)
        && fields.get(field).is_some_and(|field| field.is_expired(now))
}

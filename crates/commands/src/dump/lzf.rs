//! LZF (Lehmann's): how payloads hold long strings.
//!
//! ```text
//! 000nnnnn                     n + 1 bytes follow as they are
//! nnnooooo oooooooo            n + 2 bytes again, from o + 1 bytes back
//! 111ooooo nnnnnnnn oooooooo   n + 9 bytes again
//! ```
//!
//! Any choice of references unpacks to the same bytes. Here the choice is that of Redis, so that its
//! payloads and ours are equal: of earlier places that begin with the same three bytes only the last
//! one with their hash is known, and of a run that is referred to only the ends are remembered.

/// References go back by no more than this.
const BACK_MAX: usize = 1 << 13;
/// The longest reference.
const RUN_MAX: usize = 264;
/// The most bytes that follow one control byte as they are.
const LITERALS_MAX: usize = 32;
/// Bits of the hash of three bytes.
const HASH_BITS: u32 = 16;
/// By so much a string has to get shorter.
const SAVED_MIN: usize = 4;

/// Compresses strings, one after the other.
#[derive(Debug, Default)]
pub(super) struct Compressor {
    /// By the hash of three bytes: the last place where they began, counted from the first string's
    /// beginning on. So places in earlier strings are told apart without clearing the table.
    places: Vec<u32>,
    /// Where the present string begins, by that count.
    base: u32,
}

impl Compressor {
    /// Appends `input` compressed, unless that saves nothing: then nothing is appended.
    pub(super) fn pack(&mut self, input: &[u8], out: &mut Vec<u8>) -> bool {
        let before = out.len();
        let Ok(length) = u32::try_from(input.len()) else { return false };
        if self.places.is_empty() || self.base.checked_add(length).is_none() {
            // A place of 0 is none: Redis never refers to a string's first byte.
            self.places = vec![0; 1 << HASH_BITS];
            self.base = 0;
        }
        let packed = self.append(input, out).is_some();
        self.base += length;
        if !packed {
            out.truncate(before);
        }
        packed
    }

    /// Notes that three bytes begin at `at`, and returns where they may have begun before.
    fn note(&mut self, input: &[u8], at: usize) -> Option<usize> {
        let [one, two, three] = *input.get(at..)?.first_chunk()?;
        let bytes = u32::from_be_bytes([0, one, two, three]);
        let hash = (bytes >> 8).wrapping_sub(bytes.wrapping_mul(5)) as u16;
        let slot = self.places.get_mut(usize::from(hash))?;
        let earlier = std::mem::replace(slot, self.base + at as u32);
        earlier.checked_sub(self.base).filter(|place| *place > 0).map(|place| place as usize)
    }

    /// Nothing if it gets too long. Room is reckoned as Redis does, so that both give up at the same
    /// strings.
    fn append(&mut self, input: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let room = out.len() + input.len().checked_sub(SAVED_MIN).filter(|room| *room > 0)?;
        // What lies before `at` and is not written yet.
        let mut literals = 0;
        let mut at = 0;
        while at + 2 < input.len() {
            let place = self.note(input, at);
            let run = place.map_or(0, |place| common(input, place, at));
            if run == 0 {
                if out.len() + 1 + literals >= room {
                    return None;
                }
                at += 1;
                literals += 1;
                if literals == LITERALS_MAX {
                    append_literals(&input[..at], literals, out);
                    literals = 0;
                }
                continue;
            }
            append_literals(&input[..at], literals, out);
            literals = 0;
            if out.len() + 4 >= room {
                return None;
            }
            let back = at - place.unwrap_or_default() - 1;
            match run - 2 {
                short @ ..7 => out.push((short << 5 | back >> 8) as u8),
                long => out.extend([(7 << 5 | back >> 8) as u8, (long - 7) as u8]),
            }
            out.push(back as u8);
            at += run;
            if at + 2 < input.len() {
                self.note(input, at - 2);
                self.note(input, at - 1);
            }
        }
        if out.len() + 1 + literals + 3 > room {
            return None;
        }
        let rest = literals + input.len() - at;
        let (first, second) = (rest.min(LITERALS_MAX), rest.saturating_sub(LITERALS_MAX));
        append_literals(&input[..input.len() - second], first, out);
        append_literals(input, second, out);
        Some(())
    }
}

/// Appends the last `count` bytes of `input` as they are.
fn append_literals(input: &[u8], count: usize, out: &mut Vec<u8>) {
    if count > 0 {
        out.push((count - 1) as u8);
        out.extend_from_slice(&input[input.len() - count..]);
    }
}

/// How many bytes at `at` a reference to `place` stands for; 0 if there is to be none.
fn common(input: &[u8], place: usize, at: usize) -> usize {
    let left = input.len() - at;
    if at - place > BACK_MAX || input[place..place + 3] != input[at..at + 3] {
        return 0;
    }
    // The last two bytes are left out, unless the first nineteen are compared in one go.
    let longest = match left - 2 {
        few @ ..=16 => few.max(3),
        many => many.clamp(19, RUN_MAX),
    };
    let same = input[place..].iter().zip(&input[at..at + longest]);
    same.take_while(|(one, other)| one == other).count()
}

/// Appends what `packed` stands for, which is `length` bytes.
pub(super) fn unpack(mut packed: &[u8], length: usize, out: &mut Vec<u8>) -> Option<()> {
    let base = out.len();
    while let Some((&control, rest)) = packed.split_first() {
        packed = rest;
        let control = usize::from(control);
        if control < LITERALS_MAX {
            let (literals, rest) = packed.split_at_checked(control + 1)?;
            out.extend_from_slice(literals);
            packed = rest;
        } else {
            let mut run = control >> 5;
            if run == 7 {
                let (&more, rest) = packed.split_first()?;
                run += usize::from(more);
                packed = rest;
            }
            let (&low, rest) = packed.split_first()?;
            packed = rest;
            let back = ((control & 31) << 8 | usize::from(low)) + 1;
            let start = out.len().checked_sub(back).filter(|start| *start >= base)?;
            // The run may reach into what it writes: then it repeats what there is.
            let end = out.len() + run + 2;
            while out.len() < end {
                let more = (out.len() - start).min(end - out.len());
                out.extend_from_within(start..start + more);
            }
        }
        if out.len() - base > length {
            return None;
        }
    }
    (out.len() - base == length).then_some(())
}

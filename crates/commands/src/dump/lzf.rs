//! Marc Lehmann's LZF compression, which `DUMP` payloads use for long strings.
//!
//! ```text
//! 000nnnnn                     n + 1 literal bytes follow
//! nnnooooo oooooooo            copy n + 2 bytes from o + 1 bytes back
//! 111ooooo nnnnnnnn oooooooo   copy n + 9 bytes from o + 1 bytes back
//! ```
//!
//! Any choice of back-references decompresses to the same bytes. This compressor makes the same
//! choices as Redis, so that both produce identical payloads. It remembers only the latest position
//! for each three-byte hash, and indexes only the start and the last two positions of a match.

/// The maximum distance of a back-reference in bytes.
pub(super) const BACK_MAX: usize = 1 << 13;
/// The maximum length of a back-reference in bytes.
const RUN_MAX: usize = 264;
/// The maximum number of literal bytes after one control byte.
const LITERALS_MAX: usize = 32;
/// The width in bits of the three-byte hash.
const HASH_BITS: u32 = 16;
/// The minimum number of bytes that compression must save. Otherwise the string is stored
/// uncompressed.
const SAVED_MIN: usize = 4;

/// An LZF compressor that reuses its hash table across strings.
#[derive(Debug, Default)]
pub(super) struct Compressor {
    /// The latest position of each three-byte hash. Positions are offsets into the concatenation of
    /// all inputs, so entries from earlier strings can be recognised without clearing the table.
    positions: Vec<u32>,
    /// The offset of the current string in the concatenation of all inputs.
    base: u32,
}

impl Compressor {
    /// Appends the compressed `input` to `out`. Returns `false` and appends nothing if compression
    /// saves too little.
    pub(super) fn compress(&mut self, input: &[u8], out: &mut Vec<u8>) -> bool {
        let before = out.len();
        let Ok(length) = u32::try_from(input.len()) else { return false };
        if self.positions.is_empty() || self.base.checked_add(length).is_none() {
            // Position 0 means no entry. Redis also never refers to a string's first byte.
            self.positions = vec![0; 1 << HASH_BITS];
            self.base = 0;
        }
        let packed = self.append(input, out).is_some();
        self.base += length;
        if !packed {
            out.truncate(before);
        }
        packed
    }

    /// Indexes the three bytes at `at`, and returns the previous position with the same hash in
    /// this string.
    fn index_position(&mut self, input: &[u8], at: usize) -> Option<usize> {
        let [one, two, three] = *input.get(at..)?.first_chunk()?;
        let bytes = u32::from_be_bytes([0, one, two, three]);
        let hash = (bytes >> 8).wrapping_sub(bytes.wrapping_mul(5)) as u16;
        let slot = self.positions.get_mut(usize::from(hash))?;
        let earlier = std::mem::replace(slot, self.base + at as u32);
        earlier.checked_sub(self.base).filter(|place| *place > 0).map(|place| place as usize)
    }

    /// Compresses `input` into `out`, or returns `None` if the output gets too long. The size
    /// checks match Redis's, so both give up on the same strings.
    fn append(&mut self, input: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let limit = out.len() + input.len().checked_sub(SAVED_MIN).filter(|limit| *limit > 0)?;
        // The number of literal bytes before `at` that have not been written yet.
        let mut literals = 0;
        let mut at = 0;
        while at + 2 < input.len() {
            let place = self.index_position(input, at);
            let run = place.map_or(0, |place| match_len(input, place, at));
            if run == 0 {
                if out.len() + 1 + literals >= limit {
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
            if out.len() + 4 >= limit {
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
                self.index_position(input, at - 2);
                self.index_position(input, at - 1);
            }
        }
        if out.len() + 1 + literals + 3 > limit {
            return None;
        }
        let rest = literals + input.len() - at;
        let (first, second) = (rest.min(LITERALS_MAX), rest.saturating_sub(LITERALS_MAX));
        append_literals(&input[..input.len() - second], first, out);
        append_literals(input, second, out);
        Some(())
    }
}

/// Appends the last `count` bytes of `input` as a literal run.
fn append_literals(input: &[u8], count: usize, out: &mut Vec<u8>) {
    if count > 0 {
        out.push((count - 1) as u8);
        out.extend_from_slice(&input[input.len() - count..]);
    }
}

/// Returns the length of the match between `place` and `at`, or 0 if no back-reference is possible.
fn match_len(input: &[u8], place: usize, at: usize) -> usize {
    let left = input.len() - at;
    if at - place > BACK_MAX || input[place..place + 3] != input[at..at + 3] {
        return 0;
    }
    // As in Redis, a match excludes the last two bytes of the input, unless its unrolled loop
    // compares the first 19 bytes at once.
    let longest = match left - 2 {
        few @ ..=16 => few.max(3),
        many => many.clamp(19, RUN_MAX),
    };
    let same = input[place..].iter().zip(&input[at..at + longest]);
    same.take_while(|(one, other)| one == other).count()
}

/// Expands the complete instructions at the start of `packed`, appends the result to `out`, and
/// returns the number of bytes used. Returns `None` if a back-reference points before `out[base]`,
/// where the string begins.
pub(super) fn decompress(packed: &[u8], base: usize, out: &mut Vec<u8>) -> Option<usize> {
    let mut rest = packed;
    loop {
        let (run, high, low);
        (run, high, low, rest) = match *rest {
            [control @ 0..0x20, ref behind @ ..] if behind.len() > control.into() => {
                let (literals, behind) = behind.split_at(usize::from(control) + 1);
                out.extend_from_slice(literals);
                rest = behind;
                continue;
            }
            [control @ 0x20..0xe0, low, ref behind @ ..] => {
                (usize::from(control >> 5) + 2, control, low, behind)
            }
            [control @ 0xe0..=0xff, more, low, ref behind @ ..] => {
                (usize::from(more) + 9, control, low, behind)
            }
            _ => return Some(packed.len() - rest.len()),
        };
        let back = (usize::from(high & 31) << 8 | usize::from(low)) + 1;
        let start = out.len().checked_sub(back).filter(|start| *start >= base)?;
        // A back-reference may overlap its own output, in which case the available bytes repeat.
        let end = out.len() + run;
        while out.len() < end {
            let more = (out.len() - start).min(end - out.len());
            out.extend_from_within(start..start + more);
        }
    }
}

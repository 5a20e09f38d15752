//! Glob patterns as used by `KEYS` and `CONFIG GET`: `*`, `?`, `[a-z]`, `[^a]`, and `\` to escape a
//! character.
//!
//! Matching never backtracks. The parts before the first star and after the last star are compared
//! with the ends of the text. The part in between is searched for in one pass: with `memmem` if it
//! has only literals and stars and case matters, and otherwise with the Shift-And algorithm
//! (Baeza-Yates and Gonnet, CACM 1992). Shift-And takes one step per byte of text for every 64
//! literals, `?` or classes of the pattern.

use memchr::memmem;

/// The longest pattern that a command accepts. Matching then takes at most 16 steps per byte of
/// text.
pub const PATTERN_BYTES_MAX: usize = 1 << 10;

/// The error reply for a longer pattern.
pub const LONG_PATTERN: &str = "ERR the pattern is longer than 1024 bytes";

/// Returns an upper bound on the steps that matching takes per byte of text, for estimating a
/// command's cost. Returns 0 with fewer than two stars, because only the ends of the text are read.
pub fn steps_per_byte(pattern: &[u8]) -> usize {
    match memchr::memchr_iter(b'*', pattern).nth(1) {
        Some(_) => pattern.len().div_ceil(64),
        None => 0,
    }
}

/// Returns whether the whole of `text` matches `pattern`.
///
/// Edge cases follow Redis: an unclosed class extends to the end of the pattern, and the ends of a
/// reversed range are swapped.
pub fn matches(pattern: &[u8], text: &[u8], ignore_case: bool) -> bool {
    matches_counted(pattern, text, ignore_case, &mut 0)
}

/// Like [`matches()`], but also adds the approximate number of compared bytes to `work`.
pub fn matches_counted(pattern: &[u8], text: &[u8], ignore_case: bool, work: &mut usize) -> bool {
    let mut tokens = GlobTokens { rest: pattern, ignore_case };
    let rest = tokens.strip_prefix(text);
    *work += pattern.len() - tokens.rest.len();
    let Some(text) = rest else { return false };
    if tokens.rest.is_empty() {
        return text.is_empty();
    }
    *work += tokens.rest.len();

    // `middle` begins with the first star and ends with the last. Widths are in bytes of text.
    let (mut middle, mut suffix) = (tokens, tokens);
    let (mut middle_width, mut suffix_width) = (0, 0);
    while let Some(token) = tokens.next() {
        match token {
            GlobToken::Star => {
                (middle_width, suffix_width, suffix) = (middle_width + suffix_width, 0, tokens);
            }
            _ => suffix_width += 1,
        }
    }
    if text.len() < middle_width + suffix_width {
        return false;
    }
    middle.rest = &middle.rest[..middle.rest.len() - suffix.rest.len()];
    let (text, end) = text.split_at(text.len() - suffix_width);
    if suffix.strip_prefix(end).is_none() {
        return false;
    }
    if middle_width == 0 {
        return true;
    }
    if !ignore_case && memchr::memchr3(b'?', b'[', b'\\', middle.rest).is_none() {
        *work += text.len();
        let mut pieces = middle.rest.split(|byte| *byte == b'*').filter(|piece| !piece.is_empty());
        let found = pieces
            .try_fold(text, |text, piece| Some(&text[memmem::find(text, piece)? + piece.len()..]));
        return found.is_some();
    }
    *work += (256 + text.len()) * middle_width.div_ceil(64);
    shift_and(middle, middle_width, text)
}

/// Returns whether `text` matches a pattern that begins and ends with a star and has `width` other
/// tokens.
///
/// Bit `i` of the state is set if the text so far can end with token `i`, or with a star after it.
fn shift_and(pattern: GlobTokens<'_>, width: usize, text: &[u8]) -> bool {
    let words = width.div_ceil(64);
    let mut memory = vec![0_u64; (2 + 256) * words];
    let (state, memory) = memory.split_at_mut(words);
    // `starred` has the tokens that a star follows. Row `b` of `accepting` has those that accept
    // byte `b`.
    let (starred, accepting) = memory.split_at_mut(words);
    let mut count = 0_usize;
    for token in pattern {
        if let GlobToken::Star = token {
            if let Some(last) = count.checked_sub(1) {
                starred[last / 64] |= 1 << (last % 64);
            }
            continue;
        }
        // Only the ends of each range are marked here, so that a wide range costs no more than one
        // byte.
        token
            .bytes()
            .for_each_edge(|byte| accepting[byte * words + count / 64] ^= 1 << (count % 64));
        count += 1;
    }
    for at in words..accepting.len() {
        accepting[at] ^= accepting[at - words];
    }
    text.iter().any(|byte| {
        let row = &accepting[usize::from(pattern.fold_case(*byte)) * words..][..words];
        let mut carry = 1;
        for ((state, accepting), starred) in state.iter_mut().zip(row).zip(&*starred) {
            (*state, carry) = ((*state << 1 | carry) & accepting | *state & starred, *state >> 63);
        }
        state[words - 1] >> ((width - 1) % 64) & 1 == 1
    })
}

/// An element of a pattern. Each except the star matches one byte.
#[derive(Clone, Copy)]
enum GlobToken {
    Star,
    Byte(u8),
    Class(ByteSet),
}

impl GlobToken {
    /// Returns the bytes that the token accepts.
    fn bytes(self) -> ByteSet {
        match self {
            GlobToken::Star => ByteSet::ALL,
            GlobToken::Byte(byte) => ByteSet::default().with_range(byte, byte),
            GlobToken::Class(set) => set,
        }
    }
}

/// The unread part of a pattern. If case is ignored, tokens accept the lower-case form of a letter.
#[derive(Clone, Copy)]
struct GlobTokens<'a> {
    rest: &'a [u8],
    ignore_case: bool,
}

impl GlobTokens<'_> {
    fn fold_case(&self, byte: u8) -> u8 {
        if self.ignore_case { byte.to_ascii_lowercase() } else { byte }
    }

    /// Matches the tokens before the next star with the start of `text`. Returns the remaining
    /// text, or `None` on a mismatch.
    fn strip_prefix<'t>(&mut self, mut text: &'t [u8]) -> Option<&'t [u8]> {
        while self.rest.first() != Some(&b'*')
            && let Some(token) = self.next()
        {
            let byte = self.fold_case(*text.split_off_first()?);
            let accepts = match token {
                GlobToken::Byte(literal) => literal == byte,
                token => token.bytes().contains(byte),
            };
            if !accepts {
                return None;
            }
        }
        Some(text)
    }

    /// Consumes a character class such as `[a-z]`, after its opening bracket, and returns the bytes
    /// that it accepts.
    fn class(&mut self) -> ByteSet {
        let inverted = self.rest.first() == Some(&b'^');
        self.rest = &self.rest[usize::from(inverted)..];
        let mut set = ByteSet::default();
        loop {
            let (low, high, length) = match *self.rest {
                [] => break,
                [b'\\', literal, ..] => (literal, literal, 2),
                [b']', ..] => {
                    self.rest = &self.rest[1..];
                    break;
                }
                [one, b'-', other, ..] => (one.min(other), one.max(other), 3),
                [literal, ..] => (literal, literal, 1),
            };
            set = set.with_range(self.fold_case(low), self.fold_case(high));
            self.rest = &self.rest[length..];
        }
        if inverted { ByteSet(set.0.map(|half| !half)) } else { set }
    }
}

impl Iterator for GlobTokens<'_> {
    type Item = GlobToken;

    #[inline]
    fn next(&mut self) -> Option<GlobToken> {
        Some(match *self.rest.split_off_first()? {
            b'*' => GlobToken::Star,
            b'?' => GlobToken::Class(ByteSet::ALL),
            b'[' => GlobToken::Class(self.class()),
            b'\\' => {
                let literal = self.rest.split_off_first().copied().unwrap_or(b'\\');
                GlobToken::Byte(self.fold_case(literal))
            }
            literal => GlobToken::Byte(self.fold_case(literal)),
        })
    }
}

/// A set of byte values, with one bit for each.
#[derive(Clone, Copy, Default)]
struct ByteSet([u128; 2]);

impl ByteSet {
    const ALL: ByteSet = ByteSet([u128::MAX; 2]);

    /// Adds `low..=high`, which may be empty.
    fn with_range(mut self, low: u8, high: u8) -> ByteSet {
        for (half, first) in self.0.iter_mut().zip([0, 128]) {
            let from = |byte: u32| u128::MAX.unbounded_shl(byte.saturating_sub(first));
            *half |= from(low.into()) & !from(u32::from(high) + 1);
        }
        self
    }

    fn contains(self, byte: u8) -> bool {
        self.0[usize::from(byte / 128)] >> (byte % 128) & 1 == 1
    }

    /// Visits each byte at which a range of members begins, and each first byte after such a range.
    fn for_each_edge(self, mut visit: impl FnMut(usize)) {
        let [low, high] = self.0;
        for (mut edges, first) in [(low ^ (low << 1), 0), (high ^ (high << 1 | low >> 127), 128)] {
            while edges != 0 {
                visit(first + edges.trailing_zeros() as usize);
                edges &= edges - 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn patterns_match_as_in_redis() {
        let cases = [
            ("*", "", true),
            ("*", "abc", true),
            ("", "", true),
            ("", "a", false),
            ("a*c", "abbc", true),
            ("a*c", "abcd", false),
            ("a*b*c", "aXbYbZc", true),
            ("h?llo", "hello", true),
            ("h?llo", "hllo", false),
            ("h[ae]llo", "hallo", true),
            ("h[ae]llo", "hillo", false),
            ("h[^e]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-b]llo", "hbllo", true),
            ("h[b-a]llo", "hbllo", true),
            ("h[a-b]llo", "hcllo", false),
            ("[a", "a", true),
            ("\\*", "*", true),
            ("\\*", "a", false),
            ("a\\", "a\\", true),
            ("[\\]]", "]", true),
            ("**a", "bba", true),
        ];
        for (pattern, text, expected) in cases {
            assert_eq!(
                matches(pattern.as_bytes(), text.as_bytes(), false),
                expected,
                "{pattern} {text}"
            );
        }
        assert!(matches(b"MAX*", b"maxmemory", true));
        assert!(!matches(b"MAX*", b"maxmemory", false));
        assert!(matches(b"[M-N]ax", b"max", true));
    }

    #[test]
    fn many_stars_take_no_exponential_time() {
        let pattern = "a*".repeat(40) + "b";
        assert!(!matches(pattern.as_bytes(), "a".repeat(2000).as_bytes(), false));
    }

    #[test]
    fn work_is_linear_in_the_text() {
        let text = "a".repeat(20_000);
        let work = |pattern: String| {
            let mut work = 0;
            assert!(!matches_counted(pattern.as_bytes(), text.as_bytes(), false, &mut work));
            work
        };
        assert_eq!(work("x*".into()), 1);
        assert!(work(format!("*{}b", "a".repeat(1000))) < 2_000);
        assert!(work(format!("*{}b*", "a".repeat(1000))) < 2 * text.len());
        assert!(work(format!("*[{}]*", "b".repeat(1000))) < 2 * text.len());
        let widest = work(format!("*{}b*", "?".repeat(PATTERN_BYTES_MAX - 3)));
        assert!((16 * text.len()..17 * text.len()).contains(&widest), "{widest}");
    }

    /// Matches by dynamic programming over all prefixes of the pattern and the text, as a
    /// reference.
    fn matches_by_definition(pattern: &[u8], text: &[u8], ignore_case: bool) -> bool {
        let tokens = GlobTokens { rest: pattern, ignore_case };
        let mut row: Vec<bool> = (0..=text.len()).map(|length| length == 0).collect();
        for token in tokens {
            let mut next = vec![false; row.len()];
            for at in 0..row.len() {
                next[at] = match token {
                    GlobToken::Star => row[at] || at > 0 && next[at - 1],
                    _ => {
                        at > 0
                            && row[at - 1]
                            && token.bytes().contains(tokens.fold_case(text[at - 1]))
                    }
                };
            }
            row = next;
        }
        row[text.len()]
    }

    #[test]
    fn byte_ranges_contain_exactly_their_members() {
        let ends = [0, 1, 63, 64, 126, 127, 128, 129, 254, 255];
        for (low, high) in ends.into_iter().flat_map(|low| ends.map(|high| (low, high))) {
            let set = ByteSet::default().with_range(low, high);
            assert!((0..=255).all(|byte| set.contains(byte) == (low..=high).contains(&byte)));
        }
    }

    fn bytes(alphabet: &'static [u8], max: usize) -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(alphabet), 0..max)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn short_patterns_follow_the_definition(
            pattern in bytes(b"aaB****??[[]]^-\\\x7f\x80\xff", 10),
            text in bytes(b"aaabB]*\x00\x7f\x80\xff", 8),
            ignore_case: bool,
        ) {
            let expected = matches_by_definition(&pattern, &text, ignore_case);
            prop_assert_eq!(matches(&pattern, &text, ignore_case), expected);
        }
    }

    /// The state of Shift-And spans several words here. Each pattern is derived from a text that it
    /// matches.
    #[test]
    fn long_patterns_follow_the_definition() {
        for width in [63, 64, 65, 128, 129, 200] {
            let text: Vec<u8> = (0..width).map(|at| b"aab"[at * at % 7 % 3]).collect();
            for star in [1, 62, 63, 64, 65, 128] {
                let mut pattern = [b"*?", &text[1..], b"*"].concat();
                pattern.insert((1 + star).min(width), b'*');
                for changed in (0..width).step_by(21) {
                    let mut text = text.clone();
                    assert!(matches(&pattern, &text, false));
                    text.insert(changed, b'c');
                    let expected = matches_by_definition(&pattern, &text, false);
                    assert_eq!(
                        matches(&pattern, &text, false),
                        expected,
                        "{width} {star} {changed}"
                    );
                }
            }
        }
    }
}

//! Turns text into terms: words in lower case, and their stems.

use crate::error::{SearchResult, shown};
use rust_stemmers::{Algorithm, Stemmer};

/// The words that Redis neither indexes nor searches, unless an index has its own list.
pub(crate) const STOP_WORDS: &str = "a an and are as at be but by for if in into is it no not of on or such that the \
    their then there these they this to was will with";

/// The lengths in bytes of the words that are stemmed.
const STEMMED_BYTES: std::ops::RangeInclusive<usize> = 4..=64;

/// The first byte of a stem's term. No word contains it, so the stem `run` of `running` differs from the word `run`.
pub(crate) const STEM_MARK: u8 = 0;

/// The languages of the Snowball stemmers.
const LANGUAGES: [(&str, Algorithm); 18] = [
    ("english", Algorithm::English),
    ("arabic", Algorithm::Arabic),
    ("danish", Algorithm::Danish),
    ("dutch", Algorithm::Dutch),
    ("finnish", Algorithm::Finnish),
    ("french", Algorithm::French),
    ("german", Algorithm::German),
    ("greek", Algorithm::Greek),
    ("hungarian", Algorithm::Hungarian),
    ("italian", Algorithm::Italian),
    ("norwegian", Algorithm::Norwegian),
    ("portuguese", Algorithm::Portuguese),
    ("romanian", Algorithm::Romanian),
    ("russian", Algorithm::Russian),
    ("spanish", Algorithm::Spanish),
    ("swedish", Algorithm::Swedish),
    ("tamil", Algorithm::Tamil),
    ("turkish", Algorithm::Turkish),
];

/// A language whose words can be stemmed. The default is English.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Language(u8);

impl Language {
    pub(crate) fn named(name: &[u8]) -> SearchResult<Language> {
        let at = LANGUAGES.iter().position(|(own, _)| name.eq_ignore_ascii_case(own.as_bytes()));
        at.map(|at| Language(at as u8)).ok_or_else(|| {
            let known = LANGUAGES.map(|(name, _)| name).join(", ");
            format!("Invalid language `{}`: choose one of {known}", shown(name)).into()
        })
    }

    /// Returns the name in lower case.
    pub fn name(self) -> &'static str {
        LANGUAGES[usize::from(self.0)].0
    }

    /// Returns the term of a word's stem, which begins with [`STEM_MARK`]. Short words have none.
    pub(crate) fn stem(self, word: &[u8]) -> Option<Vec<u8>> {
        let word = str::from_utf8(word).ok().filter(|word| STEMMED_BYTES.contains(&word.len()))?;
        let stem = Stemmer::create(LANGUAGES[usize::from(self.0)].1).stem(word);
        Some([&[STEM_MARK], stem.as_bytes()].concat())
    }
}

/// Returns whether a byte belongs to a word. Any other byte separates words, unless a backslash precedes it.
#[inline]
pub(crate) fn is_in_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

/// Removes the word at the start of `text`, and replaces the contents of `word` by its lower case.
#[inline]
pub(crate) fn take_word(text: &mut &[u8], word: &mut Vec<u8>) {
    word.clear();
    loop {
        match **text {
            [b'\\', byte, ref rest @ ..] if byte.is_ascii_punctuation() || byte == b' ' => {
                word.push(byte);
                *text = rest;
            }
            [byte, ref rest @ ..] if is_in_word(byte) => {
                word.push(byte);
                *text = rest;
            }
            _ => return fold_case(word),
        }
    }
}

/// Passes each word of a text to `visit`, in lower case.
#[inline]
pub(crate) fn for_each_word(mut text: &[u8], mut visit: impl FnMut(&[u8])) {
    let mut word = Vec::new();
    while !text.is_empty() {
        take_word(&mut text, &mut word);
        match word.is_empty() {
            true => text = &text[1..],
            false => visit(&word),
        }
    }
}

/// Converts text to lower case. Bytes that are not UTF-8 stay as they are.
#[inline]
pub(crate) fn fold_case(text: &mut Vec<u8>) {
    if text.is_ascii() {
        return text.make_ascii_lowercase();
    }
    let mut folded = Vec::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        folded.extend_from_slice(chunk.valid().to_lowercase().as_bytes());
        folded.extend_from_slice(chunk.invalid());
    }
    *text = folded;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn punctuation_separates_words_unless_it_is_escaped() {
        let mut words = Vec::new();
        let text = r"Hello, WÖRLD-wide e\-mail snake_case 3.14\";
        for_each_word(text.as_bytes(), |word| words.push(shown(word)));
        assert_eq!(words, ["hello", "wörld", "wide", "e-mail", "snake_case", "3", "14"]);
    }

    /// The stemmers are generated code that slices strings by bytes, and a panic would stop the node.
    #[test]
    fn stemmers_accept_any_word() {
        let mut random = fastrand::Rng::with_seed(1);
        let scripts = ['a'..='z', 'à'..='ž', 'ά'..='ώ', 'а'..='я', 'ء'..='ْ', 'அ'..='்', '😀'..='😏'];
        for language in 0..LANGUAGES.len() as u8 {
            for _ in 0..5_000 {
                let usual = random.usize(..scripts.len());
                let word = String::from_iter((0..random.usize(1..9)).map(|_| {
                    let script = if random.u8(..8) > 0 { usual } else { random.usize(..7) };
                    random.char(scripts[script].clone())
                }));
                let stem = Language(language).stem(word.as_bytes());
                assert!(stem.is_none_or(|stem| str::from_utf8(&stem).is_ok()), "{word}");
            }
        }
    }
}

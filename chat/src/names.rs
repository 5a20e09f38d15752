//! Normalisation of user and room names. Names may use Unicode, and equivalent spellings map to one
//! canonical form.

use crate::protocol::ChatError;
use unicode_normalization::UnicodeNormalization;
use unicode_properties::{GeneralCategory, UnicodeGeneralCategory};
use unicode_security::MixedScript;

/// The maximum length of a name, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 128;

/// The separator between the two user names in a direct conversation's room name. Names cannot
/// contain it, because control characters are rejected.
const SEPARATOR: char = '\u{1f}';

/// Returns the canonical form of a name: lower case, with spaces trimmed and collapsed, and
/// normalised to [NFKC](https://www.unicode.org/reports/tr15/). This is similar to the nickname
/// comparison in [RFC 8266](https://www.rfc-editor.org/rfc/rfc8266).
///
/// # Errors
/// Fails if the name is empty or too long, contains invisible characters, or mixes scripts ([UTS
/// 39](https://www.unicode.org/reports/tr39/)).
pub(crate) fn fold(kind: &str, name: &str) -> Result<String, ChatError> {
    let refused = |reason| ChatError::invalid(format!("the {kind} name {reason}"));
    if name.len() > 4 * NAME_BYTES_MAX {
        return Err(refused("is too long"));
    }
    // Drop the emoji variation selector, so that the text and colour forms of an emoji are equal.
    let plain = name.chars().filter(|character| *character != '\u{fe0f}');
    let lower: String = plain.nfkc().flat_map(char::to_lowercase).collect();
    // Fold the Greek final sigma, because upper case does not distinguish the two forms.
    let lower = lower.replace('ς', "σ");
    let alike: String = lower.nfkc().collect();
    let mut folded = String::with_capacity(alike.len());
    for word in alike.split(' ').filter(|word| !word.is_empty()) {
        if !folded.is_empty() {
            folded.push(' ');
        }
        folded.push_str(word);
    }
    let mut before = None;
    for character in folded.chars() {
        if !is_visible(character, before) {
            return Err(refused("contains invisible characters"));
        }
        before = Some(character);
    }
    if !folded.is_single_script() {
        return Err(refused("mixes scripts, so it could pass for another name"));
    }
    match folded.len() {
        0 => Err(refused("is empty")),
        1..=NAME_BYTES_MAX => Ok(folded),
        _ => Err(refused("is too long: the limit is 128 bytes")),
    }
}

/// Returns whether a character is visible. Characters that only modify or separate other characters
/// are not ([Default_Ignorable_Code_Point](https://www.unicode.org/reports/tr44/)). The zero-width
/// joiner is allowed after an emoji, where it builds a combined emoji.
fn is_visible(character: char, before: Option<char>) -> bool {
    use GeneralCategory::{
        Control, Format, LineSeparator, ModifierSymbol, OtherSymbol, ParagraphSeparator,
        PrivateUse, SpaceSeparator, Unassigned,
    };
    let is_symbol = |one: char| matches!(one.general_category(), OtherSymbol | ModifierSymbol);
    match character {
        '\u{200d}' => before.is_some_and(is_symbol),
        '\u{34f}' | '\u{115f}' | '\u{1160}' | '\u{17b4}' | '\u{17b5}' | '\u{180b}'..='\u{180f}' => {
            false
        }
        // The blank Braille pattern, Hangul fillers and variation selectors.
        '\u{2800}' | '\u{3164}' | '\u{ffa0}' | '\u{fe00}'..='\u{fe0f}' => false,
        '\u{e0000}'..='\u{e0fff}' => false,
        _ => match character.general_category() {
            SpaceSeparator => character == ' ',
            Control | Format | LineSeparator | ParagraphSeparator | PrivateUse | Unassigned => {
                false
            }
            _ => true,
        },
    }
}

/// Returns the canonical form of a client-supplied room name, for a public room or a direct
/// conversation.
///
/// # Errors
/// The same as for [`fold()`].
pub(crate) fn room(name: &str) -> Result<String, ChatError> {
    match name.strip_prefix('@').and_then(|pair| pair.split_once(SEPARATOR)) {
        Some((one, other)) => Ok(direct(&fold("user", one)?, &fold("user", other)?)),
        None if name.starts_with('@') => {
            Err(ChatError::invalid("room names cannot begin with @".into()))
        }
        None => fold("room", name),
    }
}

/// Returns the room name of a direct conversation. The order of the two users does not matter.
pub(crate) fn direct(one: &str, other: &str) -> String {
    let (first, second) = if one <= other { (one, other) } else { (other, one) };
    format!("@{first}{SEPARATOR}{second}")
}

/// Returns the other participant if `room` is a direct conversation, or `None` for a public room.
/// Assumes that `user` is a participant.
pub(crate) fn partner<'a>(room: &'a str, user: &str) -> Option<&'a str> {
    let (one, other) = room.strip_prefix('@')?.split_once(SEPARATOR)?;
    Some(if one == user { other } else { one })
}

/// Normalises a password to NFC, because some keyboards enter an accent as a separate character.
///
/// # Errors
/// Fails if the password has fewer than 8 characters or more than 1,024 bytes.
pub(crate) fn password(password: &str) -> Result<String, ChatError> {
    let fits = password.len() <= 1024 && password.chars().count() >= 8;
    match fits {
        true => Ok(password.nfc().collect()),
        false => Err(ChatError::invalid(
            "a password must have at least 8 characters and at most 1,024 bytes".into(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equivalent_names_have_one_canonical_form() {
        for (one, other) in [
            ("Ann", "ann"),
            (" ann  lee ", "Ann Lee"),
            ("\u{c5}sa", "A\u{30a}sa"),
            ("ΝΙΚΟΣ", "νικος"),
            ("❤\u{fe0f}", "❤"),
        ] {
            assert_eq!(fold("user", one).unwrap(), fold("user", other).unwrap());
        }
        for name in ["日本語", "מרים", "🦀", "o'neill, jr.", "a/b?c#d%2f", "👩\u{200d}🚀"]
        {
            assert_eq!(fold("user", name).unwrap(), name);
        }
    }

    #[test]
    fn invisible_and_confusable_names_are_rejected() {
        let long = "a".repeat(129);
        for name in [
            "",
            "  ",
            "a\nb",
            "a\0b",
            "\u{202e}nna",
            "\u{200b}",
            "ann\u{200d}",
            "ann\u{34f}",
            "ann\u{115f}",
            "\u{3164}",
            "\u{2800}",
            "ann\u{e0100}",
            "\u{430}nn",
            "a\u{1f}b",
            &long,
        ] {
            assert!(fold("user", name).is_err(), "{name:?}");
        }
    }

    #[test]
    fn a_direct_conversation_is_one_room_for_both() {
        let between = direct("bob", "ann");
        assert_eq!(between, direct("ann", "bob"));
        assert_eq!(room(&between).unwrap(), between);
        assert_eq!(partner(&between, "ann"), Some("bob"));
        assert_eq!(partner(&between, "bob"), Some("ann"));
        assert_eq!(partner("general", "ann"), None);
        assert!(room("@general").is_err());
    }
}

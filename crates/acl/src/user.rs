//! A user, and the `ACL SETUSER` rules that define it.

use super::password::PasswordHash;
use super::rights::Rights;
use super::selector::Selector;
use super::{RuleError, SYNTAX, is_one_word, words};
use std::sync::Arc;

/// The name of the user that an unauthenticated connection acts as.
pub const DEFAULT: &[u8] = b"default";

/// The maximum number and total size of a user's rules. Checking a command may scan all of them.
const RULES_MAX: usize = 1024;
const RULES_BYTES_MAX: usize = 32 << 10;
const NAME_BYTES_MAX: usize = 256;

const NO_HASH: RuleError = "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters";

/// An immutable user. Applying rules creates a new one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    name: Arc<[u8]>,
    is_on: bool,
    takes_any_password: bool,
    /// The `sanitize-payload` flag, stored only for display. `RESTORE` payloads are always
    /// validated.
    sanitizes: Option<bool>,
    passwords: Vec<PasswordHash>,
    rights: Rights,
    restrictions: Arc<[u8]>,
}

/// The reason that a user definition is invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserError {
    /// The name contains whitespace or NUL.
    Name,
    /// The name starts like a password rule, so the real name is probably missing.
    NameIsRule,
    /// An invalid rule: its 1-based position, its text and the reason.
    Rule(usize, Vec<u8>, RuleError),
    /// The selector that starts with this token has no closing parenthesis.
    Unclosed(Vec<u8>),
    /// The name or the rules are outside the size limits.
    TooLarge,
}

impl UserError {
    /// Returns the error reply for the client that sent the rules, in Redis's wording.
    pub fn reply(&self) -> String {
        let shown = String::from_utf8_lossy;
        match self {
            UserError::Rule(_, rule, reason) => {
                format!("ERR Error in ACL SETUSER modifier '{}': {reason}", shown(rule))
            }
            UserError::Unclosed(word) => {
                format!("ERR Unmatched parenthesis in acl selector starting at '{}'.", shown(word))
            }
            UserError::Name | UserError::NameIsRule | UserError::TooLarge => {
                format!("ERR {}", self.without_secrets())
            }
        }
    }

    /// Returns a message that is safe to log. It quotes no rule, because a mistyped rule may
    /// contain a password.
    pub fn without_secrets(&self) -> String {
        match self {
            UserError::Name => "Usernames can't contain spaces or null characters".into(),
            UserError::NameIsRule => "a user name cannot start with >, <, # or !".into(),
            UserError::Rule(place, _, reason) => format!("rule {place}: {reason}"),
            UserError::Unclosed(_) => "selector is missing its closing parenthesis".into(),
            UserError::TooLarge => format!(
                "a user name must be 1 to {NAME_BYTES_MAX} bytes, with at most {RULES_MAX} rules totalling {RULES_BYTES_MAX} bytes"
            ),
        }
    }
}

impl User {
    /// Creates a disabled user with no permissions.
    ///
    /// # Errors
    /// Fails if the name is invalid.
    pub fn new(name: &[u8]) -> Result<User, UserError> {
        if !is_one_word(name) {
            return Err(UserError::Name);
        }
        if matches!(name, [b'>' | b'<' | b'#' | b'!', ..]) {
            return Err(UserError::NameIsRule);
        }
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(UserError::TooLarge);
        }
        User { name: name.into(), ..User::default() }.with([])
    }

    /// Creates a user from a line of rules.
    ///
    /// # Errors
    /// See [`User::new`] and [`User::with`].
    pub fn parse(name: &[u8], rules: &[u8]) -> Result<User, UserError> {
        User::new(name)?.with(words(rules))
    }

    /// Returns a copy of this user with `rules` applied. A selector may be one item or span
    /// several.
    ///
    /// # Errors
    /// Fails on the first invalid rule, or if the rules exceed the size limits.
    pub fn with<'r>(&self, rules: impl IntoIterator<Item = &'r [u8]>) -> Result<User, UserError> {
        let rules: Vec<&[u8]> = rules.into_iter().take(RULES_MAX + 1).collect();
        check_size(&rules)?;
        let mut user = self.clone();
        for (place, rule) in (1..).zip(join_selectors(&rules)?) {
            user.apply(&rule).map_err(|reason| UserError::Rule(place, rule, reason))?;
        }
        // The serialised rules must be within the limits too, or they could not be parsed again.
        check_size(&[&user.rules()])?;
        let is_free = user.rights.allow_everything();
        user.restrictions = if is_free { Arc::default() } else { user.rights.describe().into() };
        Ok(user)
    }

    fn apply(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        let hash = || PasswordHash::parse(&rule[1..]).ok_or(NO_HASH);
        match &rule.to_ascii_lowercase()[..] {
            b"" => {}
            b"on" => self.is_on = true,
            b"off" => self.is_on = false,
            b"sanitize-payload" => self.sanitizes = Some(true),
            b"skip-sanitize-payload" => self.sanitizes = Some(false),
            b"nopass" => (self.takes_any_password, self.passwords) = (true, Vec::new()),
            b"resetpass" => (self.takes_any_password, self.passwords) = (false, Vec::new()),
            b"clearselectors" => self.rights.others.clear(),
            b"reset" => {
                *self = User { name: self.name.clone(), sanitizes: Some(true), ..User::default() }
            }
            [b'>', ..] => self.add_password(PasswordHash::of(&rule[1..])),
            [b'#', ..] => self.add_password(hash()?),
            [b'<', ..] => self.remove_password(PasswordHash::of(&rule[1..]))?,
            [b'!', ..] => self.remove_password(hash()?)?,
            [b'(', .., b')'] => {
                let mut selector = Selector::default();
                for rule in words(&rule[1..rule.len() - 1]) {
                    // Once serialised, this rule would close the selector early.
                    if rule.ends_with(b")") {
                        return Err(SYNTAX);
                    }
                    selector.apply(rule)?;
                }
                self.rights.others.push(selector);
            }
            _ => self.rights.root.apply(rule)?,
        }
        Ok(())
    }

    fn add_password(&mut self, hash: PasswordHash) {
        self.takes_any_password = false;
        if !self.passwords.contains(&hash) {
            self.passwords.push(hash);
        }
    }

    fn remove_password(&mut self, hash: PasswordHash) -> Result<(), RuleError> {
        let place = self.passwords.iter().position(|known| *known == hash);
        self.passwords.remove(
            place.ok_or("The password you are trying to remove from the user does not exist")?,
        );
        Ok(())
    }

    /// Returns the user's name.
    pub fn name(&self) -> &Arc<[u8]> {
        &self.name
    }

    /// Returns the user's permissions.
    #[inline]
    pub fn rights(&self) -> &Rights {
        &self.rights
    }

    /// Returns the user's permissions as rules. They are sent with script calls, so that the node
    /// that runs a script can check its commands. Empty if the user is unrestricted.
    pub fn restrictions(&self) -> &Arc<[u8]> {
        &self.restrictions
    }

    /// Returns whether the user has the `nopass` rule.
    pub fn takes_any_password(&self) -> bool {
        self.takes_any_password
    }

    /// Returns whether the user is enabled by the `on` rule.
    pub fn is_on(&self) -> bool {
        self.is_on
    }

    /// Returns whether the user is enabled and accepts `password`, where `None` means no password.
    /// Compares all passwords, so that timing does not reveal which one matched.
    pub fn accepts(&self, password: Option<PasswordHash>) -> bool {
        let is_known =
            self.passwords.iter().fold(false, |found, known| found | (Some(*known) == password));
        self.is_on & (self.takes_any_password | is_known)
    }

    pub(super) fn passwords(&self) -> &[PasswordHash] {
        &self.passwords
    }

    pub(super) fn flags(&self) -> Vec<&'static str> {
        let mut flags = vec![if self.is_on { "on" } else { "off" }];
        flags.extend(self.takes_any_password.then_some("nopass"));
        flags.extend(
            self.sanitizes
                .map(|does| if does { "sanitize-payload" } else { "skip-sanitize-payload" }),
        );
        flags
    }

    /// Returns the rules that recreate this user from a new one.
    pub fn rules(&self) -> Vec<u8> {
        let hashes: Vec<String> =
            self.passwords.iter().map(|hash| format!(" #{}", hash.hex())).collect();
        [
            self.flags().join(" ").as_bytes(),
            hashes.concat().as_bytes(),
            b" ",
            &self.rights.describe(),
        ]
        .concat()
    }

    /// Returns the user's line for `ACL LIST` and ACL files.
    pub fn line(&self) -> Vec<u8> {
        [b"user ", &self.name[..], b" ", &self.rules()].concat()
    }
}

fn check_size(rules: &[&[u8]]) -> Result<(), UserError> {
    let fits = rules.iter().map(|rule| rule.len()).sum::<usize>() <= RULES_BYTES_MAX
        && rules.iter().map(|rule| words(rule).count().max(1)).sum::<usize>() <= RULES_MAX;
    if fits { Ok(()) } else { Err(UserError::TooLarge) }
}

/// Returns the rules, with the tokens of each selector, from `(` to `)`, joined into a single rule.
/// Fails if a selector is not closed.
fn join_selectors(mut rest: &[&[u8]]) -> Result<Vec<Vec<u8>>, UserError> {
    let mut rules = Vec::new();
    while let Some(first) = rest.first() {
        let last = rest.iter().position(|word| !first.starts_with(b"(") || word.ends_with(b")"));
        let rule;
        (rule, rest) = rest.split_at(last.ok_or_else(|| UserError::Unclosed(first.to_vec()))? + 1);
        rules.push(rule.join(&b' '));
    }
    Ok(rules)
}

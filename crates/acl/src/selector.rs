//! Selectors: sets of commands, with the keys and channels on which they are allowed.
//!
//! Printing a selector as `ACL LIST` does and parsing that text yields the same selector. Storage
//! and transmission of users rely on this round trip.

use super::commands::{CommandSet, INDEX};
use super::pattern::{AclPattern, Candidate};
use super::{RuleError, SYNTAX, is_one_word};
use quorate_commands::describe::KeyUse;
use quorate_commands::spec;

const UNKNOWN: RuleError = "Unknown command or category name in ACL";
const AFTER_ALL_KEYS: RuleError = "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid \
    and does not have any effect. Try 'resetkeys' to start with an empty list of patterns";
const AFTER_ALL_CHANNELS: RuleError = "Adding a pattern after the * pattern (or the 'allchannels' flag) is \
    not valid and does not have any effect. Try 'resetchannels' to start with an empty list of channels";
const NO_TABLE_RULES: RuleError = "Restricting a user to some databases is not supported: use 'alldbs', \
    and restrict the user with key patterns";

/// A set of allowed commands, keys and channels. The default allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Selector {
    commands: CommandSet,
    /// The commands that are allowed only with a specific first argument, as in `+select|0`. Each
    /// entry is a command number and the argument in lower case.
    first_arguments: Vec<(usize, Vec<u8>)>,
    /// Whether the command rules start with `+@all`. The next field holds the remaining rules, only
    /// the latest for each name.
    begins_with_all: bool,
    command_rules: Vec<Vec<u8>>,
    all_keys: bool,
    keys: Vec<(AclPattern, KeyUse)>,
    all_channels: bool,
    channels: Vec<AclPattern>,
}

impl Selector {
    /// Applies a command, key or channel rule.
    pub(super) fn apply(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        match &rule.to_ascii_lowercase()[..] {
            b"allkeys" | b"~*" => (self.all_keys, self.keys) = (true, Vec::new()),
            b"resetkeys" => (self.all_keys, self.keys) = (false, Vec::new()),
            b"allchannels" | b"&*" => (self.all_channels, self.channels) = (true, Vec::new()),
            b"resetchannels" => (self.all_channels, self.channels) = (false, Vec::new()),
            b"allcommands" | b"+@all" => self.reset_commands(true),
            b"nocommands" | b"-@all" => self.reset_commands(false),
            // Valkey's database rules. Every selector applies to all tables, as `alldbs` requests.
            b"alldbs" => {}
            b"resetdbs" | [b'd', b'b', b'=', ..] => return Err(NO_TABLE_RULES),
            [b'~' | b'%', ..] if self.all_keys => return Err(AFTER_ALL_KEYS),
            [b'&', ..] if self.all_channels => return Err(AFTER_ALL_CHANNELS),
            [b'~' | b'%' | b'&', ..] if !is_one_word(rule) => return Err(SYNTAX),
            [b'~', ..] => self.add_keys(&rule[1..], KeyUse::BOTH),
            [b'%', rest @ ..] => {
                let letters =
                    memchr::memchr(b'~', rest).filter(|letters| *letters > 0).ok_or(SYNTAX)?;
                let allowed = rest[..letters].iter().try_fold(
                    KeyUse::NONE,
                    |allowed, letter| match letter {
                        b'r' => Ok(allowed.and(KeyUse::READ)),
                        b'w' => Ok(allowed.and(KeyUse::WRITE)),
                        _ => Err(SYNTAX),
                    },
                )?;
                self.add_keys(&rule[letters + 2..], allowed);
            }
            [b'&', ..] if self.allows_pattern(&rule[1..]) => {}
            [b'&', ..] => self.channels.push(AclPattern::new(&rule[1..])),
            rule @ [sign @ (b'+' | b'-'), name @ ..] => {
                self.change_commands(name, *sign == b'+')?;
                self.command_rules.retain(|earlier| earlier[1..] != *name);
                self.command_rules.push(rule.to_vec());
            }
            _ => return Err(SYNTAX),
        }
        Ok(())
    }

    fn reset_commands(&mut self, all: bool) {
        self.commands = if all { CommandSet::ALL } else { CommandSet::default() };
        self.begins_with_all = all;
        self.first_arguments.clear();
        self.command_rules.clear();
    }

    fn change_commands(&mut self, name: &[u8], allows: bool) -> Result<(), RuleError> {
        if let Some(named) = INDEX.named(name) {
            self.commands.change(named, allows);
            self.first_arguments.retain(|(number, _)| !named.has(*number));
            return Ok(());
        }
        let bar = memchr::memrchr(b'|', name).filter(|_| allows).ok_or(UNKNOWN)?;
        let (command, argument) = (&name[..bar], &name[bar + 1..]);
        if command.contains(&b'|') && INDEX.named(command).is_some() {
            return Err("Allowing first-arg of a subcommand is not supported");
        }
        let spec = spec::lookup(command).ok_or(UNKNOWN)?;
        if argument.is_empty() || !is_one_word(argument) {
            return Err(SYNTAX);
        }
        if !spec.subcommands().is_empty() {
            return Err(UNKNOWN);
        }
        let allowed = (INDEX.number(spec), argument.to_vec());
        self.first_arguments.retain(|earlier| *earlier != allowed);
        self.first_arguments.push(allowed);
        Ok(())
    }

    fn add_keys(&mut self, pattern: &[u8], allowed: KeyUse) {
        match self.keys.iter_mut().find(|(known, _)| known.text() == pattern) {
            Some((_, known)) => *known = known.and(allowed),
            None => self.keys.push((AclPattern::new(pattern), allowed)),
        }
    }

    pub(super) fn allows_everything(&self) -> bool {
        self.all_keys && self.all_channels && self.commands == CommandSet::ALL
    }

    #[inline]
    pub(super) fn allows_command(&self, number: usize, first: &[u8]) -> bool {
        self.commands.has(number)
            || self
                .first_arguments
                .iter()
                .any(|(of, word)| *of == number && word.eq_ignore_ascii_case(first))
    }

    /// Returns whether a command is allowed with at least one first argument.
    pub(super) fn allows_some_call(&self, number: usize) -> bool {
        self.commands.has(number) || self.first_arguments.iter().any(|(of, _)| *of == number)
    }

    /// Returns whether a single pattern matches `key` and grants all the `needed` access.
    #[inline]
    pub(super) fn allows_key(&self, key: &[u8], needed: KeyUse) -> bool {
        let key = Candidate::new(key);
        self.all_keys
            || self
                .keys
                .iter()
                .any(|(pattern, allowed)| pattern.matches(key) && allowed.covers(needed))
    }

    pub(super) fn reads_all_keys(&self) -> bool {
        self.reads_all_keys_from(b"")
    }

    /// Returns whether every key may be read and written.
    pub(super) fn has_all_keys(&self) -> bool {
        self.all_keys
    }

    /// Returns whether a single pattern allows reading every key that starts with `prefix`.
    pub(super) fn reads_all_keys_from(&self, prefix: &[u8]) -> bool {
        let mut readable = self.keys.iter().filter(|(_, allowed)| allowed.covers(KeyUse::READ));
        self.all_keys || readable.any(|(pattern, _)| pattern.matches_all_from(prefix))
    }

    pub(super) fn allows_channel(&self, channel: &[u8]) -> bool {
        let channel = Candidate::new(channel);
        self.all_channels || self.channels.iter().any(|pattern| pattern.matches(channel))
    }

    /// Returns whether a `PSUBSCRIBE` pattern is allowed. Unless all channels are allowed, it must
    /// equal one of the selector's patterns exactly.
    pub(super) fn allows_pattern(&self, pattern: &[u8]) -> bool {
        self.all_channels || self.channels.iter().any(|own| own.text() == pattern)
    }

    pub(super) fn command_rules(&self) -> Vec<Vec<u8>> {
        let first = if self.begins_with_all { b"+@all" } else { b"-@all" };
        [&[first.to_vec()], &self.command_rules[..]].concat()
    }

    pub(super) fn key_rules(&self) -> Vec<Vec<u8>> {
        let rule = |(pattern, allowed): &(AclPattern, KeyUse)| {
            let sign: &[u8] = match *allowed {
                KeyUse::READ => b"%R~",
                KeyUse::WRITE => b"%W~",
                // Avoid `~*`, because the parser rejects any pattern that follows it.
                _ if pattern.text() == b"*" => b"%RW~",
                _ => b"~",
            };
            [sign, pattern.text()].concat()
        };
        self.keys.iter().map(rule).chain(self.all_keys.then(|| b"~*".to_vec())).collect()
    }

    pub(super) fn channel_rules(&self) -> Vec<Vec<u8>> {
        let rules = self.channels.iter().map(|pattern| [b"&", pattern.text()].concat());
        rules.chain(self.all_channels.then(|| b"&*".to_vec())).collect()
    }

    /// Returns all the selector's rules in the format of `ACL LIST`.
    pub(super) fn describe(&self) -> Vec<u8> {
        let reset = Vec::from_iter((!self.all_channels).then(|| b"resetchannels".to_vec()));
        [self.key_rules(), reset, self.channel_rules(), self.command_rules()].concat().join(&b' ')
    }
}

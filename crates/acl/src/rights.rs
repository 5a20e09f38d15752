//! A user's permissions, and the check of a command against them.
//!
//! The keys that are checked and the keys that the command locks both come from the command's entry
//! in the command table. Crafted arguments therefore cannot make the check see one key while the
//! command uses another.

use super::commands::{INDEX, all_specs};
use super::denials::{Denial, DenialReason};
use super::selector::Selector;
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::describe::{KeyUse, narrowed_use, unnamed_keys, visit_keys};
use quorate_commands::pubsub::PubSubCall;
use quorate_commands::search::created_prefixes;
use quorate_commands::spec::{self, ADMIN, CommandGroup, NO_AUTH, Run, Spec};
use quorate_pubsub::TopicKind;

/// A user's selectors. A single selector must allow a command together with all its keys and
/// channels.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rights {
    pub(super) root: Selector,
    pub(super) others: Vec<Selector>,
}

impl Rights {
    /// Returns whether the user is unrestricted, so that checks can be skipped.
    pub fn allow_everything(&self) -> bool {
        self.selectors().any(Selector::allows_everything)
    }

    /// Returns whether any `@admin` command is allowed, which is effectively full access.
    pub fn allow_administration(&self) -> bool {
        self.allow_any(|spec| spec.flags & ADMIN != 0)
    }

    /// Returns whether any command is allowed that reaches keys, messages, scripts or settings. A
    /// user for health checks, with only `PING` and `INFO`, has no such access.
    pub(crate) fn allow_access(&self) -> bool {
        const ACCESS: [&str; 5] = ["@read", "@write", "@pubsub", "@scripting", "@admin"];
        self.allow_any(|spec| spec.categories().any(|name| ACCESS.contains(&name)))
    }

    fn allow_any(&self, is_selected: impl Fn(&Spec) -> bool) -> bool {
        let mut numbers =
            all_specs().filter(|spec| is_selected(spec)).map(|spec| INDEX.number(spec));
        numbers.any(|number| self.selectors().any(|one| one.allows_some_call(number)))
    }

    /// Returns whether `ACL SETUSER` is allowed, with which a user can give itself any permission.
    pub fn allow_changing_users(&self) -> bool {
        let words = ArgvBuf::from_iter(["acl", "setuser", "name"]);
        spec::find(words.argv()).is_some_and(|spec| self.check(spec, words.argv()).is_ok())
    }

    /// Checks a single-key command on a fast path. A result of false is inconclusive, and the
    /// caller must then use [`Rights::check`].
    #[inline]
    pub fn fast_path_allows(&self, spec: &Spec, argv: Argv<'_>) -> bool {
        let Run::Data(data) = &spec.run else { return false };
        let (number, key) = (usize::from(data.code.0), argv.get(1));
        let Some(&Some(needed)) = INDEX.single.get(number) else { return false };
        self.root.allows_command(number, key) && self.root.allows_key(key, needed)
    }

    /// Checks a command whose arity has already been validated.
    ///
    /// # Errors
    /// Returns the denial from the selector that came closest to allowing the command.
    pub fn check(&self, spec: &Spec, argv: Argv<'_>) -> Result<(), Denial> {
        if spec.flags & NO_AUTH != 0 {
            return Ok(());
        }
        let (number, mut nearest) = (INDEX.number(spec), None);
        for selector in self.selectors().filter(|one| one.allows_command(number, argv.get(1))) {
            let denied = match spec.run {
                Run::PubSub(call) => denied_channel(selector, call, argv),
                _ => denied_key(selector, number, spec, argv),
            };
            let Some(denied) = denied else { return Ok(()) };
            nearest = nearest.max(Some(denied));
        }
        let of_command = || Denial::new(DenialReason::Command, spec::full_name(spec).as_bytes());
        Err(nearest.map_or_else(of_command, |(_, denial)| denial))
    }

    /// Checks a search command, once the key `prefixes` of its index are known.
    ///
    /// # Errors
    /// Fails unless one selector allows the command, and reading all keys with these prefixes.
    pub fn check_search(&self, spec: &Spec, prefixes: &[impl AsRef<[u8]>]) -> Result<(), Denial> {
        let (number, mut denied) = (INDEX.number(spec), &b""[..]);
        for selector in self.selectors().filter(|one| one.allows_some_call(number)) {
            match prefixes
                .iter()
                .map(AsRef::as_ref)
                .find(|prefix| !selector.reads_all_keys_from(prefix))
            {
                Some(prefix) => denied = prefix,
                None => return Ok(()),
            }
        }
        Err(Denial::new(DenialReason::Key, &[denied, b"*"].concat()))
    }

    /// Returns whether an existing subscription to a channel or pattern is still allowed after the
    /// user's permissions have changed.
    pub fn allow_topic(&self, kind: TopicKind, name: &[u8]) -> bool {
        self.selectors().any(|selector| allows_topic(selector, kind, name))
    }

    /// Returns whether the key patterns allow reading this key. The console shows no other names.
    pub fn allow_reading(&self, key: &[u8]) -> bool {
        self.selectors().any(|selector| selector.allows_key(key, KeyUse::READ))
    }

    /// Returns whether the key patterns surely allow reading every key that starts with `prefix`.
    /// It decides for a name whose end is unknown.
    pub fn allow_reading_prefix(&self, prefix: &[u8]) -> bool {
        self.selectors().any(|selector| selector.reads_all_keys_from(prefix))
    }

    /// Returns whether the key patterns allow reading every key.
    pub fn allow_reading_all(&self) -> bool {
        self.selectors().any(Selector::reads_all_keys)
    }

    /// Returns the rules that grant these permissions to a new user.
    pub fn describe(&self) -> Vec<u8> {
        let mut text = self.root.describe();
        for selector in &self.others {
            text.extend([b" (", &selector.describe()[..], b")"].concat());
        }
        text
    }

    fn selectors(&self) -> impl Iterator<Item = &Selector> {
        std::iter::once(&self.root).chain(&self.others)
    }
}

/// Returns the position and the denial of the first key that `selector` does not allow.
fn denied_key(
    selector: &Selector,
    number: usize,
    spec: &Spec,
    argv: Argv<'_>,
) -> Option<(usize, Denial)> {
    let (first, others): (KeyUse, KeyUse) = INDEX.uses[number];
    let (mut needed, mut place, mut denied) = (narrowed_use(spec, argv).unwrap_or(first), 0, None);
    visit_keys(spec, argv, &mut |key| {
        if denied.is_none() && !selector.allows_key(key, needed) {
            denied = Some((place, Denial::new(DenialReason::Key, key)));
        }
        (needed, place) = (others, place + 1);
    });
    if spec.doc.group == CommandGroup::Search
        && !selector.reads_all_keys()
        && let Some(prefix) =
            created_prefixes(spec, argv).iter().find(|one| !selector.reads_all_keys_from(one))
    {
        return Some((place, Denial::new(DenialReason::Key, &[prefix, &b"*"[..]].concat())));
    }
    denied.or_else(|| {
        // A change of an index can delete keys, or redirect the queries of other users.
        let is_allowed = || {
            if spec.doc.group == CommandGroup::Search {
                selector.has_all_keys()
            } else {
                selector.reads_all_keys()
            }
        };
        let reader = unnamed_keys(spec, argv).filter(|_| !is_allowed())?;
        Some((place, Denial::new(DenialReason::UnnamedKeys, reader.as_bytes())))
    })
}

/// Returns the position and the denial of the first channel that `selector` does not allow.
/// Unsubscribing is always allowed.
fn denied_channel(
    selector: &Selector,
    call: PubSubCall,
    argv: Argv<'_>,
) -> Option<(usize, Denial)> {
    let (kind, count) = match call {
        PubSubCall::Publish(kind) => (kind, 1),
        PubSubCall::Subscribe(kind) => (kind, argv.len()),
        PubSubCall::Unsubscribe(_) | PubSubCall::Query(_) | PubSubCall::Track => return None,
    };
    let place = argv.from(1).take(count).position(|name| !allows_topic(selector, kind, name))?;
    Some((place, Denial::new(DenialReason::Channel, argv.get(place + 1))))
}

fn allows_topic(selector: &Selector, kind: TopicKind, name: &[u8]) -> bool {
    match kind {
        TopicKind::Pattern => selector.allows_pattern(name),
        TopicKind::Channel | TopicKind::Shard | TopicKind::Change => selector.allows_channel(name),
    }
}

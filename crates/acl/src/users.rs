//! One version (*revision*) of a cluster's ACL users, and of the settings that `CONFIG SET` has
//! overridden.
//!
//! Users have two sources: a node's configuration *declares* some, and `ACL SETUSER` changes them
//! at run time. The most recent change wins. To detect configuration changes, the state records a
//! hash of each node's declarations. A node that restarts with the same declarations changes
//! nothing. If one user's declaration was edited, only that user changes.
//!
//! The overrides need the same guarantees as the users, so they are distributed and stored
//! together. This module treats their names and values as opaque text. The time of the last backup
//! is stored here too, so that every node knows it and it survives restarts.
//!
//! The serialised form is:
//!
//! ```text
//! revision 7
//! user app on #9f86… ~app:* resetchannels -@all +@read
//! declared 2 app 5c1f…   hash of node 2's declaration of app; node 0 means the latest applied
//! anonymous on nopass …  the latest declaration of default, if it needs no password
//! overtaken 2 77b0…      hash of declarations applied elsewhere, which node 2 must not reapply
//! revoked 5c1f… 77b0…    hashes of the names and passwords that users have had, oldest first
//! created app 3          the revision that created this user
//! setting maxmemory 512  an override, whose value is the rest of the line
//! setting last-backup 17 the Unix second of the last complete backup, which is not an override
//! ```

use super::password::{PasswordHash, fingerprint};
use super::user::{DEFAULT, User};
use super::words;
use quorate_base::ids::NodeId;
use quorate_commands::CommandError;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// The maximum total size of all users' rules. It is limited because parsing them blocks a worker
/// thread.
pub const USERS_BYTES_MAX: usize = 1 << 20;

/// The pseudo node ID under which the fingerprints of the most recently applied declarations, from
/// any node, are stored.
const LATEST: NodeId = NodeId(0);

/// The maximum length of each node's list in `already_applied`, which holds configuration versions
/// that other nodes have applied and that node has not loaded yet. The oldest are dropped.
const ALREADY_APPLIED_MAX: usize = 32;

/// The maximum number of revoked names and passwords that are remembered. Once the record is full,
/// any credential may have been revoked.
const REVOKED_MAX: usize = 1024;

/// The name under which the time of the last backup is serialised. It has the form of a setting,
/// because builds that do not know a setting skip it.
const LAST_BACKUP: &str = "last-backup";

/// Users by name.
pub type UserMap = BTreeMap<Arc<[u8]>, Arc<User>>;

type Fingerprints = BTreeMap<Arc<[u8]>, u64>;

/// The version of the users. Revisions are totally ordered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Revision {
    /// The number of changes so far.
    pub number: u64,
    /// A tie-breaker between states with the same number. An in-memory catalog may reuse numbers
    /// after a restart.
    pub fingerprint: u64,
}

/// The serialised users, for storage and transmission. `Debug` omits the contents, which include
/// password hashes.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsersText(#[serde(with = "serde_bytes")] pub Vec<u8>);

impl fmt::Debug for UsersText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({} bytes)", self.0.len())
    }
}

/// The cluster's users, which always include `default`, and its overridden settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Users {
    revision: Revision,
    by_name: UserMap,
    declared: BTreeMap<NodeId, Fingerprints>,
    /// The latest declaration of the default user, if it admits anonymous clients.
    anonymous: Option<Arc<User>>,
    /// For each node, the fingerprints of declarations that were already applied through another
    /// node, oldest first. Loading one of them later changes no user.
    already_applied: BTreeMap<NodeId, Vec<u64>>,
    /// The [credentials] that users of this cluster or of its former primaries have lost, oldest
    /// first.
    revoked: Vec<u64>,
    created: BTreeMap<Arc<[u8]>, u64>,
    /// The values of the overridden settings, by name. No value contains a line break.
    overrides: BTreeMap<String, String>,
    last_backup: u64,
}

impl Default for Users {
    /// Returns the users of a new cluster: only `default`, with no password and full access.
    fn default() -> Users {
        let mut users = Users {
            revision: Revision::default(),
            by_name: UserMap::new(),
            declared: BTreeMap::new(),
            already_applied: BTreeMap::new(),
            revoked: Vec::new(),
            anonymous: None,
            created: BTreeMap::new(),
            overrides: BTreeMap::new(),
            last_backup: 0,
        };
        users.replace(&UserMap::new());
        users
    }
}

impl Users {
    /// Parses the output of [`Users::text`]. Returns `None` if it is malformed.
    pub fn parse(text: &[u8]) -> Option<Users> {
        let number =
            |word: &[u8], radix| u64::from_str_radix(str::from_utf8(word).ok()?, radix).ok();
        let mut lines = text.strip_suffix(b"\n")?.split(|byte| *byte == b'\n');
        let count = number(lines.next()?.strip_prefix(b"revision ")?, 10)?;
        let revision = Revision { number: count, fingerprint: fingerprint(text) };
        let mut users = Users { revision, by_name: UserMap::new(), ..Users::default() };
        for line in lines {
            if let Some(setting) = line.strip_prefix(b"setting ") {
                let (name, value) = str::from_utf8(setting).ok()?.split_once(' ')?;
                match name {
                    LAST_BACKUP => users.last_backup = value.parse().ok()?,
                    _ => drop(users.overrides.insert(name.into(), value.into())),
                }
                continue;
            }
            match words(line).collect::<Vec<_>>()[..] {
                [b"user", name, ref rules @ ..] => {
                    users.put(User::new(name).ok()?.with(rules.to_vec()).ok()?)
                }
                [b"declared", node, name, print] => {
                    let node = NodeId(number(node, 10)?.try_into().ok()?);
                    users.declared.entry(node).or_default().insert(name.into(), number(print, 16)?);
                }
                [b"anonymous", ref rules @ ..] => {
                    users.anonymous =
                        Some(User::new(DEFAULT).ok()?.with(rules.to_vec()).ok()?.into())
                }
                [b"overtaken", node, print] => {
                    let node = NodeId(number(node, 10)?.try_into().ok()?);
                    users.already_applied.entry(node).or_default().push(number(print, 16)?);
                }
                [b"revoked", ref prints @ ..] => {
                    users.revoked =
                        prints.iter().map(|print| number(print, 16)).collect::<Option<_>>()?
                }
                [b"created", name, at] => drop(users.created.insert(name.into(), number(at, 10)?)),
                _ => return None,
            }
        }
        users.get(DEFAULT).is_some().then_some(users)
    }

    /// Serialises the complete state.
    pub fn text(&self) -> UsersText {
        let mut text = format!("revision {}\n", self.revision.number).into_bytes();
        text.extend(self.acl_file());
        for (node, declared) in &self.declared {
            for (name, print) in declared {
                text.extend(
                    [
                        format!("declared {node} ").as_bytes(),
                        name,
                        format!(" {print:x}\n").as_bytes(),
                    ]
                    .concat(),
                );
            }
        }
        if let Some(user) = &self.anonymous {
            text.extend([&b"anonymous "[..], &user.rules(), b"\n"].concat());
        }
        for (node, prints) in &self.already_applied {
            text.extend(
                prints
                    .iter()
                    .flat_map(|print| format!("overtaken {node} {print:x}\n").into_bytes()),
            );
        }
        if !self.revoked.is_empty() {
            let prints: String = self.revoked.iter().map(|print| format!(" {print:x}")).collect();
            text.extend(format!("revoked{prints}\n").into_bytes());
        }
        for (name, at) in &self.created {
            text.extend([&b"created "[..], name, format!(" {at}\n").as_bytes()].concat());
        }
        for (name, value) in &self.overrides {
            text.extend(format!("setting {name} {value}\n").into_bytes());
        }
        if self.last_backup > 0 {
            text.extend(format!("setting {LAST_BACKUP} {}\n", self.last_backup).into_bytes());
        }
        UsersText(text)
    }

    /// Returns the Unix second in which the last complete backup finished, or 0 if none has.
    pub fn last_backup(&self) -> u64 {
        self.last_backup
    }

    /// Replaces the time of the last backup, even by an earlier one. Otherwise one wrong clock
    /// could hide missing backups for years.
    pub(super) fn set_last_backup(&mut self, second: u64) {
        self.last_backup = second;
    }

    /// Returns the values of the overridden settings, by name.
    pub fn overrides(&self) -> &BTreeMap<String, String> {
        &self.overrides
    }

    /// Sets or removes a setting's override.
    ///
    /// # Errors
    /// Returns the error reply if the value cannot be serialised.
    pub(super) fn set_override(
        &mut self,
        name: &str,
        value: Option<&str>,
    ) -> Result<(), CommandError> {
        match value {
            Some(value) if value.contains('\n') => {
                return Err(format!("ERR the value of {name} cannot contain a line break").into());
            }
            Some(value) => self.overrides.insert(name.into(), value.into()),
            None => self.overrides.remove(name),
        };
        Ok(())
    }

    /// Serialises only the users, in the format of a Redis ACL file.
    pub fn acl_file(&self) -> Vec<u8> {
        self.by_name.values().flat_map(|user| user.line().into_iter().chain(*b"\n")).collect()
    }

    /// Returns the current revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the user with this name.
    pub fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.by_name.get(name)
    }

    /// Returns whether the named user was deleted and recreated since `earlier`. Connections that
    /// logged in as the old user must not inherit the new one.
    pub fn has_replaced(&self, name: &[u8], earlier: &Users) -> bool {
        self.created.get(name).zip(earlier.created.get(name)).is_some_and(|(now, then)| now != then)
    }

    /// Returns all users.
    pub fn all(&self) -> &UserMap {
        &self.by_name
    }

    /// Returns the named user if it is enabled and accepts `password`.
    pub fn authenticate(&self, name: &[u8], password: Option<PasswordHash>) -> Option<&Arc<User>> {
        self.get(name).filter(|user| user.accepts(password))
    }

    /// Returns whether a client has full access without a password, in which case the other users
    /// provide no protection.
    pub fn are_open(&self) -> bool {
        self.authenticate(DEFAULT, None).is_some_and(|user| user.rights().allow_everything())
    }

    /// Applies the users that a node's configuration declares. Only users whose declaration was
    /// added, edited or removed since that node's last declarations change, and only if another
    /// node has not already applied the same change.
    pub fn declare(&mut self, node: NodeId, declared: &UserMap) {
        let before = self.declared.get(&node).cloned().unwrap_or_default();
        let now = fingerprints(declared);
        if now == before {
            return;
        }
        let mut latest = self.declared.get(&LATEST).cloned().unwrap_or_default();
        let mut overtaken = self.already_applied.remove(&node).unwrap_or_default();
        let print = fingerprint_of_all(&now);
        if let Some(at) = overtaken.iter().rposition(|known| *known == print) {
            let later = overtaken.split_off(at + 1);
            self.already_applied.extend((!later.is_empty()).then_some((node, later)));
            return self.remember(node, declared, latest);
        }
        for name in before.keys().chain(now.keys()).collect::<BTreeSet<_>>() {
            if now.get(name) == before.get(name) || now.get(name) == latest.get(name) {
                continue;
            }
            self.by_name.remove(name);
            latest.remove(name);
            self.by_name.extend(declared.get(name).map(|user| (name.clone(), user.clone())));
            latest.extend(now.get(name).map(|print| (name.clone(), *print)));
        }
        self.remember(node, declared, latest);
        self.ensure_default();
    }

    /// Records the declarations of a node that joins with an empty disk, without changing any user.
    /// Its file may be an old copy, which must not restore revoked passwords. Does nothing if the
    /// cluster has no declarations.
    pub(super) fn admit(&mut self, node: NodeId, declared: &UserMap) {
        if let Some(latest) = self.declared.get(&LATEST).cloned() {
            self.already_applied.remove(&node);
            self.remember(node, declared, latest);
        }
    }

    /// Records a node's new declarations without changing any user.
    pub(super) fn record_declared(&mut self, node: NodeId, declared: &UserMap) {
        self.already_applied.remove(&node);
        self.remember(node, declared, fingerprints(declared));
    }

    /// Records a file that the node wrote itself with `ACL SAVE` as its declarations. Saves may be
    /// frequent, so they must not evict the fingerprints of files that an operator distributed to
    /// all nodes.
    pub(super) fn record_saved(&mut self, node: NodeId, saved: &UserMap) {
        let mut long = self.already_applied.clone();
        long.retain(|other, prints| *other != node && prints.len() >= ALREADY_APPLIED_MAX / 2);
        self.record_declared(node, saved);
        self.already_applied.append(&mut long);
    }

    fn remember(&mut self, node: NodeId, declared: &UserMap, latest: Fingerprints) {
        let own = fingerprints(declared);
        if own.get(DEFAULT) == latest.get(DEFAULT) {
            self.anonymous = declared.get(DEFAULT).filter(|user| user.accepts(None)).cloned();
        }
        if !self.declared.get(&LATEST).into_iter().flatten().eq(&latest) {
            for other in self.declared.keys().filter(|other| ![node, LATEST].contains(other)) {
                let overtaken = self.already_applied.entry(*other).or_default();
                overtaken.push(fingerprint_of_all(&own));
                overtaken.drain(..overtaken.len().saturating_sub(ALREADY_APPLIED_MAX));
            }
        }
        self.declared.extend([(node, own), (LATEST, latest)]);
        self.declared.retain(|_, declared| !declared.is_empty());
    }

    /// Replaces the users of a standby with those of its primary. The standby's declarations stay
    /// recorded as applied, so a restart does not bring back a user that the primary has removed.
    ///
    /// There is one exception, so that a primary that admits anonymous clients does not open a
    /// standby that declares a protected default user. The standby then keeps that user. It also
    /// keeps its declared administrators, unless the primary has others.
    ///
    /// The exception keeps no user whose name or password the primary has, or has had. The primary
    /// decides about those, and may have revoked them. The default user is then disabled, unless it
    /// was declared without a password.
    pub(super) fn follow(&mut self, primary: &Users) {
        let declarations = self.declared.get(&LATEST).cloned().unwrap_or_default();
        let mut known = primary.credentials();
        known.extend(&primary.revoked);
        let may_forget = primary.revoked.len() >= REVOKED_MAX;
        self.revoked.clone_from(&primary.revoked);
        let mut own = self.by_name.clone();
        own.retain(|name, user| {
            declarations.get(name) == Some(&fingerprint(&user.rules()))
                && !credentials(user).any(|print| may_forget || known.contains(&print))
        });
        own.extend(self.anonymous.clone().map(|user| (DEFAULT.into(), user)));
        let is_open = |user: &Arc<User>| user.accepts(None) && user.rights().allow_access();
        let keeps_default = primary.get(DEFAULT).is_some_and(is_open)
            && declarations.contains_key(DEFAULT)
            && !own.get(DEFAULT).is_some_and(is_open);
        let is_administrator = |name: &[u8], user: &User| {
            name != DEFAULT && user.is_on() && user.rights().allow_changing_users()
        };
        let has_others = primary.by_name.iter().any(|(name, user)| is_administrator(name, user));
        own.retain(|name, user| {
            keeps_default && (**name == *DEFAULT || !has_others && is_administrator(name, user))
        });
        if keeps_default && !own.contains_key(DEFAULT) {
            own.extend(User::new(DEFAULT).map(|disabled| (DEFAULT.into(), Arc::new(disabled))));
        }
        let is_own = |name: &[u8]| own.contains_key(name);
        self.by_name = own.clone();
        for (name, user) in primary.by_name.iter().filter(|(name, _)| !is_own(name)) {
            self.by_name.insert(name.clone(), user.clone());
            // This closes the connections of a user that was deleted and recreated between copies.
            self.created.extend(primary.created.get(name).map(|at| (name.clone(), *at)));
        }
    }

    /// Remembers the credentials that the users have lost since `before`.
    pub(super) fn record_revoked(&mut self, before: &Users) {
        let lost = &before.credentials() - &self.credentials();
        self.revoked.retain(|print| !lost.contains(print));
        self.revoked.extend(lost);
        self.revoked.drain(..self.revoked.len().saturating_sub(REVOKED_MAX));
    }

    fn credentials(&self) -> BTreeSet<u64> {
        self.by_name.values().flat_map(|user| credentials(user)).collect()
    }

    pub(super) fn replace(&mut self, all: &UserMap) {
        self.by_name = all.clone();
        self.ensure_default();
    }

    pub(super) fn put(&mut self, user: User) {
        self.by_name.insert(user.name().clone(), Arc::new(user));
    }

    pub(super) fn remove(&mut self, name: &[u8]) -> bool {
        self.by_name.remove(name).is_some()
    }

    /// Advances to the next revision after a change, and records it as the creation revision of
    /// each new user.
    pub(super) fn advance(&mut self) {
        let number = self.revision.number.saturating_add(1);
        let since = |name| self.created.get(name).copied().unwrap_or(number);
        self.created = self.by_name.keys().map(|name| (name.clone(), since(name))).collect();
        self.revision.number = number;
        self.revision.fingerprint = fingerprint(&self.text().0);
    }

    fn ensure_default(&mut self) {
        if self.get(DEFAULT).is_none()
            && let Ok(open) = User::parse(DEFAULT, b"on nopass ~* &* +@all")
        {
            self.put(open);
        }
    }
}

/// Returns the fingerprints of a user's passwords and of its name, which a client certificate can
/// claim. Every cluster has a default user, so that name is omitted.
fn credentials(user: &User) -> impl Iterator<Item = u64> {
    let name = (**user.name() != *DEFAULT).then(|| fingerprint(user.name()));
    user.passwords().iter().map(|hash| fingerprint(hash.hex().as_bytes())).chain(name)
}

fn fingerprints(users: &UserMap) -> Fingerprints {
    users.iter().map(|(name, user)| (name.clone(), fingerprint(&user.rules()))).collect()
}

fn fingerprint_of_all(declared: &Fingerprints) -> u64 {
    let lines =
        declared.iter().flat_map(|(name, print)| [&name[..], b" ", &print.to_le_bytes()].concat());
    fingerprint(&lines.collect::<Vec<_>>())
}

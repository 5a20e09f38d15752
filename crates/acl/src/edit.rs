//! Changes to the cluster's users and settings. An edit is applied to the latest revision, and
//! reapplied if a concurrent change commits first.

use super::user::{DEFAULT, User};
use super::users::{USERS_BYTES_MAX, UserMap, Users};
use quorate_base::ids::NodeId;
use quorate_commands::CommandError;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::settings::SettingsChange;

/// A requested change to the users or settings.
pub enum UsersEdit {
    /// `ACL SETUSER`: a user name followed by rules.
    Set(ArgvBuf),
    /// `ACL DELUSER`: the user names.
    Delete(ArgvBuf),
    /// `ACL LOAD`: replace all users with these, and record them as the node's declarations.
    Load(UserMap),
    /// A standby adopts its primary's users.
    Follow(Box<Users>),
    /// `ACL SAVE`: record that the node's ACL file now contains these users.
    Saved(UserMap),
    /// Apply only the users that the node's configuration declared at startup.
    Declare,
    /// `CONFIG SET` and `CONFIG RESET`.
    Configure(SettingsChange),
    /// `CLUSTER BACKUPDONE`: the Unix second in which a complete backup finished.
    RecordBackup(u64),
}

/// The users that a node's configuration declares.
pub struct Declarations {
    /// The declared users.
    pub users: UserMap,
    /// Whether these are the first declarations since the node started with an empty disk.
    pub is_joining: bool,
}

impl Declarations {
    /// Applies the declarations of `node` to `users`.
    pub fn apply(&self, node: NodeId, users: &mut Users) {
        if self.is_joining {
            users.admit(node, &self.users);
        }
        users.declare(node, &self.users);
    }
}

impl UsersEdit {
    /// Applies the edit for `node`, after first applying `declared`, the users from the node's
    /// configuration that are still pending. Returns the new users and the number that
    /// `ACL DELUSER` deleted. The revision advances only if something changed.
    ///
    /// # Errors
    /// Returns the error reply for the client.
    pub fn apply(
        &self,
        before: &Users,
        node: NodeId,
        declared: Option<&Declarations>,
    ) -> Result<(Users, usize), CommandError> {
        let (mut users, mut deleted) = (before.clone(), 0);
        declared.into_iter().for_each(|declared| declared.apply(node, &mut users));
        match self {
            UsersEdit::Set(words) => {
                set_user(&mut users, words.argv().name(), words.argv().from(1))?
            }
            UsersEdit::Delete(names) if names.argv().from(0).any(|name| name == DEFAULT) => {
                return Err("ERR The 'default' user cannot be removed".into());
            }
            UsersEdit::Delete(names) => {
                deleted = names.argv().from(0).filter(|name| users.remove(name)).count()
            }
            UsersEdit::Load(all) => {
                users.replace(all);
                users.record_declared(node, all);
            }
            UsersEdit::Saved(all) => users.record_saved(node, all),
            UsersEdit::Follow(primary) => users.follow(primary),
            UsersEdit::Declare => {}
            UsersEdit::RecordBackup(second) => users.set_last_backup(*second),
            UsersEdit::Configure(SettingsChange { overrides, password }) => {
                for (name, value) in overrides {
                    users.set_override(name, value.as_deref())?;
                }
                if let Some(password) = password {
                    let rule =
                        if password.is_empty() { "nopass".into() } else { format!(">{password}") };
                    set_user(&mut users, DEFAULT, [&b"resetpass"[..], rule.as_bytes()])?;
                }
            }
        }
        // A standby takes the record of its primary, which must be the same at every copy.
        if !matches!(self, UsersEdit::Follow(_)) {
            users.record_revoked(before);
        }
        if users != *before {
            users.advance();
        }
        Ok((users, deleted))
    }
}

/// Applies rules to a user, who is created if necessary.
fn set_user<'a>(
    users: &mut Users,
    name: &[u8],
    rules: impl IntoIterator<Item = &'a [u8]>,
) -> Result<(), CommandError> {
    let user = match users.get(name) {
        Some(user) => user.with(rules),
        None => User::new(name).and_then(|user| user.with(rules)),
    };
    users.put(user.map_err(|error| error.reply())?);
    // No other edit needs this check. Declared users were checked for size when they were read.
    if users.acl_file().len() > USERS_BYTES_MAX {
        return Err(format!(
            "ERR the ACL rules of all users exceed the limit of {USERS_BYTES_MAX} bytes"
        )
        .into());
    }
    Ok(())
}

//! Changes to the cluster's users. An edit is applied to the latest revision, and reapplied if a
//! concurrent change commits first.

use super::user::{DEFAULT, User};
use super::users::{USERS_BYTES_MAX, UserMap, Users};
use quorate_base::ids::NodeId;
use quorate_commands::argv::ArgvBuf;

/// A requested change to the users.
pub enum UsersEdit {
    /// `ACL SETUSER`: a user name followed by rules.
    Set(ArgvBuf),
    /// `ACL DELUSER`: the user names.
    Delete(ArgvBuf),
    /// `ACL LOAD`: replace all users with these, and record them as the node's declarations.
    Load(UserMap),
    /// `ACL SAVE`: record that the node's ACL file now contains these users.
    Saved(UserMap),
    /// Apply only the users that the node's configuration declared at startup.
    Declare,
}

impl UsersEdit {
    /// Returns the edit for `CONFIG SET requirepass`. An empty password means that none is
    /// required.
    pub fn requirepass(password: &[u8]) -> UsersEdit {
        let rule = if password.is_empty() { b"nopass".to_vec() } else { [b">", password].concat() };
        UsersEdit::Set([DEFAULT, b"resetpass", &rule].into_iter().collect())
    }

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
        declared: Option<&UserMap>,
    ) -> Result<(Users, usize), String> {
        let (mut users, mut deleted) = (before.clone(), 0);
        declared.into_iter().for_each(|declared| users.declare(node, declared));
        match self {
            UsersEdit::Set(words) => {
                let (name, rules) = (words.argv().name(), words.argv().from(1));
                let user = match users.get(name) {
                    Some(user) => user.with(rules),
                    None => User::new(name).and_then(|user| user.with(rules)),
                };
                users.put(user.map_err(|error| error.reply())?);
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
            UsersEdit::Declare => {}
        }
        // Only `ACL SETUSER` needs this check. Declared users were checked for size when they were
        // read.
        if matches!(self, UsersEdit::Set(_)) && users.acl_file().len() > USERS_BYTES_MAX {
            return Err(format!(
                "ERR the ACL rules of all users exceed the limit of {USERS_BYTES_MAX} bytes"
            ));
        }
        if users != *before {
            users.advance();
        }
        Ok((users, deleted))
    }
}

//! Backup and restore of users, with their password hashes.
//!
//! A restore creates users only on request, and never changes a user that exists. It therefore
//! cannot lock out the operator, or override a user that `cluster.yaml` declares.

use super::retry::RetryingClient;
use super::{show_key, unexpected_reply};
use crate::output::{self, Failure, Reword};
use quorate_resp::Value;
use std::collections::BTreeMap;

/// The rules of each user, by name.
pub(super) type UserRules = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns the cluster's users as an ACL file; names and patterns may be binary. If
/// the cluster refuses to list them, prints a warning and returns `None`.
pub(super) fn dump(client: &mut RetryingClient<'_>) -> Result<Option<Vec<u8>>, Failure> {
    let file = list(client)?.inspect_err(|refusal| {
        output::eprint_line(&format!("the backup omits the users: {}", refusal.message))
    });
    Ok(file.ok())
}

/// Creates the backup's users that the cluster lacks if `should_apply` is set, and otherwise lists
/// them. Also lists the existing users that differ from the backup.
pub(super) fn restore(
    client: &mut RetryingClient<'_>,
    users: &[u8],
    should_apply: bool,
) -> Result<(), Failure> {
    let existing = match list(client)? {
        Ok(file) => parse(&file)?,
        Err(refusal) if should_apply => return Err(refusal.about("users")),
        Err(_) => return Ok(()),
    };
    for (name, rules) in parse(users)? {
        let user = format!("user '{}'", show_key(&name));
        let note = match existing.get(&name) {
            Some(own) if *own == rules => continue,
            Some(own) if is_open(own) && !is_open(&rules) => format!(
                "warning: {user} needs no password in this cluster, unlike in the backup: \
                 restrict it with ACL SETUSER"
            ),
            Some(_) => format!("{user} differs from the backup, and was left unchanged"),
            None if should_apply => {
                create(client, &name, &rules).reword(|reason| format!("{user}: {reason}"))?;
                format!("created {user}")
            }
            None => format!("not restored without --users: {user}"),
        };
        output::eprint_line(&note);
    }
    Ok(())
}

/// Returns the reply of `ACL LIST` as an ACL file, or the cluster's refusal.
fn list(client: &mut RetryingClient<'_>) -> Result<Result<Vec<u8>, Failure>, Failure> {
    let lines = match client.call(&["ACL", "LIST"])? {
        Value::Array(lines) => lines,
        other => return Ok(Err(unexpected_reply(&other))),
    };
    let mut file = Vec::new();
    for line in lines {
        let Value::Bulk(line) = line else { return Err(unexpected_reply(&line)) };
        file.extend(line.into_iter().chain(*b"\n"));
    }
    Ok(Ok(file))
}

/// Parses an ACL file.
pub(super) fn parse(file: &[u8]) -> Result<UserRules, Failure> {
    let user = |line: &[u8]| match line.splitn(3, |byte| *byte == b' ').collect::<Vec<_>>()[..] {
        [b"user", name, rules] => Ok((name.to_vec(), rules.to_vec())),
        _ => Err("users: a line is not of the form `user NAME RULES`".into()),
    };
    file.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).map(user).collect()
}

fn create(client: &mut RetryingClient<'_>, name: &[u8], rules: &[u8]) -> Result<(), Failure> {
    // Without `clearselectors`, a retry would add the user's selectors twice.
    let mut args: Vec<&[u8]> = vec![b"ACL", b"SETUSER", name, b"clearselectors"];
    args.extend(words(rules));
    match client.call(&args)? {
        Value::Simple(_) => Ok(()),
        other => Err(unexpected_reply(&other)),
    }
}

/// Returns whether a user with these rules can log in without a password.
fn is_open(rules: &[u8]) -> bool {
    ["on", "nopass"].iter().all(|flag| words(rules).any(|word| word == flag.as_bytes()))
}

fn words(rules: &[u8]) -> impl Iterator<Item = &[u8]> {
    rules.split(|byte| *byte == b' ')
}

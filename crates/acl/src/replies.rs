//! The read-only subcommands of `ACL`.

use super::commands::{all_specs, categories};
use super::selector::Selector;
use super::user::User;
use super::users::Users;
use quorate_commands::acl::AclQuery;
use quorate_commands::argv::Argv;
use quorate_commands::reply::Reply;
use quorate_commands::{CommandError, spec, wrong_arity_text};

/// Executes a read-only subcommand and appends its reply.
///
/// # Errors
/// Returns the error reply for the client.
pub fn answer(
    query: AclQuery,
    users: &Users,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), CommandError> {
    let shown = |at| String::from_utf8_lossy(argv.get(at));
    match query {
        AclQuery::Categories if argv.len() == 2 => list(categories(), reply),
        AclQuery::Categories => {
            let named = categories().find(|name| name.as_bytes().eq_ignore_ascii_case(argv.get(2)));
            let named = named.ok_or_else(|| format!("ERR Unknown category '{:.128}'", shown(2)))?;
            let within = all_specs()
                .filter(|spec| spec.categories().any(|category| category[1..] == *named));
            list(within.map(spec::full_name), reply);
        }
        AclQuery::Names => list(users.all().keys(), reply),
        AclQuery::List => list(users.all().values().map(|user| user.line()), reply),
        AclQuery::User => match users.get(argv.get(2)) {
            Some(user) => describe(user, reply),
            None => reply.nil(),
        },
        AclQuery::DryRun => {
            let user = users
                .get(argv.get(2))
                .ok_or_else(|| format!("ERR User '{}' not found", shown(2)))?;
            let command = argv.tail(3);
            let spec = spec::find(command)
                .ok_or_else(|| format!("ERR Command '{}' not found", shown(3)))?;
            if !spec.accepts_arity(command.len()) {
                return Err(wrong_arity_text(&spec::full_name(spec)).into());
            }
            match user.rights().check(spec, command) {
                Ok(()) => reply.ok(),
                Err(denial) => reply.bulk(&denial.explanation(user.name())),
            }
        }
    }
    Ok(())
}

fn list(items: impl IntoIterator<Item = impl AsRef<[u8]>>, reply: &mut Reply<'_>) {
    let items: Vec<_> = items.into_iter().collect();
    reply.array(items.len());
    items.iter().for_each(|item| reply.bulk(item.as_ref()));
}

fn describe(user: &User, reply: &mut Reply<'_>) {
    reply.map(6);
    reply.bulk(b"flags");
    reply.set(user.flags().len());
    user.flags().iter().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"passwords");
    list(user.passwords().iter().map(|hash| hash.hex()), reply);
    describe_selector(&user.rights().root, reply);
    reply.bulk(b"selectors");
    reply.array(user.rights().others.len());
    for selector in &user.rights().others {
        reply.map(3);
        describe_selector(selector, reply);
    }
}

fn describe_selector(selector: &Selector, reply: &mut Reply<'_>) {
    for (name, rules) in [
        ("commands", selector.command_rules()),
        ("keys", selector.key_rules()),
        ("channels", selector.channel_rules()),
    ] {
        reply.bulk(name.as_bytes());
        reply.bulk(&rules.join(&b' '));
    }
}

//! The subcommands of `ACL`, and changes to the settings, which are stored with the users.

use crate::actors::messages::Accepts;
use crate::actors::messages::bucket::ShowDenials;
use crate::actors::messages::users::{self, Change, ChangeClient, Reload, Save};
use crate::actors::requester::Requester;
use crate::actors::tags::CatalogCaller;
use crate::actors::users::NOT_CONFIRMED;
use crate::actors::worker::WorkerState;
use crate::net::credentials::random;
use actix::Message;
use quorate_acl::denials::DenialLog;
use quorate_acl::edit::UsersEdit;
use quorate_acl::guard::UNCONFIRMED;
use quorate_acl::{hex, replies};
use quorate_batch::refusal::Refusal;
use quorate_commands::acl::AclCommand;
use quorate_commands::argv::Argv;
use quorate_commands::node_query::WorkerRequest;
use quorate_commands::reply::Reply;
use quorate_commands::settings::SettingsChange;
use quorate_commands::{CommandError, CommandResult, NOT_AN_INTEGER, refusal_text};
use quorate_store::number::parse_int;
use tokio::sync::oneshot;

/// The maximum length of a generated password, in bits.
const PASSWORD_BITS_MAX: usize = 4096;

/// Parses a subcommand's optional numeric argument, with `usual` as the default.
fn number(argv: Argv<'_>, usual: i64) -> CommandResult<usize> {
    let number = if argv.len() > 2 { parse_int(argv.get(2)) } else { Some(usual) };
    Ok(usize::try_from(number.ok_or(NOT_AN_INTEGER)?).unwrap_or(0))
}

/// Executes a subcommand of `ACL`, and appends its reply.
///
/// # Errors
/// The error text for the client.
pub(crate) async fn execute(
    requester: Requester<'_>,
    command: AclCommand,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> CommandResult {
    let worker = requester.worker;
    match command {
        AclCommand::Auth | AclCommand::Hello => unreachable!("a login is not a subcommand"),
        AclCommand::Query(query) => replies::answer(query, &worker.logins.users(), argv, reply)?,
        AclCommand::GeneratePassword => {
            reply.bulk(generate_password(number(argv, 256)?)?.as_bytes())
        }
        AclCommand::Log if argv.get(2).eq_ignore_ascii_case(b"reset") => {
            denials(requester, true).await;
            reply.ok();
        }
        AclCommand::Log => {
            denials(requester, false).await.reply(number(argv, 10)?, worker.setup.steady(), reply);
        }
        AclCommand::SetUser => {
            change(requester, |client| Change(UsersEdit::Set(argv.from(2).collect()), client))
                .await?;
            reply.ok();
        }
        AclCommand::DeleteUsers => {
            reply.count(
                change(requester, |client| {
                    Change(UsersEdit::Delete(argv.from(2).collect()), client)
                })
                .await?,
            );
        }
        AclCommand::Load => change(requester, Reload).await.map(|_| reply.ok())?,
        AclCommand::Save => change(requester, Save).await.map(|_| reply.ok())?,
    }
    Ok(())
}

/// Returns the `ACL LOG` of all threads, and clears it if `reset` is set.
async fn denials(requester: Requester<'_>, reset: bool) -> DenialLog {
    let mut logs = Vec::new();
    for bucket in &requester.worker.router.buckets {
        logs.extend(bucket.send(ShowDenials { reset }).await);
    }
    DenialLog::merge(logs, requester.worker.node.stats().settings.size("acllog-max-len"))
}

/// Sends an order to the UserStore, and waits until it is in force. Returns the number of affected
/// users, or the error text for the client.
async fn change<M>(
    requester: Requester<'_>,
    order: impl FnOnce(ChangeClient) -> M,
) -> Result<usize, CommandError>
where
    M: Message<Result = ()> + Send + 'static,
    dyn users::Mailbox: Accepts<M>,
{
    // Wait even if the cluster appears to need no login, because that may have changed.
    if !requester.worker.logins.await_confirmed_users().await {
        return Err(UNCONFIRMED.into());
    }
    if requester
        .entry
        .login
        .user()
        .is_none_or(|user| *user.restrictions() != requester.guard.restrictions())
    {
        return Err(
            "TRYAGAIN this user's permissions have just changed: the command was not executed"
                .into(),
        );
    }
    if !requester.pass_gate().await {
        return Err(refusal_text(&Refusal::Absent).into());
    }
    let (reply, outcome) = oneshot::channel();
    let client = ChangeClient { caller: requester.caller(), reply };
    requester.worker.router.users.do_send(order(client));
    outcome
        .await
        .map_err(|_| "UNKNOWN the node stopped during the change: it may have been applied")?
}

/// Waits until the stored users and settings are in force on all nodes.
///
/// # Errors
/// The error text for a client whose change is among them.
pub(crate) async fn await_rollout(worker: &WorkerState) -> Result<(), CommandError> {
    // This edit changes nothing, but reads the latest revision and awaits it like its own.
    let (reply, outcome) = oneshot::channel();
    let client = ChangeClient { caller: CatalogCaller::INTERNAL, reply };
    worker.router.users.do_send(Change(UsersEdit::Declare, client));
    outcome.await.ok().and_then(Result::ok).map(drop).ok_or(NOT_CONFIRMED.into())
}

/// Changes the cluster's settings, and waits until the change is in force.
///
/// # Errors
/// The error text for the client.
pub(super) async fn configure(
    requester: Requester<'_>,
    settings: SettingsChange,
) -> Result<(), CommandError> {
    change(requester, |client| Change(UsersEdit::Configure(settings), client)).await.map(drop)
}

/// Stores the current time as that of the cluster's last complete backup.
///
/// # Errors
/// The error text for the client.
pub(super) async fn record_backup(requester: Requester<'_>) -> Result<(), CommandError> {
    let edit = UsersEdit::RecordBackup((requester.worker.setup.clock)().wall.0 / 1000);
    change(requester, |client| Change(edit, client)).await.map(drop)
}

/// Checks that the user in a `CLIENT KILL USER` exists.
///
/// # Errors
/// The error text for the client.
pub(super) fn check_user_filter(
    requester: Requester<'_>,
    query: &WorkerRequest,
) -> Result<(), CommandError> {
    match query {
        WorkerRequest::Kill(filter)
            if let Some(name) = &filter.user
                && requester.worker.logins.users().get(name).is_none() =>
        {
            Err(format!("ERR No such user '{}'", String::from_utf8_lossy(name)).into())
        }
        _ => Ok(()),
    }
}

fn generate_password(bits: usize) -> Result<String, CommandError> {
    if !(1..=PASSWORD_BITS_MAX).contains(&bits) {
        return Err(format!(
            "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number \
             up to {PASSWORD_BITS_MAX}"
        ).into());
    }
    let mut digits =
        hex(&random::<{ PASSWORD_BITS_MAX / 8 }>().map_err(|error| format!("ERR {error}"))?);
    digits.truncate(bits.div_ceil(4));
    Ok(digits)
}

//! `AUTH`, `HELLO` and `ACL`, and changes to the settings, which are stored with the users.

use super::Session;
use super::guard::UNCONFIRMED;
use crate::actors::messages::Accepts;
use crate::actors::messages::bucket::ShowDenials;
use crate::actors::messages::users::{self, Change, ChangeClient, Reload, Save};
use crate::net::credentials::random;
use actix::Message;
use quorate_acl::denials::DenialLog;
use quorate_acl::edit::UsersEdit;
use quorate_acl::password::PasswordHash;
use quorate_acl::user::DEFAULT;
use quorate_acl::{hex, replies};
use quorate_batch::refusal::Refusal;
use quorate_commands::acl::AclCommand;
use quorate_commands::argv::Argv;
use quorate_commands::connection::{HelloOptions, hello};
use quorate_commands::node_query::WorkerRequest;
use quorate_commands::refusal_text;
use quorate_commands::reply::Reply;
use quorate_commands::settings::SettingsChange;
use quorate_commands::{CommandError, CommandResult, NOT_AN_INTEGER};
use quorate_store::number::parse_int;
use tokio::sync::oneshot;

const NO_PASSWORD: &str = "ERR AUTH <password> called without any password configured for the default user. \
    Are you sure your configuration is correct?";
const HELLO_FIRST: &str = "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
    HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol \
    version at the same time";

/// The maximum length of a generated password, in bits.
const PASSWORD_BITS_MAX: usize = 4096;

/// Parses a subcommand's optional numeric argument, with `usual` as the default.
fn number(argv: Argv<'_>, usual: i64) -> CommandResult<usize> {
    let number = if argv.len() > 2 { parse_int(argv.get(2)) } else { Some(usual) };
    Ok(usize::try_from(number.ok_or(NOT_AN_INTEGER)?).unwrap_or(0))
}

impl Session {
    /// Executes an `AUTH`, `HELLO` or `ACL` command, and appends its reply.
    pub(super) async fn serve_acl(
        &mut self,
        command: AclCommand,
        argv: Argv<'_>,
        out: &mut Vec<u8>,
    ) {
        let mut reply = Reply::new(out, self.state.client.resp3);
        if command.check_arity(argv, &mut reply)
            && let Err(error) = self.try_acl(command, argv, &mut reply).await
        {
            reply.error_bytes(&error);
        }
    }

    async fn try_acl(
        &mut self,
        command: AclCommand,
        argv: Argv<'_>,
        reply: &mut Reply<'_>,
    ) -> Result<(), Vec<u8>> {
        let users = self.worker.logins.users();
        match command {
            AclCommand::Auth
                if argv.len() == 2
                    && users.get(DEFAULT).is_some_and(|user| user.takes_any_password()) =>
            {
                return Err(NO_PASSWORD.into());
            }
            AclCommand::Auth => {
                let name = if argv.len() == 2 { DEFAULT } else { argv.get(1) };
                self.log_in(name, argv.get(argv.len() - 1)).await?;
                reply.ok();
            }
            AclCommand::Hello => self.serve_hello(HelloOptions::read(argv)?, reply).await?,
            AclCommand::Query(query) => replies::answer(query, &users, argv, reply)?,
            AclCommand::GeneratePassword => {
                reply.bulk(generate_password(number(argv, 256)?)?.as_bytes())
            }
            AclCommand::Log if argv.get(2).eq_ignore_ascii_case(b"reset") => {
                self.denials(true).await;
                reply.ok();
            }
            AclCommand::Log => self.denials(false).await.reply(
                number(argv, 10)?,
                self.worker.setup.steady(),
                reply,
            ),
            AclCommand::SetUser => {
                self.change(|client| Change(UsersEdit::Set(argv.from(2).collect()), client))
                    .await?;
                reply.ok();
            }
            AclCommand::DeleteUsers => {
                reply.count(
                    self.change(|client| Change(UsersEdit::Delete(argv.from(2).collect()), client))
                        .await?,
                );
            }
            AclCommand::Load => self.change(Reload).await.map(|_| reply.ok())?,
            AclCommand::Save => self.change(Save).await.map(|_| reply.ok())?,
        }
        Ok(())
    }

    async fn log_in(&mut self, name: &[u8], password: &[u8]) -> Result<(), CommandError> {
        let password = PasswordHash::of(password);
        let user = tokio::select! {
            biased;
            user = self.worker.logins.authenticate(&self.state.client, name, password) => user?,
            _ = self.wait(|_| std::task::Poll::Pending) => return Err("ERR the connection is being closed".into()),
        };
        self.worker.logins.log_in(&self.entry, Some(user), Some(password));
        self.state.reload_user();
        // Subscriptions and monitoring started under the previous user must be checked against the
        // new user's rules.
        self.entry.review();
        Ok(())
    }

    async fn serve_hello(
        &mut self,
        options: HelloOptions<'_>,
        reply: &mut Reply<'_>,
    ) -> Result<(), CommandError> {
        if let Some((name, password)) = options.login {
            self.log_in(name, password).await?;
        }
        self.entry.login.user().ok_or(HELLO_FIRST)?;
        // Flush pending push messages first, because they are encoded in the current protocol
        // version.
        self.output.send_messages();
        hello(&mut self.state.client, options, reply);
        self.output.set_resp3(self.state.client.resp3);
        self.state.info_changed = true;
        Ok(())
    }

    async fn denials(&self, reset: bool) -> DenialLog {
        let mut logs = Vec::new();
        for bucket in &self.worker.router.buckets {
            logs.extend(bucket.send(ShowDenials { reset }).await);
        }
        DenialLog::merge(logs, self.worker.node.stats().settings.size("acllog-max-len"))
    }

    async fn change<M>(&self, order: impl FnOnce(ChangeClient) -> M) -> Result<usize, CommandError>
    where
        M: Message<Result = ()> + Send + 'static,
        dyn users::Mailbox: Accepts<M>,
    {
        // Wait even if the cluster appears to need no login, because that may have changed.
        if !self.worker.logins.await_confirmed_users().await {
            return Err(UNCONFIRMED.into());
        }
        let rules = self.state.guard.restrictions();
        if self.entry.login.user().is_none_or(|user| *user.restrictions() != rules) {
            return Err(
                "TRYAGAIN this user's permissions have just changed: the command was not executed"
                    .into(),
            );
        }
        if !self.executor.pass_gate().await {
            return Err(refusal_text(&Refusal::Absent).into());
        }
        let (reply, outcome) = oneshot::channel();
        let client = ChangeClient { period: self.executor.period(), reply };
        self.worker.router.users.do_send(order(client));
        outcome
            .await
            .map_err(|_| "UNKNOWN the node stopped during the change: it may have been applied")?
    }

    /// Changes the cluster's settings, and waits until the change is in force.
    ///
    /// # Errors
    /// The error text for the client.
    pub(super) async fn configure(&self, change: SettingsChange) -> Result<(), CommandError> {
        self.change(|client| Change(UsersEdit::Configure(change), client)).await.map(drop)
    }

    /// Stores the current time as that of the cluster's last complete backup.
    ///
    /// # Errors
    /// The error text for the client.
    pub(super) async fn record_backup(&self) -> Result<(), CommandError> {
        let edit = UsersEdit::RecordBackup((self.worker.setup.clock)().wall.0 / 1000);
        self.change(|client| Change(edit, client)).await.map(drop)
    }

    /// Checks that the user in a `CLIENT KILL USER` exists.
    ///
    /// # Errors
    /// The error text for the client.
    pub(super) fn check_user_filter(&self, query: &WorkerRequest) -> Result<(), CommandError> {
        match query {
            WorkerRequest::Kill(filter)
                if let Some(name) = &filter.user
                    && self.worker.logins.users().get(name).is_none() =>
            {
                Err(format!("ERR No such user '{}'", String::from_utf8_lossy(name)).into())
            }
            _ => Ok(()),
        }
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

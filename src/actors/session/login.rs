//! `AUTH` and `HELLO`, which change the user of a connection.

use super::Session;
use crate::actors::admin;
use quorate_acl::password::PasswordHash;
use quorate_acl::user::DEFAULT;
use quorate_commands::CommandError;
use quorate_commands::acl::AclCommand;
use quorate_commands::argv::Argv;
use quorate_commands::connection::{HelloOptions, hello};
use quorate_commands::reply::Reply;

const NO_PASSWORD: &str = "ERR AUTH <password> called without any password configured for the default user. \
    Are you sure your configuration is correct?";
const HELLO_FIRST: &str = "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
    HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol \
    version at the same time";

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
            command => admin::users::execute(self.requester(), command, argv, reply).await?,
        }
        Ok(())
    }

    async fn log_in(&mut self, name: &[u8], password: &[u8]) -> Result<(), CommandError> {
        let (plain, password) = (password, PasswordHash::of(password));
        let user = tokio::select! {
            biased;
            user = self.worker.logins.authenticate(&self.state.client, name, password) => user?,
            _ = self.entry.signal.wait_for_kill() => return Err("ERR the connection is being closed".into()),
        };
        self.worker.logins.log_in(&self.entry, Some(user), Some(password));
        self.state
            .proxied
            .iter_mut()
            .for_each(|proxied| proxied.link.on_login(Some((name, plain))));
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
}

//! Decides whether a connection's user may send a request now.
//!
//! A node checks requests against its own copy of the users. While it cannot confirm that copy, a
//! revoked permission may still appear in it. A request that needs a majority then waits once, and is
//! rejected if the wait times out. Otherwise it would run when the node reconnects, under rules that
//! ended long before.

use crate::denials::Denial;
use crate::user::User;
use quorate_commands::argv::Argv;
use quorate_commands::spec::{NO_AUTH, Spec};
use quorate_commands::transaction::Queue;
use std::sync::Arc;

/// The error for a client that has not logged in.
pub const NO_LOGIN: &str = "NOAUTH Authentication required.";

/// The error for a request that has waited in vain for confirmed users.
pub const UNCONFIRMED: &str = "CLUSTERDOWN this node cannot reach a majority \
     to confirm its users and settings: the command was not executed";

/// The reply bytes that an unauthenticated client may leave unread before it is disconnected.
const UNAUTHENTICATED_UNSENT_MAX: usize = 64 << 10;

/// The number of rounds after which a client that is still unauthenticated is disconnected. A round
/// is one read, or the number of requests in the next constant. Other clients are served between
/// rounds.
const UNAUTHENTICATED_ROUNDS_MAX: u16 = 256;
const UNAUTHENTICATED_PIPELINE: usize = 16;

/// A connection's cached view of its permissions.
#[derive(Debug, Default)]
pub struct Guard {
    /// `None` if the client is unauthenticated.
    user: Option<Arc<User>>,
    /// Whether all requests are allowed without a check.
    is_unrestricted: bool,
    /// Whether the node could not confirm that its copy of the users is current.
    pub are_users_unconfirmed: bool,
    /// Whether a wait for confirmed users has timed out since the last read from the client.
    pub has_waited: bool,
    /// The number of rounds that the client has had while unauthenticated.
    rounds: u16,
}

/// The result of [`Guard::check`].
#[derive(Debug)]
pub enum Clearance {
    /// The request may proceed.
    Allowed,
    /// The request must wait for confirmed users, and is then checked again.
    Deferred,
    /// The request gets this error. The denial, if any, belongs in `ACL LOG`.
    Rejected(String, Option<Denial>),
}

impl Guard {
    /// Sets the client's user, or `None` if it is unauthenticated.
    pub fn set_user(&mut self, user: Option<Arc<User>>) {
        self.is_unrestricted = !self.are_users_unconfirmed
            && user.as_ref().is_some_and(|user| user.restrictions().is_empty());
        self.user = user;
    }

    /// Returns whether a quick test shows that a request is allowed. False means that
    /// [`Guard::check`] is needed, not that the request is denied.
    #[inline]
    pub fn surely_allows(&self, spec: &Spec, argv: Argv<'_>) -> bool {
        self.is_unrestricted
            || !self.are_users_unconfirmed
                && self.user.as_ref().is_some_and(|user| user.rights().fast_path_allows(spec, argv))
    }

    /// Checks a request. `queue` is the connection's open transaction, if any.
    pub fn check(
        &self,
        spec: &'static Spec,
        argv: Argv<'_>,
        queue: Option<&Queue>,
        needs_majority: impl FnOnce() -> bool,
    ) -> Clearance {
        let is_queued = queue.is_some() && !spec.is_exec();
        let (error, denial) = match &self.user {
            _ if spec.flags & NO_AUTH != 0 => return Clearance::Allowed,
            None => (NO_LOGIN.to_owned(), None),
            Some(_) if self.are_users_unconfirmed && !is_queued && needs_majority() => {
                // Even for `EXEC` the error code stays first, so that clients see a transient error.
                return match self.has_waited {
                    true => Clearance::Rejected(UNCONFIRMED.to_owned(), None),
                    false => Clearance::Deferred,
                };
            }
            Some(user) => {
                // The rules may have changed since the commands were queued.
                let queued = queue.into_iter().filter(|_| spec.is_exec()).flat_map(Queue::commands);
                let checked = std::iter::once((spec, argv))
                    .chain(queued)
                    .try_for_each(|(spec, argv)| user.rights().check(spec, argv));
                let Err(denial) = checked else { return Clearance::Allowed };
                (denial.error(user.name()), Some(denial))
            }
        };
        let prefix =
            if spec.is_exec() { "EXECABORT Transaction discarded because of: " } else { "" };
        Clearance::Rejected(format!("{prefix}{error}"), denial)
    }

    /// Counts a round of requests. Returns whether the client has had several without logging in, and
    /// must therefore let other clients run first.
    pub fn count_round(&mut self, is_logged_in: bool) -> bool {
        self.rounds = if is_logged_in { 0 } else { self.rounds + 1 };
        self.rounds > 1
    }

    /// Returns whether an unauthenticated client with `unsent` bytes of replies must be disconnected.
    pub fn is_greedy(&self, unsent: usize) -> bool {
        self.rounds > UNAUTHENTICATED_ROUNDS_MAX || unsent > UNAUTHENTICATED_UNSENT_MAX
    }

    /// Returns the encoded ACL rules that are sent with the client's script calls.
    pub fn restrictions(&self) -> Arc<[u8]> {
        self.user.as_ref().map_or_else(|| b"-@all"[..].into(), |user| user.restrictions().clone())
    }

    /// Returns the maximum number of requests that are executed together, given the node's `limit`.
    #[inline]
    pub fn pipeline(&self, limit: usize) -> usize {
        if self.user.is_some() { limit } else { UNAUTHENTICATED_PIPELINE }
    }

    /// Returns whether the client is logged in.
    pub fn is_logged_in(&self) -> bool {
        self.user.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_commands::argv::ArgvBuf;
    use quorate_commands::spec;

    fn guard(rules: &str, are_users_unconfirmed: bool) -> Guard {
        let mut guard = Guard { are_users_unconfirmed, ..Guard::default() };
        guard.set_user(Some(Arc::new(User::parse(b"u", rules.as_bytes()).unwrap())));
        guard
    }

    /// Returns `allowed`, `deferred`, or the code of the error.
    fn check(guard: &Guard, command: &str, queued: Option<&str>) -> String {
        let words = |command: &str| ArgvBuf::from_iter(command.split(' '));
        let queue = queued.map(words).map(|command| {
            let mut queue = Queue::default();
            queue.push(spec::find(command.argv()).unwrap(), command.argv(), usize::MAX).unwrap();
            queue
        });
        let command = words(command);
        let spec = spec::find(command.argv()).unwrap();
        let clearance = guard.check(spec, command.argv(), queue.as_ref(), || spec.name != "ping");
        assert!(
            !guard.surely_allows(spec, command.argv())
                || queue.is_some()
                || matches!(clearance, Clearance::Allowed)
        );
        match clearance {
            Clearance::Allowed => "allowed".into(),
            Clearance::Deferred => "deferred".into(),
            Clearance::Rejected(error, _) => error.split(' ').next().unwrap().into(),
        }
    }

    #[test]
    fn unauthenticated_client_may_only_log_in() {
        assert_eq!(check(&Guard::default(), "AUTH secret", None), "allowed");
        assert_eq!(check(&Guard::default(), "GET a", None), "NOAUTH");
    }

    #[test]
    fn exec_checks_the_queued_commands_again() {
        let guard = guard("on +@all ~a", false);
        assert_eq!(check(&guard, "GET b", None), "NOPERM");
        assert_eq!(check(&guard, "EXEC", Some("GET a")), "allowed");
        assert_eq!(check(&guard, "EXEC", Some("GET b")), "EXECABORT");
    }

    #[test]
    fn request_for_a_majority_waits_once_for_confirmed_users() {
        let mut guard = guard("on +@all ~* &*", true);
        assert_eq!(check(&guard, "PING", None), "allowed");
        assert_eq!(check(&guard, "SET a 1", Some("GET a")), "allowed");
        assert_eq!(check(&guard, "SET a 1", None), "deferred");
        guard.has_waited = true;
        assert_eq!(check(&guard, "EXEC", Some("SET a 1")), "CLUSTERDOWN");
    }

    #[test]
    fn client_that_never_logs_in_is_disconnected() {
        let mut guard = Guard::default();
        assert!(!guard.count_round(false) && guard.count_round(false));
        assert!(!guard.is_greedy(0) && guard.is_greedy(1 << 20));
        (0..UNAUTHENTICATED_ROUNDS_MAX).for_each(|_| _ = guard.count_round(false));
        assert!(guard.is_greedy(0));
        assert!(!guard.count_round(true) && !guard.is_greedy(0));
    }
}

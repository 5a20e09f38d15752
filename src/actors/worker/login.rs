//! One client's authentication state.

use crate::actors::long_scripts::PermitQueue;
use quorate_acl::password::PasswordHash;
use quorate_acl::user::User;
use quorate_commands::argv::ArgvBuf;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

/// A client's authentication state.
#[derive(Debug, Default)]
pub struct Login {
    /// `None` if the client is unauthenticated.
    pub(super) user: RefCell<Option<Arc<User>>>,
    /// The account of the client's user.
    pub(super) account: RefCell<Rc<UserAccount>>,
    /// Whether the Session must reload its user.
    pub has_changed: Cell<bool>,
    /// Set if the client logged in while the users were unconfirmed; holds its password, if any.
    /// Later revisions of the users must accept that password too.
    pub(super) provisional: Cell<Option<Option<PasswordHash>>>,
    /// The blocking command in progress, if any, which is rechecked when the user's rules change.
    pub ongoing: RefCell<ArgvBuf>,
}

impl Login {
    /// Returns the client's user with its current rules.
    pub fn user(&self) -> Option<Arc<User>> {
        self.user.borrow().clone()
    }

    /// Returns the user's places in the queues for long scripts.
    pub fn permit_queue(&self) -> Rc<PermitQueue> {
        self.account.borrow().permit_queue.clone()
    }
}

/// The state that one user's clients on a thread share. Its reference count gives their number.
#[derive(Debug, Default)]
pub(super) struct UserAccount {
    /// The bytes of the user's disconnected clients whose requests are still in flight.
    pub(super) leaving: Cell<usize>,
    permit_queue: Rc<PermitQueue>,
}

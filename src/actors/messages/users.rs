//! The messages that the UserStore receives from other actors.

use super::bucket::SetMap;
use crate::actors::tags::CatalogCaller;
use actix::Message;
use quorate_acl::edit::UsersEdit;
use quorate_acl::lease::UsersGossip;
use quorate_acl::users::Users;
use quorate_base::error::Result;
use quorate_base::ids::NodeId;
use quorate_commands::CommandError;
use tokio::sync::oneshot;

address! {
    /// The address of the UserStore.
    UserStoreAddress:
    Change, FollowPrimary, Formed, Linked, ReadStoredRevision, Reload, Save, SetMap, UsersMessage,
}

/// A notification that the cluster is formed, so the catalog can be queried.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Formed;

/// A notification that the link to a node is up.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Linked(pub NodeId);

/// Requests the number of the revision that the node's file of users holds. The reply is `None`
/// while a newer one waits for the disk.
#[derive(Message)]
#[rtype(result = "Option<u64>")]
pub struct ReadStoredRevision;

/// A message about users from another node.
#[derive(Message)]
#[rtype(result = "()")]
pub struct UsersMessage(pub NodeId, pub UsersGossip);

/// The number of users that a change has deleted, or the error text for the client.
pub type Outcome = Result<usize, CommandError>;

/// The client that waits for a change of the users.
pub struct ChangeClient {
    /// The author of the change.
    pub caller: CatalogCaller,
    /// The channel for the outcome.
    pub reply: oneshot::Sender<Outcome>,
}

/// Applies an edit to the users.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Change(pub UsersEdit, pub ChangeClient);

/// Replaces the users of a standby with these users of its primary.
#[derive(Message)]
#[rtype(result = "()")]
pub struct FollowPrimary(pub Users, pub ChangeClient);

/// Rereads the node's configuration files and replaces all users with the ones declared there.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Reload(pub ChangeClient);

/// Writes the users to the node's ACL file.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Save(pub ChangeClient);

//! The steps that a Session can take after it has parsed its requests.

use quorate_commands::argv::ArgvBuf;
use quorate_commands::blocked::BlockedCall;
use quorate_commands::node_query::NodeQuery;
use quorate_commands::plan::Plan;
use quorate_commands::scan::ClusterScan;
use quorate_commands::scripts::Callee;
use quorate_commands::spec::Spec;
use quorate_commands::transaction::Queue;
use quorate_proxy::protocol::DoubtfulWindow;

/// A command that waits for all earlier replies, and delays all later commands.
pub(super) enum Barrier {
    /// A command that needs nothing but its plan and its arguments.
    Plan(Plan, ArgvBuf),
    /// A command about the whole node.
    Query(NodeQuery),
    /// A command that visits partitions in sequence, such as `KEYS`. Its reply is written in pages.
    Scan(ClusterScan),
    /// `EXEC` of a transaction that leaves work for the Session, for example because it watches
    /// keys, changes the connection, or needs a script that is not cached.
    Exec(&'static Spec, Queue),
    /// A call to a script that is not cached.
    Call(&'static Spec, Callee, ArgvBuf),
    /// A tracking client's `PING`, which must follow the invalidations of the client's own writes.
    Ping(&'static Spec, ArgvBuf),
    /// The reply to a proxy's request that a lost node may have run, and that needs an audit record.
    Recovered(&'static Spec, Vec<u8>),
}

/// The event that a deferred request waits for.
pub(super) enum Deferral {
    /// This node confirms that its copy of the ACL users is current.
    UsersConfirmed,
    /// A `CLIENT PAUSE` ends.
    PauseEnded,
    /// The client's subscriptions have been removed, which must precede a `RESET`.
    Unsubscribed,
    /// The proxy sends the request again, because the lease of its window has ended.
    Resent,
}

/// The action that follows the execution of the gathered requests.
pub(super) enum Next {
    /// Continue with the rest of the input buffer.
    Flush,
    /// Read from the socket, because the buffer has no complete request.
    Read,
    /// Run a command alone.
    Run(Barrier),
    /// Run a blocking command, with its timeout in ms.
    Block(BlockedCall, u64),
    /// Report the outcome of a proxy's earlier window.
    Recover(Box<DoubtfulWindow>),
    /// Wait, and then process the held request again.
    Defer(Deferral),
    /// Send this protocol error, and close the connection.
    Malformed(Vec<u8>),
    /// Close the connection.
    Close,
}

impl Next {
    /// Returns whether the action may read tracked keys, so that invalidations must follow its
    /// reply.
    pub(super) fn may_read_keys(&self) -> bool {
        matches!(
            self,
            Next::Run(
                Barrier::Exec(..)
                    | Barrier::Call(..)
                    | Barrier::Plan(Plan::MultiPartition { .. } | Plan::FanOut { .. }, _)
            )
        )
    }
}

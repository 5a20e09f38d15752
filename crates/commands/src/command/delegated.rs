//! The commands that have no handler in this crate, because the session serves them from its users,
//! subscriptions or scripts.

use quorate_pubsub::TopicKind;

/// A command that needs access to the cluster's users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AclCommand {
    /// `AUTH`.
    Auth,
    /// `HELLO`, which can also authenticate.
    Hello,
    /// A read-only `ACL` subcommand.
    Query(AclQuery),
    /// `ACL GENPASS`.
    GeneratePassword,
    /// `ACL LOG`.
    Log,
    /// `ACL SETUSER`.
    SetUser,
    /// `ACL DELUSER`.
    DeleteUsers,
    /// `ACL LOAD`.
    Load,
    /// `ACL SAVE`.
    Save,
}

/// The read-only `ACL` subcommands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AclQuery {
    /// `ACL CAT`.
    Categories,
    /// `ACL USERS`.
    Names,
    /// `ACL LIST`.
    List,
    /// `ACL GETUSER`.
    User,
    /// `ACL DRYRUN`.
    DryRun,
}

/// The action of a pub/sub command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PubSubCall {
    /// Subscribes to the topics in the arguments.
    Subscribe(TopicKind),
    /// Unsubscribes from the topics in the arguments, or from all topics of this kind if there are
    /// no arguments.
    Unsubscribe(TopicKind),
    /// Publishes a message.
    Publish(TopicKind),
    /// Reports on the cluster's subscriptions.
    Query(SubscriptionQuery),
    /// Configures client tracking, which sends invalidation messages for keys that the client may
    /// have cached.
    Track,
}

impl PubSubCall {
    /// Returns whether the command is confirmed by push messages instead of a regular reply.
    /// `CLIENT REPLY` does not suppress those.
    pub fn is_pushed(self) -> bool {
        matches!(self, PubSubCall::Subscribe(_) | PubSubCall::Unsubscribe(_))
    }
}

/// A `PUBSUB` query about subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscriptionQuery {
    /// Lists the channels that have subscribers, optionally filtered by a pattern.
    Channels(TopicKind),
    /// Counts the subscribers of each given channel.
    Subscribers(TopicKind),
    /// Counts the subscribed patterns.
    Patterns,
}

/// A command that calls or manages scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptCommand {
    /// `EVAL`, `EVALSHA`, `FCALL` and their read-only variants.
    Call(Callee),
    /// `SCRIPT LOAD`.
    Load,
    /// `SCRIPT EXISTS`.
    Exists,
    /// `SCRIPT FLUSH`.
    Flush,
    /// `SCRIPT KILL` and `FUNCTION KILL`.
    Kill {
        /// Whether the command is `FUNCTION KILL`.
        function: bool,
    },
    /// `FUNCTION LOAD`.
    LoadLibrary,
    /// `FUNCTION DELETE`.
    DeleteLibrary,
    /// `FUNCTION FLUSH`.
    FlushLibraries,
    /// `FUNCTION RESTORE`.
    RestoreLibraries,
    /// `FUNCTION DUMP`.
    DumpLibraries,
    /// `FUNCTION LIST`.
    ListLibraries,
    /// `FUNCTION STATS`.
    Stats,
}

/// The way in which a call's first argument identifies the script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Callee {
    /// The script's source code.
    Source,
    /// The script's SHA-1 digest.
    Digest,
    /// The name of a function.
    Function,
}

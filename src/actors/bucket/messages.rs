//! What a Bucket is told and asked, and where the outcome of what it executes goes.

use super::Report;
use crate::actors::book::Book;
use crate::actors::local::Feed;
use crate::actors::log::Link;
use crate::actors::metrics::Metrics;
use crate::actors::peer::{self, Peer};
use crate::net::http::Command;
use crate::net::listen::LooseStream;
use actix::{Addr, Message};
use bytes::Bytes;
use quorate_acl::denials::DenialLog;
use quorate_acl::lease::UsersTerm;
use quorate_acl::users::Users;
use quorate_base::ids::{Incarnation, NodeId, Now, PartitionId};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Replies};
use quorate_cluster::barrier::{Hello, Standing};
use quorate_commands::Redis;
use quorate_commands::facts::Facts;
use quorate_commands::node_query::{NodeAnswer, Question};
use quorate_config::Encryption;
use quorate_consensus as consensus;
use quorate_partition::Partition;
use quorate_partition::snapshots::FromArchive;
use quorate_pubsub::announcements::Announcement;
use quorate_store::eventual::progress::CopyReply;
use quorate_store::waiters::Waiter;
use quorate_txn::protocol::{Ticket, ToPartition};
use std::sync::Arc;
use tokio::sync::{oneshot, watch};

/// Operations to be executed, from a Session here or elsewhere.
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub struct Execute {
    /// The operations.
    pub batch: Batch,
    /// An empty buffer for their replies.
    pub replies: Replies,
    /// Where the replies go.
    pub answer: Answer,
}

/// What became of an [`Execute`]: the batch comes back for its buffers, with as many replies as
/// were reached before they grew too large, or with the reason for none.
pub type Outcome = Result<(Batch, Replies), (Batch, Failure)>;

/// Why operations have no replies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// They were surely not executed.
    Refused(Refusal),
    /// The node was lost while they were under way.
    Unknown(NodeId),
}

/// Where an outcome goes.
#[derive(Debug)]
pub enum Answer {
    /// To a task of this node.
    Session(oneshot::Sender<Outcome>),
    /// To another node, through its Peer.
    Peer {
        /// The Peer.
        peer: Addr<Peer>,
        /// Which of its streams asked.
        stream: u64,
        /// The request's id on that stream.
        id: u64,
        /// The permission to execute the request.
        lease: ServingLease,
    },
    /// A reply channel to the local task that split a remote request over several Buckets.
    Split(oneshot::Sender<Outcome>, ServingLease),
}

/// The expiry of a remote request's serving lease. The Peer extends it with each ping,
/// and closes the channel when the request is revoked.
pub type ServingLease = watch::Receiver<Now>;

impl Answer {
    /// Returns the lease of a request that came from another node.
    pub(super) fn lease(&self) -> Option<&ServingLease> {
        match self {
            Answer::Session(_) => None,
            Answer::Peer { lease, .. } | Answer::Split(_, lease) => Some(lease),
        }
    }

    /// Returns the time from which another node may have abandoned its request.
    pub(super) fn deadline(&self) -> Option<Now> {
        self.lease().map(|lease| *lease.borrow())
    }

    pub(in crate::actors) fn give(self, batch: Batch, replies: Replies) {
        match self {
            // A Session that is gone needs no answer.
            Answer::Session(task) | Answer::Split(task, _) => drop(task.send(Ok((batch, replies)))),
            Answer::Peer { peer, stream, id, .. } => {
                peer.do_send(peer::Answered { stream, id, batch, replies });
            }
        }
    }
}

/// Returns the replies that tell the sender of a batch that nothing was executed, so it may retry.
pub fn not_executed(batch: &Batch) -> Replies {
    let mut replies =
        Replies { not_leader: (0..batch.len() as u32).collect(), ..Replies::default() };
    (0..batch.len()).for_each(|_| replies.end());
    replies
}

/// What became of records that another copy of an eventual table was told.
#[derive(Message)]
#[rtype(result = "()")]
pub struct CopyTold {
    /// The partition here, and the copy.
    pub between: (PartitionId, PartitionId),
    /// The number of the message.
    pub number: u64,
    /// The outcome.
    pub reply: CopyReply,
}

/// Batches of this arbiter's Sessions lie in the submission queue.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Serve;

/// Messages of the commit protocol, each for one of the partitions, in the order sent.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ForPartitions {
    /// The messages.
    pub messages: Vec<(PartitionId, ToPartition)>,
    /// From then on the node that has sent them may have given up its prepares.
    pub until: Option<Now>,
}

/// Messages of partitions' groups, from their replicas on another node.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Raft {
    /// The other node.
    pub from: NodeId,
    /// Each with its partition, in the order sent.
    pub messages: Vec<(PartitionId, Bytes)>,
}

/// The lock manager grants a request.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Granted {
    /// Where.
    pub partition: PartitionId,
    /// Which request.
    pub ticket: Ticket,
}

/// The node's archive of snapshots has news for a partition.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Archived(pub PartitionId, pub FromArchive<Redis>);

/// A node's replicas of these partitions are of these generations.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Reborn(pub NodeId, pub Vec<(PartitionId, u32)>);

/// The node goes on in a later life than the one it began in, and has not served in that.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Relive(pub Incarnation);

/// These take the place of the partitions as they were found: this node begins with nothing.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Rejoin(pub Vec<Partition<Redis>>);

/// The suspicion of these partitions is settled: with a setup, the replica goes on as that one.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Settle(pub Vec<(PartitionId, Option<consensus::Setup>)>);

/// Have a snapshot made of this partition, if it is here.
#[derive(Clone, Copy, Message)]
#[rtype(result = "()")]
pub struct Snapshot(pub PartitionId);

/// The address book is ready.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire(pub Arc<Book>, pub Option<Link>);

/// Whether the node may serve has changed, or whom it waits for.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Stand(pub Standing);

/// A node is linked both ways.
#[derive(Message)]
#[rtype(result = "()")]
pub struct NodeUp(pub Hello);

/// A node cannot be reached; its life may be known to be over.
#[derive(Message)]
#[rtype(result = "()")]
pub struct NodeDown {
    /// The node.
    pub node: NodeId,
    /// The life that no process listens for any more.
    pub ended: Option<Incarnation>,
    /// Whether the process closed its streams before: it is dead, beyond what a firewall can feign.
    pub dead: bool,
}

/// A linked node, or this node, is busy with long work: it is waited for.
#[derive(Message)]
#[rtype(result = "()")]
pub struct NodeBusy(pub NodeId);

/// This node's disk is busy with a large write.
#[derive(Message)]
#[rtype(result = "()")]
pub struct DiskBusy;

/// A linked node does not answer, or answers again.
#[derive(Message)]
#[rtype(result = "()")]
pub struct NodeSuspected {
    /// The node.
    pub node: NodeId,
    /// Whether it is suspected from now on.
    pub suspected: bool,
}

/// The node stops: hand over what is led here. Answers how many partitions are still led here that
/// another node could lead.
#[derive(Message)]
#[rtype(result = "usize")]
pub struct HandOver;

/// A client has connected.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Connect {
    /// Its socket, on no arbiter yet.
    pub stream: LooseStream,
    /// What its port speaks.
    pub encryption: Encryption,
    /// Its id, unique on the node.
    pub client: u64,
}

/// Obey these users, which count for so long. Without any, only answer: all earlier ones are obeyed then.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Obey(pub Option<(Arc<Users>, UsersTerm)>);

/// Tell what clients were denied.
#[derive(Message)]
#[rtype(result = "DenialLog")]
pub struct ShowDenials {
    /// And forget it.
    pub forgets: bool,
}

/// A request has come over HTTP.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Identify(pub crate::net::http::Admit);

/// A client gives a command over HTTP.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Run(pub Command);

/// A client asks about all clients of the node.
#[derive(Message)]
#[rtype(result = "NodeAnswer")]
pub struct Ask(pub Question);

/// What these clients of the arbiter wait for has come.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wake(pub Vec<Waiter>);

/// Messages and announcements of the arbiter's clients are to be sent.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SendMail;

/// Messages for clients of the arbiter. They are sent without regard to the mailbox's bound, which would change
/// their order where it is full: how many are under way is bounded by those who send them.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Mailed {
    /// The messages, in the form of [`quorate_pubsub::Post`].
    pub messages: Bytes,
    /// Told once they are taken.
    pub taken: oneshot::Sender<()>,
}

/// How many clients of another arbiter subscribe to some topics. Sent as [`Mailed`] is.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Learn {
    /// Its node.
    pub node: NodeId,
    /// What it says.
    pub announcement: Arc<Announcement>,
    /// Told once it is known.
    pub learnt: oneshot::Sender<()>,
}

/// Others have heard what an arbiter has told them.
#[derive(Message)]
#[rtype(result = "()")]
pub enum MailHeard {
    /// The other arbiters of its node, its announcements up to this one.
    Here(u64),
    /// Another node, the same.
    Announcement(NodeId, u64),
    /// A node has this post.
    Post(NodeId, u64),
}

/// A client of the node is to be told that another one's copies of keys are old. Answers whether it is
/// connected here.
#[derive(Clone, Message)]
#[rtype(result = "bool")]
pub struct Invalidate {
    /// The client that is told.
    pub client: u64,
    /// The keys; all if none are named.
    pub keys: Option<Vec<Box<[u8]>>>,
}

/// A client wants to be told what all clients of the node ask.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Watch {
    /// Its id.
    pub client: u64,
    /// Where it is told.
    pub feed: Feed,
}

/// The node's Metrics are there.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Meet(pub Addr<Metrics>);

/// What the node knows to report has changed.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Inform(pub Arc<Facts>);

/// Let the Sessions finish what they are doing, then close them.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Retire;

/// What has the Bucket counted, and what does it hold?
#[derive(Message)]
#[rtype(result = "Report")]
pub struct Observe;

//! A batch on its way to a Bucket or a Peer, and the channel for its replies.

use super::Accepts;
use actix::Message;
use quorate_base::ids::Now;
use quorate_batch::receipt::RequestId;
use quorate_batch::{Batch, Replies};
use quorate_cluster::presence::Period;
use std::sync::Arc;
use tokio::sync::{oneshot, watch};

/// A batch to execute, from a local or remote Session.
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub struct Execute {
    /// The operations.
    pub batch: Batch,
    /// An empty buffer for their replies.
    pub replies: Replies,
    /// The recipient of the replies.
    pub answer: ReplyTo,
}

/// The result of an [`Execute`]. The batch is returned so that its buffers can be reused. There may
/// be fewer replies than operations, if the reply size limit was reached.
pub type Outcome = (Batch, Replies);

/// The recipient of a batch's outcome.
#[derive(Debug)]
pub enum ReplyTo {
    /// A task on this node, and the period in which its client sent the requests.
    Session(oneshot::Sender<Outcome>, Period),
    /// Another node, reached through its Peer.
    Peer {
        /// The Peer actor that sends the reply to that node.
        peer: Arc<dyn Accepts<RequestCompleted>>,
        /// The stream on which the request arrived.
        stream: u64,
        /// The request's identity.
        request: RequestId,
        /// The time until which this node may execute the request. After it, the sender may have
        /// abandoned the request.
        lease: ServingLease,
    },
    /// A reply channel to the local task that split a remote request over several Buckets.
    Split(oneshot::Sender<Outcome>, RequestId, ServingLease),
}

/// The time until which this node may execute another node's request; after it, the sender may have
/// abandoned the request. The PeerLink extends it with each ping, and closes the channel when the
/// request is revoked.
pub type ServingLease = watch::Receiver<Now>;

/// A Bucket's replies to a request from the other node.
#[derive(Message)]
#[rtype(result = "()")]
pub struct RequestCompleted {
    /// The stream on which the request arrived.
    pub stream: u64,
    /// The request's id on that stream.
    pub id: u64,
    /// The operations, returned so that their buffers can be reused.
    pub batch: Batch,
    /// The replies.
    pub replies: Replies,
}

impl ReplyTo {
    /// Returns the lease of a request that came from another node.
    pub fn lease(&self) -> Option<&ServingLease> {
        match self {
            ReplyTo::Session(..) => None,
            ReplyTo::Peer { lease, .. } | ReplyTo::Split(.., lease) => Some(lease),
        }
    }

    /// Returns the identity of a request that came from another node.
    pub fn request(&self) -> Option<RequestId> {
        match self {
            ReplyTo::Session(..) => None,
            ReplyTo::Peer { request, .. } | ReplyTo::Split(_, request, _) => Some(*request),
        }
    }

    /// Returns the time from which another node may have abandoned its request.
    pub fn deadline(&self) -> Option<Now> {
        self.lease().map(|lease| *lease.borrow())
    }

    /// Returns the period of a request from this node. Another node has checked its own requests.
    pub fn period(&self) -> Period {
        match self {
            ReplyTo::Session(_, period) => *period,
            ReplyTo::Peer { .. } | ReplyTo::Split(..) => Period::INTERNAL,
        }
    }

    /// Sends the replies to their recipient.
    pub fn send(self, batch: Batch, replies: Replies) {
        match self {
            // If the Session has gone, the reply is dropped.
            ReplyTo::Session(task, _) | ReplyTo::Split(task, ..) => {
                drop(task.send((batch, replies)))
            }
            ReplyTo::Peer { peer, stream, request, .. } => {
                peer.do_send(RequestCompleted { stream, id: request.number, batch, replies });
            }
        }
    }
}

/// Returns replies that mark every operation as not executed, so that the sender may retry.
pub fn not_executed(batch: &Batch) -> Replies {
    let mut replies =
        Replies { not_leader: (0..batch.len() as u32).collect(), ..Replies::default() };
    (0..batch.len()).for_each(|_| replies.end());
    replies
}

/// Returns the error for a reply that will never come, because its actor has stopped.
pub fn stopping() -> std::io::Error {
    std::io::Error::other("the node is stopping")
}

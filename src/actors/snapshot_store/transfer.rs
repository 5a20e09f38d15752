//! Streams a snapshot to a replica that is too far behind to catch up from the log.
//!
//! The receiver pulls: each request names the offset of the next piece. A sender has one piece in
//! flight per receiving node, which keeps the buffers small. A transfer resumes after a brief
//! disconnect. Messages may be lost, so the sender repeats an unanswered offer.
//!
//! The cluster map limits the rate at which a node sends and receives the snapshots of replicas
//! that move between nodes. Even in a move, two kinds of transfer ignore that limit:
//!
//! - A repair, in which a replica is unreachable. Until it ends, the partition survives fewer
//!   failures than it should.
//! - A second snapshot for the same replica. The partition is then written faster than the limit
//!   allows, so the log would overtake every further snapshot too.
//!
//! ```text
//!  sender    ── Offer ──▶          ── Piece ──▶          ── Piece ──▶
//!  receiver               ◀── Want             ◀── Want               ◀── Ended
//! ```
//!
//! The receiver verifies and persists the complete file, and loads it on the snapshot thread, so
//! the workers keep serving. The previous snapshot stays on disk until then, because a restart
//! needs it if the new one cannot be loaded.
//!
//! A large replica's old data is freed before the snapshot is loaded, because both may not fit in
//! memory.

use super::{SnapshotStore, log_error};
use crate::actors::messages::bucket::Vacate;
use crate::actors::messages::peer::SendPacket;
use crate::actors::messages::snapshot_store::TransferReceived;
use actix::{ActorFutureExt, AsyncContext, Context, Handler, Message, WrapFuture};
use bytes::Bytes;
use quorate_base::error::Error;
use quorate_base::ids::{NodeId, PartitionId};
use quorate_commands::Redis;
use quorate_consensus::{OutgoingSnapshot, ReplicaId, SnapshotMeta};
use quorate_partition::snapshot::Restorer;
use quorate_partition::snapshots::{FromSnapshotStore, ReceivedSnapshot};
use quorate_wal::{Snapshot, SnapshotReader, SnapshotReceiver};
use quorate_wire::{Packet, Transfer};
use serde_bytes::ByteBuf;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// The size of one piece, in bytes.
const PIECE_BYTES: usize = 256 << 10;

/// The unused time that a [`Pacer`] may make up for.
const TIMER_SLACK: Duration = Duration::from_millis(2);

/// The time without a response after which an offer is repeated.
const OFFER_INTERVAL: Duration = Duration::from_secs(1);

/// The time without a response after which a transfer is abandoned. A node that returns later
/// receives the snapshot that is current then.
const GIVE_UP_AFTER: Duration = Duration::from_secs(30);

/// How long the sender waits after a receiver has rejected a snapshot, before it reports the
/// failure and starts the next transfer to that node.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A node's outgoing and incoming snapshot transfers.
#[derive(Default)]
pub(super) struct Transfers {
    /// The queue for each receiving node. Only the first transfer of a queue is in progress.
    sending: BTreeMap<NodeId, VecDeque<Sending>>,
    receiving: BTreeMap<PartitionId, Receiving>,
    /// The partitions that have no replica until their snapshot is loaded.
    vacated: BTreeSet<PartitionId>,
    /// The last replica on each node that has received a snapshot of each partition.
    delivered: BTreeMap<(PartitionId, NodeId), ReplicaId>,
    /// The limits on writing the snapshots that followers wait for, on sending and on receiving.
    written: Pacer,
    sent: Pacer,
    received: Pacer,
}

/// A limit on the bytes per second, for all transfers in one direction.
#[derive(Default)]
struct Pacer {
    /// The time at which the bytes so far have used up their share.
    free_at: Option<Instant>,
}

impl Pacer {
    /// Reserves time for `bytes`, and returns the delay until that time begins.
    fn reserve(&mut self, bytes: u64, rate: u64) -> Duration {
        let now = Instant::now();
        // Timers are late by up to a millisecond, which must not lower the rate.
        let begin = self.free_at.unwrap_or(now).max(now.checked_sub(TIMER_SLACK).unwrap_or(now));
        self.free_at = Some(begin + Duration::from_micros(bytes * 1_000_000 / rate));
        begin.saturating_duration_since(now)
    }
}

struct Sending {
    to: ReplicaId,
    snapshot: Snapshot,
    is_keyless: bool,
    message: Bytes,
    reader: SnapshotReader,
    last_activity: Instant,
    offered: Instant,
    /// Whether a requested piece is waiting for the rate limit.
    is_waiting: bool,
    /// Whether a read has failed, or the receiver has had all pieces to check. Any other failure
    /// says nothing about the file, and does not justify reading all of it again.
    may_be_corrupt: bool,
}

struct Receiving {
    from: NodeId,
    index: u64,
    bytes: u64,
    message: Bytes,
    last_activity: Instant,
    stage: Stage,
}

enum Stage {
    Downloading(SnapshotReceiver),
    /// The file is complete and is being loaded into memory.
    Restoring {
        reader: SnapshotReader,
        meta: SnapshotMeta,
        restorer: Box<Restorer<Redis>>,
    },
}

/// Sends the next piece to a node, once the rate limit allows it.
#[derive(Message)]
#[rtype(result = "()")]
struct SendPiece {
    to: NodeId,
    partition: PartitionId,
    index: u64,
    offset: u64,
}

/// Restores the next chunk of a partition's received snapshot.
#[derive(Message)]
#[rtype(result = "()")]
struct Restore(PartitionId);

impl Transfers {
    /// Returns whether an incoming snapshot is about to replace the partition's replica.
    pub(super) fn receives(&self, partition: PartitionId) -> bool {
        self.receiving.contains_key(&partition)
    }

    /// Returns whether an outgoing transfer has a snapshot's file open.
    pub(super) fn sends(&self, snapshot: Snapshot) -> bool {
        self.sending.values().flatten().any(|sending| sending.snapshot == snapshot)
    }

    /// Returns the transfer in progress to node `to`, if it matches the partition and index.
    fn in_progress(
        &mut self,
        to: NodeId,
        partition: PartitionId,
        index: u64,
    ) -> Option<&mut Sending> {
        let sending = self.sending.get_mut(&to)?.front_mut()?;
        let it = (sending.snapshot.partition, sending.snapshot.index);
        (it == (partition, index)).then_some(sending)
    }
}

impl Sending {
    fn offer(&mut self) -> Transfer {
        self.offered = Instant::now();
        let Snapshot { partition, index, bytes } = self.snapshot;
        Transfer::Offer {
            partition,
            index,
            bytes,
            is_keyless: self.is_keyless,
            message: ByteBuf::from(self.message.to_vec()),
        }
    }
}

impl SnapshotStore {
    /// Returns the limit on transfers in each direction, in bytes per second.
    fn rate(&self) -> u64 {
        self.router.as_ref().map_or(u64::MAX, |router| router.map().moves.rate)
    }

    /// Returns whether the rate limit applies to a snapshot for this replica.
    pub(super) fn is_limited(&self, partition: PartitionId, to: ReplicaId) -> bool {
        let Some(map) = self.router.as_ref().map(|router| router.map()) else { return false };
        let moving = map.placement.assignment(partition).and_then(|one| one.moving.as_ref());
        moving.is_some_and(|moving| moving.to.contains(&to.node()) && !moving.is_repair)
            && self.transfers.delivered.get(&(partition, to.node())) != Some(&to)
    }

    /// Returns whether the rate limit applies to the transfer in progress to a node. It does not
    /// while a transfer without a limit waits in the same queue.
    fn is_link_limited(&self, to: NodeId) -> bool {
        let mut queue = self.transfers.sending.get(&to).into_iter().flatten();
        queue.all(|sending| self.is_limited(sending.snapshot.partition, sending.to))
    }

    /// Returns the pause after writing `bytes` of a snapshot that a follower is waiting for.
    pub(super) fn pace_write(&mut self, bytes: usize) -> Duration {
        self.transfers.written.reserve(bytes as u64, self.rate())
    }

    fn send_transfer(&self, to: NodeId, transfer: Transfer) {
        if let Some(peer) = self.router.as_ref().and_then(|router| router.link(to)) {
            peer.do_send(SendPacket(Packet::Transfer(transfer)));
        }
    }

    /// Queues a snapshot for a follower, replacing any queued transfer of the same partition to
    /// that node. If the requested snapshot is no longer the latest or cannot be read, reports a
    /// failed transfer and schedules a new snapshot.
    pub(super) fn send(
        &mut self,
        partition: PartitionId,
        outgoing: OutgoingSnapshot,
        is_keyless: bool,
    ) {
        let OutgoingSnapshot { to, index, message, .. } = outgoing;
        let latest = self.snapshots.latest(partition);
        let latest = latest.map(|latest| latest.filter(|snapshot| snapshot.index == index));
        let opened = match latest {
            Ok(Some(snapshot)) => self.snapshots.read(&snapshot).map(|read| Some((snapshot, read))),
            Ok(None) => Ok(None),
            Err(error) => Err(error),
        };
        let (snapshot, reader) = match opened {
            Ok(Some(opened)) => opened,
            outcome => {
                log_error("cannot send a snapshot", outcome);
                self.due.push_back(partition);
                return self.notify(partition, FromSnapshotStore::Sent { to, arrived: false });
            }
        };
        let now = Instant::now();
        let sending = Sending {
            to,
            snapshot,
            is_keyless,
            message,
            reader,
            last_activity: now,
            offered: now,
            is_waiting: false,
            may_be_corrupt: false,
        };
        let queue = self.transfers.sending.entry(to.node()).or_default();
        queue.retain(|other| other.snapshot.partition != partition);
        queue.push_back(sending);
        let bytes = snapshot.bytes;
        log::info!(
            target: "snapshot",
            "sending node {} a snapshot of partition {partition}: entry {index}, {bytes} bytes",
            to.node()
        );
        self.offer_next(to.node());
    }

    fn offer_next(&mut self, to: NodeId) {
        let front = self.transfers.sending.get_mut(&to).and_then(VecDeque::front_mut);
        if let Some(sending) = front {
            // The time in the queue does not count as silence of the receiver.
            sending.last_activity = Instant::now();
            let offer = sending.offer();
            self.send_transfer(to, offer);
        }
    }

    /// Finishes an outgoing transfer, successful or not, and starts the next one.
    fn ended(&mut self, to: NodeId, partition: PartitionId, index: u64, arrived: bool) {
        if self.transfers.in_progress(to, partition, index).is_none() {
            return;
        }
        let queue = self.transfers.sending.get_mut(&to);
        let Some(sending) = queue.and_then(VecDeque::pop_front) else { return };
        if !arrived
            && sending.may_be_corrupt
            && let Err(error) = sending.reader.verify()
        {
            // The file is corrupt. Take a new snapshot, so that neither a transfer nor a restart
            // uses this one.
            log::error!(target: "snapshot", "taking a new snapshot of partition {partition}: {error}");
            self.due.push_back(partition);
        }
        self.transfers.delivered.extend(arrived.then_some(((partition, to), sending.to)));
        let outcome = if arrived { "received" } else { "did not accept" };
        log::info!(target: "snapshot", "node {to} {outcome} the snapshot of partition {partition}");
        self.notify(partition, FromSnapshotStore::Sent { to: sending.to, arrived });
        self.offer_next(to);
    }

    /// Ends all transfers of a partition whose replica has been deleted.
    pub(super) fn cancel_transfers(&mut self, partition: PartitionId) {
        self.transfers.vacated.remove(&partition);
        self.transfers.receiving.remove(&partition).into_iter().for_each(drop_file);
        for queue in self.transfers.sending.values_mut() {
            queue.retain(|sending| sending.snapshot.partition != partition);
        }
    }

    pub(super) fn check_transfers(&mut self) {
        let mut offers = Vec::new();
        let mut given_up = Vec::new();
        for (to, queue) in &mut self.transfers.sending {
            let Some(sending) = queue.front_mut() else { continue };
            if sending.last_activity.elapsed() > GIVE_UP_AFTER {
                given_up.push((*to, sending.snapshot));
            } else if sending.last_activity.elapsed() > OFFER_INTERVAL
                && sending.offered.elapsed() > OFFER_INTERVAL
            {
                offers.push((*to, sending.offer()));
            }
        }
        offers.into_iter().for_each(|(to, offer)| self.send_transfer(to, offer));
        for (to, Snapshot { partition, index, .. }) in given_up {
            self.ended(to, partition, index, false);
        }
        let gone = |_: &PartitionId, receiving: &mut Receiving| {
            let coming = matches!(receiving.stage, Stage::Downloading(_));
            coming && receiving.last_activity.elapsed() > 2 * GIVE_UP_AFTER
        };
        let gone: Vec<Receiving> =
            self.transfers.receiving.extract_if(.., gone).map(|(_, gone)| gone).collect();
        gone.into_iter().for_each(drop_file);
    }

    fn on_offer(
        &mut self,
        from: NodeId,
        snapshot: Snapshot,
        message: Bytes,
        ctx: &mut Context<Self>,
    ) {
        let Snapshot { partition, index, bytes } = snapshot;
        if !self.router.as_ref().is_some_and(|router| router.holds(partition)) {
            return self.send_transfer(from, Transfer::Ended { partition, index, arrived: false });
        }
        if self.active.as_ref().is_some_and(|turn| turn.partition == partition) {
            // The sender will repeat the offer.
            return;
        }
        if let Some(receiving) = self.transfers.receiving.get_mut(&partition) {
            if (receiving.from, receiving.index, receiving.bytes) == (from, index, bytes) {
                receiving.message = message;
                receiving.last_activity = Instant::now();
                let offset = match &receiving.stage {
                    Stage::Downloading(file) => file.offset(),
                    Stage::Restoring { .. } => bytes,
                };
                return self.send_transfer(from, Transfer::Want { partition, index, offset });
            }
            let quiet = receiving.last_activity.elapsed() > 5 * OFFER_INTERVAL;
            let restores = matches!(receiving.stage, Stage::Restoring { .. });
            if restores || index <= receiving.index && !quiet {
                return;
            }
        }
        if let Some(older) = self.transfers.receiving.remove(&partition) {
            drop_file(older);
        }
        let mut receiving = |stage| {
            let last_activity = Instant::now();
            let receiving =
                Receiving { from, index, bytes, message: message.clone(), last_activity, stage };
            self.transfers.receiving.insert(partition, receiving);
        };
        // The snapshot may have been received already, and only the acknowledgement was lost.
        if let Ok(Some(here)) = self.snapshots.latest(partition)
            && here == snapshot
        {
            match self
                .snapshots
                .read(&here)
                .and_then(|reader| restoring(reader, partition, self.hasher))
            {
                Ok(stage) => {
                    receiving(stage);
                    self.begin_restore(snapshot, ctx);
                }
                Err(error) => self.reject_unrestorable(from, snapshot, &error),
            }
            return;
        }
        match self.snapshots.receive(partition, index) {
            Ok(file) => {
                receiving(Stage::Downloading(file));
                log::info!(
                    target: "snapshot",
                    "receiving partition {partition} at entry {index} from node {from}: {bytes} bytes"
                );
                self.send_transfer(from, Transfer::Want { partition, index, offset: 0 });
            }
            Err(error) => self.refuse(from, snapshot, &error),
        }
    }

    /// Reports to the sender that an incoming snapshot was rejected. Stops the node if the error is
    /// neither a corrupt snapshot nor a full disk.
    fn refuse(&mut self, from: NodeId, snapshot: Snapshot, error: &Error) {
        let Snapshot { partition, index, .. } = snapshot;
        log::warn!(target: "snapshot", "partition {partition} from node {from}: {error}");
        if !matches!(error, Error::Corrupt(_)) {
            self.stop_if_fatal(error);
        }
        self.send_transfer(from, Transfer::Ended { partition, index, arrived: false });
        self.start_next();
    }

    fn on_piece(
        &mut self,
        from: NodeId,
        (partition, index, offset): (PartitionId, u64, u64),
        (piece, is_limited): (&[u8], bool),
        ctx: &mut Context<Self>,
    ) {
        let Some(receiving) = self.transfers.receiving.get_mut(&partition) else { return };
        if (receiving.from, receiving.index) != (from, index) {
            return;
        }
        let Stage::Downloading(file) = &mut receiving.stage else { return };
        let snapshot = Snapshot { partition, index, bytes: receiving.bytes };
        let offset = match file.append(offset, piece) {
            Ok(true) => file.offset(),
            // A duplicate. The next piece was requested when the original arrived.
            Ok(false) => return,
            Err(error) => {
                if let Some(receiving) = self.transfers.receiving.remove(&partition) {
                    drop_file(receiving);
                }
                return self.refuse(from, snapshot, &error);
            }
        };
        receiving.last_activity = Instant::now();
        if offset < receiving.bytes {
            let (want, rate) = (Transfer::Want { partition, index, offset }, self.rate());
            return match is_limited
                .then(|| self.transfers.received.reserve(piece.len() as u64, rate))
            {
                None | Some(Duration::ZERO) => self.send_transfer(from, want),
                Some(wait) => {
                    ctx.run_later(wait, move |store, _| store.send_transfer(from, want));
                }
            };
        }
        let Some(whole) = self.transfers.receiving.remove(&partition) else { return };
        let Receiving { message, bytes, last_activity, stage: Stage::Downloading(file), .. } =
            whole
        else {
            return;
        };
        let here = match file.finish() {
            Ok(here) => here,
            Err(error) => return self.refuse(from, snapshot, &error),
        };
        let reader = self.snapshots.read(&here);
        match reader.and_then(|reader| restoring(reader, partition, self.hasher)) {
            Ok(stage) => {
                let receiving = Receiving { from, index, bytes, message, last_activity, stage };
                self.transfers.receiving.insert(partition, receiving);
                self.begin_restore(snapshot, ctx);
            }
            Err(error) => self.reject_unrestorable(from, snapshot, &error),
        }
    }

    /// Starts loading a received snapshot. The Bucket first frees the old replica, if that is
    /// large.
    fn begin_restore(&mut self, snapshot: Snapshot, ctx: &mut Context<Self>) {
        let partition = snapshot.partition;
        let Some((router, receiving)) =
            self.router.as_ref().zip(self.transfers.receiving.get(&partition))
        else {
            return ctx.notify(Restore(partition));
        };
        let earlier = router.buckets[router.bucket_of(partition)]
            .send(Vacate { snapshot, message: receiving.message.clone() });
        ctx.spawn(earlier.into_actor(self).map(move |earlier, store, ctx| {
            if let Ok(Some(replica)) = earlier {
                drop(replica);
                log::info!(target: "snapshot", "freed partition {partition} for its snapshot");
                store.transfers.vacated.insert(partition);
            }
            ctx.notify(Restore(partition));
        }));
    }

    /// Loads the next chunk of a received snapshot into memory. Returns true when no chunk is left,
    /// and `None` if the partition is not being restored.
    fn restore_some(&mut self, partition: PartitionId) -> Option<Result<bool, Error>> {
        let receiving = self.transfers.receiving.get_mut(&partition)?;
        let Stage::Restoring { reader, restorer, .. } = &mut receiving.stage else { return None };
        receiving.last_activity = Instant::now();
        Some(match reader.next_chunk() {
            Ok(None) => Ok(true),
            Ok(Some(chunk)) => {
                let taken = restorer.push(&chunk);
                taken.map(|()| false).map_err(|damaged| reader.damaged(&damaged.to_string()))
            }
            Err(error) => Err(error),
        })
    }

    fn restored(&mut self, partition: PartitionId, ctx: &mut Context<Self>) {
        let Some(receiving) = self.transfers.receiving.remove(&partition) else { return };
        let Receiving { from, index, bytes, message, stage, .. } = receiving;
        let Stage::Restoring { reader, meta, restorer } = stage else { return };
        match restorer.finish().map_err(|damaged| reader.damaged(&damaged.to_string())) {
            Ok(replica) => {
                self.transfers.vacated.remove(&partition);
                self.remove_older(partition, index, ctx);
                let arrived = ReceivedSnapshot { meta, replica, message, bytes };
                self.notify(partition, FromSnapshotStore::ReceivedSnapshot(Box::new(arrived)));
                self.send_transfer(from, Transfer::Ended { partition, index, arrived: true });
                self.start_next();
            }
            Err(error) => {
                self.reject_unrestorable(from, Snapshot { partition, index, bytes }, &error)
            }
        }
    }

    /// Rejects a complete snapshot that cannot be restored. Deletes it if it is corrupt, so that a
    /// restart does not load it.
    fn reject_unrestorable(&mut self, from: NodeId, snapshot: Snapshot, error: &Error) {
        self.transfers.receiving.remove(&snapshot.partition);
        if matches!(error, Error::Corrupt(_))
            && let Err(error) = self.snapshots.remove(&snapshot)
        {
            self.stop_if_fatal(&error);
        }
        if self.transfers.vacated.remove(&snapshot.partition) {
            (self.stop)(&format!("{error}; restart the node to load its previous snapshot"));
        }
        self.refuse(from, snapshot, error);
    }
}

fn restoring(
    reader: SnapshotReader,
    partition: PartitionId,
    hasher: quorate_store::tables::KeyHasher,
) -> Result<Stage, Error> {
    let meta = SnapshotMeta::from_bytes(reader.meta());
    let meta = meta.ok_or_else(|| reader.damaged("invalid snapshot metadata"))?;
    let restorer = Box::new(Restorer::new(partition, hasher, reader.snapshot().bytes));
    Ok(Stage::Restoring { reader, meta, restorer })
}

fn drop_file(receiving: Receiving) {
    if let Stage::Downloading(file) = receiving.stage {
        // If this fails, the file is removed at the next start.
        log_error("cannot delete an unfinished snapshot", file.abandon());
    }
}

impl Handler<TransferReceived> for SnapshotStore {
    type Result = ();

    fn handle(
        &mut self,
        TransferReceived(from, transfer): TransferReceived,
        ctx: &mut Context<Self>,
    ) {
        match transfer {
            Transfer::Offer { partition, index, is_keyless: true, .. }
                if self.needs_keys_of(partition) =>
            {
                self.send_transfer(from, Transfer::Ended { partition, index, arrived: false });
            }
            Transfer::Offer { partition, index, bytes, message, .. } => {
                let snapshot = Snapshot { partition, index, bytes };
                self.on_offer(from, snapshot, message.into_vec().into(), ctx);
            }
            Transfer::Want { partition, index, offset } => {
                let Some(sending) = self.transfers.in_progress(from, partition, index) else {
                    return;
                };
                sending.last_activity = Instant::now();
                let bytes = sending.snapshot.bytes.saturating_sub(offset).min(PIECE_BYTES as u64);
                if bytes > 0 && !std::mem::replace(&mut sending.is_waiting, true) {
                    let wait = match self.is_link_limited(from) {
                        true => self.transfers.sent.reserve(bytes, self.rate()),
                        false => Duration::ZERO,
                    };
                    let release = SendPiece { to: from, partition, index, offset };
                    match wait.is_zero() {
                        true => ctx.notify(release),
                        false => drop(ctx.notify_later(release, wait)),
                    }
                }
            }
            Transfer::Piece { partition, index, offset, bytes, is_limited } => {
                self.on_piece(from, (partition, index, offset), (&bytes, is_limited), ctx);
            }
            Transfer::Ended { partition, index, arrived: true } => {
                self.ended(from, partition, index, true);
            }
            Transfer::Ended { partition, index, arrived: false } => {
                ctx.run_later(RETRY_AFTER, move |snapshot_store, _| {
                    snapshot_store.ended(from, partition, index, false);
                });
            }
        }
    }
}

impl Handler<SendPiece> for SnapshotStore {
    type Result = ();

    fn handle(&mut self, release: SendPiece, _: &mut Context<Self>) {
        let SendPiece { to, partition, index, offset } = release;
        let Some(sending) = self.transfers.in_progress(to, partition, index) else { return };
        sending.is_waiting = false;
        let read = sending.reader.read_at(offset, PIECE_BYTES);
        sending.may_be_corrupt |=
            read.is_err() || offset + PIECE_BYTES as u64 >= sending.snapshot.bytes;
        match read {
            Ok(piece) => {
                let (bytes, is_limited) = (ByteBuf::from(piece), self.is_link_limited(to));
                self.send_transfer(
                    to,
                    Transfer::Piece { partition, index, offset, bytes, is_limited },
                );
            }
            Err(error) => {
                log::error!(target: "snapshot", "cannot send a snapshot: {error}");
                self.ended(to, partition, index, false);
            }
        }
    }
}

impl Handler<Restore> for SnapshotStore {
    type Result = ();

    fn handle(&mut self, Restore(partition): Restore, ctx: &mut Context<Self>) {
        match self.restore_some(partition) {
            None => {}
            Some(Ok(false)) => {
                // Loading can take minutes. The thread's timers and its other tasks must run
                // meanwhile.
                let turn = tokio::task::yield_now().into_actor(self);
                ctx.spawn(turn.map(move |(), _, ctx| ctx.notify(Restore(partition))));
            }
            Some(Ok(true)) => self.restored(partition, ctx),
            Some(Err(error)) => {
                let Some(receiving) = self.transfers.receiving.get(&partition) else { return };
                let Receiving { from, index, bytes, .. } = *receiving;
                self.reject_unrestorable(from, Snapshot { partition, index, bytes }, &error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::actors::failpoint::Failpoint;
    use quorate_consensus::Members;
    use quorate_store::tables::KeyHasher;
    use quorate_wal::{NodeDisk, Snapshots};

    const P: PartitionId = PartitionId(1);

    fn snapshot(at: &std::path::Path, index: u64, meta: &[u8]) -> (Snapshots, Vec<u8>) {
        let snapshots = Snapshots::open(NodeDisk, at).expect("a directory");
        let mut writer = snapshots.create(P, index, meta).expect("a file");
        writer.append(b"not replica data").expect("written");
        let made = writer.finish().expect("a snapshot");
        let reader = snapshots.read(&made).expect("readable");
        let bytes = reader.read_at(0, made.bytes as usize).expect("a complete snapshot");
        (snapshots, bytes)
    }

    /// A received snapshot that cannot be restored leaves the previous snapshot in place.
    #[test]
    fn unrestorable_snapshot_does_not_replace_previous() {
        let meta = SnapshotMeta { index: 9, term: 1, members: Members::default() };
        for meta in [meta.to_bytes(), b"no meta".to_vec()] {
            let [here, there] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
            let (snapshots, _) = snapshot(here.path(), 5, &meta);
            let (_, bytes) = snapshot(there.path(), 9, &meta);
            let hasher = KeyHasher::new(1);
            let stop = |reason: &str| panic!("{reason}");
            let mut snapshot_store =
                SnapshotStore::new(snapshots, hasher, stop, Failpoint::default());
            let receiving = Receiving {
                from: NodeId(2),
                index: 9,
                bytes: bytes.len() as u64,
                message: Bytes::new(),
                last_activity: Instant::now(),
                stage: Stage::Downloading(snapshot_store.snapshots.receive(P, 9).expect("a file")),
            };
            snapshot_store.transfers.receiving.insert(P, receiving);
            let mut ctx = Context::new();
            snapshot_store.on_piece(NodeId(2), (P, 9, 0), (&bytes, true), &mut ctx);
            while snapshot_store.transfers.receives(P) {
                snapshot_store.handle(Restore(P), &mut ctx);
            }
            let left = snapshot_store.snapshots.all().expect("listed");
            let left: Vec<u64> = left.into_iter().map(|snapshot| snapshot.index).collect();
            assert_eq!(left, [5]);
        }
    }
}

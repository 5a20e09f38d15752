//! `Ready` handling: turns the raft crate's output into messages, disk writes, committed entries
//! and confirmed reads. Messages that depend on a disk write are held until the write is durable.

use super::log::entry_size;
use super::output::{
    Committed, Envelope, IncomingSnapshot, OutgoingSnapshot, Output, Persist, SnapshotMeta,
};
use super::recover::write_state;
use super::rules::{GroupRule, enabled};
use super::{
    FOLLOWER_RETAIN_FACTOR, Group, LeadershipState, Members, ReadIndexTicket, ReplicaId,
    STATE_BYTES, members, wire,
};
use crate::pending_writes::HeldReady;
use bytes::Bytes;
use protobuf::Message as _;
use quorate_base::ids::Now;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType, Message, MessageType};
use raft::{Ready, StateRole};

/// A leader applies entries ahead of its own sync only while its unsynced bytes are at most
/// `unsynced_bytes_max` divided by this value. Beyond that, clients wait so that the disk can catch
/// up.
const APPLY_AHEAD_DIVISOR: u64 = 4;

/// The number of messages for which an empty buffer keeps room.
const RETAINED_MESSAGES: usize = 4;

impl Group {
    /// Appends all pending work to `out`. Call this after any method that changes the group.
    pub fn drive(&mut self, now: Now, out: &mut Output) {
        if self.is_suspended {
            return;
        }
        self.advance_clock(now);
        if let Some(leading) = &mut self.leading {
            leading.speeds.compare_own_disk(&self.raw.raft, self.now.mono);
        }
        self.send_deferred_read_index();
        self.send_all(|group| &mut group.writes.released, out);
        while self.raw.has_ready() {
            let ready = self.raw.ready();
            self.handle_ready(ready, out);
            // A leader's messages wait for no write, so they need no further `Ready`.
            if let Some(leading) = &mut self.leading
                && std::mem::take(&mut leading.has_unsent_entries)
            {
                self.raw.raft.bcast_append();
                self.send_all(|group| &mut group.raw.raft.msgs, out);
            }
        }
        self.commit_ahead(out);
        if let Some(leading) = &mut self.leading {
            out.fetches.append(&mut leading.fetches.pending);
        }
        out.wants_snapshot.extend(self.raw.mut_store().take_wanted().into_iter().map(ReplicaId));
        let change =
            LeadershipState { role: self.role(), term: self.term(), leader: self.leader() };
        if change != self.reported_leadership {
            self.reported_leadership = change;
            out.changed = Some(change);
        }
    }

    /// Returns whether [`Group::drive`] has work to emit.
    pub fn has_output(&self) -> bool {
        if self.is_suspended {
            return false;
        }
        !self.writes.released.is_empty()
            || self.leading.as_ref().is_some_and(|leading| !leading.fetches.pending.is_empty())
            || self.raw.store().has_wanted()
            || self.raw.has_ready()
    }

    /// Emits entries that the followers committed before the leader's own sync finished (Ongaro
    /// 2014, 10.2.1).
    ///
    /// The raft crate counts the leader only after it has synced, so these entries are durable on a
    /// quorum. Emission stops at a membership change, which must wait for the crate.
    fn commit_ahead(&mut self, out: &mut Output) {
        let committed = self.commit_index();
        if committed <= self.emitted_index
            || self.writes.bytes() > self.unsynced_bytes_max / APPLY_AHEAD_DIVISOR
            || !self.is_serving()
        {
            return;
        }
        for entry in self.raw.store().since(self.emitted_index + 1) {
            let Entry { index, term, entry_type, .. } = *entry;
            if index > committed || entry_type != EntryType::EntryNormal {
                break;
            }
            out.committed.push(Committed { index, term, data: entry.data.clone() });
            self.emitted_index = index;
        }
    }

    fn handle_ready(&mut self, mut ready: Ready, out: &mut Output) {
        let number = ready.number();
        self.send(&mut ready.take_messages(), out);
        let mut messages = ready.take_persisted_messages();
        let mut persist = Persist { number, ..Persist::default() };
        if !ready.snapshot().is_empty() {
            persist.snapshot = self.restore(ready.snapshot());
        }
        if let Some(state) = ready.hs() {
            persist.changes_vote = self.raw.store().state_differs(state);
            self.raw.mut_store().set_state(state.clone());
        }
        let entries = ready.take_entries();
        self.raw.mut_store().append(entries, &mut persist.entries);
        let mut committed = ready.take_committed_entries();
        persist.state = self.state_to_persist(persist.changes_vote, &committed);
        let reads = ready.take_read_states();
        self.raw.advance_append_async(ready);

        if !enabled(GroupRule::AcknowledgeAfterSync) {
            self.send(&mut messages, out);
        }
        let has_writes =
            persist.snapshot.is_some() || persist.state.is_some() || !persist.entries.is_empty();
        if !has_writes && self.writes.is_empty() {
            self.raw.on_persist_ready(number);
            self.send(&mut messages, out);
        } else {
            let snapshot = persist.snapshot.as_ref().map(|incoming| incoming.meta.index);
            let bytes = persist.entries.iter().map(|entry| entry.data.len() as u64).sum();

            let since = self.ticks.count();
            self.writes.hold(HeldReady { number, since, bytes, has_writes, messages, snapshot });
            if has_writes {
                out.persist.push(persist);
            }
        }
        for read in reads {
            let ticket = read.request_ctx.as_slice().try_into().map(u64::from_le_bytes);
            // The context has come back from other replicas, so it may be anything.
            let Ok(ticket) = ticket else { continue };
            let transferring = self.is_transferring() && enabled(GroupRule::TransferEndsLease);
            // The replica may have stepped down since the quorum confirmed it.
            let Some(leading) = &mut self.leading else { break };
            let confirmed = leading.lease.confirm(ReadIndexTicket(ticket), self.now, transferring);
            out.confirmed = confirmed.max(out.confirmed);
        }
        for entry in committed.drain(..) {
            self.raft_emitted_index = entry.index;
            if entry.index > self.emitted_index {
                self.emitted_index = entry.index;
                self.commit(entry, out);
            }
        }
        self.raw.mut_store().recycle(committed);
        self.advance_raft_applied();
        self.after_raft_call();
    }

    /// Returns the encoded hard state if the vote has changed or a checkpoint is due. The raft
    /// crate emits only `committed` entries that this replica has already written.
    fn state_to_persist(
        &mut self,
        changes_vote: bool,
        committed: &[Entry],
    ) -> Option<[u8; STATE_BYTES]> {
        let bytes = committed.iter().map(entry_size).sum();
        self.bytes_since_checkpoint = self.bytes_since_checkpoint.saturating_add(bytes);
        if !changes_vote && self.bytes_since_checkpoint <= self.retain_bytes {
            return None;
        }
        self.bytes_since_checkpoint = 0;
        let checkpoint = committed.last().map_or(self.raft_emitted_index, |entry| entry.index);
        Some(write_state(self.raw.store().state(), checkpoint))
    }

    fn restore(&mut self, snapshot: &raft::eraftpb::Snapshot) -> Option<IncomingSnapshot> {
        let metadata = snapshot.get_metadata();
        let members = Members::try_from(metadata.get_conf_state());
        // The configuration was validated when the message arrived.
        assert!(members.is_ok(), "the group accepted a snapshot of {members:?}");
        let members = members.ok()?;
        self.configurations.restore(metadata.index, members.clone());
        let meta = SnapshotMeta { index: metadata.index, term: metadata.term, members };
        let incoming = IncomingSnapshot { meta, token: snapshot.data.clone() };
        self.raw.mut_store().restore(&incoming);
        Some(incoming)
    }

    fn commit(&mut self, entry: Entry, out: &mut Output) {
        let (index, term) = (entry.index, entry.term);
        if entry.entry_type == EntryType::EntryNormal {
            out.committed.push(Committed { index, term, data: entry.data });
            return;
        }
        out.committed.push(Committed { index, term, data: Bytes::new() });
        self.change_members(&entry, out);
    }

    /// Applies a committed membership change. An invalid change is a no-op on every replica,
    /// because validity depends only on the log.
    fn change_members(&mut self, entry: &Entry, out: &mut Output) {
        let change = ConfChangeV2::parse_from_bytes(&entry.data).ok();
        let Some(change) = change.filter(members::is_known) else {
            ::log::error!(target: "raft", "replica {}: entry {} is not a valid membership change", self.id, entry.index);
            return;
        };
        let members = match self.raw.apply_conf_change(&change) {
            Ok(state) => Members::try_from(&state),
            Err(e) => Err(e.to_string().into()),
        };
        let members = match members {
            Ok(members) => members,
            Err(e) => {
                ::log::error!(target: "raft", "replica {}: membership change at entry {} failed: {e}", self.id, entry.index);
                return;
            }
        };
        if !self.configurations.commit(entry.index, &members) {
            return;
        }
        // The replicas that confirmed the lease may no longer be a quorum.
        self.leading.iter_mut().for_each(|leading| leading.lease.revoke());
        if self.raw.raft.state == StateRole::Leader && !members.votes(self.id) {
            // Step down. The raft crate would keep leading, and panic when it looks itself up among
            // the members.
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, 0);
        }

        out.members = Some(members);
    }

    /// Reports that all batches in [`Output::persist`] up to `number` are durable, and that any
    /// snapshot among them is installed. The next drive sends the messages that were held for those
    /// writes.
    pub fn persisted(&mut self, number: u64) {
        let (last, installed) = self.writes.release(number);
        if let Some(last) = last {
            self.raw.on_persist_ready(last);
        }
        if let Some(index) = installed {
            self.raft_emitted_index = self.raft_emitted_index.max(index);
            self.emitted_index = self.emitted_index.max(index);
            self.applied(index);
        }
        self.after_raft_call();
    }

    /// Reports that all entries up to `index` are applied.
    pub fn applied(&mut self, index: u64) {
        if index <= self.applied_index() {
            return;
        }
        self.applied = index;
        self.configurations.apply_up_to(index);
        self.advance_raft_applied();
    }

    /// Advances the raft crate's applied index, but only over entries that the crate has emitted.
    /// The crate panics if an entry is applied before it is persisted.
    fn advance_raft_applied(&mut self) {
        let index = self.applied.min(self.raft_emitted_index);
        if index <= self.raw.raft.raft_log.applied {
            return;
        }
        self.raw.advance_apply_to(index);
        self.evict_applied();
        self.after_raft_call();
        self.accept_transfer();
        self.finish_member_change();
    }

    /// Sends the messages in one of the group's buffers, and keeps that buffer unless it has grown
    /// large.
    #[inline(always)]
    fn send_all(&mut self, buffer: fn(&mut Group) -> &mut Vec<Message>, out: &mut Output) {
        let mut messages = std::mem::take(buffer(self));
        self.send(&mut messages, out);
        messages.shrink_to(RETAINED_MESSAGES);
        *buffer(self) = messages;
    }

    fn send(&mut self, messages: &mut Vec<Message>, out: &mut Output) {
        for mut message in messages.drain(..) {
            let to = ReplicaId(message.to);
            match message.msg_type {
                MessageType::MsgAppend => message.context = self.clock_reports.request(),
                // The raft crate limits `commit` to the follower's log, which hides the follower's
                // lag.
                MessageType::MsgHeartbeat => message.index = self.commit_index(),
                MessageType::MsgAppendResponse => {
                    message.context = self.clock_reports.reply(to, self.now.mono);
                }
                _ => {}
            }
            if let Some(leading) = &mut self.leading
                && let Some(entry) = &mut leading.slow_entry
                && matches!(message.msg_type, MessageType::MsgAppend | MessageType::MsgHeartbeat)
            {
                let (members, bytes_max) =
                    (self.configurations.latest(), self.retain_bytes * FOLLOWER_RETAIN_FACTOR);
                if !entry.hold_back(&mut message, &self.raw.raft, members, self.now.mono, bytes_max)
                {
                    leading.slow_entry = None;
                }
            }
            message.request_snapshot =
                (wire::is_response(&message) && self.configurations.is_unknown()).into();
            let hands_over = message.msg_type == MessageType::MsgTimeoutNow;
            if hands_over && enabled(GroupRule::TransferEndsLease) {
                self.leading.iter_mut().for_each(|leading| leading.lease.hand_over());
            }
            let bytes = match wire::write(&message, &mut out.arena) {
                Ok(bytes) => bytes,
                Err(e) => {
                    ::log::error!(target: "raft", "replica {}: cannot encode message to {to}: {e}", self.id);
                    continue;
                }
            };
            if message.msg_type == MessageType::MsgSnapshot {
                let snapshot = message.get_snapshot();
                let (index, token) = (snapshot.get_metadata().index, snapshot.data.clone());
                out.snapshots.push(OutgoingSnapshot { to, index, token, message: bytes });
            } else {
                let speeds = self.leading.as_ref().map(|leading| &leading.speeds);
                let is_spare =
                    speeds.is_some_and(|speeds| speeds.is_spare(&self.raw.raft, &message));
                out.messages.push(Envelope { to, bytes, is_spare });
                self.raw.mut_store().recycle(message.entries.into_vec());
            }
        }
    }
}

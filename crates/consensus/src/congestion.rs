//! The detection of lost appends, without adding to the queue of a slow link.
//!
//! A follower is *congested* while the leader may send it no more entries: its window is full, or
//! a probe is unanswered. Those appends may have been lost, so the raft crate sends another one for
//! each heartbeat response. Heartbeats overtake large appends, however, so that adds 256 KiB ten
//! times a second, regardless of bandwidth. A slower link falls ever further behind, and the
//! queue takes the leader's memory.
//!
//! The leader therefore sends a congested follower an append without entries, as etcd does. The
//! follower accepts it if it has all earlier entries, and otherwise rejects it. Both responses end
//! the congestion. The append includes the next entry only if that has [no data](keep_term_start).

use super::log::Log;
use super::rules::{GroupRule, enabled};
use raft::eraftpb::{Message, MessageType};
use raft::{GetEntriesContext, Progress, ProgressState, Raft, RawNode, StateRole};

/// The maximum number of fetched appends in flight per follower. Together they fit in the window.
pub(crate) const FETCHED_APPENDS_MAX: usize = 4;

/// Returns whether a follower must respond to an append before it gets more entries. One that needs
/// a snapshot is not congested.
pub(crate) fn is_congested(progress: &Progress, log: &Log) -> bool {
    let is_evicted = progress.next_idx <= log.base();
    let needs_snapshot =
        progress.state == ProgressState::Snapshot || is_evicted && progress.next_idx <= log.floor();
    !needs_snapshot
        && (progress.is_paused() || is_evicted && progress.ins.count() >= FETCHED_APPENDS_MAX)
}

/// Passes a message to the raft crate, and handles the responses of congested followers.
pub(crate) fn step(raw: &mut RawNode<Log>, message: Message) -> raft::Result<()> {
    let (raft, from) = (&raw.raft, message.from);
    let is_current = raft.state == StateRole::Leader && message.term == raft.term;
    let Some(progress) = raft.prs().get(from).filter(|_| is_current) else {
        return raw.step(message);
    };
    match message.msg_type {
        MessageType::MsgHeartbeatResponse
            if is_congested(progress, raft.store())
                && enabled(GroupRule::HeartbeatsRepeatNoEntries) =>
        {
            // The crate sends nothing to a follower that receives a snapshot, and keeps its window.
            let (state, is_paused) = (progress.state, progress.paused);
            edit(&mut raw.raft, from, |progress| progress.state = ProgressState::Snapshot);
            let stepped = raw.step(message);
            edit(&mut raw.raft, from, |one| (one.state, one.paused) = (state, is_paused));
            send_empty_append(&mut raw.raft, from);
            stepped
        }
        // The crate ignores an acknowledgement that does not advance `matched`, but a successful
        // empty probe gets exactly that.
        MessageType::MsgAppendResponse
            if progress.state == ProgressState::Probe
                && !message.reject
                && message.index == progress.matched
                && progress.next_idx == progress.matched + 1 =>
        {
            edit(&mut raw.raft, from, Progress::become_replicate);
            raw.raft.send_append(from);
            raw.step(message)
        }
        _ => raw.step(message),
    }
}

/// Returns an append without entries that follows the entry with this index and term.
pub(crate) fn empty_append(raft: &Raft<Log>, to: u64, index: u64, log_term: u64) -> Message {
    Message {
        msg_type: MessageType::MsgAppend,
        to,
        from: raft.id,
        term: raft.term,
        index,
        log_term,
        commit: raft.raft_log.committed,
        ..Message::default()
    }
}

/// Sends an empty append after those in flight. If the previous entry has been evicted, a fetch
/// must supply its term instead: see the module `catch_up`.
fn send_empty_append(raft: &mut Raft<Log>, to: u64) {
    let index = raft.prs().get(to).map(|progress| progress.next_idx - 1);
    if let Some(index) = index.filter(|index| *index >= raft.store().base())
        && let Ok(term) = raft.raft_log.term(index)
    {
        let mut append = empty_append(raft, to, index, term);
        if index < raft.raft_log.last_index() {
            let context = GetEntriesContext::empty(false);
            let next = raft.raft_log.slice(index + 1, index + 2, None, context);
            append.entries = next.unwrap_or_default().into();
            keep_term_start(&mut append);
        }
        raft.msgs.push(append);
    }
}

/// Removes all entries from an append, except a leading empty one, such as the first of a term.
///
/// A follower needs that entry to notice that the leader has lost writes which are committed on the
/// follower. It would otherwise acknowledge its own log again and again, and never be rebuilt.
pub(crate) fn keep_term_start(append: &mut Message) {
    let is_empty = append.entries.first().is_some_and(|entry| entry.data.is_empty());
    append.entries.truncate(is_empty.into());
}

fn edit(raft: &mut Raft<Log>, id: u64, change: impl FnOnce(&mut Progress)) {
    if let Some(progress) = raft.mut_prs().get_mut(id) {
        change(progress);
    }
}

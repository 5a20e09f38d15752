//! The faults that a scenario injects into links, clocks and disks, and stops at protocol steps.

use super::{Cluster, Condition, Point};
use crate::faults::reset_connections;
use crate::machine::Trap;
use crate::plan::PEER_PORT;
use quorate::net::frame;
use quorate_transport::socket::network::{self, EndId};
use quorate_wal::faulty::FaultyDisk;
use quorate_wire::{Attach, Packet};
use std::time::Duration;

/// The kinds of connection between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkKind {
    /// The connections between the worker threads.
    Data,
    /// The one of them with this index. With equal thread counts, it connects the threads of that
    /// index.
    DataOf(u16),
    /// The link's connection that the node with the smaller id dials.
    Snapshot,
    /// The link's connection that the other node dials.
    Control,
}

impl Cluster {
    /// Flips a bit of a string of table 0 in one node's memory.
    #[track_caller]
    pub fn corrupt(&self, id: u16, key: &str) {
        crate::trace::EXPECTS_DIVERGENCE.set(true);
        assert_eq!(self.call(id, &format!("DEBUG CORRUPT {key}")), "1");
    }

    /// Makes followers and restarts skip every write whose arguments contain `word`.
    pub fn skip_replay_of(&self, word: &'static str) {
        crate::trace::EXPECTS_DIVERGENCE.set(true);
        quorate_base::rules::skip_replay_of(word.as_bytes());
    }

    /// Imposes a condition on a machine, such as a hung disk, until [`Cluster::lift`].
    pub fn impose(&self, id: u16, condition: Condition) {
        trace!("fault", "node {id}: {condition:?} begins");
        self.machine(id).set(condition, true);
    }

    /// Ends a condition, if the machine is in it.
    pub fn lift(&self, id: u16, condition: Condition) {
        if self.machine(id).is(condition) {
            trace!("fault", "node {id}: {condition:?} ends");
            self.machine(id).set(condition, false);
        }
    }

    /// Stops a process, as `SIGSTOP` does. Its sockets stay open and its clocks run.
    pub fn pause(&self, id: u16) {
        self.impose(id, Condition::Paused);
    }

    pub fn resume(&self, id: u16) {
        self.lift(id, Condition::Paused);
    }

    /// Moves a machine's wall clock by `ms`. The node may be running or down.
    pub fn shift_clock(&self, id: u16, ms: i64) {
        self.machine(id).step_wall_clock(ms);
    }

    /// Makes each write seem to take this long on all nodes, although no simulated time passes.
    pub fn set_write_time(&self, time: Duration) {
        for id in self.ids() {
            self.machine(id).script.as_ref().unwrap().write_time.set(time);
        }
    }

    /// Returns a machine's disk. A node's files are in `/data/node-ID`.
    pub fn disk(&self, id: u16) -> FaultyDisk {
        self.machine(id).disk()
    }

    /// Resizes a machine's disk so that `bytes` are free.
    pub fn set_free_space(&self, id: u16, bytes: u64) {
        trace!("fault", "node {id} has {bytes} bytes of free disk space");
        let size = self.disk(id).bytes() + bytes;
        self.with_script(id, |script| script.disk_size.set(Some(size)));
        self.machine(id).apply_disk_conditions();
    }

    /// Overwrites a field in the `identity` file of a stopped node, and updates the checksum.
    #[track_caller]
    pub fn edit_identity(&self, id: u16, field: &str, value: &str) {
        let path = std::path::PathBuf::from(format!("/data/node-{id}/identity"));
        let old = String::from_utf8(self.disk(id).bytes_of(&path).expect("an identity")).unwrap();
        let name = format!("{field}: ");
        assert!(old.lines().any(|line| line.starts_with(&name)), "no {field} in {old}");
        let edit = |line: &str| match line.starts_with(&name) {
            true => format!("{name}{value}\n"),
            false => format!("{line}\n"),
        };
        let text: String =
            old.lines().filter(|line| !line.starts_with("crc: ")).map(edit).collect();
        let crc = crc32fast::hash(text.as_bytes());
        self.disk(id).put(&path, format!("{text}crc: {crc:08x}\n").as_bytes());
    }

    /// Returns the paths on a machine's disk that end with `suffix`, such as `.snapshot`, sorted.
    pub fn files(&self, id: u16, suffix: &str) -> Vec<std::path::PathBuf> {
        let mut paths = self.disk(id).files();
        paths.retain(|path| path.to_string_lossy().ends_with(suffix));
        paths
    }

    /// Holds back all packets from one node to another. They arrive after [`Cluster::heal`].
    pub fn cut_one_way(&self, from: u16, to: u16) {
        trace!("fault", "the path from node {from} to node {to} is cut");
        let (from, to) = (self.machine(from).address, self.machine(to).address);
        network::with(|network| network.set_cut(from, to, true));
        let repair = move || network::with(|network| network.set_cut(from, to, false));
        self.repairs.borrow_mut().push(Box::new(repair));
    }

    /// Ends all cuts and stalls, and in the same instant cuts the given paths `(from, to)`. A
    /// series of calls chooses the order in which messages arrive.
    pub fn cut_only(&self, paths: &[(u16, u16)]) {
        self.heal();
        paths.iter().for_each(|(from, to)| self.cut_one_way(*from, *to));
    }

    /// Cuts both directions between two nodes.
    pub fn cut(&self, one: u16, other: u16) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    /// Cuts a group of nodes off from all other nodes. Clients still reach every node.
    pub fn isolate(&self, group: &[u16]) {
        for outside in self.ids().into_iter().filter(|id| !group.contains(id)) {
            group.iter().for_each(|inside| self.cut(*inside, outside));
        }
    }

    /// Holds back the bytes from one node to another on their open connections of one kind. New
    /// connections work.
    #[track_caller]
    pub fn stall(&self, from: u16, to: u16, kind: LinkKind) {
        trace!("fault", "the {kind:?} connections from node {from} to node {to} stall");
        let ends = self.receiving_ends(from, to, kind);
        assert!(!ends.is_empty(), "nodes {from} and {to} have no {kind:?} connection");
        for end in ends {
            network::with(|network| network.set_stalled(end, true));
            let repair = move || network::with(|network| network.set_stalled(end, false));
            self.repairs.borrow_mut().push(Box::new(repair));
        }
    }

    fn receiving_ends(&self, from: u16, to: u16, kind: LinkKind) -> Vec<EndId> {
        let (sender, receiver) = (self.machine(from).address, self.machine(to).address);
        let select = |(accepted, dialler, listener): (EndId, _, _)| {
            let addresses = [dialler, listener].map(|address: std::net::SocketAddr| address.ip());
            let (end, is_dialled_by_smaller) = match addresses {
                _ if addresses == [sender, receiver] => (accepted, from < to),
                _ if addresses == [receiver, sender] => (accepted.other(), to < from),
                _ => return None,
            };
            let mut greeting = network::with(|network| network.greeting(accepted.other()).to_vec());
            let found = match frame::first(&mut greeting).ok()?? {
                Packet::Attach(Attach { index: Attach::SILENT, .. }) => return None,
                Packet::Attach(_) if kind == LinkKind::Data => LinkKind::Data,
                Packet::Attach(attach) => LinkKind::DataOf(attach.index),
                _ if is_dialled_by_smaller => LinkKind::Snapshot,
                _ => LinkKind::Control,
            };
            (found == kind).then_some(end)
        };
        let connections = network::with(|network| network.connections_to(PEER_PORT));
        connections.into_iter().filter_map(select).collect()
    }

    /// Resets all connections between two nodes, at both ends. Bytes that are held back are lost.
    pub fn reset(&self, one: u16, other: u16) {
        trace!("fault", "the connections between nodes {one} and {other} are reset");
        reset_connections(&[self.machine(one).address, self.machine(other).address], None);
    }

    /// Ends all cuts and stalls.
    pub fn heal(&self) {
        if !self.repairs.borrow().is_empty() {
            trace!("fault", "the network is repaired");
        }
        self.repairs.take().into_iter().for_each(|repair| repair());
    }

    /// Makes a node crash when it next reaches a protocol step, after `passes` further passes. Does
    /// not wait: [`Cluster::wait_stopped`] does.
    pub fn kill_at(&self, id: u16, point: Point, passes: u32) {
        self.with_script(id, |script| {
            script.trap.set(Some(Trap { point, passes, is_fatal: true }))
        });
    }

    /// Runs the cluster until a node reaches a protocol step, and returns with that node paused.
    ///
    /// The thread that reaches the step finishes its turn, so its messages may be on the wire. A
    /// cut that follows this call still holds them back.
    #[track_caller]
    pub fn pause_at(&self, id: u16, point: Point) {
        let trap = Trap { point, passes: 0, is_fatal: false };
        self.with_script(id, |script| script.trap.set(Some(trap)));
        let is_reached = || self.with_script(id, |script| script.trap.get().is_none());
        self.step_until(&format!("node {id} reaches {point:?}"), is_reached);
    }
}

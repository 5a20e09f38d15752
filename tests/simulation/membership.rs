//! Changes of a cluster's nodes, replica counts and releases, which `--resize` adds to a run.
//!
//! The cluster forms from any subset of the machines. An operator then starts the others with
//! `--join`, and requests random changes while the faults occur. After the faults, the cluster must
//! reach its final shape, in which nodes 1 to `shape.nodes` are the only members.
//!
//! The operator also tests the cluster's claims about its health. Whenever `admin status` would say
//! that a node may fail, the operator may destroy a disk, in the middle of any change. If the claim
//! was wrong, writes are lost or a partition stays unavailable, which the other checks detect.

use crate::client::{Checked, Client, Request, ensure, status};
use crate::machine::{Exit, Machine};
use crate::plan::{Shape, pick};
use crate::run::Context;
use fastrand::Rng;
use quorate_base::ids::NodeId;
use quorate_cluster::map::edit::MapEdit;
use quorate_cluster::version::NEWEST;
use quorate_console::status_page::StatusPage;
use serde_json::Value as Json;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The newest version of the next release, to which the operator upgrades the cluster.
const NEXT: u32 = NEWEST + 1;

/// The time within which a repaired cluster must reach its final shape.
const SETTLE_MAX: Duration = Duration::from_secs(180);

/// The time after which the operator restarts a node that has not joined, with another address to
/// join through.
const JOIN_MAX: Duration = Duration::from_secs(8);

/// The machines of a run, and the shape in which its cluster forms.
#[derive(Clone, Debug)]
pub struct Membership {
    /// The number of machines. The nodes above `shape.nodes` are removed before the run ends.
    pub machines: u16,
    /// The nodes that form the cluster.
    pub founders: Vec<u16>,
    /// The number of replicas of table 0 when the cluster forms.
    pub replicas: u16,
    /// Whether the operator changes anything.
    pub is_resized: bool,
    /// The newest version of the release with which the machines start.
    pub release: u32,
    /// Whether the operator upgrades the machines to the next release.
    pub is_upgraded: bool,
    /// Whether the operator destroys disks.
    pub replaces_disks: bool,
}

impl Membership {
    /// Returns the membership of a cluster that never changes.
    pub fn fixed(shape: &Shape) -> Membership {
        let (machines, replicas) = (shape.nodes, shape.replicas);
        Membership {
            machines,
            founders: (1..=machines).collect(),
            replicas,
            is_resized: false,
            release: NEWEST,
            is_upgraded: false,
            replaces_disks: false,
        }
    }

    /// Returns a random membership. With `has_tables`, the final nodes found the cluster, because
    /// the tables need them.
    pub fn random(rng: &mut Rng, shape: &Shape, has_tables: bool) -> Membership {
        let machines = shape.nodes + rng.u16(1..=3);
        let mut membership = Membership { machines, is_resized: true, ..Membership::fixed(shape) };
        if !has_tables {
            let count = rng.u16(1..=machines);
            membership.founders = rng.choose_multiple(1..=machines, count.into());
            membership.founders.sort_unstable();
            membership.replicas = if count < shape.replicas { 1 } else { shape.replicas };
        }
        membership.is_upgraded = pick(rng, &[false, false, true]);
        // Eventual tables are checked less strictly in a run that may lose disks.
        membership.replaces_disks = !has_tables || rng.bool();
        membership
    }
}

/// Changes the cluster until `faults_ended` returns true, and then brings it into its final shape.
pub async fn operate(context: &Context, faults_ended: impl Fn() -> bool) -> Checked {
    if !context.plan.membership.is_resized {
        return Ok(());
    }
    let mut operator =
        Operator { context, rng: context.rng(), restarted: Instant::now(), has_finalized: false };
    while !faults_ended() {
        let longest_ms = pick(&mut operator.rng, &[300, 1_500, 5_000]);
        sleep(Duration::from_millis(operator.rng.u64(..longest_ms))).await;
        operator.guide_joining_nodes();
        let machine = operator.random_machine();
        if !machine.is_installed() {
            machine.install();
        } else if context.plan.membership.is_upgraded && operator.rng.bool() {
            operator.upgrade(machine).await?;
        } else if context.plan.may_replace_disk(machine.id) && operator.rng.u8(..3) == 0 {
            operator.replace_disk(machine).await;
        } else {
            let edit = operator.random_edit(machine);
            operator.request(edit).await?;
        }
    }
    operator.settle().await
}

struct Operator<'a> {
    context: &'a Context,
    rng: Rng,
    /// The last time at which nodes that had not joined were restarted.
    restarted: Instant,
    /// Whether the operator has tried to finalize the upgrade, and so no longer rolls back.
    has_finalized: bool,
}

impl<'a> Operator<'a> {
    fn random_machine(&mut self) -> &'a Machine {
        let machines = self.context.machines();
        &machines[self.rng.usize(..machines.len())]
    }

    fn random_serving_node(&mut self) -> Option<u16> {
        let serving = self.context.machines().iter().filter(|machine| machine.is_serving());
        self.rng.choice(serving.map(|machine| machine.id).collect::<Vec<_>>())
    }

    fn random_edit(&mut self, machine: &Machine) -> MapEdit {
        let may_set_replicas = self.context.plan.may_set_replicas();
        let (rng, node) = (&mut self.rng, NodeId(machine.id));
        match rng.u8(..12) {
            0..=4 if machine.id > self.context.plan.shape.nodes => MapEdit::Decommission(node),
            0 | 5 => MapEdit::Drain { node, force: rng.bool() },
            1 | 6 => MapEdit::Undrain(node),
            2 | 7 if may_set_replicas => MapEdit::SetReplicas(0, pick(rng, &[1, 3, 3, 5])),
            8 if rng.u8(..3) == 0 => MapEdit::Cancel,
            9 => MapEdit::SetRebuildAfter(pick(rng, &[1_000, 3_000, 300_000])),
            10 => MapEdit::SetRate(pick(rng, &[64 << 10, 64 << 20])),
            _ => MapEdit::Pause(false),
        }
    }

    /// Destroys a machine's disk, if the cluster reports that it can afford to lose a node.
    async fn replace_disk(&mut self, machine: &Machine) {
        let mut statuses = Vec::new();
        for machine in self.context.machines().iter().filter(|machine| machine.is_serving()) {
            statuses.extend(status(machine.id).await.map(|status| (machine.id, status)));
        }
        let maps = statuses.iter().map(|(_, status)| &status["map"]);
        let Some(map) = maps.max_by_key(|map| map["revision"].as_u64()) else { return };
        let ids = map["members"].as_object().into_iter().flatten().flat_map(|(id, _)| id.parse());
        let parse =
            |(_, status): &(_, serde_json::Value)| StatusPage::parse(&status.to_string()).unwrap();
        let pages: Vec<_> = statuses.iter().map(parse).collect();
        let members: Vec<_> =
            ids.map(|id| (id, pages.iter().find(|page| page.node == id))).collect();
        let Some(health) = StatusPage::assess(&members) else { return };
        // A partition may still be shrinking to one replica after the number has been raised again.
        let placement = map["placement"].as_object().into_iter().flat_map(|all| all.values());
        let is_shrinking = placement
            .map(|one| &one["moving"])
            .any(|one| one["from"][1].is_u64() && one["to"][0].is_null());
        if health.may_fail > 0 && !is_shrinking && self.context.has_had_faults() {
            trace!("membership", "node {} gets an empty disk: {}", machine.id, health.sentence);
            machine.kill(Exit::LostDisk);
        }
    }

    /// Upgrades or rolls back a machine, or tries to finalize the upgrade. Restarts wait for the
    /// first fault, because clients expect no failure before it.
    async fn upgrade(&mut self, machine: &Machine) -> Checked {
        match self.rng.u8(..6) {
            _ if !self.context.has_had_faults() || !machine.has_served() => {}
            0 if !self.has_finalized => machine.set_release(NEWEST),
            0 | 1 => {
                self.has_finalized = true;
                self.request(MapEdit::Finalize(NEXT)).await?;
            }
            2 => self.context.machines().iter().for_each(|machine| machine.set_release(NEXT)),
            _ => machine.set_release(NEXT),
        }
        Ok(())
    }

    /// Sends an edit to a random node. The cluster may refuse it.
    async fn request(&mut self, edit: MapEdit) -> Checked {
        let Some(through) = self.random_serving_node() else { return Ok(()) };
        if let MapEdit::Drain { node, .. } | MapEdit::Decommission(node) = edit {
            let is_removal = matches!(edit, MapEdit::Decommission(_));
            self.context.machines()[usize::from(node.0) - 1].expect_retirement(is_removal);
        }
        let edits = serde_json::to_string(&[edit]).unwrap();
        let request =
            Request::of(["CLUSTER", "RECONFIGURE", &edits]).allowing(&["ERR", "TRYAGAIN"]);
        Client::new(self.context, "membership").at(through).call(request).await.map(drop)
    }

    /// Gives each machine a serving node to join through. A node that is still waiting for an
    /// earlier one is restarted, because that one may have been removed.
    fn guide_joining_nodes(&mut self) {
        let is_overdue = self.restarted.elapsed() > JOIN_MAX;
        for machine in self.context.machines() {
            let through = self.random_serving_node().filter(|node| *node != machine.id);
            through.into_iter().for_each(|node| machine.join_through(node, is_overdue));
        }
        if is_overdue {
            self.restarted = Instant::now();
        }
    }

    async fn settle(&mut self) -> Checked {
        let (shape, begun) = (self.context.plan.shape, Instant::now());
        self.context.machines().iter().for_each(|machine| machine.install());
        let mut map = Json::Null;
        loop {
            ensure!(begun.elapsed() < SETTLE_MAX, "membership changes finish", "the map is {map}");
            self.guide_joining_nodes();
            let upgrades =
                self.context.plan.membership.is_upgraded && self.context.has_had_faults();
            if upgrades {
                self.context.machines().iter().for_each(|machine| machine.set_release(NEXT));
            }
            sleep(Duration::from_millis(500)).await;
            let Some(node) = self.random_serving_node() else { continue };
            let Ok(mut status) = status(node).await else { continue };
            map = status["map"].take();
            let mut edits = remaining_edits(&map, &shape, self.context.plan.membership.machines);
            if map["version"] != NEXT && upgrades {
                edits.push(MapEdit::Finalize(NEXT));
            }
            let placement = map["placement"].as_object().into_iter().flat_map(|all| all.values());
            // A node that has lost its disk may still be waiting for a member that was removed.
            let is_joining =
                self.context.final_machines().iter().any(|machine| machine.is_joining());
            if edits.is_empty()
                && !is_joining
                && map["table_change"].is_null()
                && !placement.into_iter().any(|one| one["moving"].is_object())
            {
                trace!("membership", "the cluster has its final shape: {map}");
                return Ok(());
            }
            for edit in edits {
                self.request(edit).await?;
            }
        }
    }
}

/// Returns the edits that `map` still needs to reach the final shape.
fn remaining_edits(map: &Json, shape: &Shape, machines: u16) -> Vec<MapEdit> {
    let mut edits = Vec::new();
    if map["moves"]["is_paused"] != false {
        edits.push(MapEdit::Pause(false));
    }
    let is_removed =
        |id: u16| map["removed"].as_array().is_some_and(|all| all.contains(&id.into()));
    for id in (1..=machines).filter(|id| !is_removed(*id)) {
        match id <= shape.nodes {
            true if map["members"][id.to_string()]["state"] == "active" => {}
            true => edits.push(MapEdit::Undrain(NodeId(id))),
            false => edits.push(MapEdit::Decommission(NodeId(id))),
        }
    }
    // A table that has left the first class may have kept more replicas than nodes will remain.
    for (index, class) in map["classes"].as_array().into_iter().flatten().enumerate() {
        let is_excessive = class["replicas"].as_u64() > Some(shape.nodes.into());
        if is_excessive || index == 0 && class["replicas"] != shape.replicas {
            edits.push(MapEdit::SetReplicas(index, shape.replicas as u8));
        }
    }
    edits
}

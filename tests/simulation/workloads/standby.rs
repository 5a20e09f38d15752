//! Two sites that take turns as the primary, while both and their store have faults.
//!
//! An operator demotes the primary, sometimes cancels that, and promotes either site. Clients append
//! to two lists in one transaction, on any node of either site. All switchovers are planned, so the
//! sites must share one history:
//!
//! - Every read finds equal lists, and of any two results one is a prefix of the other.
//! - No site is fenced.
//! - At the end, both sites have every acknowledged element once, and no rejected one.

use super::writes::Additions;
use crate::client::{
    Call, Checked, Outcome, count_request, elements, ensure, eventually, ids, show, text, tick,
};
use crate::connection::Connection;
use crate::object_store::with_store;
use crate::plan::{CLIENT_PORT, pick};
use crate::run::Context;
use fastrand::Rng;
use futures::future::{try_join, try_join_all};
use quorate_archive::role::{Command, Duty, duty, request};
use quorate_base::archive::{ClusterRole, RoleState};
use quorate_cluster::map::ClusterMap;
use quorate_cluster::map::edit::MapEdit;
use quorate_resp::Value;
use std::cell::RefCell;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The time after which a client gives up on a node.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

const READ: [&str; 4] = ["MULTI", "LRANGE a 0 -1", "LRANGE b 0 -1", "EXEC"];

pub async fn run(context: &Context) -> Checked {
    let standby = context.plan.standby.as_ref().expect("the plan has a standby");
    let sites = [Vec::from_iter(1..=context.plan.shape.nodes), standby.nodes.clone()];
    let (history, all) = (RefCell::new(History::default()), sites.concat());
    let clients = (0..3).map(async |_| {
        let (mut rng, mut node) = (context.rng(), 1);
        while context.is_running() {
            sleep(Duration::from_millis(rng.u64(..300))).await;
            // A client mostly stays with a node that accepts its writes, and so meets its demotion.
            if rng.u8(..3) == 0 {
                read(pick(&mut rng, &all), &history).await?;
            } else if !write(node, &history).await || rng.u8(..10) == 0 {
                node = pick(&mut rng, &all);
            }
        }
        Ok(())
    });
    let mut operator = Operator {
        sites: &sites,
        rng: context.rng(),
        roles: [None; 2],
        sent: None,
        promoted: None,
    };
    try_join(try_join_all(clients), operator.run(context)).await?;
    let ended = tick();
    for nodes in &sites {
        eventually("both sites have every acknowledged write", async || {
            let Some(found) = read(nodes[0], &history).await? else {
                return Ok(Err(format!("node {} serves no read", nodes[0])));
            };
            let missing = history.borrow().appended.missing(&found, ended)?;
            Ok(missing.is_empty().then_some(()).ok_or(format!("{nodes:?} lack {missing:?}")))
        })
        .await?;
    }
    Ok(())
}

#[derive(Default)]
struct History {
    appended: Additions,
    /// The longest list that any read has found.
    longest: Vec<u64>,
}

/// Sends a pipeline on a new connection, and returns its last reply.
async fn call(node: u16, lines: &[&str]) -> Option<Value> {
    let exchange = async {
        let mut connection = Connection::open(node, CLIENT_PORT).await.ok()?;
        lines.iter().for_each(|line| connection.queue(&Vec::from_iter(line.split(' '))));
        let mut last = None;
        for _ in lines {
            last = Some(connection.next().await.ok()?);
        }
        last
    };
    let reply = timeout(CALL_TIMEOUT, exchange).await.ok().flatten();
    trace!("standby", "node {node}: {lines:?} returns {:?}", reply.as_ref().map(show));
    reply
}

/// Appends to both lists. Returns whether the node has acknowledged that.
async fn write(node: u16, history: &RefCell<History>) -> bool {
    let id = tick();
    history.borrow_mut().appended.begin(id);
    let lines = ["MULTI", &format!("RPUSH a {id}"), &format!("RPUSH b {id}"), "EXEC"];
    let outcome = match call(node, &lines).await {
        Some(Value::Error(error))
            if ["EXECABORT", "READONLY"].iter().any(|code| error.starts_with(code)) =>
        {
            Outcome::Refused
        }
        Some(reply) if matches!(elements(&reply), [Value::Int(_), Value::Int(_)]) => {
            Outcome::Answered(reply)
        }
        _ => Outcome::Unknown,
    };
    let call = Call { outcome, called: id, returned: tick() };
    history.borrow_mut().appended.finish(id, &call);
    count_request(call.reply().is_some());
    call.reply().is_some()
}

/// Reads and checks the lists. Returns `None` if the node cannot serve them.
async fn read(node: u16, history: &RefCell<History>) -> Checked<Option<Vec<u64>>> {
    let reply = call(node, &READ).await.unwrap_or(Value::Nil);
    let [a @ Value::Array(_), b @ Value::Array(_)] = elements(&reply) else { return Ok(None) };
    let (a, b, mut history) = (ids(a)?, ids(b)?, history.borrow_mut());
    ensure!(a == b, "a site shows only states that the primary had", "node {node}: {a:?} {b:?}");
    history.appended.check(&a, 0)?;
    let longest = &mut history.longest;
    let is_related = a.starts_with(longest) || longest.starts_with(&a);
    ensure!(is_related, "the sites share one history", "node {node} has {a:?}, after {longest:?}");
    if a.len() > longest.len() {
        longest.clone_from(&a);
    }
    Ok(Some(a))
}

struct Operator<'a> {
    sites: &'a [Vec<u16>; 2],
    rng: Rng,
    /// The newest role that each site has reported.
    roles: [Option<RoleState>; 2],
    /// A site, and a role that may still be on its way there. The operator decides nothing until the
    /// site has reached that epoch, because a late promotion would fence the other site.
    sent: Option<(usize, RoleState)>,
    /// The site that was last promoted. A promotion that fails may have taken over the archive, so
    /// the other site could no longer show that it has every write.
    promoted: Option<usize>,
}

impl Operator<'_> {
    /// Switches over at random. After the faults, makes the first site the primary.
    async fn run(&mut self, context: &Context) -> Checked {
        let pause_ms_max = pick(&mut self.rng, &[300, 2_000]);
        with_store(|store| store.fault_percent = pick(&mut self.rng, &[0, 0, 5, 20]));
        while context.is_running() {
            sleep(Duration::from_millis(self.rng.u64(..pause_ms_max))).await;
            // A cluster cannot know that its very first location is wrong.
            let has_archive = self.roles[0].is_some_and(|state| state.archive.is_some());
            let (is_down, is_unmounted) = (self.rng.u8(..20) == 0, self.rng.u8(..20) == 0);
            with_store(|store| {
                (store.is_down, store.is_unmounted) = (is_down, is_unmounted && has_archive)
            });
            let Some(roles) = self.settled_roles().await? else { continue };
            let site = self.rng.usize(..2);
            match (roles[site], roles[1 - site]) {
                (ClusterRole::Primary, _) if self.rng.u8(..3) == 0 => {
                    self.send(site, Command::Demote)
                }
                (ClusterRole::Demoting, _) if self.rng.u8(..3) == 0 => {
                    self.send(site, Command::Promote)
                }
                (ClusterRole::Standby, ClusterRole::Standby) => {
                    self.send(self.promoted.unwrap_or(site), Command::Promote)
                }
                _ => {}
            }
        }
        with_store(|store| {
            (store.is_down, store.is_unmounted, store.fault_percent) = (false, false, 0)
        });
        context.healed().await;
        // The way back takes up to three steps, each with its own time limit.
        loop {
            let roles = eventually("a change of role ends", async || {
                let is_steady = |role| matches!(role, ClusterRole::Primary | ClusterRole::Standby);
                let roles =
                    self.settled_roles().await?.filter(|all| all.map(is_steady) == [true; 2]);
                Ok(roles.ok_or_else(|| format!("the roles are {:?}", self.roles)))
            });
            match roles.await? {
                [ClusterRole::Primary, _] => return Ok(()),
                [_, ClusterRole::Primary] => self.send(1, Command::Demote),
                _ => self.send(self.promoted.unwrap_or(0), Command::Promote),
            }
        }
    }

    fn send(&mut self, site: usize, command: Command) {
        let state = self.roles[site].unwrap();
        let next = match request(state, command) {
            Err(_) if duty(state) == Duty::Initialize => return,
            next => next.unwrap(),
        };
        trace!("standby", "site {site}: {command:?}");
        self.sent = Some((site, next));
        self.promoted = (next.role == ClusterRole::Promoting).then_some(site);
    }

    /// Repeats the pending request, and returns both roles unless it may still take effect.
    async fn settled_roles(&mut self) -> Checked<Option<[ClusterRole; 2]>> {
        for (site, nodes) in self.sites.iter().enumerate() {
            let line = match self.sent.filter(|(to, _)| *to == site) {
                Some((_, next)) => {
                    format!("CLUSTER RECONFIGURE {}", serde_json::json!([MapEdit::SetRole(next)]))
                }
                None => "PING".into(),
            };
            let node = pick(&mut self.rng, nodes);
            let reply = call(node, &[&line, "CLUSTER RECONFIGURE [] DRYRUN"]).await;
            let map = reply.and_then(|reply| ClusterMap::parse(text(&reply).as_bytes()));
            let known = self.roles[site].into_iter().chain(map.map(|map| map.role));
            self.roles[site] = known.max_by_key(|state| state.epoch);
        }
        let [Some(east), Some(west)] = self.roles else { return Ok(None) };
        let roles = [east.role, west.role];
        ensure!(!roles.contains(&ClusterRole::Fenced), "a switchover fences no site", "{roles:?}");
        self.sent.take_if(|(site, next)| [east, west][*site].epoch >= next.epoch);
        Ok(self.sent.is_none().then_some(roles))
    }
}

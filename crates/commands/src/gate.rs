//! Decides whether the state of a connection and of its node lets a command run.
//!
//! The check follows the ACL check and precedes routing. The first matching row applies:
//!
//! | State | Commands | Result |
//! | --- | --- | --- |
//! | The cluster is not the primary of a primary/standby pair | Writes, and on a standby also changes of users and reads of eventually consistent tables | [`Rejection::Standby`], [`Rejection::NotFollowed`] |
//! | `admin follow` is copying a server into the cluster | Writes, except from a client that has sent `CLUSTER WRITABLE` | [`Rejection::Migrating`] |
//! | Another cluster has been promoted | Reads, except those of a backup | [`Rejection::Fenced`] |
//! | The client is a monitor | Commands that access keys | [`Rejection::Monitoring`] |
//! | The client has subscriptions and uses RESP2 | All but `PING`, `QUIT`, `RESET` and commands that change subscriptions | [`Rejection::Subscribed`] |
//! | The client is not on the port for Redis Cluster clients | Commands of Redis Cluster, such as `CLUSTER INFO` | [`Rejection::NoClusterMode`] |
//! | The node is still starting | Commands that access keys, need the subscribers of other nodes, or lack the `LOADING` flag | [`Rejection::Loading`] |

use super::argv::{Argv, table_index};
use super::command::client::Client;
use super::command::{
    ADMIN, AclCommand, CLUSTER_MODE, EXPORTS, LOADING, NO_AUTH, PubSubCall, Run, Spec, WRITE,
};
use super::pubsub::is_allowed_while_subscribed;
use super::spec::full_name;
use super::unsupported::NO_CLUSTER_MODE;
use quorate_base::archive::ClusterRole;
use quorate_base::ids::{NodeId, TableIndex};
use quorate_batch::refusal::Refusal;
use quorate_cluster::barrier::Readiness;

/// The reason why a command may not run in the current state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The client is a monitor, which Redis treats as a replica.
    Monitoring,
    /// The client could not distinguish the reply from a published message.
    Subscribed,
    /// Some clients switch to cluster mode if such a command succeeds. JuiceFS then even uses other
    /// key names.
    NoClusterMode,
    /// The node is starting, and waits for these nodes.
    Loading(Vec<NodeId>),
    /// The cluster is a copy of another server, from which a write would make it diverge.
    Migrating,
    /// The cluster's keys are outdated, and it will receive no further writes.
    Fenced,
    /// Only the primary accepts writes.
    Standby,
    /// A standby has no current copy of an eventual table.
    NotFollowed(TableIndex),
}

impl Rejection {
    /// Returns the error text for the client.
    pub fn error(&self, spec: &Spec) -> String {
        match self {
            Rejection::Monitoring => "ERR Replica can't interact with the keyspace".into(),
            Rejection::Subscribed => format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / \
                 RESET are allowed in this context",
                full_name(spec)
            ),
            Rejection::Standby => crate::error::refusal_text(&Refusal::ReadOnly),
            Rejection::NotFollowed(table) => {
                format!("ERR a standby gets the eventual table {table} only when it is promoted")
            }
            Rejection::NoClusterMode => NO_CLUSTER_MODE.into(),
            Rejection::Migrating => "READONLY You can't write against a cluster that follows \
                 another server: run `admin cutover`, or abandon the migration with `admin promote`"
                .into(),
            Rejection::Fenced => "MASTERDOWN another cluster has been promoted, so this one is \
                 outdated: connect to the new primary"
                .into(),
            Rejection::Loading(missing) => {
                let missing: Vec<String> = missing.iter().map(NodeId::to_string).collect();
                format!("LOADING waiting for nodes {}", missing.join(", "))
            }
        }
    }
}

/// Checks a command against the cluster's role.
///
/// # Errors
/// See the module's table.
pub fn check_role(
    (spec, argv): (&Spec, Argv<'_>),
    client: &Client,
    role: ClusterRole,
    is_eventual: impl Fn(TableIndex) -> bool,
) -> Result<(), Rejection> {
    let reads_keys = spec.data().is_some() && spec.flags & ADMIN == 0;
    let is_read = |table: &TableIndex| match spec.has(EXPORTS) {
        true => !argv.from(0).skip(4).any(|skipped| table_index(skipped) == Ok(*table)),
        // `admin apply` counts the keys that a former primary still has.
        false => *table == client.table && reads_keys && spec.name != "dbsize",
    };
    match role {
        ClusterRole::Primary => Ok(()),
        ClusterRole::Migrating | ClusterRole::Restoring if client.is_writable => Ok(()),
        ClusterRole::Migrating if changes_data(spec) => Err(Rejection::Migrating),
        _ if changes_data(spec) => Err(Rejection::Standby),
        ClusterRole::Fenced if reads_keys && !spec.has(EXPORTS) || spec.callee().is_some() => {
            Err(Rejection::Fenced)
        }
        ClusterRole::Migrating
        | ClusterRole::Demoting
        | ClusterRole::Resuming
        | ClusterRole::Fenced => Ok(()),
        _ if matches!(
            spec.run,
            Run::Acl(
                AclCommand::SetUser | AclCommand::DeleteUsers | AclCommand::Load | AclCommand::Save
            )
        ) =>
        {
            Err(Rejection::Standby)
        }
        _ => TableIndex::all()
            .filter(is_read)
            .find(|table| is_eventual(*table))
            .map_or(Ok(()), |table| Err(Rejection::NotFollowed(table))),
    }
}

/// Checks that a client may run a command now.
///
/// # Errors
/// The first matching row of the module's table.
pub fn check(spec: &Spec, client: &Client, readiness: Readiness) -> Result<(), Rejection> {
    let has_keys = spec.data().is_some();
    if client.monitor && has_keys {
        return Err(Rejection::Monitoring);
    }
    if client.topics.any() && !client.resp3 && !is_allowed_while_subscribed(spec) {
        return Err(Rejection::Subscribed);
    }
    if spec.flags & CLUSTER_MODE != 0 && !client.is_cluster_mode {
        return Err(Rejection::NoClusterMode);
    }
    // `SUBSCRIBE` stays allowed, because clients that resubscribe after a reconnection do not
    // expect it to fail, and would not repeat it.
    let needs_peers =
        has_keys || matches!(spec.run, Run::PubSub(PubSubCall::Publish(_) | PubSubCall::Query(_)));
    match readiness {
        Readiness::Waiting(missing) if needs_peers || spec.flags & LOADING == 0 => {
            Err(Rejection::Loading(missing))
        }
        _ => Ok(()),
    }
}

/// Returns whether a command may change keys or functions. Administrative commands without keys,
/// such as `CLUSTER UNHOLD`, have the `WRITE` flag only because they are logged.
pub fn changes_data(spec: &Spec) -> bool {
    let is_maintenance = spec.flags & ADMIN != 0 && spec.keys.first == 0;
    spec.flags & WRITE != 0 && !is_maintenance || spec.callee().is_some() && spec.may_write()
}

/// Returns whether monitors see a command, given the result of [`check`].
pub fn is_monitored(spec: &Spec, checked: &Result<(), Rejection>) -> bool {
    spec.flags & (ADMIN | NO_AUTH) == 0 && *checked != Err(Rejection::Monitoring)
}

/// Returns whether a command is queued after `MULTI`, rather than executed at once.
pub fn waits_for_exec(spec: &Spec) -> bool {
    let is_control = matches!(spec.run, Run::Control(_)) && !spec.is_unwatch();
    !is_control && !spec.is_quit_or_reset()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec;
    use quorate_base::ids::Millis;

    fn client() -> Client {
        Client::new(1, String::new(), String::new(), Millis(0))
    }

    fn named(name: &str) -> &'static Spec {
        spec::lookup(name.as_bytes()).unwrap()
    }

    fn starting() -> Readiness {
        Readiness::Waiting(vec![NodeId(2), NodeId(3)])
    }

    /// Returns the sorted names of the commands that satisfy `is_wanted`.
    fn names(is_wanted: impl Fn(&Spec) -> bool) -> String {
        let mut names: Vec<_> =
            spec::all().filter(|spec| is_wanted(spec)).map(|spec| spec.name).collect();
        names.sort_unstable();
        names.join(" ")
    }

    /// A Session relies on this to skip the check.
    #[test]
    fn ordinary_client_may_run_every_command_without_the_cluster_mode_flag() {
        let is_rejected = |spec: &Spec| check(spec, &client(), Readiness::Formed).is_err();
        assert_eq!(names(is_rejected), names(|spec| spec.flags & CLUSTER_MODE != 0));
    }

    #[test]
    fn migrating_cluster_rejects_writes_and_scripts_that_may_write() {
        let argv = crate::argv::ArgvBuf::from_iter([&b"name"[..]]);
        let check = |name, client| {
            check_role((named(name), argv.argv()), client, ClusterRole::Migrating, |_| false)
        };
        let (ordinary, follower) = (client(), Client { is_writable: true, ..client() });
        for name in ["set", "blpop", "xreadgroup", "flushall", "swapdb", "eval", "fcall", "fenced"]
        {
            assert_eq!(check(name, &ordinary), Err(Rejection::Migrating), "{name}");
            assert_eq!(check(name, &follower), Ok(()), "{name}");
        }
        for name in ["get", "eval_ro", "publish", "pfcount", "multi", "watch"] {
            assert_eq!(check(name, &ordinary), Ok(()), "{name}");
        }
    }

    #[test]
    fn subscriber_is_restricted_only_in_resp2() {
        let mut client = client();
        client.topics.patterns = 1;
        assert_eq!(
            names(|spec| check(spec, &client, Readiness::Formed).is_ok()),
            "ping psubscribe punsubscribe quit reset ssubscribe subscribe sunsubscribe unsubscribe"
        );
        assert_eq!(check(named("get"), &client, starting()), Err(Rejection::Subscribed));
        (client.resp3, client.is_cluster_mode) = (true, true);
        assert_eq!(names(|spec| check(spec, &client, Readiness::Formed).is_err()), "");
    }

    #[test]
    fn monitor_may_not_access_keys() {
        let client = Client { monitor: true, ..client() };
        assert_eq!(check(named("get"), &client, starting()), Err(Rejection::Monitoring));
        assert_eq!(check(named("ping"), &client, Readiness::Formed), Ok(()));
    }

    #[test]
    fn starting_node_names_the_missing_nodes() {
        assert_eq!(check(named("info"), &client(), starting()), Ok(()));
        // `WATCH` has the `LOADING` flag, but reads its keys' versions.
        for spec in ["get", "eval", "watch", "publish", "spublish"].map(named) {
            let rejection = check(spec, &client(), starting()).unwrap_err();
            assert_eq!(rejection.error(spec), "LOADING waiting for nodes 2, 3");
        }
    }

    #[test]
    fn monitors_see_no_logins_or_administration() {
        assert!(!is_monitored(named("auth"), &Ok(())) && !is_monitored(named("save"), &Ok(())));
        assert!(!is_monitored(named("get"), &Err(Rejection::Monitoring)));
        assert!(is_monitored(named("get"), &Err(Rejection::Subscribed)));
    }

    #[test]
    fn multi_queues_all_but_its_own_control_commands() {
        assert_eq!(names(|spec| !waits_for_exec(spec)), "discard exec multi quit reset watch");
    }
}

//! The web console's Workload page as JSON, limited to what one user may see.
//!
//! Each panel requires permission to run a related command, such as `INFO` or `SLOWLOG GET`. A key
//! is listed only if the user may read it. Any argument of a slow command can contain a key's name,
//! so only a user who may read all keys sees all arguments. Other users see the command's name, and
//! its first argument if that is a readable key.

use super::{ClusterWorkload, KeyPrefix, KeyRanking, LISTED_MAX, NodeWorkload, SlowCommand};
use crate::text::{KeyName, escape};
use serde_json::{Value as Json, json};

/// The number of keys in each panel.
const KEYS_MAX: usize = 20;

/// The commands that the panels need. The share of requests across partitions from which they take
/// more than half of a table's work. Each costs about six times as much as a request to one
/// partition.
const COSTLY_SHARE: f64 = 0.15;

const INFO: &[&str] = &["info"];
const SLOWLOG_GET: &[&str] = &["slowlog", "get"];
const CLIENT_LIST: &[&str] = &["client", "list"];

/// The permissions of the user who looks at the view.
pub struct WorkloadAccess<'a> {
    /// Returns whether the user may run a command, such as `["slowlog", "get"]`.
    pub may_run: &'a dyn Fn(&[&str]) -> bool,
    /// Returns whether the user may read a key. For a truncated name, it must return true only if
    /// the user may read every key with that prefix.
    pub may_read: &'a dyn Fn(&KeyPrefix) -> bool,
    /// Whether the user may read all keys.
    pub may_read_all: bool,
}

/// Returns whether the user may see any panel.
pub fn is_allowed(access: &WorkloadAccess<'_>) -> bool {
    [INFO, SLOWLOG_GET, CLIENT_LIST].into_iter().any(access.may_run)
}

/// Returns the panels of the view.
pub fn render(cluster: &ClusterWorkload, access: &WorkloadAccess<'_>) -> Json {
    let workload = &cluster.total;
    let panel = |command: &[&str], content: &dyn Fn() -> Json| match (access.may_run)(command) {
        true => content(),
        false => {
            let command = command.join(" ").to_uppercase();
            json!({ "refused": format!("NOPERM this panel needs permission to run {command}") })
        }
    };
    json!({
        "now_ms": workload.now_ms,
        "missing": cluster.missing,
        "commands": panel(INFO, &|| commands(workload)),
        "tables": panel(INFO, &|| tables(workload)),
        "hot_keys": panel(INFO, &|| ranking(&workload.hot_keys, access)),
        "large_keys": panel(INFO, &|| large_keys(workload, access)),
        "contention": panel(INFO, &|| {
            let mut panel = ranking(&workload.contended_keys, access);
            panel["waiting"] = json!(workload.lock_waiters);
            panel["waits_per_second"] = json!(per_second(workload.contended_keys.total));
            panel
        }),
        "slow_log": panel(SLOWLOG_GET, &|| {
            let rows = |calls: &[SlowCommand]| -> Json {
                calls.iter().map(|call| slow_command(call, access)).collect()
            };
            json!({
                "threshold_us": workload.slow_threshold_us,
                "rows": rows(&workload.slow_log),
                "slowest": rows(&workload.slowest),
            })
        }),
        "clients": panel(CLIENT_LIST, &|| {
            let NodeWorkload { connected, blocked, clients, .. } = workload;
            json!({ "connected": connected, "blocked": blocked, "rows": clients })
        }),
        "proxies": panel(CLIENT_LIST, &|| json!({ "rows": workload.proxies })),
    })
}

fn tables(workload: &NodeWorkload) -> Json {
    let rows = workload.tables.iter().map(|one| {
        let share = ratio(one.spanning, one.requests);
        json!({
            "table": one.table,
            "per_second": per_second(one.requests),
            "spanning_share": share,
            "costly": share >= COSTLY_SHARE,
        })
    });
    json!({ "rows": rows.collect::<Vec<_>>() })
}

fn commands(workload: &NodeWorkload) -> Json {
    let nanos = workload.commands.iter().fold(0, |sum: u64, one| sum.saturating_add(one.nanos));
    let rows = workload.commands.iter().take(LISTED_MAX).map(|one| {
        json!({
            "name": one.name,
            "per_second": per_second(one.calls),
            "mean_us": ratio(one.nanos, one.calls) / 1000.0,
            "time_share": ratio(one.nanos, nanos),
            "errors_per_second": per_second(one.errors),
            "calls": one.total,
        })
    });
    json!({ "rows": rows.collect::<Json>() })
}

fn ranking(ranking: &KeyRanking, access: &WorkloadAccess<'_>) -> Json {
    let rows = ranking.keys.iter().map(|one| {
        let row = json!({
            "per_second": per_second(one.accesses),
            "share": ratio(one.accesses, ranking.total),
            "write_share": ratio(one.writes, one.accesses),
        });
        (&one.key, row)
    });
    key_panel(rows, access)
}

fn large_keys(workload: &NodeWorkload, access: &WorkloadAccess<'_>) -> Json {
    let scan = &workload.large_keys;
    let rows = scan.keys.iter().map(|one| {
        (&one.key, json!({ "type": one.kind, "bytes": one.bytes, "elements": one.elements }))
    });
    let mut panel = key_panel(rows, access);
    let all = scan.examined.saturating_add(scan.remaining);
    panel["complete"] = json!(scan.remaining == 0);
    panel["progress"] = json!(1.0 - ratio(scan.remaining, all));
    panel
}

/// Returns a panel with the first rows whose keys the user may read. This is the only function that
/// turns a ranked key into text.
fn key_panel<'a>(
    rows: impl Iterator<Item = (&'a KeyPrefix, Json)>,
    access: &WorkloadAccess<'_>,
) -> Json {
    let (mut shown, mut hidden) = (Vec::new(), 0);
    for (key, mut row) in rows {
        if !(access.may_read)(key) {
            hidden += 1;
            continue;
        }
        row["table"] = json!(key.table);
        row["key"] = json!(KeyName::new(&key.bytes));
        row["truncated"] = json!(key.is_truncated);
        shown.push(row);
        if shown.len() == KEYS_MAX {
            break;
        }
    }
    json!({ "rows": shown, "hidden": hidden })
}

fn slow_command(entry: &SlowCommand, access: &WorkloadAccess<'_>) -> Json {
    let shown = match &entry.key {
        _ if access.may_read_all => entry.args.len(),
        Some(key) if (access.may_read)(key) => 2,
        _ => 1,
    };
    json!({
        "node": entry.node,
        "id": entry.id,
        "at_ms": entry.at_ms,
        "duration_us": entry.duration_us,
        "args": entry.args.iter().take(shown).map(|arg| escape(arg)).collect::<Json>(),
        "args_hidden": shown < entry.args.len(),
        "address": entry.address,
        "name": entry.name,
    })
}

fn per_second(rate: u64) -> f64 {
    rate as f64 / 1000.0
}

fn ratio(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::{CommandLoad, KeyLoad, LargeKey, LargeKeys};

    /// Returns the workload of a node on which each key has the given rate and size.
    fn node(keys: &[(&str, u64)]) -> NodeWorkload {
        let mut node = NodeWorkload::default();
        for &(name, number) in keys {
            let key = KeyPrefix::new(0, name.as_bytes());
            let load = KeyLoad { key: key.clone(), accesses: number * 1000, writes: 0 };
            let ranking = KeyRanking { total: load.accesses, keys: vec![load] };
            let large = LargeKey { key: key.clone(), bytes: number, ..LargeKey::default() };
            let args = ["RENAME", name, "secret:target"].map(Vec::from).into();
            let (calls, nanos) = (number * 1000, number * 2_000_000);
            node.add(NodeWorkload {
                commands: vec![CommandLoad {
                    name: "get".into(),
                    calls,
                    nanos,
                    ..Default::default()
                }],
                hot_keys: ranking.clone(),
                contended_keys: ranking,
                large_keys: LargeKeys { examined: 3, remaining: 1, keys: vec![large] },
                slow_log: vec![SlowCommand {
                    at_ms: number,
                    args,
                    key: Some(key),
                    ..Default::default()
                }],
                ..NodeWorkload::default()
            });
        }
        node
    }

    #[test]
    fn rates_of_nodes_add_up_but_sizes_do_not() {
        let mut cluster = node(&[("a", 30), ("b", 20)]);
        cluster.add(node(&[("b", 25), ("c", 25)]));
        let access = WorkloadAccess { may_run: &|_| true, may_read: &|_| true, may_read_all: true };
        let view = render(&ClusterWorkload { total: cluster, missing: Vec::new() }, &access);
        let hottest = json!({
            "table": 0, "key": { "text": "b", "id": "b" }, "truncated": false,
            "per_second": 45.0, "share": 0.45, "write_share": 0.0,
        });
        assert_eq!(view["hot_keys"]["rows"][0], hottest);
        let large = &view["large_keys"];
        assert_eq!(
            (&large["rows"][0]["key"]["text"], &large["progress"]),
            (&json!("a"), &json!(0.75))
        );
        let get = &view["commands"]["rows"][0];
        assert_eq!((&get["per_second"], &get["mean_us"]), (&json!(100.0), &json!(2.0)));
        assert_eq!(view["slow_log"]["rows"][0]["args"], json!(["RENAME", "a", "secret:target"]));
    }

    #[test]
    fn restricted_user_sees_no_other_key() {
        let access = WorkloadAccess {
            may_run: &|command| command[0] != "client",
            may_read: &|key| key.bytes.starts_with(b"app:"),
            may_read_all: false,
        };
        let total = node(&[("secret:1", 2), ("app:1", 1)]);
        let view = render(&ClusterWorkload { total, missing: Vec::new() }, &access);
        assert!(!view.to_string().contains("secret"), "{view}");
        for panel in ["hot_keys", "large_keys", "contention"] {
            assert_eq!(view[panel]["hidden"], 1);
            assert_eq!(view[panel]["rows"][0]["key"]["text"], "app:1");
        }
        let slow = &view["slow_log"]["rows"];
        assert_eq!(
            (&slow[0]["args"], &slow[1]["args"]),
            (&json!(["RENAME"]), &json!(["RENAME", "app:1"]))
        );
        let refused = json!({ "refused": "NOPERM this panel needs permission to run CLIENT LIST" });
        assert_eq!(view["clients"], refused);
    }
}

//! The `INFO` command, which reports a node's statistics under Redis's section and field names.

use super::argv::Argv;
use super::stats::{CommandStats, NodeStats, REDIS_VERSION, TableStats, runs};
use std::fmt::{Display, Write as _};

/// Formats the requested sections. If none is named, formats all sections except the two that have
/// a line per command.
pub(super) fn report(node_stats: &NodeStats, requested: Argv<'_>) -> String {
    let is_requested = |section: &str| {
        let is_default = !matches!(section, "Commandstats" | "Latencystats" | "Search");
        let names = |arg: &[u8]| {
            let is = |name: &str| arg.eq_ignore_ascii_case(name.as_bytes());
            is(section) || is_default && is("default") || is("all") || is("everything")
        };
        requested.is_empty() && is_default || requested.from(0).any(names)
    };
    type Lines = fn(&NodeStats, &mut InfoSection);
    let sections: &[(&str, Lines)] = &[
        ("Server", server),
        ("Clients", clients),
        ("Memory", memory),
        ("Persistence", persistence),
        ("Stats", stats),
        ("Replication", replication),
        ("CPU", cpu),
        ("Modules", modules),
        ("Search", search),
        ("Commandstats", commandstats),
        ("Errorstats", errorstats),
        ("Latencystats", latencystats),
        ("Transactions", transactions),
        ("Eventual", eventual),
        ("Cluster", cluster),
        ("Keyspace", keyspace),
    ];
    let mut report = String::new();
    for &(name, write) in sections {
        if !is_requested(name) {
            continue;
        }
        let mut section = InfoSection::default();
        write(node_stats, &mut section);
        if !report.is_empty() {
            report.push_str("\r\n");
        }
        report.push_str(&format!("# {name}\r\n{}", section.lines));
    }
    report
}

/// The text of one `INFO` section.
#[derive(Default)]
struct InfoSection {
    lines: String,
}

impl InfoSection {
    fn field(&mut self, name: &str, value: impl Display) {
        // Writing to a `String` cannot fail.
        let _ = write!(self.lines, "{name}:{value}\r\n");
    }

    /// Appends a field, or omits it if the value is not measured.
    fn measured(&mut self, name: &str, value: Option<impl Display>) {
        if let Some(value) = value {
            self.field(name, value);
        }
    }

    /// Appends a byte count twice: as a plain number, and in human-readable form as `{name}_human`.
    fn bytes(&mut self, name: &str, bytes: u64) {
        self.field(name, bytes);
        self.field(&format!("{name}_human"), human(bytes));
    }
}

/// Formats a byte count in Redis's human-readable form, such as `1.50K`.
fn human(bytes: u64) -> String {
    let units = [("B", 0), ("K", 10), ("M", 20), ("G", 30), ("T", 40)];
    let within = |(_, shift): &&(&str, u32)| *shift == 0 || bytes >> shift > 0;
    match units.iter().rev().find(within) {
        Some((unit, shift)) if *shift > 0 => {
            format!("{:.2}{unit}", bytes as f64 / (1u64 << shift) as f64)
        }
        _ => format!("{bytes}B"),
    }
}

fn server(stats: &NodeStats, section: &mut InfoSection) {
    let uptime = stats.now.0.saturating_sub(stats.started_at.0) / 1000;
    section.field("redis_version", REDIS_VERSION);
    section.field("redis_mode", if stats.is_cluster_mode { "cluster" } else { "standalone" });
    section.field("quorate_version", env!("CARGO_PKG_VERSION"));
    section.field("quorate_node", stats.node);
    section.field("quorate_nodes", stats.nodes);
    section.field("os", &stats.os);
    section.field("arch_bits", usize::BITS);
    section.field("process_id", stats.process_id);
    section.field("run_id", &stats.run_id);
    section.field("tcp_port", stats.port);
    section.field("server_time_usec", stats.now.0.saturating_mul(1000));
    section.field("uptime_in_seconds", uptime);
    section.field("uptime_in_days", uptime / 86_400);
    section.field("config_file", &stats.config_file);
}

fn clients(stats: &NodeStats, section: &mut InfoSection) {
    section.field("connected_clients", stats.clients_connected);
    section.field("maxclients", stats.settings.number("maxclients"));
    section.field("blocked_clients", stats.clients_blocked);
    section.field("tracking_clients", stats.messages.tracking);
    section.field("total_watched_keys", stats.keys_watched);
}

fn memory(stats: &NodeStats, section: &mut InfoSection) {
    section.bytes("used_memory", stats.memory_tables);
    section.bytes("used_memory_peak", stats.memory_peak);
    let of_peak = stats.memory_tables as f64 / stats.memory_peak.max(1) as f64;
    section.field("used_memory_peak_perc", format_args!("{:.2}%", of_peak * 100.0));
    if let Some(system) = stats.memory_system {
        section.bytes("total_system_memory", system);
    }
    section.bytes("maxmemory", stats.settings.size("maxmemory") as u64);
    section.field("maxmemory_policy", stats.settings.get("maxmemory-policy").unwrap_or_default());
    for (name, bytes) in stats.memory_uses.named() {
        section.field(&format!("mem_{name}"), bytes);
    }
    section.field("mem_allocator", "mimalloc");
    if let Some(resident) = stats.memory_resident {
        section.bytes("used_memory_rss", resident);
        let ratio = match stats.memory_tables {
            0 => 0.0,
            used => resident as f64 / used as f64,
        };
        section.field("mem_fragmentation_ratio", format_args!("{ratio:.2}"));
        section.field("mem_fragmentation_bytes", resident as i64 - stats.memory_tables as i64);
    }
}

fn stats(node_stats: &NodeStats, section: &mut InfoSection) {
    section.field("total_connections_received", node_stats.connections_total);
    section.field("total_commands_processed", node_stats.commands_total);
    section.field("instantaneous_ops_per_sec", node_stats.commands_per_second);
    let kibibytes = |bytes: u64| format!("{:.2}", bytes as f64 / 1024.0);
    section.field("instantaneous_input_kbps", kibibytes(node_stats.bytes_per_second.0));
    section.field("instantaneous_output_kbps", kibibytes(node_stats.bytes_per_second.1));
    section.measured("total_net_input_bytes", node_stats.input_bytes);
    section.measured("total_net_output_bytes", node_stats.output_bytes);
    section.field("rejected_connections", node_stats.connections_rejected);
    section.measured("expired_keys", node_stats.expired_total);
    section.field("evicted_keys", node_stats.evicted_total);
    section.field("evicted_clients", node_stats.clients_evicted);
    section.measured("keyspace_hits", node_stats.hits_total);
    section.measured("keyspace_misses", node_stats.misses_total);
    section.field("pubsub_channels", node_stats.messages.channels);
    section.field("pubsub_patterns", node_stats.messages.patterns);
    section.field("pubsubshard_channels", node_stats.messages.shards);
    section.field("pubsub_messages_published", node_stats.messages.published);
    section.field("pubsub_messages_delivered", node_stats.messages.delivered);
    section.field("pubsub_messages_lost", node_stats.messages.lost);
    section.field("tracking_total_keys", node_stats.messages.tracked);
    section.field("tracking_total_items", node_stats.messages.tracked_items);
    section.field("tracking_total_prefixes", node_stats.messages.tracked_prefixes);
    section.measured("total_error_replies", node_stats.errors_total);
}

/// Writes the Persistence section. `aof_enabled` reports whether writes to table 0 are logged to
/// disk.
fn persistence(stats: &NodeStats, section: &mut InfoSection) {
    let durability = stats.classes.first().map_or("none", |class| class.durability.name());
    section.field("loading", 0);
    section.field("async_loading", 0);
    // `BGSAVE` completes before it replies, and replies with any error itself.
    section.field("rdb_bgsave_in_progress", 0);
    section.field("rdb_last_save_time", stats.last_save());
    section.field("rdb_last_bgsave_status", "ok");
    section.field("aof_enabled", u8::from(durability != "none"));
    section.field("aof_rewrite_in_progress", 0);
    // A node exits if a disk write fails, so a running node always reports `ok`.
    section.field("aof_last_write_status", "ok");
    section.field("quorate_durability", durability);
    if let Some(log) = &stats.log {
        section.field("aof_current_size", log.bytes);
        section.field("quorate_log_segments", log.segments);
        section.field("quorate_log_bytes", log.bytes);
        section.field("quorate_log_appended_bytes", log.appended);
        section.field("quorate_log_batches", log.batches);
        section.field("quorate_log_syncs", log.syncs);
    }
}

fn replication(stats: &NodeStats, section: &mut InfoSection) {
    // To clients, the cluster appears as a single server. Load balancers find the primary by this
    // field.
    section.field("role", if stats.role.role.is_primary() { "master" } else { "slave" });
    section.field("quorate_role_epoch", stats.role.epoch);
    section.field("quorate_archives_caches", u8::from(stats.archives_caches));
    // There are no `slaveN` fields, because clients such as Predis would send reads to their
    // addresses.
    section.field("connected_slaves", stats.reported_replicas().count());
    section.field("master_repl_offset", stats.applied_entries);
    let Some(class) = stats.classes.first() else { return };
    section.field("quorate_replicas", class.replicas);
    section.field("quorate_partitions_led", stats.led_and_held.0);
    section.field("quorate_partitions_held", stats.led_and_held.1);
    section.field("quorate_holds", stats.holds.join(","));
    for (number, class) in stats.classes.iter().enumerate() {
        let tables = runs(class.tables.iter().map(|table| u16::from(*table))).replace(", ", " ");
        let (replicas, durability) = (class.replicas, class.durability.name());
        let mode = if class.is_eventual { "mode=eventual," } else { "" };
        let mode = if class.has_failover { "failover=yes," } else { mode };
        let text = format!("{mode}replicas={replicas},durability={durability},tables={tables}");
        section.field(&format!("quorate_class{number}"), text);
    }
}

fn modules(_: &NodeStats, section: &mut InfoSection) {
    for name in crate::modules::names() {
        let version = crate::modules::VERSION;
        section.lines += &format!(
            "module:name={name},ver={version},api=1,filters=0,usedby=[],using=[],options=[]\r\n"
        );
    }
}

fn search(stats: &NodeStats, section: &mut InfoSection) {
    let queries =
        stats.calls.iter().filter(|(name, _)| ["ft.search", "ft.aggregate"].contains(&&name[..]));
    section.field(
        "search_total_queries_processed",
        queries.map(|(_, command)| command.calls).sum::<u64>(),
    );
}

fn cpu(stats: &NodeStats, section: &mut InfoSection) {
    if let Some((kernel, own)) = stats.cpu_seconds {
        section.field("used_cpu_sys", format_args!("{kernel:.6}"));
        section.field("used_cpu_user", format_args!("{own:.6}"));
    }
}

fn commandstats(stats: &NodeStats, section: &mut InfoSection) {
    for (name, CommandStats { calls, nanos, rejected, failed, .. }) in &stats.calls {
        let each = *nanos as f64 / 1000.0 / (*calls).max(1) as f64;
        let usec = nanos / 1000;
        let figures = format_args!(
            "calls={calls},usec={usec},usec_per_call={each:.2},rejected_calls={rejected},\
             failed_calls={failed}"
        );
        section.field(&format!("cmdstat_{name}"), figures);
    }
}

fn latencystats(stats: &NodeStats, section: &mut InfoSection) {
    let percents = stats.settings.percentiles();
    if !stats.settings.tracks_latency() || percents.is_empty() {
        return;
    }
    for (name, command) in stats.calls.iter().filter(|(_, command)| command.durations.count() > 0) {
        let figure = |percent: &f64| {
            format!("p{percent}={:.3}", command.durations.percentile(*percent) as f64 / 1000.0)
        };
        let figures: Vec<String> = percents.iter().map(figure).collect();
        section.field(&format!("latency_percentiles_usec_{name}"), figures.join(","));
    }
}

fn errorstats(stats: &NodeStats, section: &mut InfoSection) {
    for (kind, count) in &stats.errors {
        section.field(&format!("errorstat_{kind}"), format_args!("count={count}"));
    }
}

fn transactions(stats: &NodeStats, section: &mut InfoSection) {
    let (committed, aborted, wounded) = stats.transactions;
    section.field("quorate_transactions_committed", committed);
    section.field("quorate_transaction_attempts_aborted", aborted);
    section.field("quorate_transaction_attempts_wounded", wounded);
    section.field("quorate_requests_waiting_for_locks", stats.lock_waiting);
}

fn eventual(stats: &NodeStats, section: &mut InfoSection) {
    let (conflicts, repairs, hinted, behind) = stats.eventual;
    section.field("quorate_eventual_conflicts", conflicts);
    section.field("quorate_eventual_repairs", repairs);
    section.field("quorate_eventual_queued_keys", hinted);
    section.field("quorate_eventual_replication_lag_ms", behind);
}

fn cluster(stats: &NodeStats, section: &mut InfoSection) {
    section.field("cluster_enabled", u8::from(stats.is_cluster_mode));
}

fn keyspace(stats: &NodeStats, section: &mut InfoSection) {
    for table in stats.tables.iter().filter(|table| table.keys > 0) {
        let TableStats { index, keys, volatile, average_ttl } = table;
        let figures = format_args!("keys={keys},expires={volatile},avg_ttl={average_ttl}");
        section.field(&format!("db{index}"), figures);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::argv::ArgvBuf;
    use quorate_base::ids::Millis;

    fn report_for(sections: &[&str]) -> String {
        let stats = NodeStats {
            now: Millis(90_061_500),
            commands_total: 12,
            hits_total: Some(7),
            tables: vec![
                TableStats { index: 0, keys: 3, volatile: 1, average_ttl: 500 },
                TableStats { index: 1, keys: 0, volatile: 0, average_ttl: 0 },
            ],
            ..NodeStats::default()
        };
        report(&stats, sections.iter().collect::<ArgvBuf>().argv())
    }

    #[test]
    fn sections_come_in_order_and_by_name() {
        let all = report_for(&[]);
        assert!(all.starts_with("# Server\r\nredis_version:8.8.0\r\nredis_mode:standalone\r\n"));
        assert!(all.contains("\r\nuptime_in_seconds:90061\r\nuptime_in_days:1\r\n"));
        assert!(all.ends_with(
            "\r\n\r\n# Cluster\r\ncluster_enabled:0\r\n\r\n# Keyspace\r\ndb0:keys=3,expires=1,avg_ttl=500\r\n"
        ));
        assert!(
            !all.contains("Commandstats") && report_for(&["all"]).contains("# Commandstats\r\n")
        );
        let two = report_for(&["KEYSPACE", "replication"]);
        let expected = "# Replication\r\nrole:master\r\nquorate_role_epoch:0\r\nquorate_archives_caches:0\r\nconnected_slaves:0\r\nmaster_repl_offset:0\r\n\r\n# Keyspace\r\ndb0:keys=3,expires=1,avg_ttl=500\r\n";
        assert_eq!(two, expected);
        assert_eq!(report_for(&["nonsense"]), "");
    }

    #[test]
    fn unmeasured_fields_are_omitted() {
        let stats = report_for(&["stats"]);
        assert!(stats.contains("keyspace_hits:7\r\n"));
        assert!(!stats.contains("keyspace_misses"));
    }

    #[test]
    fn bytes_are_formatted_for_humans() {
        let shown = [0, 1023, 1024, 1536, 5 << 20, 3 << 30].map(human);
        assert_eq!(shown, ["0B", "1023B", "1.00K", "1.50K", "5.00M", "3.00G"]);
    }
}

//! The comparison of a running node's configuration with a newer one, for SIGHUP.

use super::Config;

/// The way in which a changed field takes effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReloadEffect {
    /// The field applies at once. If it provides the value of a `CONFIG` setting, this is the name
    /// of the setting, whose override would take precedence.
    Applied(Option<String>),
    /// The field declares users, which `ACL LOAD` or a restart applies.
    NeedsAclLoad,
    /// The field belongs to the cluster map, which `admin apply` changes.
    NeedsApply,
    /// The field applies after a restart.
    NeedsRestart,
}

impl Config {
    /// Adopts the fields of `new` that a running node can apply. Returns the name and the effect of
    /// each field that differs.
    ///
    /// A field that needs a restart or `admin apply` keeps its value, so later reloads report it
    /// again.
    pub fn reload(&mut self, new: &Config) -> Vec<(String, ReloadEffect)> {
        use ReloadEffect::{Applied, NeedsAclLoad, NeedsApply, NeedsRestart};
        let mut changes = Vec::new();
        // The old configuration, with the new value of each field that was compared.
        let mut compared = self.clone();
        macro_rules! compare {
            ($name:expr, $effect:expr, $($path:tt)+) => {
                if compared.$($path)+ != new.$($path)+ {
                    compared.$($path)+.clone_from(&new.$($path)+);
                    let effect = $effect;
                    if !matches!(effect, NeedsRestart | NeedsApply) {
                        self.$($path)+.clone_from(&new.$($path)+);
                    }
                    changes.push(($name.to_string(), effect));
                }
            };
        }
        let setting = |name: &str| Applied(Some(name.to_owned()));

        compare!("log.level", Applied(None), log_level);
        if self.process_memory == new.process_memory {
            compare!("limits.memory", setting("maxmemory"), limits.memory);
            let query_buffer = setting("client-query-buffer-limit");
            compare!("limits.query_buffer", query_buffer, limits.query_buffer);
            compare!("limits.arguments", Applied(None), limits.arguments);
        } else {
            // These may be shares of the available memory, which changes only with a restart.
            compare!("limits.memory", NeedsRestart, limits.memory);
            compare!("limits.query_buffer", NeedsRestart, limits.query_buffer);
            compare!("limits.arguments", NeedsRestart, limits.arguments);
            compared.replication.segment = new.replication.segment;
            compared.replication.snapshot_after = new.replication.snapshot_after;
            compared.replication.retain = new.replication.retain;
        }
        compare!("defaults.eviction", NeedsApply, schema.eviction);
        compare!("limits.connections", setting("maxclients"), limits.connections);
        compare!("limits.idle", setting("timeout"), limits.idle);

        compare!("limits.inline", Applied(None), limits.inline);
        compare!("limits.output_timeout", Applied(None), limits.output_timeout);
        compare!("limits.failover_wait", Applied(None), limits.failover_wait);
        compare!("limits.script_time", Applied(None), limits.script_time);
        compare!("limits.login", Applied(None), limits.login);

        compare!("users or requirepass", NeedsAclLoad, security.users);

        compare!("cluster", NeedsRestart, cluster);
        compare!("nodes", NeedsApply, nodes);
        compare!("moves", NeedsApply, moves);
        compare!("archive", NeedsRestart, archive);
        compare!("bind", NeedsRestart, bind);
        compare!("unixsocket or unixsocketperm", NeedsRestart, unix_socket);
        compare!("process_memory", NeedsRestart, process_memory);
        compare!("log.format", NeedsRestart, log_is_json);
        compare!("data", NeedsRestart, data);
        compare!("partitions", NeedsApply, schema.partitions);
        compare!("splits", NeedsApply, splits);
        compare!("threads", NeedsRestart, threads);
        compare!("sentinel_master", NeedsRestart, sentinel_master);
        compare!("http_table", NeedsRestart, http_table);
        for at in 0..new.tables.len() {
            let of = |field: &str| format!("{field} of table {at}");
            compare!(of("eviction"), NeedsApply, tables[at].eviction);
            compare!(of("memory"), NeedsApply, tables[at].memory);
            compare!(of("name"), NeedsApply, tables[at].name);
            compare!(of("mode"), NeedsApply, tables[at].class.mode);
            compare!(of("replicas"), NeedsApply, tables[at].class.replicas);
            compare!(of("durability"), NeedsApply, tables[at].class.durability);
            compare!(of("conflict"), NeedsApply, tables[at].conflict);
            compare!(of("read"), NeedsApply, tables[at].read);
            compare!(of("write"), NeedsApply, tables[at].write);
        }
        compare!("replication.election_timeout", NeedsRestart, replication.election_timeout);
        compare!("replication.heartbeat", NeedsRestart, replication.heartbeat);
        compare!("replication.segment", NeedsRestart, replication.segment);
        compare!("replication.snapshot_after", NeedsRestart, replication.snapshot_after);
        compare!("replication.retain", NeedsRestart, replication.retain);
        compare!("limits.key", NeedsRestart, limits.key);
        compare!("limits.value", NeedsRestart, limits.value);
        compare!("limits.pipeline", NeedsRestart, limits.pipeline);
        compare!("limits.transaction", NeedsRestart, limits.transaction);
        compare!("limits.backup", NeedsRestart, limits.backup);
        compare!("limits.lock_wait", NeedsRestart, limits.lock_wait);
        compare!("acl_file", NeedsRestart, security.acl_file);
        compare!("tls", NeedsRestart, security.tls);
        compare!("secret", NeedsRestart, security.secret);
        compare!("http_token", NeedsRestart, security.http_token);
        compare!("insecure", NeedsRestart, security.insecure);

        // These are derived from fields that were compared.
        compared.node_memory = new.node_memory;
        compared.schema.clone_from(&new.schema);
        compared.security.plaintext_fields.clone_from(&new.security.plaintext_fields);
        // The variables of a running process cannot change.
        compared.variables.clone_from(&new.variables);
        compared.settings.clone_from(&new.settings);
        // A field that is missing from the lists above must not go unreported.
        if compared != *new {
            changes.push(("another field".to_owned(), NeedsRestart));
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::ReloadEffect::{Applied, NeedsAclLoad, NeedsApply, NeedsRestart};
    use super::*;

    fn parse(more: &str) -> Config {
        let nodes = "nodes: [{ id: 1, host: a, client: 1, peer: 2, http: 3 }]";
        Config::parse("test", &format!("cluster: c\n{nodes}\n{more}")).unwrap()
    }

    #[test]
    fn reload_adopts_live_fields_and_repeats_the_others() {
        let mut config = parse("");
        assert_eq!(config.reload(&parse("")), []);
        let new = parse(
            "limits: { memory: 1MiB, key: 9 }\nrequirepass: pw\n\
             tables: [{ index: 3, durability: none }]",
        );
        let pending =
            [("durability of table 3".into(), NeedsApply), ("limits.key".into(), NeedsRestart)];
        let adopted = [
            ("limits.memory".into(), Applied(Some("maxmemory".into()))),
            ("users or requirepass".into(), NeedsAclLoad),
        ];
        assert_eq!(config.reload(&new), [adopted, pending.clone()].concat());
        assert_eq!(config.limits, parse("limits: { memory: 1MiB }").limits);
        assert_eq!(config.tables, parse("").tables);
        assert_eq!(config.reload(&new), pending);
    }

    #[test]
    fn unlisted_field_is_still_reported() {
        let new = Config { skip_unreadable_keys: true, ..parse("") };
        assert_eq!(parse("").reload(&new), [("another field".into(), NeedsRestart)]);
    }

    #[test]
    fn memory_limit_waits_for_the_restart_that_changes_the_available_memory() {
        let mut config = parse("process_memory: 100gb");
        let pending = [
            "limits.memory",
            "limits.query_buffer",
            "limits.arguments",
            "process_memory",
            "limits.value",
            "limits.transaction",
            "limits.backup",
        ]
        .map(|name| (name.into(), NeedsRestart));
        assert_eq!(config.reload(&parse("process_memory: 256mb")), pending);
        assert_eq!(config, parse("process_memory: 100gb"));
    }
}

# Prometheus alert rules. Each cluster needs its own scrape job, with a name that starts with
# "quorate". Each runbook_url is a path in the repository and in the release archive; see
# docs/operating/monitoring.md. Test changes with `promtool test rules alerts.test.yml`.
groups:
  - name: quorate
    rules:
      - alert: QuorateNodeDown
        expr: up{job=~"quorate.*"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}.
          runbook_url: docs/operating/runbooks.md#a-node-is-down

      # The other critical alerts need the metrics of at least one node.
      - alert: QuorateClusterDown
        expr: max by (job) (up{job=~"quorate.*"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Prometheus cannot scrape any node of {{ $labels.job }}.
          runbook_url: docs/operating/runbooks.md#no-node-can-be-scraped

      # A node that restarts at once is never down for long enough to raise QuorateNodeDown.
      - alert: QuorateNodeRestarting
        expr: changes(process_start_time_seconds{job=~"quorate.*"}[15m]) > 2
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} has restarted more than twice in 15 minutes.'
          runbook_url: docs/operating/runbooks.md#leaders-keep-changing

      # Only for peers that Prometheus can scrape. QuorateNodeDown covers the others.
      - alert: QuoratePeerUnreachable
        expr: |
          quorate_peer_up == 0
          and on (job, peer) label_replace(quorate_node_info, "peer", "$1", "node", "(.*)")
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} cannot reach node {{ $labels.peer }}, which is running.'
          runbook_url: docs/operating/runbooks.md#the-network-is-faulty

      - alert: QuorateNodeNotReady
        expr: quorate_ready == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} fails its readiness check.'
          runbook_url: docs/operating/runbooks.md#a-node-is-not-ready

      - alert: QuoratePartitionsLeaderless
        expr: max by (job) (quorate_partitions_leaderless) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: '{{ $value }} partitions have no reachable leader.'
          runbook_url: docs/operating/runbooks.md#a-quorum-is-lost

      - alert: QuoratePartitionsUnderReplicated
        expr: sum by (job) (quorate_partitions_under_replicated) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} partitions lack a replica.'
          runbook_url: docs/operating/runbooks.md#a-replica-is-missing-or-behind

      - alert: QuorateReplicasDiffer
        expr: max by (job) (quorate_partitions_diverged) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The replicas of a partition differ, so a failover may change data.
          runbook_url: docs/operating/runbooks.md#replicas-differ

      # An automatic repair can finish between two scrapes, but its cause needs attention.
      - alert: QuorateReplicasDiffered
        expr: time() - (max by (job) (quorate_last_divergence_timestamp_seconds) > 0) < 86400
        labels: { severity: warning }
        annotations:
          summary: Replicas have differed within the last day.
          runbook_url: docs/operating/runbooks.md#replicas-differ

      # A new partition reports 0 until its first pass has ended.
      - alert: QuorateComparisonOverdue
        expr: time() - min by (job) (quorate_replicas_matched_timestamp_seconds) > 86400
        for: 6h
        labels: { severity: warning }
        annotations:
          summary: The replicas of a partition have not been compared for a day.
          runbook_url: docs/operating/runbooks.md#a-comparison-is-overdue

      # A rolling restart moves each partition about twice.
      - alert: QuorateLeadersUnstable
        expr: |
          max by (job) (increase(quorate_leader_changes_total[15m]))
          > 3 * sum by (job) (quorate_partitions_led)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The average partition changed its leader more than three times in 15 minutes.
          runbook_url: docs/operating/runbooks.md#leaders-keep-changing

      - alert: QuorateReplicationLagging
        expr: quorate_replication_lag_entries > 10000 and quorate_peer_up == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.peer }} is more than 10,000 log entries behind {{ $labels.instance }}.
          runbook_url: docs/operating/runbooks.md#a-replica-is-missing-or-behind

      - alert: QuorateEventualReplicationLagging
        expr: quorate_eventual_replication_lag_seconds > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Writes to eventual tables on {{ $labels.instance }} have not reached all replicas.
          runbook_url: docs/operating/runbooks.md#a-replica-is-missing-or-behind

      - alert: QuorateCommandsFailing
        expr: |
          sum by (job) (rate(quorate_errors_total{kind=~"UNKNOWN|CLUSTERDOWN|TRYAGAIN|NOREPLICAS"}[5m]))
          > 0.01 * sum by (job) (rate(quorate_commands_total[5m]))
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: More than 1% of the commands fail with UNKNOWN, CLUSTERDOWN, TRYAGAIN or NOREPLICAS.
          runbook_url: docs/operating/runbooks.md#commands-fail

      - alert: QuorateCommandsSlow
        expr: |
          histogram_quantile(0.99, sum by (job, class, le) (
            rate(quorate_command_duration_seconds_bucket{class=~"read|write"}[5m])
          )) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The 99th percentile of {{ $labels.class }} latency is above 250 ms.
          runbook_url: docs/operating/runbooks.md#commands-are-slow

      - alert: QuorateDiskSlow
        expr: histogram_quantile(0.99, rate(quorate_wal_sync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The 99th percentile of WAL syncs on {{ $labels.instance }} is above 100 ms.
          runbook_url: docs/operating/runbooks.md#a-disk-is-slow

      - alert: QuorateWorkerSaturated
        expr: max by (job, instance) (rate(quorate_worker_busy_seconds_total[5m])) > 0.9
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: A worker thread of {{ $labels.instance }} is busy more than 90% of the time.
          runbook_url: docs/operating/runbooks.md#commands-are-slow

      - alert: QuorateDiskAlmostFull
        expr: quorate_disk_free_bytes < 0.15 * quorate_disk_capacity_bytes
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The data volume of {{ $labels.instance }} has less than 15% free.
          runbook_url: docs/operating/runbooks.md#a-disk-is-full

      # A cache that evicts keys is meant to be full.
      - alert: QuorateMemoryAlmostFull
        expr: |
          quorate_memory_used_bytes > 0.9 * (quorate_memory_limit_bytes > 0)
          unless increase(quorate_evicted_keys_total[1h]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The tables of {{ $labels.instance }} use more than 90% of their memory limit.
          runbook_url: docs/operating/runbooks.md#memory-is-short

      - alert: QuorateMemoryAlarm
        expr: quorate_memory_alarm == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A memory alarm makes {{ $labels.instance }} reject writes.
          runbook_url: docs/operating/runbooks.md#memory-is-short

      - alert: QuorateOutOfMemory
        expr: sum by (job) (rate(quorate_errors_total{kind="OOM"}[2m])) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Writes fail with OOM.
          runbook_url: docs/operating/runbooks.md#memory-is-short

      - alert: QuorateConnectionsNearLimit
        expr: quorate_connected_clients > 0.9 * quorate_max_clients
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} has used more than 90% of its client connections.'
          runbook_url: docs/operating/runbooks.md#connections-run-out

      - alert: QuorateArchiveBehind
        expr: >-
          time() - max by (job) (quorate_archive_restorable_timestamp_seconds) > 120
          and max by (job) (quorate_archive_primary) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The archive lacks the writes of the last minutes.
          runbook_url: docs/operating/runbooks.md#the-archive-is-behind

      - alert: QuorateStandbyBehind
        expr: >-
          time() - max by (job) (quorate_archive_restorable_timestamp_seconds) > 120
          and max by (job) (quorate_archive_primary) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The standby is behind or has no data, or the cluster is fenced.
          runbook_url: docs/operating/runbooks.md#a-standby-is-behind

      - alert: QuorateArchiveGap
        expr: max by (job) (quorate_archive_gaps) > min by (job) (min_over_time(quorate_archive_gaps[1h]))
        labels: { severity: warning }
        annotations:
          summary: Some times in the last hour cannot be restored.
          runbook_url: docs/operating/runbooks.md#the-archive-is-behind

      # For daily backups. Remove "> 0" to be alerted before the first backup too.
      - alert: QuorateBackupOverdue
        expr: time() - (max by (job) (quorate_last_backup_timestamp_seconds) > 0) > 26 * 3600
        labels: { severity: warning }
        annotations:
          summary: The last complete backup is more than 26 hours old.
          runbook_url: docs/operating/runbooks.md#a-backup-is-overdue

      - alert: QuorateCertificateExpiring
        expr: quorate_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: The certificate of {{ $labels.instance }} is valid for less than 30 days.
          runbook_url: docs/operating/runbooks.md#a-certificate-expires

      # An expired certificate also stops the scrapes, so this must fire beforehand.
      - alert: QuorateCertificateExpiryImminent
        expr: quorate_certificate_expiry_timestamp_seconds - time() < 3 * 86400
        labels: { severity: critical }
        annotations:
          summary: The certificate of {{ $labels.instance }} is valid for less than 3 days.
          runbook_url: docs/operating/runbooks.md#a-certificate-expires

# Tests of alerts.yml, for `promtool test rules`. Samples are one minute apart. In most tests the
# cluster is healthy, often close to the threshold, until the fault begins in minute 30.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: up{job="quorate",instance="a"}
        values: 0+0x60
      - series: up{job="quorate",instance="b"}
        values: 1+0x29 0+0x30
      - series: up{job="other",instance="c"}
        values: 0+0x60
    alert_rule_test:
      - { alertname: QuorateClusterDown, eval_time: 30m, exp_alerts: [] }
      - alertname: QuorateClusterDown
        eval_time: 31m
        exp_alerts:
          - exp_labels: { job: quorate, severity: critical }
            exp_annotations:
              summary: Prometheus cannot scrape any node of quorate.
              runbook_url: docs/operating/runbooks.md#no-node-can-be-scraped

  - interval: 1m
    input_series:
      - series: process_start_time_seconds{job="quorate",instance="a"}
        values: 0+0x29 60+60x30
      - series: process_start_time_seconds{job="other",instance="c"}
        values: 0+60x60
    alert_rule_test:
      - { alertname: QuorateNodeRestarting, eval_time: 31m, exp_alerts: [] }
      - alertname: QuorateNodeRestarting
        eval_time: 32m
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: warning }
            exp_annotations:
              summary: a has restarted more than twice in 15 minutes.
              runbook_url: docs/operating/runbooks.md#leaders-keep-changing

  - interval: 1m
    input_series:
      - series: up{job="quorate",instance="a"}
        values: 1+0x29 0+0x30
      - series: up{job="other",instance="c"}
        values: 0+0x60
    alert_rule_test:
      - { alertname: QuorateNodeDown, eval_time: 29m, exp_alerts: [] }
      - { alertname: QuorateNodeDown, eval_time: 30m, exp_alerts: [] }
      - alertname: QuorateNodeDown
        eval_time: 31m
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: warning }
            exp_annotations:
              summary: Prometheus cannot scrape a.
              runbook_url: docs/operating/runbooks.md#a-node-is-down

  - interval: 1m
    input_series:
      - series: quorate_peer_up{job="quorate",instance="a",peer="2"}
        values: 1+0x29 0+0x30
      - series: quorate_peer_up{job="quorate",instance="a",peer="3"}
        values: 0+0x60
      - series: quorate_node_info{job="quorate",instance="b",node="2"}
        values: 1+0x60
    alert_rule_test:
      - { alertname: QuoratePeerUnreachable, eval_time: 29m, exp_alerts: [] }
      - { alertname: QuoratePeerUnreachable, eval_time: 30m, exp_alerts: [] }
      - alertname: QuoratePeerUnreachable
        eval_time: 31m
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, peer: "2", severity: warning }
            exp_annotations:
              summary: a cannot reach node 2, which is running.
              runbook_url: docs/operating/runbooks.md#the-network-is-faulty

  - interval: 1m
    input_series:
      - series: quorate_ready{job="quorate",instance="a"}
        values: 1+0x29 0+0x30
    alert_rule_test:
      - { alertname: QuorateNodeNotReady, eval_time: 29m, exp_alerts: [] }
      - { alertname: QuorateNodeNotReady, eval_time: 31m, exp_alerts: [] }
      - alertname: QuorateNodeNotReady
        eval_time: 32m
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: warning }
            exp_annotations:
              summary: a fails its readiness check.
              runbook_url: docs/operating/runbooks.md#a-node-is-not-ready

  - interval: 1m
    input_series:
      - series: quorate_partitions_leaderless{job="quorate",instance="a"}
        values: 0+0x29 4+0x30
      - series: quorate_partitions_leaderless{job="quorate",instance="b"}
        values: 0+0x29 3+0x30
    alert_rule_test:
      - { alertname: QuoratePartitionsLeaderless, eval_time: 29m, exp_alerts: [] }
      - { alertname: QuoratePartitionsLeaderless, eval_time: 30m, exp_alerts: [] }
      - alertname: QuoratePartitionsLeaderless
        eval_time: 31m
        exp_alerts:
          - exp_labels: { job: quorate, severity: critical }
            exp_annotations:
              summary: 4 partitions have no reachable leader.
              runbook_url: docs/operating/runbooks.md#a-quorum-is-lost

  - interval: 1m
    input_series:
      - series: quorate_partitions_under_replicated{job="quorate",instance="a"}
        values: 0+0x29 8+0x30
      - series: quorate_partitions_under_replicated{job="quorate",instance="b"}
        values: 0+0x29 4+0x30
    alert_rule_test:
      - { alertname: QuoratePartitionsUnderReplicated, eval_time: 29m, exp_alerts: [] }
      - { alertname: QuoratePartitionsUnderReplicated, eval_time: 34m, exp_alerts: [] }
      - alertname: QuoratePartitionsUnderReplicated
        eval_time: 35m
        exp_alerts:
          - exp_labels: { job: quorate, severity: warning }
            exp_annotations:
              summary: 12 partitions lack a replica.
              runbook_url: docs/operating/runbooks.md#a-replica-is-missing-or-behind

  - interval: 1m
    input_series:
      - series: quorate_leader_changes_total{job="quorate",instance="a"}
        values: 0+0x9 24+0x20 28+4x30
      - series: quorate_partitions_led{job="quorate",instance="a"}
        values: 12+0x60
    alert_rule_test:
      - { alertname: QuorateLeadersUnstable, eval_time: 20m, exp_alerts: [] }
      - { alertname: QuorateLeadersUnstable, eval_time: 29m, exp_alerts: [] }
      - alertname: QuorateLeadersUnstable
        eval_time: 50m
        exp_alerts:
          - exp_labels: { job: quorate, severity: warning }
            exp_annotations:
              summary: The average partition changed its leader more than three times in 15 minutes.
              runbook_url: docs/operating/runbooks.md#leaders-keep-changing

  - interval: 1m
    input_series:
      - series: quorate_replication_lag_entries{job="quorate",instance="a",peer="2"}
        values: 9000+0x29 20000+0x30
      - series: quorate_peer_up{job="quorate",instance="a",peer="2"}
        values: 1+0x60
      - series: quorate_replication_lag_entries{job="quorate",instance="a",peer="3"}
        values: 20000+0x60
      - series: quorate_peer_up{job="quorate",instance="a",peer="3"}
        values: 0+0x60
    alert_rule_test:
      - { alertname: QuorateReplicationLagging, eval_time: 29m, exp_alerts: [] }
      - { alertname: QuorateReplicationLagging, eval_time: 34m, exp_alerts: [] }
      - alertname: QuorateReplicationLagging
        eval_time: 35m
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, peer: "2", severity: warning }
            exp_annotations:
              summary: Node 2 is more than 10,000 log entries behind a.
              runbook_url: docs/operating/runbooks.md#a-replica-is-missing-or-behind

  - interval: 1m
    input_series:
      - series: quorate_eventual_replication_lag_seconds{job="quorate",instance="a"}
        values: 50+0x29 70+0x30
    alert_rule_test:
      - { alertname: QuorateEventualReplicationLagging, eval_time: 29m, exp_alerts: [] }
      - { alertname: QuorateEventualReplicationLagging, eval_time: 34m, exp_alerts: [] }
      - alertname: QuorateEventualReplicationLagging
        eval_time: 35m
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: warning }
            exp_annotations:
              summary: Writes to eventual tables on a have not reached all replicas.
              runbook_url: docs/operating/runbooks.md#a-replica-is-missing-or-behind

  - interval: 1m
    input_series:
      - series: quorate_errors_total{job="quorate",instance="a",kind="UNKNOWN"}
        values: 0+5x30 200+50x30
      - series: quorate_errors_total{job="quorate",instance="a",kind="WRONGTYPE"}
        values: 0+500x60
      - series: quorate_commands_total{job="quorate",instance="a",class="write"}
        values: 0+1000x60
    alert_rule_test:
      - { alertname: QuorateCommandsFailing, eval_time: 29m, exp_alerts: [] }
      - { alertname: QuorateCommandsFailing, eval_time: 33m, exp_alerts: [] }
      - alertname: QuorateCommandsFailing
        eval_time: 45m
        exp_alerts:
          - exp_labels: { job: quorate, severity: critical }
            exp_annotations:
              summary: More than 1% of the commands fail with UNKNOWN, CLUSTERDOWN, TRYAGAIN or NOREPLICAS.
              runbook_url: docs/operating/runbooks.md#commands-fail

  - interval: 1m
    input_series:
      - series: quorate_command_duration_seconds_bucket{job="quorate",instance="a",class="write",le="0.25"}
        values: 0+100x30 3095+95x30
      - series: quorate_command_duration_seconds_bucket{job="quorate",instance="a",class="write",le="1"}
        values: 0+100x60
      - series: quorate_command_duration_seconds_bucket{job="quorate",instance="a",class="write",le="+Inf"}
        values: 0+100x60
    alert_rule_test:
      - { alertname: QuorateCommandsSlow, eval_time: 29m, exp_alerts: [] }
      - { alertname: QuorateCommandsSlow, eval_time: 38m, exp_alerts: [] }
      - alertname: QuorateCommandsSlow
        eval_time: 50m
        exp_alerts:
          - exp_labels: { job: quorate, class: write, severity: warning }
            exp_annotations:
              summary: The 99th percentile of write latency is above 250 ms.
              runbook_url: docs/operating/runbooks.md#commands-are-slow

  - interval: 1m
    input_series:
      - series: quorate_wal_sync_duration_seconds_bucket{job="quorate",instance="a",le="0.1"}
        values: 0+100x30 3095+95x30
      - series: quorate_wal_sync_duration_seconds_bucket{job="quorate",instance="a",le="0.5"}
        values: 0+100x60
      - series: quorate_wal_sync_duration_seconds_bucket{job="quorate",instance="a",le="+Inf"}
        values: 0+100x60
    alert_rule_test:
      - { alertname: QuorateDiskSlow, eval_time: 29m, exp_alerts: [] }
      - { alertname: QuorateDiskSlow, eval_time: 38m, exp_alerts: [] }
      - alertname: QuorateDiskSlow
        eval_time: 50m
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: warning }
            exp_annotations:
              summary: The 99th percentile of WAL syncs on a is above 100 ms.
              runbook_url: docs/operating/runbooks.md#a-disk-is-slow

  - interval: 1m
    input_series:
      - series: quorate_worker_busy_seconds_total{job="quorate",instance="a",worker="0"}
        values: 0+50x30 1559+59x30
      - series: quorate_worker_busy_seconds_total{job="quorate",instance="a",worker="1"}
        values: 0+1x60
    alert_rule_test:
      - { alertname: QuorateWorkerSaturated, eval_time: 29m, exp_alerts: [] }
      - { alertname: QuorateWorkerSaturated, eval_time: 40m, exp_alerts: [] }
      - alertname: QuorateWorkerSaturated
        eval_time: 55m
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: warning }
            exp_annotations:
              summary: A worker thread of a is busy more than 90% of the time.
              runbook_url: docs/operating/runbooks.md#commands-are-slow

  - interval: 1m
    input_series:
      - series: quorate_disk_free_bytes{job="quorate",instance="a"}
        values: 16+0x29 14+0x30
      - series: quorate_disk_capacity_bytes{job="quorate",instance="a"}
        values: 100+0x60
    alert_rule_test:
      - { alertname: QuorateDiskAlmostFull, eval_time: 29m, exp_alerts: [] }
      - { alertname: QuorateDiskAlmostFull, eval_time: 34m, exp_alerts: [] }
      - alertname: QuorateDiskAlmostFull
        eval_time: 35m
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: critical }
            exp_annotations:
              summary: The data volume of a has less than 15% free.
              runbook_url: docs/operating/runbooks.md#a-disk-is-full

  - interval: 1m
    input_series:
      - series: quorate_memory_used_bytes{job="quorate",instance="a"}
        values: 89+0x29 95+0x30
      - series: quorate_memory_limit_bytes{job="quorate",instance="a"}
        values: 100+0x60
      - series: quorate_memory_used_bytes{job="quorate",instance="b"}
        values: 100+0x60
      - series: quorate_memory_limit_bytes{job="quorate",instance="b"}
        values: 100+0x60
      - series: quorate_evicted_keys_total{job="quorate",instance="b"}
        values: 0+1x60
      - series: quorate_memory_used_bytes{job="quorate",instance="c"}
        values: 100+0x60
      - series: quorate_memory_limit_bytes{job="quorate",instance="c"}
        values: 0+0x60
    alert_rule_test:
      - { alertname: QuorateMemoryAlmostFull, eval_time: 29m, exp_alerts: [] }
      - { alertname: QuorateMemoryAlmostFull, eval_time: 39m, exp_alerts: [] }
      - alertname: QuorateMemoryAlmostFull
        eval_time: 40m
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: warning }
            exp_annotations:
              summary: The tables of a use more than 90% of their memory limit.
              runbook_url: docs/operating/runbooks.md#memory-is-short

  - interval: 1m
    input_series:
      - series: quorate_memory_alarm{job="quorate",instance="a"}
        values: 0+0x29 1+0x30
    alert_rule_test:
      - { alertname: QuorateMemoryAlarm, eval_time: 29m, exp_alerts: [] }
      - { alertname: QuorateMemoryAlarm, eval_time: 30m, exp_alerts: [] }
      - alertname: QuorateMemoryAlarm
        eval_time: 31m
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: critical }
            exp_annotations:
              summary: A memory alarm makes a reject writes.
              runbook_url: docs/operating/runbooks.md#memory-is-short

  - interval: 1m
    input_series:
      - series: quorate_errors_total{job="quorate",instance="a",kind="OOM"}
        values: 0+0x9 1+0x20 2+1x30
    alert_rule_test:
      - { alertname: QuorateOutOfMemory, eval_time: 15m, exp_alerts: [] }
      - { alertname: QuorateOutOfMemory, eval_time: 29m, exp_alerts: [] }
      - alertname: QuorateOutOfMemory
        eval_time: 40m
        exp_alerts:
          - exp_labels: { job: quorate, severity: critical }
            exp_annotations:
              summary: Writes fail with OOM.
              runbook_url: docs/operating/runbooks.md#memory-is-short

  - interval: 1m
    input_series:
      - series: quorate_connected_clients{job="quorate",instance="a"}
        values: 90+0x29 91+0x30
      - series: quorate_max_clients{job="quorate",instance="a"}
        values: 100+0x60
    alert_rule_test:
      - { alertname: QuorateConnectionsNearLimit, eval_time: 29m, exp_alerts: [] }
      - { alertname: QuorateConnectionsNearLimit, eval_time: 34m, exp_alerts: [] }
      - alertname: QuorateConnectionsNearLimit
        eval_time: 35m
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: warning }
            exp_annotations:
              summary: a has used more than 90% of its client connections.
              runbook_url: docs/operating/runbooks.md#connections-run-out

  - interval: 1m
    input_series:
      - series: quorate_last_backup_timestamp_seconds{job="quorate",instance="a"}
        values: 3600+0x1700
      - series: quorate_last_backup_timestamp_seconds{job="quorate",instance="b"}
        values: 60+0x1700
      - series: quorate_last_backup_timestamp_seconds{job="quorate-new",instance="c"}
        values: 0+0x1700
    alert_rule_test:
      - { alertname: QuorateBackupOverdue, eval_time: 1619m, exp_alerts: [] }
      - alertname: QuorateBackupOverdue
        eval_time: 1621m
        exp_alerts:
          - exp_labels: { job: quorate, severity: warning }
            exp_annotations:
              summary: The last complete backup is more than 26 hours old.
              runbook_url: docs/operating/runbooks.md#a-backup-is-overdue

  - interval: 1m
    input_series:
      - series: quorate_certificate_expiry_timestamp_seconds{job="quorate",instance="a"}
        values: 2593800+0x60
    alert_rule_test:
      - { alertname: QuorateCertificateExpiring, eval_time: 29m, exp_alerts: [] }
      - alertname: QuorateCertificateExpiring
        eval_time: 31m
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: warning }
            exp_annotations:
              summary: The certificate of a is valid for less than 30 days.
              runbook_url: docs/operating/runbooks.md#a-certificate-expires

  - interval: 1m
    input_series:
      - series: quorate_certificate_expiry_timestamp_seconds{job="quorate",instance="a"}
        values: 261000+0x60
    alert_rule_test:
      - { alertname: QuorateCertificateExpiryImminent, eval_time: 29m, exp_alerts: [] }
      - alertname: QuorateCertificateExpiryImminent
        eval_time: 31m
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: critical }
            exp_annotations:
              summary: The certificate of a is valid for less than 3 days.
              runbook_url: docs/operating/runbooks.md#a-certificate-expires

  - interval: 1m
    input_series:
      - series: quorate_archive_restorable_timestamp_seconds{job="quorate",instance="a"}
        values: 0+60x10 600+0x70
      - series: quorate_archive_restorable_timestamp_seconds{job="quorate",instance="b"}
        values: 0+0x80
      - series: quorate_archive_gaps{job="quorate",instance="a"}
        values: 3+0x10 4+0x70
      - series: quorate_archive_primary{job="quorate",instance="a"}
        values: 1+0x80
      - series: quorate_archive_primary{job="quorate-west",instance="c"}
        values: 0+0x80
      - series: quorate_archive_restorable_timestamp_seconds{job="quorate-west",instance="c"}
        values: 0+0x20 1260+60x59
    alert_rule_test:
      - { alertname: QuorateStandbyBehind, eval_time: 30m, exp_alerts: [] }
      - alertname: QuorateStandbyBehind
        eval_time: 16m
        exp_alerts:
          - exp_labels: { job: quorate-west, severity: warning }
            exp_annotations:
              summary: The standby is behind or has no data, or the cluster is fenced.
              runbook_url: docs/operating/runbooks.md#a-standby-is-behind
      - { alertname: QuorateArchiveBehind, eval_time: 13m, exp_alerts: [] }
      - { alertname: QuorateArchiveGap, eval_time: 10m, exp_alerts: [] }
      - { alertname: QuorateArchiveGap, eval_time: 75m, exp_alerts: [] }
      - alertname: QuorateArchiveBehind
        eval_time: 16m
        exp_alerts:
          - exp_labels: { job: quorate, severity: warning }
            exp_annotations:
              summary: The archive lacks the writes of the last minutes.
              runbook_url: docs/operating/runbooks.md#the-archive-is-behind
      - alertname: QuorateArchiveGap
        eval_time: 16m
        exp_alerts:
          - exp_labels: { job: quorate, severity: warning }
            exp_annotations:
              summary: Some times in the last hour cannot be restored.
              runbook_url: docs/operating/runbooks.md#the-archive-is-behind

  - interval: 1m
    input_series:
      - series: quorate_partitions_diverged{job="quorate",instance="a"}
        values: 0+0x29 1+0x30
    alert_rule_test:
      - { alertname: QuorateReplicasDiffer, eval_time: 30m, exp_alerts: [] }
      - alertname: QuorateReplicasDiffer
        eval_time: 31m
        exp_alerts:
          - exp_labels: { job: quorate, severity: critical }
            exp_annotations:
              summary: The replicas of a partition differ, so a failover may change data.
              runbook_url: docs/operating/runbooks.md#replicas-differ

  - interval: 1m
    input_series:
      - series: quorate_last_divergence_timestamp_seconds{job="quorate",instance="a"}
        values: 0+0x29 1800+0x1500
    alert_rule_test:
      - { alertname: QuorateReplicasDiffered, eval_time: 29m, exp_alerts: [] }
      - alertname: QuorateReplicasDiffered
        eval_time: 30m
        exp_alerts:
          - exp_labels: { job: quorate, severity: warning }
            exp_annotations:
              summary: Replicas have differed within the last day.
              runbook_url: docs/operating/runbooks.md#replicas-differ
      - { alertname: QuorateReplicasDiffered, eval_time: 25h, exp_alerts: [] }

  - interval: 1m
    input_series:
      - series: quorate_replicas_matched_timestamp_seconds{job="quorate",instance="a"}
        values: 0+60x1900
      - series: quorate_replicas_matched_timestamp_seconds{job="quorate",instance="b"}
        values: 0+60x29 1800+0x1870
    alert_rule_test:
      - { alertname: QuorateComparisonOverdue, eval_time: 30h, exp_alerts: [] }
      - alertname: QuorateComparisonOverdue
        eval_time: 31h
        exp_alerts:
          - exp_labels: { job: quorate, severity: warning }
            exp_annotations:
              summary: The replicas of a partition have not been compared for a day.
              runbook_url: docs/operating/runbooks.md#a-comparison-is-overdue

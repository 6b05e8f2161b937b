# What alerts.yml must say and, above all, must not say:
#
#   docker compose exec prometheus promtool test rules /etc/prometheus/alerts.test.yml

rule_files: [alerts.yml]
evaluation_interval: 15s

tests:
  - name: nodes in no cluster raise nothing
    interval: 15s
    input_series:
      - {series: 'membership_ring_up{cluster="lab", node="hp1"}', values: "0x40"}
      - {series: 'membership_ring_synchronised{cluster="lab", node="hp1"}', values: "0x40"}
      - {series: 'quorum_quorate{cluster="lab", node="hp1"}', values: "0x40"}
      - {series: 'quorum_votes_total{cluster="lab", node="hp1"}', values: "0x40"}
      - {series: 'quorum_votes_expected{cluster="lab", node="hp1"}', values: "1x40"}
      - {series: 'store_writable{cluster="lab", node="hp1"}', values: "1x40"}
    alert_rule_test:
      - {eval_time: 9m, alertname: QuorateNoQuorum, exp_alerts: []}
      - {eval_time: 9m, alertname: QuorateNodeNotQuorate, exp_alerts: []}
      - {eval_time: 9m, alertname: QuorateVotesMissing, exp_alerts: []}
      - {eval_time: 9m, alertname: QuorateRingNotSynchronised, exp_alerts: []}

  - name: a failed rolling update is one alert, until it is resumed
    interval: 1m
    input_series:
      - {series: 'quorate_rolling_update_failed{cluster="lab", node="hp1"}', values: "0x2 1x5 0x5"}
      - {series: 'quorate_rolling_update_failed{cluster="lab", node="hp2"}', values: "0x2 1x5 0x5"}
    alert_rule_test:
      - eval_time: 6m
        alertname: QuorateRollingUpdateFailed
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab}
            exp_annotations:
              summary: "The rolling update of lab has stopped at a failure"
              description: "`pvecm rolling-update status` shows the cause. See docs/guide/rolling-update.md."
      - {eval_time: 11m, alertname: QuorateRollingUpdateFailed, exp_alerts: []}

  - name: one node cut off is a warning about that node, not a cluster without quorum
    interval: 15s
    input_series:
      - {series: 'membership_ring_up{cluster="lab", node="hp1"}', values: "1x40"}
      - {series: 'membership_ring_up{cluster="lab", node="hp3"}', values: "1x40"}
      - {series: 'quorum_quorate{cluster="lab", node="hp1"}', values: "1x40"}
      - {series: 'quorum_quorate{cluster="lab", node="hp3"}', values: "0x40"}
      - {series: 'store_writable{cluster="lab", node="hp1"}', values: "1x40"}
      - {series: 'store_writable{cluster="lab", node="hp3"}', values: "0x40"}
    alert_rule_test:
      - {eval_time: 9m, alertname: QuorateNoQuorum, exp_alerts: []}
      - eval_time: 9m
        alertname: QuorateNodeNotQuorate
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp3}
            exp_annotations:
              summary: "hp3 is not quorate: its configuration is read-only"
              description: "The network between hp3 and the other nodes has failed, or too many nodes are down."
      - {eval_time: 9m, alertname: QuorateStoreNotWritable, exp_alerts: []}

  - name: no quorate node at all is one critical alert for the cluster
    interval: 15s
    input_series:
      - {series: 'membership_ring_up{cluster="lab", node="hp1"}', values: "1x40"}
      - {series: 'membership_ring_up{cluster="lab", node="hp2"}', values: "1x40"}
      - {series: 'quorum_quorate{cluster="lab", node="hp1"}', values: "1x4 0x36"}
      - {series: 'quorum_quorate{cluster="lab", node="hp2"}', values: "1x4 0x36"}
    alert_rule_test:
      - {eval_time: 1m, alertname: QuorateNoQuorum, exp_alerts: []}
      - eval_time: 3m
        alertname: QuorateNoQuorum
        exp_alerts:
          - exp_labels: {severity: critical, cluster: lab}
            exp_annotations:
              summary: "Cluster lab has no quorum: its configuration is read-only"
              description: "`pvecm status -o json` shows which nodes are missing and since when. See docs/guide/recovery.md."

  - name: with one vote to spare there is no alert, with none there is
    interval: 15s
    input_series:
      - {series: 'quorum_quorate{cluster="lab", node="hp1"}', values: "1x80"}
      - {series: 'quorum_votes_total{cluster="lab", node="hp1"}', values: "3x40 2x40"}
      - {series: 'quorum_votes_needed{cluster="lab", node="hp1"}', values: "2x80"}
      - {series: 'quorum_votes_expected{cluster="lab", node="hp1"}', values: "3x80"}
    alert_rule_test:
      - {eval_time: 9m, alertname: QuorateOneVoteAway, exp_alerts: []}
      - eval_time: 19m
        alertname: QuorateOneVoteAway
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp1}
            exp_annotations:
              summary: "hp1 loses quorum if one more vote is lost"

  - name: three rings in fifteen minutes are quiet, four are not
    interval: 15s
    input_series:
      - series: 'membership_protocol_events_total{cluster="lab", node="hp1", event="operational_entered"}'
        values: "1x20 2x4 3x4 4x40"
      - series: 'membership_protocol_events_total{cluster="lab", node="hp2", event="operational_entered"}'
        values: "1x20 2x4 3x4 4x4 5x36"
    alert_rule_test:
      - eval_time: 15m
        alertname: QuorateRingUnstable
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp2, event: operational_entered}
            exp_annotations:
              summary: "hp2 has re-formed its ring 4 times in 15 minutes"
              description: "Check for packet loss (event mcast_retx), stalled hosts (event pauses) and restarting nodes."

  - name: a store that takes no writes although its node is quorate
    interval: 15s
    input_series:
      - {series: 'quorum_quorate{cluster="lab", node="hp1", daemon="quorumd"}', values: "1x40"}
      - {series: 'store_writable{cluster="lab", node="hp1", daemon="configd"}', values: "0x40"}
    alert_rule_test:
      - eval_time: 5m
        alertname: QuorateStoreNotWritable
        exp_alerts:
          - exp_labels: {severity: critical, cluster: lab, node: hp1, daemon: configd}
            exp_annotations:
              summary: "hp1 is quorate, but its config store is not writable"
              description: "Synchronization is stuck, or the disk is full or has failed. Run `pvecm cfg status`."

  - name: a replica that diverged
    interval: 15s
    input_series:
      - {series: 'store_divergences_seen{cluster="lab", node="hp1"}', values: "0x4 1x4"}
    alert_rule_test:
      - {eval_time: 1m, alertname: QuorateStoreDiverged, exp_alerts: []}
      - eval_time: 2m
        alertname: QuorateStoreDiverged
        exp_alerts:
          - exp_labels: {severity: critical, cluster: lab, node: hp1}
            exp_annotations:
              summary: "The replica of hp1 diverged from the others at the same version"
              description: "The cause is a bug or a faulty disk. The replica was repaired from the other members; keep the logs of configd."

  - name: one of two links down is an alert, all links down are the loss of a node
    interval: 15s
    input_series:
      - {series: 'membership_link_connected{cluster="lab", node="hp1", peer="2", link="0"}', values: "0x20"}
      - {series: 'membership_link_connected{cluster="lab", node="hp1", peer="2", link="1"}', values: "1x20"}
      - {series: 'membership_link_connected{cluster="lab", node="hp1", peer="3", link="0"}', values: "0x20"}
      - {series: 'membership_link_connected{cluster="lab", node="hp1", peer="3", link="1"}', values: "0x20"}
    alert_rule_test:
      - eval_time: 3m
        alertname: QuorateLinkDown
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp1, peer: "2", link: "0"}
            exp_annotations:
              summary: "Link 0 from hp1 to node 2 is down; the ring uses another link"

  - name: the last of two links to a node
    interval: 15s
    input_series:
      - {series: 'membership_link_connected{cluster="lab", node="hp1", peer="2", link="0"}', values: "0x20"}
      - {series: 'membership_link_connected{cluster="lab", node="hp1", peer="2", link="1"}', values: "1x20"}
      - {series: 'membership_link_connected{cluster="lab", node="hp1", peer="3", link="0"}', values: "1x20"}
      - {series: 'membership_link_connected{cluster="lab", node="hp1", peer="3", link="1"}', values: "1x20"}
      - {series: 'membership_link_connected{cluster="one", node="uno", peer="2", link="0"}', values: "1x20"}
    alert_rule_test:
      - eval_time: 3m
        alertname: QuorateSingleLinkLeft
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp1, peer: "2"}
            exp_annotations:
              summary: "Only one link is up from hp1 to node 2: no redundancy is left"

  - name: a node that is heard and does not hear, and one that is lost
    interval: 15s
    input_series:
      - {series: 'membership_link_connected{cluster="lab", node="hp1", peer="2", link="0"}', values: "0x40"}
      - {series: 'membership_link_rx_packets_total{cluster="lab", node="hp1", peer="2", link="0"}', values: "0+9x40"}
      - {series: 'membership_link_connected{cluster="lab", node="hp1", peer="3", link="0"}', values: "1x8 0x32"}
      - {series: 'membership_link_rx_packets_total{cluster="lab", node="hp1", peer="3", link="0"}', values: "0+9x8 72x32"}
    alert_rule_test:
      - eval_time: 6m
        alertname: QuorateHeardOneWay
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp1, peer: "2", link: "0"}
            exp_annotations:
              summary: "hp1 receives packets from node 2 on link 0, but its own packets do not arrive"
              description: "A firewall, route or switch passes packets in one direction only."

  - name: votes that are overridden
    interval: 15s
    input_series:
      - {series: 'quorum_expected_overridden{cluster="lab", node="hp1"}', values: "0x4 1x4"}
    alert_rule_test:
      - {eval_time: 1m, alertname: QuorateVotesOverridden, exp_alerts: []}
      - eval_time: 2m
        alertname: QuorateVotesOverridden
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp1}
            exp_annotations:
              summary: "Expected votes are overridden on hp1: the missing nodes must stay powered off"
              description: "The override expires automatically; `pvecm status` shows when. See docs/guide/recovery.md."

  # Prometheus begins at 0 here; its own clock is a minute off, which does not matter.
  - name: one clock of three is ahead
    interval: 15s
    input_series:
      - {series: 'quorate_clock_seconds{cluster="lab", node="hp1"}', values: "60+15x40"}
      - {series: 'quorate_clock_seconds{cluster="lab", node="hp2"}', values: "60.5+15x40"}
      - {series: 'quorate_clock_seconds{cluster="lab", node="hp3"}', values: "64.5+15x40"}
    promql_expr_test:
      - expr: quorate_clock_skew_seconds
        eval_time: 8m
        exp_samples:
          - {labels: 'quorate_clock_skew_seconds{cluster="lab", node="hp1"}', value: -0.5}
          - {labels: 'quorate_clock_skew_seconds{cluster="lab", node="hp2"}', value: 0}
          - {labels: 'quorate_clock_skew_seconds{cluster="lab", node="hp3"}', value: 4}
    alert_rule_test:
      - eval_time: 8m
        alertname: QuorateClockSkew
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp3}
            exp_annotations:
              summary: "The clock of hp3 is 4s off the cluster median"
              description: "Run a time service (chrony) on all nodes: certificates and logs depend on it."

  - name: a token that takes over half of its timeout
    interval: 15s
    input_series:
      - {series: 'membership_token_rotation_max_seconds{cluster="lab", node="hp1"}', values: "0.4x40"}
      - {series: 'membership_token_timeout_seconds{cluster="lab", node="hp1"}', values: "1x40"}
      - {series: 'membership_token_rotation_max_seconds{cluster="lab", node="hp2"}', values: "0.6x40"}
      - {series: 'membership_token_timeout_seconds{cluster="lab", node="hp2"}', values: "1x40"}
    alert_rule_test:
      - eval_time: 8m
        alertname: QuorateTokenNearTimeout
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp2}
            exp_annotations:
              summary: "Token rotation took 600ms on hp2, over half of the token timeout"
              description: "A slow node or network: compare link latencies and check for stalled hosts (event pauses)."

  - name: a replica that stands still while the others go on
    interval: 15s
    input_series:
      - {series: 'store_version{cluster="lab", node="hp1"}', values: "1+1x60"}
      - {series: 'store_version{cluster="lab", node="hp2"}', values: "0+1x60"}
      - {series: 'store_version{cluster="lab", node="hp3"}', values: "0x60"}
      - {series: 'quorum_quorate{cluster="lab", node="hp1"}', values: "1x60"}
      - {series: 'quorum_quorate{cluster="lab", node="hp2"}', values: "1x60"}
      - {series: 'quorum_quorate{cluster="lab", node="hp3"}', values: "1x60"}
    alert_rule_test:
      - eval_time: 8m
        alertname: QuorateReplicaBehind
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp3}
            exp_annotations:
              summary: "The replica of hp3 is more than a minute behind the others"

  - name: packets with another key, and a few of them while a key changes
    interval: 15s
    input_series:
      - {series: 'membership_packets_dropped_total{cluster="lab", node="hp1", reason="not_authentic"}', values: "0x4 3x56"}
      - {series: 'membership_packets_dropped_total{cluster="lab", node="hp2", reason="not_authentic"}', values: "0+5x60"}
      - {series: 'membership_packets_dropped_total{cluster="lab", node="hp2", reason="malformed"}', values: "0+5x60"}
    alert_rule_test:
      - eval_time: 14m
        alertname: QuoratePacketsNotAuthentic
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp2, reason: not_authentic}
            exp_annotations:
              summary: "hp2 receives ring packets that fail authentication"
              description: "The sender is a non-member, a removed node that is still running, or a node with a different authkey, cipher or hash."

  - name: failing and slow calls
    interval: 15s
    input_series:
      - {series: 'rpc_server_call_duration_seconds_count{cluster="lab", node="hp1", daemon="configd", method="a/B", code="INTERNAL"}', values: "0+1x80"}
      - {series: 'rpc_server_call_duration_seconds_count{cluster="lab", node="hp1", daemon="configd", method="a/C", code="NOT_FOUND"}', values: "0+1x80"}
      - {series: 'rpc_server_call_duration_seconds_bucket{cluster="lab", node="hp1", daemon="configd", method="a/B", code="OK", le="1.0"}', values: "0x80"}
      - {series: 'rpc_server_call_duration_seconds_bucket{cluster="lab", node="hp1", daemon="configd", method="a/B", code="OK", le="2.0"}', values: "0+9x80"}
      - {series: 'rpc_server_call_duration_seconds_bucket{cluster="lab", node="hp1", daemon="configd", method="a/B", code="OK", le="+Inf"}', values: "0+9x80"}
      - {series: 'rpc_server_call_duration_seconds_bucket{cluster="lab", node="hp1", daemon="quorumd", method="a/Watch", code="OK", le="1.0"}', values: "0x80"}
      - {series: 'rpc_server_call_duration_seconds_bucket{cluster="lab", node="hp1", daemon="quorumd", method="a/Watch", code="OK", le="+Inf"}', values: "0+9x80"}
    alert_rule_test:
      - eval_time: 15m
        alertname: QuorateCallsFail
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp1, daemon: configd, method: a/B}
            exp_annotations:
              summary: "a/B calls are failing on hp1: see the log of configd"
      - eval_time: 16m
        alertname: QuorateCallsSlow
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp1, daemon: configd}
            exp_annotations:
              summary: "99th percentile RPC latency is 1.99s in configd on hp1"

  - name: a migration that is stuck, and a machine that died
    interval: 15s
    input_series:
      - {series: 'migration_idle_seconds{cluster="lab", node="hp1"}', values: "0+15x40"}
      - {series: 'migration_idle_seconds{cluster="lab", node="hp2"}', values: "0x8 30x4 0x28"}
      - {series: 'guest_failures_total{cluster="lab", node="hp1"}', values: "0x40"}
      - {series: 'guest_failures_total{cluster="lab", node="hp2"}', values: "0x8 1x32"}
    alert_rule_test:
      - {eval_time: 1m, alertname: QuorateMigrationStalled, exp_alerts: []}
      - eval_time: 4m
        alertname: QuorateMigrationStalled
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp1}
            exp_annotations:
              summary: "A migration from hp1 has made no progress for 4m 0s"
              description: "`qm migrations` lists it; the log of migrationd shows what it is waiting for. See docs/guide/migration.md."
      - eval_time: 4m
        alertname: QuorateGuestDied
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp2}
            exp_annotations:
              summary: "A guest on hp2 exited unexpectedly: its process crashed or was killed"
              description: "`pvecm log` names the guest; `qm status` and run/quorate/guests/VMID/stderr.log have details."

  - name: a storage that is offline briefly, and one that stays offline
    interval: 15s
    input_series:
      - {series: 'guest_storage_online{cluster="lab", node="hp1", storage="nas"}', values: "1x13 0x10"}
      - {series: 'guest_storage_online{cluster="lab", node="hp2", storage="nas"}', values: "1x4 0x20"}
    alert_rule_test:
      - eval_time: 4m
        alertname: QuorateStorageOffline
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp2, storage: nas}
            exp_annotations:
              summary: "Storage nas is offline on hp2"
              description: "`pvecm doctor` shows the cause. See docs/guide/storage.md."

  - name: a replica that stays unusable across a migration, a short outage, and a failing scheduled job
    interval: 1m
    input_series:
      - {series: 'guest_replication_recoverable{cluster="lab", node="hp1", id="100-0", mode="sync"}', values: "1 0x8 stale"}
      - {series: 'guest_replication_recoverable{cluster="lab", node="hp3", id="100-0", mode="sync"}', values: "_x10 0x12"}
      - {series: 'guest_replication_recoverable{cluster="lab", node="hp1", id="101-0", mode="sync"}', values: "1x14 0x3 1x3"}
      - {series: 'guest_replication_failures{cluster="lab", node="hp1", id="102-0", mode="scheduled"}', values: "0 1x21"}
    alert_rule_test:
      - {eval_time: 10m, alertname: QuorateGuestUnprotected, exp_alerts: []}
      - eval_time: 17m
        alertname: QuorateGuestUnprotected
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, id: 100-0}
            exp_annotations:
              summary: "Replication job 100-0 has no replica that HA could use"
              description: "`pvesr status --all` shows the cause. See docs/guide/replication.md."
      - eval_time: 17m
        alertname: QuorateReplicationFailed
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, id: 102-0}
            exp_annotations:
              summary: "Replication job 102-0 fails, so its replica ages"
              description: "`pvesr log` shows the cause. See docs/guide/replication.md."

  - name: backups that fail until a later one succeeds, a missed one, and an invalid job
    interval: 1m
    input_series:
      - {series: 'guest_backup_job_results{cluster="lab", node="hp1", result="failed"}', values: "0 0 2x3 0x10"}
      - {series: 'guest_backup_job_results{cluster="lab", node="hp2", result="failed"}', values: "0 0 2x3 0x10"}
      - {series: 'guest_backup_job_results{cluster="lab", node="hp1", result="missed"}', values: "0x7 1x8"}
      - {series: 'guest_backup_job_results{cluster="lab", node="hp1", result="succeeded"}', values: "5x16"}
      - {series: 'guest_backup_jobs{cluster="lab", node="hp1", state="invalid"}', values: "0 1x15"}
    alert_rule_test:
      - eval_time: 4m
        alertname: QuorateBackupFailed
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab}
            exp_annotations:
              summary: "The last scheduled backup of 2 guest(s) failed"
              description: "`pvesm jobs` lists them with the cause. See docs/guide/backup.md."
      - {eval_time: 4m, alertname: QuorateBackupMissed, exp_alerts: []}
      - {eval_time: 4m, alertname: QuorateBackupJobInvalid, exp_alerts: []}
      - {eval_time: 10m, alertname: QuorateBackupFailed, exp_alerts: []}
      - eval_time: 10m
        alertname: QuorateBackupMissed
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab}
            exp_annotations:
              summary: "The last scheduled backup of 1 guest(s) did not start"
              description: "`pvesm jobs` lists them with the cause. See docs/guide/backup.md."
      - eval_time: 10m
        alertname: QuorateBackupJobInvalid
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab}
            exp_annotations:
              summary: "1 backup job(s) in jobs.cfg are invalid and do not run"
              description: "`pvesm jobs` names the fault. See docs/guide/backup.md."

  - name: a backup scheduler that stalls for long, and one that recovers
    interval: 1m
    input_series:
      - {series: 'guest_backup_scheduler_stalled{cluster="lab", node="hp1"}', values: "0 1x10"}
      - {series: 'guest_backup_scheduler_stalled{cluster="lab", node="hp2"}', values: "0 1 1 0x8"}
    alert_rule_test:
      - {eval_time: 2m, alertname: QuorateBackupSchedulerStalled, exp_alerts: []}
      - eval_time: 8m
        alertname: QuorateBackupSchedulerStalled
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp1}
            exp_annotations:
              summary: "hp1 starts no scheduled backups"
              description: "`pvecm log` and the log of guestd have the cause. See docs/guide/backup.md."

  - name: a lease that is renewed in time, one that hardly is, one of a slow ring, a node that has none, and a ring that becomes slow
    interval: 5s
    input_series:
      - {series: 'ha_lease_seconds{cluster="lab", node="hp1"}', values: "0x12 9x12 8x60"}
      - {series: 'ha_lease_lifetime_seconds{cluster="lab", node="hp1"}', values: "10x84"}
      - {series: 'ha_lease_seconds{cluster="lab", node="hp2"}', values: "9x24 1.5 9x59"}
      - {series: 'ha_lease_lifetime_seconds{cluster="lab", node="hp2"}', values: "10x84"}
      - {series: 'ha_lease_seconds{cluster="lab", node="hp3"}', values: "99x24 15x60"}
      - {series: 'ha_lease_lifetime_seconds{cluster="lab", node="hp3"}', values: "105x84"}
      - {series: 'ha_lease_seconds{cluster="lab", node="hp4"}', values: "0x84"}
      - {series: 'ha_lease_lifetime_seconds{cluster="lab", node="hp4"}', values: "10x84"}
      - {series: 'ha_lease_seconds{cluster="lab", node="hp5"}', values: "9x24 103x60"}
      - {series: 'ha_lease_lifetime_seconds{cluster="lab", node="hp5"}', values: "10x23 105x61"}
    alert_rule_test:
      - {eval_time: 1m, alertname: QuorateHaLeaseNearEnd, exp_alerts: []}
      - eval_time: 4m
        alertname: QuorateHaLeaseNearEnd
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp2}
            exp_annotations:
              summary: "The HA lease of hp2 came within 1.5s of expiring"
              description: "When the lease expires, the node is fenced and its guests are recovered elsewhere. Check for slow disks, a slow network and loss of quorum. See docs/guide/ha.md."
          - exp_labels: {severity: warning, cluster: lab, node: hp3}
            exp_annotations:
              summary: "The HA lease of hp3 came within 15s of expiring"
              description: "When the lease expires, the node is fenced and its guests are recovered elsewhere. Check for slow disks, a slow network and loss of quorum. See docs/guide/ha.md."

  - name: a node that was fenced, and a machine that runs nowhere
    interval: 15s
    input_series:
      - {series: 'ha_fenced_total{cluster="lab", node="hp1"}', values: "0x8 1x32"}
      - {series: 'ha_fenced_total{cluster="lab", node="hp2"}', values: "0x40"}
      - {series: 'ha_services{cluster="lab", node="hp1", state="error"}', values: "0x8 1x32"}
      - {series: 'ha_services{cluster="lab", node="hp2", state="error"}', values: "0x8 1x32"}
      - {series: 'ha_services{cluster="lab", node="hp1", state="started"}', values: "3x40"}
    alert_rule_test:
      - eval_time: 4m
        alertname: QuorateHaNodeFenced
        exp_alerts:
          - exp_labels: {severity: critical, cluster: lab, node: hp1}
            exp_annotations:
              summary: "The HA manager on hp1 fenced a node; its guests are recovered on other nodes"
              description: "`ha-manager status` names the node; `pvecm log` shows when. See docs/guide/ha.md."
      - {eval_time: 3m, alertname: QuorateHaGuestNotRunning, exp_alerts: []}
      - eval_time: 6m
        alertname: QuorateHaGuestNotRunning
        exp_alerts:
          - exp_labels: {severity: critical, cluster: lab, state: error}
            exp_annotations:
              summary: "1 HA resource(s) in state 'error'"
              description: "`ha-manager status` lists them with the cause. See docs/guide/ha.md."

  - name: a lasting lack of failover capacity, and one during a reboot
    interval: 1m
    input_series:
      - {series: 'ha_failover_unplaced_guests{cluster="lab", node="hp1", failed_node="hp1"}', values: "0x4 2x30"}
      - {series: 'ha_failover_unplaced_guests{cluster="lab", node="hp2", failed_node="hp1"}', values: "0x4 2x30"}
      - {series: 'ha_failover_unplaced_guests{cluster="lab", node="hp1", failed_node="hp2"}', values: "0x14 1x9 0x10"}
    alert_rule_test:
      - {eval_time: 18m, alertname: QuorateFailoverCapacityLow, exp_alerts: []}
      - eval_time: 22m
        alertname: QuorateFailoverCapacityLow
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, failed_node: hp1}
            exp_annotations:
              summary: "If hp1 fails, 2 HA guest(s) fit on no other node"
              description: "`pvecm capacity` lists them with the cause. See docs/guide/capacity.md."

  - name: a node that runs out of everything, beside one that does not
    interval: 1m
    input_series:
      - {series: 'usage_node_cpu_ratio{cluster="lab", node="hp1"}', values: "0.99x60"}
      - {series: 'usage_node_cpu_ratio{cluster="lab", node="hp2"}', values: "0.8x60"}
      - {series: 'usage_node_memory_used_bytes{cluster="lab", node="hp1"}', values: "96x60"}
      - {series: 'usage_node_memory_used_bytes{cluster="lab", node="hp2"}', values: "80x60"}
      - {series: 'usage_node_memory_bytes{cluster="lab", node="hp1"}', values: "100x60"}
      - {series: 'usage_node_memory_bytes{cluster="lab", node="hp2"}', values: "100x60"}
      - {series: 'usage_node_root_used_bytes{cluster="lab", node="hp1"}', values: "96x60"}
      - {series: 'usage_node_root_used_bytes{cluster="lab", node="hp2"}', values: "80x60"}
      - {series: 'usage_node_root_bytes{cluster="lab", node="hp1"}', values: "100x60"}
      - {series: 'usage_node_root_bytes{cluster="lab", node="hp2"}', values: "100x60"}
      - {series: 'guest_storage_free_bytes{cluster="lab", node="hp1", storage="local"}', values: "4x60"}
      - {series: 'guest_storage_free_bytes{cluster="lab", node="hp2", storage="local"}', values: "20x60"}
      - {series: 'guest_storage_size_bytes{cluster="lab", node="hp1", storage="local"}', values: "100x60"}
      - {series: 'guest_storage_size_bytes{cluster="lab", node="hp2", storage="local"}', values: "100x60"}
      - {series: 'usage_guest_disk_used_bytes{cluster="lab", node="hp1", vmid="101"}', values: "96x60"}
      - {series: 'usage_guest_disk_bytes{cluster="lab", node="hp1", vmid="101"}', values: "100x60"}
      - {series: 'usage_guest_disk_used_bytes{cluster="lab", node="hp1", vmid="102"}', values: "96x60"}
      - {series: 'usage_guest_disk_bytes{cluster="lab", node="hp1", vmid="102"}', values: "0x60"}
      - {series: 'quorate_build_info{cluster="lab", node="hp1", version="0.1.0"}', values: "1x60"}
      - {series: 'quorate_build_info{cluster="lab", node="hp2", version="0.2.0"}', values: "1x60"}
    alert_rule_test:
      - {eval_time: 5m, alertname: QuorateNodeCpuHigh, exp_alerts: []}
      - eval_time: 40m
        alertname: QuorateNodeCpuHigh
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp1}
            exp_annotations:
              summary: "The CPUs of hp1 have been over 95% busy for 30 minutes"
              description: "Guests are slowed down, and the node can miss the ring's token. Migrate guests to other nodes."
      - {eval_time: 5m, alertname: QuorateNodeMemoryLow, exp_alerts: []}
      - eval_time: 40m
        alertname: QuorateNodeMemoryLow
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp1}
            exp_annotations:
              summary: "hp1 uses 96% of its memory"
              description: "The kernel kills guests when memory runs out. Migrate or stop guests."
      - {eval_time: 5m, alertname: QuorateNodeRootFull, exp_alerts: []}
      - eval_time: 40m
        alertname: QuorateNodeRootFull
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp1}
            exp_annotations:
              summary: "The root file system of hp1 is 96% full"
              description: "On a full disk, configd rejects writes and leaves its group."
      - {eval_time: 5m, alertname: QuorateStorageFull, exp_alerts: []}
      - eval_time: 40m
        alertname: QuorateStorageFull
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp1, storage: local}
            exp_annotations:
              summary: "Storage local on hp1 is 96% full"
              description: "Guests with thin disks cannot write to a full storage."
      - {eval_time: 5m, alertname: QuorateContainerDiskFull, exp_alerts: []}
      - eval_time: 40m
        alertname: QuorateContainerDiskFull
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp1, vmid: "101"}
            exp_annotations:
              summary: "The root file system of container 101 is 96% full"
              description: "Grow it with `pct resize`."
      - {eval_time: 40m, alertname: QuorateVersionsDiffer, exp_alerts: []}

  - name: only a floating address without a holder raises an alert
    interval: 15s
    input_series:
      - {series: 'quorate_floating_address_configured{cluster="lab", node="hp1"}', values: "0x20 1x40"}
      - {series: 'quorate_floating_address_held{cluster="lab", node="hp1"}', values: "0x60"}
      - {series: 'quorate_floating_address_held{cluster="lab", node="hp2"}', values: "0x20 1x20 0x20"}
    alert_rule_test:
      - {eval_time: 4m, alertname: QuorateFloatingAddressUnheld, exp_alerts: []}
      - {eval_time: 9m, alertname: QuorateFloatingAddressUnheld, exp_alerts: []}
      - eval_time: 14m
        alertname: QuorateFloatingAddressUnheld
        exp_alerts:
          - exp_labels: {severity: critical, cluster: lab}
            exp_annotations:
              summary: "No node of lab holds the floating address; see `pvecm floating-address show`"

  - name: errors raise one alert for the cluster, and warnings none
    interval: 1m
    input_series:
      - {series: 'quorate_health_findings{cluster="lab", node="hp1", severity="warning"}', values: "3x20"}
      - {series: 'quorate_health_findings{cluster="lab", node="hp1", severity="error"}', values: "0x9 2x10"}
      - {series: 'quorate_health_findings{cluster="lab", node="hp2", severity="error"}', values: "0x9 2x10"}
    alert_rule_test:
      - {eval_time: 9m, alertname: QuorateHealthErrors, exp_alerts: []}
      - eval_time: 18m
        alertname: QuorateHealthErrors
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab}
            exp_annotations:
              summary: "lab has 2 error(s); see `pvecm health list`"

# Alerts for a cluster. Labels: `cluster` and `node` come from prometheus.yml, `daemon` from the node.
#
# A node that is in no cluster has no ring (membership_ring_up 0) and raises none of the alerts about quorum.

groups:
  - name: quorum
    rules:
      - alert: QuorateNoQuorum
        expr: max by (cluster) (quorum_quorate and on (cluster, node) membership_ring_up == 1) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }} has no quorum: its configuration is read-only"
          description: "`pvecm status -o json` shows which nodes are missing and since when. See docs/guide/recovery.md."

      - alert: QuorateNodeNotQuorate
        expr: quorum_quorate == 0 and on (cluster, node) membership_ring_up == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is not quorate: its configuration is read-only"
          description: "The network between {{ $labels.node }} and the other nodes has failed, or too many nodes are down."

      # With two votes of two needed this is the normal state: it is also the reason not to run two nodes that way.
      - alert: QuorateOneVoteAway
        expr: quorum_quorate == 1 and quorum_votes_total == quorum_votes_needed and quorum_votes_expected > 1
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} loses quorum if one more vote is lost"

      - alert: QuorateVotesMissing
        expr: quorum_votes_total < quorum_votes_expected and on (cluster, node) membership_ring_up == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} counts fewer votes than expected: a node is down or partitioned"

      # Two parts that each count as quorate by override write two histories.
      - alert: QuorateVotesOverridden
        expr: quorum_expected_overridden == 1
        labels: {severity: warning}
        annotations:
          summary: "Expected votes are overridden on {{ $labels.node }}: the missing nodes must stay powered off"
          description: "The override expires automatically; `pvecm status` shows when. See docs/guide/recovery.md."

  - name: ring
    rules:
      # Every start, loss and return of a node forms the ring anew once; more than that is an unstable network or host.
      - alert: QuorateRingUnstable
        expr: round(increase(membership_protocol_events_total{event="operational_entered"}[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has re-formed its ring {{ $value }} times in 15 minutes"
          description: "Check for packet loss (event mcast_retx), stalled hosts (event pauses) and restarting nodes."

      - alert: QuorateRingNotSynchronised
        expr: membership_ring_synchronised == 0 and membership_ring_up == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Ring synchronization on {{ $labels.node }} is stuck: a member is not responding"

      - alert: QuorateTokenNearTimeout
        expr: membership_token_rotation_max_seconds > 0.5 * membership_token_timeout_seconds
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Token rotation took {{ $value | humanizeDuration }} on {{ $labels.node }}, over half of the token timeout"
          description: "A slow node or network: compare link latencies and check for stalled hosts (event pauses)."

      # The loss of all links to a node is the loss of the node, which the alerts about votes say.
      - alert: QuorateLinkDown
        expr: membership_link_connected == 0 and on (cluster, node, peer) max by (cluster, node, peer) (membership_link_connected) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Link {{ $labels.link }} from {{ $labels.node }} to node {{ $labels.peer }} is down; the ring uses another link"

      - alert: QuorateSingleLinkLeft
        expr: sum by (cluster, node, peer) (membership_link_connected) == 1 and count by (cluster, node, peer) (membership_link_connected) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Only one link is up from {{ $labels.node }} to node {{ $labels.peer }}: no redundancy is left"

      # Pings arrive, and nothing comes back. A node that was just lost has been heard in the last minute, too.
      - alert: QuorateHeardOneWay
        expr: membership_link_connected == 0 and rate(membership_link_rx_packets_total[1m]) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} receives packets from node {{ $labels.peer }} on link {{ $labels.link }}, but its own packets do not arrive"
          description: "A firewall, route or switch passes packets in one direction only."

      - alert: QuoratePacketsNotAuthentic
        expr: increase(membership_packets_dropped_total{reason=~"not_authentic|bad_ciphertext"}[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} receives ring packets that fail authentication"
          description: "The sender is a non-member, a removed node that is still running, or a node with a different authkey, cipher or hash."

  - name: store
    rules:
      # Without quorum the store is not writable either, which the alerts above say.
      - alert: QuorateStoreNotWritable
        expr: store_writable == 0 and on (cluster, node) quorum_quorate == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} is quorate, but its config store is not writable"
          description: "Synchronization is stuck, or the disk is full or has failed. Run `pvecm cfg status`."

      - alert: QuorateStoreDiverged
        expr: store_divergences_seen > 0
        labels: {severity: critical}
        annotations:
          summary: "The replica of {{ $labels.node }} diverged from the others at the same version"
          description: "The cause is a bug or a faulty disk. The replica was repaired from the other members; keep the logs of configd."

      - alert: QuorateStoreConflicts
        expr: store_changes_undone > 0 unless store_changes_undone == store_changes_undone offset 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has saved users' undone changes as a conflict copy"
          description: "`pvecm doctor` shows how to restore or dismiss them."

      - alert: QuorateDiskSlow
        expr: histogram_quantile(0.99, sum by (cluster, node, le) (rate(store_batch_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} takes {{ $value | humanizeDuration }} to sync a batch of writes (99th percentile)"

      # Behind where the others were a minute ago.
      - alert: QuorateReplicaBehind
        expr: store_version < on (cluster) group_left () max by (cluster) (store_version offset 1m) and on (cluster, node) quorum_quorate == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The replica of {{ $labels.node }} is more than a minute behind the others"

      - alert: QuorateStoreNearlyFull
        expr: store_content_bytes > 0.8 * 128 * 1024 * 1024
        labels: {severity: warning}
        annotations:
          summary: "The config store of cluster {{ $labels.cluster }} uses {{ $value | humanize1024 }}B of its 128 MiB limit"
          description: "Writes beyond the limit are rejected. `pvecm cfg ls -r` shows the file sizes."

  - name: calls
    rules:
      - alert: QuorateCallsFail
        expr: sum by (cluster, node, daemon, method) (rate(rpc_server_call_duration_seconds_count{code=~"INTERNAL|UNKNOWN|DATA_LOSS"}[5m])) > 0.01
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.method }} calls are failing on {{ $labels.node }}: see the log of {{ $labels.daemon }}"

      # Streams last as long as somebody listens; joining and backups take their time.
      - alert: QuorateCallsSlow
        expr: histogram_quantile(0.99, sum by (cluster, node, daemon, le) (rate(rpc_server_call_duration_seconds_bucket{method!~".*/(Watch.*|Migrate|Receive|Qmp|Console|ReadVolume|WriteVolume|Shutdown|Group|AttachService|JoinCluster|Backup|GetConflict|ServerReflectionInfo)"}[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "99th percentile RPC latency is {{ $value | humanizeDuration }} in {{ $labels.daemon }} on {{ $labels.node }}"

  - name: guests
    rules:
      # Without any progress a migration is taken back after 30 s; one that is committed, or undone, is finished once it can be.
      - alert: QuorateMigrationStalled
        expr: migration_idle_seconds > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A migration from {{ $labels.node }} has made no progress for {{ $value | humanizeDuration }}"
          description: "`qm migrations` lists it; the log of migrationd shows what it is waiting for. See docs/guide/migration.md."

      - alert: QuorateGuestDied
        expr: increase(guest_failures_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A guest on {{ $labels.node }} exited unexpectedly: its process crashed or was killed"
          description: "`pvecm log` names the guest; `qm status` and run/quorate/guests/VMID/stderr.log have details."

      - alert: QuorateStorageOffline
        expr: guest_storage_online == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Storage {{ $labels.storage }} is offline on {{ $labels.node }}"
          description: "`pvecm doctor` shows the cause. See docs/guide/storage.md."

      # The guest's node reports these. A first copy, or a resync after a crash, can take longer than `for`.
      - alert: QuorateGuestUnprotected
        expr: max by (cluster, id) (guest_replication_recoverable) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Replication job {{ $labels.id }} has no replica that HA could use"
          description: "`pvesr status --all` shows the cause. See docs/guide/replication.md."

      - alert: QuorateReplicationFailed
        expr: max by (cluster, id) (guest_replication_failures{mode="scheduled"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Replication job {{ $labels.id }} fails, so its replica ages"
          description: "`pvesr log` shows the cause. See docs/guide/replication.md."

      # The gauges of the backup jobs are the same on every node. A failed or missed run counts until a later one succeeds.
      - alert: QuorateBackupFailed
        expr: max by (cluster) (guest_backup_job_results{result="failed"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "The last scheduled backup of {{ $value }} guest(s) failed"
          description: "`pvesm jobs` lists them with the cause. See docs/guide/backup.md."

      - alert: QuorateBackupMissed
        expr: max by (cluster) (guest_backup_job_results{result="missed"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "The last scheduled backup of {{ $value }} guest(s) did not start"
          description: "`pvesm jobs` lists them with the cause. See docs/guide/backup.md."

      - alert: QuorateBackupJobInvalid
        expr: max by (cluster) (guest_backup_jobs{state="invalid"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} backup job(s) in jobs.cfg are invalid and do not run"
          description: "`pvesm jobs` names the fault. See docs/guide/backup.md."

      - alert: QuorateBackupSchedulerStalled
        expr: max by (cluster, node) (guest_backup_scheduler_stalled) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} starts no scheduled backups"
          description: "`pvecm log` and the log of guestd have the cause. See docs/guide/backup.md."

      - alert: QuorateHaNodeFenced
        expr: increase(ha_fenced_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "The HA manager on {{ $labels.node }} fenced a node; its guests are recovered on other nodes"
          description: "`ha-manager status` names the node; `pvecm log` shows when. See docs/guide/ha.md."

      # A node without such machines has no lease, which is 0. Leases that have become longer are judged by what they were.
      - alert: QuorateHaLeaseNearEnd
        expr: min_over_time((ha_lease_seconds > 0)[5m:5s]) < 0.2 * min_over_time(ha_lease_lifetime_seconds[6m])
        labels: {severity: warning}
        annotations:
          summary: "The HA lease of {{ $labels.node }} came within {{ $value | humanizeDuration }} of expiring"
          description: "When the lease expires, the node is fenced and its guests are recovered elsewhere. Check for slow disks, a slow network and loss of quorum. See docs/guide/ha.md."

      # The same on every node: one of them is enough.
      - alert: QuorateHaGuestNotRunning
        expr: max by (cluster, state) (ha_services{state=~"error|recovery|fence"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} HA resource(s) in state '{{ $labels.state }}'"
          description: "`ha-manager status` lists them with the cause. See docs/guide/ha.md."

      # The delay covers the reboot of a node.
      - alert: QuorateFailoverCapacityLow
        expr: max by (cluster, failed_node) (ha_failover_unplaced_guests) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "If {{ $labels.failed_node }} fails, {{ $value }} HA guest(s) fit on no other node"
          description: "`pvecm capacity` lists them with the cause. See docs/guide/capacity.md."

  - name: usage
    rules:
      - alert: QuorateNodeCpuHigh
        expr: avg_over_time(usage_node_cpu_ratio[5m]) > 0.95
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The CPUs of {{ $labels.node }} have been over 95% busy for 30 minutes"
          description: "Guests are slowed down, and the node can miss the ring's token. Migrate guests to other nodes."

      - alert: QuorateNodeMemoryLow
        expr: usage_node_memory_used_bytes / usage_node_memory_bytes > 0.95
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} uses {{ $value | humanizePercentage }} of its memory"
          description: "The kernel kills guests when memory runs out. Migrate or stop guests."

      - alert: QuorateNodeRootFull
        expr: usage_node_root_used_bytes / usage_node_root_bytes > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The root file system of {{ $labels.node }} is {{ $value | humanizePercentage }} full"
          description: "On a full disk, configd rejects writes and leaves its group."

      - alert: QuorateStorageFull
        expr: 1 - guest_storage_free_bytes / guest_storage_size_bytes > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Storage {{ $labels.storage }} on {{ $labels.node }} is {{ $value | humanizePercentage }} full"
          description: "Guests with thin disks cannot write to a full storage."

      - alert: QuorateContainerDiskFull
        expr: usage_guest_disk_used_bytes / (usage_guest_disk_bytes > 0) > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The root file system of container {{ $labels.vmid }} is {{ $value | humanizePercentage }} full"
          description: "Grow it with `pct resize`."

      - alert: QuorateVersionsDiffer
        expr: count by (cluster) (count by (cluster, version) (quorate_build_info)) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.cluster }} has run {{ $value }} versions for a day"
          description: "Complete the upgrade. See docs/guide/upgrade.md."

  - name: members
    rules:
      - alert: QuorateRemovedNodeTransmitting
        expr: gateway_removed_node_transmitting == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.removed }} was removed from the cluster but still sends ring packets to {{ $labels.node }} with its old configuration"

      - alert: QuorateRollingUpdateFailed
        expr: max by (cluster) (quorate_rolling_update_failed) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The rolling update of {{ $labels.cluster }} has stopped at a failure"
          description: "`pvecm rolling-update status` shows the cause. See docs/guide/rolling-update.md."

      - alert: QuorateFloatingAddressUnheld
        expr: max by (cluster) (quorate_floating_address_configured) == 1 and max by (cluster) (quorate_floating_address_held) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.cluster }} holds the floating address; see `pvecm floating-address show`"

      - alert: QuorateFloatingAddressDuplicate
        expr: sum by (cluster) (quorate_floating_address_held) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Several nodes of {{ $labels.cluster }} hold the floating address: more than one partition is quorate"

      - alert: QuorateCertificateEnds
        expr: gateway_certificate_expiry_seconds - time() < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.node }} expires in less than 14 days and was not renewed; see the log of its clusterd"

  - name: processes
    rules:
      # How far a clock is ahead of the cluster's median. Beside the clock of Prometheus, which cancels out.
      - record: quorate_clock_skew_seconds
        expr: (quorate_clock_seconds - timestamp(quorate_clock_seconds)) - on (cluster) group_left () quantile by (cluster) (0.5, quorate_clock_seconds - timestamp(quorate_clock_seconds))

      - alert: QuorateClockSkew
        expr: abs(quorate_clock_skew_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.node }} is {{ $value | humanizeDuration }} off the cluster median"
          description: "Run a time service (chrony) on all nodes: certificates and logs depend on it."

      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Cannot scrape {{ $labels.node }}: the node or its gatewayd is down"

      - alert: QuorateDaemonDown
        expr: quorate_daemon_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.daemon }} on {{ $labels.node }} is not responding"

      - alert: QuorateHealthErrors
        expr: max by (cluster) (quorate_health_findings{severity="error"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }} has {{ $value }} error(s); see `pvecm health list`"

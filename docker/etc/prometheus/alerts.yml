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
          summary: "No node of cluster {{ $labels.cluster }} is quorate: its configuration is read-only"
          description: "`pvecm status -o json` says who is missing and since when. See docs/operations/recovery.md."

      - alert: QuorateNodeNotQuorate
        expr: quorum_quorate == 0 and on (cluster, node) membership_ring_up == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is not quorate and may not act"
          description: "The network between {{ $labels.node }} and the other nodes, or too many nodes are down."

      # With two votes of two needed this is the normal state: it is also the reason not to run two nodes that way.
      - alert: QuorateOneVoteAway
        expr: quorum_quorate == 1 and quorum_votes_total == quorum_votes_needed and quorum_votes_expected > 1
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The loss of one more vote costs {{ $labels.node }} its quorum"

      - alert: QuorateVotesMissing
        expr: quorum_votes_total < quorum_votes_expected and on (cluster, node) membership_ring_up == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} misses votes of its cluster: a node is down or cut off"

      # Two parts that each count as quorate by override write two histories.
      - alert: QuorateVotesOverridden
        expr: quorum_expected_overridden == 1
        labels: {severity: warning}
        annotations:
          summary: "An operator overrides the expected votes at {{ $labels.node }}: nodes that are missing must stay off"
          description: "It ends by itself; `pvecm status` says when. See docs/operations/recovery.md."

  - name: ring
    rules:
      # Every start, loss and return of a node forms the ring anew once; more than that is an unstable network or host.
      - alert: QuorateRingUnstable
        expr: round(increase(membership_protocol_events_total{event="operational_entered"}[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has formed its ring {{ $value }} times in 15 minutes"
          description: "Look for packet loss (event mcast_retx), for hosts that stall (event pauses), for nodes that restart."

      - alert: QuorateRingNotSynchronised
        expr: membership_ring_synchronised == 0 and membership_ring_up == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The ring of {{ $labels.node }} does not complete its synchronisation: a member does not answer"

      - alert: QuorateTokenNearTimeout
        expr: membership_token_rotation_max_seconds > 0.5 * membership_token_timeout_seconds
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The token took {{ $value | humanizeDuration }} around the ring of {{ $labels.node }}, over half of its timeout"
          description: "A slow node or network: compare the latencies of the links, and look for hosts that stall (event pauses)."

      # The loss of all links to a node is the loss of the node, which the alerts about votes say.
      - alert: QuorateLinkDown
        expr: membership_link_connected == 0 and on (cluster, node, peer) max by (cluster, node, peer) (membership_link_connected) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Link {{ $labels.link }} from {{ $labels.node }} to node {{ $labels.peer }} is down; another one carries the ring"

      - alert: QuorateSingleLinkLeft
        expr: sum by (cluster, node, peer) (membership_link_connected) == 1 and count by (cluster, node, peer) (membership_link_connected) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "One link is left from {{ $labels.node }} to node {{ $labels.peer }}: its loss is the loss of the node"

      # Pings arrive, and nothing comes back. A node that was just lost has been heard in the last minute, too.
      - alert: QuorateHeardOneWay
        expr: membership_link_connected == 0 and rate(membership_link_rx_packets_total[1m]) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} hears node {{ $labels.peer }} on link {{ $labels.link }}, but is not heard by it"
          description: "A firewall, a route or a switch that passes packets one way only."

      - alert: QuoratePacketsNotAuthentic
        expr: increase(membership_packets_dropped_total{reason=~"not_authentic|bad_ciphertext"}[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} gets packets that do not carry the ring's key"
          description: "A stranger, a removed node that still runs, or a node with another authkey, cipher or hash."

  - name: store
    rules:
      # Without quorum the store is not writable either, which the alerts above say.
      - alert: QuorateStoreNotWritable
        expr: store_writable == 0 and on (cluster, node) quorum_quorate == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} is quorate, but its configuration store takes no writes"
          description: "A synchronisation that does not end, or a disk that is full or broken: `pvecm cfg status`."

      - alert: QuorateStoreDiverged
        expr: store_divergences_seen > 0
        labels: {severity: critical}
        annotations:
          summary: "The replica of {{ $labels.node }} differed from the others at the same version"
          description: "A bug or a broken disk. It was repaired from the other members; keep the logs of configd."

      - alert: QuorateStoreConflicts
        expr: delta(store_conflicts_kept[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has put aside writes of a minority as conflict copies"
          description: "`pvecm cfg status` lists them."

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
          summary: "The tree of cluster {{ $labels.cluster }} has {{ $value | humanize1024 }}B of at most 128 MiB"
          description: "Beyond that writes are refused: `pvecm cfg ls -r` shows what is large."

  - name: calls
    rules:
      - alert: QuorateCallsFail
        expr: sum by (cluster, node, daemon, method) (rate(rpc_server_call_duration_seconds_count{code=~"INTERNAL|UNKNOWN|DATA_LOSS"}[5m])) > 0.01
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Calls of {{ $labels.method }} fail at {{ $labels.node }}: see the log of {{ $labels.daemon }}"

      # Streams last as long as somebody listens; joining and backups take their time.
      - alert: QuorateCallsSlow
        expr: histogram_quantile(0.99, sum by (cluster, node, daemon, le) (rate(rpc_server_call_duration_seconds_bucket{method!~".*/(Watch.*|Migrate|Receive|Qmp|Console|ReadVolume|WriteVolume|Shutdown|Group|AttachService|JoinCluster|Backup|GetConflict|ServerReflectionInfo)"}[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One call of a hundred takes over {{ $value | humanizeDuration }} at {{ $labels.daemon }} of {{ $labels.node }}"

  - name: guests
    rules:
      # Without any progress a migration is taken back after 30 s; one that is committed, or undone, is finished once it can be.
      - alert: QuorateMigrationStalled
        expr: migration_idle_seconds > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A migration from {{ $labels.node }} has got no further for {{ $value | humanizeDuration }}"
          description: "`qm migrations` names it; the log of migrationd says what it waits for. See docs/operations/migration.md."

      - alert: QuorateGuestDied
        expr: increase(guest_failures_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A machine on {{ $labels.node }} ended unasked: its QEMU crashed or was killed"
          description: "`pvecm log` names it, `qm status` and run/quorate/guests/VMID/stderr.log say more."

      - alert: QuorateHaNodeFenced
        expr: increase(ha_fenced_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "A node has lost its machines to others, as {{ $labels.node }} decided"
          description: "`ha-manager status` names it, `pvecm log` says when. See docs/operations/ha.md."

      # A node without such machines has no lease, which is 0. Leases that have become longer are judged by what they were.
      - alert: QuorateHaLeaseNearEnd
        expr: min_over_time((ha_lease_seconds > 0)[5m:5s]) < 0.2 * min_over_time(ha_lease_lifetime_seconds[6m])
        labels: {severity: warning}
        annotations:
          summary: "The lease of {{ $labels.node }} was renewed {{ $value | humanizeDuration }} before its end, or not at all"
          description: "At its end the node loses its machines to others: look for slow disks, a slow network, no quorum. See docs/operations/ha.md."

      # The same on every node: one of them is enough.
      - alert: QuorateHaGuestNotRunning
        expr: max by (cluster, state) (ha_services{state=~"error|recovery|fence"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} machines under high availability are in the state '{{ $labels.state }}'"
          description: "`ha-manager status` names them, and says why. See docs/operations/ha.md."

  - name: members
    rules:
      - alert: QuorateRemovedNodeTransmitting
        expr: gateway_removed_node_transmitting == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.removed }} was removed from the cluster and still runs with its old configuration, heard by {{ $labels.node }}"

      - alert: QuorateCertificateEnds
        expr: gateway_certificate_expiry_seconds - time() < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.node }} ends in less than 14 days and was not renewed; its gatewayd says why"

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
          summary: "The clock of {{ $labels.node }} is {{ $value | humanizeDuration }} from those of the other nodes"
          description: "Run a time service (chrony) on all nodes: certificates and logs depend on it."

      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The metrics of {{ $labels.node }} cannot be read: the node or its gatewayd is down"

      - alert: QuorateDaemonDown
        expr: quorate_daemon_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.daemon }} of {{ $labels.node }} does not answer"

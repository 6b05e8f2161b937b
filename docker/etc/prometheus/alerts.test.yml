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
              summary: "hp3 is not quorate and may not act"
              description: "The network between hp3 and the other nodes, or too many nodes are down."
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
              summary: "No node of cluster lab is quorate: its configuration is read-only"
              description: "`pvecm status -o json` says who is missing and since when. See docs/operations/recovery.md."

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
              summary: "The loss of one more vote costs hp1 its quorum"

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
              summary: "hp2 has formed its ring 4 times in 15 minutes"
              description: "Look for packet loss (event mcast_retx), for hosts that stall (event pauses), for nodes that restart."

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
              summary: "hp1 is quorate, but its configuration store takes no writes"
              description: "A synchronisation that does not end, or a disk that is full or broken: `pvecm cfg status`."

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
              summary: "The replica of hp1 differed from the others at the same version"
              description: "A bug or a broken disk. It was repaired from the other members; keep the logs of configd."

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
              summary: "Link 0 from hp1 to node 2 is down; another one carries the ring"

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
              summary: "One link is left from hp1 to node 2: its loss is the loss of the node"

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
              summary: "hp1 hears node 2 on link 0, but is not heard by it"
              description: "A firewall, a route or a switch that passes packets one way only."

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
              summary: "An operator overrides the expected votes at hp1: nodes that are missing must stay off"
              description: "It ends by itself; `pvecm status` says when. See docs/operations/recovery.md."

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
              summary: "The clock of hp3 is 4s from those of the other nodes"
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
              summary: "The token took 600ms around the ring of hp2, over half of its timeout"
              description: "A slow node or network: compare the latencies of the links, and look for hosts that stall (event pauses)."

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
              summary: "hp2 gets packets that do not carry the ring's key"
              description: "A stranger, a removed node that still runs, or a node with another authkey, cipher or hash."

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
              summary: "Calls of a/B fail at hp1: see the log of configd"
      - eval_time: 16m
        alertname: QuorateCallsSlow
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp1, daemon: configd}
            exp_annotations:
              summary: "One call of a hundred takes over 1.99s at configd of hp1"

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
              summary: "A migration from hp1 has got no further for 4m 0s"
              description: "`qm migrations` names it; the log of migrationd says what it waits for. See docs/operations/migration.md."
      - eval_time: 4m
        alertname: QuorateGuestDied
        exp_alerts:
          - exp_labels: {severity: warning, cluster: lab, node: hp2}
            exp_annotations:
              summary: "A machine on hp2 ended unasked: its QEMU crashed or was killed"
              description: "`pvecm log` names it, `qm status` and run/quorate/guests/VMID/stderr.log say more."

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
              summary: "The lease of hp2 was renewed 1.5s before its end, or not at all"
              description: "At its end the node loses its machines to others: look for slow disks, a slow network, no quorum. See docs/operations/ha.md."
          - exp_labels: {severity: warning, cluster: lab, node: hp3}
            exp_annotations:
              summary: "The lease of hp3 was renewed 15s before its end, or not at all"
              description: "At its end the node loses its machines to others: look for slow disks, a slow network, no quorum. See docs/operations/ha.md."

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
              summary: "A node has lost its machines to others, as hp1 decided"
              description: "`ha-manager status` names it, `pvecm log` says when. See docs/operations/ha.md."
      - {eval_time: 3m, alertname: QuorateHaGuestNotRunning, exp_alerts: []}
      - eval_time: 6m
        alertname: QuorateHaGuestNotRunning
        exp_alerts:
          - exp_labels: {severity: critical, cluster: lab, state: error}
            exp_annotations:
              summary: "1 machines under high availability are in the state 'error'"
              description: "`ha-manager status` names them, and says why. See docs/operations/ha.md."

//! The `[OPTIONS]` sections of the firewall files. Values are validated by [`crate::firewall`], which also parses the rules.

use super::schema::{
    Schema,
    Values::{Any, Boolean, False, Integer, OneOf, True},
    ignored, implemented, strict,
};

/// `firewall/cluster.fw`.
pub static FIREWALL_CLUSTER: Schema = strict(&[
    implemented("enable", Boolean, "turns the firewall on"),
    implemented("ebtables", Boolean, "also filters frames that are not IP"),
    implemented("policy_in policy_out", OneOf("ACCEPT DROP REJECT"), "for packets that match no rule"),
    implemented("policy_forward", OneOf("ACCEPT DROP"), "for routed packets that match no rule"),
    implemented("log_ratelimit", Any, "limits the logging of each rule"),
]);

/// `nodes/NODE/host.fw`.
pub static FIREWALL_HOST: Schema = strict(&[
    implemented("enable", Boolean, "filters this node"),
    implemented(
        "log_level_in log_level_out log_level_forward smurf_log_level tcp_flags_log_level",
        OneOf(LEVELS),
        "logs dropped packets",
    ),
    implemented("ndp", Boolean, "allows IPv6 neighbor discovery"),
    implemented("nosmurfs tcpflags", Boolean, "drops broadcast sources, and invalid TCP flags"),
    implemented("protection_synflood", Boolean, "limits new connections per source"),
    implemented("protection_synflood_rate protection_synflood_burst", Integer, "that limit"),
    implemented("nf_conntrack_allow_invalid", Boolean, "passes invalid packets to the rules"),
    ignored("nf_conntrack_max", Any, "set net.netfilter.nf_conntrack_max in /etc/sysctl.d"),
    ignored(
        "nf_conntrack_tcp_timeout_established nf_conntrack_tcp_timeout_syn_recv",
        Any,
        "set the net.netfilter sysctl of this name in /etc/sysctl.d",
    ),
    ignored("nf_conntrack_helpers", Any, "no connection tracking helpers are assigned"),
    ignored("log_nf_conntrack", Any, "connection tracking events are not logged"),
    implemented("nftables", True, "the only back end"),
    ignored("nftables", False, "the rules are always applied with nftables"),
]);

/// `firewall/VMID.fw`.
pub static FIREWALL_GUEST: Schema = strict(&[
    implemented("enable", Boolean, "filters the NICs that have firewall=1"),
    implemented("dhcp ndp radv", Boolean, "allows DHCP, neighbor discovery and router advertisements"),
    implemented("macfilter ipfilter", Boolean, "drops packets with a forged source address"),
    implemented("policy_in policy_out", OneOf("ACCEPT DROP REJECT"), "for packets that match no rule"),
    implemented("log_level_in log_level_out", OneOf(LEVELS), "logs dropped packets"),
]);

const LEVELS: &str = "nolog emerg alert crit err warning notice info debug";

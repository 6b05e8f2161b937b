//! The keys of `corosync.conf`. The crate `corosync-conf` reads no other key, and validates the values of the implemented ones.

use super::schema::{
    CorosyncSection, Row, Schema, Support,
    Values::{Any, OneOf, Other},
    ignored, implemented,
};

const fn section(path: &'static str, rows: &'static [Row]) -> CorosyncSection {
    CorosyncSection { path, keys: Schema { rows, unknown: Support::Ignored, invalid: Support::Rejected } }
}

/// The sections. All keys of other sections are ignored.
pub static COROSYNC: &[CorosyncSection] = &[
    section(
        "totem",
        &[
            implemented("version cluster_name config_version", Any, "identify the file"),
            implemented(
                "transport ip_version link_mode rrp_mode block_unlisted_ips",
                Any,
                "how packets travel",
            ),
            implemented("clear_node_high_bit", Any, "node ids that are derived from addresses"),
            ignored("key", Any, "this file is world-readable; store the key in /etc/corosync/authkey"),
            implemented("secauth crypto_cipher crypto_hash keyfile", Any, "encryption and authentication"),
            implemented("crypto_model", Any, "every library has the same wire format"),
            implemented("knet_pmtud_interval knet_mtu netmtu", Any, "packet size"),
            implemented(
                "token token_coefficient token_warning token_retransmits_before_loss_const token_retransmit hold join \
             send_join consensus merge downcheck fail_recv_const seqno_unchanged_const heartbeat_failures_allowed \
             max_network_delay cancel_token_hold_on_retransmit quorate_fast_detection",
                Any,
                "timers",
            ),
            implemented("window_size max_messages miss_count_const", Any, "flow control"),
            implemented("knet_compression_model", OneOf("none"), "the default"),
            ignored(
                "knet_compression_model",
                Other,
                "this node sends no compressed packets, and drops those that it receives",
            ),
            ignored(
                "knet_compression_threshold knet_compression_level",
                Any,
                "this node does not compress packets",
            ),
        ],
    ),
    section(
        "totem.interface",
        &[
            implemented("linknumber ringnumber", Any, "the link"),
            implemented("mcastport mcastaddr ttl broadcast", Any, "its port, and multicast for udp"),
            implemented(
                "knet_link_priority knet_ping_interval knet_ping_timeout knet_ping_precision knet_pong_count",
                Any,
                "link selection and monitoring",
            ),
            ignored("bindnetaddr", Any, "a link is bound to the node's ringX_addr in the nodelist"),
            implemented("knet_transport", OneOf("udp"), "the default"),
            ignored("knet_transport", Other, "links use UDP"),
        ],
    ),
    section(
        "nodelist.node",
        &[
            implemented("name nodeid quorum_votes", Any, "the node"),
            implemented(
                "ring0_addr ring1_addr ring2_addr ring3_addr ring4_addr ring5_addr ring6_addr ring7_addr",
                Any,
                "its address on each link",
            ),
        ],
    ),
    section(
        "quorum",
        &[
            implemented("provider expected_votes", Any, "vote counting"),
            implemented(
                "two_node wait_for_all last_man_standing last_man_standing_window auto_tie_breaker auto_tie_breaker_node \
             allow_downscale expected_votes_tracking",
                Any,
                "the options of votequorum",
            ),
        ],
    ),
    section("quorum.device", &[implemented("model votes timeout", Any, "the QDevice")]),
    section(
        "quorum.device.heuristics",
        &[implemented("mode", OneOf("off"), "the default"), ignored("mode", Other, "no heuristics are run")],
    ),
    section(
        "quorum.device.net",
        &[
            implemented("host port tls connect_timeout", Any, "the connection to the QNetd server"),
            implemented(
                "algorithm tie_breaker keep_active_partition_tie_breaker",
                Any,
                "which partition gets its votes",
            ),
        ],
    ),
    section("system", &[implemented("sched_rr", Any, "real-time scheduling of the ring")]),
    section(
        "logging",
        &[
            implemented("debug", OneOf("off"), "the default"),
            implemented("to_syslog", OneOf("yes"), "the default"),
            ignored("debug to_syslog", Other, LOGGING),
            ignored(
                "timestamp fileline function_name blackbox to_stderr to_logfile logfile logfile_priority syslog_facility \
             syslog_priority",
                Any,
                LOGGING,
            ),
        ],
    ),
];

const LOGGING: &str = "this section does not configure the daemons' logs";

/// The keys of a section, such as `totem.interface`.
#[must_use]
pub fn corosync_keys(section: &str) -> Option<&'static Schema> {
    COROSYNC.iter().find(|known| known.path == section).map(|known| &known.keys)
}

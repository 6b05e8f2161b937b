//! The ring's Prometheus metrics.
//!
//! The ring publishes a snapshot about once a second; a scrape reads the last one and never queries the ring.

use std::{borrow::Cow, sync::Arc};

use membership_core::knet::{AEAD_CIPHER, LATENCY_BOUNDS_US};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _, NoLabelSet},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
    registry::Unit,
};
use quorate_daemon::Metrics;
use tokio::sync::watch;

use crate::{
    handle::RingHandle,
    view::{LinkView, RingSnapshot},
};

/// Adds the ring's metrics to the daemon's registry.
pub(crate) fn register(metrics: &Metrics, ring: &RingHandle) {
    let snapshots = ring.published();
    metrics.register(|registry| registry.register_collector(Box::new(RingCollector { snapshots })));
}

#[derive(Debug)]
struct RingCollector {
    snapshots: watch::Receiver<Option<Arc<RingSnapshot>>>,
}

type Encoded = Result<(), std::fmt::Error>;

fn gauge(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    unit: Option<&Unit>,
    value: f64,
) -> Encoded {
    let gauge = ConstGauge::new(value);
    gauge.encode(encoder.encode_descriptor(name, help, unit, gauge.metric_type())?)
}

/// A family of counters with one label.
fn counters<'a>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    label: &str,
    values: impl Iterator<Item = (Cow<'a, str>, u64)>,
) -> Encoded {
    let kind = ConstCounter::new(0_u64).metric_type();
    let mut family = encoder.encode_descriptor(name, help, None, kind)?;
    for (value, count) in values {
        ConstCounter::new(count).encode(family.encode_family(&[(label, value.as_ref())])?)?;
    }
    Ok(())
}

impl Collector for RingCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Encoded {
        let Some(snapshot) = self.snapshots.borrow().clone() else { return Ok(()) };
        let encoder = &mut encoder;
        let view = &snapshot.view;
        let flag = |on: bool| if on { 1.0 } else { 0.0 };
        gauge(
            encoder,
            "membership_ring_up",
            "1 while this node has a ring; 0 means it is in no cluster or has left",
            None,
            flag(view.up),
        )?;
        gauge(
            encoder,
            "membership_ring_members",
            "Members of the current ring; fewer than configured means nodes are missing",
            None,
            view.members.len() as f64,
        )?;
        gauge(
            encoder,
            "membership_ring_synchronised",
            "1 once the last membership change is synchronized; a persistent 0 means that a member does not respond",
            None,
            flag(view.synchronised),
        )?;
        gauge(
            encoder,
            "membership_ring_sequence",
            "Sequence number of the ring ID; fast growth means the ring is unstable",
            None,
            view.ring.seq as f64,
        )?;
        let Some(up) = &snapshot.up else { return Ok(()) };
        gauge(
            encoder,
            "membership_ring_feature_level",
            "Lowest feature level of the members; 0 means that one of them runs corosync, or that they are not yet synchronized",
            None,
            up.feature_level.into(),
        )?;
        gauge(
            encoder,
            "membership_quarantined_nodes",
            "Running nodes that are kept out of the ring for delay or packet loss, this node included",
            None,
            up.quarantined.len() as f64,
        )?;
        gauge(
            encoder,
            "membership_detection_worst_case",
            "Maximum time to detect a member's failure and install the next ring; a high value means that a member does not use the fast timers",
            Some(&Unit::Seconds),
            up.detection_worst_case.as_secs_f64(),
        )?;
        gauge(
            encoder,
            "membership_token_timeout",
            "Token timeout, after which a new ring is formed",
            Some(&Unit::Seconds),
            up.token_timeout.as_secs_f64(),
        )?;
        gauge(
            encoder,
            "membership_token_rotation_max",
            "Longest time between two tokens of one ring; near the token timeout means a slow node or network",
            Some(&Unit::Seconds),
            up.token_rotation_max.as_secs_f64(),
        )?;
        gauge(
            encoder,
            "membership_visit_window",
            "Maximum packets that this node sends per token visit; above max_messages while an adaptive window is open",
            None,
            up.visit_max.into(),
        )?;
        gauge(
            encoder,
            "membership_backlog",
            "Messages queued on all members together; a persistently high value means that senders exceed the ring's throughput",
            None,
            up.backlog.into(),
        )?;
        counters(
            encoder,
            "membership_protocol_events",
            "Events of the Totem protocol by corosync's names; growing mcast_retx means packet loss",
            "event",
            up.counters.iter().map(|(name, &count)| (Cow::from(name), count)),
        )?;
        counters(
            encoder,
            "membership_packets_dropped",
            "Dropped packets, by reason; malformed ones indicate a non-member or a network fault",
            "reason",
            up.dropped.iter().map(|(name, &count)| (Cow::from(name), count)),
        )?;
        links(encoder, &up.links)
    }
}

/// A counter of a link: name, help, value.
type LinkCounter = (&'static str, &'static str, fn(&LinkView) -> u64);
/// A gauge of a link: name, help, unit, value where the transport has one.
type LinkGauge = (&'static str, &'static str, Option<&'static Unit>, fn(&LinkView) -> Option<f64>);

fn links(encoder: &mut DescriptorEncoder<'_>, links: &[LinkView]) -> Encoded {
    let counters: [LinkCounter; 5] = [
        ("membership_link_tx_packets", "Packets sent to a node", |link| link.counters.tx_packets),
        ("membership_link_rx_packets", "Packets received from a node", |link| link.counters.rx_packets),
        ("membership_link_tx_bytes", "Bytes sent to a node", |link| link.counters.tx_bytes),
        ("membership_link_rx_bytes", "Bytes received from a node", |link| link.counters.rx_bytes),
        (
            "membership_link_tx_errors",
            "Sends that the operating system rejected; growth means a full buffer or no route",
            |link| link.counters.tx_errors,
        ),
    ];
    for (name, help, pick) in counters {
        let mut family =
            encoder.encode_descriptor(name, help, None, ConstCounter::new(0_u64).metric_type())?;
        for link in links {
            ConstCounter::new(pick(link)).encode(family.encode_family(&labels(link))?)?;
        }
    }
    round_trips(encoder, links)?;
    let gauges: [LinkGauge; 9] = [
        (
            "membership_link_aead",
            "1 while data to a node uses AES-256-GCM with replay protection; 0 on a connected link means corosync, a release up to 0.2.0, or no cipher",
            None,
            |link| Some(f64::from(link.connected && link.cipher == Some(AEAD_CIPHER))),
        ),
        (
            "membership_link_connected",
            "1 while the link to a node is up; 0 for longer than a moment means a broken cable, switch or node",
            None,
            |link| Some(if link.connected { 1.0 } else { 0.0 }),
        ),
        (
            "membership_link_latency",
            "Recent average ping round-trip time (knet); above 2 ms is too slow for a healthy ring",
            Some(&Unit::Seconds),
            |link| link.pings.map(|pings| pings.latency.as_secs_f64()),
        ),
        (
            "membership_link_latency_max",
            "Maximum ping round-trip time (knet); near the token timeout means a stalling path or node",
            Some(&Unit::Seconds),
            |link| link.pings.map(|pings| pings.latency_max.as_secs_f64()),
        ),
        (
            "membership_link_jitter",
            "Jitter: mean difference between consecutive ping round-trip times (knet); far above the latency means a congested path",
            Some(&Unit::Seconds),
            |link| link.pings.map(|pings| pings.jitter.as_secs_f64()),
        ),
        ("membership_link_pings", "Pings sent to a node (knet)", None, |link| {
            link.pings.map(|pings| pings.sent as f64)
        }),
        (
            "membership_link_pongs",
            "Pongs received from a node (knet); growing more slowly than the pings means packet loss in either direction",
            None,
            |link| link.pings.map(|pings| pings.pongs as f64),
        ),
        (
            "membership_link_mtu",
            "Path MTU to a node, including the IP header (knet)",
            Some(&Unit::Bytes),
            |link| link.pings.map(|pings| pings.mtu.into()),
        ),
        (
            "membership_link_downs",
            "Times that the link to a node went down (knet); growth means an unstable network",
            None,
            |link| link.pings.map(|pings| pings.downs as f64),
        ),
    ];
    for (name, help, unit, pick) in gauges {
        let mut family =
            encoder.encode_descriptor(name, help, unit, ConstGauge::new(0.0_f64).metric_type())?;
        for (link, value) in links.iter().filter_map(|link| Some((link, pick(link)?))) {
            ConstGauge::new(value).encode(family.encode_family(&labels(link))?)?;
        }
    }
    Ok(())
}

/// A histogram, so that any quantile can be computed over any period.
fn round_trips(encoder: &mut DescriptorEncoder<'_>, links: &[LinkView]) -> Encoded {
    let mut family = encoder.encode_descriptor(
        "membership_link_round_trip",
        "Ping round-trip times (knet); a 99th percentile far above the median means a congested path",
        Some(&Unit::Seconds),
        MetricType::Histogram,
    )?;
    for (link, pings) in links.iter().filter_map(|link| Some((link, link.pings?))) {
        let bounds = LATENCY_BOUNDS_US.map(|bound| f64::from(bound) / 1e6).into_iter().chain([f64::INFINITY]);
        let buckets: Vec<(f64, u64)> = bounds.zip(pings.ranges).collect();
        let (sum, count) = (pings.total.as_secs_f64(), pings.ranges.iter().sum());
        let labels = labels(link);
        let mut metric = family.encode_family(&labels)?;
        metric.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
    }
    Ok(())
}

fn labels(link: &LinkView) -> [(&'static str, String); 2] {
    [("peer", link.node.to_string()), ("link", link.link.to_string())]
}

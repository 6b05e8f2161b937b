//! The last samples as Prometheus metrics. A guest has series only while it runs on this node.

use std::{fmt, sync::Arc};

use parking_lot::Mutex;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::{
        MetricType::{self, Counter, Gauge},
        counter::ConstCounter,
        gauge::ConstGauge,
    },
};
use quorate_proto::usage::v1::NodeUsage;

use crate::{GuestSample, Samples};

/// Name, type, help text and value of a metric.
type Metric<T> = (&'static str, MetricType, &'static str, fn(&T) -> f64);

#[rustfmt::skip]
const NODE: [Metric<NodeUsage>; 12] = [
    ("cpus", Gauge, "Logical CPUs of the host", |node| node.cpus.into()),
    ("cpu_ratio", Gauge, "Busy share of the host's CPUs in the last 10 s", |node| node.cpu),
    ("io_wait_ratio", Gauge, "Share of CPU time spent waiting for I/O in the last 10 s", |node| node.io_wait),
    ("load1", Gauge, "Load average over one minute", |node| node.load_averages.first().copied().unwrap_or(0.0)),
    ("memory_bytes", Gauge, "Total memory of the host", |node| node.memory_bytes as f64),
    ("memory_used_bytes", Gauge, "Memory that is not available to new programs", |node| node.memory_used_bytes as f64),
    ("swap_bytes", Gauge, "Total swap space", |node| node.swap_bytes as f64),
    ("swap_used_bytes", Gauge, "Used swap space", |node| node.swap_used_bytes as f64),
    ("root_bytes", Gauge, "Size of the root file system", |node| node.root_bytes as f64),
    ("root_used_bytes", Gauge, "Used space of the root file system; configd rejects writes when it is full",
        |node| node.root_used_bytes as f64),
    ("network_receive_bytes", Counter, "Bytes received by the host's NICs", |node| node.network_in_bytes as f64),
    ("network_transmit_bytes", Counter, "Bytes sent by the host's NICs", |node| node.network_out_bytes as f64),
];

#[rustfmt::skip]
const GUEST: [Metric<GuestSample>; 10] = [
    ("cpus", Gauge, "CPUs of the guest", |sample| sample.guest.cpus.into()),
    ("cpu_seconds", Counter, "CPU time of the guest, including QEMU's own", |sample| sample.cpu_seconds),
    ("memory_bytes", Gauge, "Configured memory of the guest", |sample| sample.guest.memory_bytes as f64),
    ("memory_used_bytes", Gauge, "Host memory that the guest uses", |sample| sample.usage.memory_used_bytes as f64),
    ("disk_bytes", Gauge, "Size of the first disk or root file system", |sample| sample.guest.disk_bytes as f64),
    ("disk_used_bytes", Gauge, "Used space of a container's root file system; 0 for a VM",
        |sample| sample.usage.disk_used_bytes as f64),
    ("disk_read_bytes", Counter, "Bytes read from the guest's disks", |sample| sample.usage.disk_read_bytes as f64),
    ("disk_written_bytes", Counter, "Bytes written to the guest's disks", |sample| sample.usage.disk_written_bytes as f64),
    ("network_receive_bytes", Counter, "Bytes received by the guest", |sample| sample.usage.network_in_bytes as f64),
    ("network_transmit_bytes", Counter, "Bytes sent by the guest", |sample| sample.usage.network_out_bytes as f64),
];

/// Encodes the samples on each scrape.
#[derive(Debug)]
pub(crate) struct Metrics(pub(crate) Arc<Mutex<Samples>>);

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let samples = self.0.lock();
        for (name, r#type, help, value) in NODE {
            let (name, value) = (format!("usage_node_{name}"), value(&samples.node.usage));
            let metric = encoder.encode_descriptor(&name, help, None, r#type)?;
            match r#type {
                Counter => ConstCounter::new(value).encode(metric)?,
                _ => ConstGauge::new(value).encode(metric)?,
            }
        }
        let labelled: Vec<_> = samples.guests.values().map(|sample| (labels(sample), sample)).collect();
        for (name, r#type, help, value) in GUEST {
            let name = format!("usage_guest_{name}");
            let mut family = encoder.encode_descriptor(&name, help, None, r#type)?;
            for (labels, sample) in &labelled {
                let metric = family.encode_family(labels)?;
                match r#type {
                    Counter => ConstCounter::new(value(sample)).encode(metric)?,
                    _ => ConstGauge::new(value(sample)).encode(metric)?,
                }
            }
        }
        Ok(())
    }
}

fn labels(GuestSample { guest, .. }: &GuestSample) -> [(&'static str, String); 3] {
    // A configuration that was edited by hand can have any name.
    let name = guest.name.replace(|c: char| !c.is_alphanumeric() && !" .-".contains(c), "_");
    [("vmid", guest.vmid.to_string()), ("type", guest.r#type.clone()), ("name", name)]
}

//! `/cluster/metrics/export`: the latest usage of nodes, guests and storages, as a flat list of samples.

use quorate_daemon::clock::now;
use quorate_proto::usage::v1::{GuestResource, NodeUsage, guest_resource, storage_resource};
use serde_json::{Value, json};

use crate::{Context, Error, Param, Result, Route, routes::resources::fetch};

/// The counters; all other metrics are gauges.
const COUNTERS: [&str; 4] = ["net_in", "net_out", "disk_read", "disk_write"];

pub(super) fn route() -> Route {
    Route::get("/cluster/metrics/export", "Export the usage of nodes, guests and storages.", export).params([
        Param::boolean("local-only").describe("Only this node."),
        Param::list("node-list").describe("Only these nodes."),
        Param::integer("start-time").min(0).describe("Only samples after this Unix time."),
    ])
}

async fn export(c: Context) -> Result<Value> {
    let mut only = c.list("node-list");
    if c.flag("local-only") {
        if !only.is_empty() {
            return Err(Error::param("node-list", "it cannot be combined with local-only"));
        }
        only.push(c.local_node().to_owned());
    }
    let listed = fetch(c.local(), &[], "").await?;
    if !only.iter().all(|name| listed.nodes.iter().any(|node| node.name == *name)) {
        return Err(Error::param("node-list", "expected names of the cluster's nodes"));
    }
    let (mut samples, time) = (Vec::new(), now());
    let is_recent = c.uint::<u64>("start-time")?.is_none_or(|start| start < time);
    let mut add = |node: &String, id: String, metrics: Value| {
        let metrics = metrics.as_object().filter(|_| is_recent && (only.is_empty() || only.contains(node)));
        for (metric, value) in metrics.into_iter().flatten().filter(|(_, value)| !value.is_null()) {
            let kind = if COUNTERS.contains(&metric.as_str()) { "derive" } else { "gauge" };
            samples
                .push(json!({ "id": id, "metric": metric, "timestamp": time, "type": kind, "value": value }));
        }
    };
    for node in &listed.nodes {
        add(&node.name, format!("node/{}", node.name), node.usage.as_ref().map(of_node).unwrap_or_default());
    }
    for guest in listed.guests.iter().filter(|guest| guest.state() != guest_resource::State::Unspecified) {
        add(&guest.node, format!("{}/{}", guest.r#type, guest.vmid), of_guest(guest));
    }
    for storage in listed.storages.iter().filter(|one| one.state() == storage_resource::State::Available) {
        let space = json!({ "disk_total": storage.total_bytes, "disk_used": storage.used_bytes });
        add(&storage.node, format!("storage/{}/{}", storage.node, storage.name), space);
    }
    Ok(Value::from_iter([("data", samples)]))
}

fn of_node(usage: &NodeUsage) -> Value {
    let load = |index: usize| usage.load_averages.get(index);
    json!({
        "cpu_avg1": load(0), "cpu_avg5": load(1), "cpu_avg15": load(2),
        "cpu_current": usage.cpu, "cpu_iowait": usage.io_wait, "cpu_max": usage.cpus,
        "disk_total": usage.root_bytes, "disk_used": usage.root_used_bytes,
        "mem_total": usage.memory_bytes, "mem_used": usage.memory_used_bytes,
        "net_in": usage.network_in_bytes, "net_out": usage.network_out_bytes,
        "swap_total": usage.swap_bytes, "swap_used": usage.swap_used_bytes,
        "uptime": usage.uptime_seconds,
    })
}

fn of_guest(guest: &GuestResource) -> Value {
    let usage = guest.usage.as_ref();
    json!({
        "cpu_current": usage.map(|it| it.cpu), "cpu_max": guest.cpus,
        "disk_read": usage.map(|it| it.disk_read_bytes), "disk_write": usage.map(|it| it.disk_written_bytes),
        "disk_total": guest.disk_bytes,
        "disk_used": usage.filter(|_| guest.r#type == "lxc").map(|it| it.disk_used_bytes),
        "mem_total": guest.memory_bytes, "mem_used": usage.map(|it| it.memory_used_bytes),
        "net_in": usage.map(|it| it.network_in_bytes), "net_out": usage.map(|it| it.network_out_bytes),
        "uptime": usage.map_or(0, |it| it.uptime_seconds),
    })
}

//! Generates the list of metrics in `docs/reference/metrics.md` from the page of a node with guests, HA and a replication job.

use std::{collections::BTreeMap, fs, path::Path};

use cluster_tests::{Lab, findings::sh, metrics::Page, wait};
use guest_tests::has_qemu;

const BEGIN: &str = "<!-- Generated: UPDATE_DOCS=1 cargo test -p guest-tests metrics_reference -->\n\n";
const HEADER: &str = "| metric | type | meaning |\n|---|---|---|\n";

/// The metrics that have samples only after a while.
const LATE: [&str; 6] = [
    "guest_replication_unprotected_timestamp_seconds{",
    "guest_storage_online{",
    "ha_failover_unplaced_guests{",
    "ha_unprotected_timestamp_seconds{",
    "quorate_health_findings_by_id{",
    "usage_guest_cpus{",
];

/// The gauges that need ZFS or a removed node: the name with its labels, the help text, and the source that registers it.
const ABSENT: [(&str, &str, &str); 2] = [
    (
        "gateway_removed_node_transmitting{removed}",
        "1 while a removed node still sends ring packets to this node; power it off",
        "services/gateway/src/metrics/removed_nodes.rs",
    ),
    (
        "guest_replication_last_sync_timestamp_seconds{id,mode}",
        "Time of the data in the replica of a scheduled job",
        "services/guest/replication/src/jobs/metrics.rs",
    ),
];

/// The labels of a sample in braces, without those that all metrics or all histograms have.
fn labels(sample: &str) -> String {
    let pairs = sample.split_once('{').map_or("", |(_, pairs)| pairs).split("\",");
    let names = pairs.filter_map(|pair| Some(pair.split_once('=')?.0));
    let names = Vec::from_iter(names.filter(|name| !["daemon", "le"].contains(name)));
    if names.is_empty() { String::new() } else { format!("{{{}}}", names.join(",")) }
}

fn table(page: &str) -> String {
    let mut rows = BTreeMap::from(ABSENT.map(|(name, help, _)| (name.to_owned(), ("gauge", help))));
    for family in page.split("# HELP ").skip(1) {
        let (name, help) = family.lines().next().and_then(|line| line.split_once(' ')).expect("a help text");
        let kind =
            family.lines().find_map(|line| line.strip_prefix("# TYPE ")?.rsplit(' ').next()).expect("a type");
        let sample = family.lines().skip(1).find(|line| !line.starts_with('#')).unwrap_or_default();
        let suffix = match kind {
            "counter" => "_total",
            "info" => "_info",
            _ => "",
        };
        rows.insert(format!("{name}{suffix}{}", labels(sample)), (kind, help.trim_end_matches('.')));
    }
    let rows = rows.iter().map(|(name, (kind, help))| format!("| `{name}` | {kind} | {help}. |\n"));
    [HEADER.to_owned()].into_iter().chain(rows).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_manual_lists_the_metrics_of_a_node() {
    if !has_qemu() {
        return;
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    for (name, help, source) in ABSENT {
        assert!(fs::read_to_string(root.join(source)).unwrap().contains(help), "{name} has changed");
    }
    let lab = Lab::cluster(3).await;
    // The job of a stopped linked clone has no current replica.
    let guests =
        "for vmid in 100 101; do qm create $vmid --memory 16 --vga none --kvm 0 --virtio0 local:0.004; done
                  ha-manager add 100 --replica none
                  qm template 101; qm clone 101 102; pvesr create-local-job 102-0 hp2 --mode sync";
    sh(lab.node(1), guests).await;
    let page = wait::until("all metrics have samples", async || {
        let page = Page::text_of(lab.node(1)).await?;
        match LATE.iter().find(|name| !page.contains(&format!("\n{name}"))) {
            Some(name) => Err(format!("{name} is missing")),
            None => Ok(page),
        }
    })
    .await;

    let path = root.join("docs/reference/metrics.md");
    let stored = fs::read_to_string(&path).unwrap();
    let (before, rest) = stored.split_once(BEGIN).unwrap();
    let (_, after) = rest.split_once("\n\n").unwrap();
    let current = format!("{before}{BEGIN}{}\n{after}", table(&page));
    if std::env::var_os("UPDATE_DOCS").is_some() {
        return fs::write(path, current).unwrap();
    }
    let differing = current.lines().zip(stored.lines()).find(|(new, old)| new != old);
    assert!(
        current == stored,
        "the list of metrics is outdated; regenerate it with UPDATE_DOCS=1: {differing:?}"
    );
}

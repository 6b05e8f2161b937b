//! `pvecm doctor`: what is wrong with the cluster, and what to do about it.

mod bundle;
pub(super) mod proxmox;
mod summary;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use quorate_proto::gateway::v1::{ExamineClusterRequest, ExamineClusterResponse, Finding, NodeFacts};
use quorate_types::Reason;
use serde::Serialize;
use tonic::Status;

use super::{health::Found, view::is_clusterd_down};
use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, printable, tabulate},
    time::{milliseconds, rfc3339},
};

/// How long all nodes together may take: each has ten seconds, and five to be reached.
const TIMEOUT: Duration = Duration::from_secs(20);
/// This many nodes with the same finding share one line.
const MERGED_MIN: usize = 3;

/// Check the health of all nodes: daemons, clocks, links, disks, storages, certificates, guests, backups and settings.
///
/// Read-only and safe to run at any time, even without quorum. Each finding has a stable code, a cause and a remedy. The exit
/// status is 0 without findings and 2 otherwise. Warnings, notes and findings muted with 'pvecm health' do not affect it.
///
/// With PATH, check instead which guests of a Proxmox VE cluster will run here, and which key or storage stops the others. That
/// needs no cluster and no daemon. The exit status is 0 if all will run and 2 otherwise.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm doctor
  pvecm doctor -o json
  pvecm doctor /root/config.db            the guests of a Proxmox VE cluster
  pvecm doctor --conf /etc/pve/corosync.conf.new   validate this file on all nodes
  pvecm doctor --bundle /tmp/lab.tar      support bundle: findings, configuration, logs")]
pub(crate) struct Args {
    /// /etc/pve of a Proxmox VE node, a copy of it, or its /var/lib/pve-cluster/config.db
    #[arg(value_name = "PATH", conflicts_with_all = ["all", "conf", "bundle"])]
    pub(super) proxmox: Option<PathBuf>,
    /// List every node and finding; by default, more than 8 nodes or 50 findings are summarized on one screen
    #[arg(long)]
    all: bool,
    /// Validate this corosync.conf on all nodes instead of the active one, without applying it
    #[arg(long, value_name = "FILE")]
    conf: Option<PathBuf>,
    /// Write this node's findings, status, configuration and logs to a tar archive, without keys or tokens
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
}

/// The document of `pvecm doctor -o json`.
#[derive(Debug, Serialize)]
struct Document {
    /// The nodes that responded, by name.
    nodes: Vec<Node>,
    findings: Vec<Found>,
    warnings: Vec<Found>,
    notes: Vec<Found>,
    muted: Vec<Found>,
}

/// A node that responded.
#[derive(Debug, Serialize)]
struct Node {
    name: String,
    version: String,
    address: String,
    quorate: bool,
    tree_version: u64,
    tree_checksum: String,
    free_bytes: Option<u64>,
    /// Time until a block of 4 KiB is on the disk.
    sync_ms: Option<u64>,
    certificate_ends: Option<String>,
    authority_ends: Option<String>,
}

impl From<NodeFacts> for Node {
    fn from(facts: NodeFacts) -> Self {
        Self {
            quorate: facts.quorate,
            tree_version: facts.tree_version,
            free_bytes: facts.free_bytes,
            sync_ms: milliseconds(facts.sync_time.as_ref()),
            certificate_ends: rfc3339(facts.certificate_ends.as_ref()),
            authority_ends: rfc3339(facts.authority_ends.as_ref()),
            name: facts.name,
            version: facts.version,
            address: facts.address,
            tree_checksum: facts.tree_checksum,
        }
    }
}

impl From<ExamineClusterResponse> for Document {
    fn from(response: ExamineClusterResponse) -> Self {
        let nodes = response.nodes.into_iter().map(Node::from).collect();
        let found = |list: Vec<Finding>| list.into_iter().map(Found::from).collect();
        Self {
            nodes,
            findings: found(response.findings),
            warnings: found(response.warnings),
            notes: found(response.notes),
            muted: found(response.muted),
        }
    }
}

pub(super) async fn run(args: &Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let read = |path: &PathBuf| std::fs::read(path).map_err(Error::unreadable(path));
    let content = args.conf.as_ref().map(read).transpose()?.unwrap_or_default();
    let corosync_conf = String::from_utf8_lossy(&content).into_owned();
    let request = client.slow_request(ExamineClusterRequest { corosync_conf }, TIMEOUT);
    let document = Document::from(match client.diagnostics().examine_cluster(request).await {
        Ok(response) => response.into_inner(),
        Err(status) => clusterd_down(&status).ok_or_else(|| Error::from(status))?,
    });
    if let Some(file) = &args.bundle {
        bundle::write(file, client, &document).await?;
    }
    out.answer(&document, || {
        summary::text(&document).filter(|_| !args.all).unwrap_or_else(|| text(&document))
    })?;
    Exit::Unfit.unless(document.findings.is_empty())
}

/// The report for a node whose clusterd, which runs the examination, does not respond. `--bundle` then still collects the logs.
fn clusterd_down(status: &Status) -> Option<ExamineClusterResponse> {
    let finding = Finding {
        id: Reason::DaemonNotServing.into(),
        node: String::new(),
        reason: format!("no node was examined: {}", status.message()),
        way_out: "restart clusterd, or run 'pvecm doctor' on another node".to_owned(),
        object: "daemon:clusterd".to_owned(),
        ..Finding::default()
    };
    is_clusterd_down(status)
        .then(|| ExamineClusterResponse { findings: vec![finding], ..ExamineClusterResponse::default() })
}

fn text(document: &Document) -> String {
    let header = ["NODE", "VERSION", "ADDRESS", "QUORATE", "STORE", "DISK SYNC", "CERTIFICATE EXPIRES"];
    let row = |node: &Node| {
        let sync = node.sync_ms.map_or_else(|| "-".to_owned(), |time| format!("{time} ms"));
        let ends = node.certificate_ends.as_deref().and_then(|time| time.split('T').next()).unwrap_or("-");
        let quorate = if node.quorate { "yes" } else { "no" };
        let cells =
            [&node.name, &node.version, &node.address, quorate, &node.tree_version.to_string(), &sync, ends];
        cells.map(|cell| printable(cell).into_owned()).to_vec()
    };
    tabulate(&header, document.nodes.iter().map(row)) + &details(document) + &totals(document)
}

fn details(document: &Document) -> String {
    let mut text = String::new();
    for (kind, list) in
        [("muted", &document.muted), ("note", &document.notes), ("warning", &document.warnings)]
    {
        if !list.is_empty() {
            text.push('\n');
        }
        for group in groups(list) {
            for (nodes, reason) in lines(&group) {
                let nodes = if reason.contains(&nodes) { String::new() } else { format!(" (on {nodes})") };
                text += &format!("{kind}[{}]: {}{}\n", group[0].id, printable(reason), printable(&nodes));
            }
            if kind != "muted" && !group[0].reason.contains(&group[0].way_out) {
                text += &format!("  {}\n", printable(&group[0].way_out));
            }
        }
    }
    for group in groups(&document.findings) {
        text.push('\n');
        for (nodes, reason) in lines(&group) {
            let subject = format!("{} {nodes}", group[0].id);
            text += &format!("{}: {}\n", printable(subject.trim_end()), printable(reason));
        }
        text += &format!("  {}\n", printable(&group[0].way_out));
    }
    text
}

fn totals(document: &Document) -> String {
    let counted = |count: usize, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
    match (document.findings.len(), document.warnings.len()) {
        (0, 0) if !document.muted.is_empty() => {
            format!("\n{}\n", counted(document.muted.len(), "muted finding"))
        }
        (0, 0) => "\nno problems found\n".to_owned(),
        (findings, 0) => format!("\n{}\n", counted(findings, "finding")),
        (findings, warnings) => {
            format!("\n{}, {}\n", counted(findings, "finding"), counted(warnings, "warning"))
        }
    }
}

/// The findings that share an ID and a remedy.
fn groups(list: &[Found]) -> Vec<Vec<&Found>> {
    group_by(list, |found| (&found.id, &found.way_out))
}

/// The nodes and the reason of each line of a group.
fn lines<'a>(group: &[&'a Found]) -> Vec<(String, &'a str)> {
    let mut lines = Vec::new();
    for same in group_by(group.iter().copied(), |found| &found.reason) {
        let nodes: Vec<&str> = same.iter().map(|found| found.node.as_deref().unwrap_or_default()).collect();
        let per_line = if nodes.len() >= MERGED_MIN && !nodes.contains(&"") { nodes.len() } else { 1 };
        let reason: &'a str = &same[0].reason;
        lines.extend(nodes.chunks(per_line).map(|nodes| (nodes.join(", "), reason)));
    }
    lines
}

/// Keeps the order in which the keys first occur.
fn group_by<'a, K: Ord>(
    list: impl IntoIterator<Item = &'a Found>,
    key: impl Fn(&'a Found) -> K,
) -> Vec<Vec<&'a Found>> {
    let (mut positions, mut groups) = (BTreeMap::new(), Vec::new());
    for found in list {
        let position = *positions.entry(key(found)).or_insert(groups.len());
        groups.resize_with(positions.len(), Vec::new);
        groups[position].push(found);
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    fn document(findings: Vec<Finding>) -> Document {
        let facts =
            NodeFacts { name: "hp1".into(), version: "1.0".into(), quorate: true, ..NodeFacts::default() };
        Document::from(ExamineClusterResponse { nodes: vec![facts], findings, ..Default::default() })
    }

    #[test]
    fn a_finding_is_printed_with_its_node_reason_and_remedy() {
        let finding = Finding {
            id: "DISK_FULL".into(),
            node: "hp1".into(),
            reason: "3 MiB are free".into(),
            way_out: "make room".into(),
            ..Finding::default()
        };
        let text = text(&document(vec![finding]));
        assert!(text.contains("\nDISK_FULL hp1: 3 MiB are free\n  make room\n\n1 finding\n"), "{text}");
    }

    #[test]
    fn a_warning_is_one_line_and_is_counted_apart() {
        let mut document = document(Vec::new());
        let warning = Finding { id: "SETTING_IGNORED".into(), reason: "a: b".into(), ..Finding::default() };
        document.warnings.push(warning.into());
        assert!(text(&document).ends_with("\n\nwarning[SETTING_IGNORED]: a: b\n\n0 findings, 1 warning\n"));
    }

    #[test]
    fn json_has_the_documented_fields() {
        let about_all = Finding { id: "VERSION_DIFFERS".into(), ..Finding::default() };
        let json = serde_json::to_value(document(vec![about_all])).unwrap();
        assert_eq!(json["findings"][0]["node"], serde_json::Value::Null);
        assert_eq!(json["nodes"][0]["name"], "hp1");
        assert!(text(&document(Vec::new())).ends_with("\nno problems found\n"));
    }

    #[test]
    fn findings_with_one_cause_share_a_line_and_a_remedy() {
        let findings =
            [("a", "nas"), ("a", "usb"), ("b", "nas"), ("c", "nas")].map(|(node, reason)| Finding {
                id: "STORAGE_OFFLINE".into(),
                node: node.into(),
                reason: reason.into(),
                way_out: "mount it".into(),
                ..Finding::default()
            });
        let text = text(&document(findings.to_vec()));
        let expected = "\n\nSTORAGE_OFFLINE a, b, c: nas\nSTORAGE_OFFLINE a: usb\n  mount it\n\n4 findings\n";
        assert!(text.ends_with(expected), "{text}");
    }
}

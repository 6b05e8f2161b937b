//! `pvesm status`.

use quorate_proto::guest::v1::{
    GetStorageStatusRequest, NodeStorages, storage_config_service_client::StorageConfigServiceClient,
};
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    output::{Output, printable, warn},
};

/// Show whether each storage is online, and its capacity.
///
/// The cause of an inactive storage, and a node that does not report, are warnings on standard error.
#[derive(Debug, clap::Args)]
pub(super) struct StatusArgs {
    /// Show the storages of all nodes
    #[arg(long)]
    all: bool,
    /// Show only this storage
    #[arg(long)]
    storage: Option<String>,
    /// Show only the storages that allow one of these content types. If none has rootdir, images stands for it
    #[arg(long, value_parser = super::content::TYPES, value_delimiter = ',')]
    content: Vec<String>,
    /// Show only the storages that are shared with NODE
    #[arg(long, value_name = "NODE")]
    target: Option<String>,
    /// Omit the storages that are disabled or not meant for the node
    #[arg(long)]
    enabled: bool,
}

/// The result, as `-o json` prints it.
#[derive(Debug, Default, Serialize)]
struct Report {
    storages: Vec<Row>,
    unreachable_nodes: Vec<Unreachable>,
}

#[derive(Debug, Serialize)]
struct Row {
    node: String,
    name: String,
    r#type: String,
    status: &'static str,
    content: Vec<String>,
    shared: bool,
    total_bytes: u64,
    used_bytes: u64,
    free_bytes: u64,
    problem: String,
}

#[derive(Debug, Serialize)]
struct Unreachable {
    node: String,
    problem: String,
}

async fn query(all_nodes: bool, client: &Client) -> Result<Report, Error> {
    let request = client.request(GetStorageStatusRequest { all_nodes });
    let mut service =
        StorageConfigServiceClient::new(client.channel()).max_decoding_message_size(super::RESPONSE_MAX);
    Ok(Report::of(service.get_storage_status(request).await?.into_inner().nodes))
}

pub(super) async fn status(args: &StatusArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut report = query(args.all, client).await?;
    // Containers can also use a storage for `images`, such as the built-in one, and scripts look for theirs by `rootdir`.
    let (mut wanted, rootdir) = (args.content.clone(), "rootdir".to_owned());
    if wanted.contains(&rootdir) && !report.storages.iter().any(|row| row.content.contains(&rootdir)) {
        wanted.push("images".to_owned());
    }
    if let Some(name) = &args.storage {
        report.storages.retain(|row| row.name == *name);
        if report.storages.is_empty() {
            return Err(Error::invalid(format!(
                "storage: '{}' does not exist in storage.cfg",
                printable(name)
            )));
        }
    }
    if let Some(target) = &args.target {
        let mut there = query(true, client).await?.storages;
        there.retain(|row| row.node == *target);
        if there.is_empty() {
            let problem =
                format!("target: node '{}' is unknown or offline; see 'pvecm nodes'", printable(target));
            return Err(Error::invalid(problem));
        }
        there.retain(|row| row.shared && row.status != "disabled");
        report.storages.retain(|row| row.node == *target || there.iter().any(|other| other.name == row.name));
    }
    report.storages.retain(|row| {
        (wanted.is_empty() || wanted.iter().any(|content| row.content.contains(content)))
            && !(args.enabled && row.status == "disabled")
    });
    if !out.is_json() {
        for row in report.storages.iter().filter(|row| row.status == "inactive") {
            warn(format!("storage '{}' on {}: {}", row.name, row.node, printable(&row.problem)));
        }
        for Unreachable { node, problem } in &report.unreachable_nodes {
            warn(format!("node {node} is not shown: {problem}"));
        }
    }
    out.answer(&report, || table(&report.storages, args.all))
}

impl Report {
    fn of(nodes: Vec<NodeStorages>) -> Self {
        let mut report = Self::default();
        for NodeStorages { node, storages, disabled, problem } in nodes {
            report.storages.extend(storages.into_iter().map(|storage| Row {
                node: node.clone(),
                status: match storage.active {
                    true => "active",
                    false if disabled.contains(&storage.name) => "disabled",
                    false => "inactive",
                },
                name: storage.name,
                r#type: storage.r#type,
                content: storage.content,
                shared: storage.shared,
                total_bytes: storage.total_bytes,
                used_bytes: storage.total_bytes.saturating_sub(storage.free_bytes),
                free_bytes: storage.free_bytes,
                problem: storage.problem,
            }));
            if !problem.is_empty() {
                report.unreachable_nodes.push(Unreachable { node, problem });
            }
        }
        report
    }
}

/// The columns of Proxmox VE, which scripts parse; `with_nodes` adds one in front.
fn table(rows: &[Row], with_nodes: bool) -> String {
    let width = |cell: fn(&Row) -> usize| rows.iter().map(cell).max().unwrap_or(0).max(3) + 1;
    let (nodes, names) = (width(|row| row.node.len()), width(|row| row.name.len()));
    let line = |[node, name, kind, status, total, used, free, percent]: [&str; 8]| {
        let node = if with_nodes { format!("{node:<nodes$} ") } else { String::new() };
        format!(
            "{node}{name:<names$} {kind:>10} {status:>10} {total:>15} {used:>15} {free:>15} {percent:>8}\n"
        )
    };
    let mut text = crate::output::header(line([
        "Node",
        "Name",
        "Type",
        "Status",
        "Total (KiB)",
        "Used (KiB)",
        "Available (KiB)",
        "%",
    ]))
    .unwrap_or_default();
    for row in rows {
        let [total, used, free] =
            [row.total_bytes, row.used_bytes, row.free_bytes].map(|bytes| (bytes >> 10).to_string());
        let percent = match row.status {
            "disabled" => "N/A".to_owned(),
            _ => format!("{:.2}%", row.used_bytes as f64 * 100.0 / row.total_bytes.max(1) as f64),
        };
        text += &line([
            &row.node,
            &row.name,
            &printable(&row.r#type),
            row.status,
            &total,
            &used,
            &free,
            &percent,
        ]);
    }
    text
}

#[cfg(test)]
mod tests {
    use quorate_proto::guest::v1::Storage;

    use super::*;

    #[test]
    fn the_table_has_the_columns_of_proxmox_ve() {
        let storage = |name: &str| Storage { name: name.into(), r#type: "dir".into(), ..Storage::default() };
        let local = Storage { active: true, total_bytes: 8 << 10, free_bytes: 7 << 10, ..storage("local") };
        let storages = vec![local, storage("nas"), storage("usb")];
        let report = Report::of(vec![NodeStorages {
            node: "hp1".into(),
            storages,
            disabled: vec!["usb".into()],
            problem: String::new(),
        }]);
        assert_eq!(
            table(&report.storages, false),
            "Name         Type     Status     Total (KiB)      Used (KiB) Available (KiB)        %\n\
             local         dir     active               8               1               7   12.50%\n\
             nas           dir   inactive               0               0               0    0.00%\n\
             usb           dir   disabled               0               0               0      N/A\n"
        );
        assert!(table(&report.storages, true).contains("\nhp1  local  "));
    }
}

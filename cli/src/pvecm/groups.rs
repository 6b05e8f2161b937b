//! `pvecm groups`: the process groups of the ring, which `corosync-cpgtool` shows on a node of corosync.

use std::collections::BTreeMap;

use quorate_proto::membership::v1::{GroupProcess, ListGroupsRequest, ProcessGroup};
use serde::Serialize;

use super::view;
use crate::{
    client::Client,
    error::Error,
    output::{Output, tabulate},
};

/// List the process groups of the ring and their members.
///
/// Includes processes on nodes that run corosync. Works without quorum.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm groups
  pvecm groups -o json")]
pub(crate) struct Args {}

/// A group, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Group {
    /// With escapes, such as `\x00`: a name may have any bytes.
    name: String,
    processes: Vec<Process>,
}

#[derive(Debug, Serialize)]
struct Process {
    node_id: u32,
    /// `null` if the node is not configured.
    node: Option<String>,
    pid: u32,
}

impl Group {
    fn new(group: &ProcessGroup, names: &BTreeMap<u32, String>) -> Self {
        let process = |process: &GroupProcess| Process {
            node_id: process.node_id,
            node: names.get(&process.node_id).cloned(),
            pid: process.pid,
        };
        Self {
            name: group.name.escape_ascii().to_string(),
            processes: group.processes.iter().map(process).collect(),
        }
    }
}

pub(super) async fn run(_: &Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let names = view::node_names(client).await?;
    let request = client.request(ListGroupsRequest {});
    let answer = client.membership().list_groups(request).await?.into_inner();
    let groups: Vec<Group> = answer.groups.iter().map(|group| Group::new(group, &names)).collect();
    out.answer(&groups, || text(&groups))
}

fn text(groups: &[Group]) -> String {
    let mut rows = Vec::new();
    for group in groups {
        for process in &group.processes {
            let node = process.node.as_deref().unwrap_or("-").to_owned();
            rows.push(vec![group.name.clone(), process.node_id.to_string(), node, process.pid.to_string()]);
        }
    }
    tabulate(&["GROUP", "NODEID", "NODE", "PID"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_process_has_a_line_and_a_name_may_have_any_bytes() {
        let processes = vec![GroupProcess { node_id: 1, pid: 70 }, GroupProcess { node_id: 9, pid: 8 }];
        let group = ProcessGroup { name: b"a\xff\0".to_vec().into(), processes };
        let text = text(&[Group::new(&group, &BTreeMap::from([(1, "hp1".to_owned())]))]);
        assert_eq!(
            text.lines().collect::<Vec<_>>(),
            ["GROUP      NODEID  NODE  PID", r"a\xff\x00  1       hp1   70", r"a\xff\x00  9       -     8",]
        );
    }
}

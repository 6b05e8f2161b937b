//! What can be seen of a guest from outside, on all nodes.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use playground::Node;
use quorate_daemon::client::deadline;
use quorate_proto::{
    config::v1::{
        GetRequest, ListGuestsRequest, config_service_client::ConfigServiceClient,
        status_service_client::StatusServiceClient,
    },
    guest::v1::{MonitorRequest, guest_service_client::GuestServiceClient, monitor_request::Command},
};
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use super::{
    guest::{Console, Printed, examine},
    lab::Lab,
    plan::Guest,
};

/// How long a daemon may take to answer.
const ANSWER: Duration = Duration::from_secs(10);
/// Ports on which guests arrive.
const PORTS: std::ops::RangeInclusive<u16> = 60_000..=60_050;

/// A guest, seen from outside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// Which.
    pub guest: Guest,
    /// The node under which its configuration lies; empty: under none.
    pub node: String,
    /// It is locked, or in a migration.
    pub locked: bool,
    /// The tree has a record of a migration.
    pub record: bool,
    /// Who has its lease; empty: nobody.
    pub lease: String,
    /// The nodes on which it has a process.
    pub processes: Vec<String>,
    /// What else was left: volumes, journals, ports, sockets, jobs.
    pub left: Vec<String>,
    /// Disks of its configuration that are not there.
    pub missing: Vec<String>,
    /// What it has printed since the migration began.
    pub printed: Printed,
    /// Lines that it has printed since everything was mended.
    pub lines_since: u32,
    /// What is wrong with its disks.
    pub disk: Option<String>,
}

/// Looks at a guest with the eyes of these nodes, which have power. Its disks are left out: see [`look_at_disks`].
///
/// # Errors
/// While the cluster cannot be asked.
pub async fn look(lab: &Lab, nodes: &[&Node], guest: Guest, console: &Console) -> Result<Seen, Status> {
    let vmid = guest.vmid();
    let asked = nodes.first().copied().ok_or_else(|| Status::unavailable("no node has power"))?;
    let list = deadline(ListGuestsRequest::default(), ANSWER);
    // A linearizable read first: the replica has then all that was written before.
    let record = read(asked, &format!("migrations/{vmid}.json")).await?.is_some();
    let guests = StatusServiceClient::new(asked.gateway()).list_guests(list).await?.into_inner().guests;
    let node = guests.into_iter().find(|one| one.vmid == vmid).map(|one| one.node).unwrap_or_default();
    let config = read(asked, &format!("nodes/{node}/qemu-server/{vmid}.conf")).await?.unwrap_or_default();
    let lease = read(asked, &format!("priv/lease/{vmid}")).await?.unwrap_or_default();
    let lease = lease.lines().find_map(|line| line.strip_prefix("node: ")).unwrap_or_default().to_owned();
    let disks: BTreeSet<PathBuf> = match lab.nodes().iter().find(|one| one.name() == node) {
        Some(owner) => lab.disks(owner, &config).into_iter().collect(),
        None => BTreeSet::new(),
    };
    let mut left =
        volumes(lab, nodes, vmid).into_iter().filter(|path| !disks.contains(path)).map(text).collect();
    let mut processes = Vec::new();
    for node in nodes {
        remains(node, vmid, &mut left);
        if has_process(node, vmid) {
            processes.push(node.name().to_owned());
        }
    }
    if let Some(runs) = nodes.iter().find(|one| one.name() == node && processes.contains(&node)) {
        left.extend(jobs(runs, vmid).await?);
    }
    Ok(Seen {
        guest,
        locked: config.lines().any(|line| line.starts_with("lock:") || line.starts_with("migrationid:")),
        record,
        lease,
        processes,
        left,
        missing: disks.into_iter().filter(|path| !path.exists()).map(text).collect(),
        printed: console.printed.clone(),
        lines_since: 0,
        disk: None,
        node,
    })
}

fn text(path: PathBuf) -> String {
    path.display().to_string()
}

/// A file of the tree, the newest.
async fn read(node: &Node, path: &str) -> Result<Option<String>, Status> {
    let get = deadline(GetRequest { path: path.to_owned(), linearizable: true }, ANSWER);
    match ConfigServiceClient::new(node.gateway()).get(get).await {
        Ok(answer) => Ok(Some(String::from_utf8_lossy(&answer.into_inner().content).into_owned())),
        Err(status) if status.code() == Code::NotFound => Ok(None),
        Err(status) => Err(status),
    }
}

/// What is wrong with a guest's disks.
///
/// # Errors
/// While its configuration cannot be read.
pub async fn look_at_disks(lab: &Lab, seen: &Seen, console: &Console) -> Result<Option<String>, Status> {
    let Some(owner) = lab.nodes().iter().find(|node| node.name() == seen.node) else { return Ok(None) };
    let path = format!("nodes/{}/qemu-server/{}.conf", seen.node, seen.guest.vmid());
    let config = read(owner, &path).await?.unwrap_or_default();
    let mut acknowledged = console.acknowledged;
    for disk in lab.disks(owner, &config) {
        let wrong = examine(&disk, seen.guest, acknowledged);
        if let Some(wrong) = wrong.unwrap_or_else(|error| Some(format!("{}: {error}", disk.display()))) {
            return Ok(Some(wrong));
        }
        // The journal is on the first one.
        acknowledged = 0;
    }
    Ok(None)
}

/// All volumes of a guest, on storages of these nodes.
fn volumes(lab: &Lab, nodes: &[&Node], vmid: u32) -> Vec<PathBuf> {
    let own = nodes.iter().map(|node| node.root().as_path().join("var/lib/vz"));
    let directories = own.chain([lab.shared()]).map(|storage| storage.join(format!("images/{vmid}")));
    let is_mark = |path: &PathBuf| path.ends_with(format!(".takeover-{vmid}"));
    directories.flat_map(|directory| files(&directory)).filter(|path| !is_mark(path)).collect()
}

fn files(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// What a migration may have left on a node.
fn remains(node: &Node, vmid: u32, left: &mut Vec<String>) {
    let journal = files(&node.root().state_dir("migrationd").join("incoming"));
    let sockets = files(&node.root().run_dir().join(format!("guests/{vmid}")));
    let is_socket =
        |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("mig-"));
    left.extend(journal.into_iter().chain(sockets.into_iter().filter(is_socket)).map(text));
    let ports = node.pid("migrationd").map(listening).unwrap_or_default();
    left.extend(ports.into_iter().map(|port| format!("port {port} of {}", node.name())));
}

/// Ports of migrations on which somebody listens in the network of a process. Source: proc_net_tcp, state 0A is LISTEN.
fn listening(pid: i32) -> Vec<u16> {
    let table = fs::read_to_string(format!("/proc/{pid}/net/tcp")).unwrap_or_default();
    let port = |line: &str| {
        let mut words = line.split_whitespace().skip(1);
        let (_, port) = words.next()?.split_once(':')?;
        (words.nth(1)? == "0A").then(|| u16::from_str_radix(port, 16).ok()).flatten()
    };
    table.lines().filter_map(port).filter(|port| PORTS.contains(port)).collect()
}

fn has_process(node: &Node, vmid: u32) -> bool {
    let directory = node.root().run_dir().join(format!("guests/{vmid}"));
    let names = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = names.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.into_iter().any(|pid: i32| is_guest(pid, &directory))
}

/// Whether a process is a QEMU whose sockets lie in this directory. One that has ended has no command line any more.
#[must_use]
pub fn is_guest(pid: i32, directory: &Path) -> bool {
    let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let mut words = command.split(|byte| *byte == 0);
    let is_qemu =
        words.next().is_some_and(|program| String::from_utf8_lossy(program).contains("qemu-system"));
    let socket = format!("unix:{}/", directory.display());
    is_qemu && words.any(|word| word.starts_with(socket.as_bytes()))
}

/// What a migration may have left in a QEMU that runs.
async fn jobs(node: &Node, vmid: u32) -> Result<Vec<String>, Status> {
    let mut left = Vec::new();
    for (question, key) in
        [("query-jobs", "id"), ("query-block-exports", "id"), ("query-named-block-nodes", "node-name")]
    {
        let command = Some(Command::Qmp(format!("{{\"execute\": \"{question}\"}}")));
        let asked = deadline(MonitorRequest { vmid, command }, ANSWER);
        let said = GuestServiceClient::new(node.gateway()).monitor(asked).await?.into_inner().output;
        let said: serde_json::Value = serde_json::from_str(&said).unwrap_or_default();
        let names = said.as_array().into_iter().flatten().filter_map(|one| one[key].as_str());
        // Nodes of the guest's own disks stay.
        let names = names.filter(|name| question != "query-named-block-nodes" || name.starts_with("mig"));
        left.extend(names.map(|name| format!("{question}: {name}")));
    }
    Ok(left)
}

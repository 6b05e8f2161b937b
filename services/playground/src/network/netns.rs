//! A network namespace per node, and one more with the switches that they are plugged into.
//!
//! A node has an interface for each network: `eth0`, `eth1`, `eth2`. Each network has one bridge per group of a partition; all
//! ports are on the first one while there is none. So a partition cuts everything, not only the ring, and needs no packet
//! filter.
//!
//! What runs in a node's namespace finds the names of all nodes in its `/etc/hosts`, with their addresses in the first network:
//! `ip netns exec` puts files below `/etc/netns` there.

use std::{
    fmt::Write as _,
    fs, io,
    path::{Path, PathBuf},
    process::Command,
};

use super::{is_root, run};
use crate::{
    Error,
    plan::{NETWORKS, NodePlan, Plan},
};

/// Where ip comes from.
const HINT: &str = "network namespaces require iproute2 (Debian: apt install iproute2)";

/// Runs a program with the control groups of the machine, which `ip netns exec` covers with a new `/sys`. Containers need
/// them; where they cannot be mounted, only those are missing.
const WITH_CGROUPS: &str = r#"
while read -r _ at type options _; do
    case "$type $at" in
        "tmpfs /sys/fs/cgroup") mount -t tmpfs cgroup "$at" ;;
        "cgroup /"* | "cgroup2 /"*) mkdir -p "$at" && mount -t "$type" -o "$options" "$type" "$at" ;;
    esac
done </proc/1/mounts 2>/dev/null
exec "$@""#;

fn switch(plan: &Plan) -> String {
    format!("quorate-{:08x}-switch", plan.id)
}

fn namespace(plan: &Plan, node: &NodePlan) -> String {
    format!("quorate-{:08x}-{}", plan.id, node.name)
}

/// A node's name cannot contain the dot.
fn client(plan: &Plan) -> String {
    format!("quorate-{:08x}.client", plan.id)
}

pub(crate) fn namespace_file(plan: &Plan, node: &NodePlan) -> PathBuf {
    Path::new("/run/netns").join(namespace(plan, node))
}

pub(crate) fn add_client(plan: &Plan, address: &str) -> Result<(), Error> {
    let (client, switch) = (client(plan), switch(plan));
    ip(&format!("netns add {client}"))?;
    let lines = format!(
        "link add eth0 type veth peer name client netns {switch}\naddr add {address} dev eth0\nlink set eth0 up\n"
    );
    ip_batch(&client, &lines)?;
    ip(&format!("-n {switch} link set client master {} up", bridge(0, 0)))
}

pub(crate) fn add_nic(plan: &Plan, node: &NodePlan) -> Result<(), Error> {
    let (switch, port) = (switch(plan), format!("{}x", port(plan, &node.name, 0)));
    let lines = format!("link add extra type veth peer name {port} netns {switch}\nlink set extra up\n");
    ip_batch(&namespace(plan, node), &lines)?;
    ip(&format!("-n {switch} link set {port} master {} up", bridge(0, 0)))
}

pub(crate) fn client_command(plan: &Plan, program: &str) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &client(plan), program]);
    command
}

/// Files that a node's programs find in `/etc`.
fn files(plan: &Plan, node: &NodePlan) -> PathBuf {
    PathBuf::from("/etc/netns").join(namespace(plan, node))
}

/// The switch's end of a node's cable. A node's name may be too long for an interface.
fn port(plan: &Plan, name: &str, network: u8) -> String {
    let number = plan.nodes.iter().take_while(|node| node.name != name).count() + 1;
    format!("n{number}e{network}")
}

fn bridge(network: u8, group: usize) -> String {
    format!("br{network}g{group}")
}

fn ip(arguments: &str) -> Result<(), Error> {
    run("ip", &arguments.split(' ').collect::<Vec<_>>(), "", HINT)
}

/// Many commands of `ip` in one call: each call costs several milliseconds.
fn ip_batch(namespace: &str, lines: &str) -> Result<(), Error> {
    run("ip", &["-n", namespace, "-batch", "-"], lines, HINT)
}

pub(super) fn create(plan: &Plan) -> Result<(), Error> {
    if !is_root() {
        return Err(Error::NeedsRoot("netns mode"));
    }
    let switch = switch(plan);
    ip(&format!("netns add {switch}"))?;
    (0..NETWORKS).try_for_each(|network| add_bridge(&switch, network, 0))?;
    let mut plugged = String::new();
    for node in &plan.nodes {
        let namespace = namespace(plan, node);
        ip(&format!("netns add {namespace}"))?;
        let mut lines = "link set lo up\n".to_owned();
        for (network, address) in (0..).zip(node.addresses()) {
            let port = port(plan, &node.name, network);
            let _ = write!(
                lines,
                "link add eth{network} type veth peer name {port} netns {switch}\n\
                 addr add {address}/24 dev eth{network}\nlink set eth{network} up\n"
            );
            let _ = writeln!(plugged, "link set {port} master {} up", bridge(network, 0));
        }
        ip_batch(&namespace, &lines)?;
        write_hosts(plan, node)?;
    }
    ip_batch(&switch, &plugged)
}

fn write_hosts(plan: &Plan, node: &NodePlan) -> Result<(), Error> {
    let mut hosts = "127.0.0.1 localhost\n".to_owned();
    for other in &plan.nodes {
        let _ = writeln!(hosts, "{} {}", other.address, other.name);
    }
    let directory = files(plan, node);
    fs::create_dir_all(&directory).map_err(Error::file("create", &directory))?;
    let path = directory.join("hosts");
    fs::write(&path, hosts).map_err(Error::file("write", path))
}

fn add_bridge(switch: &str, network: u8, group: usize) -> Result<(), Error> {
    let bridge = bridge(network, group);
    ip(&format!("-n {switch} link add {bridge} type bridge"))?;
    ip(&format!("-n {switch} link set {bridge} up"))
}

pub(super) fn remove(plan: &Plan) -> Result<(), Error> {
    let namespaces = plan.nodes.iter().map(|node| namespace(plan, node)).chain([client(plan), switch(plan)]);
    for namespace in namespaces {
        match ip(&format!("netns delete {namespace}")) {
            Err(Error::Command { output, .. }) if output.contains("No such file") => {}
            // Without ip there never was a namespace.
            Err(Error::Program { .. }) => {}
            result => result?,
        }
    }
    for node in &plan.nodes {
        let directory = files(plan, node);
        match fs::remove_dir_all(&directory) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(Error::file("remove", directory)(error));
            }
            _ => {}
        }
    }
    Ok(())
}

pub(super) fn partition(plan: &Plan, network: u8, groups: &[Vec<String>]) -> Result<(), Error> {
    let switch = switch(plan);
    let mut lines = String::new();
    for (number, group) in groups.iter().enumerate() {
        match add_bridge(&switch, network, number) {
            // Left from an earlier partition.
            Err(Error::Command { output, .. }) if output.contains("File exists") => {}
            result => result?,
        }
        for name in group {
            let _ =
                writeln!(lines, "link set {} master {}", port(plan, name, network), bridge(network, number));
        }
    }
    ip_batch(&switch, &lines)
}

pub(super) fn heal(plan: &Plan) -> Result<(), Error> {
    let mut lines = String::new();
    for network in 0..NETWORKS {
        for node in &plan.nodes {
            let port = port(plan, &node.name, network);
            let _ = writeln!(lines, "link set {port} master {}", bridge(network, 0));
        }
    }
    ip_batch(&switch(plan), &lines)
}

pub(super) fn command(plan: &Plan, node: &NodePlan, program: &str) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &namespace(plan, node)]);
    // Only the daemons start containers.
    if Path::new(program).ends_with(quorate_node::NAME) {
        command.args(["sh", "-c", WITH_CGROUPS, "sh"]);
    }
    command.arg(program);
    command
}

//! A cluster whose nodes have only IPv6 link-local addresses, on interfaces with different names and indexes.

use std::fs;

use cluster_tests::{Lab, cli, networks};
use guest_tests::{counted, create, done, has_qemu, run_ok, run_refused, status_is};
use playground::{Mode, Node, Setup};

/// Restarts a node with `ip` on a new bridge. Another interface has the same address, as VLANs of one NIC do.
async fn start_at(node: &Node, ip: &str, bridge: &str, index: u32) {
    node.stop().await.expect("the node stops");
    let script = format!(
        "ip addr flush dev eth0; ip link add {bridge} index {index} up type bridge; ip link set eth0 master {bridge}
         ip addr add {ip}/64 dev eth1 nodad; ip addr add {ip}/64 dev {bridge} nodad"
    );
    run_ok(node, "sh", &["-ec", &script]).await;
    let path = node.root().node_toml();
    let text = fs::read_to_string(&path).expect("the playground wrote it");
    let (old, new) = (format!("\"{}\"", node.address()), format!("\"{ip}%{bridge}\""));
    let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with("metrics_listen")).collect();
    fs::write(path, lines.join("\n").replace(&old, &new)).expect("it is writable");
    node.start().await.expect("the node starts");
}

#[tokio::test(flavor = "multi_thread")]
async fn link_local_nodes_form_a_cluster_and_migrate_a_guest() {
    if !has_qemu() || !networks::possible() {
        return;
    }
    let setup = Setup { nodes: 2, mode: Mode::Netns, ..Setup::default() };
    let lab = Lab::up(setup).await;
    let (first, second) = (lab.node(1), lab.node(2));
    tokio::join!(start_at(first, "fe80::1", "left", 71), start_at(second, "fe80::2", "right", 72));

    for wrong in ["fe80::1%eth2", "fe80::1%right", "fe80::1%999"] {
        run_refused(first, "pvecm", &["create", "lab", "--link0", wrong], "ADDRESS_NOT_LOCAL").await;
    }
    cli::done(first, &["create", "lab", "--link0", "fe80::1%left"]).await;
    cli::done(second, &["add", "fe80::1%right", "--token", &cli::token(first).await]).await;
    lab.settled(&lab.all()).await;
    let conf = cli::done(second, &["cfg", "get", "corosync.conf"]).await;
    assert!(
        conf.contains("ring0_addr: fe80::1%left\n") && conf.contains("ring0_addr: fe80::2%right\n"),
        "{conf}"
    );

    create(first, "100", &[]).await;
    done(first, &["start", "100"]).await;
    let remote = run_ok(second, "pvesh", &["get", "/nodes/hp1/qemu/100/status/current"]).await;
    assert!(remote.contains("running"), "{remote}");
    done(first, &["migrate", "100", "hp2", "--online", "--with-local-disks"]).await;
    status_is(second, "100", "running").await;
    counted(second, "100", 2).await;

    first.kill(None).await.unwrap();
    first.start().await.unwrap();
    lab.settled(&lab.all()).await;
}

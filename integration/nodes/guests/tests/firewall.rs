//! A guest that has a firewall runs only with its rules in the kernel. Real QEMU, LXC and nftables, in the nodes' own namespaces.

use std::{
    env, fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
};

use cluster_tests::{Lab, cli, networks, wait};
use guest_tests::{containers, create, done, ha, has_qemu, qm, refused, run, run_ok, status};
use playground::{Mode, Node, Setup};

const ON: &str = "[OPTIONS]\nenable: 1\n";
const REASON: &str = "FIREWALL_NOT_INSTALLED";

/// The real nft, if nodes can have namespaces.
fn nft() -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&path).map(|directory| directory.join("nft")).find(|nft| nft.exists());
    if found.is_none() {
        test_support::skip::not_tested("the firewall needs nftables");
    }
    found.filter(|_| networks::possible())
}

/// Links every program in `PATH` except nft into a directory.
fn link_programs(into: &Path) {
    let path = env::var_os("PATH").unwrap_or_default();
    for program in env::split_paths(&path).flat_map(fs::read_dir).flatten().flatten() {
        let link = into.join(program.file_name());
        if program.file_name() != "nft" && !link.is_symlink() {
            symlink(program.path(), link).expect("the directory is writable");
        }
    }
}

async fn add_bridge(node: &Node) {
    run_ok(node, "ip", &["link", "add", "vmbr0", "up", "type", "bridge"]).await;
    run_ok(node, "ip", &["address", "add", "192.0.2.1/24", "dev", "vmbr0"]).await;
}

async fn create_filtered(node: &Node, vmid: &str, rules: &str) {
    create(node, vmid, &["--net0", "virtio,bridge=vmbr0,firewall=1"]).await;
    cli::put_by_rename(node, &format!("firewall/{vmid}.fw"), rules).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_vm_whose_rules_cannot_be_installed_does_not_start() {
    let Some(nft) = nft().filter(|_| has_qemu()) else { return };
    let programs = tempfile::tempdir().expect("a directory");
    link_programs(programs.path());
    let environment = [("PATH".to_owned(), programs.path().display().to_string())].into();
    let setup = Setup { nodes: 1, mode: Mode::Netns, environment, ..Setup::default() };
    let lab = Lab::stopped(&setup, &playground::bin_dir().expect("the programs are built")).await;
    let node = lab.node(1);
    node.start().await.expect("the node starts");
    lab.form().await;
    add_bridge(node).await;
    cli::put(node, "firewall/cluster.fw", ON).await;
    create_filtered(node, "100", &format!("{ON}[RULES]\nIN ACCEPT -p tcp -dport 4242\n")).await;
    create_filtered(node, "101", &format!("{ON}[RULES]\nIN ACCEPT -dport 8080\nIN SMTP(ACCEPT)\n")).await;
    create_filtered(node, "102", "[OPTIONS]\nenable: 0\n").await;

    // Without nft.
    let error = refused(node, &["start", "101"], REASON).await;
    assert!(error.contains("install the package nftables"), "{error}");
    assert!(cli::pvecm(node, &["doctor"]).await.out.contains("FIREWALL_FAILED"));
    done(node, &["start", "102"]).await;
    done(node, &["stop", "102"]).await;

    // With the real nft behind a filter that spoils the rule of guest 100.
    let (staged, nft) = (programs.path().join("nft.new"), nft.display());
    let script = format!(
        "#!/bin/sh\ncase \"$*\" in\n*'-f -') sed 's/dport 4242 /dport nonsense /' | {nft} \"$@\" ;;\n*) {nft} \"$@\" ;;\nesac\n"
    );
    fs::write(&staged, script).expect("the directory is writable");
    fs::set_permissions(&staged, fs::Permissions::from_mode(0o755)).expect("the file is ours");
    fs::rename(staged, programs.path().join("nft")).expect("the directory is writable");
    let error = refused(node, &["start", "100"], REASON).await;
    assert!(error.contains("firewall/100.fw: nft rejects the rules of this guest"), "{error}");
    // Rules that someone has flushed are back before the start.
    run_ok(node, "nft", &["flush", "ruleset"]).await;
    done(node, &["start", "101"]).await;
    let rules = run_ok(node, "nft", &["list", "ruleset"]).await;
    for expected in ["firewall/101.fw:5", "drop comment \"rejected by nft\"", "cluster ring"] {
        assert!(rules.contains(expected), "{expected}: {rules}");
    }
    done(node, &["stop", "101"]).await;

    // HA gets the same answer.
    ha(node, &["add", "vm:100", "--max_restart", "0", "--max_relocate", "0"]).await;
    wait::until("HA reports why it cannot start the VM", async || {
        let said = run(node, "ha-manager", &["status"]).await;
        if said.err.contains("its firewall cannot be installed") { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
    assert_eq!(status(node, "100").await, "stopped");

    // Without filterd.
    fs::remove_file(node.root().socket("filterd")).expect("filterd listens");
    let error = refused(node, &["start", "101"], REASON).await;
    assert!(error.contains("start or restart filterd"), "{error}");
    done(node, &["start", "102"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_vm_does_not_migrate_to_a_node_that_would_not_filter_it() {
    if nft().is_none() || !has_qemu() {
        return;
    }
    let lab = Lab::cluster_apart(2).await;
    let (source, target) = (lab.node(1), lab.node(2));
    for node in [source, target] {
        add_bridge(node).await;
    }
    cli::put(source, "firewall/cluster.fw", ON).await;
    create_filtered(source, "100", ON).await;
    done(source, &["start", "100"]).await;
    let migrate = ["migrate", "100", "hp2", "--online", "--with-local-disks"];

    run_ok(target, "pve-firewall", &["stop"]).await;
    let said = qm(source, &migrate).await;
    assert!(!said.ok && said.err.contains("the firewall is stopped on this node"), "{said:?}");
    assert_eq!(status(source, "100").await, "running");
    let doctor = cli::pvecm(source, &["doctor"]).await.out;
    assert!(doctor.lines().any(|line| line.contains("FIREWALL_STOPPED") && line.contains("hp2")), "{doctor}");

    run_ok(target, "pve-firewall", &["start"]).await;
    done(source, &migrate).await;
    assert!(run_ok(target, "nft", &["list", "ruleset"]).await.contains("tap100i0"));

    // A backup does not shut down a VM that could not start again.
    run_ok(target, "pve-firewall", &["stop"]).await;
    let said = run(target, "vzdump", &["100", "--mode", "stop"]).await;
    assert!(!said.ok && said.err.contains("the firewall is stopped on this node"), "{said:?}");
    assert_eq!(status(target, "100").await, "running");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_is_filtered_and_does_not_start_without_its_rules() {
    if nft().is_none() || !containers::has_lxc() {
        return;
    }
    let lab = Lab::cluster_apart(1).await;
    let node = lab.node(1);
    add_bridge(node).await;
    containers::create(node, "101", &["--net0", "name=eth0,bridge=vmbr0,ip=192.0.2.5/24,firewall=1"]).await;
    cli::put(node, "firewall/cluster.fw", ON).await;
    cli::put(node, "firewall/101.fw", &format!("{ON}ipfilter: 1\n[RULES]\nIN ACCEPT -p tcp -dport 25\n"))
        .await;

    run_ok(node, "pve-firewall", &["stop"]).await;
    containers::refused(node, &["start", "101"], REASON).await;
    run_ok(node, "pve-firewall", &["start"]).await;
    containers::pct(node, &["start", "101"]).await;

    // Nothing listens: the container resets a connection that reaches it.
    let connect = async |port: u16| {
        let program = format!("import socket; socket.create_connection(('192.0.2.5', {port}), 2)");
        run(node, "python3", &["-c", &program]).await.err
    };
    wait::until("the open port is reached", async || {
        let error = connect(25).await;
        if error.contains("ConnectionRefusedError") { Ok(()) } else { Err(error) }
    })
    .await;
    assert!(connect(23).await.contains("timed out"));
    let simulated = run_ok(node, "pve-firewall", &["simulate", "--to", "ct101", "--dport", "23"]).await;
    assert_eq!(simulated, "ACTION: DROP\n  guest 101 net0 in: DROP by policy_in\n");
    containers::pct(node, &["stop", "101"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_and_a_restored_vm_keep_the_firewall_file() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    create(node, "100", &[]).await;
    // A comment in Latin-1.
    let put = r"printf '[OPTIONS]\nenable: 1 # caf\351\n' | pvecm cfg put -p firewall/100.fw";
    run_ok(node, "sh", &["-c", put]).await;

    done(node, &["clone", "100", "101"]).await;
    run_ok(node, "vzdump", &["100"]).await;
    run_ok(node, "sh", &["-c", r#"qmrestore "$QUORATE_ROOT"/var/lib/vz/dump/*.vma* 102"#]).await;

    for path in ["firewall/101.fw", "firewall/102.fw"] {
        assert_eq!(cli::done(node, &["cfg", "get", path]).await, "[OPTIONS]\nenable: 1 # caf\u{fffd}\n");
    }

    // The next guest with this VMID must not inherit the rules.
    done(node, &["destroy", "101"]).await;
    let listed = cli::done(node, &["cfg", "ls", "firewall"]).await;
    assert!(!listed.contains("101.fw") && listed.contains("102.fw"), "{listed}");
}

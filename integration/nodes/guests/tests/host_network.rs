//! Network trials with the real ifupdown2: a mistake undoes itself whatever fails meanwhile, and no guest notices.

use std::{
    fs,
    os::unix::fs::symlink,
    time::{Duration, Instant},
};

use cluster_tests::{Lab, cli, findings::sh, networks, pair, wait};
use guest_tests::{counted, create, done, ha, has_qemu, pid, run, run_ok, status_is};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;

const GATEWAY: &str = "192.168.30.254";
/// Moves the uplink to another network.
const CUT_OFF: &str = "set vmbr0 --bridge-ports eth2";
const ACCEPTED: &str = "apply --yes --accept-interruption";
const MINUTE: Duration = Duration::from_secs(60);

/// Nodes without a cluster, behind a gateway, whose network ifupdown2 has not set up itself.
async fn hosts(count: u8) -> Option<Lab> {
    networks::possible().then_some(())?;
    let lab = Lab::nodes_apart(count).await;
    lab.playground().add_client(&format!("{GATEWAY}/24")).expect("a namespace");
    for node in lab.all() {
        networks::install_ifupdown2(node, &format!("\tgateway {GATEWAY}\n")).then_some(())?;
        sh(node, &format!("ip address flush eth2; ip link set eth2 down; ip route add default via {GATEWAY}; echo 0 >/proc/sys/net/ipv4/ip_forward")).await;
    }
    Some(lab)
}

fn words(line: &str) -> Vec<&str> {
    ["network"].into_iter().chain(line.split(' ')).collect()
}

async fn network(node: &Node, line: &str) -> String {
    run_ok(node, "pvenode", &words(line)).await
}

async fn fails(node: &Node, line: &str, parts: &[&str]) {
    let said = run(node, "pvenode", &words(line)).await;
    assert!(!said.ok && parts.iter().all(|part| said.err.contains(part)), "{line}: {said:?}");
}

/// The file, and the kernel's links, ports, addresses and routes.
async fn state(node: &Node) -> String {
    let script = r"cat $QUORATE_ROOT/etc/network/interfaces; ls /sys/class/net; bridge link | grep -o '^[^<]*\|master [^ ]*'
        ip -4 -o address | cut -d/ -f1; ip route | cut -d' ' -f1-5";
    run_ok(node, "sh", &["-c", script]).await
}

async fn until(node: &Node, condition: &str) {
    sh(node, &format!("for _ in $(seq 300); do {condition} && exit; sleep 0.2; done; cat apply.log; false"))
        .await;
}

async fn activated(node: &Node) {
    until(node, "test -e run/quorate/network-trial/*/active").await;
}

/// Starts a trial that waits for confirmation, without following it.
async fn begin(node: &Node) {
    begin_with(node, "apply").await;
}

async fn begin_with(node: &Node, line: &str) {
    sh(node, &format!("rm -f apply.log; pvenode network {line} >apply.log 2>&1 &")).await;
}

async fn logged(node: &Node, text: &str) -> String {
    wait::until(text, async || {
        let log = fs::read_to_string(node.root().as_path().join("apply.log")).unwrap_or_default();
        if log.contains(text) { Ok(log) } else { Err(log) }
    })
    .await
}

async fn ended(node: &Node, cause: &str) {
    let log = logged(node, "error[NETWORK_ROLLED_BACK]").await;
    assert!(log.contains(cause), "{log}");
}

fn signal(node: &Node, daemon: &str, signal: Signal) {
    kill(Pid::from_raw(node.pid(daemon).expect("it runs")), signal).expect("it is ours");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nic_becomes_a_bridge_once_confirmed_and_a_mistake_is_undone_with_the_guest_ports_in_place() {
    let Some(lab) = hosts(1).await else { return };
    let node = lab.node(1);
    sh(node, "pvenode network convert >apply.log 2>&1 &").await;
    logged(node, "network confirm").await;
    network(node, "confirm").await;
    sh(node, "grep -q 'iface vmbr0' etc/network/interfaces; ip route | grep -q 'default.*vmbr0'
        cmp /sys/class/net/vmbr0/address /sys/class/net/eth0/address; grep -qx 0 /proc/sys/net/ipv4/conf/vmbr0/forwarding
        sed -i /condone/d etc/network/interfaces
        ip tuntap add tap100i0 mode tap; ip link set tap100i0 master vmbr0").await;
    let before = state(node).await;

    network(node, "set vmbr0 --cidr 192.168.30.99/24").await;
    fails(
        node,
        "apply --yes",
        &["NETWORK_CONFIG_INVALID", "/etc/network/interfaces", &node.address().to_string()],
    )
    .await;
    network(node, "revert").await;

    network(node, CUT_OFF).await;
    begin(node).await;
    activated(node).await;
    sh(node, "test \"$(ls /sys/class/net/vmbr0/brif | xargs)\" = 'eth2 tap100i0'; ! grep eth2 etc/network/interfaces").await;
    fails(node, "revert", &["PROCEDURE_RUNNING"]).await;
    fails(node, "confirm", &["NETWORK_TRIAL_UNKNOWN"]).await;
    sh(node, "ip neighbour add 192.168.30.77 dev vmbr0 lladdr 02:00:00:00:00:01 nud reachable").await;
    node.kill(Some("clusterd")).await.unwrap();
    ended(node, "clusterd restarted").await;
    assert_eq!(state(node).await, before);
    sh(node, "test -z \"$(ip link show tap100i0 up; ip neighbour show 192.168.30.77)\"; pvenode network diff | grep -q eth2").await;

    sh(node, "mkdir -p run/dhcpcd; touch run/dhcpcd/eth0.pid").await;
    fails(node, "apply --yes", &["NETWORK_READ_ONLY", "dhcpcd configures 'eth0'"]).await;
    sh(node, "mkdir -p run/systemd/units run/systemd/netif/links; touch run/systemd/units/invocation:systemd-networkd.service
        echo NETWORK_FILE=/etc/systemd/network/a.network >run/systemd/netif/links/$(cat /sys/class/net/eth0/ifindex)").await;
    fails(node, "apply --yes", &["NETWORK_READ_ONLY", "systemd-networkd configures 'eth0'"]).await;

    // As NetworkManager 1.42 records a bridge port: first its own, then one that it only observes.
    sh(node, r"cd run; rm -r dhcpcd systemd/netif; touch systemd/units/invocation:NetworkManager.service
        mkdir -p NetworkManager/devices NetworkManager/system-connections
        printf '[device]\nmanaged=true\nconnection-uuid=1\n' >NetworkManager/devices/$(cat /sys/class/net/eth0/ifindex)").await;
    fails(node, "apply --yes", &["NETWORK_READ_ONLY", "NetworkManager configures 'eth0'"]).await;
    sh(node, r"printf '[connection]\nuuid=1\n[.nmmeta]\nexternal=true\n' >run/NetworkManager/system-connections/eth0.nmconnection").await;
    network(node, "set vmbr0 --mtu 1400").await;
}

/// Waits until a start has logged in its task that a trial holds it.
async fn held(node: &Node, count: u8) {
    let waiting = "grep -rl 'waiting up to .* for the network trial' var/lib/quorate/tasks | wc -l";
    until(node, &format!("test $({waiting}) -ge {count}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_guest_needs_an_acceptance_and_a_start_or_a_hot_plug_waits_for_the_trial() {
    if !has_qemu() {
        return;
    }
    let Some(lab) = hosts(1).await else { return };
    lab.form().await;
    let node = lab.node(1);
    create(node, "101", &["--net0", "virtio"]).await;
    create(node, "102", &["--net0", "virtio,bridge=vmbr0"]).await;
    done(node, &["start", "101"]).await;
    let before = state(node).await;
    fails(node, "convert --yes", &["NETWORK_INTERRUPTS_GUESTS", "guests (101)", "--accept-interruption"])
        .await;
    fails(node, "convert --yes --all-nodes", &["NETWORK_INTERRUPTS_GUESTS", "(node 'hp1': 101)"]).await;
    assert_eq!(state(node).await, before);

    begin_with(node, "convert --all-nodes --accept-interruption").await;
    activated(node).await;
    let meanwhile = async {
        let said = run(node, "qm", &["set", "101", "--net1", "virtio,bridge=vmbr0"]).await;
        assert!(said.ok && said.err.contains("must wait for the network trial"), "{said:?}");
        held(node, 1).await;
        logged(node, "network confirm").await;
        sh(node, "test ! -e /sys/class/net/tap101i1; test ! -e /sys/class/net/tap102i0").await;
        network(node, "confirm").await;
    };
    tokio::join!(done(node, &["start", "102"]), meanwhile);
    until(node, "test -e /sys/class/net/vmbr0/brif/tap101i1 && test -e /sys/class/net/vmbr0/brif/tap102i0")
        .await;

    network(node, "set vmbr0 --mtu 1400").await;
    fails(
        node,
        "apply --yes",
        &["NETWORK_INTERRUPTS_GUESTS", "vmbr0: it can interrupt the uplink of running guests (101, 102)"],
    )
    .await;
    network(node, "revert").await;
    network(node, "create vmbr1 --type bridge --bridge-ports eth2").await;
    network(node, "apply --dry-run").await;

    // A server on the host has clients that no configuration names.
    network(node, "set vmbr1 --cidr 10.4.0.1/24").await;
    for vmid in ["101", "102"] {
        done(node, &["stop", vmid]).await;
    }
    network(node, "apply --dry-run").await;
    sh(node, "qemu-nbd --fork --persistent --pid-file $PWD/nbd.pid --format raw null-co:// >/dev/null 2>&1")
        .await;
    let rejected = run(node, "pvenode", &words("apply --yes")).await;
    let accepted = run(node, "pvenode", &words("apply --dry-run --accept-interruption")).await;
    sh(node, "kill $(cat nbd.pid)").await;
    let expected = ["NETWORK_INTERRUPTS_GUESTS", "NBD on this node (unknown storage clients)"];
    assert!(!rejected.ok && expected.iter().all(|part| rejected.err.contains(part)), "{rejected:?}");
    assert!(accepted.ok, "{accepted:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts guests and waits for six trials"]
async fn long_a_trial_holds_ha_starts_and_migrations_and_no_start_after_its_crash() {
    let Some(lab) = cluster_with_guests(2).await else { return };
    let (peer, node) = (lab.node(1), lab.node(2));
    create(peer, "103", &[]).await;
    create(node, "104", &[]).await;
    create(node, "105", &[]).await;
    done(peer, &["start", "103"]).await;
    let incoming = "test -z \"$(qm list | grep '10[34] ' | grep -v stopped)\"";

    // Two of HA's attempts wait in vain, and neither may count as a failure.
    network(node, "create vmbr2 --type bridge").await;
    begin(node).await;
    activated(node).await;
    ha(node, &["add", "104", "--max_restart", "0", "--max_relocate", "0"]).await;
    let meanwhile = async {
        held(node, 2).await;
        until(node, "ha-manager status 2>&1 | grep 'wait for the network trial'").await;
        sh(node, incoming).await;
        network(node, "confirm").await;
    };
    tokio::join!(done(peer, &["migrate", "103", "hp2", "--online"]), meanwhile);
    status_is(node, "104", "running").await;
    status_is(node, "103", "running").await;

    // Without clusterd, the trial's process holds the start until its rollback.
    network(node, "create vmbr3 --type bridge").await;
    begin(node).await;
    activated(node).await;
    signal(node, "quorate-node", Signal::SIGSTOP);
    signal(node, "clusterd", Signal::SIGKILL);
    let started = run(node, "qm", &["start", "105"]).await;
    let has_bridge = run(node, "test", &["-e", "/sys/class/net/vmbr3"]).await.ok;
    signal(node, "quorate-node", Signal::SIGCONT);
    assert!(started.ok && !has_bridge, "{started:?}");
    ended(node, "clusterd did not").await;
    network(node, "revert").await;

    // The guests of another node depend on this one as their server.
    let nas = format!("nfs: nas\n\tserver {}\n\texport /vm\n\tnodes hp2\n\tdisable 1\n", peer.address());
    let storages = cli::done(node, &["cfg", "get", "storage.cfg"]).await;
    cli::put(node, "storage.cfg", &format!("{storages}\n{nas}")).await;
    let path = "nodes/hp2/qemu-server/105.conf";
    let config = cli::done(node, &["cfg", "get", path]).await;
    cli::put(node, path, &format!("{config}virtio5: nas:105/vm-105-disk-1.raw\n")).await;
    network(peer, "set vmbr0 --mtu 1400").await;
    fails(peer, "apply --yes", &["NETWORK_INTERRUPTS_GUESTS", "storage 'nas' for other nodes' guests (105)"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the end of three trials"]
async fn long_a_trial_is_undone_without_clusterd_with_a_hanging_ifreload_and_by_a_reboot() {
    let Some(lab) = hosts(1).await else { return };
    let node = lab.node(1);
    let before = state(node).await;
    let is_restored = async || {
        tokio::time::sleep(Duration::from_millis(250)).await;
        let now = state(node).await;
        if now == before { Ok(()) } else { Err(now) }
    };
    network(node, "set eth0 --gateway 192.168.30.253").await;
    fails(node, "apply --yes", &["NETWORK_ROLLED_BACK", "does not reach the IPv4 gateway"]).await;
    is_restored().await.unwrap();

    // The supervisor would replace a stopped clusterd.
    begin(node).await;
    activated(node).await;
    ["quorate-node", "clusterd"].into_iter().for_each(|daemon| signal(node, daemon, Signal::SIGSTOP));
    is_restored().await.unwrap_err();
    wait::within("the rollback", MINUTE / 2, is_restored).await;
    ["clusterd", "quorate-node"].into_iter().for_each(|daemon| signal(node, daemon, Signal::SIGCONT));
    ended(node, "clusterd did not").await;

    // From the moment that the NIC is in the bridge, every reload hangs, also those of the rollback.
    sh(node, r#"printf 'auto vmbr0\niface vmbr0\n bridge-ports eth0\n post-up touch /run/hang\nauto eth2\niface eth2\n' >bridge
        sed 's/eth0/vmbr0/; /^allow/d' etc/network/interfaces | cat - bridge >etc/network/interfaces.new
        printf '#!/bin/sh\n[ ! -e /run/hang ] || exec sleep 300\n' >hang; install hang etc/network/if-pre-up.d/"#).await;
    begin(node).await;
    until(node, "test -e run/hang").await;
    wait::within("the rollback", MINUTE, is_restored).await;
    sh(node, "rm run/hang etc/network/if-pre-up.d/hang").await;
    ended(node, "ifreload did not finish").await;
    is_restored().await.unwrap();

    begin(node).await;
    activated(node).await;
    sh(node, "kill -9 $(cat run/quorate/network-trial/*/lock)").await;
    ended(node, "process was killed").await;
    is_restored().await.unwrap();

    begin(node).await;
    activated(node).await;
    node.kill(None).await.unwrap();
    sh(
        node,
        "rm -r run/quorate/network-trial run/network/*; ip link delete vmbr0; sbin/ifreload --allow hotplug",
    )
    .await;
    node.start().await.unwrap();
    until(node, "grep -r 'the node restarted' var/lib/quorate/clusterd/procedures").await;
    is_restored().await.unwrap();
}

/// A cluster with bridges and shared disks, and the HA VM 10N on the first two nodes. Its bridge has no uplink, so that a
/// failing trial takes its full time.
async fn cluster_with_guests(count: u8) -> Option<Lab> {
    has_qemu().then_some(())?;
    let lab = hosts(count).await?;
    lab.form().await;
    let disks = |node: &Node| node.root().as_path().join("var/lib/vz");
    fs::create_dir_all(disks(lab.node(1))).expect("a directory");
    for node in &lab.all()[1..] {
        let _ = fs::remove_dir_all(disks(node));
        symlink(disks(lab.node(1)), disks(node)).expect("no disks yet");
    }
    cli::put(lab.node(1), "storage.cfg", "dir: local\n\tpath /var/lib/vz\n\tcontent images\n\tshared 1\n")
        .await;
    network(lab.node(1), "convert --all-nodes --yes").await;
    network(lab.node(1), "create vmbr1 --type bridge --all-nodes --yes").await;
    for (node, vmid) in [(lab.node(1), "101"), (lab.node(2), "102")] {
        create(node, vmid, &["--net0", "virtio,bridge=vmbr1"]).await;
        done(node, &["start", vmid]).await;
        ha(node, &["add", vmid]).await;
        until(node, &format!("grep '^guarded.*{vmid}' run/quorate/ha-lease && ! grep '^exempt.*{vmid}' run/quorate/ha-lease")).await;
    }
    Some(lab)
}

/// The first node of the rollout cuts itself off for a whole trial. No lease expires, so no guest is even suspended.
async fn cut_off_second_node(lab: &Lab) {
    let observe = async |node: &Node, vmid: &str| {
        counted(node, vmid, 2).await;
        let epoch = run_ok(node, "sh", &["-c", "grep ^epoch $QUORATE_ROOT/run/quorate/ha-lease"]).await;
        (pid(node, vmid).await, epoch, state(node).await)
    };
    let (first, second) = (lab.node(1), lab.node(2));
    let before = (observe(first, "101").await, observe(second, "102").await);
    let line = format!("{CUT_OFF} --all-nodes --yes");
    tokio::join!(
        fails(first, &line, &["NETWORK_ROLLED_BACK", "node 'hp2'", "node hp1", "nodes changed: none"]),
        async {
            activated(second).await;
            let start = Instant::now();
            wait::votes_until(second, "no quorum", |votes| !votes.quorate).await;
            second.kill(Some("had")).await.expect("it runs");
            wait::votes_until(second, "quorum", |votes| votes.quorate).await;
            assert!((MINUTE / 2..MINUTE).contains(&start.elapsed()), "{:?}", start.elapsed());
        }
    );
    until(first, "test $(ha-manager status | grep -c 'vm:10.*started') = 2").await;
    assert_eq!((observe(first, "101").await, observe(second, "102").await), before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a trial and an extended lease"]
async fn long_ha_leaves_a_node_on_trial_alone_and_recovers_one_that_dies_in_it() {
    let Some(lab) = cluster_with_guests(3).await else { return };
    cut_off_second_node(&lab).await;

    let node = lab.node(2);
    network(node, CUT_OFF).await;
    begin(node).await;
    activated(node).await;
    node.kill(None).await.unwrap();
    let start = Instant::now();
    let owner = wait::within("the recovery", MINUTE * 3, async || {
        let status = ha(lab.node(1), &["status"]).await;
        [1, 3].into_iter().find(|number| status.contains(&format!("vm:102 (hp{number}"))).ok_or(status)
    })
    .await;
    assert!(start.elapsed() > MINUTE, "{:?}", start.elapsed());
    status_is(lab.node(owner), "102", "running").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the end of a trial"]
async fn long_guests_keep_running_on_a_node_that_loses_quorum_through_the_trial_of_another() {
    let Some(lab) = cluster_with_guests(2).await else { return };
    cut_off_second_node(&lab).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a silent member"]
async fn long_no_trial_starts_while_a_member_cannot_extend_its_lease() {
    let Some(lab) = cluster_with_guests(3).await else { return };
    let (silent, node) = (lab.node(2), lab.node(3));
    let before = state(node).await;
    network(node, CUT_OFF).await;
    ["quorate-node", "clusterd"].into_iter().for_each(|daemon| signal(silent, daemon, Signal::SIGSTOP));
    fails(node, "apply --yes", &["NETWORK_NOT_READY", "node 'hp2'"]).await;
    ["clusterd", "quorate-node"].into_iter().for_each(|daemon| signal(silent, daemon, Signal::SIGCONT));
    assert_eq!(state(node).await, before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the end of two trials"]
async fn long_a_lost_storage_server_and_an_mtu_above_that_of_the_switch_are_undone() {
    let Some(lab) = hosts(2).await else { return };
    lab.form().await;
    let node = lab.node(2);
    let before = state(node).await;
    cli::put(
        node,
        "storage.cfg",
        &format!("nfs: nas\n\tserver {GATEWAY}\n\texport /vm\n\tpath /mnt/pve/nas\n"),
    )
    .await;
    network(node, &format!("set eth0 --cidr {}/25 --gateway {}", node.address(), lab.node(1).address()))
        .await;
    fails(node, "apply --yes", &["NETWORK_ROLLED_BACK", "does not reach storage 'nas'"]).await;
    assert_eq!(state(node).await, before);
    network(node, "revert").await;

    network(lab.node(1), "set eth0 --mtu 9000").await;
    network(lab.node(1), "apply --yes").await;
    network(node, "set eth0 --mtu 9000").await;
    fails(node, "apply --yes", &["NETWORK_ROLLED_BACK", "with full-sized packets"]).await;
    sh(node, "grep -qx 1500 /sys/class/net/eth0/mtu").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the end of a trial"]
async fn long_the_watchdog_is_fed_while_a_trial_cuts_its_node_off() {
    let Some(lab) = cluster_with_guests(3).await else { return };
    let node = lab.node(2);
    // A file stands in for the device. Only the node's mount namespace has its sysfs entry.
    let script = format!(
        r#"mkdir -p class/watchdog/fake class/net; echo 5 >class/watchdog/fake/timeout; touch fake
        nsenter -t {} -m sh -ec "mount --bind /sys/class/net $PWD/class/net; mount --rbind $PWD/class /sys/class"
        sed -i "1i watchdog = '$PWD/fake'" etc/quorate/node.toml"#,
        node.pid("had").unwrap()
    );
    sh(node, &script).await;
    node.kill(Some("had")).await.unwrap();
    until(node, "test $(wc -c <fake) -gt 20").await;
    let device = node.root().as_path().join("fake");
    let expiry = async {
        while fs::metadata(&device).unwrap().modified().unwrap().elapsed().unwrap_or_default().as_secs() < 5 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        () = Box::pin(cut_off_second_node(&lab)) => {}
        () = expiry => panic!("the watchdog would have reset the node"),
    }
    assert!(!fs::read(&device).unwrap().contains(&b'V'), "the watchdog was disarmed");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the end of a trial"]
async fn long_a_change_that_loses_only_the_qnetd_server_is_undone() {
    let Some(lab) = hosts(3).await else { return };
    let _qnetd = pair::form_with_qdevice(&lab).await;
    let node = lab.node(2);
    let before = state(node).await;
    // The route to the server then leads to a bridge without ports.
    let server = lab.node(3).address();
    sh(node, &format!(r"cd etc/network; cp interfaces interfaces.new
        printf 'auto vmbr1\niface vmbr1\n bridge-ports none\n post-up ip route replace {server} dev vmbr1\n' >>interfaces.new")).await;
    fails(node, "apply --yes", &["NETWORK_ROLLED_BACK", "does not reach the QNetd server"]).await;
    assert_eq!(state(node).await, before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts a guest and waits for three trials"]
async fn long_no_interface_is_changed_under_a_running_guest_on_cifs() {
    if !has_qemu() {
        return;
    }
    let Some(lab) = hosts(1).await else { return };
    lab.form().await;
    let node = lab.node(1);
    create(node, "101", &[]).await;
    done(node, &["start", "101"]).await;
    cli::put(node, "storage.cfg", "dir: local\n\tpath /var/lib/vz\n\ncifs: smb\n").await;
    let path = "nodes/hp1/qemu-server/101.conf";
    let config = cli::done(node, &["cfg", "get", path]).await;
    cli::put(node, path, &format!("{config}virtio5: smb:101/vm-101-disk-1.raw\n")).await;

    network(node, "create vmbr1 --type bridge").await;
    let said = run(node, "pvenode", &words("apply --yes")).await;
    assert!(said.ok && said.err.contains("disks on CIFS (101)"), "{said:?}");
    network(node, "set eth0 --mtu 1400").await;
    fails(node, "apply --yes", &["NETWORK_CONFIG_INVALID", "disks on CIFS (101)"]).await;
    done(node, &["stop", "101"]).await;
    network(node, "apply --yes").await;

    // The share could be mounted, and a guest restored to it, during the trial.
    cli::put(node, "storage.cfg", "cifs: smb\n\toptions soft\n").await;
    network(node, "create vmbr2 --type bridge").await;
    fails(node, "apply --yes", &["NETWORK_CONFIG_INVALID", "storage 'smb'", "will be mounted soft"]).await;
    cli::put(node, "storage.cfg", "cifs: smb\n\tcontent backup,iso\n").await;
    fails(node, "apply --yes", &["NETWORK_CONFIG_INVALID", "VM 101", "'hard' in storage.cfg"]).await;
    cli::put(node, path, &config).await;
    network(node, "apply --yes").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts a guest and waits for two trials"]
async fn long_a_mistake_is_undone_before_the_nfs_lease_of_a_running_guest_can_expire() {
    if !has_qemu() {
        return;
    }
    let Some(lab) = hosts(1).await else { return };
    lab.form().await;
    let node = lab.node(1);
    create(node, "101", &[]).await;
    done(node, &["start", "101"]).await;
    cli::put(node, "storage.cfg", "dir: local\n\tpath /var/lib/vz\n\nnfs: nas\n").await;
    let path = "nodes/hp1/qemu-server/101.conf";
    let config = cli::done(node, &["cfg", "get", path]).await;
    cli::put(node, path, &format!("{config}virtio5: nas:101/vm-101-disk-1.raw\n")).await;
    let before = state(node).await;

    network(node, "set eth0 --gateway 192.168.30.253").await;
    fails(node, "apply --yes", &["NETWORK_INTERRUPTS_GUESTS", "the shares of running guests (101)"]).await;
    let began = Instant::now();
    fails(node, ACCEPTED, &["NETWORK_ROLLED_BACK", "write to NFS or CIFS (101)"]).await;
    assert!(began.elapsed() < MINUTE / 2, "{:?}", began.elapsed());
    assert_eq!(state(node).await, before);

    // The guest writes through virtiofs, and ifreload hangs after the gateway has changed.
    let share = node.root().as_path().join("mnt/pve/nas");
    cli::put(node, "mapping/directory.cfg", &format!("data\n\tmap node=hp1,path={}\n", share.display()))
        .await;
    cli::put(node, path, &format!("{config}virtiofs0: data\n")).await;
    sh(node, r"printf 'auto vmbr9\niface vmbr9\n bridge-ports none\n post-up sleep 300\n' >>etc/network/interfaces.new").await;
    fails(node, "apply --yes", &["NETWORK_INTERRUPTS_GUESTS", "the shares of running guests (101)"]).await;
    let began = Instant::now();
    fails(node, ACCEPTED, &["NETWORK_ROLLED_BACK", "write to NFS or CIFS (101)"]).await;
    assert!(began.elapsed() < MINUTE / 2, "{:?}", began.elapsed());
    assert_eq!(state(node).await, before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts a guest and waits for six trials"]
async fn long_an_outage_ends_early_for_a_guest_on_the_uplink_on_iscsi_or_in_an_unknown_state() {
    if !has_qemu() {
        return;
    }
    let Some(lab) = hosts(1).await else { return };
    lab.form().await;
    let node = lab.node(1);
    network(node, "convert --yes").await;
    create(node, "101", &["--net0", "virtio,bridge=vmbr0"]).await;
    network(node, "set vmbr0 --gateway 192.168.30.253").await;
    let ends_early = async |step: &str, cause: &str| {
        begin_with(node, "apply --accept-interruption").await;
        activated(node).await;
        let began = Instant::now();
        sh(node, step).await;
        ended(node, cause).await;
        assert!(began.elapsed() < MINUTE / 2, "{:?}", began.elapsed());
    };

    // The guests cannot be checked any more.
    let daemons = ["quorate-node", "configd"].map(|daemon| node.pid(daemon).unwrap().to_string()).join(" ");
    let step = format!(
        "trap 'kill -CONT {daemons}' EXIT; kill -STOP {daemons}
        for _ in $(seq 125); do ip route | grep 'via {GATEWAY}' && exit; sleep 0.2; done; false"
    );
    ends_early(&step, "its running guests").await;

    done(node, &["start", "101"]).await;
    let before = (state(node).await, pid(node, "101").await);
    let warned = "grep 'vmbr0: it can interrupt the uplink of running guests (101)' apply.log";
    ends_early(warned, "'vmbr0' is the uplink of running guests (101)").await;
    assert_eq!((state(node).await, pid(node, "101").await), before);
    network(node, "revert").await;

    // A session's files, below the node's root. The change spares the guest's uplink, but takes the route to the portal.
    let session = format!(
        "mkdir -p sys/class; cd sys/class; mkdir -p iscsi_session/session1 iscsi_connection/connection1:0
        echo 5 >iscsi_session/session1/recovery_tmo; echo {GATEWAY} >iscsi_connection/connection1:0/persistent_address"
    );
    sh(node, &session).await;
    network(node, "create vmbr1 --type bridge --cidr 192.168.30.249/29").await;
    fails(node, "apply --yes", &["NETWORK_CONFIG_INVALID", "vmbr1: a failed trial could cause I/O errors"])
        .await;
    network(node, "revert").await;
    network(node, "create vmbr1 --type bridge").await;
    network(node, "apply --yes").await;
    network(node, "set vmbr1 --cidr 192.168.30.249/29").await;
    fails(node, "apply --yes", &["NETWORK_CONFIG_INVALID", "session1, whose recovery_tmo is only 5 s (101)"])
        .await;
    sh(node, "echo 60 >sys/class/iscsi_session/session1/recovery_tmo").await;
    fails(node, "apply --yes", &["NETWORK_INTERRUPTS_GUESTS", "interrupt iSCSI for running guests (101)"])
        .await;
    ends_early("true", "the iSCSI portal at 192.168.30.254, and running guests may use iSCSI (101)").await;
    ends_early("echo 5 >sys/class/iscsi_session/session1/recovery_tmo", "a check no longer passes").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts a guest and waits for five trials"]
async fn long_an_mtu_is_undone_only_if_it_breaks_large_packets_of_a_storage_server() {
    if !has_qemu() {
        return;
    }
    let Some(lab) = hosts(2).await else { return };
    // The second node is no member. Its API stands in for an iSCSI portal.
    let (node, server) = (lab.node(1), lab.node(2));
    cli::done(node, &["create", "lab"]).await;
    wait::votes_until(node, "quorum", |votes| votes.quorate).await;
    create(node, "101", &[]).await;
    done(node, &["start", "101"]).await;
    let session = format!(
        "mkdir -p sys/class; cd sys/class; mkdir -p iscsi_session/session1 iscsi_connection/connection1:0
        echo 60 >iscsi_session/session1/recovery_tmo; cd iscsi_connection/connection1:0
        echo {} >persistent_address; echo 8006 >persistent_port",
        server.address()
    );
    sh(node, &session).await;

    // The switch has an MTU of 1500, which the MSS respects as long as the server does.
    network(node, "set eth0 --mtu 9000").await;
    network(node, ACCEPTED).await;
    network(node, "set eth0 --mtu 1500").await;
    network(node, ACCEPTED).await;
    sh(server, "ip link set eth0 mtu 9000").await;
    network(node, "set eth0 --mtu 9000").await;
    fails(node, ACCEPTED, &["NETWORK_ROLLED_BACK", "the iSCSI portal", "with full-sized packets"]).await;

    network(node, "set eth0 --mtu 1300").await;
    fails(node, ACCEPTED, &["NETWORK_ROLLED_BACK", "the packet size of established connections"]).await;
    sh(node, "grep -qx 1500 /sys/class/net/eth0/mtu").await;
    done(node, &["stop", "101"]).await;
    network(node, "apply --yes").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute"]
async fn long_a_replicated_vm_needs_an_acceptance_on_both_nodes_and_outlives_a_mistake() {
    if !has_qemu() {
        return;
    }
    let Some(lab) = hosts(3).await else { return };
    lab.form().await;
    let (primary, replica) = (lab.node(1), lab.node(2));
    network(primary, "convert --all-nodes --yes").await;
    let is_current = r#"pvecm cfg get priv/quorate/replication/sync/100.json | grep -q '"state":"current"'"#;
    sh(
        primary,
        "qm create 100 --memory 16 --vga none --kvm 0 --virtio0 local:0.004
        pvesr create-local-job 100-0 hp2 --mode sync; qm start 100",
    )
    .await;
    until(primary, is_current).await;
    let qemu = pid(primary, "100").await;
    for node in lab.all() {
        network(node, CUT_OFF).await;
    }
    network(lab.node(3), "apply --dry-run").await;
    for node in [primary, replica] {
        fails(node, "apply --yes", &["NETWORK_INTERRUPTS_GUESTS", "replication of running VMs (100)"]).await;
    }

    fails(replica, ACCEPTED, &["NETWORK_ROLLED_BACK"]).await;
    wait::quorate_with(&lab.all(), &[1, 2, 3]).await;
    until(primary, &format!("pvesr schedule-now 100-0; {is_current}")).await;
    status_is(primary, "100", "running").await;
    assert_eq!(pid(primary, "100").await, qemu);
    run_ok(primary, "pvesr", &["verify", "100-0"]).await;
}

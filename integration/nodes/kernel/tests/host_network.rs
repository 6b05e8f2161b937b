//! Network trials with bonds, VLANs, a VLAN-aware bridge, soft mounts and a short NFS lease.

use cluster_tests::{Lab, cli, findings::sh, networks};
use kernel_tests::{require_vm, shares};

/// Nodes with ifupdown2; `None` if that is not available.
async fn hosts(count: u8) -> Option<Lab> {
    require_vm();
    // Each node has its own mount namespace, as under systemd.
    kernel_tests::sh("mount --make-rshared /");
    let lab = Lab::nodes_apart(count).await;
    let is_installed = lab.all().into_iter().all(|node| networks::install_ifupdown2(node, ""));
    is_installed.then_some(lab)
}

#[tokio::test]
#[ignore = "needs a boot of its own; run-tests --long"]
async fn long_guests_keep_their_vlans_through_changes_of_a_bond_and_a_rollback() {
    let Some(lab) = hosts(1).await else { return };
    sh(lab.node(1), concat!("sh ", env!("CARGO_MANIFEST_DIR"), "/tests/host_network.sh")).await;
}

#[tokio::test]
#[ignore = "needs a boot of its own; run-tests --long"]
async fn long_one_request_creates_a_vlan_on_all_nodes_or_on_some() {
    let Some(lab) = hosts(2).await else { return };
    lab.form().await;
    let (first, second) = (lab.node(1), lab.node(2));
    sh(first, "pvenode network create eth2.50 --type vlan --all-nodes --yes").await;
    sh(first, "pvenode network create eth2.60 --type vlan --nodes hp2 --yes").await;
    for (node, host) in [(first, 1), (second, 2)] {
        let script = format!(
            "grep 'iface eth2.50' etc/network/interfaces; ip -d link show eth2.50 | grep 'id 50'
            ip address add 10.50.0.{host}/24 dev eth2.50"
        );
        sh(node, &script).await;
    }
    sh(first, "ping -c 1 -w 30 10.50.0.2; test ! -e /sys/class/net/eth2.60").await;
    sh(second, "grep 'iface eth2.60' etc/network/interfaces; test -e /sys/class/net/eth2.60").await;
}

#[tokio::test]
#[ignore = "needs a boot of its own; run-tests --long"]
async fn long_a_soft_mount_or_a_short_lease_prevents_a_trial_only_if_guests_can_write_to_it() {
    let Some(lab) = hosts(1).await else { return };
    let node = lab.node(1);
    shares::cifs_section("soft");
    shares::nfs_section("soft");
    shares::stop_nfs();
    kernel_tests::sh("echo 60 >/proc/fs/nfsd/nfsv4leasetime");
    shares::resume_nfs();
    lab.form().await;
    let root = node.root().as_path().display();
    let password = shares::CIFS_SECRET.trim().trim_start_matches("password=");
    let host = |script: &str| {
        kernel_tests::sh(&format!(
            "cd '{root}'; smb() {{ PASSWD='{password}' mount.cifs //127.0.0.1/disks \"$1\" -o username=root,nosharesock,$2; }}
             {script}"
        ));
    };
    let rejected = async |user: &str, point: &str| {
        let error = format!("NETWORK_CONFIG_INVALID.*{user} uses {root}/{point}, which is mounted soft");
        sh(node, &format!("pvenode network apply --yes 2>&1 | tee -a /dev/stderr | grep \"{error}\"")).await;
    };
    host(
        "mkdir -p mnt/pve/old 'my nas' nfs; ln -s 'my nas' link; smb mnt/pve/old soft; smb 'my nas' soft
          mount -t nfs4 127.0.0.1:/soft nfs -o softerr",
    );
    sh(node, "pvenode network create vmbr1 --type bridge").await;

    // As release 0.2.0 has mounted it.
    cli::put(node, "storage.cfg", "cifs: old\n\tcontent images\n").await;
    rejected("storage 'old'", "mnt/pve/old").await;
    cli::put(node, "storage.cfg", "cifs: old\n\tcontent backup,iso\n\ndir: disks\n\tpath /link/soft\n").await;
    rejected("storage 'disks'", "my nas").await;
    host("for _ in $(seq 30); do umount 'my nas' && break; sleep 1; done; smb 'my nas' hard");

    let (path, config) = ("nodes/hp1/lxc/200.conf", format!("mp0: {root}/nfs/data,mp=/data"));
    shares::stop_nfs();
    cli::put(node, path, &format!("{config}\n")).await;
    rejected("CT 200", "nfs").await;
    shares::resume_nfs();
    cli::put(node, path, &format!("{config},ro=1\n")).await;
    rejected("the host", "nfs").await;
    let backups = "cifs: old\n\tcontent backup,iso\n\ndir: dumps\n\tpath /nfs\n\tcontent backup\n";
    cli::put(node, "storage.cfg", &format!("{backups}\ndir: disks\n\tpath /link/soft\n")).await;
    sh(node, "pvenode network apply --yes; grep vmbr1 etc/network/interfaces").await;

    // The client reports the server's lease, which matters only while the VM runs.
    host("mkdir leased; mount -t nfs4 127.0.0.1:/soft leased -o hard,nosharecache");
    cli::put(node, "storage.cfg", &format!("{backups}\ndir: leased\n\tpath /leased\n")).await;
    // Firmware that only halts, since emulation within emulation is expensive.
    std::fs::write(format!("{root}/halt"), [0xf4; 1 << 16]).unwrap();
    let script = r#"qm create 100 --memory 16 --kvm 0 --vga none --args "-bios $PWD/halt" --virtio0 leased:0.01 --start
        pvenode network set vmbr1 --mtu 1400
        pvenode network apply --yes 2>&1 | tee -a /dev/stderr |
            grep 'NETWORK_CONFIG_INVALID.*/leased, whose NFS lease is only 60 s (100)'
        qm stop 100
        pvenode network apply --yes"#;
    sh(node, script).await;
    host("umount --lazy leased mnt/pve/old 'my nas' nfs");
}

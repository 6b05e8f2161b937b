//! VMs on Ceph through QEMU's own RBD driver. The kernel test VM walks the whole table of operations, for every type.

#[path = "../../kernel/tests/operations/cluster.rs"]
mod cluster;
#[path = "../../kernel/tests/operations/table.rs"]
mod table;

use std::net::Ipv4Addr;

use ceph_fixture::Ceph;
use cluster_tests::Lab;
use guest_tests::{
    agent::Agent,
    done, ha, has_qemu,
    linux::{self, Image},
    qm_line,
};

use self::{
    cluster::{Cluster, eventually},
    table::Subject,
};

/// The rows that need the kernel's RBD driver.
const KERNEL_ROWS: [&str; 3] = [
    "UEFI, TPM and cloud-init volumes",
    "container, with snapshots and moves",
    "linked clone of a container",
];

/// Three nodes with the RBD storage `s`.
async fn cluster_on(ceph: &Ceph) -> (Lab, Cluster) {
    let lab = Lab::cluster(3).await;
    let program = playground::bin_dir().expect("the programs are built").join("playground");
    let cluster = Cluster { program, directory: lab.playground().dir().to_owned() };
    let local = "dir: local\n\tpath /var/lib/vz\n\tcontent images,backup\n\n";
    cluster.put("priv/ceph/s.keyring", &ceph.keyring());
    cluster.put("storage.cfg", &format!("{local}{}", ceph.section("s")));
    (lab, cluster)
}

async fn walk(wanted: impl Fn(&str) -> bool) {
    let Some(ceph) = has_qemu().then(|| Ceph::start(Ipv4Addr::LOCALHOST)).flatten() else { return };
    let (_lab, cluster) = cluster_on(&ceph).await;
    let subject = Subject { kind: "rbd", has_files: false, used: &|| table::rbd_usage(&ceph) };
    tokio::task::block_in_place(|| table::walk(&cluster, &subject, wanted));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_on_rbd_is_snapshotted_with_its_memory_and_migrates() {
    walk(|operation| matches!(operation, "snapshot with RAM" | "live migration")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts a Ceph cluster"]
async fn long_a_forced_restore_frees_saved_memory_and_names_the_snapshots_that_it_keeps() {
    let Some(ceph) = has_qemu().then(|| Ceph::start(Ipv4Addr::LOCALHOST)).flatten() else { return };
    let (_lab, cluster) = cluster_on(&ceph).await;
    tokio::task::block_in_place(|| {
        cluster.create_counter(100, "s:0");
        cluster.on(1, "qm set 100 --scsi1 s:0.004,backup=0");
        cluster.on(1, "qm start 100");
        cluster.write(1, 100, "scsi1", "1M", 5);
        for line in ["qm snapshot 100 old --vmstate 1", "qm stop 100", "vzdump 100 --storage local"] {
            cluster.on(1, line);
        }
        let archive = &cluster.list(1, "local", "backup")[0];

        let log = cluster.on(1, &format!("qmrestore {archive} 100 --force --storage s"));

        assert!(log.contains("snapshot 'old' stays on s:vm-100-disk-1"), "{log}");
        assert_eq!(cluster.list(1, "s", "images"), ["s:vm-100-disk-1", "s:vm-100-disk-2"]);
        for line in ["qm delsnapshot 100 old", "qm delsnapshot 100 other --force"] {
            assert!(cluster.try_on(1, line).is_err_and(|error| error.contains("SNAPSHOT_UNKNOWN")), "{line}");
        }
        assert!(ceph.rbd(&["snap", "ls", "vm-100-disk-1"]).contains("old"));
        for line in [
            "delsnapshot 100 old --force",
            "set 100 --scsi1 s:vm-100-disk-1",
            "start 100",
            "snapshot 100 old --vmstate 1",
        ] {
            cluster.on(1, &format!("qm {line}"));
        }
        cluster.assert_holds(1, 100, "scsi1", &["5 1M 64k"]);
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts a Ceph cluster"]
async fn long_a_vm_on_rbd_moves_through_a_pipe() {
    let Some(ceph) = has_qemu().then(|| Ceph::start(Ipv4Addr::LOCALHOST)).flatten() else { return };
    let (_lab, cluster) = cluster_on(&ceph).await;
    tokio::task::block_in_place(|| {
        cluster.create_counter(100, "s:0");
        cluster.on(1, "sh -c 'vzdump 100 --stdout | qmrestore - 101 --storage s --start'");
        cluster.write(1, 101, "scsi0", "2M", 5);
        cluster.on(1, "sh -c 'vzdump 101 --stdout | qmrestore - 102 --storage s'");
        let volumes = cluster.list(1, "s", "images");

        let cut = cluster
            .try_on(1, "sh -c 'vzdump 100 --stdout --compress 0 | head -c 40k | qmrestore - 102 --force'");

        assert!(cut.as_ref().is_err_and(|error| error.contains("ARCHIVE_UNUSABLE")), "{cut:?}");
        assert_eq!(cluster.list(1, "s", "images"), volumes);
        cluster.assert_disk(1, 102, 5);
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn long_the_table_holds_for_rbd_without_the_kernel_driver() {
    walk(|operation| !KERNEL_ROWS.contains(&operation)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "boots Linux twice"]
async fn long_linux_fails_over_on_rbd_with_what_it_had_written() {
    let Some(image) = Image::get().await else { return };
    let Some(ceph) = Ceph::start(Ipv4Addr::LOCALHOST) else { return };
    let (lab, _) = cluster_on(&ceph).await;
    let first = lab.node(1);
    // The VM has no NIC, and so no route out of this machine.
    let create = format!(
        "create 9000 --memory 256 --kvm 0 --agent 1 --ostype l26 --scsihw virtio-scsi-single --boot order=scsi0 \
         --scsi0 s:0,import-from={} --ide2 s:cloudinit --args",
        image.path().display()
    );
    done(first, &create.split_whitespace().chain([linux::ARGS]).collect::<Vec<_>>()).await;
    qm_line(first, "template 9000").await;
    qm_line(first, "clone 9000 100 --name web1").await;
    qm_line(first, "start 100").await;
    ha(first, &["add", "vm:100"]).await;
    let is_guarded = |node: usize| lab.node(node).root().run_dir().join("guests/100/guard.pid").exists();
    let guarded_on = |nodes: &[usize]| {
        let find = || nodes.iter().copied().find(|node| is_guarded(*node)).ok_or_else(String::new);
        tokio::task::block_in_place(|| eventually("HA guards the VM", find))
    };
    guarded_on(&[1]);
    let mut agent = Agent::connect(first, "100").await;
    linux::wait_for_cloud_init(&mut agent).await;
    let checksum = agent.sh("head -c 4M /dev/urandom >/root/data; sync; md5sum /root/data").await;

    first.kill(None).await.expect("the node runs");

    let mut agent = Agent::connect(lab.node(guarded_on(&[2, 3])), "100").await;
    assert_eq!(agent.sh("md5sum /root/data").await, checksum);
    // The write needs the image's exclusive lock, which the dead client held.
    assert_eq!(agent.sh("echo new >/root/data; sync; hostname").await, "web1");
}

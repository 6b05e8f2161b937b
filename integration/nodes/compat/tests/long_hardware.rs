//! A snapshot with memory of release 0.1.0 returns the VM to the devices of that release.

use cluster_tests::Lab;
use compat_tests::{
    nodes::{self, ok},
    release::{Release, current_programs},
};
use guest_tests::{counted, create_qcow2, has_qemu, pci_addresses};
use playground::Setup;

/// Devices on every bus, and settings that 0.1.0 ignored.
const DEVICES: &str = "qm set 100 --memory 32 --vga std --net0 virtio,queues=2 --net1 e1000 --agent 1 --ostype win11 \
    --cpu x86-64-v2-AES,flags=-aes --scsihw virtio-scsi-single --scsi8 local:0.004,format=qcow2,iothread=1,ssd=1 \
    --sata1 local:0.004,format=qcow2 --ide1 none,media=cdrom --boot order=virtio0 --bios ovmf";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of release 0.1.0"]
async fn long_a_released_snapshot_with_memory_keeps_its_layout_until_a_cold_start() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::stopped(&Setup::default(), &Release::first().programs()).await;
    nodes::start(&lab).await;
    lab.form().await;
    nodes::share_storage(&lab).await;
    let old = lab.node(1);
    create_qcow2(old, "100").await;
    ok(old, &DEVICES.split_whitespace().collect::<Vec<_>>().join(" ")).await;
    ok(old, "qm start 100").await;
    counted(old, "100", 2).await;
    let layout = pci_addresses(old, "100").await;
    ok(old, "qm snapshot 100 old --vmstate").await;
    ok(old, "qm stop 100").await;
    for node in lab.all() {
        node.stop().await.expect("the daemons stop");
    }
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number).with_bin_dir(&current_programs()));
    for node in [&first, &second, &third] {
        node.start().await.expect("the daemons start");
    }
    lab.settled(&lab.all()).await;

    for (node, command, then) in [
        (&first, "qm rollback 100 old", &first),
        (&first, "qm migrate 100 hp2 --online", &second),
        (&second, "qm snapshot 100 new --vmstate", &second),
        (&second, "qm set 100 --delete bios", &second),
    ] {
        ok(node, command).await;
        counted(then, "100", 2).await;
        assert_eq!(pci_addresses(then, "100").await, layout, "{command}");
    }

    ok(&second, "qm stop 100").await;
    ok(&second, "qm start 100").await;
    counted(&second, "100", 2).await;
    assert_eq!(pci_addresses(&second, "100").await["net0"], "00:12.0");

    ok(&second, "qm rollback 100 new").await;
    counted(&second, "100", 2).await;
    assert_eq!(pci_addresses(&second, "100").await, layout);
}

//! A VM that release 0.1.0 started keeps its devices for as long as its memory lives.

use cluster_tests::Lab;
use compat_tests::{
    nodes::{self, ok},
    release::{Release, current_programs},
};
use guest_tests::{counted, create_qcow2, has_qemu, pci_addresses, qm};
use playground::Setup;

/// Devices on every bus, and settings that 0.1.0 ignored.
const DEVICES: &str = "qm set 100 --memory 32 --vga std --net0 virtio,queues=2 --net1 e1000 --agent 1 --ostype win11 \
    --cpu x86-64-v2-AES,flags=-aes --scsihw virtio-scsi-single --scsi8 local:0.004,format=qcow2,iothread=1,ssd=1 \
    --sata1 local:0.004,format=qcow2 --ide1 none,media=cdrom --boot order=virtio0 --bios ovmf";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of release 0.1.0"]
async fn long_a_released_vm_keeps_its_layout_across_migration_and_rollback_until_a_cold_start() {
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
    let [second, third] = [2, 3].map(|number| lab.node(number).with_bin_dir(&current_programs()));
    for node in [&second, &third] {
        node.stop().await.expect("the daemons stop");
        node.start().await.expect("the daemons start");
        lab.settled(&lab.all()).await;
    }

    for (node, command, then) in [
        (old, "qm migrate 100 hp2 --online", &second),
        (&second, "qm migrate 100 hp3 --online", &third),
        (&third, "qm snapshot 100 new --vmstate", &third),
        (&third, "qm set 100 --delete bios", &third),
    ] {
        ok(node, command).await;
        counted(then, "100", 2).await;
        assert_eq!(pci_addresses(then, "100").await, layout, "{command}");
    }

    ok(&third, "qm stop 100").await;
    ok(&third, "qm start 100").await;
    counted(&third, "100", 2).await;
    assert_eq!(pci_addresses(&third, "100").await["net0"], "00:12.0");
    let said = qm(&third, &["migrate", "100", "hp1", "--online"]).await;
    assert!(!said.ok && said.err.contains("upgrade it first"), "{said:?}");

    for snapshot in ["old", "new"] {
        ok(&third, &format!("qm rollback 100 {snapshot}")).await;
        counted(&third, "100", 2).await;
        assert_eq!(pci_addresses(&third, "100").await, layout, "{snapshot}");
    }
}

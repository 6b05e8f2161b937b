//! Devices and directories of the host in guests, and a container's volumes on the host, with real LXC and QEMU.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{
    agent::Agent,
    containers::{SYSTEM, has_lxc, image, install_system, status_is},
    done, has_qemu,
    linux::{self, Image},
    run, run_ok,
};
use playground::Node;

/// Runs a command that must succeed.
async fn ok(node: &Node, line: &str) -> String {
    let words: Vec<&str> = line.split_whitespace().collect();
    run_ok(node, words[0], &words[1..]).await
}

/// Runs a command that must succeed or fail with this text on standard error.
async fn reports(node: &Node, line: &str, succeeds: bool, text: &str) {
    let words: Vec<&str> = line.split_whitespace().collect();
    let said = run(node, words[0], &words[1..]).await;
    assert!(said.ok == succeeds && said.err.contains(text), "{line}: {said:?}");
}

/// Runs a script in a container, which must succeed.
///
/// Without AppArmor, `lxc-attach` loses the `mknod` filter of about one session in a hundred, and then reports a failure whatever
/// the script does. Such a session is repeated before the script begins.
async fn sh(node: &Node, vmid: &str, script: &str) -> String {
    const LOST: &str = "LXC has lost the filter";
    let script = format!(
        "if mknod /none/none c 1 3 2>&1 | grep -q 'not implemented'; then echo {LOST}; exit; fi; {script}"
    );
    for _ in 0..5 {
        let said = run(node, "pct", &["exec", vmid, "--", "sh", "-ec", &script]).await;
        if said.out.trim() != LOST {
            assert!(said.ok, "{script}: {said:?}");
            return said.out;
        }
    }
    panic!("container {vmid} has no handler for mknod");
}

async fn restart_guestd(node: &Node) {
    let old = node.pid("guestd");
    node.kill(Some("guestd")).await.expect("guestd runs");
    wait::until("a new guestd serves", async || {
        (node.pid("guestd") != old && run(node, "qm", &["list"]).await.ok).then_some(()).ok_or("it does not")
    })
    .await;
}

fn allocated(file: &Path) -> u64 {
    fs::metadata(file).expect("it exists").blocks() * 512
}

#[tokio::test(flavor = "multi_thread")]
async fn scenarios_on_one_cluster() {
    if !has_lxc() || !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let node = lab.node(1);
    install_system(node);
    let create = |vmid: u32| format!("pct create {vmid} {SYSTEM} --rootfs local:0.016 --tty 0");
    ok(node, &format!("{} --unprivileged 0 --mp0 local:0.016,mp=/data", create(101))).await;
    ok(node, &format!("{} --unprivileged --features mknod=1", create(102))).await;
    a_mounted_container_has_no_other_writer(node).await;
    a_container_creates_only_harmless_nodes(node).await;
    a_trim_frees_the_image(node).await;
    containers_get_devices(node).await;
    the_options_of_qm_work(node).await;
    ok(node, "pct stop 101").await;
    ok(node, "ha-manager add ct:101 --state stopped").await;
    for command in ["mount", "df", "fstrim", "fsck"] {
        reports(node, &format!("pct {command} 101"), false, "HA_MANAGED").await;
    }
}

/// Leaves both containers running, 102 since before a restart of guestd.
async fn a_mounted_container_has_no_other_writer(node: &Node) {
    let said = ok(node, "pct mount 101").await;
    let path = said.split('\'').nth(1).expect("a quoted path");
    let root = || PathBuf::from(format!("/proc/{}/root{path}", node.pid("guestd").expect("it runs")));
    // Its mount namespace gets a copy of that mount.
    ok(node, "pct start 102").await;
    sh(node, "102", "mknod /tmp/before c 1 3").await;
    restart_guestd(node).await;
    fs::write(root().join("data/note"), "repaired").expect("it is mounted");
    for line in [
        "pct start 101 --skiplock",
        "pct destroy 101 --skiplock",
        "pct unlock 101",
        "pct fsck 101",
        "pct migrate 101 hp2",
        // The first attempt has left no record behind.
        "pct migrate 101 hp2 --restart",
        "vzdump 101",
    ] {
        reports(node, line, false, "mounted").await;
    }
    reports(node, "pct mount 102", false, "GUEST_RUNNING").await;
    let open = fs::File::open(root().join("data/note")).expect("it exists");
    reports(node, "pct unmount 101", false, "ROOT_MOUNTED").await;
    drop(open);
    ok(node, "pct unmount 101").await;
    assert!(!root().exists());
    ok(node, "pct start 101").await;
    assert_eq!(sh(node, "101", "cat /data/note").await, "repaired");
}

async fn a_container_creates_only_harmless_nodes(node: &Node) {
    let script = "cd /tmp; ln -s / up; mknod up/../zero c 1 5; mknod fifo p; stat -c %u:%a:%t,%T /zero; head -c3 /zero | wc -c";
    assert_eq!(sh(node, "102", script).await, "0:644:1,5\n3\n");
    for device in ["c 1 1", "c 5 1", "b 1 3"] {
        let said = sh(node, "102", &format!("! mknod /tmp/no {device} 2>&1")).await;
        assert!(said.contains("not permitted"), "{device}: {said}");
    }
    sh(node, "102", "chmod 777 /tmp; su web -c 'touch /tmp/own && ! mknod /tmp/no c 1 3'").await;
}

async fn a_trim_frees_the_image(node: &Node) {
    for is_running in [true, false] {
        sh(node, "101", "head -c 6000000 /dev/urandom >/big; sync -f /big; rm /big; sync -f /").await;
        if !is_running {
            ok(node, "pct stop 101 --overrule-shutdown 1").await;
        }
        let before = allocated(&image(node, "101"));
        let said = ok(node, &format!("pct fstrim 101 --ignore-mountpoints {}", u8::from(is_running))).await;
        assert_eq!(said.contains("/data: "), !is_running, "{said}");
        assert!(allocated(&image(node, "101")) + 5_000_000 < before, "{said}");
        assert!(
            ok(node, "pct df 101")
                .await
                .lines()
                .any(|line| line.starts_with("mp0") && line.ends_with("/data"))
        );
    }
}

async fn containers_get_devices(node: &Node) {
    ok(node, "pct stop 102").await;
    for vmid in ["101", "102"] {
        ok(node, &format!("pct set {vmid} --dev0 /dev/missing")).await;
        reports(node, &format!("pct start {vmid}"), false, "dev0: this node has no device").await;
        ok(
            node,
            &format!(
                "pct set {vmid} --dev0 /dev/net/tun,gid=33,mode=0640 --dev1 /dev/loop-control,deny-write=1"
            ),
        )
        .await;
        ok(node, &format!("pct start {vmid}")).await;
        let script = "stat -c %u:%g:%a /dev/net/tun; : <>/dev/net/tun </dev/loop-control >/dev/null; ! (: <>/dev/loop-control)";
        assert_eq!(sh(node, vmid, script).await, "0:33:640\n");
    }
    reports(node, "pct migrate 101 hp2 --restart", false, "dev0 (/dev/net/tun) is a device").await;
    reports(node, "pct destroy 102 --force 0", false, "GUEST_RUNNING").await;
    cli::put(node, "nodes/hp1/lxc/103.conf", "rootfs: local:102/vm-102-disk-0.raw\n").await;
    reports(node, "pct destroy 102 --force", false, "103").await;
    status_is(node, "102", "running").await;
    cli::put(node, "nodes/hp1/lxc/103.conf", "memory: 16\n").await;
    ok(node, "pct destroy 102 --force").await;
    assert!(!image(node, "102").exists());
    status_is(node, "101", "running").await;
    cli::put(node, "nodes/hp1/lxc/103.conf", "memory: 16\nlxc.cap.drop: b\nlxc.cap.drop: a\n").await;
    assert_eq!(ok(node, "pct config 103").await, "memory: 16\nlxc.cap.drop: b\nlxc.cap.drop: a\n");
}

async fn the_options_of_qm_work(node: &Node) {
    ok(
        node,
        "qm create 100 --memory 16 --vga none --kvm 0 --freeze --tags old --scsi0 local:0.001,format=qcow2",
    )
    .await;
    ok(node, "qm snapshot 100 first").await;
    ok(node, "qm set 100 --tags= --memory 32 --usb0 host=ffff:ffff --scsi1 local:0.001").await;
    reports(node, "qm set 100 --delete scsi1 --force", true, "deleted local:100/vm-100-disk-1.raw").await;
    assert!(ok(node, "qm config 100 --snapshot first").await.contains("memory: 16\n"));
    assert!(!ok(node, "qm config 100").await.contains("tags"));
    reports(node, "qm set 100 --memroy 16", false, "did you mean 'memory'?").await;
    reports(node, "qm set 100 --boot order=scsi5", true, "'scsi5' is ignored").await;
    reports(node, "qm start 100", true, "usb0: USB device ffff:ffff is not plugged in").await;
    reports(node, "qm start 100", false, "already running").await;
    reports(node, "qm suspend 100 --todisk 1", false, "'qm suspend --todisk' is not supported").await;
    reports(node, "qm stop 100 --keepActive 1", true, "'qm stop --keepActive' is ignored").await;
}

/// Boots the Linux guest as VM 100 on the first node.
async fn boot(lab: &Lab, image: &Image, options: &str) -> Agent {
    image.instantiate(&crate::linux::shared_storage(lab).await, "100").await;
    let create = format!(
        "create 100 --memory 256 --kvm 0 --virtio0 shared:100/vm-100-disk-0.qcow2,backup=0 {options} --start --args"
    );
    done(lab.node(1), &create.split_whitespace().chain([linux::ARGS]).collect::<Vec<_>>()).await;
    Agent::connect(lab.node(1), "100").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: minutes without KVM"]
async fn long_a_vm_trims_its_disks_after_a_move_and_a_migration() {
    let Some(image) = Image::get().await else { return };
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    let options = "--agent 1,fstrim_cloned_disks=1 --virtio1 local:0.06,discard=on,format=qcow2";
    boot(&lab, &image, options).await.sh("mkfs.ext4 -q /dev/vdb; mount /dev/vdb /mnt").await;
    for (line, owner) in [
        ("qm disk move 100 virtio1 --storage local --format raw --delete 1", node),
        ("qm migrate 100 hp2 --online --with-local-disks", other),
    ] {
        Agent::connect(node, "100")
            .await
            .sh("yes | head -c 30M >/mnt/big; sync; rm /mnt/big; umount /mnt; mount /dev/vdb /mnt")
            .await;
        ok(node, line).await;
        let disk = guest_tests::setting(owner, "100", "virtio1").await;
        let path = ok(owner, &format!("pvesm path {}", disk.split(',').next().unwrap())).await;
        wait::until("the copy is trimmed", async || {
            let bytes = allocated(Path::new(path.trim()));
            if bytes < 20 << 20 { Ok(()) } else { Err(bytes.to_string()) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: minutes without KVM"]
async fn long_a_vm_keeps_its_shared_directory_and_its_node() {
    if ["/usr/libexec/virtiofsd", "virtiofsd"]
        .iter()
        .all(|name| Command::new(name).arg("--version").output().is_err())
    {
        return test_support::skip::not_tested("virtiofsd is not installed");
    }
    let Some(image) = Image::get().await else { return };
    let (lab, directory) = (Lab::cluster(2).await, tempfile::tempdir().unwrap());
    let (node, shared) = (lab.node(1), directory.path().canonicalize().unwrap());
    cli::put(node, "mapping/directory.cfg", &format!("media\n\tmap node=hp1,path={}\n", shared.display()))
        .await;
    let options =
        "--agent 1 --virtiofs0 media,cache=never,expose-acl=1,direct-io=1 --virtio1 local:0.001,format=qcow2";
    boot(&lab, &image, options).await.sh("mount -t virtiofs media /mnt; echo one >/mnt/log").await;

    restart_guestd(node).await;
    ok(node, "vzdump 100").await;
    reports(node, "qm snapshot 100 warm --vmstate 1", false, "virtiofs0").await;
    ok(node, "qm snapshot 100 cold").await;
    reports(node, "qm migrate 100 hp2 --online --with-local-disks", false, "virtiofs0").await;

    Agent::connect(node, "100").await.sh("echo two >>/mnt/log").await;
    assert_eq!(fs::read_to_string(shared.join("log")).unwrap(), "one\ntwo\n");
    let daemon = fs::read_to_string(node.root().run_dir().join("guests/100/virtiofs0.pid")).unwrap();
    ok(node, "qm stop 100").await;
    assert!(fs::read(format!("/proc/{}/cmdline", daemon.trim())).unwrap_or_default().is_empty());
}

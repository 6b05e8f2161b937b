//! `onboot` with concurrent starts, with a late storage and after a power loss, the node's options, and `pvenode startall` and `stopall`.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{containers, has_qemu, status, status_is};
use playground::Node;
use serde_json::Value;

use super::{cut_power, fails, file, logs, sh};

/// Creates `onboot` VMs from 100 on, and boots the node without the storage `nas`.
async fn boot_without_nas(node: &Node, guests: &[&str]) -> Instant {
    fs::create_dir(file(node, "export")).expect("a directory");
    symlink(file(node, "export"), file(node, "nas")).expect("a link");
    sh(node, "pvesm add dir nas --path /nas --content images").await;
    for (vmid, more) in (100..).zip(guests) {
        sh(node, &format!("qm create {vmid} --memory 16 --vga none --kvm 0 --onboot 1 {more}")).await;
    }
    cut_power(&[node]).await;
    fs::rename(file(node, "export"), file(node, "away")).expect("our directory");
    let booted = Instant::now();
    node.start().await.expect("the node boots");
    booted
}

fn restore_nas(node: &Node) {
    fs::rename(file(node, "away"), file(node, "export")).expect("our directory");
}

#[tokio::test(flavor = "multi_thread")]
async fn onboot_guests_wait_for_the_delay_and_their_storage() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    sh(node, "pvenode config set --startall-onboot-delay 4").await;
    let booted = boot_without_nas(node, &["--virtio0 nas:0.01", "--virtio0 nas:0.01", ""]).await;
    status_is(node, "102", "running").await;
    assert!(booted.elapsed() >= Duration::from_secs(4));
    logs(node, "guestd", "guest 101 starts when its storage is available").await;

    sh(node, "qm stop 100").await;
    wait::until("only 101 to wait", async || {
        let waiting = fs::read_to_string(node.root().run_dir().join("guests/started")).unwrap_or_default();
        (waiting == "101\n").then_some(()).ok_or(waiting)
    })
    .await;
    node.kill(Some("guestd")).await.expect("it runs");
    restore_nas(node);
    status_is(node, "101", "running").await;
    assert_eq!(status(node, "100").await, "stopped");

    let states = async || [status(node, "100").await, status(node, "101").await, status(node, "102").await];
    fails(node, "pvenode stopall --vms 101 --timeout 100ms --force-stop 0", "GUESTS_FAILED").await;
    assert_eq!(states().await, ["stopped", "running", "running"]);
    sh(node, "pvenode stopall --timeout 1").await;
    sh(node, "qm set 100 --onboot 0").await;
    sh(node, "pvenode startall --vms 100,102").await;
    assert_eq!(states().await, ["stopped", "stopped", "running"]);
    sh(node, "pvenode startall --force 1").await;
    assert_eq!(states().await, ["running"; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_onboot_guest_starts_if_its_own_hook_mounts_its_storage() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    cli::put(node, "storage.cfg", "dir: local\n\tpath /var/lib/vz\n\tcontent images,snippets\n").await;
    let (hook, away, export) =
        (file(node, "var/lib/vz/snippets/mount"), file(node, "away"), file(node, "export"));
    let (away, export) = (away.display(), export.display());
    fs::create_dir_all(hook.parent().expect("a directory")).expect("created");
    fs::write(&hook, format!("#!/bin/sh\n[ ! -d {away} ] || mv {away} {export}\n")).expect("written");
    fs::set_permissions(&hook, fs::Permissions::from_mode(0o755)).expect("changed");
    boot_without_nas(node, &["--virtio0 nas:0.01 --hookscript local:snippets/mount"]).await;
    status_is(node, "100", "running").await;
}

/// Records the start phases. No guest starts before the number of guests in the file `together` have begun to.
const BARRIER_HOOK: &str = r#"#!/bin/sh
cd "$QUORATE_ROOT"
case $2 in *-start) echo "$2 $1" >>phases ;; *) exit ;; esac
while [ "$2" = pre-start ] && [ "$(grep -c pre-start phases)" -lt "$(cat together)" ]; do sleep 0.05; done
"#;

/// Waits until 103 runs. Checks that it has begun after 100 to 102, and returns the most starts that were under way at once.
async fn most_concurrent_starts(node: &Node) -> i32 {
    let phases = wait::until("the last guest has started", async || {
        let phases = fs::read_to_string(file(node, "phases")).unwrap_or_default();
        if phases.contains("post-start 103") { Ok(phases) } else { Err(phases) }
    })
    .await;
    fs::remove_file(file(node, "phases")).expect("our file");
    assert!(phases.lines().count() == 8 && phases.ends_with("pre-start 103\npost-start 103\n"), "{phases}");
    let (mut open, mut most) = (0, 0);
    for line in phases.lines() {
        open += if line.starts_with("pre") { 1 } else { -1 };
        most = most.max(open);
    }
    most
}

#[tokio::test(flavor = "multi_thread")]
async fn guests_of_one_order_start_together_up_to_max_workers() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    cli::put(node, "storage.cfg", "dir: local\n\tpath /var/lib/vz\n\tcontent images,snippets\n").await;
    cli::put(node, "datacenter.cfg", "max_workers: 2\n").await;
    let hook = file(node, "var/lib/vz/snippets/barrier");
    fs::create_dir_all(hook.parent().expect("a directory")).expect("created");
    fs::write(&hook, BARRIER_HOOK).expect("written");
    fs::set_permissions(&hook, fs::Permissions::from_mode(0o755)).expect("changed");
    for (vmid, order) in [(100, 1), (101, 1), (102, 1), (103, 2)] {
        let options = "--memory 16 --vga none --kvm 0 --onboot 1 --hookscript local:snippets/barrier";
        sh(node, &format!("qm create {vmid} {options} --startup order={order},down=0")).await;
    }

    fs::write(file(node, "together"), "3").expect("written");
    sh(node, "pvenode startall --max-workers 3").await;
    assert_eq!(most_concurrent_starts(node).await, 3);

    fs::write(file(node, "together"), "2").expect("written");
    cut_power(&[node]).await;
    node.start().await.expect("the node boots");
    assert_eq!(most_concurrent_starts(node).await, 2);
}

/// Leaves the image of a stopped container as a power loss does.
fn crash_image(node: &Node, vmid: &str) {
    let image = containers::image(node, vmid);
    fs::rename(containers::crashed_copy(&image), image).expect("the copy exists");
}

fn removed_marks(node: &Node) -> usize {
    fs::read_to_string(node.log("guestd"))
        .unwrap_or_default()
        .matches("removed this host's stale mount mark")
        .count()
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_power_loss_containers_on_a_local_storage_start_without_a_wait_and_on_different_cpus() {
    if !containers::has_lxc() {
        return;
    }
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    for vmid in ["141", "142"] {
        containers::create(node, vmid, &["--onboot", "1", "--cores", "1"]).await;
    }
    cut_power(&[node]).await;
    ["141", "142"].into_iter().for_each(|vmid| crash_image(node, vmid));
    node.start().await.expect("the node boots");

    let mut cpus = Vec::new();
    for vmid in ["141", "142"] {
        containers::status_is(node, vmid, "running").await;
        let init = containers::first_process(node, vmid).await;
        assert_eq!(fs::read_to_string(format!("/proc/{init}/root/last")).unwrap(), "written\n");
        let status = fs::read_to_string(format!("/proc/{init}/status")).unwrap();
        cpus.extend(
            status
                .lines()
                .find_map(|line| line.strip_prefix("Cpus_allowed_list:")?.trim().parse::<u32>().ok()),
        );
        containers::pct(node, &["stop", vmid]).await;
        let summary = Command::new("dumpe2fs").arg("-h").arg(containers::image(node, vmid)).output().unwrap();
        assert!(String::from_utf8_lossy(&summary.stdout).contains("MMP block number"), "it stays protected");
    }
    assert_eq!(removed_marks(node), 2);
    // Without the cpuset controller, a container is bound to no single CPU.
    if let [first, second] = cpus[..] {
        assert!(first != second || std::thread::available_parallelism().unwrap().get() == 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits twice for multiple mount protection"]
async fn long_the_mount_mark_of_a_volume_that_is_mounted_or_shared_is_respected() {
    if !containers::has_lxc() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    containers::create(node, "143", &[]).await;
    // Under another name, the image is mounted where neither a lock nor its path shows it.
    let (alias, point) =
        (containers::image(node, "143").with_extension("alias"), tempfile::tempdir().unwrap());
    fs::hard_link(containers::image(node, "143"), &alias).unwrap();
    let mut holder = Command::new("unshare");
    holder.args([
        "--mount",
        "sh",
        "-ec",
        r#"mount -o loop "$0" "$1"; : >"$0.mounted"; read line || :; umount "$1""#,
    ]);
    let mut holder = holder.arg(&alias).arg(point.path()).stdin(Stdio::piped()).spawn().unwrap();
    let mounted = alias.with_extension("alias.mounted");
    wait::until("it is mounted", async || mounted.exists().then_some(()).ok_or("not yet")).await;
    fails(node, "pct start 143", "cannot mount it").await;
    holder.wait().unwrap();

    crash_image(node, "143");
    cli::put(node, "storage.cfg", "dir: local\n\tpath /var/lib/vz\n\tcontent rootdir,vztmpl\n\tshared 1\n")
        .await;
    let began = Instant::now();
    sh(node, "pct start 143").await;
    assert!(began.elapsed() > Duration::from_secs(20));
    assert_eq!(removed_marks(node), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn guests_that_are_stopped_while_their_node_waits_for_another_stay_stopped() {
    if !has_qemu() {
        return;
    }
    // Without the other node's vote, the wait has no timeout.
    let lab = Lab::cluster(2).await;
    let (node, absent) = (lab.node(1), lab.node(2));
    for vmid in 100..=102 {
        sh(node, &format!("qm create {vmid} --memory 16 --vga none --kvm 0 --onboot 1")).await;
    }
    cut_power(&[node, absent]).await;
    node.start().await.expect("the node boots");
    status_is(node, "102", "stopped").await;
    sh(node, "pvenode stopall --vms 100 --timeout 1").await;
    sh(node, "qm stop 101").await;

    assert_eq!(status(node, "102").await, "stopped", "the node still waits");
    absent.start().await.expect("the node boots");
    status_is(node, "102", "running").await;
    assert_eq!([status(node, "100").await, status(node, "101").await], ["stopped"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over a minute"]
async fn long_an_ordered_guest_delays_the_others_for_a_minute() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    let booted = boot_without_nas(node, &["--virtio0 nas:0.01 --startup order=1", ""]).await;
    let started = wait::within("the second guest", Duration::from_secs(180), async || {
        (status(node, "101").await == "running").then_some(()).ok_or("not yet")
    });
    started.await;
    assert!(booted.elapsed() >= Duration::from_secs(60));
    restore_nas(node);
    status_is(node, "100", "running").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_options_are_validated_and_none_is_ignored_silently() {
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    cli::put(node, "nodes/hp1/config", "#rack 4\nwakeonlan: 02:00:00:00:00:01\n").await;
    for said in [
        guest_tests::run(node, "pvenode", &["config", "get"]).await,
        guest_tests::run(node, "pvecm", &["doctor"]).await,
    ] {
        assert!(format!("{}{}", said.out, said.err).contains("wakeonlan: ignored"), "{said:?}");
    }
    fails(node, "pvenode config set --startall-onboot-delay 301", "0 to 300").await;
    fails(node, "pvesh set /nodes/hp1/config --wakeonlan 02:00:00:00:00:01", "not supported").await;
    sh(node, "pvesh set /nodes/hp1/config --startall-onboot-delay 30").await;
    let options: Value =
        serde_json::from_str(&sh(node, "pvesh get /nodes/hp1/config --output-format json").await)
            .expect("JSON");
    assert_eq!((&options["startall-onboot-delay"], &options["description"]), (&30.into(), &"rack 4".into()));

    let change = format!(
        "pvenode config set --delete wakeonlan --digest {}",
        options["digest"].as_str().expect("text")
    );
    sh(node, &change).await;
    fails(node, &change, "DIGEST_MISMATCH").await;
    assert_eq!(sh(node, "pvenode config get --property description").await, "description: rack 4\n");
    assert_eq!(sh(node, "pvecm cfg get nodes/hp1/config").await, "#rack 4\nstartall-onboot-delay: 30\n");
}

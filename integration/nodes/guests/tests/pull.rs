//! `pvecm pull` moves running guests from a second cluster, behind a real sshd, without a lost write or a second instance.

#![allow(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

mod check;
mod esxi;
mod rbd;
mod shared;

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink},
    path::PathBuf,
    process::Stdio,
    time::Duration,
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{
    containers::{self, has_lxc},
    done, has_qemu,
    moves::guest::Console,
    process::{pid_in, thread_states},
    qm, qm_line, run, run_ok, run_refused, setting, status,
};
use playground::{Node, counter};
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use test_support::sshd::{self, LOGIN, SERVER, Sshd};

/// The boot sector ignores its power button.
const FORCE: &str = "--trust --force-stop --shutdown-timeout 1";
const STORAGES: &str = "dir: local\n\tpath /var/lib/vz\n\tcontent images,rootdir,vztmpl\n\n\
                        dir: nas\n\tpath /nas\n\tcontent images,rootdir\n\tshared 1\n";
/// The first sector of the guest's records, and their number. The ring lasts for 15 minutes.
const RING: (u32, u32) = (128, 8192);
const PAYLOAD: u64 = 5 << 20;

/// Two clusters of one node, which share the storage `nas`.
struct Sides {
    sshd: Sshd,
    lab: Lab,
}

impl Sides {
    async fn up() -> Self {
        let lab = Lab::nodes(2).await;
        let (here, source) = (lab.node(1), lab.node(2));
        fs::create_dir(file(source, "nas")).unwrap();
        symlink(file(source, "nas"), file(here, "nas")).unwrap();
        let create = async |node: &Node| {
            cli::done(node, &["create", node.name()]).await;
            cli::put(node, "storage.cfg", STORAGES).await;
        };
        tokio::join!(create(here), create(source));
        Self { sshd: Sshd::start(source.command(SERVER), source.address(), &file(source, "sshd")).await, lab }
    }

    fn here(&self) -> &Node {
        self.lab.node(1)
    }

    fn source(&self) -> &Node {
        self.lab.node(2)
    }

    fn arguments(&self, line: &str) -> Vec<String> {
        let line = format!("pull {LOGIN} --ssh-config {} {line}", self.sshd.config());
        line.split_whitespace().map(str::to_owned).collect()
    }

    async fn pull(&self, line: &str) -> String {
        run_ok(self.here(), "pvecm", &words(&self.arguments(line))).await
    }

    async fn rejected(&self, line: &str, reason: &str) -> String {
        run_refused(self.here(), "pvecm", &words(&self.arguments(line)), reason).await
    }

    fn spawn(&self, line: &str) -> tokio::process::Child {
        let mut command = tokio::process::Command::from(self.here().command("pvecm"));
        command.args(self.arguments(line)).stdin(Stdio::null()).kill_on_drop(true).spawn().unwrap()
    }

    /// The phase in a guest's record; empty without one.
    async fn phase(&self, vmid: &str) -> String {
        let record =
            cli::pvecm(self.here(), &["cfg", "get", &format!("priv/quorate/pulls/{vmid}.json")]).await.out;
        let record: serde_json::Value = serde_json::from_str(&record).unwrap_or_default();
        record["phase"].as_str().unwrap_or_default().to_owned()
    }

    /// Puts a script in front of a command of the source.
    fn stand_in(&self, program: &str, script: &str) {
        let path = file(self.source(), &format!("sshd/bin/{program}"));
        fs::write(&path, format!("#!/bin/sh -e\n{script}\nPATH=${{PATH#*:}} exec {program} \"$@\"\n"))
            .unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// Starts a VM on the source that counts on from its last record, and prints to one file on both sides.
    async fn start_writer(&self, vmid: &str, more: &str) -> Console {
        let (source, output) = (self.source(), file(self.source(), &format!("{vmid}.serial")));
        let serial = format!("-chardev file,id=t,path={},append=on -serial chardev:t", output.display());
        let line = format!(
            "create {vmid} --memory 16 --vga none --kvm 0 --onboot 1 --virtio0 local:0.01,serial=S{vmid} {more}"
        );
        done(source, &[&line.split_whitespace().collect::<Vec<_>>()[..], &["--args", &serial]].concat())
            .await;
        counter::install(source, vmid).unwrap();
        let disk = fs::OpenOptions::new().write(true).open(containers::image(source, vmid)).unwrap();
        // From `p_dlba` of data/guest.S on.
        let parameters = [RING.0, RING.1, 1, vmid.parse().unwrap(), 2, RING.1 / 2];
        disk.write_all_at(&parameters.map(u32::to_le_bytes).concat(), 16).unwrap();
        disk.write_all_at(&payload(), PAYLOAD).unwrap();
        done(source, &["start", vmid]).await;
        let mut console = Console::new(output);
        writes(&mut console).await;
        console
    }
}

fn words(arguments: &[String]) -> Vec<&str> {
    arguments.iter().map(String::as_str).collect()
}

fn file(node: &Node, path: &str) -> PathBuf {
    node.root().as_path().join(path)
}

fn payload() -> Vec<u8> {
    let mut bytes = vec![0; 3 << 20];
    ChaCha8Rng::seed_from_u64(80).fill_bytes(&mut bytes);
    bytes
}

/// Waits until the guest's disk has acknowledged further records.
async fn writes(console: &mut Console) {
    console.read().unwrap();
    let before = console.highest;
    wait::until("the guest writes", || {
        console.read().unwrap();
        std::future::ready(if console.highest > before + 2 { Ok(()) } else { Err(format!("{console:?}")) })
    })
    .await;
}

/// The guest has continued after its last acknowledged record, in one row, and this node's disk has every record.
async fn check_writer(node: &Node, vmid: &str, console: &mut Console) {
    writes(console).await;
    assert!(
        console.repeated.is_none() && console.printed.gap.is_none() && !console.printed.errors,
        "{console:?}"
    );
    let disk = fs::read(containers::image(node, vmid)).unwrap();
    for count in 1..=console.highest {
        let at = (RING.0 + count) as usize * 512;
        assert_eq!(disk[at..at + 4], count.to_le_bytes(), "record {count} of guest {vmid}");
    }
    assert!(disk[PAYLOAD as usize..].starts_with(&payload()), "the payload of guest {vmid}");
}

fn has_process(node: &Node, vmid: &str) -> bool {
    ["pid", "lxc.pid"]
        .iter()
        .any(|name| pid_in(node, vmid, name).is_some_and(|pid| !thread_states(pid).is_empty()))
}

/// Fails as soon as a guest has a process on both sides.
async fn watch_instances(here: &Node, source: &Node, vmids: &[String]) {
    loop {
        for vmid in vmids {
            let is_twice = has_process(source, vmid) && has_process(here, vmid) && has_process(source, vmid);
            assert!(!is_twice, "guest {vmid} runs on both sides");
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn a_vm_that_writes_moves_in_across_a_broken_connection_and_is_given_back() {
    if !has_qemu() || !sshd::is_possible() {
        return;
    }
    let sides = Sides::up().await;
    let (here, source) = (sides.here(), sides.source());
    let mut console = sides.start_writer("100", "--virtio1 local:8,format=qcow2 --virtio2 nas:0.001").await;
    let original = fs::read_to_string(file(source, "etc/pve/qemu-server/100.conf")).unwrap();
    let qcow2 = |node| file(node, "var/lib/vz/images/100/vm-100-disk-1.qcow2").display().to_string();
    // After the first copy, the qcow2 image gets data, and then the connection breaks once.
    let script = format!(
        r#"if [ "$1" = set ] && mkdir ~/once 2>/dev/null; then
            qemu-io -c 'write -P 7 5G 64k' {} >/dev/null
            until [ -e ~/cut ]; do sleep 0.02; done
        fi"#,
        qcow2(source)
    );
    sides.stand_in("qm", &script);
    let cut = async {
        wait::until("the shutdown", async || fs::metadata(file(source, "sshd/once"))).await;
        sides.sshd.cut();
        fs::write(file(source, "sshd/cut"), "").unwrap();
    };

    let line = format!("100 {FORCE}");
    let (log, ()) = tokio::join!(sides.pull(&line), cut);

    assert!(log.contains("retrying") && log.contains("guest 100 is here (downtime"), "{log}");
    assert!(log.contains("steps of the downtime: shutdown "), "{log}");
    check_writer(here, "100", &mut console).await;
    run_ok(here, "qemu-img", &["compare", "-U", &qcow2(source), &qcow2(here)]).await;
    assert!(fs::metadata(qcow2(here)).unwrap().blocks() * 512 < 8 << 20, "holes stay holes");
    for key in ["smbios1", "vmgenid", "virtio0", "virtio2", "onboot"] {
        let value = setting(here, "100", key).await;
        assert!(
            !value.is_empty() && original.contains(&format!("{key}: {value}\n")),
            "{key}: {value}\n{original}"
        );
    }
    assert!(!qm(source, &["start", "100"]).await.ok && !has_process(source, "100"));
    assert!(!done(source, &["config", "100"]).await.contains("virtio"));

    sides.pull("100 --undo --force-stop --shutdown-timeout 1").await;

    assert_eq!(fs::read_to_string(file(source, "etc/pve/qemu-server/100.conf")).unwrap(), original);
    assert!(has_process(source, "100") && !qm(here, &["start", "100"]).await.ok);
    qm_line(here, "unlock 100").await;
    qm_line(here, "destroy 100").await;
    assert!(
        file(source, "nas/images/100/vm-100-disk-0.raw").exists(),
        "the shared disk is the original's again"
    );
}

#[tokio::test]
#[ignore = "it waits for several timeouts"]
async fn long_a_pull_that_fails_leaves_the_guest_on_the_source_and_can_be_continued_or_undone() {
    if !has_qemu() || !sshd::is_possible() {
        return;
    }
    let sides = Sides::up().await;
    let (here, source) = (sides.here(), sides.source());
    let mut console = sides.start_writer("100", "").await;
    let known_hosts = file(source, "sshd/known_hosts");
    let key = fs::read(&known_hosts).unwrap();
    fs::write(&known_hosts, "").unwrap();
    assert!(
        sides
            .rejected("100 --trust", "PULL_SOURCE_UNREACHABLE")
            .await
            .contains("Host key verification failed")
    );
    fs::write(&known_hosts, key).unwrap();
    assert!(sides.rejected("100", "PULL_BLOCKED").await.contains("--trust"));
    assert!(sides.rejected("100 101 --trust", "PULL_BLOCKED").await.contains("no such guest"));
    sides.rejected("100 --undo", "PULL_UNKNOWN").await;
    assert_eq!(done(here, &["list"]).await.matches("100").count(), 0);

    // An undo ends a copy in progress.
    let mut slow = sides.spawn("100 --trust --bwlimit 100");
    wait::until(
        "the copy",
        async || if sides.phase("100").await == "copying" { Ok(()) } else { Err("no record") },
    )
    .await;
    assert!(!qm(here, &["start", "100"]).await.ok);
    sides.pull("100 --undo").await;
    assert!(!slow.wait().await.unwrap().success());
    assert!(sides.phase("100").await.is_empty() && !containers::image(here, "100").exists());

    // The guest ignores its shutdown.
    run_ok(source, "ha-manager", &["add", "vm:100", "--state", "started"]).await;
    let resources = async || fs::read_to_string(file(source, "etc/pve/ha/resources.cfg")).unwrap();
    let error = sides.rejected("100 --trust --shutdown-timeout 1 --target-vmid 200", "PULL_BLOCKED").await;
    assert!(error.contains("did not shut down") && error.contains("The source has the guest"), "{error}");
    assert!(resources().await.contains("state started") && sides.phase("200").await == "paused");
    check_writer(source, "100", &mut console).await;

    let log = sides.pull(&format!("100 {FORCE}")).await;
    assert!(log.contains("copied the disks: 1 MiB") && log.contains("guest 200 (100) is here"), "{log}");
    assert!(resources().await.contains("state ignored"));
    check_writer(here, "200", &mut console).await;
    assert!(sides.pull(&format!("100 {FORCE}")).await.contains("is here"));
}

#[tokio::test]
#[ignore = "it boots OVMF and swtpm"]
async fn long_uefi_variables_the_tpm_and_a_cloud_init_drive_arrive() {
    if !has_qemu() || !sshd::is_possible() {
        return;
    }
    let sides = Sides::up().await;
    let (here, source) = (sides.here(), sides.source());
    let disks =
        "--efidisk0 local:1,efitype=4m --tpmstate0 local:1,version=v2.0 --ide2 local:cloudinit --ciuser web";
    qm_line(source, &format!("create 100 --memory 128 --kvm 0 --machine q35 --bios ovmf {disks}")).await;
    qm_line(source, "start 100").await;
    qm_line(source, "stop 100").await;

    sides.pull("100").await;

    assert_eq!(status(here, "100").await, "stopped");
    let saved =
        fs::read_dir(file(source, "etc/pve/priv/quorate-pull")).unwrap().next().unwrap().unwrap().path();
    let original = fs::read_to_string(saved).unwrap();
    for key in ["efidisk0", "tpmstate0"] {
        let content = |node, line: &str| {
            let name = line.split_once("local:").unwrap().1.split(',').next().unwrap();
            fs::read(file(node, &format!("var/lib/vz/images/{name}"))).unwrap()
        };
        let theirs = content(source, original.lines().find(|line| line.starts_with(key)).unwrap());
        assert!(theirs.iter().any(|byte| *byte != 0), "{key}");
        assert!(content(here, &setting(here, "100", key).await).starts_with(&theirs), "{key}");
    }
    qm_line(here, "start 100").await;
    assert!(file(here, "var/lib/vz/images/100").read_dir().unwrap().count() >= 3);
}

#[tokio::test]
#[ignore = "it needs LXC and rsync"]
async fn long_a_zfs_file_system_arrives_with_its_owners_and_links() {
    if !has_lxc() || !sshd::is_possible() {
        return;
    }
    let sides = Sides::up().await;
    let (here, source) = (sides.here(), sides.source());
    // Stand-ins describe a directory as a mounted dataset.
    let dataset = file(source, "subvol-100-disk-0");
    fs::create_dir_all(dataset.join("etc")).unwrap();
    fs::write(dataset.join("gone"), "before").unwrap();
    fs::write(dataset.join("etc/a b"), "before").unwrap();
    symlink("/etc/a b", dataset.join("link")).unwrap();
    run_ok(source, "chown", &["-hR", "100000:100033", dataset.to_str().unwrap()]).await;
    cli::put(
        source,
        "storage.cfg",
        &format!("{STORAGES}\nzfspool: tank\n\tpool tank\n\tcontent rootdir\n\tdisable\n"),
    )
    .await;
    let config = "arch: amd64\nostype: unmanaged\nrootfs: tank:subvol-100-disk-0,size=32M\nunprivileged: 1\n";
    cli::put(source, "nodes/hp2/lxc/100.conf", config).await;
    let (at, listing) =
        (dataset.display(), r#"[{"volid":"tank:subvol-100-disk-0","format":"subvol","size":1}]"#);
    sides.stand_in("mountpoint", "exit 0");
    sides.stand_in("pvesm", &format!("echo {at}; exit"));
    sides.stand_in("pvesh", &format!("case $2 in */content) echo '{listing}'; exit; esac"));
    // This write changes neither the size nor the time.
    let change = format!(
        "cd {at}; rm gone; touch -r 'etc/a b' ~/time; printf after! >'etc/a b'; touch -r ~/time 'etc/a b'"
    );
    sides.stand_in("pct", &format!(r#"if [ "$1" = shutdown ]; then {change}; fi"#));

    sides.pull("100 --storage local").await;

    assert_eq!(containers::file(here, "100", r#""/etc/a b""#), "after!");
    let image = containers::image(here, "100");
    let listed = run_ok(here, "debugfs", &["-R", "ls -p /", image.to_str().unwrap()]).await;
    assert!(
        listed.contains("/120777/100000/100033/link/") && listed.contains("/100000/100033/./"),
        "{listed}"
    );
    assert!(!listed.contains("/100000/100033/gone/"), "{listed}");
}

/// `PULL_SEED` selects the faults, though not the steps that they hit.
#[tokio::test]
#[ignore = "it takes minutes"]
async fn long_ten_guests_move_in_by_one_command_while_the_connection_is_cut_and_each_side_is_killed() {
    if !has_qemu() || !has_lxc() || !sshd::is_possible() {
        return;
    }
    let seed = std::env::var("PULL_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    println!("PULL_SEED={seed}");
    let (mut random, mut sides) = (ChaCha8Rng::seed_from_u64(seed), Sides::up().await);
    let (here, source) = (&sides.here().clone(), &sides.source().clone());
    let vmids = Vec::from_iter((100..110).map(|vmid: u32| vmid.to_string()));
    let mut consoles = Vec::new();
    for [vm, container] in vmids.as_chunks().0 {
        consoles.push(sides.start_writer(vm, "--virtio1 nas:0.001").await);
        containers::create(source, container, &["--onboot", "1", "--start"]).await;
    }
    let line = format!("{} --trust --force-stop --shutdown-timeout 2 --bwlimit 4000", vmids.join(" "));
    let mut command = sides.spawn(&line);
    wait::until(
        "the records",
        async || if sides.phase("109").await.is_empty() { Err("none") } else { Ok(()) },
    )
    .await;

    let mut faults = BTreeSet::new();
    let strike = async {
        let mut order = Vec::new();
        while command.try_wait().unwrap().is_none() {
            tokio::time::sleep(Duration::from_millis(random.random_range(300..7000))).await;
            if order.is_empty() {
                order = vec![
                    "connection",
                    "connection",
                    "sshd",
                    "guestd here",
                    "guestd there",
                    "power here",
                    "power there",
                ];
            }
            let fault = order.swap_remove(random.random_range(0..order.len()));
            println!("fault: {fault}");
            faults.insert(fault);
            let node = if fault.ends_with("here") && !fault.ends_with("there") { here } else { source };
            match fault {
                "connection" => sides.sshd.cut(),
                "sshd" => sides.sshd.restart().await,
                // It may still be restarting.
                "guestd here" | "guestd there" => drop(node.kill(Some("guestd")).await),
                _ => {
                    // The command runs on the node, too. A new one only follows what guestd resumes.
                    node.kill(None).await.unwrap();
                    node.start().await.unwrap();
                    if fault == "power there" {
                        sides.sshd.restart().await;
                    } else {
                        resumes(&sides, &vmids).await;
                        command = sides.spawn(&line);
                    }
                }
            }
        }
        assert!(command.wait().await.unwrap().success());
    };
    tokio::select! {
        () = watch_instances(here, source, &vmids) => {}
        () = strike => {}
    }

    assert_eq!(faults.len(), 6, "{faults:?}");
    for ([vm, container], console) in vmids.as_chunks().0.iter().zip(&mut consoles) {
        for (tool, vmid) in [("qm", vm), ("pct", container)] {
            assert_eq!(sides.phase(vmid).await, "done");
            assert!(!run(source, tool, &["start", vmid]).await.ok && !has_process(source, vmid));
            // A guest arrives stopped if the source had not yet started it after a power failure.
            wait::until("the start", async || {
                let started = run(here, tool, &["start", vmid]).await;
                if has_process(here, vmid) { Ok(()) } else { Err(started.err) }
            })
            .await;
        }
        check_writer(here, vm, console).await;
        check_container(source, here, container).await;
    }
}

/// The container has gone on from the count that its original has left, which is still on the source.
async fn check_container(source: &Node, here: &Node, vmid: &str) {
    containers::counted(here, vmid, 2).await;
    containers::pct(here, &["shutdown", vmid]).await;
    containers::lives(here, vmid);
    let [theirs, ours] = [source, here].map(|node| containers::file(node, vmid, "/journal"));
    let count = containers::file(source, vmid, "/count");
    assert!(
        ours.starts_with(&format!("{theirs}start {count}")),
        "container {vmid}: {theirs}{count}and here: {ours}"
    );
}

/// Waits until a restarted node has completed one more pull without a command, if it has any left.
async fn resumes(sides: &Sides, vmids: &[String]) {
    let mut first = None;
    wait::within("a resumed pull", Duration::from_secs(120), async || {
        let mut left = 0;
        for vmid in vmids {
            match sides.phase(vmid).await.as_str() {
                "" => return Err("no records".to_owned()),
                phase => left += usize::from(phase != "done"),
            }
        }
        if left == 0 || left < *first.get_or_insert(left) { Ok(()) } else { Err(format!("{left} are left")) }
    })
    .await;
}

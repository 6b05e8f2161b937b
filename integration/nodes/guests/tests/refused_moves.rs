//! Migrations that cannot be: each is refused with one clear error, or given up within a bound, and the guest is as it was.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::{FileExt as _, PermissionsExt as _, symlink},
    path::Path,
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{counted, create, done, fill_memory, has_qemu, pid, qm, qmp, refused};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use playground::Node;
use serde_json::json;

const MIB: usize = 1 << 20;

fn disk(node: &Node) -> std::path::PathBuf {
    node.root().as_path().join("var/lib/vz/images/100/vm-100-disk-0.raw")
}

/// The guest runs in the same process, counts, is free, and no record of a migration is left.
async fn is_unharmed(node: &Node, process: i32) {
    assert_eq!(pid(node, "100").await, process);
    counted(node, "100", 3).await;
    assert_eq!(done(node, &["migrations"]).await, "");
    let config = done(node, &["config", "100"]).await;
    assert!(!config.contains("lock") && !config.contains("migrationid"), "{config}");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_stands_in_the_way_of_a_migration_is_named_and_the_guest_runs_on() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let (first, third) = (lab.node(1), lab.node(3));
    create(first, "100", &[]).await;
    fill_memory(first, "100");
    done(first, &["start", "100"]).await;
    counted(first, "100", 2).await;
    let process = pid(first, "100").await;
    let online = |target: &'static str, more: &[&'static str]| {
        [&["migrate", "100", target, "--online", "--with-local-disks"], more].concat()
    };

    refused(first, &["migrate", "999", "hp2"], "GUEST_UNKNOWN").await;
    let cases: [(Vec<&str>, &str); 4] = [
        (online("hp9", &[]), "no such node in the cluster (nodes: hp1, hp2, hp3)"),
        (online("hp2", &["--targetstorage", "fast"]), "node 'hp2' has no storage 'fast'"),
        (online("hp2", &["--migration_network", "127.0.0.0/8"]), "node 'hp2' has several addresses in"),
        (online("hp2", &["--migration_network", "10.255.0.0/16"]), "node 'hp2' has no address in"),
    ];
    for (arguments, told) in cases {
        let why = refused(first, &arguments, "PREFLIGHT_FAILED").await;
        assert!(why.contains(told), "{why}");
    }

    // A node that has no part in a migration takes it back.
    let slow = online("hp2", &["--bwlimit", "50"]);
    let cancel = async {
        wait::until("the guest is on its way", async || {
            let listed = done(third, &["migrations"]).await;
            if listed.contains("mirroring") || listed.contains("precopy") { Ok(()) } else { Err(listed) }
        })
        .await;
        refused(first, &online("hp3", &[]), "MIGRATION_RUNNING").await;
        done(third, &["migrate-cancel", "100"]).await;
    };
    let (why, ()) = tokio::join!(refused(first, &slow, "MIGRATION_CANCELLED"), cancel);
    assert!(why.contains("remains on the source node"), "{why}");

    third.kill(None).await.expect("it runs");
    lab.settled(&[first, lab.node(2)]).await;
    let why = refused(first, &online("hp3", &[]), "PREFLIGHT_FAILED").await;
    assert!(why.contains("node 'hp3' is unreachable for migration: it is offline"), "{why}");
    is_unharmed(first, process).await;

    let path = "nodes/hp1/qemu-server/100.conf";
    let config = cli::done(first, &["cfg", "get", path]).await;
    create(first, "102", &["--virtio1", "local:100/vm-100-disk-0.raw"]).await;
    let why = refused(first, &["migrate", "102", "hp2"], "PREFLIGHT_FAILED").await;
    assert!(why.contains("virtio1 (local:100/vm-100-disk-0.raw) belongs to guest 100"), "{why}");
    let greedy = config.replace("memory: 16\n", "memory: 4194304\nnet0: virtio,bridge=nowhere0\n");
    cli::put(first, path, &greedy).await;
    let why = refused(first, &online("hp2", &[]), "PREFLIGHT_FAILED").await;
    for told in
        ["MiB of memory available", "node 'hp2' has no bridge 'nowhere0'", "is also used by guest 102"]
    {
        assert!(why.contains(told), "{why}");
    }

    cli::put(first, path, &format!("lock: backup\n{config}")).await;
    let why = refused(first, &online("hp2", &[]), "GUEST_LOCKED").await;
    assert!(why.contains("backup"), "{why}");
    assert!(cli::done(first, &["cfg", "get", path]).await.contains("lock: backup"), "the lock is another's");
    done(first, &["unlock", "100"]).await;

    let broken = "memory: 16\n[old]\n[old]\n";
    cli::put(first, "nodes/hp1/qemu-server/101.conf", broken).await;
    let why = refused(first, &["migrate", "101", "hp2"], "CONFIG_MALFORMED").await;
    assert!(why.contains("line 3: duplicate section [old]"), "{why}");
    assert_eq!(cli::done(first, &["cfg", "get", "nodes/hp1/qemu-server/101.conf"]).await, broken);
    is_unharmed(first, process).await;

    // Nobody can tell whether such a guest is locked; who does not care can end it.
    cli::put(first, path, broken).await;
    refused(first, &["stop", "100"], "CONFIG_MALFORMED").await;
    done(first, &["stop", "100", "--skiplock"]).await;
    assert!(!first.root().run_dir().join("guests/100/pid").exists(), "it has ended");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_qemu_says_what_to_install_and_takes_no_running_guest() {
    if !has_qemu() {
        return;
    }
    // All programs of this machine, where one of them can be taken away. Of two with one name the first counts.
    let programs = tempfile::tempdir().expect("a directory");
    for directory in std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()) {
        for program in fs::read_dir(directory).into_iter().flatten().flatten() {
            let _ = symlink(program.path(), programs.path().join(program.file_name()));
        }
    }
    let lab = Lab::nodes_with(2, [("PATH".to_owned(), programs.path().display().to_string())].into()).await;
    lab.form().await;
    let first = lab.node(1);
    create(first, "100", &[]).await;
    done(first, &["start", "100"]).await;
    let process = pid(first, "100").await;
    create(first, "101", &[]).await;
    done(first, &["set", "101", "--machine", "pc-i440fx-99.0"]).await;
    let why = refused(first, &["start", "101"], "QEMU_FAILED").await;
    assert!(why.contains("too old") && why.contains("needs 99.0 or later"), "{why}");
    let qemu = programs.path().join("qemu-system-x86_64");
    fs::remove_file(&qemu).expect("it was there");

    let arguments = ["migrate", "100", "hp2", "--online", "--with-local-disks"];
    let why = refused(first, &arguments, "PREFLIGHT_FAILED").await;
    assert!(why.contains("node 'hp2' has no QEMU; install qemu-system-x86"), "{why}");
    is_unharmed(first, process).await;

    // One that is too old is no better.
    let old = "#!/bin/sh\n[ \"$1\" = --version ] && echo 'QEMU emulator version 2.5.0'\n";
    fs::write(&qemu, old).expect("written");
    fs::set_permissions(&qemu, fs::Permissions::from_mode(0o755)).expect("it is ours");
    let why = refused(first, &arguments, "PREFLIGHT_FAILED").await;
    assert!(why.contains("node 'hp2' has QEMU 2.5.0"), "{why}");
    is_unharmed(first, process).await;
    done(first, &["stop", "100"]).await;
    let why = refused(first, &["start", "100"], "QEMU_FAILED").await;
    assert!(why.contains("has QEMU 2.5.0, Quorate needs 7.2 or later"), "{why}");

    fs::remove_file(&qemu).expect("it was there");
    let said = qm(first, &["start", "100"]).await;
    assert!(!said.ok && said.err.contains("is the package qemu-system-x86 installed?"), "{said:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_moves_over_a_network_without_a_type_or_without_quorum() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let first = lab.node(1);
    create(first, "100", &[]).await;
    done(first, &["start", "100"]).await;
    let process = pid(first, "100").await;
    let arguments = ["migrate", "100", "hp2", "--online", "--with-local-disks"];

    cli::put_by_rename(first, "datacenter.cfg", "migration: network=10.1.2.0/24\n").await;
    let why = refused(first, &arguments, "DATACENTER_CFG_INVALID").await;
    assert!(why.contains("needs the type in front"), "{why}");
    cli::put(first, "datacenter.cfg", "migration: secure\n").await;

    for number in [2, 3] {
        lab.node(number).kill(None).await.expect("it runs");
    }
    wait::until("the tree knows that the quorum is lost", async || {
        let said = cli::pipe(first, "x", &["cfg", "put", "probe"]).await;
        if said.err.starts_with("error[NOT_QUORATE]") { Ok(()) } else { Err(said.err) }
    })
    .await;
    refused(first, &arguments, "NOT_QUORATE").await;
    is_unharmed(first, process).await;
}

/// A small disk in the place of a node's storage, for a while.
struct Small<'a>(&'a Path);

impl<'a> Small<'a> {
    fn mount(storage: &'a Path, mib: usize) -> Self {
        fs::create_dir_all(storage).expect("a directory");
        let size = format!("size={mib}m");
        let mounted = mount(Some("quorate"), storage, Some("tmpfs"), MsFlags::empty(), Some(size.as_str()));
        mounted.expect("root can mount");
        Self(storage)
    }

    fn fill(&self) {
        let ballast = OpenOptions::new().create(true).append(true).open(self.0.join("ballast"));
        let mut ballast = ballast.expect("a file");
        while std::io::Write::write_all(&mut ballast, &vec![1; MIB / 4]).is_ok() {}
    }

    fn is_empty(&self) -> bool {
        let _ = fs::remove_file(self.0.join("ballast"));
        let images = fs::read_dir(self.0.join("images/100")).into_iter().flatten();
        images.count() == 0
    }
}

impl Drop for Small<'_> {
    fn drop(&mut self) {
        let _ = umount2(self.0, MntFlags::MNT_DETACH);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_whose_disk_is_full_midway_gives_back_all_of_it_and_the_guest_stays() {
    if !has_qemu() {
        return;
    }
    if !nix::unistd::geteuid().is_root() {
        return test_support::skip::not_tested("a small disk is mounted as root");
    }
    let lab = Lab::cluster(2).await;
    let (first, second) = (lab.node(1), lab.node(2));
    create(first, "100", &[]).await;
    let content = OpenOptions::new().write(true).open(disk(first)).expect("a disk");
    content.write_all_at(&vec![7; 9 * MIB], MIB as u64).expect("written");
    let storage = second.root().as_path().join("var/lib/vz");
    let small = Small::mount(&storage, 14);

    for online in [false, true] {
        if online {
            done(first, &["start", "100"]).await;
            counted(first, "100", 2).await;
        }
        let process = pid(first, "100").await;
        let arguments = ["migrate", "100", "hp2", "--bwlimit", "1000", "--online", "--with-local-disks"];
        let strike = async {
            wait::until("the disk is on its way", async || {
                let there = fs::read_dir(storage.join("images/100")).into_iter().flatten().flatten();
                let sent = there
                    .filter_map(|file| Some(std::os::unix::fs::MetadataExt::blocks(&file.metadata().ok()?)));
                let sent: u64 = sent.sum();
                if sent > 1000 { Ok(()) } else { Err(format!("{sent} blocks")) }
            })
            .await;
            small.fill();
        };
        let reason = if online { "MIRROR_FAILED" } else { "COPY_FAILED" };
        let (why, ()) = tokio::join!(refused(first, &arguments, reason), strike);
        assert!(
            why.contains("No space left on device") && why.contains("remains on the source node"),
            "{why}"
        );
        wait::until(
            "what was copied is deleted",
            async || {
                if small.is_empty() { Ok(()) } else { Err("it is there") }
            },
        )
        .await;
        if online {
            is_unharmed(first, process).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_that_changes_its_memory_faster_than_it_can_be_sent_is_given_up_and_runs_on() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let first = lab.node(1);
    create(first, "100", &[]).await;
    done(first, &["set", "100", "--memory", "32"]).await;
    let guest = OpenOptions::new().write(true).open(disk(first)).expect("a disk");
    // It fills 12 MiB and writes to all of it without a pause: see the parameters in data/guest.S.
    guest.write_all_at(&[3072_u32, u32::MAX].map(u32::to_le_bytes).concat(), 8).expect("written");
    done(first, &["start", "100"]).await;
    counted(first, "100", 2).await;
    let process = pid(first, "100").await;
    // Each pass takes 3 s, and a downtime of 2 s is the most. With 1% of a busy host's CPU the guest would converge, so
    // auto-converge ends at its first step.
    qmp(first, "100", "migrate-set-parameters", json!({ "max-cpu-throttle": 30 })).await;
    // QEMU would take the burst after a stall for the link's rate. This parameter exists since QEMU 8.2.
    let rate = "avail-switchover-bandwidth";
    if qmp(first, "100", "query-migrate-parameters", json!({})).await.get(rate).is_some() {
        qmp(first, "100", "migrate-set-parameters", json!({ rate: 4_096_000 })).await;
    }

    let arguments = ["migrate", "100", "hp2", "--online", "--with-local-disks", "--bwlimit", "4000"];
    let why = refused(first, &arguments, "NOT_CONVERGING").await;

    assert!(why.contains("MiB/s of its memory") && why.contains("migrate_downtime"), "{why}");
    is_unharmed(first, process).await;
}

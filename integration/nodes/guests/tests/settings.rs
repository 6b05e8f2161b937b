//! No setting is silently ignored: real nodes, real QEMU and real LXC.

use std::{fs, os::unix::fs::symlink};

use cluster_tests::{Lab, cli, scenarios, wait};
use guest_tests::{
    containers, counted, create, create_qcow2, done, ha, has_qemu, pid, qm, refused, run, run_ok, status,
    status_is,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;

/// Adds lines to a configuration, as an editor or an import does.
async fn prepend(node: &Node, file: &str, lines: &str) {
    let path = format!("nodes/{}/{file}.conf", node.name());
    let text = cli::done(node, &["cfg", "get", &path]).await;
    cli::put(node, &path, &format!("{lines}{text}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scenarios_without_faults() {
    if !has_qemu() {
        return;
    }
    scenarios!(
        Lab::cluster(1),
        [
            a_rejected_setting_blocks_set_and_start_and_an_ignored_one_warns,
            clone_and_restore_respect_the_content_of_a_storage,
        ]
    );
}

async fn a_rejected_setting_blocks_set_and_start_and_an_ignored_one_warns(lab: &Lab) {
    let node = lab.node(1);
    create(node, "100", &[]).await;
    let clean = done(node, &["config", "100"]).await;
    for (key, value, named) in [
        ("net0", "virtio,bridge=vmbr0,tga=20", "'tga'"),
        ("net0", "virtio,rate=fast", "'rate=fast'"),
        ("arch", "aarch64", "'aarch64'"),
        ("tpmstate0", "local:1,format=qcow2", "TPM"),
        ("hostpci0", "mapping=gpu", "'mapping'"),
        ("scsi0", "local:0.01,scsiblock=1", "'scsiblock=1'"),
    ] {
        let at_set = refused(node, &["set", "100", &format!("--{key}"), value], "KEY_INVALID").await;
        assert_eq!(done(node, &["config", "100"]).await, clean);
        cli::put(node, "nodes/hp1/qemu-server/100.conf", &format!("{clean}{key}: {value}\n")).await;
        let at_start = refused(node, &["start", "100"], "CONFIG_MALFORMED").await;
        for why in [at_set, at_start] {
            assert!(why.contains(&format!("{key}: ")) && why.contains(named), "{why}");
        }
        done(node, &["set", "100", "--delete", key]).await;
        assert_eq!(done(node, &["config", "100"]).await, clean);
    }

    let hardware = "set 100 --vmstatestorage a --memory current=24 --net0 e1000,link_down=1 --boot order=virtio0;net0 \
                    --scsi0 local:0.01,cache=writethrough --ide0 local:0.01,cache=directsync";
    let set = qm(node, &hardware.split_whitespace().collect::<Vec<_>>()).await;
    let start = qm(node, &["start", "100"]).await;
    for said in [set, start] {
        assert!(
            said.ok
                && said.err.starts_with("warning: vmstatestorage: ignored")
                && said.err.lines().count() == 1,
            "{said:?}"
        );
    }
    counted(node, "100", 3).await;
    assert!(done(node, &["monitor", "100", "info", "memory_size_summary"]).await.contains("25165824"));
    let block = done(node, &["monitor", "100", "info", "block"]).await;
    for drive in ["drive-ide0", "drive-scsi0"] {
        let described = block.split("\n\n").find(|lines| lines.contains(drive));
        assert!(described.is_some_and(|lines| lines.contains("writethrough")), "{block}");
    }
    assert!(!has_carrier(node).await);
    logged(node, "guest 100 has settings without effect: vmstatestorage").await;
    done(node, &["stop", "100"]).await;
    done(node, &["set", "100", "--net0", "e1000"]).await;
    done(node, &["start", "100"]).await;
    counted(node, "100", 3).await;
    assert!(has_carrier(node).await);
}

async fn logged(node: &Node, text: &str) {
    wait::until(&format!("the cluster log has '{text}'"), async || {
        let log = cli::done(node, &["log"]).await;
        if log.contains(text) { Ok(()) } else { Err(log) }
    })
    .await;
}

/// Reads the link bit from the status register of VM 100's e1000, as its driver would.
async fn has_carrier(node: &Node) -> bool {
    let pci = done(node, &["monitor", "100", "info", "pci"]).await;
    let registers = pci.split_once("8086:100e").and_then(|(_, nic)| nic.split_once("memory at 0x"));
    let hex = |text: &str| {
        u64::from_str_radix(text.split_whitespace().next().unwrap_or_default(), 16).expect("hex")
    };
    let address = hex(registers.unwrap_or_else(|| panic!("no e1000: {pci}")).1) + 8;
    let word = done(node, &["monitor", "100", "xp", "/1wx", &format!("{address:#x}")]).await;
    hex(word.split_once(": 0x").unwrap_or_else(|| panic!("no word: {word}")).1) & 2 != 0
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_that_runs_with_a_rejected_setting_is_not_lost() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    let disks = |node: &Node| node.root().as_path().join("var/lib/vz");
    fs::create_dir_all(disks(node)).expect("a directory");
    let _ = fs::remove_dir(disks(other));
    symlink(disks(node), disks(other)).expect("no disks yet");
    cli::put(node, "storage.cfg", "dir: local\n\tpath /var/lib/vz\n\tcontent images,backup\n\tshared 1\n")
        .await;
    create_qcow2(node, "100").await;
    done(node, &["set", "100", "--startup", "down=1"]).await;
    done(node, &["start", "100"]).await;
    prepend(node, "qemu-server/100", "arch: aarch64\n").await;

    let process = pid(node, "100").await;
    done(node, &["snapshot", "100", "arm"]).await;
    refused(node, &["rollback", "100", "arm", "--start"], "CONFIG_MALFORMED").await;
    assert_eq!(pid(node, "100").await, process);
    done(node, &["delsnapshot", "100", "arm"]).await;

    // A value with which QEMU would not start again fails a stop-mode backup before the shutdown.
    let path = "nodes/hp1/qemu-server/100.conf";
    let valid = cli::done(node, &["cfg", "get", path]).await;
    cli::put(node, path, &format!("{valid}vga: qxl5\n")).await;
    let said = run(node, "vzdump", &["100", "--mode", "stop"]).await;
    assert!(!said.ok && said.err.contains("vga: invalid value"), "{said:?}");
    assert_eq!(pid(node, "100").await, process);
    cli::put(node, path, &valid).await;

    done(node, &["migrate", "100", "hp2", "--online"]).await;
    counted(other, "100", 3).await;
    logged(other, "without effect: arch: 'aarch64' is not supported").await;

    ha(other, &["add", "vm:100", "--max_relocate", "0"]).await;
    wait::until("HA has seen the VM run", async || {
        let text = cli::pvecm(other, &["cfg", "get", "ha/manager_status"]).await.out;
        if text.contains("has_run") { Ok(()) } else { Err(text) }
    })
    .await;
    let path = "nodes/hp2/qemu-server/100.conf";
    let current = cli::done(other, &["cfg", "get", path]).await;
    let pending = "[PENDING]\nnet0: virtio=BC:24:11:00:00:01,tga=20\n";
    cli::put(other, path, &format!("{current}{pending}cores: 2\n")).await;
    let process = pid(other, "100").await;
    kill(Pid::from_raw(process), Signal::SIGKILL).expect("it runs");
    wait::until("HA restarts the VM", async || match pid(other, "100").await {
        now if now != 0 && now != process => Ok(()),
        now => Err(format!("process {now}")),
    })
    .await;
    logged(other, "net0: the change stays pending").await;
    let restarted = cli::done(other, &["cfg", "get", path]).await;
    assert!(restarted.ends_with(pending) && restarted.contains("cores: 2\n"), "{restarted}");

    // Once it is stopped on request, it stays down, and HA gives up with the reason.
    done(other, &["stop", "100"]).await;
    status_is(other, "100", "stopped").await;
    refused(other, &["start", "100"], "CONFIG_MALFORMED").await;
    ha(other, &["set", "vm:100", "--state", "started"]).await;
    wait::until("HA gives up", async || {
        let said = run(other, "ha-manager", &["status"]).await;
        if said.out.contains("(hp2, error)") && said.err.contains("'aarch64'") {
            Ok(())
        } else {
            Err(format!("{said:?}"))
        }
    })
    .await;
    assert_eq!(status(other, "100").await, "stopped");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_is_held_to_its_table() {
    if !containers::has_lxc() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    let rootfs = "local:0.016,mountoptions=noatime;nosuid;lazytime;discard";
    containers::create(node, "101", &["--rootfs", rootfs, "--features", "keyctl=1,nesting=0"]).await;
    containers::refused(node, &["set", "101", "--dev0", "/etc/shadow"], "KEY_INVALID").await;
    prepend(node, "lxc/101", "debug: 1\nlxc.environment = PROBE=a:b\n").await;

    let said = run(node, "pct", &["start", "101"]).await;

    assert!(said.ok && said.err.starts_with("warning: debug: "), "{said:?}");
    containers::counted(node, "101", 1).await;
    let init = containers::first_process(node, "101").await;
    let of_init = |file: &str| fs::read_to_string(format!("/proc/{init}/{file}")).expect("it runs");
    assert!(of_init("environ").contains("PROBE=a:b\0"));
    let mounts = of_init("mounts");
    let root = mounts.lines().find(|line| line.contains(" / ext4 ")).unwrap_or_default();
    assert!(
        ["noatime", "nosuid", "lazytime", "discard"].iter().all(|option| root.contains(option)),
        "{mounts}"
    );

    let path = "nodes/hp1/lxc/101.conf";
    let valid = cli::done(node, &["cfg", "get", path]).await;
    cli::put(node, path, &format!("{valid}net1: name=eth1,bridge=vmbr0,tag=5000\n")).await;
    let said = run(node, "pct", &["migrate", "101", "hp2", "--restart"]).await;
    assert!(!said.ok && said.err.contains("would not start again: net1: "), "{said:?}");
    assert_eq!(containers::first_process(node, "101").await, init);
    wait::until("the migration has released its lock", async || {
        let text = cli::done(node, &["cfg", "get", path]).await;
        if text.contains("lock:") { Err(text) } else { Ok(()) }
    })
    .await;

    cli::put(node, path, &format!("{valid}dev0: /dev/null,unknown=1\n")).await;
    run_ok(node, "pct", &["migrate", "101", "hp2", "--restart"]).await;
    containers::status_is(other, "101", "running").await;
    containers::pct(other, &["stop", "101"]).await;
    assert!(containers::refused(other, &["start", "101"], "CONFIG_MALFORMED").await.contains("dev0: "));
}

async fn clone_and_restore_respect_the_content_of_a_storage(lab: &Lab) {
    let node = lab.node(1);
    let storages = "dir: local\n\tpath /var/lib/vz\n\ndir: isos\n\tpath /srv/isos\n\tcontent iso\n";
    cli::put(node, "storage.cfg", storages).await;
    create(node, "100", &[]).await;
    run_ok(node, "vzdump", &["100"]).await;
    let dumps = fs::read_dir(node.root().as_path().join("var/lib/vz/dump")).expect("a directory");
    let mut paths = dumps.map(|entry| entry.expect("an entry").path().display().to_string());
    let archive = paths.find(|path| path.contains(".vma") && !path.ends_with(".notes")).expect("an archive");

    let clone = qm(node, &["clone", "100", "101", "--storage", "isos"]).await;
    let restore = run(node, "qmrestore", &[&archive, "102", "--storage", "isos"]).await;

    for said in [clone, restore] {
        assert!(!said.ok && said.err.contains("does not include 'images'"), "{said:?}");
    }
    assert!(!node.root().as_path().join("srv/isos/images").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_lists_rejected_settings_as_findings_and_ignored_ones_as_warnings() {
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let doctor = async |more: &[&str]| {
        let said = cli::pvecm(node, &[&["doctor", "-o", "json"], more].concat()).await;
        let document: serde_json::Value = serde_json::from_str(&said.out).expect("JSON");
        ["findings", "warnings"].map(|list| {
            let all = document[list].as_array().expect("a list").iter();
            // A busy machine adds findings such as a slow disk.
            let relevant = all.filter(|one| list == "warnings" || one["id"] == "SETTING_UNSUPPORTED");
            relevant.map(|one| format!("{}\n", one["reason"].as_str().expect("a reason"))).collect::<String>()
        })
    };
    assert_eq!(doctor(&[]).await, ["", ""]);
    let storages = "dir: local\n\tpath /var/lib/vz\n\tcontent iso\n\niscsi: san\n\tportal san.example\n";
    cli::put(node, "storage.cfg", storages).await;
    cli::put(node, "datacenter.cfg", "keyboard: de\n").await;
    cli::put(node, "nodes/hp1/qemu-server/100.conf", "kvm: 0\nnet0: virtio,host-tunnel=1,tag=0\n").await;
    cli::put(node, "nodes/hp1/qemu-server/101.conf", "kvm: 0\nscsi0: san:0.0.1.scsi-36001\n").await;
    cli::put(node, "nodes/hp1/host.fw", "[OPTIONS]\nnf_conntrack_max: 1000000\n").await;
    let conf = cli::done(node, &["cfg", "get", "corosync.conf"]).await;
    let proposed = node.root().as_path().join("proposed.conf");
    fs::write(&proposed, conf.replace("totem {\n", "totem {\n  tokn: 9000\n")).expect("written");

    let [findings, warnings] = wait::until("filterd has read host.fw", async || {
        let lists = doctor(&["--conf", &proposed.display().to_string()]).await;
        if lists[1].contains("nf_conntrack_max") { Ok(lists) } else { Err(format!("{lists:?}")) }
    })
    .await;

    for (list, expected) in [
        (&findings, &["storage.cfg: iscsi:san: ", "qemu-server/100.conf: net0: invalid value 'tag=0'"][..]),
        (
            &warnings,
            &["totem.tokn", "datacenter.cfg: keyboard: ", "100.conf: net0: 'host-tunnel'", "host.fw:2: "][..],
        ),
    ] {
        assert!(
            list.lines().count() == expected.len() && expected.iter().all(|one| list.contains(one)),
            "{list}"
        );
    }
    assert_eq!(cli::pvecm(node, &["doctor"]).await.code, Some(2));
    assert!(refused(node, &["start", "101"], "CONFIG_MALFORMED").await.contains("'iscsi' are not supported"));
    assert!(
        refused(node, &["create", "102", "--scsi0", "local:1"], "STORAGE_UNUSABLE")
            .await
            .contains("'images'")
    );
}

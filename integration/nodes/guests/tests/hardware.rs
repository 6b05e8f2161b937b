//! A VM gets the hardware that its configuration describes, as real QEMU reports it.

use std::{fs, os::unix::fs::FileExt as _, path::Path};

use cluster_tests::{Lab, cli, networks, wait};
use guest_tests::{
    counted, create, create_qcow2, done, has_qemu, pci_addresses, pid, qm, qm_line, qmp, refused, run_ok,
    setting, status,
};
use playground::Node;
use serde_json::{Value, json};

async fn property(node: &Node, path: &str, name: &str) -> Value {
    qmp(node, "100", "qom-get", json!({ "path": path, "property": name })).await
}

async fn link(node: &Node, name: &str) -> Value {
    let listed: Value =
        serde_json::from_str(&run_ok(node, "ip", &["-json", "link", "show", name]).await).expect("JSON");
    listed[0].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn devices_keep_their_addresses_on_both_chipsets_whatever_is_added() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    create(node, "100", &["--net0", "virtio"]).await;
    let addresses = async |keys: &[&str]| {
        done(node, &["start", "100"]).await;
        counted(node, "100", 1).await;
        let all = pci_addresses(node, "100").await;
        done(node, &["stop", "100"]).await;
        keys.iter().map(|key| all.get(*key).cloned().unwrap_or_default()).collect::<Vec<_>>()
    };
    assert_eq!(addresses(&["net0", "virtio0", "balloon0"]).await, ["00:12.0", "00:0a.0", "00:03.0"]);

    let more = "set 100 --memory 64 --scsihw lsi --boot order=virtio0 --net7 e1000 --virtio7 local:0.001 --scsi1 local:0.001 \
        --scsi15 local:0.001 --sata2 local:0.001 --ide1 local:0.001 --cdrom none --agent 1 --watchdog i6300esb \
        --rng0 /dev/urandom --audio0 device=ich9-intel-hda,driver=none";
    qm_line(node, more).await;
    let keys = ["net0", "virtio0", "scsihw0", "ahci0", "qga0", "watchdog", "net7", "rng"];
    let expected = ["00:12.0", "00:0a.0", "00:05.0", "00:07.0", "00:08.0", "00:04.0", "01:02.0", "01:1d.0"];
    assert_eq!(addresses(&keys).await, expected);

    // Linux calls the first NIC enp6s18 there.
    qm_line(node, "set 100 --machine q35,viommu=virtio --scsihw virtio-scsi-single --ostype l26").await;
    assert_eq!(addresses(&["net0", "virtioscsi1", "audiodev0"]).await, ["06:12.0", "09:02.0", "08:0c.0"]);

    // `qm showcmd` prints what QEMU is started with.
    let shown: Value = serde_json::from_str(&qm_line(node, "-o json showcmd 100").await).expect("JSON");
    done(node, &["start", "100"]).await;
    let actual = fs::read_to_string(format!("/proc/{}/cmdline", pid(node, "100").await)).expect("it runs");
    assert_eq!(shown["words"], json!(actual.split_terminator('\0').collect::<Vec<_>>()));
}

#[tokio::test(flavor = "multi_thread")]
async fn options_reach_qemu_and_survive_backup_snapshot_and_live_migration() {
    if !has_qemu() || !networks::possible() {
        return;
    }
    let lab = Lab::cluster_apart(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    for (node, mtu) in [(node, "4000"), (other, "9000")] {
        run_ok(node, "ip", &["link", "add", "vmbr0", "mtu", mtu, "up", "type", "bridge"]).await;
    }
    let bridge = link(node, "vmbr0").await;
    cli::put(node, "datacenter.cfg", "mac_prefix: 02:aa\n").await;
    cli::done(node, &["cfg", "mkdir", "virtual-guest"]).await;
    let models = "virtual-guest/cpu-models.conf";
    cli::put(node, models, "cpu-model: lab\n\treported-model qemu64\n\tflags +popcnt;+aes\n").await;
    create_qcow2(node, "100").await;
    let options = "set 100 --delete unused0 --memory 64 --balloon 32 --sockets 2 --numa 1 --vcpus 1 --affinity 0 \
        --cpu custom-lab,flags=-aes --ostype win11 --machine q35 --vga std --boot order=virtio0 \
        --net0 virtio,bridge=vmbr0,queues=2 --scsihw virtio-scsi-single \
        --scsi0 local:0.004,format=qcow2,cache=writethrough,iothread=1,ssd=1,serial=a%2Cb,mbps_wr=1 \
        --virtio1 local:0.004,format=qcow2,iothread=1,iops=500 --smbios1 base64=1,serial=YSxi";
    qm_line(node, options).await;
    assert!(setting(node, "100", "net0").await.starts_with("virtio=02:AA:"));
    let said = qm(node, &["start", "100"]).await;
    assert!(said.ok && said.err.is_empty(), "{said:?}");

    let check = async |node: &Node| {
        counted(node, "100", 2).await;
        let device =
            async |id: &str, name: &str| property(node, &format!("/machine/peripheral/{id}"), name).await;
        assert_eq!(device("scsi0", "serial").await, "a,b");
        assert_eq!(device("scsi0", "rotation_rate").await, 1);
        assert_eq!(device("virtioscsi0", "iothread").await, "/objects/iothread-scsi0");
        assert_eq!(
            (device("net0", "host_mtu").await, device("net0", "mq").await),
            (json!(4000), json!(true))
        );
        let disks = qmp(node, "100", "query-block", json!({})).await;
        let disk = |name: &str| {
            let mut inserted = disks.as_array().expect("a list").iter().map(|disk| &disk["inserted"]);
            inserted.find(|disk| disk["node-name"] == name).unwrap_or_else(|| panic!("no {name}: {disks}"))
        };
        assert_eq!(
            (&disk("drive-scsi0")["bps_wr"], &disk("drive-virtio1")["iops"]),
            (&json!(1 << 20), &json!(500))
        );
        assert_eq!(disk("drive-scsi0")["cache"]["writeback"], false);
        let cpus = qmp(node, "100", "query-cpus-fast", json!({})).await;
        assert_eq!(cpus.as_array().map(Vec::len), Some(1));
        let cpu = cpus[0]["qom-path"].as_str().expect("a path");
        assert_eq!(
            (property(node, cpu, "popcnt").await, property(node, cpu, "aes").await),
            (json!(true), json!(false))
        );
        assert!(qm_line(node, "monitor 100 info numa").await.contains("node 1 size: 32 MB"));
        let process =
            fs::read_to_string(format!("/proc/{}/status", pid(node, "100").await)).expect("it runs");
        assert!(process.contains("Cpus_allowed_list:\t0\n"), "{process}");
    };
    check(node).await;
    let (now, tap) = (link(node, "vmbr0").await, link(node, "tap100i0").await);
    assert_eq!(
        (&now["mtu"], &now["address"]),
        (&bridge["mtu"], &bridge["address"]),
        "the bridge has changed"
    );
    assert_eq!((&tap["master"], &tap["mtu"]), (&json!("vmbr0"), &json!(4000)));

    // From here on, a cold start would give the VM another CPU, and on the other node another MTU.
    cli::put(node, models, "cpu-model: lab\n\treported-model kvm64\n").await;
    run_ok(node, "vzdump", &["100"]).await;
    qm_line(node, "migrate 100 hp2 --online --with-local-disks").await;
    check(other).await;
    assert_eq!(link(node, "vmbr0").await["mtu"], 4000, "the bridge has changed with its last port");
    let generation = setting(other, "100", "vmgenid").await;
    qm_line(other, "snapshot 100 ram --vmstate").await;
    qm_line(other, "rollback 100 ram").await;
    check(other).await;
    assert_ne!(setting(other, "100", "vmgenid").await, generation);
    assert!(!qm_line(other, "config 100").await.contains("running"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transient_disk_keeps_no_write_and_a_file_of_the_host_keeps_all() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let node = lab.node(1);
    create(node, "100", &[]).await;
    let volume = node.root().as_path().join("var/lib/vz/images/100/vm-100-disk-0.raw");
    // The guest then writes a record to sector 100 for each line.
    let file = fs::OpenOptions::new().write(true).open(&volume).expect("a disk");
    file.write_all_at(&[100_u32, 1].map(u32::to_le_bytes).concat(), 16).expect("writable");
    let content = fs::read(&volume).expect("a disk");
    let outside = node.root().as_path().join("outside.raw");
    fs::write(&outside, &content).expect("written");

    for (drive, file, obstacle, is_kept) in [
        ("local:100/vm-100-disk-0.raw,snapshot=1".to_owned(), &volume, "virtio0 has snapshot=1", false),
        (outside.display().to_string(), &outside, "is a path of this node", true),
    ] {
        done(node, &["set", "100", "--virtio0", &drive]).await;
        done(node, &["start", "100"]).await;
        counted(node, "100", 5).await;
        let why =
            refused(node, &["migrate", "100", "hp2", "--online", "--with-local-disks"], "PREFLIGHT_FAILED")
                .await;
        assert!(why.contains(obstacle), "{why}");
        done(node, &["stop", "100"]).await;
        assert_eq!(fs::read(file).expect("a disk") != content, is_kept, "{drive}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_that_cannot_be_met_is_one_error_with_its_key_and_leaves_nothing() {
    if !has_qemu() || !networks::possible() {
        return;
    }
    let lab = Lab::cluster_apart(1).await;
    let node = lab.node(1);
    run_ok(node, "ip", &["link", "add", "vmbr0", "up", "type", "bridge"]).await;
    create(node, "100", &["--net0", "virtio,bridge=vmbr0"]).await;
    let clean = done(node, &["config", "100"]).await;
    fs::write(node.root().as_path().join("var/lib/vz/images/100/damaged.qcow2"), [7; 512]).expect("written");
    let links = run_ok(node, "ip", &["-brief", "link"]).await.lines().count();
    for (key, value, cause) in [
        ("net1", "virtio,bridge=vmbr9", "does not exist"),
        ("net1", "virtio,bridge=vmbr0,mtu=9000", "above that of bridge"),
        ("net1", "virtio,bridge=vmbr0,trunks=5", "VLAN-aware"),
        ("hostpci0", "ffff:ff:1f.7", "no PCI device"),
        ("virtiofs0", "media", "mapping/directory.cfg"),
        ("scsi0", "/nonexistent/disk", "cannot access"),
        ("virtio0", "local:100/vm-100-disk-0.raw,mbps=1,mbps_rd=1", "invalid limits"),
        ("scsi0", "local:100/missing.raw", "does not exist"),
        ("scsi0", "local:100/damaged.qcow2", "damaged.qcow2"),
        ("tpmstate0", "local:100/missing.raw", "does not exist"),
        ("hookscript", "local:snippets/missing", "pre-start"),
        ("hugepages", "2", "numa"),
        ("sata0", "none", "media=cdrom"),
        ("ide0", "none,media=cdrom,wwn=0x0000000000000001,unknown=1", "unknown option"),
        ("cpu", "Pentium9", "CPU model"),
        ("cpu", "custom-missing", "no section"),
        ("vcpus", "2", "more than"),
        ("affinity", "8000", ""),
        ("keyboard", "nowhere", "keymap"),
    ] {
        let vga = if key == "keyboard" { "vga: std\n" } else { "" };
        cli::put(node, "nodes/hp1/qemu-server/100.conf", &format!("{clean}{vga}{key}: {value}\n")).await;
        let said = qm(node, &["start", "100"]).await;
        assert!(
            !said.ok && said.err.contains(&format!(" {key}: ")) && said.err.contains(cause),
            "{value}: {said:?}"
        );
        assert_eq!(status(node, "100").await, "stopped");
        assert_eq!(run_ok(node, "ip", &["-brief", "link"]).await.lines().count(), links, "{value}");
        assert_ne!(cli::pvecm(node, &["cfg", "get", "priv/lease/100"]).await.code, Some(0), "{value}");
        let left = fs::read_dir(node.root().run_dir().join("guests/100")).into_iter().flatten().flatten();
        assert!(
            left.map(|entry| entry.path()).all(|path| path.extension().is_some_and(|end| end == "log")),
            "{value}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cpu_limit_is_a_cgroup_that_ends_with_the_vm() {
    if !has_qemu() || !networks::possible() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    create(node, "100", &["--cpulimit", "0.5", "--freeze", "1"]).await;
    done(node, &["start", "100"]).await;
    assert_eq!(status(node, "100").await, "prelaunch");
    done(node, &["resume", "100"]).await;
    counted(node, "100", 1).await;
    let process = pid(node, "100").await;
    let name = format!("quorate.vms/100.{process}");
    assert!(fs::read_to_string(format!("/proc/{process}/cgroup")).expect("it runs").contains(&name));
    let files =
        [format!("/sys/fs/cgroup/{name}/cpu.max"), format!("/sys/fs/cgroup/cpu/{name}/cpu.cfs_quota_us")];
    let quota = files.iter().find(|file| Path::new(file).exists()).expect("a quota");
    assert_eq!(fs::read_to_string(quota).expect("readable").split_whitespace().next(), Some("50000"));

    done(node, &["stop", "100"]).await;

    wait::until(
        "the cgroup is removed",
        async || if Path::new(quota).exists() { Err(quota) } else { Ok(()) },
    )
    .await;
}

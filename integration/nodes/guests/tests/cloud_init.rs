//! The cloud-init drive through the life of a VM. Its content is read with `isoinfo`, and parsed by the YAML library of cloud-init.

use std::{fs, path::PathBuf};

use cluster_tests::{Lab, cli};
use guest_tests::{counted, create_qcow2, done, has_qemu, qm, qm_line, refused, run_ok, setting};
use playground::Node;
use serde_json::{Value, json};

const STORAGES: &str = "dir: local\n\tpath /var/lib/vz\n\tcontent images,backup,snippets\n";

fn volume(node: &Node, vmid: &str) -> PathBuf {
    node.root().as_path().join(format!("var/lib/vz/images/{vmid}/vm-{vmid}-cloudinit.qcow2"))
}

/// A file on a VM's drive.
async fn file(node: &Node, vmid: &str, name: &str) -> String {
    let [from, iso] =
        [volume(node, vmid), node.root().as_path().join("drive.iso")].map(|path| path.display().to_string());
    run_ok(node, "qemu-img", &["convert", "-U", "-f", "qcow2", "-O", "raw", &from, &iso]).await;
    run_ok(node, "isoinfo", &["-R", "-i", &iso, "-x", &format!("/{name}")]).await
}

async fn yaml(node: &Node, text: &str) -> Value {
    let program = "import json, sys, yaml; print(json.dumps(yaml.safe_load(sys.argv[1])))";
    serde_json::from_str(&run_ok(node, "/usr/bin/python3", &["-c", program, text]).await).expect("JSON")
}

async fn user(node: &Node, vmid: &str) -> Value {
    yaml(node, &file(node, vmid, "user-data").await).await["user"].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_drive_follows_its_vm_through_update_snapshot_migration_backup_clone_and_destroy() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    cli::put(node, "storage.cfg", STORAGES).await;
    create_qcow2(node, "100").await;
    qm_line(node, "set 100 --delete unused0 --ide2 local:cloudinit --ciuser first --cipassword hunter2")
        .await;
    assert_eq!(setting(node, "100", "cipassword").await, "**********");
    let stored = cli::done(node, &["cfg", "get", "nodes/hp1/qemu-server/100.conf"]).await;
    assert!(stored.contains("cipassword: $6$") && !stored.contains("hunter2"), "{stored}");

    qm_line(node, "start 100").await;
    for (kind, name) in [("user", "user-data"), ("network", "network-config"), ("meta", "meta-data")] {
        assert_eq!(file(node, "100", name).await, done(node, &["cloudinit", "dump", "100", kind]).await);
    }
    qm_line(node, "snapshot 100 first").await;
    qm_line(node, "set 100 --ciuser second --delete cipassword --ciupgrade 0").await;
    let pending = "del cipassword: **********\nnew ciupgrade: 0\ncur ciuser: first\nnew ciuser: second\ncur name: counter\n";
    assert_eq!(qm_line(node, "cloudinit pending 100").await, pending);
    assert_eq!(user(node, "100").await, "first");
    qm_line(node, "cloudinit update 100").await;
    assert_eq!(user(node, "100").await, "second");
    assert!(qm_line(node, "cloudinit pending 100").await.lines().all(|line| line.starts_with("cur ")));
    qm_line(node, "rollback 100 first --start").await;
    assert_eq!(user(node, "100").await, "first");
    qm_line(node, "delsnapshot 100 first").await;

    // A live migration keeps what the guest sees, and replaces the leftover of a failover.
    qm_line(node, "set 100 --ciuser third").await;
    fs::create_dir_all(volume(other, "100").parent().unwrap()).unwrap();
    fs::write(volume(other, "100"), "stale").unwrap();
    qm_line(node, "migrate 100 hp2 --online --with-local-disks").await;
    counted(other, "100", 2).await;
    assert_eq!(user(other, "100").await, "first");
    assert!(!volume(node, "100").exists());
    qm_line(other, "set 100 --hotplug disk,network,usb,cloudinit").await;
    assert_eq!(user(other, "100").await, "third");

    run_ok(other, "vzdump", &["100", "--storage", "local"]).await;
    let dumps = fs::read_dir(other.root().as_path().join("var/lib/vz/dump")).unwrap().flatten();
    let archive =
        dumps.map(|entry| entry.path()).find(|path| path.extension().is_some_and(|end| end == "zst"));
    run_ok(other, "qmrestore", &[archive.unwrap().to_str().unwrap(), "101"]).await;
    qm_line(other, "clone 100 102 --name copy").await;
    // No start has allocated the clone's volume yet.
    qm_line(other, "migrate 102 hp1").await;
    assert!(volume(node, "102").exists());
    qm_line(node, "migrate 102 hp2").await;
    for vmid in ["101", "102"] {
        assert_eq!(
            setting(other, vmid, "ide2").await,
            format!("local:{vmid}/vm-{vmid}-cloudinit.qcow2,media=cdrom")
        );
        done(other, &["start", vmid]).await;
        assert_eq!(user(other, vmid).await, "third");
        done(other, &["stop", vmid]).await;
    }
    assert!(file(other, "102", "user-data").await.contains("hostname: copy\n"));

    qm_line(other, "migrate 101 hp1").await;
    assert!(volume(node, "101").exists() && !volume(other, "101").exists());
    qm_line(node, "destroy 101").await;
    qm_line(other, "set 102 --delete ide2").await;
    assert!(!volume(node, "101").exists() && !volume(other, "102").exists());
    assert_eq!(setting(other, "102", "unused0").await, "");
    // A running VM keeps its drive until it starts again.
    qm_line(other, "set 100 --delete ide2").await;
    assert!(volume(other, "100").exists());
    qm_line(other, "stop 100").await;
    qm_line(other, "start 100").await;
    assert!(!volume(other, "100").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn user_text_stays_text_and_bad_input_names_its_key() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    let root = node.root().as_path();
    cli::put(node, "storage.cfg", STORAGES).await;
    fs::write(root.join("etc/resolv.conf"), "nameserver 192.0.2.53\n").unwrap();
    qm_line(
        node,
        "create 100 --memory 16 --kvm 0 --name 123 --ostype win11 --citype nocloud --sata0 local:cloudinit",
    )
    .await;

    let key = "command=\"a: b\" ssh-rsa AAAAB3 #x\u{2028}runcmd: [c]";
    fs::write(root.join("keys"), format!("# comment\n\n{key}\r\n")).unwrap();
    done(node, &["set", "100", "--sshkey", root.join("keys").to_str().unwrap()]).await;
    for text in
        ["no", "0o17", "1_000", "2024-01-01", "a: {b: c}", "\"a\\n\" #b", "*a", "|", "é\u{85}users: []\t'"]
    {
        let user = text.replace(':', "");
        done(node, &["set", "100", "--ciuser", &user, "--cipassword", text]).await;
        let expected = json!({
            "hostname": "123", "fqdn": "123", "manage_etc_hosts": true, "user": user, "password": text,
            "ssh_authorized_keys": [key], "chpasswd": { "expire": false }, "users": ["default"], "package_upgrade": true,
        });
        assert_eq!(yaml(node, &qm_line(node, "cloudinit dump 100 user").await).await, expected);
    }
    let network = yaml(node, &qm_line(node, "cloudinit dump 100 network").await).await;
    assert_eq!(network["config"], json!([{ "type": "nameserver", "address": ["192.0.2.53"] }]));
    let said = qm(node, &["set", "100", "--cipassword", "hunter2 "]).await;
    assert!(!said.ok && said.err.contains("cipassword: ") && !said.err.contains("hunter2"), "{said:?}");
    qm_line(node, "set 100 --ostype l26").await;
    assert!(qm_line(node, "cloudinit dump 100 user").await.contains("\npassword: $6$"));

    let before = qm_line(node, "config 100").await;
    for (key, value) in [
        ("ciuser", "a\nruncmd: [b]"),
        ("ciuser", "admin:secret"),
        ("cipassword", "a".repeat(512).as_str()),
        ("nameserver", "192.0.2.1 'a"),
        ("ipconfig0", "ip=192.0.2.5"),
        ("virtio0", "local:cloudinit"),
        ("sata1", "local:cloudinit,format=raw"),
    ] {
        let said = qm(node, &["set", "100", &format!("--{key}"), value]).await;
        assert!(!said.ok && said.err.contains(&format!("{key}: ")), "{said:?}");
    }
    assert_eq!(qm_line(node, "config 100").await, before);
    assert_eq!(fs::read_dir(volume(node, "100").parent().unwrap()).unwrap().count(), 1);

    let snippets = root.join("var/lib/vz/snippets");
    fs::create_dir_all(&snippets).unwrap();
    fs::write(snippets.join("large"), vec![b'#'; (1 << 20) + 1]).unwrap();
    fs::write(snippets.join("good"), "#cloud-config\n").unwrap();
    std::os::unix::fs::symlink(root.join("keys"), snippets.join("link")).unwrap();
    for name in ["missing", "large", "link"] {
        qm_line(node, &format!("set 100 --cicustom vendor=local:snippets/{name}")).await;
        let error = refused(node, &["start", "100"], "CONFIG_MALFORMED").await;
        assert!(error.contains("cicustom") && error.contains(name) && !error.contains("image"), "{error}");
    }
    qm_line(node, "set 100 --cicustom vendor=local:snippets/good").await;
    fs::write(volume(node, "100"), "damaged").unwrap();
    qm_line(node, "start 100").await;
    assert_eq!(file(node, "100", "vendor-data").await, "#cloud-config\n");
}

//! Creates the fixtures by running a release's programs. Files are left out, and only the playground's path is edited.

mod management;

use std::{fs, os::unix::fs::FileExt as _, path::Path, process::Command};

use cluster_tests::{Lab, cli, wait};
use playground::Node;
use serde_json::json;

use super::{
    CLUSTER, CLUSTER_FIREWALL_PORT, CONFIG_BACKUP, HOST_FIREWALL_PORT, PLAYGROUND, REPLICATED, STANDALONE,
    USERS, VM_ARCHIVE, VM_FACTS, archive_in, files_in, relocate, replication, sha256, transcript::Transcript,
    usage,
};
use crate::nodes::{self, host, ok, ok_with, until_prints};

/// Files of the config store that hold secret keys.
const SECRETS: [&str; 2] = ["priv/pve-root-ca.key", "priv/quorate/sessions"];
/// Secret keys of each node, outside the store.
const NODE_SECRETS: [&str; 2] = ["var/lib/quorate/gatewayd/node.key", "etc/corosync/authkey"];
/// The store keeps this many versions of one path.
const HISTORY_DEPTH: usize = 200;
/// Paths that [`write_files`] leaves only in the history.
const DELETED: [&str; 2] = ["notes/deleted", "notes/renamed.tmp"];

/// Records a node that was never in a cluster.
pub async fn standalone(programs: &Path, out: &Path) {
    let lab = nodes::single(programs).await;
    nodes::start(&lab).await;
    let node = lab.node(1);
    until_prints(node, "pvecm -o json cfg status", "standalone").await;
    write_files(&[node]).await;
    ok(node, "qm create 100 --name solo --memory 16 --vga none --kvm 0").await;
    let mut transcript = Transcript::default();
    transcript.add_store(node, &DELETED).await;
    for command in ["qm config 100", "pvecm cfg status"] {
        transcript.add(node, command).await;
    }
    let point = management::usage_point(node).await;
    fs::write(out.join(usage::POINT), format!("{point:#}\n")).expect("a file");
    let clients = management::interrupt_storage_operations(node);
    for mut client in clients {
        client.kill().and_then(|()| client.wait()).expect("the client ends");
    }
    pack(&lab, &transcript, &[], &out.join(STANDALONE)).await;
}

/// Records a cluster, a config backup and a VM archive.
pub async fn cluster(programs: &Path, out: &Path) {
    let lab = nodes::isolated(programs).await;
    nodes::start(&lab).await;
    lab.form().await;
    let first = lab.node(1);
    for (name, role, password) in USERS {
        ok_with(first, &format!("pvecm user add {name} --role {role}"), password).await;
    }
    ok(first, "pvecm user logout bob").await;
    management::operate(&lab).await;
    let secrets = erase_secrets(&lab).await;
    nodes::cut_off_third(&lab).await;
    ok(lab.node(3), "pvecm expected 1 --yes").await;
    let loser = nodes::diverge_and_heal(&lab).await;
    enable_last_man_standing(&lab).await;
    compact(&lab, &secrets).await;

    write_files(&lab.all()).await;
    create_guests(&lab, out).await;
    management::configure(&lab).await;
    configure_firewall(&lab).await;
    let backup = lab.playground().dir().join("backup.tar");
    ok(first, &format!("pvecm cfg backup {}", backup.display())).await;
    assert_clean(&backup, &lab, &secrets);
    host(
        Command::new("zstd").args(["-19", "-qf", "--rm"]).arg(&backup).arg("-o").arg(out.join(CONFIG_BACKUP)),
    );

    let mut transcript = Transcript::default();
    for node in lab.all() {
        transcript.add_store(node, &[&DELETED[..], &SECRETS].concat()).await;
        for command in [
            "pvecm user list",
            "pvecm guests",
            "pvecm cfg conflicts",
            "ha-manager config",
            "ha-manager groupconfig",
        ] {
            transcript.add(node, command).await;
        }
    }
    management::query(first, &mut transcript).await;
    transcript.add(loser, "pvecm cfg conflicts show 0").await;
    for (node, command) in [
        (3, "qm config 100"),
        (1, "qm config 101"),
        (2, "qm config 102"),
        (2, "qm listsnapshot 102"),
        (2, "pct config 200"),
    ] {
        transcript.add(lab.node(node), command).await;
    }

    // The power fails during a clone, so guestd's journal has a task to roll back.
    let power_failure = async {
        wait::until("the clone to start", async || {
            if nodes::disk(first, 105, 0).exists() { Ok(()) } else { Err("no disk yet") }
        })
        .await;
        lab.settled(&lab.all()).await;
        pack(&lab, &transcript, &secrets, &out.join(CLUSTER)).await;
    };
    let (clone, ()) = tokio::join!(nodes::run(first, "qm clone 104 105 --bwlimit 1", ""), power_failure);
    assert_ne!(clone.code, Some(0), "the clone was not interrupted");
}

/// Records a cluster with the state that 0.2.1 added. VM 100 was stopped, and VM 101 ran at a power failure.
pub async fn replicated(programs: &Path, out: &Path) {
    let lab = nodes::isolated(programs).await;
    nodes::start(&lab).await;
    lab.form().await;
    let first = lab.node(1);
    ok_with(first, "pvecm user add alice@pve", USERS[0].2).await;
    ok(first, "pvecm user logout alice").await;
    for vmid in [100, 101] {
        replication::start_replicated(first, vmid).await;
    }
    for line in [
        "qm stop 100",
        "pvecm health mute STORAGE_OFFLINE --object storage:nas --for 366d --reason replaced",
        "pvecm notification add webhook chat --method post --url http://127.0.0.1:9/hook",
        "pvecm notification add matcher urgent --match-severity error --target chat",
        "pveum realm add corp --type ldap --server1 127.0.0.1 --base_dn dc=example --user_attr uid",
        "ha-manager crm-command disarm-ha freeze",
    ] {
        ok(first, line).await;
    }
    let secrets = erase_secrets(&lab).await;
    lab.playground().kill().await.expect("the nodes end");
    nodes::start(&lab).await;
    lab.settled(&lab.all()).await;
    compact(&lab, &secrets).await;

    let mut transcript = Transcript::default();
    transcript.add_store(first, &SECRETS).await;
    for line in ["pvesh get /cluster/replication", "pveum realm list", "qm config 100"] {
        transcript.add(first, line).await;
    }
    pack(&lab, &transcript, &secrets, &out.join(REPLICATED)).await;
}

/// A store has format 2 only with this option or `auto_tie_breaker`.
async fn enable_last_man_standing(lab: &Lab) {
    let conf = ok(lab.node(1), "pvecm cfg get corosync.conf").await;
    let version = conf.lines().find(|line| line.contains("config_version")).expect("a version");
    let conf = conf.replace(version, "  config_version: 10");
    cli::put(lab.node(1), "corosync.conf", &conf.replace("quorum {", "quorum {\n  last_man_standing: 1"))
        .await;
    for node in lab.all() {
        wait::votes_until(node, "the option", |status| {
            status.flags.iter().any(|flag| flag == "LastManStanding")
        })
        .await;
    }
    lab.settled(&lab.all()).await;
}

/// Writes files with every kind of history entry, through each of the nodes in turn.
async fn write_files(nodes: &[&Node]) {
    let binary = nodes::path(nodes[0], "binary");
    fs::write(&binary, (0..=255).cycle().take(40_000).collect::<Vec<u8>>()).expect("a file");
    let put_binary = format!("put notes/binary {}", binary.display());
    let steps = [
        ("put datacenter.cfg", "keyboard: de\n"),
        ("put datacenter.cfg", "keyboard: en-us\n"),
        ("put datacenter.cfg", "keyboard: en-us\nmigration: secure\n"),
        ("put -p notes/empty", ""),
        ("put notes/größe", "Größe\r\n"),
        (put_binary.as_str(), ""),
        ("put notes/deleted", "first\n"),
        ("put notes/deleted", "second\n"),
        ("rm notes/deleted", ""),
        ("put notes/renamed", "replaced\n"),
        ("put notes/renamed.tmp", "replacement\n"),
        ("mv notes/renamed.tmp notes/renamed", ""),
        ("mkdir -p notes/empty-directory/below", ""),
    ];
    for ((step, input), node) in steps.into_iter().zip(nodes.iter().cycle()) {
        if nodes.len() > 1 {
            cluster_tests::replicas::same(nodes).await;
        }
        ok_with(node, &format!("pvecm cfg {step}"), input).await;
    }
}

/// Creates the guests, and archives VM 101.
async fn create_guests(lab: &Lab, out: &Path) {
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    let fill = |vmid, number, offset| {
        let data: Vec<u8> = (0..251).cycle().take(700_000).collect();
        let disk = fs::File::options().write(true).open(nodes::disk(first, vmid, number));
        disk.and_then(|disk| disk.write_all_at(&data, offset)).expect("a writable disk");
    };
    guest_tests::create(
        first,
        "101",
        &["--virtio1", "local:0.004", "--net0", "virtio", "--boot", "order=virtio0"],
    )
    .await;
    fill(101, 1, 1_000_001);
    ok(first, "qm start 101").await;
    guest_tests::counted(first, "101", 3).await;
    ok(first, "vzdump 101 --compress zstd").await;
    ok(first, "qm stop 101").await;
    fs::copy(archive_in(&nodes::path(first, "var/lib/vz/dump")), out.join(VM_ARCHIVE)).expect("a copy");
    let facts = json!({
        "config": nodes::json(first, "qm config 101").await,
        "disks": [sha256(&nodes::disk(first, 101, 0)), sha256(&nodes::disk(first, 101, 1))],
    });
    fs::write(out.join(VM_FACTS), format!("{facts:#}\n")).expect("a file");

    ok(first, "qm create 104 --memory 16 --virtio0 local:0.004").await;
    for offset in [0, 1 << 20, 2 << 20] {
        fill(104, 0, offset);
    }
    ok(second, "qm create 102 --memory 16 --vga none --kvm 0 --scsi0 local:0.004,format=qcow2 --onboot 0")
        .await;
    ok(second, "qm snapshot 102 before --description first").await;
    ok(second, "qm set 102 --memory 32").await;
    nodes::install_template(second);
    ok(second, "pct create 200 local:vztmpl/empty.tar.gz --rootfs local:0.016 --hostname box").await;

    guest_tests::create(third, "100", &[]).await;
    ok(third, "ha-manager groupadd pinned --nodes hp3 --restricted 1").await;
    ok(third, "ha-manager add vm:100 --group pinned --max_restart 3 --comment counter").await;
    ok(third, "ha-manager add vm:101 --state ignored").await;
    guest_tests::status_is(third, "100", "running").await;
}

/// Enables the firewall, and leaves `hp1` with rules that only filterd's state file still has.
async fn configure_firewall(lab: &Lab) {
    let node = lab.node(1);
    let rule = |port| format!("[RULES]\nIN ACCEPT -p tcp -dport {port}\n");
    cli::put(node, "firewall/cluster.fw", &format!("[OPTIONS]\nenable: 1\n{}", rule(CLUSTER_FIREWALL_PORT)))
        .await;
    cli::put(node, "nodes/hp1/host.fw", &rule(HOST_FIREWALL_PORT)).await;
    let accepted = nodes::path(node, "var/lib/quorate/filterd/accepted.json");
    until_prints(node, &format!("cat {}", accepted.display()), HOST_FIREWALL_PORT).await;
    cli::put_by_rename(node, "nodes/hp1/host.fw", "[RULES]\nIN NONSENSE\n").await;
    lab.settled(&lab.all()).await;
}

/// Pushes the secret keys out of the store's history and deletes them, with the CA's certificate. Returns all secrets.
async fn erase_secrets(lab: &Lab) -> Vec<Vec<u8>> {
    let node = lab.node(1);
    let mut secrets = Vec::new();
    for path in SECRETS {
        let content = ok(node, &format!("pvecm cfg get {path}")).await;
        // The longest run of base64 is key material.
        let key = content
            .split(|c: char| !c.is_ascii_alphanumeric() && !"+/".contains(c))
            .max_by_key(|run| run.len());
        secrets.push(key.expect("a key").into());
        for round in 0..=HISTORY_DEPTH {
            cli::put(node, path, ["-", "+"][round % 2]).await;
        }
        ok(node, &format!("pvecm cfg rm {path}")).await;
    }
    ok(node, "pvecm cfg rm pve-root-ca.pem").await;
    secrets.push(fs::read(node.root().authkey()).expect("the ring's key"));
    lab.settled(&lab.all()).await;
    secrets
}

/// Restarts the nodes until RocksDB has dropped the erased secrets: each start adds a table file, and four of them are compacted.
async fn compact(lab: &Lab, secrets: &[Vec<u8>]) {
    for round in 0..8 {
        cli::put(lab.node(1), "restarts", &round.to_string()).await;
        lab.settled(&lab.all()).await;
        for node in lab.all() {
            node.stop().await.expect("the node stops");
        }
        let stores = lab.all().into_iter().map(|node| nodes::path(node, "var/lib/quorate/configd/tree"));
        let is_clean = stores.flat_map(|dir| files_in(&dir)).all(|file| find(&file, secrets, &[]).is_none());
        nodes::start(lab).await;
        lab.settled(&lab.all()).await;
        if is_clean {
            return;
        }
    }
    panic!("the stores still contain a secret");
}

/// Fails if a file holds a secret or the playground's path.
fn assert_clean(file: &Path, lab: &Lab, secrets: &[Vec<u8>]) {
    let dir = lab.playground().dir().as_os_str().as_encoded_bytes();
    assert_eq!(find(file, secrets, &[dir, "PRIVATE KEY".as_bytes()]), None, "in {}", file.display());
}

/// The first of the secrets and texts that a file contains.
fn find(file: &Path, secrets: &[Vec<u8>], texts: &[&[u8]]) -> Option<String> {
    let content = fs::read(file).expect("a readable file");
    // A block boundary of the log may split a secret, but not both of its halves.
    let halves = secrets.iter().flat_map(|secret| <[&[u8]; 2]>::from(secret.split_at(secret.len() / 2)));
    let mut needles = halves.chain(texts.iter().copied());
    let found = needles
        .find(|needle| content.windows(needle.len()).any(|bytes| bytes[0] == needle[0] && bytes == *needle));
    found.map(|needle| String::from_utf8_lossy(needle).into_owned())
}

/// Kills all nodes, and archives their persistent state with the transcript.
async fn pack(lab: &Lab, transcript: &Transcript, secrets: &[Vec<u8>], fixture: &Path) {
    lab.playground().kill().await.expect("the nodes end");
    let dir = lab.playground().dir();
    transcript.write(dir);
    let mut members = vec![dir.join("transcript.json")];
    for node in lab.all() {
        // A node's certificate is useless without its key.
        let left_out = [NODE_SECRETS[0], NODE_SECRETS[1], "var/lib/quorate/gatewayd/node.pem"]
            .map(|own| nodes::path(node, own));
        let kept = ["etc/corosync", "var/lib/quorate", "var/lib/vz/images", "var/lib/vz/template/iso"]
            .map(|own| nodes::path(node, own));
        let files = kept.iter().filter(|dir| dir.exists()).flat_map(|dir| files_in(dir));
        // RocksDB's text logs and the container's file system name this directory; no daemon reads the backups that a join makes.
        let is_unused = |path: &Path| {
            ["/LOG", "/vm-200-", "before-join"].iter().any(|part| path.to_string_lossy().contains(part))
        };
        members.extend(files.filter(|path| !left_out.contains(path) && !is_unused(path)));
    }
    relocate(&members, &dir.to_string_lossy(), PLAYGROUND);
    for member in &members {
        if member.to_string_lossy().contains("/configd/tree/") {
            // The store's history has the records of finished backups, which name their temporary files.
            assert_eq!(find(member, secrets, &["PRIVATE KEY".as_bytes()]), None, "in {}", member.display());
        } else {
            assert_clean(member, lab, secrets);
        }
    }
    let mut tar = Command::new("tar");
    tar.current_dir(dir).args(["--sparse", "--numeric-owner", "-I", "zstd -19 --long", "-cf"]).arg(fixture);
    host(tar.args(members.iter().map(|member| member.strip_prefix(dir).expect("below the playground"))));
    fs::remove_file(&members[0]).expect("it is ours");
}

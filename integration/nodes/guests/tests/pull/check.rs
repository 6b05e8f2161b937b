//! `--check` changes nothing, and `--config` adds the source's configuration to a cluster that is in use.

use std::{collections::BTreeMap, fs, path::Path};

use cluster_tests::cli;
use guest_tests::{has_qemu, qm_line, run, run_ok};
use playground::{Node, shell};
use serde_json::{Value, json};
use test_support::sshd;

use super::{STORAGES, Sides, file, words};

const RULES: &str = "[OPTIONS]\nenable: 1\n\n[RULES]\nGROUP web\n";

/// The files of `/etc/pve` that no daemon writes by itself.
fn files(node: &Node) -> BTreeMap<String, Vec<u8>> {
    fn add(root: &Path, directory: &Path, found: &mut BTreeMap<String, Vec<u8>>) {
        for entry in fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("an entry")) {
            let path = entry.path().strip_prefix(root).expect("it is below").display().to_string();
            if entry.file_type().expect("a type").is_dir() && path != "priv/lock" {
                add(root, &entry.path(), found);
            } else if [".cfg", ".conf", ".fw", "hold.json"].iter().any(|suffix| path.ends_with(suffix)) {
                found.insert(path, fs::read(entry.path()).expect("a file"));
            }
        }
    }
    let (root, mut found) = (file(node, "etc/pve"), BTreeMap::new());
    add(&root, &root, &mut found);
    found
}

async fn add_user(node: &Node, name: &str, password: &str) {
    run_ok(node, "pveum", &["user", "add", name]).await;
    let said = shell::run_program(node, "pveum", &["passwd", name], password).await;
    assert_eq!(said.code, Some(0), "{said:?}");
}

async fn logs_in(node: &Node, name: &str, password: &str) -> bool {
    let url = format!("https://{}:8006/api2/json/access/ticket", node.address());
    let form = format!("username={name}&password={password}");
    run(node, "curl", &["-skf", "--noproxy", "*", "-d", &form, &url]).await.ok
}

#[tokio::test]
async fn a_check_changes_nothing_and_the_configuration_is_only_added_to() {
    if !has_qemu() || !sshd::is_possible() {
        return;
    }
    let sides = Sides::up().await;
    let (here, source) = (sides.here(), sides.source());
    let prepare_source = async {
        qm_line(source, "create 100 --name web --kvm 0 --scsi0 local:1 --scsi1 nas:0.001").await;
        qm_line(source, "create 101 --args=-S --net0 virtio,bridge=absent0,firewall=1").await;
        add_user(source, "admin@pve", "of-the-source-1").await;
        add_user(source, "ann@pve", "of-the-source-2").await;
        let users = String::from_utf8(files(source).remove("user.cfg").unwrap()).unwrap();
        let more = "pool:web::100,102::\nacl:1:/pool/web:ann@pve:PVEVMAdmin:\nacl:1:/:ann@pve:PVEAuditor:\n";
        cli::put(source, "user.cfg", &(users + more)).await;
        cli::put(source, "nodes/hp2/qemu-server/102.conf", "memory: 16\n").await;
        cli::put(source, "jobs.cfg", "vzdump: nightly\n\tschedule yearly\n\tall 1\n\tstorage local\n").await;
        cli::put(source, "firewall/101.fw", RULES).await;
        cli::put(source, "firewall/cluster.fw", "[group web]\nIN HTTP(ACCEPT)\n\n[RULES]\nIN DROP\n").await;
    };
    let prepare_here = async {
        cli::put(here, "storage.cfg", STORAGES.split("\n\n").next().unwrap()).await;
        cli::put(here, "nodes/hp1/qemu-server/102.conf", "memory: 32\n").await;
        add_user(here, "admin@pve", "of-this-cluster").await;
    };
    tokio::join!(prepare_source, prepare_here);
    let before = [files(here), files(source)];
    let check = async |guests: &str| -> (Option<i32>, Value) {
        let said = cli::pvecm(here, &words(&sides.arguments(&format!("{guests} --check -o json")))).await;
        (said.code, serde_json::from_str(&said.out).unwrap_or_else(|_| panic!("{said:?}")))
    };
    let keys = |guest: &Value| -> Vec<String> {
        let obstacles = guest["obstacles"].as_array().unwrap().iter();
        obstacles.map(|text| text.as_str().unwrap().split([':', ' ']).next().unwrap().to_owned()).collect()
    };

    let (code, guests) = check("").await;
    let obstacles: Vec<_> = guests.as_array().unwrap().iter().map(keys).collect();
    assert_eq!(
        (code, json!(obstacles)),
        (Some(2), json!([["scsi1"], ["args", "net0"], ["VMID"]])),
        "{guests}"
    );
    let plan = sides.pull("--config --check").await;
    for line in [
        "add        storage 'nas'",
        "held       job nightly",
        "left out   user 'admin@pve'",
        "left out   guest '102'",
    ] {
        assert!(plan.contains(line), "{plan}");
    }
    assert!([files(here), files(source)] == before, "a check has changed a file");

    assert_eq!(sides.pull("--config --force").await, plan);
    assert!(
        logs_in(here, "admin@pve", "of-this-cluster").await
            && logs_in(here, "ann@pve", "of-the-source-2").await
    );
    assert!(!logs_in(here, "admin@pve", "of-the-source-1").await);
    let after = files(here);
    let text = |path: &str| String::from_utf8_lossy(&after[path]).into_owned();
    assert!(
        text("user.cfg").ends_with("pool:web::100::\nacl:1:/pool/web:ann@pve:PVEVMAdmin:\n"),
        "{}",
        text("user.cfg")
    );
    assert!(text("jobs.cfg").ends_with("\tvmid 100,101\n\tenabled 0\n"), "{}", text("jobs.cfg"));
    assert_eq!(text("firewall/cluster.fw"), "[RULES]\n|IN DROP\n\n[group web]\nIN HTTP(ACCEPT)\n");
    assert_eq!(text("firewall/101.fw"), RULES);
    assert!(sides.pull("--config --force").await.contains("\n0 to add"));
    assert!(files(here) == after && files(source) == before[1], "a repeated merge has changed a file");

    // The shared storage has arrived disabled.
    assert_eq!(keys(&check("100").await.1[0]), ["scsi1"]);
    run_ok(here, "pvesm", &["set", "nas", "--disable", "0"]).await;
    let (code, guests) = check("100").await;
    assert_eq!(
        (code, &guests[0]["copied_bytes"], &guests[0]["running"]),
        (Some(0), &json!(1 << 30), &json!(false)),
        "{guests}"
    );
    assert!(guests[0]["differences"].to_string().contains("both clusters use 'nas'"), "{guests}");
    sides.pull("100").await;
    let members = run_ok(here, "pvesh", &["get", "/pools/web", "--output-format", "json"]).await;
    assert!(members.contains("qemu/100"), "{members}");
    assert_eq!(check("").await.1.as_array().unwrap().len(), 2, "a guest that has arrived is not listed");
    cli::done(here, &["cfg", "activate"]).await;
    assert!(files(here)["jobs.cfg"].ends_with(b"\tvmid 100,101\n"));
}

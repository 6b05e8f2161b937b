//! A dead node: editing and recovering its guests, and what its missing vote means for maintenance and overrides.

use std::fs;

use cluster_tests::{Lab, cli, wait};
use guest_tests::{
    cluster_with_shared_storage, containers, counted, create, ha, has_qemu, pid, qm_line, refused, run,
    run_ok, setting, status_is,
};
use playground::Node;
use serde_json::Value;

use crate::strays::{DISKLESS, prints};

const STORAGE: &str = "dir: local\n\tpath /var/lib/vz\n\tcontent images,rootdir,vztmpl\n\tshared 1\n\n\
                       dir: own\n\tpath /own\n\tcontent images,iso\n\n\
                       dir: near\n\tpath /near\n\tcontent images\n\tshared 1\n\tnodes hp3\n";
const ISO: &str = "own:iso/installer.iso";

async fn json(node: &Node, line: &str) -> Value {
    let said = cli::pvecm(node, &line.split(' ').chain(["-o", "json"]).collect::<Vec<_>>()).await;
    serde_json::from_str(&said.out).unwrap_or_else(|_| panic!("{said:?}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn its_exempt_ha_guest_starts_only_with_a_takeover_mark() {
    if !has_qemu() {
        return;
    }
    let lab = cluster_with_shared_storage(STORAGE).await;
    let [first, second, dead] = [1, 2, 3].map(|number| lab.node(number));
    create(dead, "100", &[]).await;
    ha(dead, &["add", "100"]).await;
    status_is(dead, "100", "running").await;
    prints(first, "cfg get nodes/hp3/lrm_status", r#""guarded":["vm:100"]"#).await;
    crate::ha_exemptions::stop(dead, "had").await;
    dead.kill(None).await.expect("the node runs");
    lab.settled(&[first, second]).await;

    let mark = first.root().as_path().join("var/lib/vz/images/100/.takeover-100");
    fs::create_dir(&mark).unwrap();
    let repair = async {
        crate::ha_exemptions::shows(first, &["cannot write the takeover mark"]).await;
        fs::remove_dir(&mark).unwrap();
    };
    tokio::join!(run(first, "qm", &["start", "100", "--node-is-off", "hp3"]), repair);
    status_is(first, "100", "running").await;
    assert!(mark.is_file());
}

#[tokio::test(flavor = "multi_thread")]
async fn its_guests_are_edited_and_recovered_and_its_vote_is_missed() {
    if !has_qemu() {
        return;
    }
    let lab = cluster_with_shared_storage(STORAGE).await;
    let [first, second, dead] = [1, 2, 3].map(|number| lab.node(number));
    let isos = dead.root().as_path().join("own/template/iso");
    fs::create_dir_all(&isos).unwrap();
    fs::write(isos.join("installer.iso"), [0; 4096]).unwrap();
    create(dead, "100", &["--cdrom", ISO]).await;
    qm_line(dead, "start 100").await;
    fs::create_dir_all(dead.root().as_path().join("near")).unwrap();
    qm_line(dead, &format!("create 101 {DISKLESS} --cdrom {ISO} --virtio1 near:0.01")).await;
    qm_line(dead, &format!("create 102 {DISKLESS} --virtio1 own:0.01")).await;
    for (vmid, cause) in [("101", "near"), ("102", "virtio1")] {
        let said = run(dead, "ha-manager", &["add", vmid, "--replica", "none"]).await;
        assert!(said.ok && said.err.contains("HA could not recover") && said.err.contains(cause), "{said:?}");
        assert!(!said.err.contains("ide2"), "{said:?}");
        status_is(dead, vmid, "running").await;
    }
    let has_lxc = containers::has_lxc();
    if has_lxc {
        containers::create(dead, "138", &[]).await;
    }
    let drain = "maintenance enable hp2 --dry-run";
    assert_eq!(json(first, drain).await["warnings"], serde_json::json!([]));
    refused(first, &["start", "100", "--node-is-off", "hp3", "--at", "hp1"], "NODE_PRESENT").await;
    qm_line(dead, "set 100 --lock backup").await;

    dead.kill(None).await.expect("the node runs");
    lab.settled(&[first, second]).await;

    assert!(refused(first, &["start", "100"], "NODE_UNREACHABLE").await.contains("--node-is-off hp3"));
    refused(first, &["start", "100", "--node-is-off", "hp2"], "NODE_UNREACHABLE").await;
    let said = run(first, "qm", &["start", "100", "--node-is-off", "hp3"]).await;
    assert!(said.ok && said.err.contains("installer.iso was ejected"), "{said:?}");
    counted(first, "100", 3).await;

    let error = refused(first, &["start", "102", "--node-is-off", "hp3"], "GUEST_NOT_RECOVERABLE").await;
    assert!(error.contains("virtio1"), "{error}");
    refused(first, &["set", "102", "--virtio2", "local:1"], "NODE_UNREACHABLE").await;
    for (verb, name) in [("set", "by-put"), ("create", "by-post")] {
        run_ok(first, "pvesh", &[verb, "/nodes/hp3/qemu/102/config", "--name", name]).await;
        assert!(run_ok(first, "pvesh", &["get", "/nodes/hp3/qemu/102/config"]).await.contains(name));
    }
    qm_line(first, "set 102 --delete virtio1").await;
    assert!(qm_line(first, "config 102 --current").await.contains("virtio1: "), "it may still run");
    qm_line(first, "start 102 --node-is-off hp3").await;
    assert_ne!(pid(first, "102").await, 0);
    assert_eq!(setting(first, "102", "unused0").await, "own:102/vm-102-disk-0.raw");

    if has_lxc {
        refused(first, &["start", "138", "--node-is-off", "hp3"], "GUEST_TYPE").await;
        containers::pct(second, &["set", "138", "--hostname", "moved"]).await;
        containers::pct(second, &["start", "138", "--node-is-off", "hp3"]).await;
        containers::counted(second, "138", 2).await;
        prints(second, "cfg get nodes/hp2/lxc/138.conf", "hostname: moved").await;
        containers::pct(second, &["stop", "138"]).await;
    }

    // hp2 has no HA guest, but that of hp1 needs its vote.
    let loss = "without node 'hp2' the cluster would lose quorum, with 1 of 2 required votes";
    assert!(json(first, drain).await["warnings"][0].to_string().contains(loss));
    let capacity = json(first, "capacity hp2").await;
    let node = &capacity["nodes"][0];
    assert!(
        capacity["sufficient"] == false && node["ha_guests"] == 0 && node["quorum_loss"] == loss,
        "{capacity}"
    );
    prints(first, "rolling-update start --dry-run", loss).await;

    // A fenced guest needs no confirmation, and HA ejects its ISO image.
    prints(first, "cfg get ha/manager_status", "\"recovery\"").await;
    qm_line(first, "set 101 --delete virtio1").await;
    status_is(first, "101", "running").await;
    assert_eq!(setting(first, "101", "ide2").await, "none,media=cdrom");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_explicit_lifetime_ends_an_override_under_ha_guests() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let node = lab.node(1);
    qm_line(node, &format!("create 100 {DISKLESS}")).await;
    let said = run(node, "ha-manager", &["add", "100", "--state", "stopped"]).await;
    assert!(said.ok && said.err.contains("would lose quorum"), "{said:?}");
    lab.node(2).kill(None).await.expect("the node runs");
    wait::votes_until(node, "hp1 is alone", |votes| votes.total_votes == 1).await;

    assert!(json(node, "expected 1").await["expires"].is_string());
    lab.settled(&[node]).await;
    ha(node, &["set", "100", "--state", "started"]).await;
    wait::votes_until(node, "the override has no expiry", |votes| {
        votes.expected_override.as_ref().is_some_and(|it| it.expires.is_none())
    })
    .await;
    prints(node, "log", "no longer expires").await;

    let said = cli::pvecm(node, &["expected", "1", "--for", "30m"]).await;
    assert!(said.err.contains("expires at") && said.err.contains("HA guests stop"), "{said:?}");
    let response = json(node, "expected 1").await;
    assert!(response["quorate"] == true && response["expires"].is_null(), "{response}");

    status_is(node, "100", "running").await;
    let qemu = pid(node, "100").await;
    for daemons in [&["quorumd"][..], &["membershipd", "quorumd", "configd"]] {
        for daemon in daemons {
            node.kill(Some(daemon)).await.expect("it runs");
        }
        wait::votes_until(node, "the override is restored", |votes| votes.quorate).await;
        wait::until("the config store is writable", async || {
            let said = run(node, "qm", &["set", "100", "--description", daemons[0]]).await;
            said.ok.then_some(()).ok_or(said.err)
        })
        .await;
    }
    status_is(node, "100", "running").await;
    assert_eq!(pid(node, "100").await, qemu);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_expiry_of_an_override_is_removed_without_the_node_that_set_it() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(4).await;
    let [first, second, third, fourth] = [1, 2, 3, 4].map(|number| lab.node(number));
    qm_line(second, &format!("create 100 {DISKLESS}")).await;
    fourth.kill(None).await.expect("the node runs");
    lab.settled(&[first, second, third]).await;
    assert!(json(first, "expected 3").await["expires"].is_string());
    prints(second, "cfg get priv/quorate/overrides.log", "unless HA guests depend on it").await;
    first.kill(None).await.expect("the node runs");
    lab.settled(&[second, third]).await;

    ha(second, &["add", "100"]).await;
    for node in [second, third] {
        wait::votes_until(node, "the override has no expiry", |votes| {
            votes.expected_override.as_ref().is_some_and(|it| it.expires.is_none())
        })
        .await;
    }
}

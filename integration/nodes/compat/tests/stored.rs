//! The current programs open everything that a release stored.

use std::fs;

use cluster_tests::{Lab, cli, wait};
use compat_tests::{
    nodes::{self, ok, until_prints},
    release::{Release, current_programs},
    state::{
        self, CLUSTER_FIREWALL_PORT, HOST_FIREWALL_PORT, USERS, replication,
        transcript::{Transcript, difference, is_volatile},
        usage,
    },
};
use playground::{Node, counter::MACHINE};
use quorate_proto::{
    config::v1::{GetRequest, config_service_client::ConfigServiceClient},
    gateway::v1::{
        LogInRequest,
        access_service_client::AccessServiceClient,
        log_in_request::{Password, Proof},
    },
};
use serde_json::{Value, json};

/// Unpacks a fixture into the roots of stopped nodes, whose stores must then have this format.
fn unpack(release: &Release, fixture: &str, lab: &Lab, format: u8) -> Transcript {
    state::unpack(&release.dir().join(fixture), lab.playground().dir());
    lab.all().iter().for_each(|node| assert_eq!(state::store_format(node.root().as_path()), format));
    Transcript::take(lab.playground().dir())
}

/// The fixtures have no key for the ring.
async fn give_ring_key(lab: &Lab) {
    let first = lab.node(1);
    ok(first, &format!("pvecm keygen {}", first.root().authkey().display())).await;
    for node in &lab.all()[1..] {
        fs::copy(first.root().authkey(), node.root().authkey()).expect("a copy");
    }
}

async fn assert_as_recorded(transcript: &Transcript, lab: &Lab) {
    let differences = transcript.differences(lab).await;
    assert!(differences.is_empty(), "{differences:#?}");
}

async fn assert_users_log_in(node: &Node) {
    let log_in = async |user: &str, password: &str| {
        let proof = Some(Proof::Password(Password { user: user.into(), password: password.into() }));
        AccessServiceClient::new(node.gateway()).log_in(LogInRequest { proof }).await
    };
    for (user, role, password) in USERS {
        let session = log_in(user, password).await.expect("a login").into_inner().session.expect("a session");
        assert_eq!(session.role().as_str_name(), format!("ROLE_{}", role.to_uppercase()));
    }
    let rejected = log_in(USERS[0].0, USERS[1].2).await.expect_err("another user's password");
    assert_eq!(rejected.code(), tonic::Code::Unauthenticated);
}

/// The recorded API token may read VM 101, and no other.
async fn assert_token_has_its_permissions(node: &Node) {
    let secrets = ok(node, "pvecm cfg get priv/token.cfg").await;
    let token = secrets.trim_end().replace(' ', "=");
    for (token, vmid, status) in
        [(&*token, 101, "200"), (&*token, 104, "403"), ("ci@pve!deploy=0", 101, "401")]
    {
        let url = format!("https://{}:8006/api2/json/nodes/hp1/qemu/{vmid}/config", node.address());
        let curl = "curl -sSk --noproxy * -o /dev/null -w %{http_code}";
        assert_eq!(ok(node, &format!("{curl} -H Authorization:PVEAPIToken={token} {url}")).await, status);
    }
}

/// Waits until the task of this type that was running in the fixture has failed.
async fn assert_interrupted(node: &Node, kind: &str) {
    until_prints(node, &format!("pvenode -o json task list --errors --typefilter {kind}"), "interrupted")
        .await;
}

/// The files of the standalone fixture's interrupted upload and allocation, and their crash records.
fn leftovers(node: &Node) -> [usize; 4] {
    let count = |dir: &str| {
        let path = nodes::path(node, &format!("var/lib/{dir}"));
        let files = if path.exists() { state::files_in(&path) } else { Default::default() };
        // A record that was still being written has another extension.
        let is_record = |path: &std::path::Path| path.extension().is_some_and(|own| own == "json");
        files.iter().filter(|path| dir.starts_with("vz/") || is_record(path)).count()
    };
    let records = |dirs: [&str; 2]| dirs.iter().map(|dir| count(&format!("quorate/guestd/{dir}"))).sum();
    [
        count("vz/template"),
        count("vz/images"),
        records(["transfers", "operations"]),
        records(["volumes", "receipts"]),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_cluster_with_store_format_2_starts_with_all_its_data() {
    if !nodes::can_isolate() {
        return;
    }
    for release in Release::all() {
        let lab = nodes::isolated(&current_programs()).await;
        let transcript = unpack(&release, state::CLUSTER, &lab, 2);
        let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
        give_ring_key(&lab).await;
        assert!(nodes::disk(first, 105, 0).exists(), "the fixture has an interrupted clone");

        nodes::start(&lab).await;
        lab.settled(&lab.all()).await;

        wait::until("guestd to roll back the interrupted clone", async || {
            let seen = ok(first, "pvecm guests").await + &ok(first, "qm config 104").await;
            let is_left =
                seen.contains("\n105 ") || seen.contains("lock:") || nodes::disk(first, 105, 0).exists();
            if is_left { Err(seen) } else { Ok(()) }
        })
        .await;
        lab.settled(&lab.all()).await;
        assert_as_recorded(&transcript, &lab).await;
        for node in lab.all() {
            until_prints(node, "nft list ruleset", CLUSTER_FIREWALL_PORT).await;
        }
        until_prints(first, "nft list ruleset", HOST_FIREWALL_PORT).await;
        until_prints(second, "ha-manager status", "service vm:100 (hp3, started)").await;
        guest_tests::counted(third, "100", 3).await;
        assert_users_log_in(second).await;

        // The fixture has no keys: the nodes get a new CA, and then work together.
        for node in lab.all() {
            ok(node, "pvecm adopt").await;
            lab.settled(&lab.all()).await;
        }
        ok(first, "qm rollback 102 before --at hp2").await;
        assert_eq!(nodes::json(second, "qm config 102").await["memory"], "16");
        if !release.is_first() {
            assert_interrupted(first, "qmclone").await;
            assert_token_has_its_permissions(first).await;
            ok(first, "qm start 107").await;
            ok(first, "pvecm maintenance disable hp2").await;
            until_prints(second, "qm config 103", "memory: 16").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_replica_is_continued_and_promoted_with_its_data() {
    if !nodes::can_isolate() {
        return;
    }
    let lab = nodes::isolated(&current_programs()).await;
    let transcript = unpack(&Release::previous(), state::REPLICATED, &lab, 1);
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    give_ring_key(&lab).await;
    for (node, vmid) in [(first, 100), (first, 101), (second, 100), (second, 101)] {
        replication::restamp(node, vmid);
    }
    nodes::start(&lab).await;
    lab.settled(&lab.all()).await;
    assert_as_recorded(&transcript, &lab).await;
    for node in lab.all() {
        ok(node, "pvecm adopt").await;
        lab.settled(&lab.all()).await;
    }
    until_prints(first, "ha-manager status", "disarmed").await;
    ok(first, "pvecm notification set urgent --match-severity warning").await;
    ok(first, "ha-manager crm-command arm-ha").await;

    // It ran at the power failure.
    ok(first, "qm start 101").await;
    replication::until_current(first, 101).await;
    assert!(ok(first, "pvesr verify 101-0").await.contains("intact"));

    first.kill(None).await.expect("it runs");
    lab.settled(&[second, third]).await;
    ok(second, "pvesr promote 100-0 --node-is-off hp1").await;
    ok(second, "qm start 100").await;
    assert!(replication::has_data(second, 100) && replication::has_data(second, 101));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_standalone_node_with_store_format_1_starts_and_creates_a_cluster() {
    for release in Release::all() {
        let lab = nodes::single(&current_programs()).await;
        let mut transcript = unpack(&release, state::STANDALONE, &lab, 1);
        nodes::start(&lab).await;
        until_prints(lab.node(1), "pvecm -o json cfg status", "standalone").await;
        if release.commit == "bad2408" {
            // Its store has the record of an operation that began after the transcript. Rolling that back is a further write,
            // so only the files and their histories can be as recorded.
            transcript.0.retain(|query| query.command != "pvecm cfg status");
            wait::until("the operation is rolled back", async || {
                let files = ok(lab.node(1), "pvecm cfg ls --recursive").await;
                (!files.contains("operations/100")).then_some(()).ok_or(files)
            })
            .await;
        }
        assert_as_recorded(&transcript, &lab).await;

        lab.form().await;
        transcript.0.retain(|query| query.command.contains("notes/") || query.command.starts_with("qm"));
        assert_as_recorded(&transcript, &lab).await;

        cli::put(lab.node(1), "notes/empty", "changed").await;
        let differences = transcript.differences(&lab).await;
        let changed: Vec<_> = differences.iter().filter_map(|text| text.split(": ").nth(1)).collect();
        assert_eq!(changed, ["pvecm cfg get notes/empty", "pvecm cfg history notes/empty --limit 1000"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_usage_history_is_shown_and_crash_records_are_rolled_back() {
    for release in Release::all().into_iter().filter(|release| !release.is_first()) {
        let lab = nodes::single(&current_programs()).await;
        let node = lab.node(1);
        unpack(&release, state::STANDALONE, &lab, 1);
        let mut point: Value =
            serde_json::from_slice(&fs::read(release.dir().join(usage::POINT)).unwrap()).unwrap();
        usage::move_to_present(node, &mut point);
        assert!(!leftovers(node).contains(&0), "{:?}", leftovers(node));

        nodes::start(&lab).await;

        for kind in ["imgcopy", "qmconfig"] {
            assert_interrupted(node, kind).await;
        }
        wait::until("guestd to delete the partial file and the orphaned volumes", async || {
            let left = leftovers(node);
            if left == [0; 4] { Ok(()) } else { Err(format!("{left:?}")) }
        })
        .await;
        let points = usage::points(node).await;
        let shown = points.iter().find(|shown| shown["time"] == point["time"]).expect("the recorded point");
        assert_eq!(difference("", &point, shown), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_config_backup_is_restored() {
    for release in Release::all() {
        let backup = release.dir().join(state::CONFIG_BACKUP);
        let dir = tempfile::tempdir().unwrap();
        state::unpack(&backup, dir.path());
        let tar = dir.path().join("backup.tar");
        nodes::host(std::process::Command::new("zstd").arg("-qd").arg(&backup).arg("-o").arg(&tar));
        let lab = Lab::cluster(1).await;
        let node = lab.node(1);

        ok(node, &format!("pvecm cfg restore {} --force", tar.display())).await;
        ok(node, "pvecm cfg activate").await;

        // The identity of another cluster and runtime state are never restored.
        let is_spared = |path: &str| {
            is_volatile(path) && !path.ends_with(".conf")
                || ["corosync.conf", "/gateway", "ha/maintenance.json"].iter().any(|end| path.ends_with(end))
                || path.starts_with("priv/quorate/")
        };
        let (tree, mut compared) = (dir.path().join("tree"), 0);
        for file in state::files_in(&tree) {
            let path = file.strip_prefix(&tree).unwrap().to_str().unwrap();
            if !is_spared(path) {
                let request = GetRequest { path: path.into(), ..GetRequest::default() };
                let read = ConfigServiceClient::new(node.gateway()).get(request).await;
                let content = read.unwrap_or_else(|status| panic!("{path}: {status}")).into_inner().content;
                assert_eq!(content, fs::read(&file).unwrap(), "{path}");
                compared += 1;
            }
        }
        assert!(compared >= 15, "only {compared} files");
        assert_users_log_in(node).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_vm_archive_is_restored_and_the_guest_runs() {
    if !guest_tests::has_qemu() {
        return;
    }
    for release in Release::all() {
        let facts: Value =
            serde_json::from_slice(&fs::read(release.dir().join(state::VM_FACTS)).unwrap()).unwrap();
        let lab = Lab::cluster(1).await;
        let node = lab.node(1);

        let archive = release.dir().join(state::VM_ARCHIVE);
        guest_tests::run_ok(node, "qmrestore", &[archive.to_str().unwrap(), "101"]).await;

        assert_eq!(
            json!([0, 1].map(|number| state::sha256(&nodes::disk(node, 101, number)))),
            facts["disks"]
        );
        // `args` reaches into the host, so it is not restored; the guest needs it for its serial log.
        guest_tests::done(node, &["set", "101", "--args", MACHINE[9]]).await;
        let mut config = facts["config"].clone();
        // A restored VM has a new generation id.
        config.as_object_mut().unwrap().retain(|key, _| !["digest", "vmgenid"].contains(&key.as_str()));
        assert_eq!(difference("", &config, &nodes::json(node, "qm config 101").await), None);
        ok(node, "qm start 101").await;
        guest_tests::counted(node, "101", 3).await;
    }
}

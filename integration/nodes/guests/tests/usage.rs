//! Usage of real guests, as another node lists it: states, figures, history across a migration, and failures.

use cluster_tests::{Lab, cli, metrics::Page, wait};
use guest_tests::{containers, create, done, has_qemu, pid, run_ok};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use quorate_proto::migration::v1::{
    CheckRequest, MigrateRequest, migration_service_client::MigrationServiceClient,
};
use quorate_proto::usage::v1::{
    GetGuestHistoryRequest, ListResourcesRequest, Timeframe, WatchResourcesRequest, WatchResourcesResponse,
    guest_resource::State, usage_service_client::UsageServiceClient,
};
use serde_json::{Value, json};

async fn get(node: &Node, line: &str) -> Value {
    let words = ["get"].into_iter().chain(line.split(' ')).chain(["--output-format", "json"]);
    serde_json::from_str(&run_ok(node, "pvesh", &words.collect::<Vec<_>>()).await).expect("pvesh prints JSON")
}

/// The entry of `/cluster/resources` with this ID; null if there is none.
async fn resource(node: &Node, id: &str) -> Value {
    let all = get(node, "/cluster/resources").await;
    all.as_array().expect("a list").iter().find(|entry| entry["id"] == id).cloned().unwrap_or_default()
}

async fn resource_until(node: &Node, id: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    wait::until(&format!("{id} at {}", node.name()), async || {
        let entry = resource(node, id).await;
        if wanted(&entry) { Ok(entry) } else { Err(entry) }
    })
    .await
}

fn are_positive(entry: &Value, keys: &[&str]) -> bool {
    keys.iter().all(|key| entry[key].as_f64().is_some_and(|value| value > 0.0))
}

fn assert_has(entry: &Value, expected: &Value) {
    for (key, value) in expected.as_object().expect("an object") {
        assert_eq!(entry[key], *value, "{key} of {entry}");
    }
}

/// The number of samples in the history of VM 100.
async fn samples(node: &Node, local_only: bool) -> u32 {
    let request = GetGuestHistoryRequest {
        vmid: 100,
        timeframe: Timeframe::Hour.into(),
        local_only,
        ..Default::default()
    };
    let history =
        UsageServiceClient::new(node.gateway()).get_guest_history(request).await.expect("a history");
    history.into_inner().points.iter().map(|point| point.samples).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_lists_the_usage_of_all_guests_through_hangs_migrations_and_failures() {
    if !has_qemu() || !containers::has_lxc() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (first, second) = (lab.node(1), lab.node(2));
    let node = resource_until(second, "node/hp1", |node| node["status"] == "online").await;
    assert!(are_positive(&node, &["maxcpu", "mem", "maxmem", "disk", "maxdisk", "uptime"]), "{node}");
    let storage =
        resource_until(second, "storage/hp1/local", |storage| storage["status"] == "available").await;
    assert!(are_positive(&storage, &["disk", "maxdisk"]), "{storage}");
    let status = get(second, "/nodes/hp1/status").await;
    assert_eq!((&status["memory"]["total"], &status["cpuinfo"]["cpus"]), (&node["maxmem"], &node["maxcpu"]));
    let interfaces = get(second, "/nodes/hp1/network").await;
    assert!(
        interfaces
            .as_array()
            .expect("a list")
            .iter()
            .all(|one| one["type"].is_string() && one["iface"] != "lo")
    );

    create(first, "100", &["--tags", "a;b", "--cores", "2"]).await;
    let expected =
        json!({"name": "counter", "status": "stopped", "tags": "a;b", "template": 0, "maxcpu": 2, "mem": 0});
    assert_has(&resource(first, "qemu/100").await, &expected);
    done(first, &["set", "100", "--tags", "c"]).await;
    assert_eq!(resource(first, "qemu/100").await["tags"], "c");
    containers::create(first, "101", &[]).await;
    cli::put(first, "user.cfg", "pool:web::100::\n").await;
    done(first, &["start", "100"]).await;
    containers::pct(first, &["start", "101"]).await;
    let vm = resource_until(second, "qemu/100", |vm| are_positive(vm, &["cpu", "mem", "diskread", "uptime"]))
        .await;
    assert_has(&vm, &json!({"status": "running", "node": "hp1", "pool": "web", "maxmem": 16 << 20}));
    let container =
        resource_until(second, "lxc/101", |one| are_positive(one, &["cpu", "mem", "disk", "diskwrite"]))
            .await;
    assert!(container["disk"].as_u64() < container["maxdisk"].as_u64(), "{container}");
    assert_has(
        &get(second, "/nodes/hp1/lxc").await[0],
        &json!({"vmid": 101, "type": "lxc", "status": "running"}),
    );
    assert_has(
        &get(second, "/nodes/hp1/qemu").await[0],
        &json!({"vmid": 100, "pid": pid(first, "100").await}),
    );
    done(first, &["suspend", "100"]).await;
    let paused = json!({"status": "running", "qmpstatus": "paused", "cpus": 2, "ha": {"managed": 0}});
    assert_has(&get(second, "/nodes/hp1/qemu/100/status/current").await, &paused);
    done(first, &["resume", "100"]).await;
    let other_type = guest_tests::run(second, "pvesh", &["get", "/nodes/hp1/lxc/100/status/current"]).await;
    assert!(other_type.err.contains("'nodes/hp1/lxc/100.conf' does not exist"), "{other_type:?}");
    let page = Page::of(first).await.expect("the metrics");
    assert_eq!(
        page.sum(&["usage_guest_memory_bytes{", "vmid=\"100\"", "name=\"counter\""]),
        f64::from(16 << 20)
    );
    assert!(page.sum(&["usage_guest_cpu_seconds_total{", "type=\"lxc\""]) > 0.0);

    let mut client = UsageServiceClient::new(second.gateway());
    let (mut request, mut sizes) = (ListResourcesRequest { page_size: 3, ..Default::default() }, Vec::new());
    while sizes.is_empty() || !request.page_token.is_empty() {
        let page = client.list_resources(request.clone()).await.expect("a page").into_inner();
        sizes.push([page.guests.len(), page.nodes.len(), page.storages.len(), page.pools.len()]);
        request.page_token = page.next_page_token;
    }
    assert_eq!(sizes, [[2, 1, 0, 0], [0, 1, 2, 0], [0, 0, 0, 1]]);

    // A hung QEMU does not stop the sampler, which writes nothing to the config store.
    let version = async || Page::of(first).await.expect("the metrics").sum(&["store_version"]);
    let (qemu, stored) = (Pid::from_raw(pid(first, "100").await), version().await);
    kill(qemu, Signal::SIGSTOP).expect("QEMU runs");
    let before = samples(first, true).await;
    wait::until("a sample", async || (samples(first, true).await > before).then_some(()).ok_or("none")).await;
    kill(qemu, Signal::SIGCONT).expect("QEMU exists");
    assert_eq!(version().await, stored);

    containers::pct(first, &["stop", "101"]).await;
    resource_until(second, "lxc/101", |one| one["status"] == "stopped" && one["mem"] == 0).await;
    containers::pct(first, &["destroy", "101"]).await;
    assert!(resource(first, "lxc/101").await.is_null());
    let history = first.root().state_dir("guestd").join("history");
    wait::until("its history is removed", async || {
        if history.join("guest-101").exists() { Err("it exists") } else { Ok(()) }
    })
    .await;

    done(first, &["migrate", "100", "hp2", "--online", "--with-local-disks"]).await;
    resource_until(first, "qemu/100", |vm| vm["node"] == "hp2" && vm["status"] == "running").await;
    let recorded = samples(first, true).await;
    assert!(recorded > 0 && samples(second, true).await + recorded <= samples(second, false).await);
    let points = get(first, "/nodes/hp2/qemu/100/rrddata --timeframe hour --cf MAX").await;
    let points = points.as_array().expect("a list");
    assert!(points.len() == 60 && points.iter().any(|point| point["maxcpu"] == 2.0), "{points:?}");
    for path in ["/nodes/hp1", "/nodes/hp1/storage/local"] {
        let points = get(second, &format!("{path}/rrddata --timeframe week")).await;
        let has_size = |point: &Value| are_positive(point, &["memtotal"]) || are_positive(point, &["total"]);
        assert!(has_size(&points[335]) || has_size(&points[334]), "{path}: {}", points[335]);
    }

    first.kill(Some("guestd")).await.expect("guestd runs");
    let request = GetGuestHistoryRequest { vmid: 100, local_only: true, ..Default::default() };
    wait::until("guestd is back", async || {
        UsageServiceClient::new(first.gateway()).get_guest_history(request).await
    })
    .await;
    assert_eq!(samples(first, true).await, recorded);

    second.kill(None).await.expect("the node runs");
    let node = resource_until(first, "node/hp2", |node| node["status"] == "offline").await;
    assert!(node["maxmem"].is_null(), "{node}");
    assert_has(
        &resource(first, "qemu/100").await,
        &json!({"name": "counter", "status": "unknown", "node": "hp2"}),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_follows_the_guests_of_another_node_and_a_migration_check_changes_nothing() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (first, second) = (lab.node(1), lab.node(2));
    let watch = UsageServiceClient::new(second.gateway()).watch_resources(WatchResourcesRequest {}).await;
    let mut watch = watch.expect("a watch").into_inner();
    let mut until = async |what: &str, wanted: fn(&WatchResourcesResponse) -> bool| {
        let found = async { while !wanted(&watch.message().await.expect("no error").expect("no end")) {} };
        tokio::time::timeout(std::time::Duration::from_secs(60), found).await.expect(what);
    };
    until("the snapshot", |news| news.snapshot_end && news.nodes.len() == 2).await;
    create(first, "100", &[]).await;
    create(first, "101", &[]).await;
    done(first, &["start", "100"]).await;
    until("the start", |news| news.guests.iter().any(|guest| guest.state() == State::Running)).await;
    done(first, &["destroy", "101"]).await;
    until("the removal", |news| news.removed_guests == [101]).await;
    cli::put(first, "user.cfg", "pool:web::100::\n").await;
    until("the pool", |news| news.snapshot_start && news.guests[0].pool == "web").await;

    let store = quorate_client::ConfigStore::new(first.gateway());
    let version =
        async || store.get("nodes/hp1/qemu-server/100.conf").await.expect("a store").expect("a file").version;
    let before = version().await;
    let migrate = Some(MigrateRequest { vmid: 100, target: "hp2".into(), ..Default::default() });
    let checked = MigrationServiceClient::new(first.gateway()).check(CheckRequest { migrate }).await;
    assert!(checked.expect("a check").into_inner().obstacles[0].contains("is running"));
    assert_eq!(version().await, before);

    first.kill(None).await.expect("the node runs");
    until("the loss", |news| {
        news.guests.iter().any(|one| one.state() == State::Unspecified && one.name == "counter")
    })
    .await;
}

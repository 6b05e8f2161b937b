//! Rolling updates of real nodes. A node's reboot command only asks the test, which then restarts that node.

use std::{
    fs,
    os::unix::fs::symlink,
    path::PathBuf,
    time::{Duration, Instant},
};

use cluster_tests::{
    Lab, cli,
    floating::{self, Client, Monitor},
    metrics::Page,
    networks, pair, wait,
};
use guest_tests::{counts_in, create, done, ha, has_qemu, qm_line, run, run_ok, run_refused, status_is};
use playground::Node;
use serde_json::{Value, json};

const STORAGE: &str = "dir: local\n\tpath /var/lib/vz\n\tcontent images\n\tshared 1\n";
/// Like a package upgrade, the command restarts clusterd. The files `hold` and `fail` in the node's root control it.
const SETTINGS: &str = r#"update_command = '''
echo run >>runs; echo "upgrading $QUORATE_NODE"; touch run/reboot-required
if [ -e upgrade ]; then kill -9 "$(cat run/quorate/clusterd.pid)"; fi
for i in $(seq 1800); do [ -e hold ] || break; sleep 0.1; done
if [ -e fail ]; then echo "no space left" >&2; exit 7; fi
'''
reboot_command = "touch reboot"
"#;
/// VM N runs on node N; the first is an HA resource.
const VMS: [&str; 3] = ["101", "102", "103"];

pub(crate) fn file(node: &Node, name: &str) -> PathBuf {
    node.root().as_path().join(name)
}

fn touch(node: &Node, name: &str) {
    fs::write(file(node, name), "").expect("a writable root");
}

pub(crate) fn remove(node: &Node, name: &str) {
    fs::remove_file(file(node, name)).expect("the file exists");
}

pub(crate) fn configure(node: &Node) {
    let path = node.root().node_toml();
    fs::write(&path, fs::read_to_string(&path).expect("node.toml") + SETTINGS).expect("node.toml");
}

/// How often each node has started its update command.
fn runs(lab: &Lab) -> Vec<usize> {
    let runs = |node| fs::read_to_string(file(node, "runs")).unwrap_or_default().lines().count();
    lab.all().into_iter().map(runs).collect()
}

pub(crate) async fn update(node: &Node, line: &str, code: i32) -> String {
    let arguments: Vec<&str> = ["rolling-update"].into_iter().chain(line.split(' ')).collect();
    let said = cli::pvecm(node, &arguments).await;
    assert_eq!(said.code, Some(code), "{line}: {said:?}");
    said.out + &said.err
}

/// The update as a node sees it; null while its daemons restart.
pub(crate) async fn status(node: &Node) -> Value {
    let said = cli::pvecm(node, &["rolling-update", "status", "-o", "json"]).await;
    serde_json::from_str(&said.out).unwrap_or_default()
}

async fn state_is(node: &Node, state: &str) -> Value {
    wait::until(state, async || {
        Some(status(node).await).filter(|it| it["state"] == state).ok_or("another state")
    })
    .await
}

/// Reboots the nodes that ask for it, until `is_done` holds for the status on `viewer`. Returns their names.
async fn serve_reboots(
    lab: &Lab,
    client: &Client,
    viewer: &Node,
    is_done: impl Fn(&Value) -> bool,
) -> Vec<String> {
    let (mut rebooted, mut last, mut changed) = (Vec::new(), Value::Null, Instant::now());
    let mut interval = tokio::time::interval(Duration::from_millis(300));
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        for node in lab.all().into_iter().filter(|node| file(node, "reboot").exists()) {
            // The drain includes the floating address, so that clients do not wait for a lease to expire.
            assert_ne!(client.holder(None).await.name(), node.name());
            node.stop().await.expect("the node stops");
            // Ends whatever is left, and clears what a host keeps in memory.
            node.kill(None).await.expect("the node is off");
            assert!(
                lab.all().iter().all(|other| other.name() == node.name() || !file(other, "reboot").exists())
            );
            client.holder(Some(node)).await;
            remove(node, "reboot");
            remove(node, "run/reboot-required");
            node.start().await.expect("the node starts");
            rebooted.push(node.name().to_owned());
        }
        let now = status(viewer).await;
        if is_done(&now) {
            return rebooted;
        }
        if now != last {
            (last, changed) = (now, Instant::now());
        }
        assert!(last["state"] != "failed" && changed.elapsed() < Duration::from_secs(150), "{last:#}");
    }
}

async fn task_log(node: &Node, update: &Value) -> (bool, String) {
    let said =
        run(node, "pvenode", &["task", "log", "--follow", update["upid"].as_str().expect("a UPID")]).await;
    (said.ok, said.out)
}

/// How far a VM has counted, on all nodes. A gap or a restart fails the test.
fn counted(lab: &Lab, vmid: &str) -> usize {
    let log = fs::read(lab.playground().dir().join(vmid)).unwrap_or_default();
    let counts = counts_in(&String::from_utf8_lossy(&log));
    assert_eq!(counts.windows(2).find(|pair| pair[1] != pair[0] + 1), None, "VM {vmid} lost count");
    counts.len()
}

async fn all_count_at_home(lab: &Lab) {
    for (node, vmid) in lab.all().into_iter().zip(VMS) {
        assert!(done(node, &["list"]).await.contains(vmid), "VM {vmid} is not on {}", node.name());
        status_is(node, vmid, "running").await;
        let before = counted(lab, vmid);
        wait::until("counting", async || (counted(lab, vmid) > before + 2).then_some(()).ok_or(vmid)).await;
    }
}

async fn start_vms(lab: &Lab) {
    fs::create_dir_all(file(lab.node(1), "var/lib/vz")).expect("a directory");
    for node in &lab.all()[1..] {
        let _ = fs::remove_dir(file(node, "var/lib/vz"));
        symlink(file(lab.node(1), "var/lib/vz"), file(node, "var/lib/vz")).expect("no disks yet");
    }
    cli::put(lab.node(1), "storage.cfg", STORAGE).await;
    for (node, vmid) in lab.all().into_iter().zip(VMS) {
        create(node, vmid, &[]).await;
        let log = lab.playground().dir().join(vmid);
        let serial = format!("-chardev file,id=t,path={},append=on -serial chardev:t", log.display());
        done(node, &["set", vmid, "--args", &serial]).await;
        done(node, &["start", vmid]).await;
    }
    ha(lab.node(1), &["add", "vm:101"]).await;
    all_count_at_home(lab).await;
}

/// hp1 starts the update, and has the second turn.
async fn update_under_load(kill_coordinator: bool) {
    if !has_qemu() || !networks::possible() {
        return;
    }
    let lab = Lab::cluster_apart(3).await;
    let (first, viewer) = (lab.node(1), lab.node(3));
    floating::connect(lab.playground());
    let (monitor, client) = (Monitor::start(lab.playground()), Client::set_up(lab.playground()).await);
    start_vms(&lab).await;
    let refusal = update(first, "start", 255).await;
    assert!(
        refusal.contains("UPDATE_NOT_READY") && refusal.contains("node 'hp2' has no update command"),
        "{refusal}"
    );
    for node in lab.all() {
        configure(node);
        touch(node, "upgrade");
    }
    let plan: Value = serde_json::from_str(&update(first, "start --dry-run -o json", 0).await).expect("JSON");
    let last = &plan["nodes"][2];
    assert_eq!((&last["node"], &last["moves"][0]["vmid"]), (&json!("hp1"), &json!(101)), "{plan:#}");
    assert_eq!(status(first).await, Value::Null);
    done(viewer, &["create", "190", "--memory", "16"]).await;
    done(viewer, &["set", "190", "--lock", "backup"]).await;
    wait::until("the stale lock as an obstacle", async || {
        let said = cli::pvecm(first, &["rolling-update", "start", "--dry-run"]).await;
        if said.code == Some(2) && said.out.contains("stale lock") {
            Ok(())
        } else {
            Err(format!("{said:?}"))
        }
    })
    .await;
    done(viewer, &["unlock", "190"]).await;
    lab.settled(&lab.all()).await;

    let (calling, began) = (client.keep_calling(), Instant::now());
    let mut rebooted = Vec::new();
    let start = "start --nodes hp2,hp1,hp3";
    if kill_coordinator {
        touch(first, "hold");
        update(first, &format!("{start} --detach"), 0).await;
        rebooted =
            serve_reboots(&lab, &client, viewer, |_| file(first, "run/reboot-required").exists()).await;
        first.kill(None).await.expect("the node runs");
        remove(first, "hold");
        client.holder(Some(first)).await;
        first.start().await.expect("the node starts");
        let failed = state_is(viewer, "failed").await;
        assert!(
            failed["failure"].to_string().contains("command of node 'hp1' was interrupted"),
            "{failed:#}"
        );
        assert_eq!(runs(&lab), [1, 1, 0]);
        let (is_ok, log) = task_log(viewer, &failed).await;
        assert!(!is_ok && log.contains("hp2> upgrading hp2") && log.contains("was interrupted"), "{log}");
        update(lab.node(2), "resume --detach", 0).await;
        for node in [first, viewer] {
            state_is(node, "running").await;
        }
    }
    // The command outlasts the restart of its own node.
    let line = if kill_coordinator { "status --follow" } else { start };
    let arguments: Vec<&str> = ["rolling-update"].into_iter().chain(line.split(' ')).collect();
    let (printed, rest) = tokio::join!(
        run_ok(first, "pvecm", &arguments),
        serve_reboots(&lab, &client, viewer, |it| it["state"] == "succeeded")
    );
    rebooted.extend(rest);
    let (took, calls) = (began.elapsed(), calling.finish().await);
    println!("{printed}took {took:?}; {calls:?}");

    assert_eq!(rebooted, ["hp2", "hp1", "hp3"]);
    assert_eq!(runs(&lab), [1 + usize::from(kill_coordinator), 1, 1]);
    assert!(printed.ends_with("3 of 3 nodes updated\n"), "{printed}");
    let (is_ok, log) = task_log(viewer, &status(viewer).await).await;
    assert!(
        is_ok && log.matches("hp3> upgrading hp3").count() == 1 && log.contains("hp1: rebooted"),
        "{log}"
    );
    all_count_at_home(&lab).await;
    assert!(calls.nodes.len() > 1 && calls.answered > 10, "{calls:?}");
    client.holder(None).await;
    monitor.assert_never_two();
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_restart_while_vms_count_and_a_client_calls_although_the_coordinator_is_killed() {
    update_under_load(true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts three nodes; the test with a killed coordinator does that too"]
async fn long_all_nodes_restart_while_vms_count_and_a_client_calls() {
    update_under_load(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_that_cannot_migrate_stops_the_plan_unless_it_may_be_shut_down() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let [first, second] = [1, 2].map(|number| lab.node(number));
    configure(first);
    // The planner does not know that only hp1 has this image.
    fs::create_dir_all(file(first, "var/lib/vz/template/iso")).unwrap();
    fs::write(file(first, "var/lib/vz/template/iso/own.iso"), [0; 4096]).unwrap();
    let vm = "--memory 16 --vga none --kvm 0 --startup down=1 --start 1";
    qm_line(first, &format!("create 100 {vm}")).await;
    qm_line(first, &format!("create 101 {vm} --ide2 local:iso/own.iso,media=cdrom")).await;
    qm_line(second, &format!("create 102 {vm}")).await;
    let start = "start --nodes hp1 --reboot never";
    wait::until("the obstacle", async || {
        let said = cli::pvecm(second, &["maintenance", "enable", "hp1", "--dry-run"]).await;
        if said.out.contains("101: fits nowhere") && said.out.contains("100: hp1 -> ") {
            Ok(())
        } else {
            Err(format!("{said:?}"))
        }
    })
    .await;
    let error = run_refused(second, "pvecm", &["maintenance", "enable", "hp1"], "PLAN_INFEASIBLE").await;
    assert!(error.contains("guest 101 cannot migrate") && error.contains("own.iso"), "{error}");
    let error = update(second, start, 255).await;
    assert!(error.contains("guest 101 cannot leave node 'hp1'") && error.contains("own.iso"), "{error}");
    assert_eq!(cli::done(second, &["guests"]).await.matches("hp1").count(), 2);

    // A repeated request keeps the choice.
    for _ in 0..2 {
        let said = cli::done(second, &["maintenance", "enable", "hp1", "--unplaced", "leave"]).await;
        assert!(said.contains("101: to be left running") && said.ends_with("is drained\n"), "{said}");
    }
    assert!(
        update(second, &format!("{start} --shutdown-unplaced --dry-run"), 0)
            .await
            .contains("guest 101, which")
    );
    cli::done(second, &["maintenance", "disable", "hp1"]).await;

    touch(first, "hold");
    update(second, &format!("{start} --shutdown-unplaced --detach"), 0).await;
    wait::until("the command", async || (runs(&lab)[0] == 1).then_some(()).ok_or("no run")).await;
    assert!(!done(first, &["list"]).await.contains("100"));
    assert_eq!(guest_tests::status(first, "101").await, "stopped");
    qm_line(second, "stop 102").await;
    qm_line(second, "start 102").await;
    remove(first, "hold");
    let ended = state_is(second, "succeeded").await;
    // VM 100 has migrated twice, which is no restart.
    assert_eq!((&ended["restarted_guests"], &ended["stopped_guests"]), (&json!([101, 102]), &json!([])));
    let (_, log) = task_log(second, &ended).await;
    assert!(log.contains("restarted during the update: 101, 102"), "{log}");
    for vmid in ["100", "101"] {
        assert!(done(first, &["list"]).await.contains(vmid));
        status_is(first, vmid, "running").await;
    }
}

/// Each of two nodes restarts while the other keeps the cluster quorate.
async fn update_pair(lab: &Lab) {
    let nodes = [lab.node(1), lab.node(2)];
    crate::strays::prints(nodes[0], "maintenance enable hp2 --dry-run -o json", "\"warnings\":[]").await;
    floating::connect(lab.playground());
    let (monitor, client) = (Monitor::start(lab.playground()), Client::set_up(lab.playground()).await);
    nodes.into_iter().for_each(configure);
    let calling = client.keep_calling();
    update(nodes[0], "start --detach", 0).await;
    let rebooted = serve_reboots(lab, &client, nodes[0], |it| it["state"] == "succeeded").await;
    assert_eq!(rebooted, ["hp2", "hp1"]);
    assert_eq!(runs(lab)[..2], [1, 1]);
    println!("{:?}", calling.finish().await);
    monitor.assert_never_two();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts four nodes"]
async fn long_two_nodes_are_updated_with_a_qdevice_or_two_node() {
    assert!(networks::possible());
    let (lab, qnetd) = pair::with_qdevice().await;
    update_pair(&lab).await;
    drop((lab, qnetd));
    update_pair(&pair::with_two_node().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a node timeout"]
async fn long_an_update_stops_at_a_failure_pauses_outlives_its_first_node_and_is_cancelled() {
    let lab = Lab::cluster(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    lab.all().into_iter().for_each(configure);
    for (line, error) in [
        ("resume", "UPDATE_NOT_RUNNING"),
        ("start --nodes hp2,hp9", "no node 'hp9'"),
        ("start --nodes hp2,hp2", "named twice"),
        ("start --node-timeout 1", "expected 10 s to 24 h"),
    ] {
        assert!(update(first, line, 255).await.contains(error), "{line}");
    }
    create(first, "190", &[]).await;
    done(first, &["set", "190", "--args", "-no-such-option"]).await;
    ha(first, &["add", "vm:190", "--replica", "none", "--max_restart", "0", "--max_relocate", "0"]).await;
    let is_failed = async || ha(first, &["status"]).await.contains("vm:190 (hp1, error");
    wait::until("the VM to fail", async || is_failed().await.then_some(()).ok_or("no error")).await;
    assert!(update(first, "start", 255).await.contains("vm:190 is in the state 'error'"));
    ha(first, &["remove", "vm:190"]).await;
    wait::until("HA to forget the VM", async || (!is_failed().await).then_some(()).ok_or("listed")).await;
    cli::done(first, &["maintenance", "enable", "hp3"]).await;

    touch(second, "fail");
    let printed = update(first, "start --reboot never --node-timeout 20", 255).await;
    for text in ["hp2> no space left", "UPDATE_FAILED", "exited with status 7; node 'hp2' is in maintenance"]
    {
        assert!(printed.contains(text), "{printed}");
    }
    assert!(update(third, "start", 255).await.contains("UPDATE_RUNNING"));
    assert!(cli::pvecm(third, &["doctor"]).await.out.contains("UPDATE_FAILED"));
    wait::until("the metric", async || {
        let failed = Page::of(third).await?.sum(&["quorate_rolling_update_failed"]);
        if failed > 0.0 { Ok(()) } else { Err(failed.to_string()) }
    })
    .await;

    remove(second, "fail");
    touch(second, "hold");
    update(first, "resume --detach", 0).await;
    wait::until("the second run", async || (runs(&lab)[1] == 2).then_some(()).ok_or("one run")).await;
    update(third, "pause", 0).await;
    remove(second, "hold");
    assert_eq!(state_is(third, "paused").await["nodes"][0]["step"], "wait");

    // The node with the task dies. hp2 returns to service, and hp3 is not taken out.
    first.kill(None).await.expect("the node runs");
    lab.settled(&[second, third]).await;
    let printed = update(third, "resume", 255).await;
    for text in ["hp2: back in service", "node 'hp1' is offline", "node 'hp3' is unchanged"] {
        assert!(printed.contains(text), "{printed}");
    }
    first.start().await.expect("the node starts");
    lab.settled(&lab.all()).await;

    touch(first, "hold");
    update(second, "resume --detach", 0).await;
    wait::until("hp1's command", async || (runs(&lab)[0] == 1).then_some(()).ok_or("no run")).await;
    let running = status(third).await;
    run_ok(third, "pvenode", &["task", "stop", running["upid"].as_str().expect("a UPID")]).await;
    state_is(third, "cancelling").await;
    remove(first, "hold");
    state_is(third, "cancelled").await;
    let (is_ok, log) = task_log(first, &running).await;
    assert!(
        !is_ok && log.contains("hp3: stays in maintenance") && log.contains("hp1: back in service"),
        "{log}"
    );
    let maintenance = cli::done(first, &["maintenance", "status", "-o", "json"]).await;
    assert!(
        maintenance.contains("hp3") && !maintenance.contains("hp1") && !maintenance.contains("hp2"),
        "{maintenance}"
    );
    assert_eq!(runs(&lab), [1, 2, 1]);

    for (content, error) in [("{", "UPDATE_STATE_DAMAGED"), (r#"{"format_version":2}"#, "STATE_FORMAT_NEWER")]
    {
        cli::put(first, "priv/quorate/update.json", content).await;
        assert!(update(first, "start", 255).await.contains(error));
        assert!(cli::pvecm(first, &["doctor"]).await.out.contains(error));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_package_file_reaches_every_node_and_a_damaged_copy_is_replaced() {
    let lab = Lab::cluster(3).await;
    let (first, last) = (lab.node(1), lab.node(3));
    let numbers = (0..400_000_u32).flat_map(u32::to_be_bytes);
    let content: Vec<u8> = b"!<arch>\ndebian-binary".iter().copied().chain(numbers).collect();
    fs::write(file(first, "a.deb"), &content).expect("a writable root");
    let start = |name| format!("start --reboot never --package {}", file(first, name).display());
    let set_command = |node: &Node, command: &str| {
        let path = node.root().node_toml();
        let text = fs::read_to_string(&path).expect("node.toml");
        let others = text.split("update_command").next().unwrap_or_default();
        fs::write(&path, format!("{others}update_command = '{command}'\n")).expect("node.toml");
    };
    lab.all().into_iter().for_each(|node| set_command(node, "true"));
    let said = update(first, &format!("{} --dry-run", start("a.deb")), 2).await;
    assert!(said.contains("node 'hp2' does not use $QUORATE_PACKAGE"), "{said}");
    let install = r#"[ ! -e fail ] && cp "$QUORATE_PACKAGE" installed"#;
    lab.all().into_iter().for_each(|node| set_command(node, install));
    let said = cli::pvecm(first, &["rolling-update", "start", "--package", "missing.deb"]).await;
    assert!(said.err.contains("cannot read"), "{said:?}");
    fs::write(file(first, "text"), "text").expect("a writable root");
    let said =
        cli::pvecm(first, &["rolling-update", "start", "--package", &file(first, "text").to_string_lossy()])
            .await;
    assert!(said.err.contains("not a Debian package"), "{said:?}");

    touch(last, "fail");
    update(first, &format!("{} --detach", start("a.deb")), 0).await;
    assert_eq!(state_is(first, "failed").await["package"]["name"], "a.deb");
    remove(last, "fail");
    let copies = fs::read_dir(file(last, "var/lib/quorate/clusterd/update/packages")).expect("the copies");
    copies.flatten().for_each(|copy| fs::write(copy.path(), vec![0; content.len()]).expect("the copy"));
    update(first, "resume --detach", 0).await;
    let failed = state_is(first, "failed").await;
    assert!(failed["failure"].as_str().is_some_and(|why| why.contains("checksum")), "{failed:#}");
    assert!(!file(last, "installed").exists());
    update(first, "resume", 0).await;
    for node in lab.all() {
        assert!(
            fs::read(file(node, "installed")).expect("the command has run") == content,
            "{}",
            node.name()
        );
    }
}

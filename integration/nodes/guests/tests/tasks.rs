//! Tasks outlive their client and their daemon, name their caller, and are listed, followed and cancelled from any node.

use std::{
    fs,
    os::unix::fs::{FileExt as _, symlink},
    process::Stdio,
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{counted, create, done, ha, has_qemu, run, run_ok, run_refused, status_is};
use playground::Node;
use quorate_proto::{
    guest::v1::{StartRequest, guest_service_client::GuestServiceClient},
    ha::v1::{CommandRequest, command_request, ha_service_client::HaServiceClient},
    migration::v1::{MigrateRequest, migration_service_client::MigrationServiceClient},
    task::{
        ASYNC, ID_HEADER, MODE_HEADER,
        v1::{ListTasksRequest, task_service_client::TaskServiceClient},
    },
};
use serde_json::Value;
use tonic::{Code, Request, Response};

/// A request that does not wait, made by root in the name of `alice@pve`.
fn for_alice<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(MODE_HEADER, ASYNC.parse().expect("ASCII"));
    request.metadata_mut().insert("quorate-user", "alice@pve".parse().expect("ASCII"));
    request
}

fn upid<T>(response: Result<Response<T>, tonic::Status>) -> String {
    let response = response.expect("the task starts");
    response.metadata().get(ID_HEADER).expect("a UPID").to_str().expect("ASCII").to_owned()
}

async fn list(node: &Node, filters: &str) -> Vec<Value> {
    let line = format!("task list --all-nodes -o json {filters}");
    let listed = run_ok(node, "pvenode", &line.split_whitespace().collect::<Vec<_>>()).await;
    serde_json::from_str(&listed).expect("a JSON array")
}

/// Waits for a task that passes the filters, and returns the newest one's UPID.
async fn newest(node: &Node, filters: &str) -> String {
    wait::until(&format!("a task with {filters}"), async || {
        list(node, filters)
            .await
            .first()
            .and_then(|task| Some(task["upid"].as_str()?.to_owned()))
            .ok_or("none")
    })
    .await
}

async fn log_has(node: &Node, upid: &str, text: &str) {
    wait::until(&format!("the log has '{text}'"), async || {
        let log = run_ok(node, "pvenode", &["task", "log", upid]).await;
        if log.contains(text) { Ok(()) } else { Err(log) }
    })
    .await;
}

/// Follows a task that must succeed.
async fn succeeds(node: &Node, upid: &str) {
    let log = run_ok(node, "pvenode", &["task", "log", "--follow", upid]).await;
    assert!(log.ends_with("TASK OK\n"), "{log}");
}

async fn logged_for_alice(node: &Node, text: &str) {
    wait::until(&format!("the cluster log has '{text}'"), async || {
        let log = cli::done(node, &["log", "--user", "alice@pve"]).await;
        if log.contains(text) { Ok(()) } else { Err(cli::done(node, &["log"]).await) }
    })
    .await;
}

async fn is_unlocked(node: &Node) {
    wait::until("the guest is unlocked", async || {
        let config = run(node, "qm", &["config", "100"]).await;
        if config.ok && !config.out.contains("lock:") { Ok(()) } else { Err(format!("{config:?}")) }
    })
    .await;
}

/// Starts a slow backup on `owner`, kills its client, and returns its UPID.
async fn orphaned_backup(owner: &Node, other: &Node) -> String {
    let mut command = tokio::process::Command::from(owner.command("vzdump"));
    command.args(["100", "--bwlimit", "100"]).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let mut client = command.spawn().expect("vzdump starts");
    let upid = newest(other, "--source active --typefilter vzdump").await;
    client.kill().await.expect("it runs");
    wait::until("the backup makes progress", async || {
        let status = run_ok(other, "pvenode", &["task", "status", &upid, "-o", "json"]).await;
        if status.contains(r#""status":"running""#) && status.contains("total_bytes") {
            Ok(())
        } else {
            Err(status)
        }
    })
    .await;
    upid
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_survive_clients_and_daemons_and_are_managed_from_another_node() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (first, second) = (lab.node(1), lab.node(2));
    let disks = |node: &Node| node.root().as_path().join("var/lib/vz");
    fs::create_dir_all(disks(first)).unwrap();
    let _ = fs::remove_dir(disks(second));
    symlink(disks(first), disks(second)).unwrap();
    cli::put(first, "storage.cfg", "dir: local\n\tpath /var/lib/vz\n\tcontent images,backup\n\tshared 1\n")
        .await;
    create(first, "100", &[]).await;
    // A bandwidth limit applies to data only.
    let disk = fs::OpenOptions::new().write(true).open(disks(first).join("images/100/vm-100-disk-0.raw"));
    disk.unwrap().write_all_at(&vec![0xaa; 8 << 20], 1 << 20).unwrap();

    // An early error reaches the caller and leaves no task; a start through the other node names its user.
    let mut guests = GuestServiceClient::new(second.gateway());
    let start = |vmid| for_alice(StartRequest { vmid, ..StartRequest::default() });
    assert_eq!(guests.start(start(101)).await.unwrap_err().code(), Code::NotFound);
    let started = upid(guests.start(start(100)).await);
    assert!(started.starts_with("UPID:hp1:") && started.ends_with(":qmstart:100:alice@pve:"), "{started}");
    succeeds(second, &started).await;
    assert_eq!(list(second, "--typefilter qmstart").await.len(), 1);
    logged_for_alice(second, "guest 100 was started").await;
    run_refused(second, "pvenode", &["task", "status", &started.replace("alice", "bob")], "TASK_NOT_FOUND")
        .await;
    run_refused(second, "pvenode", &["task", "stop", "UPID:hp1"], "INVALID_ARGUMENT").await;

    let backup = orphaned_backup(first, second).await;
    run_ok(second, "pvenode", &["task", "stop", &backup]).await;
    run_refused(second, "pvenode", &["task", "log", "-f", &backup], "TASK_CANCELLED").await;
    assert!(!done(first, &["config", "100"]).await.contains("lock:"), "the task ends after its rollback");

    let backup = orphaned_backup(first, second).await;
    first.kill(Some("guestd")).await.unwrap();
    run_refused(second, "pvenode", &["task", "log", "-f", &backup], "TASK_INTERRUPTED").await;
    log_has(second, &backup, "INFO: Starting Backup of VM 100 (qemu)").await;
    is_unlocked(first).await;

    // A migration that is requested on its target: cancelled, then interrupted.
    let mut migrations = MigrationServiceClient::new(second.gateway());
    for is_killed in [false, true] {
        let (target, bytes_per_second) = ("hp2".to_owned(), Some(50 << 10));
        let slow = MigrateRequest { vmid: 100, target, online: true, bytes_per_second, ..Default::default() };
        let migration = upid(migrations.migrate(for_alice(slow)).await);
        log_has(second, &migration, "precopy").await;
        if is_killed {
            first.kill(Some("migrationd")).await.unwrap();
        } else {
            run_ok(second, "pvenode", &["task", "stop", &migration]).await;
        }
        let followed = run(second, "pvenode", &["task", "log", "-f", &migration]).await;
        assert!(
            !followed.ok && followed.out.ends_with("the guest remains on the source node\n"),
            "{followed:?}"
        );
        assert_eq!(followed.out.contains("recovering after a restart"), is_killed, "{followed:?}");
        is_unlocked(first).await;
    }
    logged_for_alice(second, "guest 100: migration from node 'hp1' to node 'hp2' failed").await;
    counted(first, "100", 3).await;

    // HA migrates in the name of the user who asked it to.
    ha(first, &["add", "vm:100"]).await;
    wait::until("HA manages the guest", async || {
        let status = ha(first, &["status"]).await;
        if status.contains("(hp1, started)") { Ok(()) } else { Err(status) }
    })
    .await;
    let to = command_request::Move { sid: "vm:100".to_owned(), node: "hp2".to_owned() };
    let command = CommandRequest { command: Some(command_request::Command::Migrate(to)) };
    succeeds(first, &upid(HaServiceClient::new(second.gateway()).command(for_alice(command)).await)).await;
    newest(second, "--typefilter qmigrate --userfilter ALICE --statusfilter ok --vmid 100").await;
    logged_for_alice(second, "guest 100: migration from node 'hp1' to node 'hp2' succeeded").await;
    logged_for_alice(second, "guest 100 was migrated to node 'hp2'").await;
    status_is(second, "100", "running").await;

    // A procedure is a task too.
    cli::done(first, &["evacuate", "hp1"]).await;
    succeeds(second, &newest(second, "--typefilter evacuation").await).await;

    // Pages of the whole cluster have every task once, in order.
    let mut request = ListTasksRequest { all_nodes: true, page_size: 3, ..ListTasksRequest::default() };
    let mut paged = Vec::new();
    loop {
        let page =
            TaskServiceClient::new(first.gateway()).list_tasks(request.clone()).await.unwrap().into_inner();
        paged.extend(page.tasks.into_iter().map(|task| task.upid));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            assert_eq!(page.total as usize, paged.len());
            break;
        }
    }
    let all = list(second, "--source all").await;
    assert_eq!(paged, all.iter().map(|task| task["upid"].as_str().unwrap()).collect::<Vec<_>>());
    assert!(paged.last().unwrap().contains(":clustercreate:lab:root@pam:"), "{paged:?}");

    first.stop().await.unwrap();
    let said = run(second, "pvenode", &["task", "list", "--all-nodes"]).await;
    assert!(
        said.ok && said.out.contains("hamigrate") && said.err.contains("node 'hp1' are missing"),
        "{said:?}"
    );
}

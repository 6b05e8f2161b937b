//! The CLI, REST and gRPC give a request the same effect, and an operation of several steps does not need its caller.
//!
//! `integration/clients/web/test_front_ends.py` compares the web UI with the CLI.

use std::{fs, process::Stdio};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{
    containers::{TEMPLATE, has_lxc, install_template},
    ha, has_qemu, qm, qm_line, refused, run, run_ok, setting, status,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use quorate_daemon::{
    caller::{ACCESS_HEADER, PUBLIC},
    client::socket_channel,
};
use quorate_proto::{
    guest::v1::{
        self as api, GuestSetup, GuestType, backup_service_client::BackupServiceClient,
        container_service_client::ContainerServiceClient, guest_service_client::GuestServiceClient,
    },
    migration::v1::{
        MigrateRequest, migrate_response::Event, migration_service_client::MigrationServiceClient,
    },
    task::{ASYNC, ID_HEADER, MODE_HEADER},
};
use tokio::process::{Child, Command};
use tonic::{Request, Response, Status, Streaming};

/// `far` is only on hp2, and `near` only on hp1.
const STORAGES: &str = "dir: local\n\tpath /var/lib/vz\n\tcontent images\n\n\
                        dir: near\n\tpath /near\n\tcontent images\n\tnodes hp1\n\n\
                        dir: far\n\tpath /far\n\tcontent images\n\tnodes hp2\n";
const SMALL: &str = "--memory 16 --kvm 0 --vga none";
const DISKS: &str = "--scsi0 local:0.001,format=qcow2 --scsi1 local:0.001 --scsi2 local:0.001";
const CONTAINER: &str = "--rootfs local:0.016 --memory 32 --hostname counter";

#[derive(Debug, Clone, Copy)]
enum FrontEnd {
    Cli,
    Rest,
    Grpc,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Create,
    Set(&'static str),
    Resize(&'static str),
    Unlink {
        disk: &'static str,
        force: bool,
    },
    Snapshot,
    Rollback,
    DeleteSnapshot,
    Start,
    Stop,
    Template,
    /// To the next VMID.
    Clone,
    Destroy,
    /// Converts `scsi1` to qcow2, and keeps the old volume.
    MoveDisk,
    Backup,
    /// Overwrites the VM with its only archive.
    Restore,
    /// From hp1 to hp2.
    Migrate {
        storage: &'static str,
        online: bool,
        with_local_disks: bool,
    },
}

/// Each step, with a part of the resulting state or of the error.
type Steps = &'static [(Step, Result<&'static str, &'static str>)];

const STEPS: Steps = &[
    (Step::Create, Ok("scsi2: local:ID/")),
    (Step::Create, Err("exists")),
    (Step::Set("--cores many"), Err("cores")),
    (Step::Resize("8M"), Ok("size=8M")),
    (Step::Resize("4M"), Err("at least")),
    (Step::Unlink { disk: "scsi1", force: false }, Ok("unused0: ")),
    (Step::Set("--protection 1"), Ok("protection: 1")),
    (Step::Unlink { disk: "scsi2", force: true }, Err("protect")),
    (Step::Set("--protection 0"), Ok("protection: 0")),
    (Step::Unlink { disk: "scsi2", force: true }, Ok("2 volumes")),
    (Step::Unlink { disk: "unused0", force: false }, Ok("1 volumes")),
    (Step::Snapshot, Ok("parent: before")),
    (Step::Unlink { disk: "scsi0", force: true }, Err("used by before.scsi0")),
    (Step::Start, Ok("status: running")),
    (Step::Unlink { disk: "scsi0", force: true }, Err("used by before.scsi0")),
    (Step::Destroy, Err("running")),
    (Step::Set("--memory 32"), Ok("memory: 32")),
    (Step::Stop, Ok("status: stopped")),
    (Step::Rollback, Ok("memory: 16")),
    (Step::DeleteSnapshot, Ok("memory: 16")),
    (Step::Rollback, Err("before")),
    (Step::Template, Ok("template: 1")),
    (Step::Clone, Ok("base-ID-disk-0.qcow2/NEW/")),
    (Step::Destroy, Err("base-")),
];

const COPY_STEPS: Steps = &[
    (Step::Create, Ok("3 volumes")),
    (Step::MoveDisk, Ok("unused0: local:ID/")),
    (Step::Backup, Ok("1 archives")),
    (Step::Set("--memory 32"), Ok("memory: 32")),
    (Step::Restore, Ok("memory: 16")),
];

const CONTAINER_STEPS: Steps = &[
    (Step::Create, Ok("rootfs: local:ID/vm-ID-disk-0.raw,size=17M\nunprivileged: 1")),
    (Step::Set("--memory 48"), Ok("memory: 48")),
    (Step::Clone, Ok("rootfs: local:NEW/vm-NEW-disk-0.raw")),
    (Step::Destroy, Ok("0 volumes")),
];

const OFFLINE_MIGRATION_STEPS: Steps = &[
    (Step::Create, Ok("3 volumes")),
    (Step::Migrate { storage: "near", online: false, with_local_disks: false }, Err("cannot be migrated")),
    (Step::Migrate { storage: "far", online: false, with_local_disks: false }, Ok("scsi2: far:ID/")),
];

const LIVE_MIGRATION_STEPS: Steps = &[
    (Step::Create, Ok("3 volumes")),
    (Step::Start, Ok("status: running")),
    (Step::Migrate { storage: "far", online: false, with_local_disks: true }, Err("add --online")),
    (Step::Migrate { storage: "far", online: true, with_local_disks: false }, Err("add --with-local-disks")),
    (Step::Migrate { storage: "far", online: true, with_local_disks: true }, Ok("scsi2: far:ID/")),
];

async fn cluster() -> Lab {
    let lab = Lab::cluster(2).await;
    for (number, name) in [(1, "near"), (2, "far")] {
        fs::create_dir(lab.node(number).root().as_path().join(name)).expect("a directory");
    }
    cli::put(lab.node(1), "storage.cfg", STORAGES).await;
    lab.settled(&lab.all()).await;
    lab
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// The entries for `--KEY VALUE ...`.
fn entries(options: &str) -> Vec<api::ConfigEntry> {
    words(options)
        .chunks(2)
        .map(|pair| api::ConfigEntry { key: pair[0][2..].into(), value: pair[1].into() })
        .collect()
}

/// The volume IDs of a VM's archives.
fn archives(node: &Node, vmid: u32) -> Vec<String> {
    let files = fs::read_dir(node.root().as_path().join("var/lib/vz/dump")).into_iter().flatten();
    files
        .map(|file| file.expect("an entry").file_name().to_string_lossy().into_owned())
        .filter(|name| name.starts_with(&format!("vzdump-qemu-{vmid}-")) && name.ends_with(".vma.zst"))
        .map(|name| format!("local:backup/{name}"))
        .collect()
}

/// The arguments of the command and of `pvesh` for a step.
fn command_lines(node: &Node, kind: GuestType, step: Step, vmid: u32) -> (String, String) {
    let directory = if kind == GuestType::Container { "lxc" } else { "qemu" };
    let (path, new) = (format!("/nodes/hp1/{directory}/{vmid}"), vmid + 1);
    match step {
        Step::Create if kind == GuestType::Container => (
            format!("create {vmid} {TEMPLATE} {CONTAINER}"),
            format!("create /nodes/hp1/lxc --vmid {vmid} --ostemplate {TEMPLATE} {CONTAINER}"),
        ),
        Step::Create => (
            format!("create {vmid} {SMALL} {DISKS}"),
            format!("create /nodes/hp1/qemu --vmid {vmid} {SMALL} {DISKS}"),
        ),
        Step::Set(options) => (format!("set {vmid} {options}"), format!("set {path}/config {options}")),
        Step::Resize(size) => {
            (format!("resize {vmid} scsi0 {size}"), format!("set {path}/resize --disk scsi0 --size {size}"))
        }
        Step::Unlink { disk, force } => (
            format!("unlink {vmid} --idlist {disk} {}", if force { "--force" } else { "" }),
            format!("set {path}/unlink --idlist {disk} --force {}", u8::from(force)),
        ),
        Step::Snapshot => {
            (format!("snapshot {vmid} before"), format!("create {path}/snapshot --snapname before"))
        }
        Step::Rollback => {
            (format!("rollback {vmid} before"), format!("create {path}/snapshot/before/rollback"))
        }
        Step::DeleteSnapshot => {
            (format!("delsnapshot {vmid} before"), format!("delete {path}/snapshot/before"))
        }
        Step::Start => (format!("start {vmid}"), format!("create {path}/status/start")),
        Step::Stop => (format!("stop {vmid}"), format!("create {path}/status/stop")),
        Step::Template => (format!("template {vmid}"), format!("create {path}/template")),
        Step::Clone => (format!("clone {vmid} {new}"), format!("create {path}/clone --newid {new}")),
        Step::Destroy => (format!("destroy {vmid}"), format!("delete {path}")),
        Step::MoveDisk => (
            format!("disk move {vmid} scsi1 local --format qcow2"),
            format!("create {path}/move_disk --disk scsi1 --storage local --format qcow2"),
        ),
        Step::Backup => (vmid.to_string(), format!("create /nodes/hp1/vzdump --vmid {vmid}")),
        Step::Restore => {
            let archive = archives(node, vmid).remove(0);
            (
                format!("{archive} {vmid} --force"),
                format!("create /nodes/hp1/qemu --vmid {vmid} --archive {archive} --force 1"),
            )
        }
        Step::Migrate { storage, online, with_local_disks } => (
            format!(
                "migrate {vmid} hp2 --targetstorage {storage} {} {}",
                if online { "--online" } else { "" },
                if with_local_disks { "--with-local-disks" } else { "" }
            ),
            format!(
                "create {path}/migrate --target hp2 --targetstorage {storage} --online {} --with-local-disks {}",
                u8::from(online),
                u8::from(with_local_disks)
            ),
        ),
    }
}

async fn call(node: &Node, kind: GuestType, step: Step, vmid: u32) -> Result<(), Status> {
    macro_rules! call {
        ($method:ident, $request:ident { $($field:ident: $value:expr),* }) => {{
            let request = api::$request { vmid, $($field: $value,)* ..Default::default() };
            GuestServiceClient::new(node.gateway()).$method(request).await.map(drop)
        }};
    }
    let mut backups = BackupServiceClient::new(node.gateway());
    match step {
        Step::Create if kind == GuestType::Container => {
            call!(
                create,
                CreateRequest { r#type: kind.into(), template: TEMPLATE.into(), entries: entries(CONTAINER) }
            )
        }
        Step::Create => call!(create, CreateRequest { entries: [entries(SMALL), entries(DISKS)].concat() }),
        Step::Set(options) => call!(set_config, SetConfigRequest { entries: entries(options) }),
        Step::Resize(size) => {
            call!(resize_disk, ResizeDiskRequest { disk: "scsi0".into(), size: size.into() })
        }
        Step::Unlink { disk, force } => {
            let scope = if force { api::VolumeDeletion::All } else { api::VolumeDeletion::Unused };
            call!(set_config, SetConfigRequest { delete: vec![disk.into()], volume_deletion: scope.into() })
        }
        Step::Snapshot => call!(create_snapshot, CreateSnapshotRequest { name: "before".into() }),
        Step::Rollback => call!(rollback_snapshot, RollbackSnapshotRequest { name: "before".into() }),
        Step::DeleteSnapshot => call!(delete_snapshot, DeleteSnapshotRequest { name: "before".into() }),
        Step::Start => call!(start, StartRequest {}),
        Step::Stop => call!(stop, StopRequest {}),
        Step::Template => call!(convert_to_template, ConvertToTemplateRequest {}),
        Step::Destroy => call!(destroy, DestroyRequest {}),
        Step::Clone if kind == GuestType::Container => {
            let (new_vmid, mode) = (vmid + 1, api::CloneMode::Auto.into());
            let request = api::CloneContainerRequest { vmid, new_vmid, mode, ..Default::default() };
            end_of(ContainerServiceClient::new(node.gateway()).clone_container(request).await).await
        }
        Step::Clone => end_of(backups.clone_guest(clone_of(vmid, vmid + 1)).await).await,
        Step::MoveDisk => {
            let [disk, storage, format] = ["scsi1", "local", "qcow2"].map(str::to_owned);
            let request = api::MoveDiskRequest { vmid, disk, storage, format, ..Default::default() };
            end_of(backups.move_disk(request).await).await
        }
        Step::Backup => end_of(backups.backup(api::BackupRequest { vmid, ..Default::default() }).await).await,
        Step::Restore => {
            let archive = archives(node, vmid).remove(0);
            let request = api::RestoreRequest { vmid, archive, force: true, ..Default::default() };
            end_of(backups.restore(request).await).await
        }
        Step::Migrate { storage, online, with_local_disks } => {
            let (target, target_storage) = ("hp2".to_owned(), storage.to_owned());
            let request = MigrateRequest {
                vmid,
                target,
                target_storage,
                online,
                with_local_disks,
                ..Default::default()
            };
            let mut responses =
                MigrationServiceClient::new(node.gateway()).migrate(request).await?.into_inner();
            while let Some(response) = responses.message().await? {
                if let Some(Event::Ended(ended)) = response.event {
                    return if ended.moved { Ok(()) } else { Err(Status::aborted(ended.message)) };
                }
            }
            Err(Status::unknown("the migration's stream has no outcome"))
        }
    }
}

fn clone_of(vmid: u32, new_vmid: u32) -> api::CloneGuestRequest {
    api::CloneGuestRequest { vmid, new_vmid, mode: api::CloneMode::Auto.into(), ..Default::default() }
}

async fn end_of<T>(response: Result<Response<Streaming<T>>, Status>) -> Result<(), Status> {
    let mut responses = response?.into_inner();
    while responses.message().await?.is_some() {}
    Ok(())
}

async fn send(
    node: &Node,
    front_end: FrontEnd,
    kind: GuestType,
    step: Step,
    vmid: u32,
) -> Result<(), String> {
    let (arguments, pvesh_arguments) = command_lines(node, kind, step, vmid);
    let program = match step {
        Step::Backup => "vzdump",
        Step::Restore => "qmrestore",
        _ if kind == GuestType::Container => "pct",
        _ => "qm",
    };
    let output = match front_end {
        FrontEnd::Cli => run(node, program, &words(&arguments)).await,
        FrontEnd::Rest => run(node, "pvesh", &words(&pvesh_arguments)).await,
        FrontEnd::Grpc => {
            return call(node, kind, step, vmid).await.map_err(|status| status.message().to_owned());
        }
    };
    if output.ok { Ok(()) } else { Err(output.err) }
}

fn volume_count(node: &Node, storage_path: &str, vmid: u32) -> usize {
    fs::read_dir(node.root().as_path().join(format!("{storage_path}/images/{vmid}")))
        .map_or(0, Iterator::count)
}

/// The configuration and volumes of a guest and its clone, and a VM's run state and archives, without VMIDs and generated values.
async fn state(node: &Node, kind: GuestType, vmid: u32) -> String {
    let mut lines = Vec::new();
    if kind == GuestType::VirtualMachine {
        lines.push(qm_line(node, &format!("status {vmid}")).await);
        lines.push(format!("{} archives", archives(node, vmid).len()));
    }
    for vmid in [vmid, vmid + 1] {
        let request = api::GetConfigRequest { vmid, ..Default::default() };
        let config = GuestServiceClient::new(node.gateway()).get_config(request).await;
        for api::ConfigEntry { key, value } in config.map(|it| it.into_inner().entries).unwrap_or_default() {
            let is_generated = matches!(&*key, "smbios1" | "vmgenid" | "meta");
            lines.push(if is_generated { key } else { format!("{key}: {value}") });
        }
        lines.push(format!("{} volumes", volume_count(node, "var/lib/vz", vmid)));
    }
    lines.join("\n").replace(&vmid.to_string(), "ID").replace(&(vmid + 1).to_string(), "NEW")
}

/// Sends each step through every front end, to the guests `first`, `first + 10` and `first + 20`.
async fn compare(node: &Node, kind: GuestType, first: u32, steps: Steps) {
    let mut before = String::new();
    for &(step, expected) in steps {
        let mut states = Vec::new();
        for (front_end, vmid) in
            [(FrontEnd::Cli, first), (FrontEnd::Rest, first + 10), (FrontEnd::Grpc, first + 20)]
        {
            let result = send(node, front_end, kind, step, vmid).await;
            let after = state(node, kind, vmid).await;
            let is_expected = match (&result, expected) {
                (Ok(()), Ok(part)) => after.contains(part),
                (Err(error), Err(part)) => error.contains(part) && after == before,
                _ => false,
            };
            assert!(is_expected, "{step:?} by {front_end:?}: expected {expected:?}, got {result:?}\n{after}");
            states.push(after);
        }
        assert!(states.iter().all(|state| *state == states[0]), "{step:?}: {states:#?}");
        before = states.remove(0);
    }
}

/// Takes two VMs that have been through [`COPY_STEPS`].
async fn vms_differ_as_documented(node: &Node, by_cli: u32, by_rest: u32) {
    let kind = GuestType::VirtualMachine;
    for (front_end, vmid, volumes) in [(FrontEnd::Cli, by_cli, 4), (FrontEnd::Rest, by_rest, 3)] {
        send(node, front_end, kind, Step::Set("--delete unused0"), vmid).await.expect("the key is deleted");
        assert_eq!(setting(node, &vmid.to_string(), "unused0").await, "", "{front_end:?}");
        assert_eq!(volume_count(node, "var/lib/vz", vmid), volumes, "{front_end:?}");
    }

    let linked = qm(node, &words(&format!("clone {by_cli} {} --full 0", by_cli + 1))).await;
    assert!(!linked.ok && linked.err.contains("is not a template"), "{linked:?}");
    let clone = format!("create /nodes/hp1/qemu/{by_rest}/clone --newid {} --full 0", by_rest + 1);
    run_ok(node, "pvesh", &words(&clone)).await;
    assert_eq!([by_cli, by_rest].map(|vmid| volume_count(node, "var/lib/vz", vmid + 1)), [0, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_has_the_same_effect_through_every_front_end() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    compare(node, GuestType::VirtualMachine, 7710, STEPS).await;
    compare(node, GuestType::VirtualMachine, 7810, COPY_STEPS).await;
    vms_differ_as_documented(node, 7810, 7820).await;
    let vm = state(node, GuestType::VirtualMachine, 7810).await;
    assert!(vm.contains("cpu: x86-64-v2") && vm.contains("scsihw: virtio-scsi-single"), "{vm}");
    if has_lxc() {
        install_template(node);
        compare(node, GuestType::Container, 7910, CONTAINER_STEPS).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_has_the_same_effect_through_every_front_end() {
    if !has_qemu() {
        return;
    }
    let lab = cluster().await;
    let (node, other) = (lab.node(1), lab.node(2));
    for (first, steps, run_state) in
        [(7510, OFFLINE_MIGRATION_STEPS, "stopped"), (7610, LIVE_MIGRATION_STEPS, "running")]
    {
        compare(node, GuestType::VirtualMachine, first, steps).await;
        for vmid in [first, first + 10, first + 20] {
            assert_eq!([volume_count(node, "var/lib/vz", vmid), volume_count(other, "far", vmid)], [0, 3]);
            assert_eq!(status(other, &vmid.to_string()).await, run_state);
            if run_state == "running" {
                qm_line(other, &format!("stop {vmid}")).await;
            }
        }
    }
}

fn detached<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(MODE_HEADER, ASYNC.parse().expect("ASCII"));
    request
}

async fn succeeds<T>(node: &Node, response: Result<Response<T>, Status>) {
    let (metadata, ..) = response.expect("the task starts").into_parts();
    let upid = metadata.get(ID_HEADER).expect("a UPID").to_str().expect("ASCII");
    run_ok(node, "pvenode", &["task", "log", "--follow", upid]).await;
}

fn reason<T: std::fmt::Debug>(result: Result<T, Status>) -> String {
    quorate_daemon::status::reason(&result.expect_err("a failure")).expect("a reason").reason
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_guest_is_set_up_without_its_caller() {
    if !has_qemu() {
        return;
    }
    let lab = cluster().await;
    let (node, other) = (lab.node(1), lab.node(2));
    let mut guests = GuestServiceClient::new(node.gateway());
    let create = |vmid, setup| api::CreateRequest {
        vmid,
        entries: entries(&format!("{SMALL} --scsi0 local:0.001 --scsi1 local:0.125")),
        setup: Some(setup),
        ..Default::default()
    };
    let setup = |options, mib| GuestSetup {
        entries: entries(options),
        min_disk_mib: [("scsi0".into(), mib), ("scsi1".into(), mib)].into(),
        ha: false,
        start: true,
    };

    succeeds(node, guests.create(detached(create(100, setup("--memory 24", 4)))).await).await;
    let (target, steps) = ("hp2".to_owned(), Some(setup("--memory 32", 8)));
    let clone = api::CloneGuestRequest { target, migrate: true, setup: steps, ..clone_of(100, 101) };
    succeeds(node, BackupServiceClient::new(node.gateway()).clone_guest(detached(clone)).await).await;
    for (vmid, memory, size) in [("100", "24", "size=4M"), ("101", "32", "size=8M")] {
        assert_eq!([status(node, vmid).await, setting(node, vmid, "memory").await], ["running", memory]);
        assert!(setting(node, vmid, "scsi0").await.ends_with(size));
        assert!(setting(node, vmid, "scsi1").await.ends_with("size=128M"));
        qm_line(node, &format!("stop {vmid}")).await;
    }
    assert_eq!([node, other].map(|node| volume_count(node, "var/lib/vz", 101)), [0, 2]);

    // An invalid or forbidden setup creates nothing; one that fails later keeps the guest.
    let no_disk = GuestSetup { min_disk_mib: [("scsi5".into(), 8)].into(), ..Default::default() };
    assert_eq!(reason(guests.create(create(102, no_disk)).await), "KEY_INVALID");
    for (options, expected) in [("--args -S", "OPERATOR_ONLY"), ("--scsi3 local:1", "KEY_INVALID")] {
        let mut request =
            Request::new(api::CloneGuestRequest { setup: Some(setup(options, 4)), ..clone_of(100, 102) });
        request.metadata_mut().insert(ACCESS_HEADER, PUBLIC.parse().expect("ASCII"));
        let mut as_session = BackupServiceClient::new(socket_channel(node.root().socket("guestd")));
        assert_eq!(reason(end_of(as_session.clone_guest(request).await).await), expected);
    }
    assert_eq!(reason(guests.create(create(102, setup("--args -no-such-option", 4))).await), "SETUP_FAILED");
    assert_eq!(status(node, "102").await, "stopped");

    guests.create(create(103, GuestSetup { ha: true, ..Default::default() })).await.expect("a guest");
    assert!(ha(node, &["config"]).await.contains("state stopped"));
    let start = api::StartRequest { vmid: 103, queue_for_ha: true, ..Default::default() };
    assert!(guests.start(start).await.expect("a request to HA").get_ref().queued_for_ha);
    assert!(ha(node, &["config"]).await.contains("state started"));
}

/// Starts a slow clone of VM 100 to hp2, and returns once `qm` prints its migration.
async fn migrating_clone(node: &Node, vmid: u32) -> Child {
    let log = node.root().as_path().join("clone.log");
    let mut command = Command::from(node.command("qm"));
    command.args(words(&format!("clone 100 {vmid} --target hp2 --bwlimit 16 -o json")));
    command.stdout(fs::File::create(&log).expect("a file")).stderr(Stdio::piped()).kill_on_drop(true);
    let child = command.spawn().expect("qm starts");
    wait::until("the clone migrates", async || {
        let printed = fs::read_to_string(&log).expect("the log");
        if printed.contains("disk_total") { Ok(()) } else { Err(printed) }
    })
    .await;
    child
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_reaches_its_node_or_is_removed() {
    if !has_qemu() {
        return;
    }
    let lab = cluster().await;
    let (node, other) = (lab.node(1), lab.node(2));
    qm_line(node, &format!("create 100 {SMALL} --scsi0 local:0.00390625")).await;
    fs::write(node.root().as_path().join("var/lib/vz/images/100/vm-100-disk-0.raw"), vec![7; 4 << 20])
        .expect("written");
    qm_line(node, "template 100").await;

    let printed = qm_line(other, "clone 100 101 --target hp2 --storage far").await;
    assert!(printed.contains("migration finished"), "{printed}");
    assert_eq!([volume_count(node, "var/lib/vz", 101), volume_count(other, "far", 101)], [0, 1]);

    refused(node, &words("clone 100 102 --target hp2 --storage near"), "PREFLIGHT_FAILED").await;
    refused(node, &words("status 102"), "GUEST_UNKNOWN").await;
    assert_eq!(volume_count(node, "near", 102), 0);

    let interrupted = migrating_clone(node, 103).await;
    kill(Pid::from_raw(interrupted.id().expect("it runs").try_into().expect("a PID")), Signal::SIGINT)
        .expect("sent");
    let output = interrupted.wait_with_output().await.expect("it ends");
    assert!(!output.status.success(), "{output:?}");
    refused(node, &words("status 103"), "GUEST_UNKNOWN").await;

    // The task outlives its command, and still cleans up.
    migrating_clone(node, 104).await.kill().await.expect("it runs");
    let tasks =
        run_ok(node, "pvenode", &words("task list --source active --typefilter qmclone -o json")).await;
    let tasks: serde_json::Value = serde_json::from_str(&tasks).expect("JSON");
    run_ok(node, "pvenode", &["task", "stop", tasks[0]["upid"].as_str().expect("a running task")]).await;
    wait::until("the clone is removed", async || {
        let output = qm(node, &["status", "104"]).await;
        let is_gone = output.err.contains("GUEST_UNKNOWN") && volume_count(node, "var/lib/vz", 104) == 0;
        if is_gone { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
}

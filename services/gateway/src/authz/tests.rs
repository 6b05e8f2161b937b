//! Checks the table against the descriptors, the generated reference, and the requirements of particular requests.

use std::{fmt::Write as _, fs, path::Path};

use prost::Message;
use prost_types::{FileDescriptorProto, FileDescriptorSet};
use quorate_client::{ConfigStore, fake::FakeStore};
use quorate_daemon::Root;
use quorate_formats::access::{AccessControl, Permissions};
use quorate_pki::token::TokenId;
use quorate_proto::{config::v1 as config, guest::v1 as api, migration::v1 as migration, usage::v1 as usage};

use super::{Rule, method, table::TABLE};
use crate::{auth::Caller, error::Error};

const USER_CFG: &str = "user:al@pve:1:0::::::
pool:dev::100,102::
pool:prod::200::
acl:1:/pool/dev:al@pve:PVEVMAdmin,PVEPoolUser:
acl:1:/vms/300:al@pve:PVEVMUser:
role:Allocator:VM.Allocate:
acl:1:/vms/400:al@pve:Allocator:
acl:1:/storage/audited:al@pve:PVEAuditor:
acl:1:/storage/dev:al@pve:PVEDatastoreUser:
acl:1:/storage/own:al@pve:PVEDatastoreAdmin:
acl:1:/sdn/zones/localnetwork/vmbr0:al@pve:PVESDNUser:
acl:1:/sdn/zones/localnetwork/vmbr1/10:al@pve:PVESDNUser:
";

fn files() -> Vec<FileDescriptorProto> {
    FileDescriptorSet::decode(quorate_proto::DESCRIPTORS).unwrap().file
}

fn user(permissions: Permissions) -> Caller {
    Caller::User { name: "al@pve".into(), permissions, session: None, forwarded: false }
}

fn pool_user() -> Caller {
    user(AccessControl::parse(USER_CFG.as_bytes()).permissions("al@pve"))
}

#[test]
fn every_method_has_an_entry_and_every_entry_a_method() {
    for (path, _) in quorate_proto::METHODS {
        let (service, name) = path.split_once('/').unwrap();
        assert!(method(service, name).is_some(), "{path} has no entry in authz/table.rs");
    }
    let ours = TABLE.iter().filter(|(service, _)| service.starts_with("quorate."));
    assert_eq!(ours.map(|(_, methods)| methods.len()).sum::<usize>(), quorate_proto::METHODS.len());
    assert!(method("quorate.quorum.v1.QuorumService", "Explode").is_none());
    assert!(method("quorate.quorum.v2.QuorumService", "GetStatus").is_none());
}

#[test]
fn each_rule_accepts_exactly_its_callers() {
    let callers = [
        Caller::Local { uid: 0 },
        Caller::Node { name: "n1".parse().unwrap() },
        Caller::Token(TokenId([0; 8])),
        Caller::Anonymous,
        user(Permissions::unrestricted().capped()),
        user(Permissions::unrestricted()),
    ];
    for (rule, expected) in [
        (Rule::Local, "x....."),
        (Rule::LocalOrNodeCertificate, "xx...."),
        (Rule::NodeCertificate, ".x...."),
        (Rule::JoinToken, "..x..."),
        (Rule::Read, "xx..xx"),
        (Rule::Manage, "xx...x"),
        (Rule::ManageOrJoinToken, "xxx..x"),
        (Rule::Session, "......"),
        (Rule::AnyAuthenticated, "xxx.xx"),
        (Rule::Public, "xxxxxx"),
    ] {
        let mark = |caller| if rule.check(caller, "m").is_ok() { 'x' } else { '.' };
        assert_eq!(callers.iter().map(mark).collect::<String>(), expected, "{rule:?}");
    }
    assert_eq!(Rule::Local.check(&callers[3], "m").unwrap_err().code(), tonic::Code::Unauthenticated);
    assert_eq!(Rule::Local.check(&callers[1], "m").unwrap_err().code(), tonic::Code::PermissionDenied);
}

/// The first sentence of a method's comment.
fn summary(file: &FileDescriptorProto, service: usize, method: usize) -> String {
    let path = [6, service, 2, method].map(|number| i32::try_from(number).unwrap());
    let locations = &file.source_code_info.as_ref().unwrap().location;
    let comment = locations.iter().find(|location| location.path == path).unwrap().leading_comments();
    let text = comment.split_whitespace().collect::<Vec<_>>().join(" ");
    text.split(". ").next().unwrap().trim_end_matches('.').replace('|', "\\|")
}

fn reference_page() -> String {
    let mut page = "# Methods\n\n\
        <!-- Generated from the .proto files and services/gateway/src/authz/table.rs: UPDATE_DOCS=1 cargo test -p gatewayd reference -->\n\n\
        Every gRPC method, with the privileges that a user or API token needs for it. Root on a node's socket and the cluster's nodes\n\
        need none. [Security](security.md#authorization) explains the checks, and lists the options that also need `Sys.Modify`.\n\
        The `.proto` files document the messages.\n"
        .to_owned();
    let mut files = files();
    files.sort_by(|a, b| a.name.cmp(&b.name));
    for file in &files {
        for (service_index, service) in file.service.iter().enumerate() {
            let name = format!("{}.{}", file.package(), service.name());
            write!(page, "\n## {name}\n\n| method | summary | requirement |\n|---|---|---|\n").unwrap();
            for (index, described) in service.method.iter().enumerate() {
                let entry = method(&name, described.name()).unwrap();
                let requirement = match entry.rule {
                    Rule::Local => "root on this node only",
                    Rule::LocalOrNodeCertificate if !entry.takes_root_password => "root only",
                    Rule::NodeCertificate => "cluster nodes only",
                    Rule::JoinToken => "a join token",
                    Rule::Session => "a web session",
                    Rule::Public => "no credentials",
                    _ => entry.requirement.as_str(),
                };
                let password = match (entry.takes_root_password, entry.rule) {
                    (false, _) => "",
                    (true, Rule::Manage) => "; takes [the root password](security.md#the-root-password)",
                    (true, _) => "; needs [the root password](security.md#the-root-password)",
                };
                let summary = summary(file, service_index, index);
                writeln!(page, "| `{}` | {summary} | {requirement}{password} |", described.name()).unwrap();
            }
        }
    }
    page
}

#[test]
fn the_method_reference_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/methods.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, reference_page()).unwrap();
    }
    assert!(
        fs::read_to_string(&path).unwrap() == reference_page(),
        "docs/reference/methods.md is stale: UPDATE_DOCS=1 cargo test -p gatewayd reference"
    );
}

/// The entry of `Service/Method`.
fn entry(name: &str) -> &'static super::Method {
    let (path, _) =
        quorate_proto::METHODS.iter().find(|(path, _)| path.ends_with(&format!(".{name}"))).unwrap();
    let (service, name) = path.split_once('/').unwrap();
    method(service, name).unwrap()
}

/// Authorizes requests of the user who is limited to the pool `dev`.
struct Checker {
    store: ConfigStore,
    _running: (tokio_util::sync::DropGuard, tempfile::TempDir),
}

impl Checker {
    fn new() -> Self {
        let (directory, store) = (tempfile::tempdir().unwrap(), FakeStore::default());
        let root = Root::new(directory.path());
        let vm = |vmid: u32, storage: &str, bridge: &str| {
            let config = format!(
                "ide2: none,media=cdrom\nnet0: virtio,bridge={bridge}\nscsi0: {storage}:{vmid}/vm-{vmid}-disk-0.raw\ntags: t{vmid}\n"
            );
            store.put(&format!("nodes/n1/qemu-server/{vmid}.conf"), config);
        };
        store.put(
            "datacenter.cfg",
            "registered-tags: t102\nuser-tag-access: user-allow=existing,user-allow-list=web\n",
        );
        store.put("storage.cfg", "dir: prod\n\tpath /prod\n\tcontent images\n\tshared 1\n");
        store.put("replication.cfg", "local: 300-0\n\ttarget n2\n\tmode sync\n");
        vm(100, "dev", "vmbr0");
        vm(102, "prod", "vmbr1");
        vm(200, "prod", "vmbr0");
        vm(300, "dev", "vmbr0");
        Self { _running: (store.serve(&root).drop_guard(), directory), store: ConfigStore::local(&root) }
    }

    /// Asserts which path and privilege the rejection names; `expected` is empty if the call is allowed.
    async fn expect(&self, name: &str, request: impl Message + std::fmt::Debug, expected: &str) {
        self.expect_of(pool_user(), name, request, expected).await;
    }

    /// The same for another caller.
    async fn expect_of(
        &self,
        caller: Caller,
        name: &str,
        request: impl Message + std::fmt::Debug,
        expected: &str,
    ) {
        let mut required = entry(name).requirements(request.encode_to_vec().into(), "n1", &caller).unwrap();
        required.look_up(&self.store).await.unwrap();
        let outcome = match required.check(&caller, name) {
            Ok(()) => String::new(),
            Err(Error::PrivilegeMissing { path, privilege, .. }) => {
                format!("{path} {}", privilege.split('|').next().unwrap())
            }
            Err(Error::Context { operation, .. }) => operation,
            Err(other) => panic!("{other}"),
        };
        assert_eq!(outcome, expected, "{name} {request:?}");
    }
}

/// `KEY:VALUE`, separated by spaces.
fn entries(text: &str) -> Vec<api::ConfigEntry> {
    let pairs = text.split_whitespace().map(|entry| entry.split_once(':').unwrap());
    pairs.map(|(key, value)| api::ConfigEntry { key: key.into(), value: value.into() }).collect()
}

#[tokio::test]
async fn a_new_guest_takes_its_privileges_from_its_pool() {
    let checker = Checker::new();
    for (pool, settings, expected) in [
        (
            "dev",
            "cores:2 scsi0:dev:8 ide2:dev:iso/a.iso,media=cdrom ide0:dev:cloudinit net0:virtio,bridge=vmbr0",
            "",
        ),
        ("", "", "/vms/101 VM.Allocate"),
        ("prod", "", "/pool/prod VM.Allocate"),
        ("dev", "scsi0:prod:8", "/storage/prod Datastore.AllocateSpace"),
        ("dev", "efidisk0:file=prod:1", "/storage/prod Datastore.AllocateSpace"),
        ("dev", "scsi0:dev:101/vm-101-disk-0.raw", ""),
        ("dev", "scsi0:prod:vm-101-disk-0", "/storage/prod Datastore.Audit"),
        ("dev", "ide0:prod:cloudinit", "/storage/prod Datastore.AllocateSpace"),
        ("dev", "ide2:prod:iso/a.iso,media=cdrom", "/storage/prod Datastore.Audit"),
        ("dev", "scsi0:dev:0,import-from=dev:import/a.raw", ""),
        ("dev", "scsi0:dev:0,import-from=dev:100/vm-100-disk-0.raw", ""),
        ("dev", "scsi0:dev:0,import-from=dev:200/vm-200-disk-0.raw", "/vms/200 VM.Clone"),
        ("dev", "scsi0:dev:0,import-from=prod:import/a.raw", "/storage/prod Datastore.Audit"),
        ("dev", "scsi0:dev:0,import-from=dev:import/a.ova/a.vmdk", ""),
        ("dev", "scsi0:dev:0,import-from=prod:import/a.ova/a.vmdk", "/storage/prod Datastore.Audit"),
        ("dev", "scsi0:dev:0,import-from=/dev/sda", "/storage Datastore.Allocate"),
        ("dev", "net0:virtio,bridge=vmbr1", "/sdn/zones/localnetwork/vmbr1 SDN.Use"),
        ("dev", "net0:virtio,bridge=vmbr1,tag=10", ""),
        ("dev", "net0:virtio,bridge=vmbr1,tag=11", "/sdn/zones/localnetwork/vmbr1/11 SDN.Use"),
        ("dev", "net0:virtio,bridge=vmbr1,tag=10,trunks=11", "/sdn/zones/localnetwork/vmbr1 SDN.Use"),
        ("dev", "net0:virtio", "/ Sys.AccessNetwork"),
        ("dev", "startup:order=1", "/ Sys.Modify"),
    ] {
        let (pool, entries) = (pool.into(), entries(settings));
        let request = api::CreateRequest { vmid: 101, pool, entries, start: true, ..Default::default() };
        checker.expect("GuestService/Create", request, expected).await;
    }
    for (template, settings, expected) in [
        ("dev:vztmpl/a.tar.gz", "rootfs:dev:1", ""),
        ("prod:vztmpl/a.tar.gz", "rootfs:dev:1", "/storage/prod Datastore.Audit"),
        (
            "dev:backup/vzdump-lxc-200-2026_01_01-00_00_00.tar",
            "rootfs:dev:1",
            "/storage/dev Datastore.Allocate",
        ),
        ("dev:vztmpl/a.tar.gz", "", "/storage/local Datastore.AllocateSpace"),
        ("dev:vztmpl/a.tar.gz", "rootfs:dev:1 mp0:prod:1,mp=/a", "/storage/prod Datastore.AllocateSpace"),
    ] {
        let request = api::CreateRequest {
            vmid: 101,
            pool: "dev".into(),
            r#type: api::GuestType::Container.into(),
            template: template.into(),
            entries: entries(settings),
            ..Default::default()
        };
        checker.expect("GuestService/Create", request, expected).await;
    }
}

#[tokio::test]
async fn a_change_needs_the_privilege_of_each_key_and_of_what_it_replaces() {
    let checker = Checker::new();
    for (vmid, settings, deleted, expected) in [
        (100, "memory:512 name:a ciuser:b", "scsi0", ""),
        (200, "name:a", "", "/vms/200 VM.Config.Options"),
        (100, "", "args", "/ Sys.Modify"),
        (100, "", "lock", "/ Sys.Modify"),
        (300, "ide2:dev:iso/a.iso,media=cdrom ciuser:b", "", ""),
        (300, "", "ide2", ""),
        (300, "scsi0:none,media=cdrom", "", "/vms/300 VM.Config.Disk"),
        (300, "ide1:dev:8,media=cdrom", "", "/vms/300 VM.Config.Disk"),
        (300, "", "scsi0", "/vms/300 VM.Config.Disk"),
        (300, "cores:4", "", "/vms/300 VM.Config.CPU"),
        (300, "balloon:0", "", "/vms/300 VM.Config.Memory"),
        (300, "serial0:socket", "", "/vms/300 VM.Config.HWType"),
        (300, "", "net0", "/vms/300 VM.Config.Network"),
        (100, "tags:web;t300", "", ""),
        (100, "tags:t200", "", "datacenter.cfg restricts the tag 't200'"),
        (100, "tags:web tags:T102", "", "datacenter.cfg restricts the tag 't102'"),
        (102, "tags:web;t102", "", ""),
        (102, "", "tags", "datacenter.cfg restricts the tag 't102'"),
        (300, "tags:a", "", "/vms/300 VM.Config.Options"),
    ] {
        let delete = deleted.split_whitespace().map(str::to_owned).collect();
        let request =
            api::SetConfigRequest { vmid, entries: entries(settings), delete, ..Default::default() };
        checker.expect("GuestService/SetConfig", request, expected).await;
    }
    for (vmid, expected) in [(100, ""), (102, "/storage/prod Datastore.AllocateSpace")] {
        let request = api::ResizeDiskRequest { vmid, disk: "scsi0".into(), ..Default::default() };
        checker.expect("GuestService/ResizeDisk", request, expected).await;
    }
}

#[tokio::test]
async fn clones_backups_and_restores_stay_inside_the_pool() {
    let checker = Checker::new();
    for (vmid, pool, storage, expected) in [
        (100, "dev", "", ""),
        (100, "", "", "/vms/101 VM.Allocate"),
        (200, "dev", "dev", "/vms/200 VM.Clone"),
        (100, "dev", "prod", "/storage/prod Datastore.AllocateSpace"),
        (102, "dev", "", "/storage/prod Datastore.AllocateSpace"),
        (102, "dev", "dev", "/sdn/zones/localnetwork/vmbr1 SDN.Use"),
    ] {
        let (pool, storage) = (pool.into(), storage.into());
        let request = api::CloneGuestRequest { vmid, new_vmid: 101, pool, storage, ..Default::default() };
        checker.expect("BackupService/CloneGuest", request, expected).await;
    }
    for (vmid, owner, pool, force, expected) in [
        (101, 100, "dev", false, ""),
        (101, 200, "dev", false, "/vms/200 VM.Backup"),
        (200, 100, "dev", true, "/vms/200 VM.Allocate"),
        (300, 300, "", true, ""),
        (300, 100, "", true, "/vms/300 VM.Allocate"),
        (300, 300, "dev", true, "/vms/300 VM.Allocate"),
        (100, 100, "dev", true, ""),
        (100, 100, "prod", true, "/pool/prod Pool.Allocate"),
    ] {
        let archive = format!("dev:backup/vzdump-qemu-{owner}-2026_01_01-00_00_00.vma");
        let (pool, storage) = (pool.into(), "dev".into());
        let request = api::RestoreRequest { vmid, archive, pool, force, storage, ..Default::default() };
        checker.expect("BackupService/Restore", request, expected).await;
    }
    for (vmids, pool, prune, expected) in [
        (vec![100, 300], "", "", ""),
        (vec![], "dev", "", ""),
        (vec![100, 200], "", "", "/vms/200 VM.Backup"),
        (vec![], "prod", "", "/vms/200 VM.Backup"),
        (vec![], "", "", "/vms VM.Backup"),
        (vec![100], "", "keep-last=1", "/storage/dev Datastore.Allocate"),
    ] {
        let options =
            api::BackupRequest { storage: "dev".into(), prune_backups: prune.into(), ..Default::default() };
        let request = api::RunBackupJobRequest {
            vmids,
            pool: pool.into(),
            options: Some(options),
            ..Default::default()
        };
        checker.expect("BackupJobService/RunBackupJob", request, expected).await;
    }
}

#[tokio::test]
async fn a_field_that_implies_another_call_requires_its_privileges() {
    let checker = Checker::new();
    let none = api::GuestSetup::default;
    let grow = api::GuestSetup { min_disk_mib: [("scsi0".into(), 8)].into(), ..none() };
    let create = |vmid, setup| api::CreateRequest { vmid, setup: Some(setup), ..Default::default() };
    let clone = api::CloneGuestRequest { vmid: 100, new_vmid: 400, ..Default::default() };
    for (vmid, setup, expected) in [
        (400, none(), ""),
        (400, api::GuestSetup { entries: entries("cores:2"), ..none() }, "/vms/400 VM.Config.CPU"),
        (400, grow.clone(), "/vms/400 VM.Config.Disk"),
        (400, api::GuestSetup { start: true, ..none() }, "/vms/400 VM.PowerMgmt"),
        (102, api::GuestSetup { entries: entries("cores:2"), start: true, ..grow.clone() }, ""),
        (102, api::GuestSetup { ha: true, ..none() }, "/ Sys.Console"),
    ] {
        checker.expect("GuestService/Create", create(vmid, setup.clone()), expected).await;
        let request = api::CloneGuestRequest { new_vmid: vmid, setup: Some(setup), ..clone.clone() };
        checker.expect("BackupService/CloneGuest", request, expected).await;
    }
    for (setup, expected) in [(none(), ""), (grow, "/storage/audited Datastore.AllocateSpace")] {
        let request =
            api::CreateRequest { entries: entries("scsi0:audited:vm-102-disk-0"), ..create(102, setup) };
        checker.expect("GuestService/Create", request, expected).await;
    }
    checker
        .expect(
            "BackupService/CloneGuest",
            api::CloneGuestRequest { migrate: true, ..clone },
            "/vms/400 VM.Migrate",
        )
        .await;
    let (vmid, queue_for_ha, missing) = (100, true, "/ Sys.Console");
    let request = api::StartRequest { vmid, queue_for_ha, ..Default::default() };
    checker.expect("GuestService/Start", request, missing).await;
    let request = api::ShutdownRequest { vmid, queue_for_ha, ..Default::default() };
    checker.expect("GuestService/Shutdown", request, missing).await;
    let request = api::StopRequest { vmid, queue_for_ha, ..Default::default() };
    checker.expect("GuestService/Stop", request, missing).await;
    let request = migration::MigrateRequest { vmid, queue_for_ha, ..Default::default() };
    checker.expect("MigrationService/Migrate", request, missing).await;
}

#[test]
fn a_snapshot_job_needs_the_privilege_on_every_guest() {
    for (acl, is_allowed) in [
        ("acl:1:/:al@pve:Jobs:", true),
        ("acl:0:/:al@pve:Jobs:", false),
        ("acl:1:/:al@pve:Jobs:\nacl:1:/vms/100:al@pve:NoAccess:", false),
    ] {
        let text = format!("user:al@pve:1:0::::::\nrole:Jobs:Sys.Modify,VM.Snapshot:\n{acl}\n");
        let caller = user(AccessControl::parse(text.as_bytes()).permissions("al@pve"));
        let name = "BackupJobService/SetSnapshotJob";
        let required = entry(name).requirements(Vec::new().into(), "n1", &caller).unwrap();
        assert_eq!(required.check(&caller, name).is_ok(), is_allowed, "{acl}");
    }
}

#[tokio::test]
async fn ha_creates_or_moves_a_replica_only_for_a_user_who_may_replicate_the_vm() {
    const ADD: &str = "HA would replicate the VM's local disks, unless you add it with '--replica none'";
    const NEW: &str =
        "HA would replicate the VM's local disks, unless you add it afterwards with '--replica none'";
    const SET: &str = "the option 'replica' changes the VM's replication";
    let with = |more: &str| {
        let privileges = "Sys.Console,VM.Allocate,VM.Clone,VM.Config.Disk,Datastore.AllocateSpace,SDN.Use";
        let text = format!("user:al@pve:1:0::::::\nrole:Ha:{privileges}{more}:\nacl:1:/:al@pve:Ha:\n");
        user(AccessControl::parse(text.as_bytes()).permissions("al@pve"))
    };
    let checker = Checker::new();
    for (sid, add, replica, expected) in [
        ("vm:100", true, "", ADD),
        ("100", true, "n2", ADD),
        ("vm:100", true, "none", ""),
        ("vm:100", false, "", ""),
        ("vm:100", false, "auto", SET),
        ("vm:200", true, "", ""),
        ("vm:300", true, "", ""),
        ("vm:300", false, "n3", SET),
    ] {
        let request = quorate_proto::ha::v1::SetResourceRequest {
            sid: sid.into(),
            add,
            replica: replica.into(),
            ..Default::default()
        };
        checker.expect_of(with(""), "HaService/SetResource", request.clone(), expected).await;
        checker.expect_of(with(",VM.Replicate"), "HaService/SetResource", request, "").await;
    }
    let setup = Some(api::GuestSetup { ha: true, ..Default::default() });
    for (storage, expected) in [("dev", NEW), ("prod", "")] {
        let entries = entries(&format!("scsi0:{storage}:1"));
        let request = api::CreateRequest { vmid: 400, entries, setup: setup.clone(), ..Default::default() };
        checker.expect_of(with(""), "GuestService/Create", request, expected).await;
        let (storage, setup) = (storage.to_owned(), setup.clone());
        let request =
            api::CloneGuestRequest { vmid: 200, new_vmid: 400, storage, setup, ..Default::default() };
        checker.expect_of(with(""), "BackupService/CloneGuest", request, expected).await;
    }
}

#[tokio::test]
async fn overrides_agent_commands_and_files_have_their_own_privileges() {
    let checker = Checker::new();
    let start = api::StartRequest { vmid: 100, ..Default::default() };
    checker.expect("GuestService/Start", start.clone(), "").await;
    checker
        .expect("GuestService/Start", api::StartRequest { skip_lock: true, ..start.clone() }, "/ Sys.Modify")
        .await;
    checker.expect("GuestService/Start", api::StartRequest { for_ha: true, ..start }, "/ Sys.Modify").await;
    let migrate =
        migration::MigrateRequest { vmid: 100, target_storage: "prod".into(), ..Default::default() };
    checker.expect("MigrationService/Migrate", migrate, "/storage/prod Datastore.AllocateSpace").await;
    for (command, expected) in
        [("guest-ping", ""), ("fstrim", ""), ("guest-exec", "/vms/300 VM.GuestAgent.Unrestricted")]
    {
        let request = api::CallAgentRequest { vmid: 300, command: command.into(), arguments: String::new() };
        checker.expect("GuestService/CallAgent", request, expected).await;
    }
    for (path, read, write) in [
        ("nodes/n1/qemu-server/100.conf", "", "/ Administrator"),
        ("nodes/n1/qemu-server/200.conf.tmp.7", "/vms/200 VM.Audit", "/ Administrator"),
        ("firewall/100.fw", "", ""),
        ("firewall/200.fw", "/vms/200 VM.Audit", "/vms/200 VM.Config.Network"),
        ("firewall/cluster.fw", "/ Sys.Audit", "/ Sys.Modify"),
        ("nodes/n2/host.fw", "/nodes/n2 Sys.Audit", "/nodes/n2 Sys.Modify"),
        ("user.cfg", "/access Sys.Audit", "/ Administrator"),
        ("storage.cfg", "/storage Datastore.Audit", "/storage Datastore.Allocate"),
        ("ha/resources.cfg", "/ Sys.Audit", "/ Sys.Console"),
    ] {
        checker
            .expect("ConfigService/Get", config::GetRequest { path: path.into(), linearizable: false }, read)
            .await;
        checker
            .expect(
                "ConfigService/Put",
                config::PutRequest { path: path.into(), ..Default::default() },
                write,
            )
            .await;
        let delete = config::transact_operation::Delete { path: path.into(), expected_version: None };
        let operation = Some(config::transact_operation::Operation::Delete(delete));
        let operations = vec![config::TransactOperation { operation }];
        checker
            .expect(
                "ConfigService/Transact",
                config::TransactRequest { operations, ..Default::default() },
                write,
            )
            .await;
    }
}

#[tokio::test]
async fn a_vmid_alone_gives_no_access_to_volumes() {
    let checker = Checker::new();
    for (settings, expected) in [
        ("scsi1:dev:vm-102-pvc", "/storage/dev Datastore.Allocate"),
        ("scsi1:own:vm-102-pvc", ""),
        ("scsi1:own:vm-200-pvc", "/vms/200 VM.Config.Disk"),
        ("cicustom:user=own:snippets/a.yml", ""),
        ("cicustom:user=own:snippets/a.yml,meta=dev:snippets/b.yml", "/storage/dev Datastore.Allocate"),
    ] {
        let request = api::SetConfigRequest { vmid: 100, entries: entries(settings), ..Default::default() };
        checker.expect("GuestService/SetConfig", request, expected).await;
    }
    for (vmid, expected) in [(100, ""), (200, "/vms/200 VM.Config.Disk")] {
        let request = api::AllocateVolumeRequest { vmid, storage: "dev".into(), ..Default::default() };
        checker.expect("StorageService/AllocateVolume", request, expected).await;
    }
}

#[test]
fn editing_a_backup_job_needs_its_storage_even_if_the_request_does_not_name_it() {
    let file = b"user:al@pve:1:0::::::\nrole:Jobs:Sys.Modify:\nacl:1:/:al@pve:Jobs:\nacl:1:/storage/dev:al@pve:PVEDatastoreAdmin:\n";
    let caller = user(AccessControl::parse(file).permissions("al@pve"));
    for (settings, is_allowed) in [("storage:dev", true), ("storage:prod", false), ("all:1", false)] {
        let request = api::SetBackupJobRequest { entries: entries(settings), ..Default::default() };
        let required = entry("BackupJobService/SetBackupJob").requirements(
            request.encode_to_vec().into(),
            "n1",
            &caller,
        );
        assert_eq!(required.unwrap().check(&caller, "SetBackupJob").is_ok(), is_allowed, "{settings}");
    }
}

fn filtered<M: Message + Default>(name: &str, response: &M) -> M {
    M::decode(entry(name).filter(response.encode_to_vec().into(), &pool_user()).unwrap().unwrap()).unwrap()
}

#[test]
fn lists_show_the_pool_and_the_names_of_all_nodes() {
    let guest = |vmid, pool: &str| usage::GuestResource { vmid, pool: pool.into(), ..Default::default() };
    let node = |usage| usage::NodeResource { name: "n1".into(), usage, ..Default::default() };
    let storage = |name: &str| usage::StorageResource { name: name.into(), ..Default::default() };
    let pool = |name: &str| usage::PoolResource { name: name.into(), ..Default::default() };
    let all = usage::ListResourcesResponse {
        guests: vec![guest(100, "dev"), guest(200, "prod"), guest(300, "other")],
        nodes: vec![node(Some(usage::NodeUsage::default()))],
        storages: vec![storage("dev"), storage("prod")],
        pools: vec![pool("dev"), pool("prod")],
        next_page_token: "next".into(),
    };
    let expected = usage::ListResourcesResponse {
        guests: vec![guest(100, "dev"), guest(300, "")],
        nodes: vec![node(None)],
        storages: vec![storage("dev")],
        pools: vec![pool("dev")],
        next_page_token: "next".into(),
    };
    assert_eq!(filtered("UsageService/ListResources", &all), expected);

    let content = |vmid| api::Content { volume_id: "dev:x".into(), vmid, ..Default::default() };
    let all = api::ListContentResponse { contents: [0, 100, 200].map(content).into(), ..Default::default() };
    assert_eq!(filtered("ContentService/ListContent", &all).contents, [0, 100].map(content));

    let line = |user: &str| config::LogEntry { user: user.into(), ..Default::default() };
    let all = config::ReadLogResponse { entries: vec![line("al@pve"), line("root@pam")] };
    assert_eq!(filtered("StatusService/ReadLog", &all).entries, [line("al@pve")]);
}

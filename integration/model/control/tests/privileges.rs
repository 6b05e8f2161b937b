//! Privileges: every method as every built-in role, filtered lists and watches, and the loss of a privilege.

use std::{collections::BTreeMap, fmt::Write as _, time::Duration};

use futures_util::future::join_all;
use gatewayd::proxy::remote::BEHALF_HEADER;
use http::HeaderMap;
use prost::{Message as _, encoding};
use prost_types::{DescriptorProto, FileDescriptorSet, field_descriptor_proto::Type};
use quorate_daemon::{client::DaemonChannel, status};
use quorate_formats::access::built_in_roles;
use quorate_proto::{
    cluster::v1::{
        EvacuateNodeRequest, EvacuationOptions, evacuation_service_client::EvacuationServiceClient,
    },
    config::v1::{
        GetRequest, ListGuestsRequest, ListRequest, WatchRequest, WatchResponse,
        config_service_client::ConfigServiceClient, status_service_client::StatusServiceClient,
    },
    membership::v1::{WatchConfigurationsRequest, membership_service_client::MembershipServiceClient},
};
use quorate_task::{Recorder, Spec};
use tonic::{Code, Request, Status, Streaming};

use super::{callers::call_with_message, revocation::end_of};
use crate::testing::{World, pair, reason};

const SECRET: &str = "5f0c1f0e-7d53-4d0b-9d0a-2f6f3a1b8c11";

/// The roles that may call each method, granted on `/` to an API token. A line with a colon names roles, without their prefix `PVE`;
/// `Administrator` is implied except by `nobody`. The lines below it name a service and its methods.
const EXPECTED: &str = "
everybody:
    gateway.Access LogIn ListUsers
    gateway.Cluster GetCluster
    access.Ticket CreateTicket ListRealms
    access.Realm GetRealm ListRealmSyncJobs BeginOpenIdLogin FinishOpenIdLogin
    access.User ListUsers ListGroups
    access.Permission ListRoles ListAcl GetPermissions ListPools
    task.Task ListTasks WatchTasks
    config.Config List Watch
    config.Status ReadLog ListGuests GetNextVmid
    guest.Guest List Watch
    guest.Catalog ListCatalog
    guest.ReplicationJob ListReplicationJobs
    guest.Storage ListStorages
    guest.StorageConfig GetStorageStatus GetStorageConfig
    usage.Usage ListResources WatchResources ListBridges
    migration.Migration List
    firewall.Firewall ListSecurityGroups
    ha.Ha GetStatus ListResources
Admin Auditor SysAdmin:
    system.System GetTime GetDns GetHosts ListServices ListDisks GetSmart ListPackageUpdates
    system.System ListPackageVersions ListPackageRepositories
    gateway.Cluster ListTokens ListRemovedNodes GetNode
    gateway.Diagnostics ExamineNode ExamineCluster ListFindings
    gateway.Finding ReportFindings
    cluster.Procedure ListProcedures GetProcedure WatchProcedure
    cluster.Link ListLinks
    cluster.Network GetHostNetwork
    cluster.NodeOptions GetNodeOptions
    cluster.Certificate ListCertificates
    cluster.Acme ListAcmeAccounts ListAcmePlugins
    cluster.FloatingAddress GetFloatingAddress
    cluster.Update GetRollingUpdate
    quorum.Quorum GetStatus Watch
    membership.Membership GetStatus ListMembers ListLinks ListGroups WatchConfigurations
    firewall.Firewall GetStatus GetNetwork Compile Simulate Validate GetRules
    config.Config Get GetStatus
    config.History ListVersions GetVersion ListConflicts
    guest.BackupJob ListBackupJobs
    usage.Usage GetNodeStatus GetNodeHistory ListNetworkInterfaces
    ha.Ha ListGroups ListRules
    task.Task GetTask ReadTaskLog WatchTask
Admin Auditor:
    cluster.Update PlanRollingUpdate
Admin SysAdmin:
    system.System ReadJournal
    ha.Ha SetResource RemoveResource SetGroup RemoveGroup SetRule RemoveRule Command Disarm Arm
Admin Auditor:
    ha.Maintenance GetMaintenanceStatus Rebalance
    ha.Placement ExplainGuest CheckStart PlanDrain GetCapacity
Admin Auditor VMAdmin VMUser TemplateUser:
    guest.Guest GetFeatures GetConfig GetStatus ListSnapshots ListCloudInitKeys DumpCloudInit
    guest.Container ListInterfaces
    guest.ReplicationJob GetReplicationLog
    usage.Usage GetGuestUsage GetGuestHistory
    migration.Migration Watch
Admin Auditor VMAdmin VMUser:
    guest.Guest CallAgent
Admin VMAdmin VMUser:
    guest.Guest Start Shutdown Stop Reset Reboot SuspendGuest ResumeGuest StartAll StopAll SendKey
    guest.Guest SetConfig UpdateCloudInit Console
    system.System ReadFirewallLog
    guest.Console OpenConsole CheckConsole
    access.ConsoleTicket CreateConsoleTicket VerifyConsoleTicket
    guest.Backup CancelTask
Admin VMAdmin:
    guest.Guest Create Destroy ConvertToTemplate ResizeDisk CreateSnapshot DeleteSnapshot RollbackSnapshot GetMobility
    migration.Migration Migrate Check Cancel
    guest.ReplicationJob SetReplicationJob DeleteReplicationJob RunReplicationJob VerifyReplica
Admin Auditor DatastoreAdmin DatastoreUser:
    guest.Storage ListVolumes GetVolume
    guest.Content ListContent GetContent GetImportMetadata
    guest.Backup ListArchives
    guest.Archive PlanPrune
    guest.Container ListTemplates
    usage.Usage GetStorageHistory
Admin DatastoreAdmin:
    guest.Catalog DownloadImage
    guest.Storage AllocateVolume
    guest.Archive GetArchiveConfig ListBackupFiles ReadBackupFile PruneArchives CheckBackups
    guest.Content UpdateContent
    guest.StorageConfig UpdateStorage RemoveStorage
    guest.Content UploadContent DeleteContent
Admin:
    system.System GetReport
    guest.Backup Backup Restore RestoreDisk CloneGuest MoveDisk
    guest.BackupJob RunBackupJob
    guest.Container CloneContainer RestoreContainer
    cluster.Evacuation PlanEvacuation EvacuateNode
    ha.Maintenance EnableMaintenance DisableMaintenance CancelRebalance
Admin Auditor SysAdmin UserAdmin:
    access.User ListTokens ListFactors
Admin UserAdmin:
    gateway.Access EndSessions DeleteUser
    access.User CreateUser UpdateUser DeleteUser CreateToken UpdateToken DeleteToken UnlockFactors
    access.User CreateGroup UpdateGroup DeleteGroup
    access.Realm SyncRealm
Admin Auditor MappingAdmin MappingUser:
    cluster.Notification ListNotificationEntries
Admin MappingAdmin MappingUser:
    cluster.Notification TestNotificationTarget
MappingAdmin:
    cluster.Notification DeleteNotificationEntry
Admin PoolAdmin:
    access.Permission CreatePool UpdatePool DeletePool
:
    access.Realm SetRealmSyncJob DeleteRealmSyncJob
    gateway.Access SetUser
    gateway.Cluster RevokeToken RemoveNode
    gateway.Diagnostics MuteFinding UnmuteFinding
    access.Realm CreateRealm UpdateRealm DeleteRealm
    access.Permission CreateRole UpdateRole DeleteRole UpdateAcl
    cluster.Procedure CancelProcedure
    cluster.Network EditNetwork RevertNetwork ApplyNetwork ApplyClusterNetwork ConfirmNetwork
    cluster.NodeOptions SetNodeOptions
    cluster.Notification CreateNotificationEntry UpdateNotificationEntry
    cluster.Certificate SetCustomCertificate DeleteCustomCertificate SetFloatingCertificate DeleteFloatingCertificate
    cluster.Acme GetAcmeDirectory RegisterAcmeAccount UpdateAcmeAccount DeactivateAcmeAccount
    cluster.Acme SetAcmePlugin DeleteAcmePlugin OrderAcmeCertificate RevokeAcmeCertificate
    cluster.Power SetNodePower ShutDownCluster CancelClusterShutdown
    cluster.FloatingAddress SetFloatingAddress RemoveFloatingAddress
    cluster.Update StartRollingUpdate PauseRollingUpdate ResumeRollingUpdate CancelRollingUpdate
    config.Config Put Mkdir Rename Delete Touch Transact
    firewall.Firewall EditRules
    guest.Guest Unlock
    guest.BackupJob SetBackupJob DeleteBackupJob SetSnapshotJob DeleteSnapshotJob QueueSnapshotJob
    guest.Catalog UpdateCatalog
    guest.Content DownloadContent QueryUrl
    task.Task StopTask
    system.System SetTimeZone
nobody:
    gateway.Access RequestJoinToken GetSession LogOut CreateLoginLink
    access.User SetPassword AddTotp CreateRecoveryKeys DeleteFactor
    gateway.Cluster CreateCluster JoinCluster GetPeerFingerprint AdoptRing SeparateNode OverrideVotes UpdateCertificates
    gateway.Cluster VerifyMembership CreateToken AdmitNode CheckNode ProbeLinks ConfirmNode WithdrawNode
    cluster.Link ChangeLink
    cluster.Notification SendNotification
    cluster.Node RenameNode ChangeAddress GetConf InstallConf
    cluster.Qdevice CreateQdeviceCsr SetUpQdevice RemoveQdevice
    cluster.SshKey UpdateSshKeys
    cluster.FloatingAddress CheckFloatingAddress
    cluster.Network ExtendLease
    guest.Pull PullGuests UndoPull CheckPull ReadPullConfig
    guest.Hold HoldGuests ShutDownHeldGuests ReleaseGuests
    cluster.Update GetUpdateReadiness WritePackage ReadPackage
    cluster.Restore PlanRestore ApplyRestore ActivateImport
    cluster.Recovery PlanRecovery Recover
    quorum.Quorum SetExpected Reload
    membership.Membership Group AttachService Reload Leave CheckConfiguration
    firewall.Firewall CheckGuest Start Stop
    config.Config Reload
    config.Status Publish AppendLog SetDebug Fetch GetGuestProperties VerifyToken GetGenerated
    config.History Backup GetConflict RestoreConflict DismissConflict DropConflict
    config.Replication FetchSnapshot TouchAsLearner
    guest.Guest GetCommandLine Monitor RescanVolumes
    guest.Backup ImportDisk
    guest.ReplicationJob PromoteReplica
    guest.SyncReplica PrepareReplica OpenReplica SealReplica CloseReplica InspectReplica HashReplica ResizeReplica
    guest.SyncReplica SnapshotReplica WriteReplicaState RemoveReplica ReconcileReplicaSnapshots StoreReplicaSnapshot
    guest.SyncReplica SetReplicaBaseline SurveyReplica
    guest.ScheduledReplica ListReplicaSnapshots ReceiveReplica PruneReplica DeleteReplicaVolumes
    guest.ReplicaMigration SendVolumes
    guest.Archive DumpGuest RestoreStream
    guest.Container Attach MountContainer UnmountContainer ListFileSystems TrimFileSystems CheckFileSystem
    guest.MigrationSupport GetHost BeginMigration EndMigration StartIncoming StopIncoming Commit GetOwner Resume
    guest.MigrationSupport ReleaseSource Qmp FollowVolume
    guest.Storage FreeVolume ReadVolume WriteVolume
    guest.StorageConfig AddStorage
    ha.Mover Evacuate
    ha.Placement PlanArrivals
    system.System SetDns SetHosts
    migration.MigrationPeer Inspect Receive WriteVolume Discard Resume
";

/// The roles of [`EXPECTED`], by the path of the method.
fn expected() -> BTreeMap<String, Vec<&'static str>> {
    let (mut table, mut roles) = (BTreeMap::new(), Vec::new());
    for line in EXPECTED.lines().skip(1) {
        if let Some(names) = line.strip_suffix(':') {
            let is_listed = |role: &&str| match names {
                "everybody" => true,
                "nobody" => false,
                _ => *role == "Administrator" || names.split(' ').any(|name| *role == format!("PVE{name}")),
            };
            roles = built_in_roles().map(|(role, _)| role).filter(is_listed).collect();
            continue;
        }
        let mut words = line.split_whitespace();
        let (package, service) = words.next().unwrap().split_once('.').unwrap();
        for method in words {
            let path = format!("/quorate.{package}.v1.{service}Service/{method}");
            assert!(table.insert(path, roles.clone()).is_none(), "{method} is listed twice");
        }
    }
    table
}

/// A request that names a guest, a storage, a file or an account wherever it has a field for one.
fn sample(package: &str, method: &str, request: &DescriptorProto, upid: &str) -> Vec<u8> {
    let mut message = Vec::new();
    for field in &request.field {
        let tag = u32::try_from(field.number()).unwrap();
        let text = match (package, field.name(), field.r#type()) {
            (_, "vmid" | "new_vmid", Type::Uint32) => {
                encoding::uint32::encode(tag, &100, &mut message);
                continue;
            }
            (_, "operations", _) => "\x22\x07\x0a\x05notes",
            (_, "storage", Type::String) => "local",
            (_, "volume_id", _) => "local:iso/a.iso",
            (_, "archive", Type::String) => "local:backup/vzdump-qemu-100-2026_01_01-00_00_00.vma",
            (_, "command", Type::String) => "guest-ping",
            (_, "upid", _) => upid,
            ("quorate.config.v1", "path" | "from" | "to", _) => "notes",
            ("quorate.gateway.v1", "user" | "name", Type::String) | ("quorate.access.v1", "user", _) => {
                "bob@pve"
            }
            ("quorate.access.v1", "id" | "name", _) if !method.starts_with("List") => "sample",
            ("quorate.access.v1", "path", _) => "/",
            ("quorate.access.v1", "roles", _) => "NoAccess",
            ("quorate.access.v1", "users", _) => "bob@pve",
            _ => continue,
        };
        encoding::string::encode(tag, &text.to_owned(), &mut message);
    }
    message
}

/// The path and a sample request of every method.
fn samples(upid: &str) -> Vec<(String, Vec<u8>)> {
    let files = FileDescriptorSet::decode(quorate_proto::DESCRIPTORS).unwrap().file;
    let mut samples = Vec::new();
    for file in &files {
        for service in &file.service {
            for method in &service.method {
                let name = method.input_type().rsplit('.').next().unwrap();
                let request = file.message_type.iter().find(|message| message.name() == name).unwrap();
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                samples.push((path, sample(file.package(), method.name(), request, upid)));
            }
        }
    }
    samples
}

/// Writes `user.cfg` with these lines, and a user `NAME@pve` with a token `t` for each name.
pub(super) fn set_accounts(world: &World, names: &[&str], lines: &str) {
    let (mut users, mut secrets) = (lines.to_owned(), String::new());
    for name in names {
        writeln!(users, "user:{name}@pve:1:0::::::\ntoken:{name}@pve!t:0:0::").unwrap();
        writeln!(secrets, "{name}@pve!t {SECRET}").unwrap();
    }
    world.cluster_store.put("priv/token.cfg", secrets);
    world.cluster_store.put("user.cfg", users);
}

pub(super) fn as_token<T>(name: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("authorization", format!("PVEAPIToken={name}@pve!t={SECRET}").parse().unwrap());
    request
}

/// Whether a call was authorized. Most then fail, because their daemon is missing or fake.
fn is_authorized(path: &str, outcome: &Status) -> bool {
    let reason = status::reason(outcome).map(|info| info.reason).unwrap_or_default();
    let is_login = path.ends_with("/CreateTicket");
    assert!(is_login || outcome.code() != Code::Unauthenticated, "{path}: {outcome:?}");
    // Another user's task is hidden.
    !["PERMISSION_DENIED", "TASK_NOT_FOUND"].contains(&reason.as_str())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_method_is_open_to_exactly_its_roles_at_this_node_and_through_another() {
    let (world, n1, n2) = pair().await;
    let roles: Vec<&str> = built_in_roles().map(|(role, _)| role).collect();
    let acl: String = roles.iter().map(|role| format!("acl:1:/:{role}@pve:{role}:\n")).collect();
    set_accounts(&world, &roles, &acl);
    let task = Recorder::new(&n2.root, "n2", "guestd").begin(Spec::new("qmstart", 100), "bob@pve").await;
    task.finish(Ok(())).await;
    let direct = n2.remote(None).await;
    let forwarded = n1.remote(None).await.at(&"n2".parse().unwrap());
    // As from a node of release 0.1, which has not checked the privileges.
    let vouched = n2.remote(Some(&n1.identity())).await;
    let (mut expected, mut wrong) = (expected(), String::new());

    for (path, request) in samples(&task.upid().to_string()) {
        let allowed = expected.remove(&path).unwrap_or_else(|| panic!("{path} is not in the table"));
        let attempt = async |role: &'static str| {
            let token = as_token(role, ()).metadata().clone().into_headers();
            let call = async |channel: &DaemonChannel, headers| {
                is_authorized(&path, &call_with_message(channel.clone(), &path, headers, &request).await)
            };
            let here = call(&direct, token.clone()).await;
            // The first node forwards only what it allows, so a rejection by the second needs the other way.
            let there = if here {
                call(&forwarded, token).await
            } else {
                let behalf = format!("administrator {role}@pve!t").parse().unwrap();
                call(&vouched, HeaderMap::from_iter([(BEHALF_HEADER.parse().unwrap(), behalf)])).await
            };
            (role, here, there)
        };
        for (role, here, there) in join_all(roles.iter().copied().map(attempt)).await {
            if [here, there] != [allowed.contains(&role); 2] {
                writeln!(wrong, "{path} as {role}: authorized {here}, through another node {there}").unwrap();
            }
        }
    }

    assert!(wrong.is_empty(), "{wrong}");
    assert!(expected.is_empty(), "no such methods: {:?}", expected.keys());
}

/// The path of the next change that a watch reports.
async fn next_change(watch: &mut Streaming<WatchResponse>) -> String {
    loop {
        let batch = tokio::time::timeout(Duration::from_secs(20), watch.message()).await.unwrap();
        if let Some(change) = batch.unwrap().unwrap().changes.into_iter().next() {
            return change.entry.unwrap().path;
        }
    }
}

#[tokio::test]
async fn an_evacuation_needs_the_right_to_migrate_each_guest_that_it_selects() {
    let (world, n1, _n2) = pair().await;
    for vmid in [100, 200] {
        world.cluster_store.put(&format!("nodes/n1/qemu-server/{vmid}.conf"), "cores: 1\n");
    }
    let grants = "role:Console:Sys.Console:\nacl:1:/:al@pve:Console:\nacl:1:/vms/100:al@pve:PVEVMAdmin:\n";
    set_accounts(&world, &["al"], grants);
    let mut client = EvacuationServiceClient::new(n1.remote(None).await);
    for (vmids, is_allowed) in [(vec![100], true), (vec![100, 200], false), (vec![], false)] {
        let options = EvacuationOptions { node: "n1".to_owned(), vmids: vmids.clone(), ..Default::default() };
        let request = as_token("al", EvacuateNodeRequest { options: Some(options) });
        let outcome = client.evacuate_node(request).await.err().unwrap_or_else(|| Status::ok(""));
        assert_eq!(is_authorized("EvacuateNode", &outcome), is_allowed, "{vmids:?}: {outcome:?}");
    }
}

#[tokio::test]
async fn a_pool_user_lists_and_watches_the_pools_guests_only() {
    let (world, n1, _n2) = pair().await;
    let config = |vmid: u32| format!("nodes/n2/qemu-server/{vmid}.conf");
    let set_pool = |members: &str| {
        set_accounts(&world, &["al"], &format!("pool:dev::{members}::\nacl:1:/pool/dev:al@pve:PVEVMUser:\n"));
    };
    for vmid in [100, 200] {
        world.cluster_store.put(&config(vmid), "cores: 1\n");
    }
    let direct = n1.remote(None).await;
    for channel in [direct.clone(), direct.at(&"n2".parse().unwrap())] {
        set_pool("100");
        let index = StatusServiceClient::new(channel.clone())
            .list_guests(as_token("al", ListGuestsRequest::default()))
            .await;
        assert_eq!(
            index.unwrap().into_inner().guests.iter().map(|guest| guest.vmid).collect::<Vec<_>>(),
            [100]
        );
        let mut tree = ConfigServiceClient::new(channel);
        let listed =
            tree.list(as_token("al", ListRequest { recursive: true, ..ListRequest::default() })).await;
        let files = listed.unwrap().into_inner().entries.into_iter().map(|entry| entry.path);
        assert_eq!(files.filter(|path| path.contains('.')).collect::<Vec<_>>(), [config(100)]);

        let denied = tree.get(as_token("al", GetRequest { path: config(200), linearizable: false })).await;
        let info = status::reason(&denied.unwrap_err()).unwrap();
        assert_eq!(
            [&info.reason, &info.metadata["path"], &info.metadata["privilege"]],
            ["PERMISSION_DENIED", "/vms/200", "VM.Audit"]
        );

        let mut watch = tree.watch(as_token("al", WatchRequest::default())).await.unwrap().into_inner();
        for (members, order) in [("100", [200, 100]), ("200", [100, 200])] {
            set_pool(members);
            order.iter().for_each(|vmid| world.cluster_store.put(&config(*vmid), "cores: 2\n"));
            assert_eq!(next_change(&mut watch).await, config(order[1]), "the pool has {members}");
        }
    }
}

#[tokio::test]
async fn a_lost_privilege_or_token_ends_open_streams_on_every_node() {
    let (world, n1, _n2) = pair().await;
    let acl = "acl:1:/:al@pve,bo@pve:PVEAuditor:\n";
    set_accounts(&world, &["al", "bo"], acl);
    let direct = n1.remote(None).await;
    let mut streams = Vec::new();
    for name in ["al", "bo"] {
        for channel in [direct.clone(), direct.clone().at(&"n2".parse().unwrap())] {
            let request = as_token(name, WatchConfigurationsRequest {});
            let watch = MembershipServiceClient::new(channel).watch_configurations(request).await;
            streams.push(watch.unwrap().into_inner());
        }
    }

    set_accounts(&world, &["al"], "acl:1:/vms:al@pve:PVEAuditor:\n");

    let ends = join_all(streams.into_iter().map(end_of)).await;
    assert_eq!([reason(&ends[0]), reason(&ends[1])], ["PERMISSION_DENIED"; 2]);
    assert_eq!([ends[2].code(), ends[3].code()], [Code::Unauthenticated; 2]);
}

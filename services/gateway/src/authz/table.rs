//! The requirement of every method. `docs/reference/methods.md` is generated from this table.

use std::{collections::HashMap, sync::LazyLock};

use quorate_formats::access::Privilege::{
    DatastoreAllocate, DatastoreAllocateTemplate, DatastoreAudit, MappingAudit, MappingModify, MappingUse,
    SysAccessNetwork, SysAudit, SysConsole, SysModify, SysPowerMgmt, SysSyslog, VmAllocate, VmAudit,
    VmBackup, VmConfigCloudinit, VmConfigDisk, VmConsole, VmMigrate, VmPowerMgmt, VmReplicate, VmSnapshot,
    VmSnapshotRollback,
};
use quorate_formats::paths::STORAGE_CFG;
use quorate_proto::{
    cluster::v1 as clusterd, config::v1 as config, firewall::v1 as firewall, ha::v1 as ha,
    migration::v1 as migration, system::v1 as system,
};

use super::{
    Method,
    Rule::{
        AnyAuthenticated, JoinToken, Local, LocalOrNodeCertificate as Root, Manage, ManageOrJoinToken,
        NodeCertificate, Public, Read, Session,
    },
    files, filters, guests,
    method::{
        by_request, cluster, cluster_all, guest, list, node, on_path, only, open, read_file, storage, watch,
        write_file,
    },
    requirements::{Condition, Requirements, node_path},
    volumes::{self, USE_STORAGE},
};

type Methods = HashMap<&'static str, Method>;
type Table = HashMap<&'static str, Methods>;

/// By full service name and method.
pub(super) static TABLE: LazyLock<Table> = LazyLock::new(|| {
    let mut table = Table::new();
    for add_area in [access, membership, config_store, guest_services, storages, placement, notifications] {
        add_area(&mut table);
    }
    table
});

/// The requirement of a method; `None` for an unknown method, which no caller may invoke.
#[must_use]
pub fn method(service: &str, method: &str) -> Option<&'static Method> {
    TABLE.get(service)?.get(method)
}

/// The entries of one service, while the table is built.
struct Service<'a>(&'a mut Methods);

fn service<'a>(table: &'a mut Table, name: &'static str) -> Service<'a> {
    Service(table.entry(name).or_default())
}

impl Service<'_> {
    /// Adds methods that have the same requirement. `names` is separated by spaces.
    fn add(self, names: &'static str, method: Method) -> Self {
        self.0.extend(names.split_whitespace().map(|name| (name, method.clone())));
        self
    }
}

const NONE: &str = "no privilege";
const NO_CHECKSUM: &str = "everything but the checksum of the config store";

/// The gateway's own services. Those for access control check privileges themselves, against the version of `user.cfg` that
/// they replace; the task service knows who owns a task.
fn access(table: &mut Table) {
    const ACCOUNTS: &str = "[depends on the account](../guide/users.md)";
    const REALMS: &str = "[depends on the realm](../guide/users.md#who-may-manage-a-realm)";
    const READ_TASK: &str = "its own task, or `Sys.Audit` on the node";
    const PERMISSIONS: &str = "[depends on the object](../guide/users.md)";
    service(table, "quorate.gateway.v1.AccessService")
        .add("LogIn RequestJoinToken", only(Public))
        .add("GetSession LogOut", only(Session))
        .add("CreateLoginLink", only(Local))
        .add("ListUsers", open(Read, ACCOUNTS))
        .add("EndSessions SetUser DeleteUser", open(Manage, ACCOUNTS));
    service(table, "quorate.access.v1.RealmService")
        .add("BeginOpenIdLogin FinishOpenIdLogin", only(Public))
        .add("GetRealm", open(Read, "for the settings, `Realm.Allocate` or `Sys.Audit` on the realm"))
        .add("ListRealmSyncJobs", open(Read, "`Realm.Allocate` or `Sys.Audit` on a job's realm"))
        .add(
            "SetRealmSyncJob DeleteRealmSyncJob",
            open(Manage, "`Permissions.Modify` on `/`, and those of `SyncRealm`"),
        )
        .add("CreateRealm UpdateRealm DeleteRealm SyncRealm", open(Manage, REALMS));
    service(table, "quorate.access.v1.TicketService").add("CreateTicket ListRealms", only(Public));
    service(table, "quorate.access.v1.UserService")
        .add("ListUsers ListTokens ListFactors ListGroups", open(Read, ACCOUNTS))
        .add("CreateUser UpdateUser DeleteUser SetPassword", open(Manage, ACCOUNTS))
        .add("CreateToken UpdateToken DeleteToken", open(Manage, ACCOUNTS))
        .add("AddTotp CreateRecoveryKeys DeleteFactor UnlockFactors", open(Manage, ACCOUNTS))
        .add("CreateGroup UpdateGroup DeleteGroup", open(Manage, PERMISSIONS));
    service(table, "quorate.access.v1.PermissionService")
        .add("ListRoles ListAcl GetPermissions ListPools", open(Read, PERMISSIONS))
        .add("CreateRole UpdateRole DeleteRole UpdateAcl", open(Manage, PERMISSIONS))
        .add("CreatePool UpdatePool DeletePool", open(Manage, PERMISSIONS));
    service(table, "quorate.task.v1.TaskService")
        .add("ListTasks GetTask ReadTaskLog WatchTask", open(Read, READ_TASK))
        .add("WatchTasks", watch("its own tasks, and those of nodes with `Sys.Audit`", filters::tasks))
        .add("StopTask", open(Manage, "its own task, or `Sys.Modify` on the node"));
    service(table, "grpc.health.v1.Health").add("Check Watch", open(AnyAuthenticated, NONE));
    service(table, "grpc.reflection.v1.ServerReflection")
        .add("ServerReflectionInfo", open(AnyAuthenticated, NONE));
    service(table, "grpc.reflection.v1alpha.ServerReflection")
        .add("ServerReflectionInfo", open(AnyAuthenticated, NONE));
}

/// The ACL path of the notification targets and matchers.
const NOTIFICATIONS: &str = "/mapping/notifications";

fn notifications(table: &mut Table) {
    const EDIT: &str = "`Mapping.Modify` on `/mapping/notifications`; for a target also `Sys.AccessNetwork` or `Sys.Modify` on `/`";
    service(table, "quorate.cluster.v1.NotificationService")
        .add("ListNotificationEntries", on_path(Read, NOTIFICATIONS, &[MappingAudit, MappingModify]))
        .add("TestNotificationTarget", on_path(Manage, NOTIFICATIONS, &[MappingUse, MappingModify]))
        .add("DeleteNotificationEntry", on_path(Manage, NOTIFICATIONS, &[MappingModify]))
        // Both requests start with the same fields.
        .add("CreateNotificationEntry UpdateNotificationEntry", by_request(Manage, EDIT, edit_notification))
        .add("SendNotification", only(Local));
}

fn audit() -> Method {
    cluster(Read, &[SysAudit])
}

fn audit_node() -> Method {
    node(Read, &[SysAudit])
}

/// The first field of both requests is `floating`.
fn acme_certificate() -> Method {
    let requirement = "`Sys.Modify` on the node, or on `/` for the floating address";
    by_request(Manage, requirement, |request: clusterd::RevokeAcmeCertificateRequest, required| {
        let path = if request.floating { "/".to_owned() } else { node_path(&required.node) };
        required.on(path, &[SysModify]);
    })
}

fn audit_guest() -> Method {
    guest(Read, &[VmAudit])
}

fn membership(table: &mut Table) {
    const UPDATE: &str =
        "`Sys.Modify`, `Sys.PowerMgmt`, `Sys.Console`, `VM.Audit`, `VM.Migrate` and `VM.PowerMgmt` on `/`";
    const EDIT_RULES: &str = "[write access](security.md#files) to the path";
    service(table, "quorate.gateway.v1.ClusterService")
        .add("CreateCluster JoinCluster GetPeerFingerprint AdoptRing SeparateNode", only(Local))
        .add("OverrideVotes UpdateCertificates VerifyMembership", only(Local))
        // A joined node gets the ring key and the whole config store, which is more than any user may read.
        .add("CreateToken", only(Root))
        .add("AdmitNode CheckNode ProbeLinks", only(JoinToken))
        .add("ConfirmNode WithdrawNode", only(NodeCertificate))
        .add("ListTokens ListRemovedNodes", audit())
        .add("RevokeToken", cluster(ManageOrJoinToken, &[SysModify]))
        .add("RemoveNode", cluster(Manage, &[SysModify]))
        .add("GetCluster", open(AnyAuthenticated, NONE))
        .add("GetNode", audit_node());
    service(table, "quorate.gateway.v1.DiagnosticsService")
        .add("ExamineNode", audit().with_filter(NO_CHECKSUM, filters::node_facts))
        .add("ExamineCluster", audit().with_filter(NO_CHECKSUM, filters::cluster_facts))
        .add("ListFindings", audit())
        .add("MuteFinding UnmuteFinding", cluster(Manage, &[SysModify]));
    service(table, "quorate.gateway.v1.FindingService").add("ReportFindings", audit());
    service(table, "quorate.cluster.v1.ProcedureService")
        .add("ListProcedures GetProcedure WatchProcedure", audit())
        .add("CancelProcedure", cluster(Manage, &[SysModify]));
    service(table, "quorate.cluster.v1.LinkService")
        .add("ListLinks", audit())
        .add("ChangeLink", cluster(Root, &[SysModify]).or_root_password());
    service(table, "quorate.cluster.v1.NodeService")
        .add("RenameNode ChangeAddress", only(Local))
        .add("GetConf InstallConf", only(NodeCertificate));
    service(table, "quorate.cluster.v1.QdeviceService")
        .add("CreateQdeviceCsr SetUpQdevice RemoveQdevice", only(Root));
    service(table, "quorate.cluster.v1.UpdateService")
        .add("GetRollingUpdate", audit())
        .add(
            "PlanRollingUpdate",
            by_request(Read, "`Sys.Audit` and `VM.Audit` on `/`", |(): (), required| {
                move_guests(false, required)
            }),
        )
        .add(
            "StartRollingUpdate PauseRollingUpdate ResumeRollingUpdate CancelRollingUpdate",
            by_request(Manage, UPDATE, |(): (), required| {
                required.on("/", &[SysModify]);
                required.on("/", &[SysPowerMgmt]);
                required.on("/", &[VmPowerMgmt]);
                move_guests(true, required);
            }),
        )
        .add("WritePackage", only(Root))
        .add("GetUpdateReadiness ReadPackage", only(NodeCertificate));
    service(table, "quorate.cluster.v1.FloatingAddressService")
        .add("GetFloatingAddress", audit())
        .add("SetFloatingAddress RemoveFloatingAddress", cluster(Manage, &[SysModify]))
        .add("CheckFloatingAddress", only(Root));
    service(table, "quorate.cluster.v1.NetworkService")
        .add("GetHostNetwork", audit_node())
        .add("EditNetwork RevertNetwork ConfirmNetwork", node(Manage, &[SysModify]))
        // Without the password, clusterd allows only a dry run.
        .add("ApplyNetwork", node(Manage, &[SysModify]).or_root_password())
        .add("ApplyClusterNetwork", cluster(Manage, &[SysModify]).or_root_password())
        .add("ExtendLease", only(NodeCertificate));
    service(table, "quorate.cluster.v1.PowerService")
        .add("SetNodePower", node(Manage, &[SysPowerMgmt]))
        .add("ShutDownCluster CancelClusterShutdown", cluster_all(Manage, &[SysPowerMgmt, VmPowerMgmt]));
    service(table, "quorate.guest.v1.PullService")
        .add("PullGuests UndoPull CheckPull ReadPullConfig", only(Root));
    service(table, "quorate.guest.v1.HoldService")
        .add("HoldGuests ShutDownHeldGuests ReleaseGuests", only(NodeCertificate));
    service(table, "quorate.cluster.v1.NodeOptionsService")
        .add("GetNodeOptions", audit_node())
        .add("SetNodeOptions", node(Manage, &[SysModify]));
    service(table, "quorate.cluster.v1.AcmeService")
        .add("ListAcmeAccounts ListAcmePlugins", audit())
        .add("RegisterAcmeAccount UpdateAcmeAccount", cluster(Manage, &[SysModify]))
        .add("DeactivateAcmeAccount GetAcmeDirectory", cluster(Manage, &[SysModify]))
        .add("SetAcmePlugin DeleteAcmePlugin", cluster(Manage, &[SysModify]))
        .add("OrderAcmeCertificate RevokeAcmeCertificate", acme_certificate());
    service(table, "quorate.cluster.v1.CertificateService")
        .add("ListCertificates", audit_node())
        .add("SetCustomCertificate DeleteCustomCertificate", node(Manage, &[SysModify]))
        .add("SetFloatingCertificate DeleteFloatingCertificate", cluster(Manage, &[SysModify]));
    service(table, "quorate.cluster.v1.SshKeyService").add("UpdateSshKeys", only(Local));
    service(table, "quorate.cluster.v1.RestoreService")
        .add("PlanRestore ApplyRestore ActivateImport", only(Root));
    service(table, "quorate.cluster.v1.RecoveryService").add("PlanRecovery Recover", only(Root));
    service(table, "quorate.quorum.v1.QuorumService")
        .add("GetStatus Watch", audit())
        .add("SetExpected Reload", only(Local));
    service(table, "quorate.membership.v1.MembershipService")
        .add("GetStatus ListMembers ListLinks ListGroups WatchConfigurations", audit())
        .add("Group AttachService Reload Leave", only(Local))
        .add("CheckConfiguration", only(Root));
    service(table, "quorate.firewall.v1.FirewallService")
        .add("GetStatus GetNetwork", audit_node())
        .add("Compile Simulate", audit())
        .add("Validate", read_file(|r: firewall::ValidateRequest| r.path))
        .add("GetRules", read_file(|r: firewall::GetRulesRequest| r.path))
        .add("EditRules", by_request(Manage, EDIT_RULES, edit_firewall))
        .add("ListSecurityGroups", open(Read, NONE))
        .add("CheckGuest Start Stop", only(Local));
}

fn config_store(table: &mut Table) {
    const WRITE: &str = "[write access](security.md#files) to each path";
    const VISIBLE: &str = "the [paths](security.md#files) that it may read";
    service(table, "quorate.config.v1.ConfigService")
        .add("Get", read_file(|r: config::GetRequest| r.path))
        .add("Put", by_request(Manage, WRITE, files::put))
        .add("Mkdir", write_file(WRITE, |r: config::MkdirRequest| r.path))
        .add("Delete", write_file(WRITE, |r: config::DeleteRequest| r.path))
        .add("Touch", write_file(WRITE, |r: config::TouchRequest| r.path))
        .add(
            "Rename",
            by_request(Manage, WRITE, |r: config::RenameRequest, required| {
                files::rename(&r.from, &r.to, required)
            }),
        )
        .add("Transact", by_request(Manage, WRITE, files::transact))
        .add("List", list(VISIBLE, filters::entries))
        .add("Watch", list(VISIBLE, filters::changes))
        .add("GetStatus", audit())
        .add("Reload", only(Local));
    service(table, "quorate.config.v1.StatusService")
        .add("Publish AppendLog SetDebug", only(Local))
        .add("Fetch GetGuestProperties VerifyToken GetGenerated", only(Root))
        .add("ReadLog", list("its own entries, or all with `Sys.Audit` or `Sys.Syslog` on `/`", filters::log))
        .add("ListGuests", list(GUESTS, filters::guest_index))
        .add("GetNextVmid", open(Read, NONE));
    service(table, "quorate.config.v1.HistoryService")
        .add("ListVersions", read_file(|r: config::ListVersionsRequest| r.path))
        .add("GetVersion", read_file(|r: config::GetVersionRequest| r.path))
        .add("ListConflicts", audit())
        .add("Backup GetConflict RestoreConflict DismissConflict", only(Root))
        .add("DropConflict", only(Local));
    service(table, "quorate.config.v1.ReplicationService")
        .add("FetchSnapshot", only(NodeCertificate))
        .add("TouchAsLearner", only(Local));
}

const GUESTS: &str = "guests with `VM.Audit`";

fn guest_services(table: &mut Table) {
    const CREATE: &str = "`VM.Allocate` on the new guest or its pool; [each setting's](security.md#settings)";
    const FEATURES: &str = "`VM.Audit` or `VM.Clone` on the guest, if it names one";
    const SET: &str = "[each setting's](security.md#settings)";
    const CLONE: &str = "`VM.Clone` on the source; `VM.Allocate` on the new guest or its pool; \
                         `Datastore.AllocateSpace`; `SDN.Use`";
    const RESTORE: &str = "`VM.Allocate` on the new guest or its pool, or `VM.Backup` to replace a guest with its own \
                           archive; [the archive's](security.md#volumes); `Datastore.AllocateSpace`";
    const RESTORE_DISK: &str =
        "`VM.Config.Disk` on the guest; [the archive's](security.md#volumes); `Datastore.AllocateSpace`";
    const BACKUP: &str =
        "`VM.Backup` on each guest; `Datastore.AllocateSpace`; `Datastore.Allocate` for `prune_backups`";
    const SET_JOB: &str = "`Sys.Modify` on `/`; `Datastore.Allocate` on the storage";
    const PLAN_PRUNE: &str = "any `Datastore.*` privilege on the storage";
    const DISK: &str = "`VM.Config.Disk` on the guest; `Datastore.AllocateSpace`";
    const DESTROY: &str =
        "`VM.Allocate` on the guest; `unreferenced_disks` covers storages with `Datastore.AllocateSpace`";
    const RESOURCES: &str = "all nodes, and the guests, storages, pools and node usage that it may audit";
    const POWER: &str = "`VM.PowerMgmt` on the guest";
    const POWER_ALL: &str = "`VM.PowerMgmt` on each guest";
    const UNLOCK: &str = "`VM.Config.Options` on the guest; `Sys.Modify` on `/`";
    const SEND_KEY: &str = "`VM.Console` on the guest";
    const AGENT: &str = "the command's `VM.GuestAgent.*` on the guest";
    const LOG: &str = "`VM.Console` on the guest; without one, `Sys.Syslog` on the node";
    const REPORT: &str = "`Sys.Audit` and `Sys.Syslog` on `/` and on the node; `VM.Audit` on `/vms`; `Datastore.Audit` on `/storage`";
    service(table, "quorate.guest.v1.GuestService")
        .add("List", list(GUESTS, filters::guests))
        .add("Watch", watch(GUESTS, filters::guest_event))
        .add("GetFeatures", by_request(Read, FEATURES, guests::features))
        .add("Create", by_request(Manage, CREATE, guests::create))
        .add("SetConfig", by_request(Manage, SET, guests::set_config))
        .add("ResizeDisk", by_request(Manage, DISK, guests::resize))
        .add("Start", by_request(Manage, POWER, guests::start))
        .add("Shutdown", by_request(Manage, POWER, guests::shut_down))
        .add("Stop", by_request(Manage, POWER, guests::stop))
        .add("Reset", by_request(Manage, POWER, guests::reset))
        .add("SuspendGuest", by_request(Manage, POWER, guests::suspend))
        .add("ResumeGuest", by_request(Manage, POWER, guests::resume))
        .add("Reboot", guest(Manage, &[VmPowerMgmt]))
        .add("StartAll", by_request(Manage, POWER_ALL, guests::start_all))
        .add("StopAll", by_request(Manage, POWER_ALL, guests::stop_all))
        .add("Destroy", by_request(Manage, DESTROY, guests::destroy))
        .add("Unlock", by_request(Manage, UNLOCK, guests::unlock))
        .add("SendKey", by_request(Manage, SEND_KEY, guests::send_key))
        .add("CallAgent", by_request(Manage, AGENT, guests::call_agent))
        .add("ConvertToTemplate", guest(Manage, &[VmAllocate]))
        .add("RollbackSnapshot", guest(Manage, &[VmSnapshot, VmSnapshotRollback]))
        .add("GetMobility", guest(Read, &[VmMigrate]))
        .add("GetConfig GetStatus ListSnapshots ListCloudInitKeys", audit_guest())
        .add("CreateSnapshot", by_request(Manage, "`VM.Snapshot` on the guest", guests::snapshot))
        .add("DeleteSnapshot", guest(Manage, &[VmSnapshot]))
        // guestd hides the snippets by the name of the caller, which does not show that a session is read-only.
        .add("DumpCloudInit", guest(Manage, &[VmAudit, VmConfigCloudinit]))
        .add("UpdateCloudInit", guest(Manage, &[VmConfigCloudinit]))
        .add("Console", guest(Manage, &[VmConsole]))
        .add("GetCommandLine Monitor RescanVolumes", only(Root));
    service(table, "quorate.guest.v1.ConsoleService")
        .add("OpenConsole CheckConsole", guest(Manage, &[VmConsole]));
    service(table, "quorate.access.v1.ConsoleTicketService")
        .add("CreateConsoleTicket VerifyConsoleTicket", guest(Manage, &[VmConsole]));
    service(table, "quorate.guest.v1.BackupService")
        .add("Backup", by_request(Manage, BACKUP, guests::backup))
        .add("Restore", by_request(Manage, RESTORE, guests::restore_vm))
        .add("RestoreDisk", by_request(Manage, RESTORE_DISK, guests::restore_disk))
        .add("CloneGuest", by_request(Manage, CLONE, guests::clone_vm))
        .add("ImportDisk", only(Root))
        .add("MoveDisk", by_request(Manage, DISK, guests::move_disk))
        .add("CancelTask", guest(Manage, &[VmBackup, VmConfigDisk, VmAllocate]))
        .add("ListArchives", storage(Read, USE_STORAGE).with_filter(VOLUMES, filters::archives));
    service(table, "quorate.guest.v1.ArchiveService")
        .add("DumpGuest RestoreStream", only(Root))
        .add("CheckBackups", storage(Manage, &[DatastoreAllocate]))
        .add("GetArchiveConfig", by_request(Manage, ARCHIVES, volumes::archive_config))
        .add("ListBackupFiles", by_request(Manage, ARCHIVES, volumes::list_backup_files))
        .add("ReadBackupFile", by_request(Manage, ARCHIVES, volumes::read_backup_file))
        .add(
            "PlanPrune",
            by_request(Read, PLAN_PRUNE, volumes::plan_prune).with_filter(VOLUMES, filters::marked_archives),
        )
        .add("PruneArchives", by_request(Manage, ARCHIVES, volumes::prune));
    service(table, "quorate.guest.v1.BackupJobService")
        .add("ListBackupJobs", audit())
        .add("SetBackupJob", by_request(Manage, SET_JOB, guests::set_backup_job))
        .add(
            "SetSnapshotJob QueueSnapshotJob",
            by_request(Manage, "`Sys.Modify` on `/`, and `VM.Snapshot` on every path", |(): (), required| {
                required.on("/", &[SysModify]);
                let clause = "a snapshot job can reach any guest, so it needs that privilege on every path";
                required.add(Condition::Explained(
                    Box::new(Condition::Everywhere(VmSnapshot)),
                    clause.to_owned(),
                ));
            }),
        )
        .add("DeleteBackupJob DeleteSnapshotJob", cluster(Manage, &[SysModify]))
        .add("RunBackupJob", by_request(Manage, BACKUP, guests::run_backup_job));
    service(table, "quorate.guest.v1.ReplicationJobService")
        .add("ListReplicationJobs", list(GUESTS, filters::replication_jobs))
        .add("GetReplicationLog", audit_guest())
        .add("SetReplicationJob DeleteReplicationJob", guest(Manage, &[VmReplicate]))
        .add("RunReplicationJob VerifyReplica", guest(Manage, &[VmReplicate]))
        .add("PromoteReplica", only(Root));
    // guestd calls these through its own gateway, which forwards nothing that needs a certificate. The handlers check the node.
    service(table, "quorate.guest.v1.SyncReplicaService")
        .add("PrepareReplica OpenReplica SealReplica CloseReplica InspectReplica", only(Root))
        .add("ReconcileReplicaSnapshots StoreReplicaSnapshot SetReplicaBaseline SurveyReplica", only(Root))
        .add("HashReplica ResizeReplica SnapshotReplica WriteReplicaState RemoveReplica", only(Root));
    service(table, "quorate.guest.v1.ScheduledReplicaService")
        .add("ListReplicaSnapshots ReceiveReplica PruneReplica DeleteReplicaVolumes", only(Root));
    service(table, "quorate.guest.v1.ReplicaMigrationService").add("SendVolumes", only(Local));
    service(table, "quorate.guest.v1.ContainerService")
        // Root in a privileged container is root on the host.
        .add("Attach MountContainer UnmountContainer ListFileSystems TrimFileSystems", only(Root))
        .add("CheckFileSystem", only(Root))
        .add("RestoreContainer", by_request(Manage, RESTORE, guests::restore_container))
        .add("CloneContainer", by_request(Manage, CLONE, guests::clone_container))
        .add("ListTemplates", storage(Read, USE_STORAGE))
        .add("ListInterfaces", audit_guest());
    service(table, "quorate.guest.v1.MigrationSupportService")
        .add("GetHost BeginMigration EndMigration StartIncoming StopIncoming", only(Local))
        .add("Commit GetOwner Resume ReleaseSource Qmp FollowVolume", only(Local));
    service(table, "quorate.system.v1.SystemService")
        .add("ListServices ListDisks GetSmart GetTime GetDns GetHosts", audit_node())
        .add("SetTimeZone", node(Manage, &[SysModify]))
        // A caller that redirects the name of a file server supplies hookscripts and receives guests' data.
        .add("SetDns SetHosts", only(Root))
        .add("ReadFirewallLog", by_request(Read, LOG, read_firewall_log))
        .add("ReadJournal", node(Read, &[SysSyslog]))
        .add(
            "ListPackageUpdates ListPackageVersions ListPackageRepositories",
            node(Read, &[SysAudit, SysModify]),
        )
        .add(
            "GetReport",
            by_request(Read, REPORT, |(): (), required| {
                for path in ["/".to_owned(), node_path(&required.node)] {
                    required.on(path.clone(), &[SysAudit]);
                    required.on(path, &[SysSyslog]);
                }
                required.on("/vms", &[VmAudit]);
                required.on("/storage", &[DatastoreAudit]);
            }),
        );
    service(table, "quorate.usage.v1.UsageService")
        .add("ListResources", list(RESOURCES, filters::resources))
        .add("WatchResources", list(RESOURCES, filters::resource_changes))
        .add("ListBridges", list("bridges with `SDN.Use` or `SDN.Audit`, also on a VLAN", filters::bridges))
        .add("GetGuestUsage GetGuestHistory", audit_guest())
        .add("GetNodeStatus GetNodeHistory ListNetworkInterfaces", audit_node())
        .add("GetStorageHistory", storage(Read, USE_STORAGE));
}

const ARCHIVES: &str =
    "`Datastore.Allocate` on the storage, or `Datastore.AllocateSpace` with `VM.Backup` on the guest";
const VOLUMES: &str = "the [volumes](security.md#volumes) that it may see";

fn storages(table: &mut Table) {
    const STORAGES: &str = "storages with any `Datastore.*` privilege";
    const VOLUME: &str = "[the volume's](security.md#volumes)";
    const ALLOCATE: &str =
        "`Datastore.AllocateSpace` on the storage; `VM.Config.Disk` on the guest, or `Datastore.Allocate`";
    const UPLOAD: &str =
        "`Datastore.AllocateTemplate` on the storage; for a snippet also `Datastore.Allocate`";
    const DOWNLOAD: &str = "`Datastore.AllocateTemplate` on the storage; `Sys.AccessNetwork` on the node";
    let define = |rule| {
        by_request(rule, "`Datastore.Allocate` on `/storage`", |(), required| {
            files::write(STORAGE_CFG, required)
        })
    };
    service(table, "quorate.guest.v1.StorageService")
        .add("ListStorages", list(STORAGES, filters::storages))
        .add("ListVolumes", storage(Read, USE_STORAGE).with_filter(VOLUMES, filters::volumes))
        .add("GetVolume", by_request(Read, VOLUME, volumes::get_volume))
        .add("AllocateVolume", by_request(Manage, ALLOCATE, volumes::allocate))
        .add("FreeVolume ReadVolume WriteVolume", only(Local));
    service(table, "quorate.guest.v1.StorageConfigService")
        .add("GetStorageStatus", list(STORAGES, filters::storage_status))
        .add("GetStorageConfig", list(STORAGES, filters::storage_config))
        // A definition names host paths, devices and mount options.
        .add("AddStorage", define(Root).or_root_password())
        .add("UpdateStorage", define(Manage).or_root_password())
        .add("RemoveStorage", define(Manage));
    service(table, "quorate.guest.v1.CatalogService")
        .add("ListCatalog", open(Read, NONE))
        .add("UpdateCatalog", node(Manage, &[SysAccessNetwork]))
        .add("DownloadImage", storage(Manage, &[DatastoreAllocateTemplate]));
    service(table, "quorate.guest.v1.ContentService")
        .add("ListContent", storage(Read, USE_STORAGE).with_filter(VOLUMES, filters::contents))
        .add("GetContent", by_request(Read, VOLUME, volumes::get_content))
        .add("GetImportMetadata", by_request(Read, VOLUME, volumes::import_metadata))
        .add("UploadContent", by_request(Manage, UPLOAD, volumes::upload).or_root_password())
        // The node reaches networks that the caller may not.
        .add("DownloadContent", by_request(Manage, DOWNLOAD, volumes::download).or_root_password())
        .add("UpdateContent", by_request(Manage, VOLUME, volumes::update_content))
        .add("QueryUrl", node(Manage, &[SysAccessNetwork]))
        .add("DeleteContent", by_request(Manage, VOLUME, volumes::delete).or_root_password());
}

/// Requires the privileges for maintenance and rebalancing; `changes` is false for a dry run.
fn move_guests(changes: bool, required: &mut Requirements) {
    required.on("/", &[VmAudit]);
    if changes {
        required.on("/", &[SysConsole]);
        required.on("/", &[VmMigrate]);
    } else {
        required.on("/", &[SysAudit]);
    }
}

fn placement(table: &mut Table) {
    const MOVE: &str = "`Sys.Console`, `VM.Audit` and `VM.Migrate` on `/`";
    const MOVE_OR_PLAN: &str = "`Sys.Console`, `VM.Audit` and `VM.Migrate` on `/`; `VM.Migrate` on each guest of the node or in `moves`, and `VM.PowerMgmt` to shut them down; only to plan, `Sys.Audit` and `VM.Audit` on `/`";
    const EXPLAIN: &str = "`Sys.Audit` on `/`; `VM.Audit` on the guest";
    const MIGRATE: &str = "`VM.Migrate` on the guest; `Datastore.AllocateSpace` on `target_storage`";
    const EVACUATE: &str = "`Sys.Console` on `/`; `VM.Migrate` on each guest in `vmids`, or else on `/vms` and \
                            on each guest of the node";
    const RESOURCES: &str = "guests with `VM.Audit`, or everything with `Sys.Audit` on `/`";
    service(table, "quorate.migration.v1.MigrationService")
        .add("Migrate", by_request(Manage, MIGRATE, guests::migrate))
        // A check has the target probe its storages, and may allocate a missing cloud-init volume.
        .add(
            "Check",
            by_request(Manage, MIGRATE, |r: migration::CheckRequest, required| {
                guests::migrate(r.migrate.unwrap_or_default(), required);
            }),
        )
        .add("Cancel", guest(Manage, &[VmMigrate]))
        .add("Watch", guest(Read, &[VmAudit, VmMigrate]))
        .add("List", list(GUESTS, filters::migrations));
    service(table, "quorate.migration.v1.MigrationPeerService")
        .add("Inspect Receive WriteVolume Discard Resume", only(NodeCertificate));
    service(table, "quorate.cluster.v1.EvacuationService")
        // A plan runs the migration checks.
        .add(
            "PlanEvacuation",
            by_request(Manage, EVACUATE, |r: clusterd::PlanEvacuationRequest, required| {
                guests::evacuate(r.options, required)
            }),
        )
        .add(
            "EvacuateNode",
            by_request(Manage, EVACUATE, |r: clusterd::EvacuateNodeRequest, required| {
                guests::evacuate(r.options, required)
            }),
        );
    service(table, "quorate.ha.v1.PlacementService")
        .add("ExplainGuest CheckStart", by_request(Read, EXPLAIN, explain_guest))
        .add("PlanDrain GetCapacity", cluster_all(Read, &[SysAudit, VmAudit]))
        .add("PlanArrivals", only(Local));
    service(table, "quorate.ha.v1.MoverService").add("Evacuate", only(Local));
    service(table, "quorate.ha.v1.MaintenanceService")
        .add("GetMaintenanceStatus", cluster_all(Read, &[SysAudit, VmAudit]))
        .add(
            "DisableMaintenance CancelRebalance",
            by_request(Manage, MOVE, |(): (), required| move_guests(true, required)),
        )
        .add("EnableMaintenance", by_request(Manage, MOVE_OR_PLAN, enable_maintenance))
        .add("Rebalance", by_request(Manage, MOVE_OR_PLAN, rebalance));
    service(table, "quorate.ha.v1.HaService")
        .add("GetStatus", list(RESOURCES, filters::ha_status))
        .add("ListResources", list(RESOURCES, filters::ha_resources))
        .add("ListGroups ListRules", audit())
        .add(
            "SetResource",
            by_request(
                Manage,
                "`Sys.Console` on `/`; to create or move a replica, `VM.Replicate` on the guest",
                super::replicas::set_resource,
            ),
        )
        .add(
            "RemoveResource SetGroup RemoveGroup SetRule RemoveRule Disarm Arm",
            cluster(Manage, &[SysConsole]),
        )
        .add(
            "Command",
            cluster(Manage, &[SysConsole])
                .with_filter("the unplaced guests with `VM.Audit`", filters::ha_command),
        );
}

fn edit_notification(request: clusterd::CreateNotificationEntryRequest, required: &mut Requirements) {
    required.on(NOTIFICATIONS, &[MappingModify]);
    if request.kind != "matcher" {
        required.on("/", &[SysAccessNetwork, SysModify]);
    }
}

fn edit_firewall(request: firewall::EditRulesRequest, required: &mut Requirements) {
    use firewall::edit::Operation::CreateSection;
    files::write(&request.path, required);
    if request.edits.iter().any(|it| !it.fields.is_empty() || it.operation() == CreateSection) {
        required.mark_store_growth();
    }
}

fn read_firewall_log(request: system::ReadFirewallLogRequest, required: &mut Requirements) {
    match request.vmid {
        0 => required.on(node_path(&required.node), &[SysSyslog]),
        vmid => required.guest(vmid, &[VmConsole]),
    }
}

fn enable_maintenance(request: ha::EnableMaintenanceRequest, required: &mut Requirements) {
    move_guests(!request.dry_run, required);
    if !request.dry_run {
        if request.unplaced() == ha::UnplacedPolicy::Shutdown {
            required.node_guests(request.node.clone(), &[], &[VmPowerMgmt]);
        }
        required.node_guests(request.node, &[], &[VmMigrate]);
    }
}

fn rebalance(request: ha::RebalanceRequest, required: &mut Requirements) {
    move_guests(request.apply, required);
    // had rejects more than 100.
    request.moves.iter().take(100).for_each(|given| required.guest(given.vmid, &[VmMigrate]));
}

fn explain_guest(request: ha::CheckStartRequest, required: &mut Requirements) {
    // Both requests begin with the VMID.
    required.on("/", &[SysAudit]);
    required.guest(request.vmid, &[VmAudit]);
}

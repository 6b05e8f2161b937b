//! The requirement of every method. `docs/reference/methods.md` is generated from this table.

use std::{collections::HashMap, sync::LazyLock};

use quorate_formats::access::Privilege::{
    DatastoreAllocateTemplate, DatastoreAudit, MappingAudit, MappingModify, MappingUse, SysAccessNetwork,
    SysAudit, SysConsole, SysModify, SysPowerMgmt, SysSyslog, VmAllocate, VmAudit, VmBackup,
    VmConfigCloudinit, VmConfigDisk, VmConfigOptions, VmConsole, VmMigrate, VmPowerMgmt, VmReplicate,
    VmSnapshot, VmSnapshotRollback,
};
use quorate_formats::paths::STORAGE_CFG;
use quorate_proto::{
    cluster::v1 as clusterd, config::v1 as config, firewall::v1 as firewall, guest::v1 as api,
    migration::v1 as migration,
};

use super::{
    Method,
    Rule::{
        AnyAuthenticated, JoinToken, Local, LocalOrNodeCertificate as Root, Manage, ManageOrJoinToken,
        NodeCertificate, Public, Read, Session,
    },
    files, filters,
    guests::{self, power},
    method::{by, cluster, guest, list, node, only, open, storage},
    volumes::{self, USE_STORAGE},
};

type Methods = Vec<(&'static str, Method)>;
type Services = Vec<(&'static str, Methods)>;

/// By full service name and method.
pub(super) static TABLE: LazyLock<HashMap<&str, HashMap<&str, Method>>> = LazyLock::new(|| {
    let services =
        [access(), membership(), config_store(), guest_services(), storages(), placement(), notifications()];
    services.into_iter().flatten().map(|(name, methods)| (name, methods.into_iter().collect())).collect()
});

/// The requirement of a method; `None` for an unknown method, which no caller may invoke.
#[must_use]
pub fn method(service: &str, method: &str) -> Option<&'static Method> {
    TABLE.get(service)?.get(method)
}

/// Methods that have the same requirement. `names` is separated by blanks.
fn each(names: &'static str, method: impl Fn() -> Method) -> Methods {
    names.split_whitespace().map(|name| (name, method())).collect()
}

fn service<const N: usize>(name: &'static str, methods: [Methods; N]) -> (&'static str, Methods) {
    (name, methods.into_iter().flatten().collect())
}

const NONE: &str = "no privilege";
const READ: &str = "[read access](security.md#files) to the path";

/// The gateway's own services. Those for access control check privileges themselves, against the version of `user.cfg` that
/// they replace; the task service knows who owns a task.
fn access() -> Services {
    const ACCOUNTS: &str = "[depends on the account](../guide/users.md)";
    const PERMISSIONS: &str = "[depends on the object](../guide/users.md)";
    vec![
        service(
            "quorate.gateway.v1.AccessService",
            [
                each("LogIn RequestJoinToken", || only(Public)),
                each("GetSession LogOut", || only(Session)),
                each("CreateLoginLink", || only(Local)),
                each("ListUsers", || open(Read, ACCOUNTS)),
                each("EndSessions SetUser DeleteUser", || open(Manage, ACCOUNTS)),
            ],
        ),
        service(
            "quorate.access.v1.RealmService",
            [
                each("BeginOpenIdLogin FinishOpenIdLogin", || only(Public)),
                each("GetRealm", || {
                    open(Read, "for the settings, `Realm.Allocate` or `Sys.Audit` on the realm")
                }),
                each("CreateRealm UpdateRealm DeleteRealm SyncRealm", || {
                    open(Manage, "[depends on the realm](realms.md#who-may-manage-a-realm)")
                }),
            ],
        ),
        service("quorate.access.v1.TicketService", [each("CreateTicket ListRealms", || only(Public))]),
        service(
            "quorate.access.v1.UserService",
            [
                each("ListUsers ListTokens ListFactors ListGroups", || open(Read, ACCOUNTS)),
                each("CreateUser UpdateUser DeleteUser SetPassword", || open(Manage, ACCOUNTS)),
                each("CreateToken UpdateToken DeleteToken", || open(Manage, ACCOUNTS)),
                each("AddTotp CreateRecoveryKeys DeleteFactor UnlockFactors", || open(Manage, ACCOUNTS)),
                each("CreateGroup UpdateGroup DeleteGroup", || open(Manage, PERMISSIONS)),
            ],
        ),
        service(
            "quorate.access.v1.PermissionService",
            [
                each("ListRoles ListAcl GetPermissions ListPools", || open(Read, PERMISSIONS)),
                each("CreateRole UpdateRole DeleteRole UpdateAcl", || open(Manage, PERMISSIONS)),
                each("CreatePool UpdatePool DeletePool", || open(Manage, PERMISSIONS)),
            ],
        ),
        service(
            "quorate.task.v1.TaskService",
            [
                each("ListTasks GetTask ReadTaskLog WatchTask", || {
                    open(Read, "its own task, or `Sys.Audit` on the node")
                }),
                each("WatchTasks", || {
                    list("its own tasks, and those of nodes with `Sys.Audit`", filters::tasks)
                }),
                each("StopTask", || open(Manage, "its own task, or `Sys.Modify` on the node")),
            ],
        ),
        service("grpc.health.v1.Health", [each("Check Watch", || open(AnyAuthenticated, NONE))]),
        service(
            "grpc.reflection.v1.ServerReflection",
            [each("ServerReflectionInfo", || open(AnyAuthenticated, NONE))],
        ),
        service(
            "grpc.reflection.v1alpha.ServerReflection",
            [each("ServerReflectionInfo", || open(AnyAuthenticated, NONE))],
        ),
    ]
}

fn notifications() -> Services {
    const PATH: &str = "/mapping/notifications";
    const LIST: &str = "`Mapping.Audit` or `Mapping.Modify` on `/mapping/notifications`";
    const TEST: &str = "`Mapping.Use` or `Mapping.Modify` on `/mapping/notifications`";
    const DELETE: &str = "`Mapping.Modify` on `/mapping/notifications`";
    const EDIT: &str = "`Mapping.Modify` on `/mapping/notifications`; for a target also `Sys.AccessNetwork` or `Sys.Modify` on `/`";
    vec![service(
        "quorate.cluster.v1.NotificationService",
        [
            each("ListNotificationEntries", || {
                by(Read, LIST, |(): (), needs| needs.on(PATH, &[MappingAudit, MappingModify]))
            }),
            each("TestNotificationTarget", || {
                by(Manage, TEST, |(): (), needs| needs.on(PATH, &[MappingUse, MappingModify]))
            }),
            each("DeleteNotificationEntry", || {
                by(Manage, DELETE, |(): (), needs| needs.on(PATH, &[MappingModify]))
            }),
            each("CreateNotificationEntry UpdateNotificationEntry", || {
                // Both requests start with the same fields.
                by(Manage, EDIT, |request: clusterd::CreateNotificationEntryRequest, needs| {
                    needs.on(PATH, &[MappingModify]);
                    if request.kind != "matcher" {
                        needs.on("/", &[SysAccessNetwork, SysModify]);
                    }
                })
            }),
            each("SendNotification", || only(Local)),
        ],
    )]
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
    by(Manage, requirement, |request: clusterd::RevokeAcmeCertificateRequest, needs| {
        let path = if request.floating { "/".to_owned() } else { super::needs::node_path(&needs.node) };
        needs.on(path, &[SysModify]);
    })
}

fn audit_guest() -> Method {
    guest(Read, &[VmAudit])
}

fn membership() -> Services {
    vec![
        service(
            "quorate.gateway.v1.ClusterService",
            [
                each("CreateCluster JoinCluster GetPeerFingerprint AdoptRing SeparateNode", || only(Local)),
                each("OverrideVotes UpdateCertificates VerifyMembership", || only(Local)),
                // A joined node gets the ring key and the whole config store, which is more than any user may read.
                each("CreateToken", || only(Root)),
                each("AdmitNode CheckNode ProbeLinks", || only(JoinToken)),
                each("ConfirmNode WithdrawNode", || only(NodeCertificate)),
                each("ListTokens ListRemovedNodes", audit),
                each("RevokeToken", || cluster(ManageOrJoinToken, &[SysModify])),
                each("RemoveNode", || cluster(Manage, &[SysModify])),
                each("GetCluster", || open(AnyAuthenticated, NONE)),
                each("GetNode", audit_node),
            ],
        ),
        service(
            "quorate.gateway.v1.DiagnosticsService",
            [
                each("ExamineNode ExamineCluster ListFindings", audit),
                each("MuteFinding UnmuteFinding", || cluster(Manage, &[SysModify])),
            ],
        ),
        service("quorate.gateway.v1.FindingService", [each("ReportFindings", audit)]),
        service(
            "quorate.cluster.v1.ProcedureService",
            [
                each("ListProcedures GetProcedure WatchProcedure", audit),
                each("CancelProcedure", || cluster(Manage, &[SysModify])),
            ],
        ),
        service(
            "quorate.cluster.v1.LinkService",
            [each("ListLinks", audit), each("ChangeLink", || cluster(Root, &[SysModify]).or_root_password())],
        ),
        service(
            "quorate.cluster.v1.NodeService",
            [
                each("RenameNode ChangeAddress", || only(Local)),
                each("GetConf InstallConf", || only(NodeCertificate)),
            ],
        ),
        service(
            "quorate.cluster.v1.QdeviceService",
            [each("CreateQdeviceCsr SetUpQdevice RemoveQdevice", || only(Root))],
        ),
        service(
            "quorate.cluster.v1.UpdateService",
            [
                each("GetRollingUpdate", audit),
                each("PlanRollingUpdate", || {
                    by(Read, "`Sys.Audit` and `VM.Audit` on `/`", |(): (), needs| move_guests(false, needs))
                }),
                each("StartRollingUpdate PauseRollingUpdate ResumeRollingUpdate CancelRollingUpdate", || {
                    const UPDATE: &str = "`Sys.Modify`, `Sys.PowerMgmt`, `Sys.Console`, `VM.Audit`, `VM.Migrate` and `VM.PowerMgmt` on `/`";
                    by(Manage, UPDATE, |(): (), needs| {
                        needs.on("/", &[SysModify]);
                        needs.on("/", &[SysPowerMgmt]);
                        needs.on("/", &[VmPowerMgmt]);
                        move_guests(true, needs);
                    })
                }),
                each("GetUpdateReadiness", || only(NodeCertificate)),
            ],
        ),
        service(
            "quorate.cluster.v1.FloatingAddressService",
            [
                each("GetFloatingAddress", audit),
                each("SetFloatingAddress RemoveFloatingAddress", || cluster(Manage, &[SysModify])),
                each("CheckFloatingAddress", || only(Root)),
            ],
        ),
        service(
            "quorate.cluster.v1.NetworkService",
            [
                each("GetHostNetwork", audit_node),
                each("EditNetwork RevertNetwork ApplyNetwork ConfirmNetwork", || node(Manage, &[SysModify])),
                each("ApplyClusterNetwork", || cluster(Manage, &[SysModify])),
                each("ExtendLease", || only(NodeCertificate)),
            ],
        ),
        service(
            "quorate.cluster.v1.PowerService",
            [
                each("SetNodePower", || node(Manage, &[SysPowerMgmt])),
                each("ShutDownCluster CancelClusterShutdown", || {
                    by(Manage, "`Sys.PowerMgmt` and `VM.PowerMgmt` on `/`", |(): (), needs| {
                        needs.on("/", &[SysPowerMgmt]);
                        needs.on("/", &[VmPowerMgmt]);
                    })
                }),
            ],
        ),
        service(
            "quorate.guest.v1.HoldService",
            [each("HoldGuests ShutDownHeldGuests ReleaseGuests", || only(NodeCertificate))],
        ),
        service(
            "quorate.cluster.v1.NodeOptionsService",
            [each("GetNodeOptions", audit_node), each("SetNodeOptions", || node(Manage, &[SysModify]))],
        ),
        service(
            "quorate.cluster.v1.AcmeService",
            [
                each("ListAcmeAccounts ListAcmePlugins", audit),
                each("RegisterAcmeAccount UpdateAcmeAccount", || cluster(Manage, &[SysModify])),
                each("DeactivateAcmeAccount GetAcmeDirectory", || cluster(Manage, &[SysModify])),
                each("SetAcmePlugin DeleteAcmePlugin", || cluster(Manage, &[SysModify])),
                each("OrderAcmeCertificate RevokeAcmeCertificate", acme_certificate),
            ],
        ),
        service(
            "quorate.cluster.v1.CertificateService",
            [
                each("ListCertificates", audit_node),
                each("SetCustomCertificate DeleteCustomCertificate", || node(Manage, &[SysModify])),
                each("SetFloatingCertificate DeleteFloatingCertificate", || cluster(Manage, &[SysModify])),
            ],
        ),
        service("quorate.cluster.v1.SshKeyService", [each("UpdateSshKeys", || only(Local))]),
        service(
            "quorate.cluster.v1.RestoreService",
            [each("PlanRestore ApplyRestore ActivateImport", || only(Root))],
        ),
        service(
            "quorate.quorum.v1.QuorumService",
            [each("GetStatus Watch", audit), each("SetExpected Reload", || only(Local))],
        ),
        service(
            "quorate.membership.v1.MembershipService",
            [
                each("GetStatus ListMembers ListLinks ListGroups WatchConfigurations", audit),
                each("Group AttachService Reload Leave", || only(Local)),
                each("CheckConfiguration", || only(Root)),
            ],
        ),
        service(
            "quorate.firewall.v1.FirewallService",
            [
                each("GetStatus GetNetwork", audit_node),
                each("Compile Simulate", audit),
                each("Validate", || {
                    by(Read, READ, |r: firewall::ValidateRequest, needs| files::read(&r.path, needs))
                }),
                each("GetRules", || {
                    by(Read, READ, |r: firewall::GetRulesRequest, needs| files::read(&r.path, needs))
                }),
                each("EditRules", || {
                    const EDIT: &str = "[write access](security.md#files) to the path";
                    by(Manage, EDIT, |r: firewall::EditRulesRequest, needs| {
                        use firewall::edit::Operation::CreateSection;
                        files::write(&r.path, needs);
                        if r.edits.iter().any(|it| !it.fields.is_empty() || it.operation() == CreateSection) {
                            needs.room();
                        }
                    })
                }),
                each("ListSecurityGroups", || open(Read, NONE)),
                each("CheckGuest Start Stop", || only(Local)),
            ],
        ),
    ]
}

fn config_store() -> Services {
    const WRITE: &str = "[write access](security.md#files) to each path";
    const VISIBLE: &str = "the [paths](security.md#files) that it may read";
    vec![
        service(
            "quorate.config.v1.ConfigService",
            [vec![
                ("Get", by(Read, READ, |r: config::GetRequest, needs| files::read(&r.path, needs))),
                (
                    "Put",
                    by(Manage, WRITE, |r: config::PutRequest, needs| files::put(&r.path, &r.content, needs)),
                ),
                ("Mkdir", by(Manage, WRITE, |r: config::MkdirRequest, needs| files::write(&r.path, needs))),
                ("Delete", by(Manage, WRITE, |r: config::DeleteRequest, needs| files::write(&r.path, needs))),
                ("Touch", by(Manage, WRITE, |r: config::TouchRequest, needs| files::write(&r.path, needs))),
                (
                    "Rename",
                    by(Manage, WRITE, |r: config::RenameRequest, needs| files::rename(&r.from, &r.to, needs)),
                ),
                ("Transact", by(Manage, WRITE, files::transact)),
                ("List", list(VISIBLE, filters::entries)),
                ("Watch", list(VISIBLE, filters::changes)),
                ("GetStatus", audit()),
                ("Reload", only(Local)),
            ]],
        ),
        service(
            "quorate.config.v1.StatusService",
            [
                each("Publish AppendLog SetDebug", || only(Local)),
                each("Fetch GetGuestProperties VerifyToken GetGenerated", || only(Root)),
                each("ReadLog", || {
                    list("its own entries, or all with `Sys.Audit` or `Sys.Syslog` on `/`", filters::log)
                }),
                each("ListGuests", || list(GUESTS, filters::guest_index)),
                each("GetNextVmid", || open(Read, NONE)),
            ],
        ),
        service(
            "quorate.config.v1.HistoryService",
            [
                each("ListVersions", || {
                    by(Read, READ, |r: config::ListVersionsRequest, needs| files::read(&r.path, needs))
                }),
                each("GetVersion", || {
                    by(Read, READ, |r: config::GetVersionRequest, needs| files::read(&r.path, needs))
                }),
                each("ListConflicts", audit),
                each("Backup GetConflict RestoreConflict DismissConflict", || only(Root)),
                each("DropConflict", || only(Local)),
            ],
        ),
        service("quorate.config.v1.ReplicationService", [each("FetchSnapshot", || only(NodeCertificate))]),
    ]
}

const GUESTS: &str = "guests with `VM.Audit`";

fn guest_services() -> Services {
    const CREATE: &str = "`VM.Allocate` on the new guest or its pool; [each setting's](security.md#settings)";
    const FEATURES: &str = "`VM.Audit` or `VM.Clone` on the guest, if it names one";
    const SET: &str = "[each setting's](security.md#settings)";
    const CLONE: &str = "`VM.Clone` on the source; `VM.Allocate` on the new guest or its pool; \
                         `Datastore.AllocateSpace`; `SDN.Use`";
    const RESTORE: &str = "`VM.Allocate` on the new guest or its pool, or `VM.Backup` to replace a guest with its own \
                           archive; [the archive's](security.md#volumes); `Datastore.AllocateSpace`";
    const BACKUP: &str =
        "`VM.Backup` on each guest; `Datastore.AllocateSpace`; `Datastore.Allocate` for `prune_backups`";
    const DISK: &str = "`VM.Config.Disk` on the guest; `Datastore.AllocateSpace`";
    const DESTROY: &str =
        "`VM.Allocate` on the guest; `unreferenced_disks` covers storages with `Datastore.AllocateSpace`";
    const RESOURCES: &str = "all nodes, and the guests, storages, pools and node usage that it may audit";
    const POWER: &str = "`VM.PowerMgmt` on the guest";
    const POWER_ALL: &str = "`VM.PowerMgmt` on each guest";
    const AGENT: &str = "the command's `VM.GuestAgent.*` on the guest";
    vec![
        service(
            "quorate.guest.v1.GuestService",
            [
                vec![
                    ("List", list(GUESTS, filters::guests)),
                    ("Watch", list(GUESTS, filters::guest_event)),
                    ("GetFeatures", by(Read, FEATURES, guests::features)),
                    ("Create", by(Manage, CREATE, guests::create)),
                    ("SetConfig", by(Manage, SET, guests::set_config)),
                    ("ResizeDisk", by(Manage, DISK, guests::resize)),
                    (
                        "Start",
                        by(Manage, POWER, |r: api::StartRequest, needs| {
                            power(r.vmid, r.skip_lock || r.for_ha || !r.node_is_off.is_empty(), needs);
                            guests::if_changing_ha(r.queue_for_ha, needs);
                        }),
                    ),
                    (
                        "Shutdown",
                        by(Manage, POWER, |r: api::ShutdownRequest, needs| {
                            power(r.vmid, r.skip_lock || r.for_ha, needs);
                            guests::if_changing_ha(r.queue_for_ha, needs);
                        }),
                    ),
                    (
                        "Stop",
                        by(Manage, POWER, |r: api::StopRequest, needs| {
                            power(r.vmid, r.skip_lock || r.for_ha, needs);
                            guests::if_changing_ha(r.queue_for_ha, needs);
                        }),
                    ),
                    (
                        "Reset",
                        by(Manage, POWER, |r: api::ResetRequest, needs| power(r.vmid, r.skip_lock, needs)),
                    ),
                    (
                        "SuspendGuest",
                        by(Manage, POWER, |r: api::SuspendGuestRequest, needs| {
                            power(r.vmid, r.skip_lock, needs)
                        }),
                    ),
                    (
                        "ResumeGuest",
                        by(Manage, POWER, |r: api::ResumeGuestRequest, needs| {
                            power(r.vmid, r.skip_lock, needs)
                        }),
                    ),
                    ("Reboot", guest(Manage, &[VmPowerMgmt])),
                    (
                        "StartAll",
                        by(Manage, POWER_ALL, |r: api::StartAllRequest, needs| {
                            guests::power_all(&r.vmids, needs)
                        }),
                    ),
                    (
                        "StopAll",
                        by(Manage, POWER_ALL, |r: api::StopAllRequest, needs| {
                            guests::power_all(&r.vmids, needs)
                        }),
                    ),
                    ("Destroy", by(Manage, DESTROY, guests::destroy)),
                    (
                        "Unlock",
                        by(
                            Manage,
                            "`VM.Config.Options` on the guest; `Sys.Modify` on `/`",
                            |r: api::UnlockRequest, needs| {
                                needs.guest(r.vmid, &[VmConfigOptions]);
                                needs.if_overriding(true);
                            },
                        ),
                    ),
                    (
                        "SendKey",
                        by(Manage, "`VM.Console` on the guest", |r: api::SendKeyRequest, needs| {
                            needs.guest(r.vmid, &[VmConsole]);
                            needs.if_overriding(r.skip_lock);
                        }),
                    ),
                    ("CallAgent", by(Manage, AGENT, guests::call_agent)),
                    ("ConvertToTemplate", guest(Manage, &[VmAllocate])),
                    ("RollbackSnapshot", guest(Manage, &[VmSnapshot, VmSnapshotRollback])),
                    ("GetMobility", guest(Read, &[VmMigrate])),
                ],
                each("GetConfig GetStatus ListSnapshots ListCloudInitKeys", audit_guest),
                each("CreateSnapshot", || by(Manage, "`VM.Snapshot` on the guest", guests::snapshot)),
                each("DeleteSnapshot", || guest(Manage, &[VmSnapshot])),
                // guestd hides the password by the name of the caller, which does not show that a session is read-only.
                each("DumpCloudInit", || guest(Manage, &[VmAudit, VmConfigCloudinit])),
                each("UpdateCloudInit", || guest(Manage, &[VmConfigCloudinit])),
                each("Console", || guest(Manage, &[VmConsole])),
                each("GetCommandLine Monitor RescanVolumes", || only(Root)),
            ],
        ),
        service(
            "quorate.guest.v1.ConsoleService",
            [each("OpenConsole CheckConsole", || guest(Manage, &[VmConsole]))],
        ),
        service(
            "quorate.access.v1.ConsoleTicketService",
            [each("CreateConsoleTicket VerifyConsoleTicket", || guest(Manage, &[VmConsole]))],
        ),
        service(
            "quorate.guest.v1.BackupService",
            [vec![
                ("Backup", by(Manage, BACKUP, guests::backup)),
                ("Restore", by(Manage, RESTORE, guests::restore_vm)),
                ("CloneGuest", by(Manage, CLONE, guests::clone_vm)),
                ("ImportDisk", only(Root)),
                ("MoveDisk", by(Manage, DISK, guests::move_disk)),
                ("CancelTask", guest(Manage, &[VmBackup, VmConfigDisk, VmAllocate])),
                ("ListArchives", storage(Read, USE_STORAGE).showing(VOLUMES, filters::archives)),
            ]],
        ),
        service(
            "quorate.guest.v1.ArchiveService",
            [
                each("DumpGuest RestoreStream", || only(Root)),
                each("GetArchiveConfig", || by(Manage, ARCHIVES, volumes::archive_config)),
                each("PlanPrune", || {
                    by(Read, "any `Datastore.*` privilege on the storage", volumes::plan_prune)
                        .showing(VOLUMES, filters::marked_archives)
                }),
                each("PruneArchives", || by(Manage, ARCHIVES, volumes::prune)),
            ],
        ),
        service(
            "quorate.guest.v1.BackupJobService",
            [
                each("ListBackupJobs", audit),
                each("SetBackupJob", || {
                    by(
                        Manage,
                        "`Sys.Modify` on `/`; `Datastore.Allocate` on the storage",
                        guests::set_backup_job,
                    )
                }),
                each("DeleteBackupJob", || cluster(Manage, &[SysModify])),
                each("RunBackupJob", || by(Manage, BACKUP, guests::run_backup_job)),
            ],
        ),
        service(
            "quorate.guest.v1.ReplicationJobService",
            [
                each("ListReplicationJobs", || list(GUESTS, filters::replication_jobs)),
                each("GetReplicationLog", audit_guest),
                each("SetReplicationJob DeleteReplicationJob", || guest(Manage, &[VmReplicate])),
                each("RunReplicationJob VerifyReplica", || guest(Manage, &[VmReplicate])),
                each("PromoteReplica", || only(Root)),
            ],
        ),
        // guestd calls these through its own gateway, which forwards nothing that needs a certificate. The handlers check the node.
        service(
            "quorate.guest.v1.SyncReplicaService",
            [
                each("PrepareReplica OpenReplica SealReplica CloseReplica InspectReplica", || only(Root)),
                each("HashReplica ResizeReplica SnapshotReplica WriteReplicaState", || only(Root)),
                each("RemoveReplica", || only(Root)),
            ],
        ),
        service(
            "quorate.guest.v1.ScheduledReplicaService",
            [each("ListReplicaSnapshots ReceiveReplica PruneReplica DeleteReplicaVolumes", || only(Root))],
        ),
        service("quorate.guest.v1.ReplicaMigrationService", [each("SendVolumes", || only(Local))]),
        service(
            "quorate.guest.v1.ContainerService",
            [vec![
                // Root in a privileged container is root on the host.
                ("Attach", only(Root)),
                ("MountContainer", only(Root)),
                ("UnmountContainer", only(Root)),
                ("ListFileSystems", only(Root)),
                ("TrimFileSystems", only(Root)),
                ("CheckFileSystem", only(Root)),
                ("RestoreContainer", by(Manage, RESTORE, guests::restore_container)),
                ("CloneContainer", by(Manage, CLONE, guests::clone_container)),
                ("ListTemplates", storage(Read, USE_STORAGE)),
                ("ListInterfaces", audit_guest()),
            ]],
        ),
        service(
            "quorate.guest.v1.MigrationSupportService",
            [
                each("GetHost BeginMigration EndMigration StartIncoming StopIncoming", || only(Local)),
                each("Commit GetOwner Resume ReleaseSource Qmp", || only(Local)),
            ],
        ),
        service(
            "quorate.system.v1.SystemService",
            [
                each("ListServices ListDisks GetSmart", audit_node),
                each("GetTime GetDns GetHosts", audit_node),
                each("SetTimeZone", || node(Manage, &[SysModify])),
                // A caller that redirects the name of a file server supplies hookscripts and receives guests' data.
                each("SetDns SetHosts", || only(Root)),
                each("ReadFirewallLog", || {
                    const LOG: &str = "`VM.Console` on the guest; without one, `Sys.Syslog` on the node";
                    by(Read, LOG, |r: quorate_proto::system::v1::ReadFirewallLogRequest, needs| {
                        match r.vmid {
                            0 => needs.on(format!("/nodes/{}", needs.node), &[SysSyslog]),
                            vmid => needs.guest(vmid, &[VmConsole]),
                        }
                    })
                }),
                each("ReadJournal", || node(Read, &[SysSyslog])),
                each("ListPackageUpdates", || node(Read, &[SysAudit, SysModify])),
                each("GetReport", || {
                    const REPORT: &str = "`Sys.Audit` and `Sys.Syslog` on `/` and on the node; `VM.Audit` on `/vms`; `Datastore.Audit` on `/storage`";
                    by(Read, REPORT, |(): (), needs| {
                        for path in ["/".to_owned(), format!("/nodes/{}", needs.node)] {
                            needs.on(path.clone(), &[SysAudit]);
                            needs.on(path, &[SysSyslog]);
                        }
                        needs.on("/vms", &[VmAudit]);
                        needs.on("/storage", &[DatastoreAudit]);
                    })
                }),
            ],
        ),
        service(
            "quorate.usage.v1.UsageService",
            [
                each("ListResources", || list(RESOURCES, filters::resources)),
                each("WatchResources", || list(RESOURCES, filters::resource_changes)),
                each("ListBridges", || {
                    list("bridges with `SDN.Use` or `SDN.Audit`, also on a VLAN", filters::bridges)
                }),
                each("GetGuestUsage GetGuestHistory", audit_guest),
                each("GetNodeStatus GetNodeHistory ListNetworkInterfaces", audit_node),
                each("GetStorageHistory", || storage(Read, USE_STORAGE)),
            ],
        ),
    ]
}

const ARCHIVES: &str =
    "`Datastore.Allocate` on the storage, or `Datastore.AllocateSpace` with `VM.Backup` on the guest";
const VOLUMES: &str = "the [volumes](security.md#volumes) that it may see";

fn storages() -> Services {
    const STORAGES: &str = "storages with any `Datastore.*` privilege";
    const VOLUME: &str = "[the volume's](security.md#volumes)";
    const ALLOCATE: &str =
        "`Datastore.AllocateSpace` on the storage; `VM.Config.Disk` on the guest, or `Datastore.Allocate`";
    const UPLOAD: &str =
        "`Datastore.AllocateTemplate` on the storage; for a snippet also `Datastore.Allocate`";
    const DOWNLOAD: &str = "`Datastore.AllocateTemplate` on the storage; `Sys.AccessNetwork` on the node";
    let define =
        |rule| by(rule, "`Datastore.Allocate` on `/storage`", |(), needs| files::write(STORAGE_CFG, needs));
    vec![
        service(
            "quorate.guest.v1.StorageService",
            [
                vec![
                    ("ListStorages", list(STORAGES, filters::storages)),
                    ("ListVolumes", storage(Read, USE_STORAGE).showing(VOLUMES, filters::volumes)),
                    (
                        "GetVolume",
                        by(Read, VOLUME, |r: api::GetVolumeRequest, needs| {
                            volumes::inspect(&r.volume_id, needs)
                        }),
                    ),
                    ("AllocateVolume", by(Manage, ALLOCATE, volumes::allocate)),
                ],
                each("FreeVolume ReadVolume WriteVolume", || only(Local)),
            ],
        ),
        service(
            "quorate.guest.v1.StorageConfigService",
            [
                each("GetStorageStatus", || list(STORAGES, filters::storage_status)),
                each("GetStorageConfig", || list(STORAGES, filters::storage_config)),
                // A definition names host paths, devices and mount options.
                each("AddStorage", || define(Root).or_root_password()),
                each("UpdateStorage", || define(Manage).or_root_password()),
                each("RemoveStorage", || define(Manage)),
            ],
        ),
        service(
            "quorate.guest.v1.CatalogService",
            [vec![
                ("ListCatalog", open(Read, NONE)),
                ("UpdateCatalog", node(Manage, &[SysAccessNetwork])),
                ("DownloadImage", storage(Manage, &[DatastoreAllocateTemplate])),
            ]],
        ),
        service(
            "quorate.guest.v1.ContentService",
            [vec![
                ("ListContent", storage(Read, USE_STORAGE).showing(VOLUMES, filters::contents)),
                (
                    "GetContent",
                    by(Read, VOLUME, |r: api::GetContentRequest, needs| {
                        volumes::inspect(&r.volume_id, needs)
                    }),
                ),
                ("UploadContent", by(Manage, UPLOAD, volumes::upload).or_root_password()),
                // The node reaches networks that the caller may not.
                ("DownloadContent", by(Manage, DOWNLOAD, volumes::download).or_root_password()),
                (
                    "UpdateContent",
                    by(Manage, VOLUME, |r: api::UpdateContentRequest, needs| {
                        volumes::archive(&r.volume_id, needs)
                    }),
                ),
                ("QueryUrl", node(Manage, &[SysAccessNetwork])),
                ("DeleteContent", by(Manage, VOLUME, volumes::delete).or_root_password()),
            ]],
        ),
    ]
}

/// What maintenance and rebalancing need, to change something or only to plan.
fn move_guests(changes: bool, needs: &mut super::Needs) {
    needs.on("/", &[VmAudit]);
    if changes {
        needs.on("/", &[SysConsole]);
        needs.on("/", &[VmMigrate]);
    } else {
        needs.on("/", &[SysAudit]);
    }
}

fn placement() -> Services {
    const MOVE: &str = "`Sys.Console`, `VM.Audit` and `VM.Migrate` on `/`";
    const MOVE_OR_PLAN: &str = "`Sys.Console`, `VM.Audit` and `VM.Migrate` on `/`; `VM.Migrate` on each guest of the node or in `moves`, and `VM.PowerMgmt` to shut them down; only to plan, `Sys.Audit` and `VM.Audit` on `/`";
    const MIGRATE: &str = "`VM.Migrate` on the guest; `Datastore.AllocateSpace` on `target_storage`";
    const EVACUATE: &str = "`Sys.Console` on `/`; `VM.Migrate` on each guest in `vmids`, or else on `/vms` and \
                            on each guest of the node";
    const RESOURCES: &str = "guests with `VM.Audit`, or everything with `Sys.Audit` on `/`";
    vec![
        service(
            "quorate.migration.v1.MigrationService",
            [vec![
                ("Migrate", by(Manage, MIGRATE, guests::migrate)),
                // A check has the target probe its storages, and may allocate a missing cloud-init volume.
                (
                    "Check",
                    by(Manage, MIGRATE, |r: migration::CheckRequest, needs| {
                        guests::migrate(r.migrate.unwrap_or_default(), needs);
                    }),
                ),
                ("Cancel", guest(Manage, &[VmMigrate])),
                ("Watch", guest(Read, &[VmAudit, VmMigrate])),
                ("List", list(GUESTS, filters::migrations)),
            ]],
        ),
        service(
            "quorate.migration.v1.MigrationPeerService",
            [each("Inspect Receive WriteVolume Discard Resume", || only(NodeCertificate))],
        ),
        service(
            "quorate.cluster.v1.EvacuationService",
            [
                // A plan runs the migration checks.
                each("PlanEvacuation", || {
                    by(Manage, EVACUATE, |r: clusterd::PlanEvacuationRequest, needs| {
                        guests::evacuate(r.options, needs)
                    })
                }),
                each("EvacuateNode", || {
                    by(Manage, EVACUATE, |r: clusterd::EvacuateNodeRequest, needs| {
                        guests::evacuate(r.options, needs)
                    })
                }),
            ],
        ),
        service(
            "quorate.ha.v1.PlacementService",
            [
                each("ExplainGuest CheckStart", || {
                    by(
                        Read,
                        "`Sys.Audit` on `/`; `VM.Audit` on the guest",
                        |r: quorate_proto::ha::v1::CheckStartRequest, needs| {
                            // Both requests begin with the VMID.
                            needs.on("/", &[SysAudit]);
                            needs.guest(r.vmid, &[VmAudit]);
                        },
                    )
                }),
                each("PlanDrain GetCapacity", || {
                    by(Read, "`Sys.Audit` and `VM.Audit` on `/`", |(): (), needs| {
                        needs.on("/", &[SysAudit]);
                        needs.on("/", &[VmAudit]);
                    })
                }),
            ],
        ),
        service("quorate.ha.v1.MoverService", [each("Evacuate", || only(Local))]),
        service(
            "quorate.ha.v1.MaintenanceService",
            [
                each("GetMaintenanceStatus", || {
                    by(Read, "`Sys.Audit` and `VM.Audit` on `/`", |(): (), needs| {
                        needs.on("/", &[SysAudit]);
                        needs.on("/", &[VmAudit]);
                    })
                }),
                each("DisableMaintenance CancelRebalance", || {
                    by(Manage, MOVE, |(): (), needs| move_guests(true, needs))
                }),
                each("EnableMaintenance", || {
                    by(Manage, MOVE_OR_PLAN, |r: quorate_proto::ha::v1::EnableMaintenanceRequest, needs| {
                        move_guests(!r.dry_run, needs);
                        if !r.dry_run {
                            if r.unplaced() == quorate_proto::ha::v1::UnplacedPolicy::Shutdown {
                                needs.guests_of(r.node.clone(), &[], &[VmPowerMgmt]);
                            }
                            needs.guests_of(r.node, &[], &[VmMigrate]);
                        }
                    })
                }),
                each("Rebalance", || {
                    by(Manage, MOVE_OR_PLAN, |r: quorate_proto::ha::v1::RebalanceRequest, needs| {
                        move_guests(r.apply, needs);
                        // had rejects more than 100.
                        r.moves.iter().take(100).for_each(|given| needs.guest(given.vmid, &[VmMigrate]));
                    })
                }),
            ],
        ),
        service(
            "quorate.ha.v1.HaService",
            [
                each("GetStatus", || list(RESOURCES, filters::ha_status)),
                each("ListResources", || list(RESOURCES, filters::ha_resources)),
                each("ListGroups ListRules", audit),
                each("SetResource RemoveResource SetGroup RemoveGroup SetRule RemoveRule Disarm Arm", || {
                    cluster(Manage, &[SysConsole])
                }),
                each("Command", || {
                    cluster(Manage, &[SysConsole])
                        .showing("the unplaced guests with `VM.Audit`", filters::ha_command)
                }),
            ],
        ),
    ]
}

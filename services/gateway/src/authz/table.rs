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
    method::{by_request, cluster, guest, list, node, only, open, storage},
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

/// Methods that have the same requirement. `names` is separated by spaces.
fn each(names: &'static str, method: impl Fn() -> Method) -> Methods {
    names.split_whitespace().map(|name| (name, method())).collect()
}

fn service<const N: usize>(name: &'static str, methods: [Methods; N]) -> (&'static str, Methods) {
    (name, methods.into_iter().flatten().collect())
}

const NONE: &str = "no privilege";
const NO_CHECKSUM: &str = "everything but the checksum of the config store";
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
                    open(Manage, "[depends on the realm](../guide/users.md#who-may-manage-a-realm)")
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
                by_request(Read, LIST, |(): (), required| required.on(PATH, &[MappingAudit, MappingModify]))
            }),
            each("TestNotificationTarget", || {
                by_request(Manage, TEST, |(): (), required| required.on(PATH, &[MappingUse, MappingModify]))
            }),
            each("DeleteNotificationEntry", || {
                by_request(Manage, DELETE, |(): (), required| required.on(PATH, &[MappingModify]))
            }),
            each("CreateNotificationEntry UpdateNotificationEntry", || {
                // Both requests start with the same fields.
                by_request(Manage, EDIT, |request: clusterd::CreateNotificationEntryRequest, required| {
                    required.on(PATH, &[MappingModify]);
                    if request.kind != "matcher" {
                        required.on("/", &[SysAccessNetwork, SysModify]);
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
    by_request(Manage, requirement, |request: clusterd::RevokeAcmeCertificateRequest, required| {
        let path =
            if request.floating { "/".to_owned() } else { super::requirements::node_path(&required.node) };
        required.on(path, &[SysModify]);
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
                each("ExamineNode", || audit().with_filter(NO_CHECKSUM, filters::node_facts)),
                each("ExamineCluster", || audit().with_filter(NO_CHECKSUM, filters::cluster_facts)),
                each("ListFindings", audit),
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
                    by_request(Read, "`Sys.Audit` and `VM.Audit` on `/`", |(): (), required| {
                        move_guests(false, required)
                    })
                }),
                each("StartRollingUpdate PauseRollingUpdate ResumeRollingUpdate CancelRollingUpdate", || {
                    const UPDATE: &str = "`Sys.Modify`, `Sys.PowerMgmt`, `Sys.Console`, `VM.Audit`, `VM.Migrate` and `VM.PowerMgmt` on `/`";
                    by_request(Manage, UPDATE, |(): (), required| {
                        required.on("/", &[SysModify]);
                        required.on("/", &[SysPowerMgmt]);
                        required.on("/", &[VmPowerMgmt]);
                        move_guests(true, required);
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
                each("EditNetwork RevertNetwork ConfirmNetwork", || node(Manage, &[SysModify])),
                // Without the password, clusterd allows only a dry run.
                each("ApplyNetwork", || node(Manage, &[SysModify]).or_root_password()),
                each("ApplyClusterNetwork", || cluster(Manage, &[SysModify]).or_root_password()),
                each("ExtendLease", || only(NodeCertificate)),
            ],
        ),
        service(
            "quorate.cluster.v1.PowerService",
            [
                each("SetNodePower", || node(Manage, &[SysPowerMgmt])),
                each("ShutDownCluster CancelClusterShutdown", || {
                    by_request(Manage, "`Sys.PowerMgmt` and `VM.PowerMgmt` on `/`", |(): (), required| {
                        required.on("/", &[SysPowerMgmt]);
                        required.on("/", &[VmPowerMgmt]);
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
                    by_request(Read, READ, |r: firewall::ValidateRequest, required| {
                        files::read(&r.path, required)
                    })
                }),
                each("GetRules", || {
                    by_request(Read, READ, |r: firewall::GetRulesRequest, required| {
                        files::read(&r.path, required)
                    })
                }),
                each("EditRules", || {
                    const EDIT: &str = "[write access](security.md#files) to the path";
                    by_request(Manage, EDIT, |r: firewall::EditRulesRequest, required| {
                        use firewall::edit::Operation::CreateSection;
                        files::write(&r.path, required);
                        if r.edits.iter().any(|it| !it.fields.is_empty() || it.operation() == CreateSection) {
                            required.mark_store_growth();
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
                (
                    "Get",
                    by_request(Read, READ, |r: config::GetRequest, required| files::read(&r.path, required)),
                ),
                (
                    "Put",
                    by_request(Manage, WRITE, |r: config::PutRequest, required| {
                        files::put(&r.path, &r.content, required)
                    }),
                ),
                (
                    "Mkdir",
                    by_request(Manage, WRITE, |r: config::MkdirRequest, required| {
                        files::write(&r.path, required)
                    }),
                ),
                (
                    "Delete",
                    by_request(Manage, WRITE, |r: config::DeleteRequest, required| {
                        files::write(&r.path, required)
                    }),
                ),
                (
                    "Touch",
                    by_request(Manage, WRITE, |r: config::TouchRequest, required| {
                        files::write(&r.path, required)
                    }),
                ),
                (
                    "Rename",
                    by_request(Manage, WRITE, |r: config::RenameRequest, required| {
                        files::rename(&r.from, &r.to, required)
                    }),
                ),
                ("Transact", by_request(Manage, WRITE, files::transact)),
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
                    by_request(Read, READ, |r: config::ListVersionsRequest, required| {
                        files::read(&r.path, required)
                    })
                }),
                each("GetVersion", || {
                    by_request(Read, READ, |r: config::GetVersionRequest, required| {
                        files::read(&r.path, required)
                    })
                }),
                each("ListConflicts", audit),
                each("Backup GetConflict RestoreConflict DismissConflict", || only(Root)),
                each("DropConflict", || only(Local)),
            ],
        ),
        service(
            "quorate.config.v1.ReplicationService",
            [each("FetchSnapshot", || only(NodeCertificate)), each("TouchAsLearner", || only(Local))],
        ),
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
                    ("GetFeatures", by_request(Read, FEATURES, guests::features)),
                    ("Create", by_request(Manage, CREATE, guests::create)),
                    ("SetConfig", by_request(Manage, SET, guests::set_config)),
                    ("ResizeDisk", by_request(Manage, DISK, guests::resize)),
                    (
                        "Start",
                        by_request(Manage, POWER, |r: api::StartRequest, required| {
                            power(r.vmid, r.skip_lock || r.for_ha || !r.node_is_off.is_empty(), required);
                            guests::if_changing_ha(r.queue_for_ha, required);
                        }),
                    ),
                    (
                        "Shutdown",
                        by_request(Manage, POWER, |r: api::ShutdownRequest, required| {
                            power(r.vmid, r.skip_lock || r.for_ha, required);
                            guests::if_changing_ha(r.queue_for_ha, required);
                        }),
                    ),
                    (
                        "Stop",
                        by_request(Manage, POWER, |r: api::StopRequest, required| {
                            power(r.vmid, r.skip_lock || r.for_ha, required);
                            guests::if_changing_ha(r.queue_for_ha, required);
                        }),
                    ),
                    (
                        "Reset",
                        by_request(Manage, POWER, |r: api::ResetRequest, required| {
                            power(r.vmid, r.skip_lock, required)
                        }),
                    ),
                    (
                        "SuspendGuest",
                        by_request(Manage, POWER, |r: api::SuspendGuestRequest, required| {
                            power(r.vmid, r.skip_lock, required)
                        }),
                    ),
                    (
                        "ResumeGuest",
                        by_request(Manage, POWER, |r: api::ResumeGuestRequest, required| {
                            power(r.vmid, r.skip_lock, required)
                        }),
                    ),
                    ("Reboot", guest(Manage, &[VmPowerMgmt])),
                    (
                        "StartAll",
                        by_request(Manage, POWER_ALL, |r: api::StartAllRequest, required| {
                            guests::power_all(&r.vmids, required)
                        }),
                    ),
                    (
                        "StopAll",
                        by_request(Manage, POWER_ALL, |r: api::StopAllRequest, required| {
                            guests::power_all(&r.vmids, required)
                        }),
                    ),
                    ("Destroy", by_request(Manage, DESTROY, guests::destroy)),
                    (
                        "Unlock",
                        by_request(
                            Manage,
                            "`VM.Config.Options` on the guest; `Sys.Modify` on `/`",
                            |r: api::UnlockRequest, required| {
                                required.guest(r.vmid, &[VmConfigOptions]);
                                required.if_overriding(true);
                            },
                        ),
                    ),
                    (
                        "SendKey",
                        by_request(
                            Manage,
                            "`VM.Console` on the guest",
                            |r: api::SendKeyRequest, required| {
                                required.guest(r.vmid, &[VmConsole]);
                                required.if_overriding(r.skip_lock);
                            },
                        ),
                    ),
                    ("CallAgent", by_request(Manage, AGENT, guests::call_agent)),
                    ("ConvertToTemplate", guest(Manage, &[VmAllocate])),
                    ("RollbackSnapshot", guest(Manage, &[VmSnapshot, VmSnapshotRollback])),
                    ("GetMobility", guest(Read, &[VmMigrate])),
                ],
                each("GetConfig GetStatus ListSnapshots ListCloudInitKeys", audit_guest),
                each("CreateSnapshot", || by_request(Manage, "`VM.Snapshot` on the guest", guests::snapshot)),
                each("DeleteSnapshot", || guest(Manage, &[VmSnapshot])),
                // guestd hides the snippets by the name of the caller, which does not show that a session is read-only.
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
                ("Backup", by_request(Manage, BACKUP, guests::backup)),
                ("Restore", by_request(Manage, RESTORE, guests::restore_vm)),
                ("CloneGuest", by_request(Manage, CLONE, guests::clone_vm)),
                ("ImportDisk", only(Root)),
                ("MoveDisk", by_request(Manage, DISK, guests::move_disk)),
                ("CancelTask", guest(Manage, &[VmBackup, VmConfigDisk, VmAllocate])),
                ("ListArchives", storage(Read, USE_STORAGE).with_filter(VOLUMES, filters::archives)),
            ]],
        ),
        service(
            "quorate.guest.v1.ArchiveService",
            [
                each("DumpGuest RestoreStream", || only(Root)),
                each("GetArchiveConfig", || by_request(Manage, ARCHIVES, volumes::archive_config)),
                each("PlanPrune", || {
                    by_request(Read, "any `Datastore.*` privilege on the storage", volumes::plan_prune)
                        .with_filter(VOLUMES, filters::marked_archives)
                }),
                each("PruneArchives", || by_request(Manage, ARCHIVES, volumes::prune)),
            ],
        ),
        service(
            "quorate.guest.v1.BackupJobService",
            [
                each("ListBackupJobs", audit),
                each("SetBackupJob", || {
                    by_request(
                        Manage,
                        "`Sys.Modify` on `/`; `Datastore.Allocate` on the storage",
                        guests::set_backup_job,
                    )
                }),
                each("DeleteBackupJob", || cluster(Manage, &[SysModify])),
                each("RunBackupJob", || by_request(Manage, BACKUP, guests::run_backup_job)),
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
                ("RestoreContainer", by_request(Manage, RESTORE, guests::restore_container)),
                ("CloneContainer", by_request(Manage, CLONE, guests::clone_container)),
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
                    by_request(Read, LOG, |r: quorate_proto::system::v1::ReadFirewallLogRequest, required| {
                        match r.vmid {
                            0 => required.on(format!("/nodes/{}", required.node), &[SysSyslog]),
                            vmid => required.guest(vmid, &[VmConsole]),
                        }
                    })
                }),
                each("ReadJournal", || node(Read, &[SysSyslog])),
                each("ListPackageUpdates", || node(Read, &[SysAudit, SysModify])),
                each("GetReport", || {
                    const REPORT: &str = "`Sys.Audit` and `Sys.Syslog` on `/` and on the node; `VM.Audit` on `/vms`; `Datastore.Audit` on `/storage`";
                    by_request(Read, REPORT, |(): (), required| {
                        for path in ["/".to_owned(), format!("/nodes/{}", required.node)] {
                            required.on(path.clone(), &[SysAudit]);
                            required.on(path, &[SysSyslog]);
                        }
                        required.on("/vms", &[VmAudit]);
                        required.on("/storage", &[DatastoreAudit]);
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
    let define = |rule| {
        by_request(rule, "`Datastore.Allocate` on `/storage`", |(), required| {
            files::write(STORAGE_CFG, required)
        })
    };
    vec![
        service(
            "quorate.guest.v1.StorageService",
            [
                vec![
                    ("ListStorages", list(STORAGES, filters::storages)),
                    ("ListVolumes", storage(Read, USE_STORAGE).with_filter(VOLUMES, filters::volumes)),
                    (
                        "GetVolume",
                        by_request(Read, VOLUME, |r: api::GetVolumeRequest, required| {
                            volumes::inspect(&r.volume_id, required)
                        }),
                    ),
                    ("AllocateVolume", by_request(Manage, ALLOCATE, volumes::allocate)),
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
                ("ListContent", storage(Read, USE_STORAGE).with_filter(VOLUMES, filters::contents)),
                (
                    "GetContent",
                    by_request(Read, VOLUME, |r: api::GetContentRequest, required| {
                        volumes::inspect(&r.volume_id, required)
                    }),
                ),
                ("UploadContent", by_request(Manage, UPLOAD, volumes::upload).or_root_password()),
                // The node reaches networks that the caller may not.
                ("DownloadContent", by_request(Manage, DOWNLOAD, volumes::download).or_root_password()),
                (
                    "UpdateContent",
                    by_request(Manage, VOLUME, |r: api::UpdateContentRequest, required| {
                        volumes::archive(&r.volume_id, required)
                    }),
                ),
                ("QueryUrl", node(Manage, &[SysAccessNetwork])),
                ("DeleteContent", by_request(Manage, VOLUME, volumes::delete).or_root_password()),
            ]],
        ),
    ]
}

/// Requires the privileges for maintenance and rebalancing; `changes` is false for a dry run.
fn move_guests(changes: bool, required: &mut super::Requirements) {
    required.on("/", &[VmAudit]);
    if changes {
        required.on("/", &[SysConsole]);
        required.on("/", &[VmMigrate]);
    } else {
        required.on("/", &[SysAudit]);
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
                ("Migrate", by_request(Manage, MIGRATE, guests::migrate)),
                // A check has the target probe its storages, and may allocate a missing cloud-init volume.
                (
                    "Check",
                    by_request(Manage, MIGRATE, |r: migration::CheckRequest, required| {
                        guests::migrate(r.migrate.unwrap_or_default(), required);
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
                    by_request(Manage, EVACUATE, |r: clusterd::PlanEvacuationRequest, required| {
                        guests::evacuate(r.options, required)
                    })
                }),
                each("EvacuateNode", || {
                    by_request(Manage, EVACUATE, |r: clusterd::EvacuateNodeRequest, required| {
                        guests::evacuate(r.options, required)
                    })
                }),
            ],
        ),
        service(
            "quorate.ha.v1.PlacementService",
            [
                each("ExplainGuest CheckStart", || {
                    by_request(
                        Read,
                        "`Sys.Audit` on `/`; `VM.Audit` on the guest",
                        |r: quorate_proto::ha::v1::CheckStartRequest, required| {
                            // Both requests begin with the VMID.
                            required.on("/", &[SysAudit]);
                            required.guest(r.vmid, &[VmAudit]);
                        },
                    )
                }),
                each("PlanDrain GetCapacity", || {
                    by_request(Read, "`Sys.Audit` and `VM.Audit` on `/`", |(): (), required| {
                        required.on("/", &[SysAudit]);
                        required.on("/", &[VmAudit]);
                    })
                }),
            ],
        ),
        service("quorate.ha.v1.MoverService", [each("Evacuate", || only(Local))]),
        service(
            "quorate.ha.v1.MaintenanceService",
            [
                each("GetMaintenanceStatus", || {
                    by_request(Read, "`Sys.Audit` and `VM.Audit` on `/`", |(): (), required| {
                        required.on("/", &[SysAudit]);
                        required.on("/", &[VmAudit]);
                    })
                }),
                each("DisableMaintenance CancelRebalance", || {
                    by_request(Manage, MOVE, |(): (), required| move_guests(true, required))
                }),
                each("EnableMaintenance", || {
                    by_request(
                        Manage,
                        MOVE_OR_PLAN,
                        |r: quorate_proto::ha::v1::EnableMaintenanceRequest, required| {
                            move_guests(!r.dry_run, required);
                            if !r.dry_run {
                                if r.unplaced() == quorate_proto::ha::v1::UnplacedPolicy::Shutdown {
                                    required.node_guests(r.node.clone(), &[], &[VmPowerMgmt]);
                                }
                                required.node_guests(r.node, &[], &[VmMigrate]);
                            }
                        },
                    )
                }),
                each("Rebalance", || {
                    by_request(
                        Manage,
                        MOVE_OR_PLAN,
                        |r: quorate_proto::ha::v1::RebalanceRequest, required| {
                            move_guests(r.apply, required);
                            // had rejects more than 100.
                            r.moves
                                .iter()
                                .take(100)
                                .for_each(|given| required.guest(given.vmid, &[VmMigrate]));
                        },
                    )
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
                        .with_filter("the unplaced guests with `VM.Audit`", filters::ha_command)
                }),
            ],
        ),
    ]
}

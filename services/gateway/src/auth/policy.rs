//! Authorization: one rule per method. A method without a rule is rejected. Only `LogIn` and `RequestJoinToken`, which
//! verify a password themselves, need no credentials; even health and reflection do.
//!
//! A test walks the descriptors of all services and fails on a method without a rule.

use super::caller::{Caller, Role};
use crate::error::Error;

/// The credentials that a method requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// The local operator: the owner of the Unix socket, or root.
    Local,
    /// The operator or a cluster member.
    LocalOrNodeCertificate,
    /// A cluster member only, not the operator.
    NodeCertificate,
    /// The holder of a join token.
    JoinToken,
    /// The operator, a cluster member, or any logged-in user.
    Read,
    /// The operator, a cluster member, or a logged-in administrator.
    Manage,
    /// The same, or the holder of a join token, whom the service restricts to that token.
    ManageOrJoinToken,
    /// A user whose session cookie was presented to this node.
    Session,
    /// The operator, a cluster member, a user, or the holder of a join token.
    AnyAuthenticated,
    /// No credentials.
    Public,
}

/// The rule of every method, by full service name and method.
const RULES: &[(&str, &[(&str, Rule)])] = {
    use Rule::{
        AnyAuthenticated, JoinToken, Local, LocalOrNodeCertificate, Manage, ManageOrJoinToken,
        NodeCertificate, Public, Read, Session,
    };
    &[
        (
            "quorate.gateway.v1.ClusterService",
            &[
                ("CreateCluster", Local),
                ("JoinCluster", Local),
                ("GetPeerFingerprint", Local),
                ("AdoptRing", Local),
                // A joined node gets the ring key and the whole config store, which is more than any session may read.
                ("CreateToken", LocalOrNodeCertificate),
                ("ListTokens", Read),
                ("RevokeToken", ManageOrJoinToken),
                ("AdmitNode", JoinToken),
                ("CheckNode", JoinToken),
                ("ProbeLinks", JoinToken),
                ("ConfirmNode", NodeCertificate),
                ("WithdrawNode", NodeCertificate),
                ("RemoveNode", Manage),
                ("SeparateNode", Local),
                ("OverrideVotes", Local),
                ("UpdateCertificates", Local),
                ("ListRemovedNodes", Read),
                ("GetCluster", AnyAuthenticated),
                ("GetNode", Read),
                ("VerifyMembership", Local),
            ],
        ),
        ("quorate.gateway.v1.DiagnosticsService", &[("ExamineNode", Read), ("ExamineCluster", Read)]),
        (
            "quorate.cluster.v1.ProcedureService",
            &[
                ("ListProcedures", Read),
                ("GetProcedure", Read),
                ("WatchProcedure", Read),
                ("CancelProcedure", Manage),
            ],
        ),
        ("quorate.cluster.v1.LinkService", &[("ListLinks", Read), ("ChangeLink", LocalOrNodeCertificate)]),
        (
            "quorate.cluster.v1.NodeService",
            &[
                ("RenameNode", Local),
                ("ChangeAddress", Local),
                ("GetConf", NodeCertificate),
                ("InstallConf", NodeCertificate),
            ],
        ),
        (
            "quorate.cluster.v1.QdeviceService",
            &[
                ("CreateQdeviceCsr", LocalOrNodeCertificate),
                ("SetUpQdevice", LocalOrNodeCertificate),
                ("RemoveQdevice", LocalOrNodeCertificate),
            ],
        ),
        ("quorate.cluster.v1.SshKeyService", &[("UpdateSshKeys", Local)]),
        (
            "quorate.cluster.v1.RestoreService",
            &[("PlanRestore", LocalOrNodeCertificate), ("ApplyRestore", LocalOrNodeCertificate)],
        ),
        // A plan runs the migration checks, which lock the guests.
        ("quorate.cluster.v1.EvacuationService", &[("PlanEvacuation", Manage), ("EvacuateNode", Manage)]),
        (
            "quorate.gateway.v1.AccessService",
            &[
                ("LogIn", Public),
                ("RequestJoinToken", Public),
                ("GetSession", Session),
                ("LogOut", Session),
                ("CreateLoginLink", Local),
                ("EndSessions", Manage),
                ("ListUsers", Read),
                ("SetUser", Manage),
                ("DeleteUser", Manage),
            ],
        ),
        (
            "quorate.config.v1.ConfigService",
            &[
                ("Get", Read),
                ("Put", Manage),
                ("List", Read),
                ("Mkdir", Manage),
                ("Rename", Manage),
                ("Delete", Manage),
                ("Touch", Manage),
                ("Transact", Manage),
                ("Watch", Read),
                ("GetStatus", Read),
                ("Reload", Local),
            ],
        ),
        (
            "quorate.config.v1.StatusService",
            &[
                ("Publish", Local),
                ("Fetch", LocalOrNodeCertificate),
                ("AppendLog", Local),
                ("ReadLog", Read),
                ("ListGuests", Read),
                ("GetGuestProperties", LocalOrNodeCertificate),
                ("VerifyToken", LocalOrNodeCertificate),
                ("GetGenerated", LocalOrNodeCertificate),
                ("SetDebug", Local),
            ],
        ),
        (
            "quorate.config.v1.HistoryService",
            &[
                ("ListVersions", Read),
                ("GetVersion", Read),
                ("Backup", LocalOrNodeCertificate),
                ("ListConflicts", Read),
                ("GetConflict", LocalOrNodeCertificate),
                ("DropConflict", Local),
            ],
        ),
        ("quorate.config.v1.ReplicationService", &[("FetchSnapshot", NodeCertificate)]),
        (
            "quorate.quorum.v1.QuorumService",
            &[("GetStatus", Read), ("Watch", Read), ("SetExpected", Local), ("Reload", Local)],
        ),
        (
            "quorate.membership.v1.MembershipService",
            &[
                ("GetStatus", Read),
                ("ListMembers", Read),
                ("ListLinks", Read),
                ("ListGroups", Read),
                ("WatchConfigurations", Read),
                ("Group", Local),
                ("AttachService", Local),
                ("Reload", Local),
                ("CheckConfiguration", LocalOrNodeCertificate),
                ("Leave", Local),
            ],
        ),
        (
            "quorate.guest.v1.GuestService",
            &[
                ("List", Read),
                ("GetConfig", Read),
                ("Create", Manage),
                ("SetConfig", Manage),
                ("Start", Manage),
                ("Shutdown", Manage),
                ("Stop", Manage),
                ("Reset", Manage),
                ("SuspendGuest", Manage),
                ("ResumeGuest", Manage),
                ("ResizeDisk", Manage),
                ("CreateSnapshot", Manage),
                ("ListSnapshots", Read),
                ("DeleteSnapshot", Manage),
                ("RollbackSnapshot", Manage),
                ("Destroy", Manage),
                ("ConvertToTemplate", Manage),
                ("Unlock", Manage),
                ("GetStatus", Read),
                ("Watch", Read),
                ("Reboot", Manage),
                ("DumpCloudInit", Manage),
                ("ListCloudInitKeys", Read),
                ("UpdateCloudInit", Manage),
                ("GetCommandLine", LocalOrNodeCertificate),
                ("CallAgent", LocalOrNodeCertificate),
                ("Monitor", LocalOrNodeCertificate),
                ("Console", LocalOrNodeCertificate),
            ],
        ),
        (
            "quorate.guest.v1.BackupService",
            &[
                ("Backup", Manage),
                ("Restore", LocalOrNodeCertificate),
                ("CloneGuest", Manage),
                ("ImportDisk", LocalOrNodeCertificate),
                ("MoveDisk", Manage),
                ("CancelTask", Manage),
                ("ListArchives", Read),
            ],
        ),
        (
            "quorate.guest.v1.ContainerService",
            &[
                // Root in a privileged container is root on the host, and an archive may hold such a container.
                ("Attach", LocalOrNodeCertificate),
                ("RestoreContainer", LocalOrNodeCertificate),
                ("CloneContainer", Manage),
                ("ListTemplates", Read),
            ],
        ),
        (
            "quorate.guest.v1.MigrationSupportService",
            &[
                ("GetHost", Local),
                ("BeginMigration", Local),
                ("EndMigration", Local),
                ("StartIncoming", Local),
                ("StopIncoming", Local),
                ("Commit", Local),
                ("GetOwner", Local),
                ("Resume", Local),
                ("ReleaseSource", Local),
                ("Qmp", Local),
            ],
        ),
        (
            "quorate.guest.v1.StorageService",
            &[
                ("ListStorages", Read),
                ("ListVolumes", Read),
                ("GetVolume", Read),
                ("AllocateVolume", Manage),
                ("FreeVolume", Local),
                ("ReadVolume", Local),
                ("WriteVolume", Local),
            ],
        ),
        (
            "quorate.guest.v1.StorageConfigService",
            &[
                ("GetStorageStatus", Read),
                ("GetStorageConfig", Read),
                // A definition names host paths, devices and mount options.
                ("AddStorage", LocalOrNodeCertificate),
                ("UpdateStorage", LocalOrNodeCertificate),
                ("RemoveStorage", LocalOrNodeCertificate),
            ],
        ),
        (
            "quorate.guest.v1.ContentService",
            &[
                ("ListContent", Read),
                ("GetContent", Read),
                ("UploadContent", Manage),
                // The node reaches networks that the caller may not.
                ("DownloadContent", LocalOrNodeCertificate),
                ("DeleteContent", Manage),
            ],
        ),
        ("quorate.guest.v1.BackupJobService", &[("ListBackupJobs", Read)]),
        (
            "quorate.migration.v1.MigrationService",
            // A check locks the guest while it runs.
            &[("Migrate", Manage), ("Check", Manage), ("Cancel", Manage), ("Watch", Read), ("List", Read)],
        ),
        (
            "quorate.migration.v1.MigrationPeerService",
            &[
                ("Inspect", NodeCertificate),
                ("Receive", NodeCertificate),
                ("WriteVolume", NodeCertificate),
                ("Discard", NodeCertificate),
                ("Resume", NodeCertificate),
            ],
        ),
        (
            "quorate.ha.v1.HaService",
            &[
                ("GetStatus", Read),
                ("ListResources", Read),
                ("SetResource", Manage),
                ("RemoveResource", Manage),
                ("ListGroups", Read),
                ("SetGroup", Manage),
                ("RemoveGroup", Manage),
                ("Command", Manage),
            ],
        ),
        (
            "quorate.firewall.v1.FirewallService",
            &[
                ("GetStatus", Read),
                ("Compile", Read),
                ("Simulate", Read),
                ("GetNetwork", Read),
                ("CheckGuest", Local),
                ("Start", Local),
                ("Stop", Local),
            ],
        ),
        ("grpc.health.v1.Health", &[("Check", AnyAuthenticated), ("Watch", AnyAuthenticated)]),
        ("grpc.reflection.v1.ServerReflection", &[("ServerReflectionInfo", AnyAuthenticated)]),
        ("grpc.reflection.v1alpha.ServerReflection", &[("ServerReflectionInfo", AnyAuthenticated)]),
    ]
};

/// The rule of a method; `None` for an unknown method, which no caller may invoke.
#[must_use]
pub fn rule(service: &str, method: &str) -> Option<Rule> {
    let (_, methods) = RULES.iter().find(|(name, _)| *name == service)?;
    methods.iter().find(|(name, _)| *name == method).map(|(_, rule)| *rule)
}

/// Checks that `caller` satisfies `rule`.
///
/// # Errors
/// [`Error::Unauthenticated`] for an anonymous caller, [`Error::PermissionDenied`] for any other.
pub fn check(rule: Rule, caller: &Caller, method: &str) -> Result<(), Error> {
    let allowed = match rule {
        Rule::Public => true,
        Rule::AnyAuthenticated => !matches!(caller, Caller::Anonymous),
        Rule::Read => matches!(caller, Caller::Local { .. } | Caller::Node { .. } | Caller::User { .. }),
        Rule::Manage => matches!(
            caller,
            Caller::Local { .. } | Caller::Node { .. } | Caller::User { role: Role::Administrator, .. }
        ),
        Rule::ManageOrJoinToken => {
            matches!(caller, Caller::Token(_)) || check(Rule::Manage, caller, method).is_ok()
        }
        Rule::Session => matches!(caller, Caller::User { session: Some(_), .. }),
        Rule::Local => matches!(caller, Caller::Local { .. }),
        Rule::LocalOrNodeCertificate => matches!(caller, Caller::Local { .. } | Caller::Node { .. }),
        Rule::NodeCertificate => matches!(caller, Caller::Node { .. }),
        Rule::JoinToken => matches!(caller, Caller::Token(_)),
    };
    if allowed {
        return Ok(());
    }
    let (method, needed) = (method.to_owned(), needed(rule));
    Err(match caller {
        Caller::Anonymous => Error::Unauthenticated { method, needed },
        _ => Error::PermissionDenied { method, needed, caller: caller.describe() },
    })
}

fn needed(rule: Rule) -> &'static str {
    match rule {
        Rule::Local => "the node's own socket, opened by its owner or root",
        Rule::LocalOrNodeCertificate => "the node's own socket or a certificate of a node of the cluster",
        Rule::NodeCertificate => "a certificate of a node of the cluster",
        Rule::JoinToken => "a join token",
        Rule::Read => "the node's own socket, a certificate of a node of the cluster or a session",
        Rule::Manage | Rule::ManageOrJoinToken => {
            "the node's own socket, a certificate of a node of the cluster or a session of an administrator"
        }
        Rule::Session => "a session",
        Rule::AnyAuthenticated => "the node's own socket, a node's certificate, a session or a join token",
        Rule::Public => "nothing",
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use quorate_pki::token::TokenId;
    use quorate_types::Reason;
    use tonic::Code;

    use super::*;
    use crate::auth::ticket::Ticket;

    fn callers() -> [Caller; 7] {
        [
            Caller::Local { uid: 0 },
            Caller::Node { name: "n1".parse().unwrap() },
            Caller::Token(TokenId([0; 8])),
            Caller::Anonymous,
            user(Role::Auditor, true),
            user(Role::Administrator, true),
            user(Role::Administrator, false),
        ]
    }

    fn user(role: Role, with_session: bool) -> Caller {
        let session = with_session.then(|| Ticket::new("alice@pve".into(), role, 0, 0));
        Caller::User { name: "alice@pve".into(), role, session }
    }

    #[test]
    fn every_method_of_every_service_has_a_rule() {
        let set = prost_types::FileDescriptorSet::decode(quorate_proto::DESCRIPTORS).unwrap();
        let mut methods = 0;
        for file in &set.file {
            for service in &file.service {
                let name = format!("{}.{}", file.package(), service.name());
                for method in &service.method {
                    assert!(rule(&name, method.name()).is_some(), "{name}/{} has no rule", method.name());
                    methods += 1;
                }
            }
        }
        let ours = RULES.iter().filter(|(service, _)| service.starts_with("quorate."));
        assert_eq!(methods, ours.map(|(_, methods)| methods.len()).sum::<usize>(), "a rule without a method");
    }

    #[test]
    fn an_unlisted_method_has_no_rule() {
        assert_eq!(rule("quorate.quorum.v1.QuorumService", "Explode"), None);
        assert_eq!(rule("quorate.quorum.v2.QuorumService", "GetStatus"), None);
        assert_eq!(rule("", ""), None);
    }

    #[test]
    fn each_rule_lets_exactly_its_callers_in() {
        let table = [
            (Rule::Local, [true, false, false, false, false, false, false]),
            (Rule::LocalOrNodeCertificate, [true, true, false, false, false, false, false]),
            (Rule::NodeCertificate, [false, true, false, false, false, false, false]),
            (Rule::JoinToken, [false, false, true, false, false, false, false]),
            (Rule::Read, [true, true, false, false, true, true, true]),
            (Rule::Manage, [true, true, false, false, false, true, true]),
            (Rule::ManageOrJoinToken, [true, true, true, false, false, true, true]),
            (Rule::Session, [false, false, false, false, true, true, false]),
            (Rule::AnyAuthenticated, [true, true, true, false, true, true, true]),
            (Rule::Public, [true, true, true, true, true, true, true]),
        ];
        for (rule, expected) in table {
            let allowed = callers().map(|caller| check(rule, &caller, "m").is_ok());
            assert_eq!(allowed, expected, "{rule:?}");
        }
    }

    #[test]
    fn an_auditor_can_call_no_mutating_method() {
        let changing =
            ["Put", "Delete", "Rename", "Mkdir", "Transact", "Set", "Create", "Start", "Stop", "Shutdown"];
        let changing = changing
            .into_iter()
            .chain(["Reset", "Destroy", "Unlock", "Migrate", "Cancel", "Revoke", "Touch"])
            .chain(["Add", "Update", "Allocate", "Free", "Upload", "Download"]);
        let changing: Vec<&str> =
            changing.chain(["Remove", "End", "Reload", "Publish", "Append", "Monitor", "Check"]).collect();
        let auditor = user(Role::Auditor, true);
        for (service, methods) in RULES.iter().filter(|(service, _)| service.starts_with("quorate.")) {
            for (method, rule) in *methods {
                let changes = changing.iter().any(|word| method.starts_with(word));
                assert!(!changes || check(*rule, &auditor, method).is_err(), "{service}/{method}");
            }
        }
    }

    #[test]
    fn a_session_cannot_escalate_its_privileges() {
        for (service, method) in [
            ("quorate.gateway.v1.ClusterService", "CreateToken"),
            ("quorate.gateway.v1.AccessService", "CreateLoginLink"),
            ("quorate.cluster.v1.NodeService", "RenameNode"),
            ("quorate.cluster.v1.NodeService", "ChangeAddress"),
            ("quorate.guest.v1.GuestService", "Monitor"),
            ("quorate.guest.v1.BackupService", "Restore"),
            ("quorate.guest.v1.ContainerService", "Attach"),
            ("quorate.guest.v1.ContainerService", "RestoreContainer"),
            ("quorate.guest.v1.StorageConfigService", "AddStorage"),
            ("quorate.guest.v1.StorageConfigService", "UpdateStorage"),
            ("quorate.guest.v1.ContentService", "DownloadContent"),
        ] {
            let rule = rule(service, method).unwrap();
            assert!(check(rule, &Caller::Local { uid: 0 }, method).is_ok(), "{method}");
            let denied = check(rule, &user(Role::Administrator, true), method).unwrap_err();
            assert_eq!(denied.reason(), Some(Reason::PermissionDenied), "{method}");
        }
    }

    #[test]
    fn anonymous_callers_are_unauthenticated_and_others_are_denied() {
        let unknown = check(Rule::Local, &Caller::Anonymous, "m").unwrap_err();
        assert_eq!(unknown.code(), Code::Unauthenticated);
        let known = check(Rule::Local, &Caller::Node { name: "n2".parse().unwrap() }, "m").unwrap_err();
        assert_eq!(known.code(), Code::PermissionDenied);
        assert!(known.to_string().contains("node 'n2'"), "{known}");
    }
}

//! Who may call what: one table over all methods, and everything that is not in it is refused. Nothing but logging in is
//! open to everybody, health and reflection neither.
//!
//! A test walks the descriptors of all services and fails on a method without a rule.

use quorate_daemon::{caller, status};
use quorate_pki::token::TokenId;
use quorate_types::NodeName;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status, transport::server::UdsConnectInfo};

use crate::web::ticket::Ticket;

/// Who a method is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// This machine's operator: through the Unix socket, as its owner or root.
    Local,
    /// The operator, or a node of the cluster with its certificate.
    LocalOrNodeCertificate,
    /// A node of the cluster with its certificate, not the operator.
    NodeCertificate,
    /// The holder of a join token.
    JoinToken,
    /// The operator, a node of the cluster, or any user who has logged in.
    Read,
    /// The operator, a node of the cluster, or an administrator who has logged in.
    Manage,
    /// A user who has logged in at this node, about its own session.
    Session,
    /// The operator, a node of the cluster, a user, or the holder of a join token.
    AnyAuthenticated,
    /// Everybody: to log in.
    Everybody,
}

/// What a user who has logged in may do. The higher includes the lower.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// See everything but secrets.
    Auditor,
    /// Also change it.
    Administrator,
}

/// Who calls, as far as it was proved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Caller {
    /// The operator, through the Unix socket.
    Local {
        /// The user.
        uid: u32,
    },
    /// A node of the cluster.
    Node {
        /// Its name.
        name: NodeName,
    },
    /// Somebody who has logged in, here or at the node that passes the call on.
    User {
        /// Such as `alice@pve`.
        name: String,
        /// What it may do now.
        role: Role,
        /// Its session; `None` if another node vouches for it.
        session: Option<Ticket>,
    },
    /// The holder of a token that is valid now.
    Joiner(TokenId),
    /// Nobody we know.
    Anonymous,
}

/// The rule of every method, by full service name and method.
const RULES: &[(&str, &[(&str, Rule)])] = {
    use Rule::{
        AnyAuthenticated, Everybody, JoinToken, Local, LocalOrNodeCertificate, Manage, NodeCertificate, Read,
        Session,
    };
    &[
        (
            "quorate.gateway.v1.ClusterService",
            &[
                ("CreateCluster", Local),
                ("JoinCluster", Local),
                ("AdoptRing", Local),
                // Who joins has the ring's key and all of the tree: more than a session ever sees.
                ("CreateToken", LocalOrNodeCertificate),
                ("ListTokens", Read),
                ("RevokeToken", Manage),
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
                ("LogIn", Everybody),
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
                ("Unlock", Manage),
                ("GetStatus", Read),
                ("Watch", Read),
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
                ("CancelTask", Manage),
                ("ListArchives", Read),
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
                ("AllocateVolume", Local),
                ("FreeVolume", Local),
                ("ReadVolume", Local),
                ("WriteVolume", Local),
            ],
        ),
        (
            "quorate.migration.v1.MigrationService",
            // A check locks the guest while it looks.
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

/// The rule of a method; `None` if the method is not known, which means that nobody may call it.
#[must_use]
pub fn rule(service: &str, method: &str) -> Option<Rule> {
    let (_, methods) = RULES.iter().find(|(name, _)| *name == service)?;
    methods.iter().find(|(name, _)| *name == method).map(|(_, rule)| *rule)
}

/// Whether the caller may call what has this rule.
///
/// # Errors
/// UNAUTHENTICATED (reason `UNAUTHENTICATED`) for somebody unknown, PERMISSION_DENIED (reason
/// `PERMISSION_DENIED`) for somebody known who may not.
pub fn check(rule: Rule, caller: &Caller, method: &str) -> Result<(), Status> {
    let allowed = match rule {
        Rule::Everybody => true,
        Rule::AnyAuthenticated => !matches!(caller, Caller::Anonymous),
        Rule::Read => matches!(caller, Caller::Local { .. } | Caller::Node { .. } | Caller::User { .. }),
        Rule::Manage => matches!(
            caller,
            Caller::Local { .. } | Caller::Node { .. } | Caller::User { role: Role::Administrator, .. }
        ),
        Rule::Session => matches!(caller, Caller::User { session: Some(_), .. }),
        Rule::Local => matches!(caller, Caller::Local { .. }),
        Rule::LocalOrNodeCertificate => matches!(caller, Caller::Local { .. } | Caller::Node { .. }),
        Rule::NodeCertificate => matches!(caller, Caller::Node { .. }),
        Rule::JoinToken => matches!(caller, Caller::Joiner(_)),
    };
    if allowed {
        return Ok(());
    }
    let needed = needed(rule);
    let metadata = [("method", method.to_owned()), ("needed", needed.to_owned())];
    if *caller == Caller::Anonymous {
        let message =
            format!("{method} needs {needed}; this call carries neither certificate nor token nor session");
        return Err(status::error(Code::Unauthenticated, "UNAUTHENTICATED", message, metadata));
    }
    let message = format!("{method} needs {needed}; this call comes from {}", caller.describe());
    Err(status::error(Code::PermissionDenied, "PERMISSION_DENIED", message, metadata))
}

fn needed(rule: Rule) -> &'static str {
    match rule {
        Rule::Local => "the node's own socket, opened by its owner or root",
        Rule::LocalOrNodeCertificate => "the node's own socket or a certificate of a node of the cluster",
        Rule::NodeCertificate => "a certificate of a node of the cluster",
        Rule::JoinToken => "a join token",
        Rule::Read => "the node's own socket, a certificate of a node of the cluster or a session",
        Rule::Manage => {
            "the node's own socket, a certificate of a node of the cluster or a session of an administrator"
        }
        Rule::Session => "a session",
        Rule::AnyAuthenticated => "the node's own socket, a node's certificate, a session or a join token",
        Rule::Everybody => "nothing",
    }
}

impl Caller {
    /// For the history of the tree; `socket` is the local connection, if it is one.
    #[must_use]
    pub fn name(&self, socket: Option<&UdsConnectInfo>) -> String {
        match self {
            Self::Local { uid } => {
                caller::local(*uid, socket.and_then(|socket| socket.peer_cred).and_then(|peer| peer.pid()))
            }
            Self::Node { name } => format!("node:{name}"),
            Self::User { name, .. } => name.clone(),
            Self::Joiner(id) => format!("token:{id}"),
            Self::Anonymous => String::new(),
        }
    }

    /// For messages and logs: no secrets.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            Self::Local { uid } => format!("local user {uid}"),
            Self::Node { name } => format!("node '{name}'"),
            Self::User { name, role: Role::Administrator, .. } => format!("administrator '{name}'"),
            Self::User { name, role: Role::Auditor, .. } => {
                format!("'{name}', who may look and change nothing")
            }
            Self::Joiner(id) => format!("the holder of join token {id}"),
            Self::Anonymous => "somebody unknown".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    fn callers() -> [Caller; 7] {
        [
            Caller::Local { uid: 0 },
            Caller::Node { name: "n1".parse().unwrap() },
            Caller::Joiner(TokenId([0; 8])),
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
    fn what_is_not_in_the_table_has_no_rule() {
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
            (Rule::Session, [false, false, false, false, true, true, false]),
            (Rule::AnyAuthenticated, [true, true, true, false, true, true, true]),
            (Rule::Everybody, [true, true, true, true, true, true, true]),
        ];
        for (rule, expected) in table {
            let allowed = callers().map(|caller| check(rule, &caller, "m").is_ok());
            assert_eq!(allowed, expected, "{rule:?}");
        }
    }

    #[test]
    fn what_an_auditor_may_call_changes_nothing() {
        let changing =
            ["Put", "Delete", "Rename", "Mkdir", "Transact", "Set", "Create", "Start", "Stop", "Shutdown"];
        let changing = changing
            .into_iter()
            .chain(["Reset", "Destroy", "Unlock", "Migrate", "Cancel", "Revoke", "Touch"]);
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
    fn no_session_gives_more_than_a_session_has() {
        for (service, method) in [
            ("quorate.gateway.v1.ClusterService", "CreateToken"),
            ("quorate.gateway.v1.AccessService", "CreateLoginLink"),
            ("quorate.guest.v1.GuestService", "Monitor"),
            ("quorate.guest.v1.BackupService", "Restore"),
        ] {
            let rule = rule(service, method).unwrap();
            assert!(check(rule, &Caller::Local { uid: 0 }, method).is_ok(), "{method}");
            let refused = check(rule, &user(Role::Administrator, true), method).unwrap_err();
            assert_eq!(status::reason(&refused).unwrap().reason, "PERMISSION_DENIED", "{method}");
        }
    }

    #[test]
    fn somebody_unknown_is_unauthenticated_and_somebody_known_is_denied() {
        let unknown = check(Rule::Local, &Caller::Anonymous, "m").unwrap_err();
        assert_eq!(unknown.code(), Code::Unauthenticated);
        let known = check(Rule::Local, &Caller::Node { name: "n2".parse().unwrap() }, "m").unwrap_err();
        assert_eq!(known.code(), Code::PermissionDenied);
        assert!(known.message().contains("node 'n2'"), "{}", known.message());
    }
}

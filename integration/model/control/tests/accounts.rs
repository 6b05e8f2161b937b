//! Accounts imported from Proxmox VE: a restriction that cannot be enforced denies login, ends sessions and is reported.

use gatewayd::proxy::remote::BEHALF_HEADER;
use quorate_proto::{
    config::v1::{ListRequest, PutRequest, config_service_client::ConfigServiceClient},
    gateway::v1::{
        ExamineClusterRequest, ExamineNodeRequest, ListUsersRequest, Role,
        diagnostics_service_client::DiagnosticsServiceClient,
    },
};
use tonic::{Code, Request};

use super::web::{Page, operator, password, set_user};
use crate::testing::{TestNode, pair, reason};

const USERS: &str = "user:di@pve:1:0::::::\ngroup:ops:di@pve::\nacl:1:/:@ops:Administrator:\n";
const PASSWORD: &str = "correct horse";

pub(super) async fn put(node: &TestNode, path: &str, content: &str) {
    let request =
        PutRequest { path: path.into(), content: content.to_owned().into(), ..PutRequest::default() };
    ConfigServiceClient::new(node.local()).put(request).await.unwrap();
}

#[tokio::test]
async fn a_restriction_denies_login_and_open_sessions_and_is_shown_only_after_the_password() {
    let (_world, n1, n2) = pair().await;
    put(&n1, "user.cfg", USERS).await;
    set_user(&n1, "di", Role::Unspecified, PASSWORD).await;
    let unknown = Page::open(&n1).await.log_in(password("nobody", PASSWORD)).await.unwrap_err();
    let mut page = Page::open(&n2).await;
    page.log_in(password("di", PASSWORD)).await.unwrap();

    for (path, content, cause) in [
        (
            "priv/tfa.cfg",
            r#"{"users":{"di@pve":{"totp":[{"id":"t1"}]}}}"#.to_owned(),
            "priv/tfa.cfg has a second factor",
        ),
        ("domains.cfg", "pve: pve\n\ttfa type=oath\n".to_owned(), "domains.cfg requires a second factor"),
        ("user.cfg", format!("{USERS}acl:/vms/100:di@pve:NoAccess:\n"), "line 4 of user.cfg is invalid"),
    ] {
        put(&n1, path, &content).await;
        assert_eq!(page.session().await.unwrap_err().code(), Code::Unauthenticated, "{cause}");
        let mut other = Page::open(&n2).await;
        let denied = other.log_in(password("di", PASSWORD)).await.unwrap_err();
        assert_eq!((denied.code(), reason(&denied).as_str()), (Code::Unauthenticated, "LOGIN_REFUSED"));
        assert!(denied.message().contains(cause), "{denied:?}");
        let guessed = Page::open(&n1).await.log_in(password("di", "wrong horse")).await.unwrap_err();
        assert_eq!((guessed.message(), guessed.details()), (unknown.message(), unknown.details()));

        let users = operator(&n1).list_users(ListUsersRequest {}).await.unwrap().into_inner().users;
        assert!(users[0].restriction.contains(cause), "{users:?}");
        put(&n1, path, if path == "user.cfg" { USERS } else { "" }).await;
        assert_eq!(page.session().await.unwrap().role(), Role::Administrator, "{cause} is lifted");
    }
}

#[tokio::test]
async fn doctor_names_restricted_users_and_invalid_lines() {
    let (_world, n1, _n2) = pair().await;
    put(&n1, "user.cfg", &format!("{USERS}acl:/vms:@ops:NoAccess:\n")).await;
    let answer =
        DiagnosticsServiceClient::new(n1.local()).examine_cluster(ExamineClusterRequest::default()).await;
    let findings = answer.unwrap().into_inner().findings;
    for (id, ending) in [("LOGIN_RESTRICTED", ": di@pve"), ("USER_CFG_INVALID", ": 4")] {
        assert!(
            findings.iter().any(|found| found.id == id && found.reason.ends_with(ending)),
            "{findings:?}"
        );
    }
}

#[tokio::test]
async fn a_session_cannot_have_a_corosync_conf_of_its_own_examined() {
    let (_world, n1, _n2) = pair().await;
    set_user(&n1, "di", Role::Administrator, PASSWORD).await;
    let mut page = Page::open(&n1).await;
    page.log_in(password("di", PASSWORD)).await.unwrap();
    let corosync_conf = || "totem {\n}\n".to_owned();
    for node in ["n1", "n2"] {
        let mut client = DiagnosticsServiceClient::new(page.channel.clone().at(&node.parse().unwrap()));
        client.examine_node(page.request(ExamineNodeRequest::default())).await.unwrap();
        let one = client
            .examine_node(
                page.request(ExamineNodeRequest { corosync_conf: corosync_conf(), ..Default::default() }),
            )
            .await;
        let all = client
            .examine_cluster(page.request(ExamineClusterRequest { corosync_conf: corosync_conf() }))
            .await;
        assert_eq!([reason(&one.unwrap_err()), reason(&all.unwrap_err())], ["OPERATOR_ONLY"; 2]);
    }
}

#[tokio::test]
async fn a_restricted_user_is_denied_although_another_node_vouches_for_it() {
    let (_world, n1, n2) = pair().await;
    let mut tree = ConfigServiceClient::new(n2.remote(Some(&n1.identity())).await);
    let forwarded = || {
        let mut request = Request::new(ListRequest::default());
        request.metadata_mut().insert(BEHALF_HEADER, "administrator di@pve".parse().unwrap());
        request
    };
    put(&n1, "user.cfg", USERS).await;
    tree.list(forwarded()).await.unwrap();

    put(&n1, "user.cfg", &USERS.replace("di@pve:1", "di@pve:0")).await;

    let denied = tree.list(forwarded()).await.unwrap_err();
    assert!(reason(&denied) == "LOGIN_REFUSED" && denied.message().contains("disabled"), "{denied:?}");

    put(&n1, "user.cfg", "").await;
    assert_eq!(reason(&tree.list(forwarded()).await.unwrap_err()), "LOGIN_REFUSED");

    put(&n1, "user.cfg", "user:di@pve:1:0::::::\n").await;
    let write = forwarded().map(|_| PutRequest { path: "notes".into(), ..PutRequest::default() });
    assert_eq!(tree.put(write).await.unwrap_err().code(), Code::PermissionDenied);

    put(&n1, "user.cfg", &USERS.replace("Administrator", "PVEAuditor")).await;
    tree.list(forwarded()).await.unwrap();
    let write = forwarded().map(|_| PutRequest { path: "notes".into(), ..PutRequest::default() });
    assert_eq!(tree.put(write).await.unwrap_err().code(), Code::PermissionDenied);
}

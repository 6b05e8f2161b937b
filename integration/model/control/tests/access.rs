//! API tokens, tickets, second factors, and the limits of delegated administration.

use std::time::{SystemTime, UNIX_EPOCH};

use gatewayd::auth::codes;
use quorate_daemon::client::DaemonChannel;
use quorate_formats::credentials::totp::{self, Totp};
use quorate_proto::{
    access::v1::{
        self as api, permission_service_client::PermissionServiceClient,
        ticket_service_client::TicketServiceClient, user_service_client::UserServiceClient,
    },
    config::v1::{GetRequest, config_service_client::ConfigServiceClient},
    gateway::v1::{LogInRequest, Role, access_service_client::AccessServiceClient},
};
use tonic::{Code, Request, Status};

use super::{
    accounts::put,
    web::{Page, link, password},
};
use crate::testing::{TestNode, pair, reason};

const PASSWORD: &str = "correct horse";

/// A client with an `authorization` header; without one, root on the node.
struct Script(DaemonChannel, String);

impl Script {
    fn root(node: &TestNode) -> Self {
        Self(node.local(), String::new())
    }

    async fn logged_in(node: &TestNode, user: &str) -> Self {
        let ticket = ticket(node, user, PASSWORD, "").await.unwrap().ticket;
        Self(node.remote(None).await, format!("PVEAuthCookie={ticket}"))
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if !self.1.is_empty() {
            request.metadata_mut().insert("authorization", self.1.parse().unwrap());
        }
        request
    }

    fn users(&self) -> UserServiceClient<DaemonChannel> {
        UserServiceClient::new(self.0.clone())
    }

    fn permissions(&self) -> PermissionServiceClient<DaemonChannel> {
        PermissionServiceClient::new(self.0.clone())
    }

    async fn set_password(&self, user: &str, current: &str) -> Result<(), Status> {
        let (user, password, current_password) = (user.into(), PASSWORD.into(), current.into());
        let request = api::SetPasswordRequest { user, password, current_password, remove: false };
        self.users().set_password(self.request(request)).await.map(drop)
    }

    async fn token(&self, user: &str, name: &str, separate: bool) -> Result<Self, Status> {
        let settings = Some(api::TokenSettings { separate_privileges: Some(separate), ..Default::default() });
        let request = api::CreateTokenRequest { user: user.into(), name: name.into(), settings };
        let created = self.users().create_token(self.request(request)).await?.into_inner();
        Ok(Self(self.0.clone(), format!("PVEAPIToken={}={}", created.token.unwrap().id, created.secret)))
    }

    async fn grant(&self, path: &str, id: &str, role: &str, delete: bool) -> Result<(), Status> {
        let mut request = api::UpdateAclRequest {
            path: path.into(),
            roles: vec![role.into()],
            delete,
            ..Default::default()
        };
        *(if id.contains('!') { &mut request.tokens } else { &mut request.users }) = vec![id.into()];
        self.permissions().update_acl(self.request(request)).await.map(drop)
    }

    async fn join(&self, user: &str, group: &str) -> Result<(), Status> {
        let settings = api::UserSettings {
            groups: Some(api::Names { names: vec![group.into()] }),
            ..Default::default()
        };
        let request =
            api::UpdateUserRequest { user: user.into(), settings: Some(settings), append_groups: true };
        self.users().update_user(self.request(request)).await.map(drop)
    }

    /// The caller's privileges on a path, sorted.
    async fn on(&self, path: &str) -> Result<String, Status> {
        let request = self.request(api::GetPermissionsRequest { path: path.into(), ..Default::default() });
        let mut paths = self.permissions().get_permissions(request).await?.into_inner().paths;
        let mut names: Vec<String> = paths.remove(0).privileges.into_keys().collect();
        names.sort();
        Ok(names.join(" "))
    }
}

async fn tickets(
    node: &TestNode,
    request: api::CreateTicketRequest,
) -> Result<api::CreateTicketResponse, Status> {
    Ok(TicketServiceClient::new(node.remote(None).await).create_ticket(request).await?.into_inner())
}

async fn ticket(
    node: &TestNode,
    user: &str,
    password: &str,
    code: &str,
) -> Result<api::CreateTicketResponse, Status> {
    let (user, password, second_factor) = (user.into(), password.into(), code.into());
    tickets(node, api::CreateTicketRequest { user, password, second_factor, challenge: String::new() }).await
}

async fn file(node: &TestNode, path: &str) -> String {
    let response = ConfigServiceClient::new(node.local())
        .get(GetRequest { path: path.into(), linearizable: false })
        .await;
    String::from_utf8(response.unwrap().into_inner().content.into()).unwrap()
}

fn code<T>(result: Result<T, Status>) -> Code {
    result.map_or_else(|status| status.code(), |_| Code::Ok)
}

#[tokio::test]
async fn a_token_cannot_be_created_with_an_expiry_in_the_past() {
    let (_world, n1, _n2) = pair().await;
    let now = quorate_daemon::clock::now();
    for (seconds, expected) in [(now, Code::InvalidArgument), (now + 86_400, Code::Ok), (0, Code::Ok)] {
        let expires = Some((std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds)).into());
        let settings = Some(api::TokenSettings { expires, ..Default::default() });
        let request =
            api::CreateTokenRequest { user: "root@pam".into(), name: format!("t{seconds}"), settings };
        assert_eq!(code(Script::root(&n1).users().create_token(request).await), expected, "{seconds}");
    }
}

#[tokio::test]
async fn a_token_has_what_both_it_and_its_user_may_do_until_it_is_revoked() {
    let (_world, n1, n2) = pair().await;
    let (root, user) = (Script::root(&n1), "al+ci@example.org@pve");
    put(&n1, "user.cfg", "pool:dev::100::\n").await;
    let request = api::CreateUserRequest { user: "al+ci@example.org".into(), ..Default::default() };
    root.users().create_user(request).await.unwrap();
    root.grant("/pool/dev", user, "PVETemplateUser", false).await.unwrap();
    let token = Script(n2.remote(None).await, root.token(user, "t", true).await.unwrap().1);

    assert_eq!(token.on("/vms/100").await.unwrap(), "");
    root.grant("/", &format!("{user}!t"), "PVEAuditor", false).await.unwrap();
    assert_eq!([token.on("/vms/100").await.unwrap(), token.on("/vms/101").await.unwrap()], ["VM.Audit", ""]);
    assert_eq!(code(token.token(user, "wider", false).await), Code::PermissionDenied);
    assert_eq!(code(token.set_password(user, "").await), Code::PermissionDenied);
    assert_eq!(code(Script(token.0.clone(), format!("{}0", token.1)).on("/").await), Code::Unauthenticated);

    for (enabled, expected) in [(false, Code::Unauthenticated), (true, Code::Ok)] {
        let settings = Some(api::UserSettings { enabled: Some(enabled), ..Default::default() });
        root.users()
            .update_user(api::UpdateUserRequest { user: user.into(), settings, append_groups: false })
            .await
            .unwrap();
        assert_eq!(code(token.on("/").await), expected);
    }
    root.users().delete_token(api::DeleteTokenRequest { user: user.into(), name: "t".into() }).await.unwrap();
    assert_eq!(code(token.on("/").await), Code::Unauthenticated);

    root.token(user, "t", false).await.unwrap();
    root.users().delete_user(api::DeleteUserRequest { user: user.into() }).await.unwrap();
    assert_eq!([file(&n1, "user.cfg").await, file(&n1, "priv/token.cfg").await], ["pool:dev::100::\n", ""]);
}

#[tokio::test]
async fn root_logs_in_only_with_a_password_that_was_set_on_a_node() {
    let (_world, n1, n2) = pair().await;
    assert_eq!(reason(&ticket(&n1, "root@pam", PASSWORD, "").await.unwrap_err()), "LOGIN_REFUSED");
    let mut page = Page::open(&n1).await;
    page.log_in(link(&n1, Role::Administrator).await).await.unwrap();
    let request =
        api::SetPasswordRequest { user: "root@pam".into(), password: PASSWORD.into(), ..Default::default() };
    let by_link = UserServiceClient::new(page.channel.clone()).set_password(page.request(request)).await;
    assert_eq!(code(by_link), Code::InvalidArgument);

    Script::root(&n1).set_password("root@pam", "").await.unwrap();
    let first = ticket(&n1, "root@pam", PASSWORD, "").await.unwrap();
    let renewed = ticket(&n2, "root@pam", &first.ticket, "").await.unwrap();
    assert_eq!(code(ticket(&n2, "other@pve", &first.ticket, "").await), Code::Unauthenticated);
    let script = Script(n2.remote(None).await, format!("PVEAuthCookie={}", renewed.ticket));
    for (csrf, expected) in [(renewed.csrf_token.as_str(), Code::Ok), ("", Code::Unauthenticated)] {
        let mut request = script.request(api::ListRolesRequest::default());
        request.metadata_mut().insert("csrfpreventiontoken", csrf.parse().unwrap());
        assert_eq!(code(script.permissions().list_roles(request).await), expected);
    }

    assert_eq!(code(script.set_password("root@pam", "wrong horse").await), Code::InvalidArgument);
    script.set_password("root@pam", PASSWORD).await.unwrap();
    assert_eq!(code(script.on("/").await), Code::Unauthenticated);
}

#[tokio::test]
async fn a_second_factor_works_once_on_any_node_and_locks_after_failures() {
    let (_world, n1, n2) = pair().await;
    put(&n1, "user.cfg", "user:di@pve:1:0::::::\nacl:1:/vms/100:di@pve:PVETemplateUser:\n").await;
    let (root, uri) = (Script::root(&n1), totp::uri("di@pve", &[9; 20]) + "&period=3600");
    root.set_password("di", "").await.unwrap();
    let step = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() / 3600;
    let [spent, fresh] = [step, step + 1].map(|step| codes::code(&Totp::parse(&uri).unwrap(), step));
    let di = Script::logged_in(&n1, "di").await;
    let (user, current_password) = (String::from("di"), String::from(PASSWORD));
    let request =
        api::AddTotpRequest { user: user.clone(), uri, code: spent, current_password, ..Default::default() };
    di.users().add_totp(di.request(request)).await.unwrap();
    let request = api::CreateRecoveryKeysRequest { user: user.clone(), ..Default::default() };
    let keys = root.users().create_recovery_keys(request).await.unwrap().into_inner().keys;
    assert!(!file(&n1, "priv/tfa.cfg").await.contains(&keys[0]));

    let challenge = ticket(&n1, "di", PASSWORD, "").await.unwrap();
    assert!(challenge.needs_second_factor);
    assert_eq!(
        code(Script(di.0.clone(), format!("PVEAuthCookie={}", challenge.ticket)).on("/").await),
        Code::Unauthenticated
    );
    let answer = api::CreateTicketRequest {
        user,
        password: format!("totp:{fresh}"),
        challenge: challenge.ticket,
        ..Default::default()
    };
    let full = tickets(&n2, answer.clone()).await.unwrap();
    assert_eq!(
        Script(di.0.clone(), format!("Bearer {}", full.ticket)).on("/vms/100").await.unwrap(),
        "VM.Audit VM.Clone"
    );
    for _ in 0..8 {
        assert!(tickets(&n1, answer.clone()).await.unwrap_err().message().contains("already used"));
    }
    assert!(tickets(&n2, answer).await.unwrap_err().message().contains("TOTP is locked"));

    let mut page = Page::open(&n2).await;
    assert_eq!(reason(&page.log_in(password("di", PASSWORD)).await.unwrap_err()), "SECOND_FACTOR_REQUIRED");
    for expected in [Code::Ok, Code::Unauthenticated] {
        let mut request = page.request(LogInRequest { proof: Some(password("di", PASSWORD)) });
        request.metadata_mut().insert("quorate-second-factor", keys[0].parse().unwrap());
        assert_eq!(code(AccessServiceClient::new(page.channel.clone()).log_in(request).await), expected);
    }
    let listed =
        root.users().list_factors(api::ListFactorsRequest { user: "di".into() }).await.unwrap().into_inner();
    assert_eq!((listed.totp_locked, listed.factors[1].keys_left), (false, 9));
    root.users()
        .delete_factor(api::DeleteFactorRequest { user: "di".into(), ..Default::default() })
        .await
        .unwrap();
    page.log_in(password("di", PASSWORD)).await.unwrap();
}

#[tokio::test]
async fn a_delegate_passes_on_only_its_own_privileges() {
    let (_world, n1, _n2) = pair().await;
    let users = "user:di@pve:1:0::::::\nuser:bo@pve:1:0::::::\nuser:boss@pve:1:0::::::\ngroup:admins:boss@pve::\ngroup:staff:::\n\
                 role:Mine:Sys.Modify:\nacl:1:/:@admins:Administrator:\nacl:1:/access:di@pve:PVEUserAdmin,Mine:\n\
                 acl:1:/vms/100:di@pve:PVEVMAdmin:\nacl:1:/vms/100:@staff:PVEVMUser:\n\
                 acl:1:/vms/102:di@pve:Administrator:\nuser:eye@pve:1:0::::::\nacl:1:/:eye@pve:PVEAuditor:\n";
    put(&n1, "user.cfg", users).await;
    Script::root(&n1).set_password("di", "").await.unwrap();
    let di = Script::logged_in(&n1, "di").await;

    let wider = api::UpdateRoleRequest {
        id: "Mine".into(),
        privileges: vec!["Permissions.Modify".into()],
        append: true,
    };
    let denied = [
        code(di.join("di", "admins").await),
        code(di.set_password("boss", PASSWORD).await),
        code(di.token("boss", "t", false).await),
        code(di.token("root@pam", "t", true).await),
        code(di.grant("/vms/100", "bo", "Administrator", false).await),
        code(di.grant("/vms/100", "boss", "NoAccess", false).await),
        code(di.grant("/vms/100", "boss", "PVEVMUser", false).await),
        code(di.grant("/vms/100", "eye", "PVEVMUser", false).await),
        code(di.grant("/vms/102", "boss", "PVEVMUser", false).await),
        code(di.grant("/vms/101", "bo", "PVEVMUser", false).await),
        code(di.permissions().update_role(di.request(wider)).await),
    ];
    assert_eq!(denied, [Code::PermissionDenied; 11]);
    assert_eq!(file(&n1, "user.cfg").await, users);

    di.join("bo", "staff").await.unwrap();
    di.grant("/vms/100", "bo", "PVETemplateUser", false).await.unwrap();
    let bo = di.token("bo", "t", false).await.unwrap();
    assert_eq!(bo.on("/vms/100").await.unwrap(), "VM.Audit VM.Clone");
    di.grant("/vms/100", "bo", "PVETemplateUser", true).await.unwrap();
    assert!(bo.on("/vms/100").await.unwrap().contains("VM.PowerMgmt"));

    let seen =
        bo.users().list_users(bo.request(api::ListUsersRequest::default())).await.unwrap().into_inner().users;
    assert_eq!(seen.iter().map(|user| user.id.as_str()).collect::<Vec<_>>(), ["bo@pve"]);
    assert!(
        bo.permissions()
            .list_acl(bo.request(api::ListAclRequest::default()))
            .await
            .unwrap()
            .into_inner()
            .entries
            .is_empty()
    );
    let mut request = api::ListUsersRequest { page_size: 4, ..Default::default() };
    request.page_token =
        di.users().list_users(di.request(request.clone())).await.unwrap().into_inner().next_page_token;
    let last = di.users().list_users(di.request(request)).await.unwrap().into_inner();
    assert_eq!((last.users[0].id.as_str(), last.next_page_token.as_str()), ("root@pam", ""));
}

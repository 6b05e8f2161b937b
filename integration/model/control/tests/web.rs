//! Browsers: logging in, what a session may do, at this node and at others.

use gatewayd::authz::Rule;
use http_body_util::BodyExt as _;
use quorate_daemon::client::DaemonChannel;
use quorate_proto::{
    config::v1::{ListRequest, PutRequest, config_service_client::ConfigServiceClient},
    gateway::v1::{
        CreateLoginLinkRequest, DeleteUserRequest, EndSessionsRequest, GetNodeRequest, GetSessionRequest,
        LogInRequest, LogOutRequest, Role, Session, SetUserRequest,
        access_service_client::AccessServiceClient,
        cluster_service_client::ClusterServiceClient,
        log_in_request::{Password, Proof},
    },
};
use tonic::{Code, Request, Status, body::Body};
use tower::ServiceExt as _;

use super::callers::methods;
use crate::testing::{TestNode, World, pair, reason};

/// The page in a browser: the headers that a browser adds, and its cookie.
pub(super) struct Page {
    pub(super) channel: DaemonChannel,
    cookie: String,
}

impl Page {
    pub(super) async fn open(node: &TestNode) -> Self {
        Self { channel: node.remote(None).await, cookie: String::new() }
    }

    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("origin", "https://member".parse().unwrap());
        request.metadata_mut().insert("sec-fetch-site", "same-origin".parse().unwrap());
        if !self.cookie.is_empty() {
            request.metadata_mut().insert("cookie", self.cookie.parse().unwrap());
        }
        request
    }

    fn access(&self) -> AccessServiceClient<DaemonChannel> {
        AccessServiceClient::new(self.channel.clone())
    }

    pub(super) async fn log_in(&mut self, proof: Proof) -> Result<Session, Status> {
        let answer = self.access().log_in(self.request(LogInRequest { proof: Some(proof) })).await?;
        let cookie = answer.metadata().get("set-cookie").unwrap().to_str().unwrap().to_owned();
        for needed in ["__Host-", "; Secure", "; HttpOnly", "; SameSite=Strict", "; Path=/", "; Max-Age="] {
            assert!(cookie.contains(needed), "{cookie}");
        }
        self.cookie = cookie.split(';').next().unwrap().to_owned();
        Ok(answer.into_inner().session.unwrap())
    }

    pub(super) async fn session(&self) -> Result<Session, Status> {
        let answer = self.access().get_session(self.request(GetSessionRequest {})).await?;
        Ok(answer.into_inner().session.unwrap())
    }

    /// The same browser at another node.
    pub(super) async fn at(&self, node: &TestNode) -> Self {
        Self { channel: node.remote(None).await, cookie: self.cookie.clone() }
    }
}

pub(super) fn operator(node: &TestNode) -> AccessServiceClient<DaemonChannel> {
    AccessServiceClient::new(node.local())
}

pub(super) async fn link(node: &TestNode, role: Role) -> Proof {
    let request = CreateLoginLinkRequest { lifetime: None, role: role.into() };
    let url = operator(node).create_login_link(request).await.unwrap().into_inner().url;
    Proof::Link(url.split_once("/#login=").unwrap().1.to_owned())
}

pub(super) fn password(user: &str, password: &str) -> Proof {
    Proof::Password(Password { user: user.into(), password: password.into() })
}

pub(super) async fn set_user(node: &TestNode, name: &str, role: Role, password: &str) {
    let request = SetUserRequest { name: name.into(), role: role.into(), password: password.into() };
    operator(node).set_user(request).await.unwrap();
}

#[tokio::test]
async fn a_link_logs_in_once_and_its_session_is_good_at_every_node_until_it_is_ended() {
    let (_world, n1, n2) = pair().await;
    let mut page = Page::open(&n1).await;
    let proof = link(&n1, Role::Unspecified).await;

    let session = page.log_in(proof.clone()).await.unwrap();

    assert_eq!((session.user.as_str(), session.role()), ("root@pam", Role::Administrator));
    assert_eq!((session.node.as_str(), session.cluster.as_str()), ("n1", "demo"));
    assert_eq!(reason(&Page::open(&n1).await.log_in(proof).await.unwrap_err()), "LOGIN_REFUSED");
    let there = page.at(&n2).await;
    assert_eq!(there.session().await.unwrap().node, "n2");

    // To a node that has not this cookie the page takes its session along.
    let mut elsewhere = Page::open(&n2).await;
    elsewhere.log_in(Proof::Handover(session.handover.clone())).await.unwrap();
    let as_cookie = Page { cookie: format!("__Host-quorate={}", session.handover), ..page.at(&n2).await };
    assert_eq!(as_cookie.session().await.unwrap_err().code(), Code::Unauthenticated);

    let answer = page.access().log_out(page.request(LogOutRequest {})).await.unwrap().into_inner();
    assert!(!answer.only_here);
    for ended in [page, there, elsewhere] {
        assert_eq!(ended.session().await.unwrap_err().code(), Code::Unauthenticated);
    }
}

#[tokio::test]
async fn a_user_logs_in_with_its_password_and_loses_everything_with_its_role() {
    let (_world, n1, n2) = pair().await;
    set_user(&n1, "alice", Role::Administrator, "correct horse").await;
    let mut page = Page::open(&n2).await;
    for (user, secret) in [("alice", "wrong horse"), ("bob", "correct horse"), ("root@pam", ""), ("a b", "x")]
    {
        let refused = page.log_in(password(user, secret)).await.unwrap_err();
        assert_eq!(
            (refused.code(), reason(&refused).as_str()),
            (Code::Unauthenticated, "LOGIN_REFUSED"),
            "{user}"
        );
    }
    assert_eq!(page.log_in(password("alice", "correct horse")).await.unwrap().user, "alice@pve");

    set_user(&n1, "alice@pve", Role::Auditor, "").await;
    assert_eq!(page.session().await.unwrap().role(), Role::Auditor, "at once, in the session that there is");
    set_user(&n1, "alice", Role::Unspecified, "another horse").await;
    assert_eq!(
        page.session().await.unwrap_err().code(),
        Code::Unauthenticated,
        "a new password ends sessions"
    );
    page.log_in(password("alice", "another horse")).await.unwrap();
    operator(&n1).end_sessions(EndSessionsRequest::default()).await.unwrap();
    assert_eq!(page.session().await.unwrap_err().code(), Code::Unauthenticated);
    page.log_in(password("alice", "another horse")).await.unwrap();
    operator(&n1).delete_user(DeleteUserRequest { name: "alice".into() }).await.unwrap();
    assert_eq!(page.session().await.unwrap_err().code(), Code::Unauthenticated);
    assert!(page.log_in(password("alice", "another horse")).await.is_err());
}

#[tokio::test]
async fn who_guesses_has_to_wait_and_a_link_still_works() {
    let node = TestNode::start(&World::new(), "n1", true).await;
    node.create().await.unwrap();
    let mut page = Page::open(&node).await;
    let mut refused = Status::ok("");
    for _ in 0..=10 {
        refused = page.log_in(password("alice", "guessed it?")).await.unwrap_err();
    }
    assert_eq!((refused.code(), reason(&refused).as_str()), (Code::ResourceExhausted, "TOO_MANY_ATTEMPTS"));
    page.log_in(link(&node, Role::Unspecified).await).await.unwrap();
}

#[tokio::test]
async fn an_auditor_is_let_in_where_the_rules_say_so_and_nowhere_else() {
    let node = TestNode::start(&World::new(), "n1", true).await;
    node.create().await.unwrap();
    let mut page = Page::open(&node).await;
    page.log_in(link(&node, Role::Auditor).await).await.unwrap();
    for (path, rule) in methods() {
        // It would end the session.
        if path.ends_with("/LogOut") {
            continue;
        }
        let headers = page.request(()).metadata().clone().into_headers();
        let status = super::callers::call_with(page.channel.clone(), &path, headers).await;
        let refused = status.code() == Code::PermissionDenied
            && quorate_daemon::status::reason(&status).is_some_and(|r| r.reason == "PERMISSION_DENIED");
        let open = matches!(rule, Rule::Read | Rule::Session | Rule::AnyAuthenticated | Rule::Public);
        // It needs no credentials, but rejects every browser except an administrator's.
        let open = open && !path.ends_with("/RequestJoinToken");
        // It only reads, but is for those who may migrate.
        let open = open && !path.ends_with("/GetMobility");
        // They need `Sys.Syslog`.
        let open = open
            && !["/ReadJournal", "/ReadFirewallLog", "/GetReport"].iter().any(|name| path.ends_with(name));
        assert_eq!(refused, !open, "{path}: {status:?}");
    }
}

#[tokio::test]
async fn the_page_of_somebody_else_has_neither_the_cookie_nor_the_browsers_certificate() {
    let (_world, n1, n2) = pair().await;
    let mut page = Page::open(&n1).await;
    page.log_in(link(&n1, Role::Unspecified).await).await.unwrap();
    let with_certificate = n1.remote(Some(&n2.identity())).await;
    for channel in [page.channel.clone(), with_certificate.clone()] {
        let mut request = page.request(GetNodeRequest {});
        request.metadata_mut().insert("origin", "https://evil.example".parse().unwrap());
        let refused = ClusterServiceClient::new(channel).get_node(request).await.unwrap_err();
        assert_eq!((refused.code(), reason(&refused).as_str()), (Code::PermissionDenied, "FOREIGN_ORIGIN"));
    }
    // A browser with a node's certificate is whoever has logged in, not that node.
    let nobody = Page { channel: with_certificate, cookie: String::new() };
    assert_eq!(nobody.session().await.unwrap_err().code(), Code::Unauthenticated);
}

#[tokio::test]
async fn a_call_for_another_node_is_passed_on_and_judged_there_as_well() {
    let (_world, n1, n2) = pair().await;
    let name = |node: &str| node.parse().unwrap();
    let mut there = ClusterServiceClient::new(n1.local().at(&name("n2")));
    assert_eq!(there.get_node(GetNodeRequest {}).await.unwrap().into_inner().node_name, "n2");
    let gone =
        ClusterServiceClient::new(n1.local().at(&name("n9"))).get_node(GetNodeRequest {}).await.unwrap_err();
    assert_eq!((gone.code(), reason(&gone).as_str()), (Code::NotFound, "NODE_UNKNOWN"));

    let mut page = Page::open(&n1).await;
    page.log_in(link(&n1, Role::Auditor).await).await.unwrap();
    let mut tree = ConfigServiceClient::new(page.channel.clone().at(&name("n2")));
    tree.list(page.request(ListRequest::default())).await.unwrap();
    let write = PutRequest { path: "a".into(), ..PutRequest::default() };
    let refused = tree.put(page.request(write.clone())).await.unwrap_err();
    assert_eq!(reason(&refused), "PERMISSION_DENIED");

    // What the first gateway says of the user counts at the second one: a node's own call may write.
    let mut request = Request::new(write);
    request
        .metadata_mut()
        .insert(gatewayd::proxy::remote::BEHALF_HEADER, "auditor root@pam".parse().unwrap());
    let channel = n2.remote(Some(&n1.identity())).await;
    let refused = ConfigServiceClient::new(channel).put(request).await.unwrap_err();
    assert_eq!(reason(&refused), "PERMISSION_DENIED");
    drop(n2);
}

#[tokio::test]
async fn the_page_is_served_to_everybody_and_calls_come_as_grpc_web() {
    let node = TestNode::start(&World::new(), "n1", true).await;
    let channel = node.remote(None).await;
    let get = http::Request::get("/").header("accept-encoding", "gzip").body(Body::empty()).unwrap();
    let page = channel.clone().oneshot(get).await.unwrap();
    assert_eq!(page.status(), 200);
    assert!(page.headers()["content-security-policy"].to_str().unwrap().contains("frame-ancestors 'none'"));
    assert_eq!(page.headers()["content-encoding"], "gzip");

    let empty = http_body_util::Full::new(bytes::Bytes::from_static(&[0; 5]));
    let call = http::Request::post("/quorate.gateway.v1.AccessService/GetSession")
        .header("content-type", "application/grpc-web+proto")
        .header("origin", "https://member")
        .body(Body::new(empty))
        .unwrap();
    let answer = channel.oneshot(call).await.unwrap();
    assert_eq!(answer.headers()["content-type"], "application/grpc-web+proto");
    let status = answer.headers().get("grpc-status").map(|code| code.as_bytes().to_vec());
    let body = answer.into_body().collect().await.unwrap().to_bytes();
    let said = status.unwrap_or_else(|| body.to_vec());
    assert!(String::from_utf8_lossy(&said).contains("16"), "{said:?}");
}

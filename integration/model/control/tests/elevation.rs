//! Calls of a web session that the host's root password gives the rights of root.

use std::{fs, sync::Arc};

use gatewayd::{
    auth::elevation::{PASSWORD_HEADER, SECOND_FACTOR_HEADER},
    proxy::remote::BEHALF_HEADER,
};
use quorate_daemon::{Daemon, NodeConfig, Server, caller, client::DaemonChannel};
use quorate_proto::{
    access::v1::{CreateRecoveryKeysRequest, user_service_client::UserServiceClient},
    cluster::v1::{
        ApplyClusterNetworkRequest, ApplyNetworkRequest, network_service_client::NetworkServiceClient,
    },
    gateway::v1::{RequestJoinTokenRequest, Role, access_service_client::AccessServiceClient},
    guest::v1::{
        self as api,
        storage_config_service_client::StorageConfigServiceClient as Client,
        storage_config_service_server::{StorageConfigService, StorageConfigServiceServer},
    },
};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Request, Response, Status, metadata::MetadataValue};

use super::{
    privileges::{as_token, set_accounts},
    ui::logged_in,
    web::{Page, password, set_user},
};
use crate::testing::{TestNode, World, pair, reason};

/// The root password of n1; n2 has none.
const SECRET: &str = "höst secret";

type Answer<T> = Result<Response<T>, Status>;

/// A guestd that reports, as a warning, who calls and with which rights.
struct Witness;

fn testimony<T>(request: &Request<T>) -> Vec<String> {
    for header in [PASSWORD_HEADER, SECOND_FACTOR_HEADER] {
        assert!(!request.metadata().contains_key(header), "{header} has left the gateway");
    }
    let rights = if caller::sees_private(request) { "root" } else { "a login" };
    vec![format!("{} as {rights}", caller::of(request))]
}

#[tonic::async_trait]
impl StorageConfigService for Witness {
    async fn get_storage_status(
        &self,
        _: Request<api::GetStorageStatusRequest>,
    ) -> Answer<api::GetStorageStatusResponse> {
        Err(Status::unimplemented("fake"))
    }

    async fn get_storage_config(
        &self,
        _: Request<api::GetStorageConfigRequest>,
    ) -> Answer<api::GetStorageConfigResponse> {
        Err(Status::unimplemented("fake"))
    }

    async fn add_storage(&self, request: Request<api::AddStorageRequest>) -> Answer<api::AddStorageResponse> {
        Ok(Response::new(api::AddStorageResponse { warnings: testimony(&request) }))
    }

    async fn update_storage(
        &self,
        request: Request<api::UpdateStorageRequest>,
    ) -> Answer<api::UpdateStorageResponse> {
        Ok(Response::new(api::UpdateStorageResponse { warnings: testimony(&request) }))
    }

    async fn remove_storage(
        &self,
        request: Request<api::RemoveStorageRequest>,
    ) -> Answer<api::RemoveStorageResponse> {
        Ok(Response::new(api::RemoveStorageResponse { warnings: testimony(&request) }))
    }
}

/// Two nodes with a [`Witness`] each, and the session of the administrator alice at the first.
struct Scene {
    world: Arc<World>,
    n1: TestNode,
    n2: TestNode,
    alice: Page,
    _running: DropGuard,
}

async fn scene() -> Scene {
    let (world, n1, n2) = pair().await;
    let shutdown = CancellationToken::new();
    for (node, name) in [(&n1, "n1"), (&n2, "n2")] {
        let guestd = Daemon::new("guestd", node.root.clone(), NodeConfig::named(name.parse().unwrap()));
        let server = Server::new(&guestd).service(StorageConfigServiceServer::new(Witness));
        let (bound, shutdown) = (server.bind(&guestd.socket()).unwrap(), shutdown.clone());
        tokio::spawn(async move { bound.serve(shutdown).await });
    }
    let hash = gatewayd::auth::passwords::hash(SECRET).unwrap();
    fs::write(n1.root.as_path().join("etc/shadow"), format!("root:{hash}:1:0:99999:7:::\n")).unwrap();
    set_accounts(&world, &["script"], "acl:1:/:script@pve:Administrator:\n");
    set_user(&n1, "alice", Role::Administrator, "correct horse").await;
    let mut alice = Page::open(&n1).await;
    alice.log_in(password("alice", "correct horse")).await.unwrap();
    Scene { world, n1, n2, alice, _running: shutdown.drop_guard() }
}

fn with<T>(secret: &str, mut request: Request<T>) -> Request<T> {
    request.metadata_mut().insert_bin(PASSWORD_HEADER, MetadataValue::from_bytes(secret.as_bytes()));
    request
}

/// The testimony of a call, or the reason of its rejection.
fn outcome(result: Result<Vec<String>, Status>) -> String {
    result.map_or_else(|status| reason(&status), |warnings| warnings.concat())
}

async fn add(channel: &DaemonChannel, request: Request<()>) -> String {
    let response = Client::new(channel.clone()).add_storage(request.map(|()| Default::default())).await;
    outcome(response.map(|response| response.into_inner().warnings))
}

async fn update(channel: &DaemonChannel, request: Request<()>) -> String {
    let response = Client::new(channel.clone()).update_storage(request.map(|()| Default::default())).await;
    outcome(response.map(|response| response.into_inner().warnings))
}

/// The entries of the cluster log about a method, without the client's address.
fn logged(world: &World, method: &str) -> Vec<String> {
    let entries = world.cluster_store.log().into_iter().filter(|entry| entry.message.contains(method));
    entries.map(|entry| format!("{}: {}", entry.user, entry.message.split(';').next().unwrap())).collect()
}

#[tokio::test]
async fn the_root_password_lifts_the_restrictions_of_one_call_here_and_at_another_node() {
    let scene = scene().await;
    let page = &scene.alice;
    for channel in [page.channel.clone(), page.channel.clone().at(&"n2".parse().unwrap())] {
        assert_eq!(add(&channel, page.request(())).await, "PERMISSION_DENIED");
        assert_eq!(add(&channel, with("correct horse", page.request(()))).await, "LOGIN_REFUSED");
        assert_eq!(add(&channel, with(SECRET, page.request(()))).await, "alice@pve as root");
        assert_eq!(update(&channel, with(SECRET, page.request(()))).await, "alice@pve as root");
        assert_eq!(update(&channel, page.request(())).await, "alice@pve as a login");
    }
    let entries = [
        "alice@pve: authentication failure for AddStorage",
        "alice@pve: root password accepted for AddStorage",
    ];
    assert_eq!(logged(&scene.world, "AddStorage"), entries.repeat(2));

    // It is the password of the node that receives it.
    let there = page.at(&scene.n2).await;
    assert_eq!(add(&there.channel, with(SECRET, there.request(()))).await, "LOGIN_REFUSED");
}

#[tokio::test]
async fn other_callers_and_methods_are_rejected_before_the_password_is_checked() {
    let scene = scene().await;
    let (page, channel) = (&scene.alice, &scene.alice.channel);
    let auditor = logged_in(&scene.n1, Role::Auditor).await;
    let mut foreign = page.request(());
    foreign.metadata_mut().insert("origin", "https://other.example".parse().unwrap());
    for (request, expected) in [
        (Page::open(&scene.n1).await.request(()), "UNAUTHENTICATED"),
        (auditor.request(()), "PERMISSION_DENIED"),
        (as_token("script", ()), "PERMISSION_DENIED"),
        (foreign, "FOREIGN_ORIGIN"),
    ] {
        assert_eq!(add(channel, with(SECRET, request)).await, expected);
    }
    let unlisted = with(SECRET, page.request(api::RemoveStorageRequest::default()));
    let denied = Client::new(channel.clone()).remove_storage(unlisted).await.unwrap_err();
    assert_eq!(reason(&denied), "PERMISSION_DENIED");

    // Only a member can say that it has verified the password.
    let vouched = |mut request: Request<()>| {
        request.metadata_mut().insert(BEHALF_HEADER, "elevated alice@pve".parse().unwrap());
        request
    };
    for channel in [channel.clone(), channel.clone().at(&"n2".parse().unwrap())] {
        for request in [page.request(()), as_token("script", ())] {
            assert_eq!(add(&channel, vouched(request)).await, "PERMISSION_DENIED");
        }
    }
    let member = scene.n2.remote(Some(&scene.n1.identity())).await;
    assert_eq!(add(&member, vouched(Request::new(()))).await, "alice@pve as root");

    set_accounts(&scene.world, &["alice"], "acl:1:/:alice@pve:PVEDatastoreAdmin:\n");
    assert_eq!(update(channel, page.request(())).await, "alice@pve as a login");
    assert_eq!(add(channel, with(SECRET, page.request(()))).await, "PERMISSION_DENIED");
    assert_eq!(add(&member, vouched(Request::new(()))).await, "PERMISSION_DENIED");
    assert_eq!(logged(&scene.world, "Storage"), Vec::<String>::new());

    // The password does not replace the method's own privilege.
    set_accounts(&scene.world, &["alice"], "role:Settings:Sys.Modify:\nacl:1:/:alice@pve:Settings:\n");
    assert_eq!(add(channel, with(SECRET, page.request(()))).await, "PERMISSION_DENIED");
    assert_eq!(logged(&scene.world, "AddStorage").len(), 1);
}

#[tokio::test]
async fn wrong_passwords_count_together_with_those_of_joins() {
    let scene = scene().await;
    let page = &scene.alice;
    for _ in 0..5 {
        assert_eq!(add(&page.channel, with("guessed", page.request(()))).await, "LOGIN_REFUSED");
        let join = RequestJoinTokenRequest { root_password: "guessed".into(), ..Default::default() };
        let mut access = AccessServiceClient::new(page.channel.clone());
        assert_eq!(
            reason(&access.request_join_token(page.request(join)).await.unwrap_err()),
            "LOGIN_REFUSED"
        );
    }
    assert_eq!(add(&page.channel, with(SECRET, page.request(()))).await, "TOO_MANY_ATTEMPTS");
}

#[tokio::test]
async fn the_root_password_counts_only_with_the_second_factor_of_an_enabled_root() {
    let scene = scene().await;
    let page = &scene.alice;
    let elevate = async |code: &str| {
        let mut request = with(SECRET, page.request(()));
        request.metadata_mut().insert(SECOND_FACTOR_HEADER, code.parse().unwrap());
        add(&page.channel, request).await
    };
    let join = async |code: &str| {
        let (root_password, second_factor) = (SECRET.into(), code.into());
        let request = RequestJoinTokenRequest { root_password, node_name: "n3".into(), second_factor };
        let issued = AccessServiceClient::new(scene.n1.remote(None).await).request_join_token(request).await;
        issued.map_or_else(|status| reason(&status), |_| "issued".to_owned())
    };
    scene.world.cluster_store.put("domains.cfg", "pam: pam\n\ttfa type=oath\n");
    assert_eq!([elevate("").await, join("").await], ["LOGIN_REFUSED"; 2]);

    let request = CreateRecoveryKeysRequest { user: "root@pam".into(), ..Default::default() };
    let keys = UserServiceClient::new(scene.n1.local()).create_recovery_keys(request).await;
    let keys = keys.unwrap().into_inner().keys;
    assert_eq!([elevate("").await, join("").await], ["SECOND_FACTOR_REQUIRED"; 2]);
    assert_eq!([elevate(&keys[0]).await, join(&keys[1]).await], ["alice@pve as root", "issued"]);
    assert_eq!([elevate(&keys[1]).await, join(&keys[0]).await], ["SECOND_FACTOR_REQUIRED"; 2]);

    set_accounts(&scene.world, &["alice"], "user:root@pam:0:0::::::\nacl:1:/:alice@pve:Administrator:\n");
    assert_eq!([elevate(&keys[2]).await, join(&keys[3]).await], ["LOGIN_REFUSED"; 2]);
}

#[tokio::test]
async fn a_login_applies_a_network_change_only_with_the_root_password() {
    let scene = scene().await;
    let page = &scene.alice;
    let are_reserved = async |dry_run: bool, credentials: &dyn Fn() -> Request<()>| {
        let mut network = NetworkServiceClient::new(page.channel.clone());
        // Both requests are invalid, so that no test changes a network.
        let one = ApplyNetworkRequest { dry_run, digest: "stale".into(), ..Default::default() };
        let all = ApplyClusterNetworkRequest { dry_run, nodes: vec!["n9".into()], ..Default::default() };
        let one = network.apply_network(credentials().map(|()| one)).await.unwrap_err();
        let all = network.apply_cluster_network(credentials().map(|()| all)).await.unwrap_err();
        [one, all].map(|status| status.code() == tonic::Code::PermissionDenied)
    };
    assert_eq!(are_reserved(false, &|| page.request(())).await, [true; 2]);
    assert_eq!(are_reserved(false, &|| as_token("script", ())).await, [true; 2]);
    assert_eq!(are_reserved(true, &|| page.request(())).await, [false; 2]);
    assert_eq!(are_reserved(false, &|| with(SECRET, page.request(()))).await, [false; 2]);
}

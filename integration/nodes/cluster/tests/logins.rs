//! Web logins on real nodes, through TLS and a password: an administrator is not root, and imported users have exactly their rights.

#![allow(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

use std::{fmt::Debug, time::SystemTime};

use cluster_tests::{Lab, PATIENCE, cli, metrics::Page};
use playground::{Node, shell};
use quorate_daemon::{caller::DIGESTS_HEADER, client::DaemonChannel, status};
use quorate_pki::{ca::Subject, identity::IdentityStore, peer, tls};
use quorate_proto::{
    config::v1::{
        self as config, TransactOperation,
        config_service_client::ConfigServiceClient,
        status_service_client::StatusServiceClient,
        transact_operation::{Operation, Put},
    },
    gateway::v1::{
        LogInRequest,
        access_service_client::AccessServiceClient,
        log_in_request::{Password, Proof},
    },
    guest::v1::{
        self as guest, backup_service_client::BackupServiceClient,
        content_service_client::ContentServiceClient, guest_service_client::GuestServiceClient,
    },
};
use tonic::{Code, Request, Status};

const PASSWORD: &str = "correct horse";
const VM: &str = "nodes/hp2/qemu-server/100.conf";
const CONTAINER: &str = "nodes/hp2/lxc/201.conf";
const UNPRIVILEGED: &str = "rootfs: local:201/vm-201-disk-0.raw,size=8M\nunprivileged: 1\n";

/// A browser that has logged in.
struct Session {
    channel: DaemonChannel,
    cookie: String,
}

impl Session {
    async fn log_in(node: &Node, user: &str) -> Result<Self, Status> {
        let subject = Subject { name: node.name().parse().unwrap(), addresses: Vec::new() };
        let store = IdentityStore::open(node.root().state_dir(gatewayd::NAME), &subject, SystemTime::now());
        let config = tls::client_config(store.unwrap().current().ca_fingerprint().unwrap(), None).unwrap();
        let address = peer::with_port(&node.address().to_string());
        let channel = peer::connect(&address, config, PATIENCE).await.unwrap();
        let mut session = Self { channel, cookie: String::new() };
        let proof = Some(Proof::Password(Password { user: user.into(), password: PASSWORD.into() }));
        let request = session.request(LogInRequest { proof });
        let answer = AccessServiceClient::new(session.channel.clone()).log_in(request).await?;
        let cookie = answer.metadata().get("set-cookie").unwrap().to_str().unwrap();
        cookie.split(';').next().unwrap().clone_into(&mut session.cookie);
        Ok(session)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("origin", "https://member".parse().unwrap());
        if !self.cookie.is_empty() {
            request.metadata_mut().insert("cookie", self.cookie.parse().unwrap());
        }
        request
    }

    fn tree(&self) -> ConfigServiceClient<DaemonChannel> {
        ConfigServiceClient::new(self.channel.clone())
    }

    async fn put(&self, path: &str, content: &str) -> Result<(), Status> {
        let (path, content) = (path.to_owned(), content.to_owned().into());
        let request = config::PutRequest { path, content, make_parents: true, ..Default::default() };
        self.tree().put(self.request(request)).await.map(drop)
    }

    /// Checks that the gateway compares digests instead of reading the six account files after each write, and that only it can.
    async fn is_checked_by_digests(&self, node: &Node) {
        const WRITES: u32 = 60;
        let reads =
            async || Page::of(node).await.unwrap().sum(&["seconds_count", "configd", "ConfigService/Get\""]);
        let before = reads().await;
        for number in 0..WRITES {
            self.put("notes/draft", &number.to_string()).await.unwrap();
        }
        let after = reads().await;
        assert!(before > 0.0 && after - before < f64::from(5 * WRITES), "{before}, then {after} reads");

        let mut request = self.request(config::GetStatusRequest {});
        request.metadata_mut().insert(DIGESTS_HEADER, "user.cfg".parse().unwrap());
        assert!(!self.tree().get_status(request).await.unwrap().metadata().contains_key(DIGESTS_HEADER));
    }

    /// Checks that a content reaches a path neither by a write, nor by a transaction, nor by a rename.
    async fn cannot_write(&self, node: &Node, path: &str, content: &str) {
        let stored = async || cli::pvecm(node, &["cfg", "get", path]).await.out;
        let before = stored().await;
        is_reserved(self.put(path, content).await);
        let put = Put { path: path.into(), content: content.to_owned().into(), ..Put::default() };
        let operations = vec![TransactOperation { operation: Some(Operation::Put(put)) }];
        let transaction = config::TransactRequest { operations, ..Default::default() };
        is_reserved(self.tree().transact(self.request(transaction)).await);
        self.put("notes/draft", content).await.unwrap();
        let rename =
            config::RenameRequest { from: "notes/draft".into(), to: path.into(), ..Default::default() };
        is_reserved(self.tree().rename(self.request(rename)).await);
        assert_eq!(stored().await, before, "{path}");
    }
}

#[track_caller]
fn is_reserved<T: Debug>(answer: Result<T, Status>) {
    let denied = answer.expect_err("it is reserved for root");
    let reason = status::reason(&denied).map(|found| found.reason).unwrap_or_default();
    assert_eq!((denied.code(), reason.as_str()), (Code::PermissionDenied, "OPERATOR_ONLY"), "{denied:?}");
}

async fn set_password(node: &Node, arguments: &[&str]) {
    let said = cli::pipe(node, &format!("{PASSWORD}\n"), arguments).await;
    assert_eq!(said.code, Some(0), "{}", said.err);
}

fn entries(key: &str, value: &str) -> Vec<guest::ConfigEntry> {
    vec![guest::ConfigEntry { key: key.into(), value: value.into() }]
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrators_login_manages_the_cluster_and_reaches_no_host() {
    let lab = Lab::cluster(2).await;
    let (near, far) = (lab.node(1), lab.node(2));
    set_password(near, &["user", "add", "adm", "--role", "administrator"]).await;
    cli::put(near, "priv/canary", "secret").await;
    cli::put(near, CONTAINER, UNPRIVILEGED).await;
    cli::put(near, VM, "args: -no-shutdown\nmemory: 16\n\n[old]\nargs: -no-reboot\nmemory: 16\n").await;
    lab.settled(&lab.all()).await;
    let mut session = Session::log_in(near, "adm").await.unwrap();
    session.is_checked_by_digests(near).await;
    let outside = tempfile::tempdir().unwrap();
    let directory = outside.path().to_str().unwrap();

    // The guests are on the other node, so these calls are forwarded.
    let mut guests = GuestServiceClient::new(session.channel.clone());
    let set = |key: &str, value: &str| {
        session.request(guest::SetConfigRequest {
            vmid: 100,
            entries: entries(key, value),
            ..Default::default()
        })
    };
    guests.set_config(set("memory", "32")).await.unwrap();
    is_reserved(guests.set_config(set("args", "-S")).await);
    is_reserved(guests.set_config(set("scsi0", "local:201/vm-201-disk-0.raw")).await);
    let create = |key: &str, value: &str| {
        session.request(guest::CreateRequest {
            vmid: 101,
            entries: entries(key, value),
            ..Default::default()
        })
    };
    is_reserved(guests.create(create("hookscript", "local:snippets/x")).await);
    guests.create(create("memory", "16")).await.unwrap();
    let rollback = guest::RollbackSnapshotRequest { vmid: 100, name: "old".into(), ..Default::default() };
    is_reserved(guests.rollback_snapshot(session.request(rollback)).await);

    let mut archives = BackupServiceClient::new(session.channel.clone());
    let backup = guest::BackupRequest { vmid: 100, directory: directory.into(), ..Default::default() };
    is_reserved(archives.backup(session.request(backup)).await);
    let clone = guest::CloneGuestRequest { vmid: 100, new_vmid: 102, ..Default::default() };
    let cloned = async {
        let mut events = archives.clone_guest(session.request(clone)).await?.into_inner();
        while events.message().await?.is_some() {}
        Ok::<(), Status>(())
    };
    is_reserved(cloned.await);
    let config = shell::run_program(far, "qm", &["config", "100"], "").await.out;
    assert!(config.contains("memory: 32") && !config.contains("lock"), "{config}");
    lab.settled(&lab.all()).await;

    // It may add files to a storage of another node, but no program, and it cannot make a node fetch one.
    assert_eq!(
        shell::run_program(far, "pvesm", &["set", "local", "--content", "iso,snippets"], "").await.code,
        Some(0)
    );
    let mut content = ContentServiceClient::new(session.channel.clone().at(&far.name().parse().unwrap()));
    let upload = |kind: &str| {
        let file = Some(guest::NewFile {
            storage: "local".into(),
            content: kind.into(),
            filename: "a.iso".into(),
            ..Default::default()
        });
        session.request(tonic::codegen::tokio_stream::once(guest::UploadContentRequest {
            file,
            complete: true,
            ..Default::default()
        }))
    };
    is_reserved(content.upload_content(upload("snippets")).await);
    content.upload_content(upload("iso")).await.unwrap();
    assert!(far.root().as_path().join("var/lib/vz/template/iso/a.iso").exists());
    let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let download = session.request(guest::DownloadContentRequest {
        file: Some(guest::NewFile {
            storage: "local".into(),
            content: "snippets".into(),
            filename: "a.sh".into(),
            ..Default::default()
        }),
        url: format!("http://{}/a.sh", server.local_addr().unwrap()),
        ..Default::default()
    });
    is_reserved(async { content.download_content(download).await?.into_inner().message().await }.await);

    let ring = cli::done(near, &["cfg", "get", "corosync.conf"]).await;
    let other_key = ring.replace("totem {", &format!("totem {{\n  keyfile: {directory}/key"));
    for (path, content) in [
        (CONTAINER, format!("{UNPRIVILEGED}lxc.idmap:\n")),
        (CONTAINER, format!("{UNPRIVILEGED}lxc.hook.pre-start = true #:\n")),
        (CONTAINER, format!("{UNPRIVILEGED}mp0: {directory},mp=/mnt\n")),
        (VM, "args: -S\n".to_owned()),
        ("storage.cfg", format!("dir: t\n\tpath {directory}\n")),
        ("t/images/100/vm-100-disk-0.qcow2", String::new()),
        ("corosync.conf", other_key.clone()),
    ] {
        session.cannot_write(near, path, &content).await;
    }

    // The same through the other node.
    session.channel = session.channel.clone().at(&far.name().parse().unwrap());
    is_reserved(session.put("corosync.conf", &other_key).await);
    let edited = format!("memory: 64\n{UNPRIVILEGED}");
    session.put(CONTAINER, &edited).await.unwrap();
    assert_eq!(cli::done(far, &["cfg", "get", CONTAINER]).await, edited);
    let secret = config::GetRequest { path: "priv/canary".into(), ..Default::default() };
    assert_eq!(session.tree().get(session.request(secret)).await.unwrap_err().code(), Code::PermissionDenied);
    let all = config::ListRequest { recursive: true, ..Default::default() };
    let listed = session.tree().list(session.request(all)).await.unwrap().into_inner().entries;
    let paths: Vec<&str> = listed.iter().map(|entry| entry.path.as_str()).collect();
    assert!(paths.contains(&VM) && !paths.iter().any(|path| path.starts_with("priv")), "{paths:?}");
    assert_eq!(outside.path().read_dir().unwrap().count(), 0);
}

/// Runs `pveum`, and returns its output or its error message.
async fn pveum(node: &Node, line: &str, input: &str) -> Result<String, String> {
    let said = shell::run_program(node, "pveum", &line.split(' ').collect::<Vec<_>>(), input).await;
    if said.code == Some(0) { Ok(said.out) } else { Err(said.err) }
}

#[tokio::test(flavor = "multi_thread")]
async fn imported_users_have_exactly_their_rights_and_pveum_changes_them() {
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let users = "user:di@pve:1:0:::::x:\nuser:fa@pve:1:0::::::\n\
                 acl:1:/:di@pve,fa@pve:Administrator:\nacl:1:/vms/100:fa@pve:NoAccess:\n";
    cli::put(node, "user.cfg", users).await;
    cli::put(node, "priv/tfa.cfg", r#"{"users":{"di@pve":{"webauthn":[{"id":"w1"}]}}}"#).await;
    for vmid in [100, 101] {
        cli::put(node, &format!("nodes/hp1/qemu-server/{vmid}.conf"), "memory: 16\n").await;
    }
    let ok = async |line: &str| pveum(node, line, PASSWORD).await.unwrap();
    let visible = async |session: &Session| {
        let mut client = StatusServiceClient::new(session.channel.clone());
        let guests = client
            .list_guests(session.request(config::ListGuestsRequest::default()))
            .await
            .unwrap()
            .into_inner()
            .guests;
        guests.iter().map(|guest| guest.vmid).collect::<Vec<_>>()
    };

    set_password(node, &["user", "passwd", "di"]).await;
    let denied = Session::log_in(node, "di").await.map(drop).unwrap_err();
    assert!(
        denied.code() == Code::Unauthenticated && denied.message().contains("second factor"),
        "{denied:?}"
    );
    assert!(cli::pvecm(node, &["user", "list"]).await.err.contains("di@pve cannot log in"));
    let doctor = cli::pvecm(node, &["doctor"]).await;
    assert!(doctor.out.contains("LOGIN_RESTRICTED") && doctor.out.contains("di@pve"), "{doctor:?}");
    ok("user tfa delete di --id w1").await;
    Session::log_in(node, "di").await.unwrap();

    ok("passwd root@pam").await;
    let root = Session::log_in(node, "root@pam").await.unwrap();
    let secret = root.request(config::GetRequest { path: "priv/shadow.cfg".into(), ..Default::default() });
    assert_eq!(root.tree().get(secret).await.unwrap_err().code(), Code::PermissionDenied);
    is_reserved(root.put("nodes/hp1/qemu-server/100.conf", "args: -S\n").await);

    ok("passwd fa").await;
    assert_eq!(visible(&Session::log_in(node, "fa").await.unwrap()).await, [101]);

    for line in [
        "groupadd ops",
        "useradd al@example.org -group ops -password",
        "role add Look --privs VM.Audit",
        "pool add dev",
        "pool add test",
        "pool modify dev --vms 100 --storage local",
        "aclmod /pool/dev -group ops -role Look",
    ] {
        ok(line).await;
    }
    let al = Session::log_in(node, "al@example.org").await.unwrap();
    assert_eq!(visible(&al).await, [100]);
    assert!(ok("user token add al@example.org t --privsep 0").await.contains("al@example.org@pve!t"));
    let table = ok("user token permissions al@example.org t --path /vms/100 --noborder 1").await;
    assert!(
        table.lines().any(|line| line.split_whitespace().take(2).eq(["/vms/100", "VM.Audit"])),
        "{table}"
    );
    for (line, reason) in [
        ("pool modify test --vms 100", "ACCESS_ENTRY_IN_USE"),
        ("pool delete dev", "ACCESS_ENTRY_IN_USE"),
        ("pool modify dev --vms 102", "VM 102 does not exist"),
        ("group add ops", "ACCESS_ENTRY_EXISTS"),
        ("acl modify / --users nobody --roles Look", "USER_UNKNOWN"),
        ("acl modify /vm/100 --users fa --roles Look", "invalid ACL path"),
        ("role modify Look --privs VM.Look", "invalid privilege"),
    ] {
        let error = pveum(node, line, "").await.unwrap_err();
        assert!(error.contains(reason), "{line}: {error}");
    }

    // A busy caller is checked without a query to configd, and still loses a privilege with its next call.
    let queries = async || {
        Page::of(node).await.unwrap().sum(&["seconds_count", "configd", "ConfigService/GetStatus\""])
    };
    let before = queries().await;
    for _ in 0..200 {
        assert_eq!(visible(&al).await, [100]);
    }
    let after = queries().await;
    assert!(before > 0.0 && after - before < 100.0, "{before}, then {after} queries");
    for (pool, guests) in [("test", &[][..]), ("dev", &[100]), ("test", &[])] {
        ok(&format!("pool modify {pool} --vms 100 --allow-move")).await;
        assert_eq!(visible(&al).await, guests);
    }
}

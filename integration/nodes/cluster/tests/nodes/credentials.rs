//! `pvecm add` with the root password and with `--use_ssh`. The accounts are files below the nodes' roots, and sshd runs in the
//! test's own namespaces.

use std::{fs, path::Path, process::Stdio, thread};

use cluster_tests::{Lab, PATIENCE, cli, networks, wait};
use playground::Node;
use quorate_pki::{ca, fingerprint::Fingerprint, peer, tls};
use quorate_proto::gateway::v1::{RequestJoinTokenRequest, access_service_client::AccessServiceClient};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    process::Command,
};
use tonic::{Code, Request};

use super::refused;
use crate::qdevice_ssh::{SSHD, generate_key, isolate, run};

const PASSWORD: &str = "correct horse";

/// Creates a cluster on a node whose root has [`PASSWORD`]; returns the fingerprint of its certificate.
async fn create_with_password(member: &Node) -> Fingerprint {
    let hash = gatewayd::auth::passwords::hash(PASSWORD).unwrap();
    fs::write(member.root().as_path().join("etc/shadow"), format!("root:{hash}:20000:0:99999:7:::\n"))
        .unwrap();
    cli::done(member, &["create", "lab"]).await;
    let published = cli::done(member, &["cfg", "get", "nodes/hp1/pve-ssl.pem"]).await;
    Fingerprint::of(&ca::certificates(&published).unwrap()[0])
}

/// Runs `pvecm add` on a terminal, and types the password and the answer when asked. Returns what the terminal showed.
async fn add_on_terminal(node: &Node, member: &str, answer: &str) -> String {
    let mut command = Command::from(node.command("script"));
    command.args(["-qefc", &format!("tty; pvecm add {member}"), "/dev/null"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let (mut keyboard, mut screen) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
    let mut shown = String::new();
    for (prompt, typed) in [("token): ", PASSWORD), ("(yes/no)? ", answer)] {
        while !shown.ends_with(prompt) {
            let byte = tokio::time::timeout(PATIENCE, screen.read_u8()).await;
            shown.push(
                byte.ok().and_then(Result::ok).unwrap_or_else(|| panic!("no '{prompt}': {shown}")).into(),
            );
        }
        let terminal = shown.lines().next().unwrap().trim();
        wait::until("echo to be off for the password only", async || {
            let modes = Command::new("stty").args(["-a", "-F", terminal]).output().await.unwrap().stdout;
            let is_silent = String::from_utf8_lossy(&modes).split_whitespace().any(|mode| mode == "-echo");
            (is_silent == (typed == PASSWORD)).then_some(()).ok_or("the other mode")
        })
        .await;
        keyboard.write_all(format!("{typed}\n").as_bytes()).await.unwrap();
    }
    screen.read_to_string(&mut shown).await.unwrap();
    shown
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_joins_with_the_root_password_once_the_fingerprint_is_confirmed() {
    let lab = Lab::nodes(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    let fingerprint = create_with_password(first).await.to_string();
    let member = first.address().to_string();
    let piped = async |password: &str, fingerprint: &str| {
        cli::pipe(third, &format!("{password}\n"), &["add", &member, "--fingerprint", fingerprint]).await
    };

    let declined = add_on_terminal(second, &member, "no").await;
    assert!(declined.contains(&fingerprint) && declined.contains("NOT_CONFIRMED"), "{declined}");
    assert!(piped(PASSWORD, &["ab"; 32].join(":")).await.err.contains("FINGERPRINT_MISMATCH"));
    assert!(cli::pipe(third, PASSWORD, &["add", &member]).await.err.contains("TOKEN_MISSING"));
    assert!(!cli::done(first, &["log"]).await.contains("rhost"), "the member saw no password");
    assert!(piped("wrong", &fingerprint).await.err.contains("LOGIN_REFUSED"));
    assert!(cli::done(first, &["log"]).await.contains("authentication failure for a join"));

    for (option, code) in [(&["--dry-run"][..], 0), (&["--nodeid", "1"], 255)] {
        let add = [&["add", &member, "--fingerprint", &fingerprint][..], option].concat();
        let said = cli::pipe(third, PASSWORD, &add).await;
        assert_eq!(said.code, Some(code), "{said:?}");
        assert!(!cli::done(first, &["token", "list"]).await.contains("hp3"), "{option:?} left a token");
    }

    let shown = add_on_terminal(second, &member, "yes").await;
    assert!(shown.contains("is a member of cluster 'lab'") && !shown.contains(PASSWORD), "{shown}");
    let said = piped(PASSWORD, &fingerprint).await;
    assert_eq!(said.code, Some(0), "{said:?}");
    lab.settled(&lab.all()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_browser_gets_no_join_token_and_wrong_passwords_are_throttled() {
    let lab = Lab::nodes(1).await;
    let member = lab.node(1);
    let config = tls::client_config(create_with_password(member).await, None).unwrap();
    let channel =
        peer::connect(&peer::with_port(&member.address().to_string()), config, PATIENCE).await.unwrap();
    let code = async |password: &str, origin: Option<&str>| {
        let message = RequestJoinTokenRequest {
            root_password: password.into(),
            node_name: "hp2".into(),
            ..Default::default()
        };
        let mut request = Request::new(message);
        if let Some(origin) = origin {
            request.metadata_mut().insert("origin", origin.parse().unwrap());
        }
        let response = AccessServiceClient::new(channel.clone()).request_join_token(request).await;
        response.map_or_else(|status| status.code(), |_| Code::Ok)
    };

    assert_eq!(code(PASSWORD, Some("https://member")).await, Code::PermissionDenied);
    assert_eq!(code(PASSWORD, None).await, Code::Ok);
    assert_eq!(cli::done(member, &["token", "list"]).await.matches("hp2").count(), 1);
    for _ in 0..10 {
        assert_eq!(code("wrong", None).await, Code::Unauthenticated);
    }
    assert_eq!(code(PASSWORD, None).await, Code::ResourceExhausted);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_can_refuse_all_passwords() {
    let lab = Lab::nodes(2).await;
    let member = lab.node(1);
    let settings = fs::read_to_string(member.root().node_toml()).unwrap();
    fs::write(member.root().node_toml(), settings + "password_join = false\n").unwrap();
    member.kill(Some("gatewayd")).await.unwrap();
    member.start().await.unwrap();
    let (fingerprint, address) =
        (create_with_password(member).await.to_string(), member.address().to_string());

    let said = cli::pipe(lab.node(2), PASSWORD, &["add", &address, "--fingerprint", &fingerprint]).await;

    assert!(said.err.contains("LOGIN_REFUSED") && said.err.contains("password_join"), "{said:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_outside_the_ring_network_warns() {
    if !networks::possible() {
        return;
    }
    let lab = Lab::in_networks(&["hp1", "hp2"], &["192.168.30", "10.10.10"]).await;
    let (first, second) = (lab.node(1), lab.node(2));
    cli::done(first, &["create", "lab", "--link0", "10.10.10.1"]).await;
    let token = cli::token(first).await;
    let add = ["add", "192.168.30.1", "--token", &token, "--dry-run"];

    let said = cli::pvecm(second, &add).await;
    for expected in ["192.168.30.2/24 is outside the cluster's ring network", "this node has 10.10.10.2"] {
        assert!(said.err.contains(expected), "{said:?}");
    }
    let said = cli::pvecm(second, &[&add[..], &["--link0", "10.10.10.2"]].concat()).await;
    assert!(said.code == Some(0) && !said.err.contains("outside"), "{said:?}");
}

async fn join_over_ssh(home: &Path) {
    run("ip", &["link", "set", "lo", "up"]).await;
    let lab = Lab::nodes(2).await;
    let (first, second) = (lab.node(1), lab.node(2));
    cli::done(first, &["create", "lab"]).await;
    let (member, ssh_dir) = (first.address().to_string(), home.join(".ssh"));
    fs::create_dir(&ssh_dir).unwrap();
    let user_key = generate_key(&ssh_dir.join("id_ed25519")).await;
    let host_key = generate_key(Path::new("/etc/ssh/ssh_host_ed25519_key")).await;
    fs::write(ssh_dir.join("known_hosts"), format!("{member} {host_key}")).unwrap();
    let (bin_dir, root) = (playground::bin_dir().unwrap(), first.root().as_path().display());
    let environment = format!("SetEnv=PATH={} QUORATE_ROOT={root}", bin_dir.display());
    let mut sshd = Command::new(SSHD);
    sshd.args(["-D", "-e", "-f", "/dev/null", "-o", &format!("ListenAddress={member}"), "-o", &environment]);
    // Otherwise ssh would prompt on the terminal of whoever runs the test.
    sshd.args(["-o", "AuthenticationMethods=publickey"]);
    let _sshd = sshd.stdin(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    wait::until("sshd to listen", async || TcpStream::connect((first.address(), 22)).await).await;
    let own = second.address().to_string();
    let add = ["add", &member, "-use_ssh", "-link0", &own];

    assert!(refused(second, &add, "INVALID_PARAMETERS").await.contains("Permission denied"));
    fs::write(ssh_dir.join("authorized_keys"), user_key).unwrap();
    cli::done(second, &[&add[..], &["--dry-run"]].concat()).await;
    assert!(!cli::done(first, &["token", "list"]).await.contains("hp2"), "the dry run left a token");
    cli::done(second, &add).await;

    lab.settled(&lab.all()).await;
}

#[test]
fn a_node_joins_over_ssh_with_an_authorized_key() {
    if !networks::possible() {
        return;
    }
    if !Path::new(SSHD).exists() {
        return test_support::skip::not_tested("needs sshd (scripts/install-deps system)");
    }
    let home = tempfile::tempdir().unwrap();
    let isolated = || {
        isolate(home.path());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(join_over_ssh(home.path()));
    };
    // On a new thread, because the test harness may reuse this one.
    thread::scope(|scope| drop(scope.spawn(isolated)));
}

//! `pvecm qdevice setup --use_ssh` against a real sshd, corosync-qnetd-certutil and corosync-qnetd.
//!
//! These use fixed ports and paths, so the test runs in its own network and mount namespaces, with its own users and keys.

use std::{fs, path::Path, process::Stdio, thread};

use cluster_tests::{Lab, cli, networks, wait};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use quorate_proto::quorum::v1::quorum_device::Vote;
use tokio::{net::TcpStream, process::Command};

/// sshd must be started by its absolute path.
pub(crate) const SSHD: &str = "/usr/sbin/sshd";
pub(crate) const QNETD_DIR: &str = "/etc/corosync/qnetd";

/// Moves this thread, and all that it starts, into new namespaces in which root's home is `home`.
pub(crate) fn isolate(home: &Path) {
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).expect("new namespaces");
    let attach = |source: &Path, target: &str, flags| {
        let mounted = mount(Some(source), target, Some("tmpfs"), flags, None::<&str>);
        mounted.unwrap_or_else(|error| panic!("cannot mount {target}: {error}"));
    };
    let none = Path::new("none");
    // First, so that no mount below propagates to the host.
    attach(none, "/", MsFlags::MS_REC | MsFlags::MS_PRIVATE);
    for directory in ["/etc/ssh", QNETD_DIR, "/run"].into_iter().filter(|path| Path::new(path).exists()) {
        attach(none, directory, MsFlags::empty());
    }
    for directory in ["/run/sshd", "/run/corosync-qnetd"] {
        fs::create_dir(directory).expect("a new tmpfs");
    }
    // OpenSSH takes the home directory from passwd, not from $HOME. The host's shadow file may lock root.
    let passwd = format!("root:*:0:0::{}:/bin/sh\nsshd:*:100:65534::/run/sshd:/bin/false\n", home.display());
    for (name, content) in [("passwd", passwd.as_str()), ("shadow", "root:*:::::::\n")] {
        fs::write(home.join(name), content).expect("a temporary directory");
        attach(&home.join(name), &format!("/etc/{name}"), MsFlags::MS_BIND);
    }
}

pub(crate) async fn run(program: &str, arguments: &[&str]) {
    let output = Command::new(program).args(arguments).output().await.expect("the program is installed");
    assert!(output.status.success(), "{program} {arguments:?}: {output:?}");
}

/// Generates a key pair and returns the public key.
pub(crate) async fn generate_key(path: &Path) -> String {
    run("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", &path.to_string_lossy()]).await;
    fs::read_to_string(path.with_extension("pub")).expect("ssh-keygen wrote it")
}

async fn set_up_over_ssh(home: &Path) {
    run("ip", &["link", "set", "lo", "up"]).await;
    let ssh_dir = home.join(".ssh");
    fs::create_dir(&ssh_dir).expect("a temporary directory");
    let user_key = generate_key(&ssh_dir.join("id_ed25519")).await;
    let host_key = generate_key(Path::new("/etc/ssh/ssh_host_ed25519_key")).await;
    fs::write(ssh_dir.join("known_hosts"), format!("127.0.0.1 {host_key}")).expect("a temporary directory");
    let mut sshd = Command::new(SSHD);
    sshd.args(["-D", "-e", "-f", "/dev/null", "-o", "ListenAddress=127.0.0.1"]);
    let _sshd = sshd.stdin(Stdio::null()).kill_on_drop(true).spawn().expect("sshd starts");
    let lab = Lab::cluster(2).await;
    wait::until("sshd to listen", async || TcpStream::connect("127.0.0.1:22").await).await;
    let setup = ["qdevice", "setup", "127.0.0.1", "--use_ssh"];

    let before = cli::done(lab.node(1), &["cfg", "get", "corosync.conf"]).await;
    let rejected = cli::pvecm(lab.node(1), &setup).await;
    assert_ne!(rejected.code, Some(0));
    for expected in ["Permission denied", "signing as root@127.0.0.1 failed"] {
        assert!(rejected.err.contains(expected), "{}", rejected.err);
    }
    assert_eq!(cli::done(lab.node(1), &["cfg", "get", "corosync.conf"]).await, before);

    fs::write(ssh_dir.join("authorized_keys"), user_key).expect("a temporary directory");
    // SSH is also the default.
    let printed = cli::done(lab.node(1), &setup[..3]).await;
    assert_eq!(printed, "the QNetd server 127.0.0.1 has 1 vote(s), algorithm ffsplit\n");

    // It can start only now that the setup has created its CA. It requires TLS with a client certificate.
    let mut qnetd = Command::new("corosync-qnetd");
    qnetd.args(["-f", "-l", "127.0.0.1", "-s", "req", "-c", "on"]);
    let _qnetd = qnetd.stdin(Stdio::null()).kill_on_drop(true).spawn().expect("corosync-qnetd starts");
    for node in lab.all() {
        wait::votes_until(node, "the QDevice's vote", |status| {
            status.total_votes == 3
                && status.device.as_ref().is_some_and(|device| device.vote() == Vote::Granted)
        })
        .await;
    }
}

#[test]
fn setup_over_ssh_needs_an_authorized_key_and_gets_a_certificate_that_the_server_accepts() {
    if !networks::possible() {
        return;
    }
    if !Path::new(SSHD).exists() || !Path::new(QNETD_DIR).exists() {
        return test_support::skip::not_tested("needs sshd and corosync-qnetd (scripts/install-deps system)");
    }
    let home = tempfile::tempdir().expect("a temporary directory");
    let isolated = || {
        isolate(home.path());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(set_up_over_ssh(home.path()));
    };
    // On a new thread, because the test harness may reuse this one.
    thread::scope(|scope| drop(scope.spawn(isolated)));
}

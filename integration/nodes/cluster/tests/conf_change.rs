//! A new corosync.conf: all members take it together, or none does; one that breaks the ring goes away by itself.

use std::{fs, net::UdpSocket, path::Path, process::Command};

use cluster_tests::{Lab, cli, mount, wait};
use playground::Node;

pub(crate) fn with_version(conf: &str, version: u64) -> String {
    let old = conf.lines().find(|line| line.contains("config_version")).expect("every file has a version");
    conf.replace(old, &format!("  config_version: {version}"))
}

/// Waits until the local file of a node has this version, and gives its text.
pub(crate) async fn local_version(node: &Node, version: u64) -> String {
    let line = format!("config_version: {version}\n");
    wait::until(&format!("{}: {line}", node.name()), async || {
        let text = fs::read_to_string(node.root().corosync_conf()).map_err(|error| error.to_string())?;
        if text.contains(&line) { Ok(text) } else { Err(text) }
    })
    .await
}

/// Waits until every node uses the file that the tree has, with this version.
pub(crate) async fn all_use(lab: &Lab, version: u64) {
    let text = local_version(lab.node(1), version).await;
    for node in lab.all() {
        assert_eq!(local_version(node, version).await, text, "{}", node.name());
        wait::until("the same file in the tree", async || {
            let said = cli::pvecm(node, &["cfg", "get", "corosync.conf"]).await;
            if said.out == text { Ok(()) } else { Err(format!("{said:?}")) }
        })
        .await;
    }
}

/// Whether a node has ever used a file of this version.
fn ever_used(node: &Node, version: u64) -> bool {
    let log = fs::read_to_string(node.log("configd")).expect("configd has a log");
    let is_it = |line: &str| {
        line.contains("replaced the local corosync.conf")
            && line.contains(&format!("config_version={version}"))
    };
    log.lines().any(is_it)
}

pub(crate) async fn cluster_log_says(node: &Node, words: &[&str]) {
    wait::until(&format!("{words:?} in the cluster log"), async || {
        let said = cli::pvecm(node, &["log"]).await;
        if words.iter().all(|word| said.out.contains(word)) { Ok(()) } else { Err(said.out) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_one_member_cannot_use_no_member_uses() {
    let lab = Lab::cluster(3).await;
    let conf = cli::done(lab.node(1), &["cfg", "get", "corosync.conf"]).await;
    // Only hp2 can see that: a ring with another cipher is built anew from the key.
    fs::remove_file(lab.node(2).root().authkey()).expect("there is a key");
    let bad = with_version(&conf, 100).replace("secauth: on", "secauth: on\n  crypto_hash: sha512");

    let told = cli::put_rolled_back(lab.node(3), &bad).await;
    assert!(told.contains("config_version 100 was rolled back") && told.contains("authkey"), "{told}");

    // The file before comes back with the next version; hp2 needs its key for that.
    cluster_log_says(lab.node(3), &["config_version 100 was rolled back", "authkey"]).await;
    for node in lab.all() {
        assert!(!ever_used(node, 100), "{}", node.name());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_breaks_the_ring_goes_away_by_itself() {
    let lab = Lab::cluster(2).await;
    let conf = cli::done(lab.node(1), &["cfg", "get", "corosync.conf"]).await;
    // Nobody can know before that no link comes up in time: it needs two answers to pings, one in ten minutes.
    let slow = "linknumber: 0\n    mcastport: 5499\n    knet_ping_interval: 600000";
    let bad = with_version(&conf, 100).replace("linknumber: 0", slow);
    assert!(bad.contains("mcastport"), "{bad}");

    // hp2 must roll back with the others, although it loses power while the file is on trial.
    let crash = async {
        local_version(lab.node(2), 100).await;
        lab.node(2).kill(None).await.expect("it runs");
        lab.node(2).start().await.expect("it starts");
    };
    let (told, ()) = tokio::join!(cli::put_rolled_back(lab.node(1), &bad), crash);
    assert!(told.contains("the ring did not re-form") && ever_used(lab.node(1), 100), "{told}");

    all_use(&lab, 101).await;
    lab.settled(&lab.all()).await;
    cluster_log_says(lab.node(1), &["config_version 100 was rolled back", "restored as version 101"]).await;
    let back = cli::done(lab.node(2), &["cfg", "get", "corosync.conf"]).await;
    assert!(!back.contains("mcastport"), "{back}");

    let warning = "warning[CONF_ROLLED_BACK]: corosync.conf of config_version 100 was rolled back: the ring";
    let doctor = cli::pvecm(lab.node(2), &["doctor"]).await.out;
    assert!(doctor.contains(warning), "{doctor}");
    for node in lab.all() {
        node.kill(Some("configd")).await.expect("it runs");
    }
    lab.settled(&lab.all()).await;
    let doctor = cli::pvecm(lab.node(2), &["doctor"]).await.out;
    assert!(doctor.contains(warning), "{doctor}");
    cli::put(lab.node(2), "corosync.conf", &with_version(&conf, 102)).await;
    all_use(&lab, 102).await;
    let doctor = cli::pvecm(lab.node(2), &["doctor"]).await.out;
    assert!(!doctor.contains("CONF_ROLLED_BACK"), "{doctor}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_that_another_program_has_is_found_before_the_ring_needs_it() {
    let lab = Lab::cluster(2).await;
    let conf = cli::done(lab.node(1), &["cfg", "get", "corosync.conf"]).await;
    let taken = UdpSocket::bind((lab.node(2).address(), 0)).expect("a port");
    let port = taken.local_addr().expect("bound").port();
    let bad =
        with_version(&conf, 100).replace("linknumber: 0", &format!("linknumber: 0\n    mcastport: {port}"));

    cli::put_rolled_back(lab.node(1), &bad).await;

    cluster_log_says(
        lab.node(1),
        &["config_version 100 was rolled back", "another program may be using the port"],
    )
    .await;
    assert!(lab.all().iter().all(|node| !ever_used(node, 100)));
}

#[tokio::test(flavor = "multi_thread")]
async fn votes_that_would_cost_the_quorum_are_taken_back() {
    for nodes in [1, 2] {
        let lab = Lab::cluster(nodes).await;
        let conf = cli::done(lab.node(1), &["cfg", "get", "corosync.conf"]).await;
        let bad = with_version(&conf, 100).replace("provider:", "expected_votes: 9\n  provider:");
        cli::put_rolled_back(lab.node(1), &bad).await;

        all_use(&lab, 101).await;
        lab.settled(&lab.all()).await;
    }
}

/// What the shell says to `mv corosync.conf.new corosync.conf` in the tree; nothing if it worked.
fn activate(at: &Path) -> String {
    let mv = Command::new("mv").args(["corosync.conf.new", "corosync.conf"]).current_dir(at).output();
    String::from_utf8_lossy(&mv.expect("there is mv").stderr).into_owned()
}

/// The procedure in pvecm(1) for editing the file, with what may go wrong on it: a forgotten version, a name
/// that nobody knows, and a node that is left without quorum.
#[tokio::test(flavor = "multi_thread")]
async fn the_file_is_edited_as_the_document_walks_through_it_and_every_slip_has_its_way_out() {
    if !mount::possible() {
        return;
    }
    let lab = Lab::cluster_apart(2).await;
    let at = mount::inside(lab.node(1)).await;
    let edit = |what: &str| {
        mount::shell(&at, &format!("cp corosync.conf corosync.conf.new; sed -i '{what}' corosync.conf.new"));
    };
    mount::shell(&at, "cp corosync.conf corosync.conf.bak");

    edit("s/debug: off/debug: on/");
    assert!(activate(&at).contains("Operation not permitted"), "the version was forgotten");
    let second = lab.node(2).address();
    edit(&format!(
        "s/config_version: .*/config_version: 50/; s/ring0_addr: {second}$/ring0_addr: nohost.invalid/"
    ));
    assert!(activate(&at).contains("Operation not permitted"), "a name that nobody knows");
    let unknown = fs::read_to_string(at.join("corosync.conf.new")).expect("it stays");
    let refused = cli::pipe(lab.node(1), &unknown, &["cfg", "put", "corosync.conf"]).await;
    assert!(refused.err.contains("'nohost.invalid' of node 'hp2' does not resolve"), "{refused:?}");
    edit("s/config_version: .*/config_version: 50/; s/debug: off/debug: on/");
    assert_eq!(activate(&at), "");
    all_use(&lab, 50).await;

    lab.node(2).kill(None).await.expect("it runs");
    mount::writable(&at, false).await;
    cli::done(lab.node(1), &["expected", "1", "--yes"]).await;
    mount::writable(&at, true).await;
    mount::shell(&at, "sed 's/config_version: .*/config_version: 51/' corosync.conf.bak > corosync.conf.new");
    assert_eq!(activate(&at), "", "what was there before comes back");
    local_version(lab.node(1), 51).await;

    lab.node(2).start().await.expect("it starts");
    all_use(&lab, 51).await;
    lab.settled(&lab.all()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_edit_without_a_higher_version_changes_nothing_and_is_named() {
    let lab = Lab::nodes(3).await;
    cli::done(lab.node(1), &["create", "lab"]).await;
    lab.join(lab.node(2)).await;
    local_version(lab.node(2), 3).await;
    let conf = cli::done(lab.node(1), &["cfg", "get", "corosync.conf"]).await;
    let local = lab.node(2).root().corosync_conf();
    fs::write(&local, format!("{conf}\n# by hand\n")).expect("writable");

    wait::until("a note that hp2 differs", async || {
        let said = cli::pvecm(lab.node(1), &["status"]).await;
        if said.err.contains("corosync.conf of hp2") { Ok(()) } else { Err(said.err) }
    })
    .await;
    assert_eq!(cli::done(lab.node(2), &["cfg", "get", "corosync.conf"]).await, conf);

    let token = cli::token(lab.node(1)).await;
    let member = lab.node(1).address().to_string();
    let link = ["link", "remove", "0", "--dry-run"];
    let add = ["add", &member, "--token", &token];
    let (removal, link, add) = tokio::join!(
        cli::pvecm(lab.node(2), &["delnode", "hp1", "--force"]),
        cli::pvecm(lab.node(1), &link),
        cli::pvecm(lab.node(3), &add)
    );
    for said in [removal, link, add] {
        let words = ["CONF_DIFFERS", "hp2 (", "set config_version to 4"];
        assert!(said.code == Some(255) && words.iter().all(|word| said.err.contains(word)), "{said:?}");
    }

    // The next change of the cluster's file replaces it.
    cli::put(lab.node(1), "corosync.conf", &with_version(&conf, 100)).await;
    assert_eq!(local_version(lab.node(2), 100).await, with_version(&conf, 100));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_lost_its_local_file_gets_it_back_and_writes_nothing_alone() {
    let lab = Lab::cluster(3).await;
    let lost = lab.node(3);
    let file = lost.root().corosync_conf();
    let before = std::fs::read(&file).expect("there is one");
    for node in lab.all() {
        node.kill(None).await.expect("it runs");
    }
    std::fs::remove_file(&file).expect("it was there");

    lost.start().await.expect("the node starts");
    let said = cli::pvecm(lost, &["cfg", "put", "alone"]).await;
    assert!(said.err.contains("error[NOT_QUORATE]"), "{said:?}");
    assert_eq!(std::fs::read(&file).expect("it is back"), before);
    for node in [lab.node(1), lab.node(2)] {
        node.start().await.expect("the node starts");
    }
    lab.settled(&lab.all()).await;
}

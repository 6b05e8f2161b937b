//! Of the two copies of corosync.conf, the higher valid version wins wherever it was written, and no copy undoes a removal.

use std::{fs, time::Duration};

use cluster_tests::{Lab, cli, mount, wait};
use playground::{Node, shell, votes::members};

use crate::conf_change::{all_use, cluster_log_says, local_version, with_version};

fn local(node: &Node) -> String {
    fs::read_to_string(node.root().corosync_conf()).expect("a member has one")
}

fn write_local(node: &Node, text: &str) {
    fs::write(node.root().corosync_conf(), text).expect("writable");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_removed_after_a_repair_of_the_local_files_is_out_and_no_file_brings_it_back() {
    let lab = Lab::cluster(3).await;
    let [first, second, gone] = [1, 2, 3].map(|number| lab.node(number));
    let repaired = with_version(&local(first), 10);
    for node in lab.all() {
        node.kill(None).await.expect("it runs");
        write_local(node, &repaired);
    }
    for node in [first, second] {
        node.start().await.expect("it starts");
    }
    wait::quorate_with(&[first, second], &[1, 2]).await;

    cli::done(first, &["delnode", "hp3"]).await;

    let without = local_version(second, 11).await;
    assert!(!without.contains("hp3"), "{without}");
    let key = |node: &Node| fs::read(node.root().authkey()).expect("there is a key");
    assert!(key(first) == key(second) && key(first) != key(gone));

    // The removed node returns with the highest version of all, and a member restarts with the same file.
    let stale = with_version(&repaired, 50);
    write_local(gone, &stale);
    gone.start().await.expect("it starts");
    second.kill(None).await.expect("it runs");
    write_local(second, &stale);
    second.start().await.expect("it starts");
    cluster_log_says(first, &["local corosync.conf of hp2 was rolled back", "lists node 'hp3'"]).await;
    assert_eq!(local(second), without);
    let kept = second.root().state_dir("configd").join("corosync.conf.replaced");
    assert_eq!(fs::read_to_string(kept).expect("the edit is kept"), stale);

    lab.settled(&[first, second]).await;
    cli::put(first, "priv/later", "later").await;
    assert_eq!(cli::done(first, &["cfg", "get", "corosync.conf"]).await, without);
    let alone = wait::votes_until(gone, "hp3 has a ring", |votes| votes.ring_present).await;
    assert_eq!((alone.quorate, members(&alone)), (false, vec![3]));
    assert_ne!(cli::pvecm(gone, &["cfg", "get", "priv/later"]).await.code, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_that_a_member_cannot_store_fails_and_completes_when_it_is_repeated() {
    let lab = Lab::cluster(3).await;
    let [first, second, gone] = [1, 2, 3].map(|number| lab.node(number));
    gone.kill(None).await.expect("it runs");
    lab.settled(&[first, second]).await;
    let obstacle = second.root().corosync_conf().with_added_extension("prepared");
    fs::create_dir(&obstacle).expect("no change is in progress");

    let said = cli::pvecm(first, &["delnode", "hp3"]).await;
    let words = ["CONF_ROLLED_BACK", "cannot store it", "priv/removed/hp3-", "repeat the command"];
    assert!(said.code == Some(255) && words.iter().all(|word| said.err.contains(word)), "{said:?}");
    wait::until("hp2 to refuse the restored file too", async || {
        let stored = cli::done(second, &["cfg", "get", "corosync.conf"]).await;
        let notes = cli::pvecm(second, &["status"]).await.err;
        if stored.contains("hp3") && notes.contains("is not applied") { Ok(()) } else { Err(notes) }
    })
    .await;

    fs::remove_dir(&obstacle).expect("it is empty");
    cli::done(first, &["delnode", "hp3"]).await;

    let without = cli::done(first, &["cfg", "get", "corosync.conf"]).await;
    assert!(!without.contains("hp3"), "{without}");
    wait::until("both members to use it", async || {
        let files = [first, second].map(local);
        if files.iter().all(|file| *file == without) { Ok(()) } else { Err(files.concat()) }
    })
    .await;
    let key = |node: &Node| fs::read(node.root().authkey()).expect("there is a key");
    assert!(key(first) == key(second) && key(first) != key(gone));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_file_drops_offline_nodes_only_where_delnode_has_no_quorum() {
    let lab = Lab::cluster(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    let whole = local(first);
    let without = |names: &[&str]| {
        let mut tree = corosync_conf::Tree::parse(&with_version(&whole, 20)).expect("a valid file");
        names.iter().for_each(|name| tree.remove_node(name).expect("it is listed"));
        tree.print()
    };
    third.kill(None).await.expect("it runs");
    lab.settled(&[first, second]).await;

    write_local(first, &without(&["hp3"]));
    cluster_log_says(second, &["local corosync.conf of hp1 was rolled back", "omits node 'hp3'"]).await;
    assert_eq!(local(first), whole);
    let has_recorded_override = || {
        let log = fs::read_to_string(first.log("configd")).expect("it has a log");
        log.contains("the local corosync.conf gives a minority quorum")
    };
    assert!(!has_recorded_override());

    second.kill(None).await.expect("it runs");
    wait::votes_until(first, "it is alone", |votes| votes.ring_present && !votes.quorate).await;
    write_local(first, &without(&["hp2", "hp3"]));
    cluster_log_says(first, &["(config_version 20) has replaced the cluster's; it omits hp2, hp3"]).await;
    cli::put(first, "after", "writable again").await;
    wait::until("the replica to record the override", async || {
        if has_recorded_override() { Ok(()) } else { Err("not in the log of configd") }
    })
    .await;
    let overridden = "(config_version 20) has overridden the quorum without a majority; missing: hp2, hp3";
    cluster_log_says(first, &[overridden]).await;
    wait::until("the audit entry", async || {
        let audit = cli::pvecm(first, &["cfg", "get", "priv/quorate/overrides.log"]).await.out;
        if audit.contains(overridden) { Ok(()) } else { Err(audit) }
    })
    .await;
    let doctor = cli::pvecm(first, &["doctor"]).await.out;
    assert!(doctor.contains(overridden) && !doctor.contains("is split"), "{doctor}");

    // The dropped nodes are a majority under their own file.
    tokio::try_join!(second.start(), third.start()).expect("they start");
    wait::until("doctor to report the split", async || {
        let doctor = cli::pvecm(first, &["doctor"]).await.out;
        if doctor.contains("accepts writes, with hp2, hp3") { Ok(()) } else { Err(doctor) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn at_run_time_a_newer_local_file_goes_to_all_and_an_older_or_damaged_one_is_replaced() {
    let lab = Lab::cluster(2).await;
    let node = lab.node(2);
    let old = local(node);

    let edited = with_version(&old, 20).replace("debug: off", "debug: on");
    write_local(node, &edited);
    local_version(lab.node(1), 20).await;
    all_use(&lab, 20).await;
    assert_eq!(local(lab.node(1)), edited);
    wait::until("the edited node's ring to use it", async || {
        let status = cli::pvecm(node, &["status"]).await.out;
        if status.contains("Config Version:   20") { Ok(()) } else { Err(status) }
    })
    .await;

    write_local(node, &old);
    assert_eq!(local_version(node, 20).await, edited);

    // A file that the ring cannot use stays for its author to correct.
    let unusable =
        with_version(&old, 21).replace(&format!("{}\n", lab.node(1).address()), "nohost.invalid\n");
    write_local(node, &unusable);
    wait::until("the cause", async || {
        let said = cli::pvecm(node, &["status"]).await.err;
        if said.contains("'nohost.invalid' of node 'hp1' does not resolve") { Ok(()) } else { Err(said) }
    })
    .await;
    assert_eq!((local(lab.node(1)), local(node)), (edited, unusable));

    node.kill(None).await.expect("it runs");
    write_local(node, "");
    node.start().await.expect("it starts");
    all_use(&lab, 20).await;
    lab.settled(&lab.all()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_in_local_mode_reaches_all_members() {
    if !mount::possible() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let node = lab.node(2);
    let edited = with_version(&local(node), 30).replace("debug: off", "debug: on");
    node.stop().await.expect("it ends");
    let said = shell::run_program(node, "pmxcfs", &["-l"], "").await;
    assert_eq!(said.code, Some(0), "{said:?}");
    mount::overwrite(&mount::of(node).await.join("corosync.conf"), edited.as_bytes()).expect("writable");
    mount::end_local_mode(node);

    node.start().await.expect("it starts");

    all_use(&lab, 30).await;
    assert_eq!(local(lab.node(1)), edited);
    lab.settled(&lab.all()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn edits_under_an_override_stay_and_so_does_the_override_until_its_end_is_logged() {
    let lab = Lab::cluster(2).await;
    let (node, away) = (lab.node(1), lab.node(2));
    away.kill(None).await.expect("it runs");
    wait::votes_until(node, "hp2 is missed", |votes| votes.ring_present && !votes.quorate).await;
    cli::done(node, &["expected", "1", "--for", "never"]).await;

    let moved = local(node).replace(&format!("{}\n", away.address()), &format!("{}\n", away.address_in(1)));
    let edited = with_version(&moved, 10);
    if mount::possible() {
        let at = mount::of(node).await;
        mount::writable(&at, true).await;
        mount::overwrite(&at.join("corosync.conf.new"), edited.as_bytes()).expect("writable");
        mount::shell(&at, "mv corosync.conf.new corosync.conf");
    } else {
        cli::put(node, "corosync.conf", &edited).await;
    }
    local_version(node, 10).await;
    // Nothing announces that no rollback is coming, so outlast the 10 s of a trial.
    tokio::time::sleep(Duration::from_secs(12)).await;
    assert_eq!(local(node), edited);
    // Another transport also rebuilds the ring.
    let plain = moved.replace("transport: knet", "transport: udpu").replace("secauth: on", "secauth: off");
    let plain = with_version(&plain.replace("  link_mode: passive\n", ""), 11);
    cli::put(node, "corosync.conf", &plain).await;

    wait::until("a quorate ring with the last edit", async || {
        let said = cli::pvecm(node, &["status"]).await;
        let fits = said.code == Some(0) && said.out.contains("udpu") && said.err.contains("overridden to 1");
        if fits { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
    assert_eq!(local(node), plain);
    let log = cli::done(node, &["log"]).await;
    assert!(!log.contains("has ended") && !log.contains("rolled back"), "{log}");

    cli::done(node, &["expected", "1", "--for", "1s"]).await;
    cluster_log_says(node, &["the override of the expected votes to 1 has ended: it expired"]).await;
    assert_eq!(cli::done(node, &["cfg", "get", "corosync.conf"]).await, plain);

    cli::done(node, &["expected", "1", "--for", "never"]).await;
    let record = node.root().state_dir("clusterd").join("override.json");
    wait::until("the override to be recorded", async || fs::metadata(&record)).await;
    node.kill(None).await.expect("it runs");
    node.start().await.expect("it starts");
    cluster_log_says(node, &["the override of the expected votes to 1 has ended: quorumd restarted"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_override_outlasts_an_edit_also_on_a_node_that_returned_after_it_was_set() {
    let lab = Lab::cluster(4).await;
    let (first, second) = (lab.node(1), lab.node(2));
    for node in &lab.all()[1..] {
        node.kill(None).await.expect("it runs");
    }
    wait::votes_until(first, "it is alone", |votes| votes.ring_present && votes.total_votes == 1).await;
    cli::done(first, &["expected", "1", "--for", "never"]).await;
    second.start().await.expect("it starts");
    lab.settled(&[first, second]).await;

    cli::put(second, "corosync.conf", &with_version(&local(first), 40)).await;

    local_version(first, 40).await;
    cli::put(first, "after", "still writable").await;
    for node in [first, second] {
        let votes = wait::votes_until(node, "it is quorate", |votes| votes.quorate).await;
        assert_eq!(votes.expected_override.map(|it| (it.expected_votes, it.expires)), Some((2, None)));
    }
}

//! Real containers of LXC on real nodes: their life, their ends, and their moves.

use cluster_tests::{Lab, cli, networks, wait};
use guest_tests::{
    containers::{
        TEMPLATE, counted, create, first_process, has_lxc, image, install_template, lives, monitor, pct,
        refused, status_is,
    },
    done, run, run_ok, run_refused,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;

#[tokio::test(flavor = "multi_thread")]
async fn a_container_is_made_started_changed_shut_down_and_removed() {
    if !has_lxc() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    // One whose files do not fit leaves nothing behind.
    install_template(node);
    refused(node, &["create", "101", TEMPLATE, "--rootfs", "local:0.001"], "VOLUME_FAILED").await;
    assert!(!image(node, "101").exists());
    create(node, "101", &["--onboot", "1"]).await;
    let config = pct(node, &["config", "101"]).await;
    assert!(
        config.contains("rootfs: local:101/vm-101-disk-0.raw,size=17M\n") && !config.contains("lock"),
        "{config}"
    );
    assert_eq!(cli::done(node, &["cfg", "get", "nodes/hp1/lxc/101.conf"]).await, config);
    // One number for machines and containers of all nodes.
    run_refused(other, "qm", &["create", "101", "--memory", "16"], "GUEST_EXISTS").await;
    run_refused(node, "qm", &["start", "101"], "GUEST_TYPE").await;
    refused(node, &["set", "101", "--mp0", "local:1,mp=/srv/../.."], "KEY_INVALID").await;

    // Typed at another node it starts where it belongs.
    pct(other, &["start", "101"]).await;
    counted(node, "101", 3).await;
    refused(node, &["start", "101"], "GUEST_RUNNING").await;
    refused(node, &["destroy", "101"], "GUEST_RUNNING").await;
    assert!(pct(node, &["list"]).await.contains("101        running                 counter\n"));
    assert_eq!(done(node, &["list"]).await, "", "it is no machine");
    assert!(cli::done(node, &["cfg", "get", "priv/lease/101"]).await.contains("node: hp1"));
    pct(node, &["set", "101", "--tty", "1", "--tags", "a"]).await;
    assert!(
        !pct(node, &["config", "101", "--current"]).await.contains("tty: 1\n"),
        "it waits for the next start"
    );

    pct(node, &["shutdown", "101"]).await;
    status_is(node, "101", "stopped").await;
    assert_eq!(lives(node, "101"), 1);
    pct(node, &["start", "101"]).await;
    assert!(pct(node, &["config", "101", "--current"]).await.contains("tty: 1\n"), "it took effect");
    pct(node, &["stop", "101"]).await;
    assert_eq!(pct(node, &["destroy", "101"]).await, "deleted local:101/vm-101-disk-0.raw\n");
    assert!(!image(node, "101").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_outlives_its_daemon_and_its_own_end_is_told() {
    if !has_lxc() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    create(node, "101", &[]).await;
    pct(node, &["start", "101"]).await;
    let before = (monitor(node, "101").await, first_process(node, "101").await);
    let daemon = node.pid("guestd");
    node.kill(Some("guestd")).await.expect("guestd runs");
    wait::until("a new guestd", async || match node.pid("guestd") {
        Some(new) if Some(new) != daemon => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    status_is(node, "101", "running").await;
    assert_eq!((monitor(node, "101").await, first_process(node, "101").await), before, "the same processes");
    counted(node, "101", 3).await;

    for (victim, word) in
        [(before.1, "its init process was terminated by a signal: Killed"), (0, "its monitor was killed")]
    {
        let victim = if victim == 0 { monitor(node, "101").await } else { victim };
        kill(Pid::from_raw(victim), Signal::SIGKILL).expect("it runs");
        status_is(node, "101", "stopped").await;
        let told = pct(node, &["status", "101"]).await;
        assert!(told.contains("failure: the container exited unexpectedly") && told.contains(word), "{told}");
        pct(node, &["start", "101"]).await;
        counted(node, "101", 2).await;
    }
    // One that switches itself off has not failed.
    kill(Pid::from_raw(first_process(node, "101").await), Signal::SIGPWR).expect("it runs");
    status_is(node, "101", "stopped").await;
    assert_eq!(pct(node, &["status", "101"]).await, "status: stopped\n");
    assert_eq!(lives(node, "101"), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_cold_start_containers_wait_for_quorum() {
    if !has_lxc() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (first, second) = (lab.node(1), lab.node(2));
    create(first, "101", &["--onboot", "1", "--start"]).await;
    create(first, "102", &[]).await;
    counted(first, "101", 2).await;
    for node in lab.all() {
        node.kill(None).await.expect("the node runs");
    }
    first.start().await.expect("the node starts");
    refused(first, &["start", "102"], "NOT_QUORATE").await;
    status_is(first, "101", "stopped").await;
    second.start().await.expect("the node starts");
    status_is(first, "101", "running").await;
    status_is(first, "102", "stopped").await;
}

/// Waits until a container was shut down for its migration, and its files are on their way.
async fn is_copied(source: &Node) {
    wait::until("the files are on their way", async || {
        let listed = done(source, &["migrations"]).await;
        let status = pct(source, &["status", "101"]).await;
        if listed.contains("101") && status.starts_with("status: stopped") {
            Ok(())
        } else {
            Err(listed + &status)
        }
    })
    .await;
}

/// Waits until a container runs again on a node after a migration that failed, with nothing left of that.
async fn runs_again(node: &Node) {
    status_is(node, "101", "running").await;
    counted(node, "101", 2).await;
    wait::until("nothing is left of the migration", async || {
        let left = done(node, &["migrations"]).await + &pct(node, &["config", "101"]).await;
        let is_clean = !["lock", "migration", "SOURCE"].iter().any(|word| left.contains(word));
        if is_clean { Ok(()) } else { Err(left) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_that_runs_is_moved_with_a_restart() {
    if !has_lxc() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (first, second) = (lab.node(1), lab.node(2));
    create(first, "101", &["--start"]).await;
    counted(first, "101", 3).await;
    let why = refused(first, &["migrate", "101", "hp2"], "PREFLIGHT_FAILED").await;
    assert!(why.contains("--restart"), "{why}");
    runs_again(first).await;

    println!("{}", pct(first, &["migrate", "101", "hp2", "--restart"]).await);
    runs_again(second).await;
    assert!(!image(first, "101").exists() && image(second, "101").exists(), "its files lie where it runs");
    assert!(cli::done(first, &["cfg", "get", "priv/lease/101"]).await.contains("node: hp2"));
    pct(second, &["shutdown", "101"]).await;
    assert_eq!(lives(second, "101"), 2);

    // One that is off stays off.
    println!("{}", pct(second, &["migrate", "101", "hp1"]).await);
    status_is(first, "101", "stopped").await;
    assert_eq!(lives(first, "101"), 2);

    // None leaves without its volumes.
    let path = "nodes/hp1/lxc/101.conf";
    let config = cli::done(first, &["cfg", "get", path]).await;
    cli::put(first, path, &config.replace(".raw", ".raw,ro=maybe")).await;
    let why = refused(first, &["migrate", "101", "hp2"], "CONFIG_MALFORMED").await;
    assert!(why.contains("rootfs"), "{why}");
    let volume = "gone:vm-101-disk-7";
    cli::put(
        first,
        path,
        &format!("{config}mp0: /srv,mp=/srv\nunused0: {volume}\n[old]\nrootfs: {volume}\nsnaptime: 1\n"),
    )
    .await;
    let why = refused(first, &["migrate", "101", "hp2"], "PREFLIGHT_FAILED").await;
    assert!(["mp0 (/srv)", "unused0 (", "old.rootfs ("].iter().all(|line| why.contains(line)), "{why}");
    cli::put(first, path, &config).await;

    pct(first, &["start", "101"]).await;
    println!("{}", cli::done(first, &["evacuate", "hp1"]).await);
    runs_again(second).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_root_of_an_unprivileged_container_is_an_ordinary_user_of_the_node() {
    if !has_lxc() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    create(node, "101", &["--start"]).await;
    counted(node, "101", 2).await;
    let status = std::fs::read_to_string(format!("/proc/{}/status", first_process(node, "101").await));
    assert!(status.expect("it runs").contains("Uid:\t100000\t100000"));
    pct(node, &["shutdown", "101"]).await;
    assert_eq!(lives(node, "101"), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hookscript_of_a_container_sees_each_phase_and_can_abort_a_start() {
    if !has_lxc() {
        return;
    }
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    cli::put(node, "storage.cfg", "dir: local\n\tpath /var/lib/vz\n\tcontent rootdir,vztmpl,snippets\n")
        .await;
    create(node, "101", &[]).await;
    let words = ["set", "101", "--hookscript", "local:snippets/hook.sh"];
    assert!(refused(node, &words, "KEY_INVALID").await.contains("hookscript: "));
    let [script, log, veto] =
        ["var/lib/vz/snippets/hook.sh", "phases", "veto"].map(|path| node.root().as_path().join(path));
    std::fs::create_dir_all(script.parent().expect("a directory")).expect("created");
    let text = format!("#!/bin/sh\necho $1 $2 >>{}\n! cat {} 2>/dev/null\n", log.display(), veto.display());
    std::fs::write(&script, text).expect("written");
    run_ok(node, "chmod", &["+x", script.to_str().expect("UTF-8")]).await;
    pct(node, &words).await;

    std::fs::write(&veto, "not today\n").expect("written");
    let why = refused(node, &["start", "101"], "LXC_FAILED").await;
    assert!(why.contains("pre-start failed") && why.contains("not today"), "{why}");
    status_is(node, "101", "stopped").await;
    std::fs::remove_file(&veto).expect("removed");
    for end in ["shutdown", "stop"] {
        pct(node, &["start", "101"]).await;
        counted(node, "101", 1).await;
        pct(node, &[end, "101"]).await;
    }

    let life = "101 pre-start\n101 post-start\n101 pre-stop\n101 post-stop\n";
    assert_eq!(std::fs::read_to_string(&log).expect("it has run"), format!("101 pre-start\n{life}{life}"));
}

/// Waits until a container's address answers over the bridge of this node.
async fn answers(node: &Node) {
    wait::until("an answer of the container", async || {
        let said = run(node, "busybox", &["ping", "-c", "1", "-W", "1", "10.0.0.5"]).await;
        if said.ok { Ok(()) } else { Err(said.out) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_containers_card_is_on_the_bridge_of_each_node_that_it_runs_on() {
    if !has_lxc() || !networks::possible() {
        return;
    }
    let lab = Lab::cluster_apart(2).await;
    let (first, second) = (lab.node(1), lab.node(2));
    for node in [first, second] {
        for line in ["link add vmbr0 type bridge", "address add 10.0.0.1/24 dev vmbr0", "link set vmbr0 up"] {
            run_ok(node, "ip", &line.split(' ').collect::<Vec<_>>()).await;
        }
    }
    create(first, "101", &["--net0", "name=eth0,bridge=vmbr0,ip=10.0.0.5/24,gw=10.0.0.1"]).await;
    pct(first, &["start", "101"]).await;
    answers(first).await;
    let own = std::fs::read_to_string(format!("/proc/{}/net/route", first_process(first, "101").await));
    let own = own.expect("it runs");
    assert!(own.contains("eth0\t00000000\t0100000A"), "its way out is the gateway: {own}");

    pct(first, &["migrate", "101", "hp2", "--restart"]).await;
    answers(second).await;
    pct(second, &["stop", "101"]).await;
    for node in [first, second] {
        // The kernel clears a network namespace away some time after its last process.
        wait::until("nothing is left on the bridge", async || {
            let cards = run_ok(node, "ip", &["link", "show", "master", "vmbr0"]).await;
            if cards.is_empty() { Ok(()) } else { Err(cards) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_whose_migration_breaks_runs_again_where_it_was() {
    if !has_lxc() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let (first, second) = (lab.node(1), lab.node(2));
    create(first, "101", &["--start"]).await;
    counted(first, "101", 3).await;
    let slow = ["migrate", "101", "hp2", "--restart", "--bwlimit", "1500"];
    // Only what the shutdown writes is sent while the container is stopped.
    let empty_ballast = async || {
        pct(first, &["exec", "101", "--", "/bin/busybox", "dd", "if=/dev/null", "of=/ballast", "conv=fsync"])
            .await;
        pct(first, &["fstrim", "101"]).await;
    };

    empty_ballast().await;
    let cancelled = async {
        is_copied(first).await;
        done(first, &["migrate-cancel", "101"]).await;
    };
    tokio::join!(refused(first, &slow, "MIGRATION_CANCELLED"), cancelled);
    runs_again(first).await;
    assert!(!image(second, "101").exists(), "the copy is gone");

    // Its source's daemon dies: the next one takes it back.
    empty_ballast().await;
    let killed = async {
        is_copied(first).await;
        first.kill(Some("migrationd")).await.expect("migrationd runs");
    };
    tokio::join!(guest_tests::run(first, "pct", &slow), killed);
    runs_again(first).await;

    // The target loses its power.
    empty_ballast().await;
    let lost = async {
        is_copied(first).await;
        second.kill(None).await.expect("the node runs");
    };
    let (said, ()) = tokio::join!(guest_tests::run(first, "pct", &slow), lost);
    assert!(!said.ok, "{said:?}");
    runs_again(first).await;
    second.start().await.expect("the node starts");
    lab.settled(&lab.all()).await;

    // The source does: it starts the container when it is back, whatever `onboot` says.
    empty_ballast().await;
    let lost = async {
        is_copied(first).await;
        first.kill(None).await.expect("the node runs");
        first.start().await.expect("the node starts");
    };
    tokio::join!(guest_tests::run(first, "pct", &slow), lost);
    runs_again(first).await;
    pct(first, &["shutdown", "101"]).await;
    assert_eq!(lives(first, "101"), 5);
}

//! Guests and the config store: an import starts none, and a full store stops none.

use cluster_tests::{Lab, cli, wait};
use guest_tests::{cluster_with_shared_storage, counted, create, done, ha, has_qemu, qm, status, status_is};

#[tokio::test(flavor = "multi_thread")]
async fn another_clusters_guests_and_jobs_wait_for_activation() {
    if !has_qemu() {
        return;
    }
    const VM: &str = "kvm: 0\nmemory: 16\nonboot: 1\nvga: none\n";
    let files = [
        ("nodes/hp1/qemu-server/100.conf", VM),
        ("nodes/hp1/qemu-server/101.conf", VM),
        ("ha/resources.cfg", "vm: 100\n\tstate started\n"),
        ("jobs.cfg", "vzdump: nightly\n\tschedule 02:00\n\tvmid 100\n"),
    ];
    let outside = tempfile::tempdir().unwrap();
    let [archive, database] =
        ["config.tar", "config.db"].map(|name| outside.path().join(name).display().to_string());
    let other = Lab::nodes(2).await;
    for (path, content) in files {
        cli::put(other.node(2), path, content).await;
    }
    cli::done(other.node(2), &["cfg", "backup", &archive]).await;
    cli::done(other.node(2), &["cfg", "export", &database]).await;
    cli::done(other.node(2), &["cfg", "rm", "jobs.cfg"]).await;
    let own = cli::done(other.node(2), &["cfg", "restore", &archive, "--dry-run"]).await;
    assert!(own.contains("jobs.cfg") && !own.contains("held"), "{own}");
    let node = other.node(1);
    cli::done(node, &["create", "lab"]).await;
    cli::put(node, "nodes/hp1/qemu-server/200.conf", VM).await;

    let held = ["HA of guest 100", "onboot of guest 100", "onboot of guest 101", "job nightly"];
    let names_all = |text: String| assert!(held.iter().all(|setting| text.contains(setting)), "{text}");
    names_all(cli::done(node, &["cfg", "restore", &archive, "--dry-run"]).await);
    names_all(cli::done(node, &["cfg", "import", &database, "--force"]).await);
    names_all(cli::done(node, &["cfg", "activate", "--dry-run"]).await);
    names_all(cli::pvecm(node, &["doctor"]).await.out);

    // This cluster's own guests show that onboot and HA have had their turn.
    guest_tests::run_ok(node, "pvenode", &["startall"]).await;
    status_is(node, "200", "running").await;
    cli::put(node, "nodes/hp1/qemu-server/201.conf", VM).await;
    ha(node, &["add", "vm:201"]).await;
    status_is(node, "201", "running").await;
    for vmid in ["100", "101"] {
        assert!(status(node, vmid).await.contains("stopped"));
    }
    assert!(cli::done(node, &["cfg", "get", "jobs.cfg"]).await.contains("enabled 0"));

    names_all(cli::done(node, &["cfg", "activate"]).await);
    status_is(node, "100", "running").await;
    for (path, content) in [files[1], files[3]] {
        assert_eq!(cli::done(node, &["cfg", "get", path]).await, content);
    }
    assert!(!cli::pvecm(node, &["doctor"]).await.out.contains("cfg activate"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_store_still_fails_over_locks_starts_and_deletes() {
    if !has_qemu() {
        return;
    }
    let lab =
        cluster_with_shared_storage("dir: local\n\tpath /var/lib/vz\n\tcontent images\n\tshared 1\n").await;
    let (node, lost) = (lab.node(1), lab.node(3));
    create(lost, "100", &[]).await;
    create(node, "101", &[]).await;
    for (limits, reason) in [("entries: 1\n", "TOO_MANY_ENTRIES"), ("total: 1\n", "TREE_FULL")] {
        cli::put(node, "limits.cfg", limits).await;
        assert!(cli::pipe(node, "x", &["cfg", "put", "note"]).await.err.contains(reason));
        for command in [&["status"][..], &["cfg", "status"], &["doctor"]] {
            let said = cli::pvecm(node, command).await;
            assert!(format!("{said:?}").contains("the config store is full"), "{said:?}");
        }
    }
    cli::put(node, "limits.cfg", "total: 1\nentries: 1\n").await;

    ha(node, &["add", "vm:100"]).await;
    status_is(lost, "100", "running").await;
    cli::done(node, &["cfg", "mkdir", "priv/lock/script"]).await;
    assert!(qm(node, &["set", "101", "--description", "grows"]).await.err.contains("TREE_FULL"));
    done(node, &["start", "101"]).await;
    done(node, &["migrate", "101", "hp2", "--online"]).await;
    done(lab.node(2), &["stop", "101"]).await;
    done(lab.node(2), &["destroy", "101"]).await;

    lost.kill(None).await.unwrap();
    let target = wait::until("VM 100 is recovered", async || {
        let guests = cli::done(node, &["guests"]).await;
        (1..=2)
            .find(|number| {
                guests.lines().any(|line| line.starts_with("100") && line.contains(lab.node(*number).name()))
            })
            .ok_or(guests)
    })
    .await;
    status_is(lab.node(target), "100", "running").await;
    counted(lab.node(target), "100", 3).await;
    lost.start().await.unwrap();
    lab.settled(&lab.all()).await;
}

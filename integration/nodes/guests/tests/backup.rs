//! Archives of real guests: what is in them is one moment, whatever breaks leaves the guest alone, and they bring guests into a cluster.

use std::{fs, os::unix::fs::FileExt as _, path::PathBuf};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{
    counted, create, done, has_qemu, pid, qm, refused, run_ok, run_refused, status, status_is,
};
use playground::Node;

fn disk(node: &Node, vmid: &str, number: u32) -> PathBuf {
    node.root().as_path().join(format!("var/lib/vz/images/{vmid}/vm-{vmid}-disk-{number}.raw"))
}

/// The archives on a node's storage, and what else lies there.
fn dumps(node: &Node) -> Vec<String> {
    let entries = fs::read_dir(node.root().as_path().join("var/lib/vz/dump")).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    names
}

fn archive(node: &Node) -> String {
    let found = dumps(node).into_iter().find(|name| name.contains(".vma") && !name.ends_with(".part"));
    format!("local:backup/{}", found.expect("an archive"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_guest_joins_after_a_backup_and_has_it_again_under_another_number() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::nodes(2).await;
    let (member, node) = (lab.node(1), lab.node(2));
    cli::done(member, &["create", "lab"]).await;
    create(node, "100", &["--net0", "virtio"]).await;
    done(node, &["start", "100"]).await;
    counted(node, "100", 3).await;
    let token = cli::token(member).await;
    let join = ["add", &member.address().to_string(), "--token", &token];
    let in_the_way = cli::pvecm(node, &join).await;
    assert!(in_the_way.code != Some(0) && in_the_way.err.contains("100"), "{in_the_way:?}");

    println!("{}", run_ok(node, "vzdump", &["100", "--compress", "zstd"]).await);
    done(node, &["stop", "100"]).await;
    let content = fs::read(disk(node, "100", 0)).expect("a disk");
    let address = done(node, &["config", "100"]).await;
    let address = address.lines().find(|line| line.starts_with("net0")).expect("a card").to_owned();
    done(node, &["destroy", "100"]).await;
    cli::done(node, &join).await;

    let archive = archive(node);
    println!("{}", run_ok(node, "qmrestore", &[&archive, "7100", "--unique"]).await);
    assert!(fs::read(disk(node, "7100", 0)).expect("a disk") == content, "the disk differs");
    let config = done(node, &["config", "7100"]).await;
    assert!(config.contains("name: counter\n") && !config.contains(&address), "{config}");
    // What reaches into the host is not taken from an archive; here it is what the guest prints to.
    done(node, &["set", "7100", "--args", playground::counter::MACHINE[9]]).await;
    // Asked for at the other node: the whole cluster is managed from anywhere.
    done(member, &["start", "7100"]).await;
    counted(node, "7100", 3).await;
    let guests = cli::done(member, &["guests"]).await;
    assert!(guests.contains("7100  ") && guests.contains("hp2"), "{guests}");
}

/// Where the guest reads how it writes to its disk: from sector 4092 on, around the second MiB, 8 sectors in a ring, with every line, one line
/// with every tick.
const WRITES: (u64, [u32; 5]) = (16, [4092, 8, 1, 0x51, 1]);

/// The counters that the guest has written, by their places.
fn ring(disk: &PathBuf) -> Vec<u32> {
    let disk = fs::File::open(disk).expect("a disk");
    let read = |sector: u64| {
        let mut record = [0; 8];
        disk.read_exact_at(&mut record, sector * 512).expect("it is long enough");
        let number = |at: usize| u32::from_le_bytes(record[at..at + 4].try_into().expect("4 bytes"));
        assert_eq!(number(0), !number(4), "a whole record in sector {sector}");
        number(0)
    };
    (4092..4100).map(read).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_one_moment_of_a_guest_that_writes_on_and_nothing_harms_the_guest() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    create(
        node,
        "100",
        &["--virtio1", "local:0.002", "--scsi0", "local:0.01,format=qcow2", "--boot", "order=virtio0"],
    )
    .await;
    let file = fs::OpenOptions::new().write(true).open(disk(node, "100", 0)).expect("a disk");
    let writes: Vec<u8> = WRITES.1.iter().flat_map(|number| number.to_le_bytes()).collect();
    file.write_all_at(&[0xaa; 3 << 20], 1 << 20)
        .and_then(|()| file.write_all_at(&writes, WRITES.0))
        .expect("writable");
    done(node, &["start", "100"]).await;
    counted(node, "100", 12).await;
    let process = pid(node, "100").await;

    // The daemon dies before its filter was put between the guest and its disk.
    let copies =
        r#"{"driver": "null-co", "size": 11534336, "read-only": false, "node-name": "kept-copies-virtio0"}"#;
    let filter = r#"{"driver": "copy-before-write", "file": "drive-virtio0", "target": "kept-copies-virtio0", "node-name": "kept-filter-virtio0"}"#;
    for block in [copies, filter] {
        let add = format!(r#"{{"execute": "blockdev-add", "arguments": {block}}}"#);
        done(node, &["monitor", "100", "--qmp", &add]).await;
    }
    node.kill(Some("guestd")).await.expect("guestd runs");
    let nodes = ["monitor", "100", "--qmp", r#"{"execute": "query-named-block-nodes"}"#];
    wait::until("nothing of it is left", async || {
        let said = qm(node, &nodes).await;
        if said.ok && !said.out.contains("kept-") { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
    assert_eq!((pid(node, "100").await, status(node, "100").await), (process, "running".to_owned()));

    // The daemon dies in the middle: the guest does not notice, and nothing is left.
    let slow = ["100", "--bwlimit", "100"];
    let strike = async {
        wait::until("an archive that is not complete", async || {
            let there = dumps(node);
            if there.iter().any(|name| name.ends_with(".part")) { Ok(()) } else { Err(format!("{there:?}")) }
        })
        .await;
        assert!(done(node, &["config", "100"]).await.contains("lock: backup\n"));
        refused(node, &["stop", "100"], "GUEST_LOCKED").await;
        node.kill(Some("guestd")).await.expect("guestd runs");
    };
    let (broken, ()) = tokio::join!(guest_tests::run(node, "vzdump", &slow), strike);
    assert!(!broken.ok, "{broken:?}");
    wait::until("the lock is gone", async || {
        let config = qm(node, &["config", "100"]).await;
        if config.ok && !config.out.contains("lock") { Ok(()) } else { Err(format!("{config:?}")) }
    })
    .await;
    assert!(!dumps(node).iter().any(|name| name.contains(".vma")), "{:?}", dumps(node));
    assert_eq!((pid(node, "100").await, status(node, "100").await), (process, "running".to_owned()));
    let blocks = done(node, &["monitor", "100", "--qmp", r#"{"execute": "query-named-block-nodes"}"#]).await;
    assert!(!blocks.contains("kept-"), "{blocks}");
    counted(node, "100", 3).await;

    // Slow enough for a second between the halves of the ring.
    println!(
        "{}",
        run_ok(
            node,
            "vzdump",
            &["100", "--compress", "0", "--bwlimit", "1024", "--notes-template", "{{guestname}}"]
        )
        .await
    );
    counted(node, "100", 3).await;
    let archive = archive(node);
    run_refused(node, "qmrestore", &[&archive, "100"], "GUEST_EXISTS").await;
    run_refused(node, "qmrestore", &[&archive, "100", "--force"], "GUEST_RUNNING").await;
    run_ok(node, "qmrestore", &[&archive, "101"]).await;
    let mut counters = ring(&disk(node, "101", 1));
    counters.sort_unstable();
    assert!(counters.windows(2).all(|pair| pair[1] == pair[0] + 1), "more than one moment: {counters:?}");
    assert!(done(node, &["config", "101"]).await.contains("scsi0: local:101/vm-101-disk-0.qcow2,size=11M\n"));

    // Half an archive replaces nothing; a whole one does, and what was replaced is gone.
    done(node, &["stop", "100"]).await;
    let newest = ring(&disk(node, "100", 0));
    let whole =
        node.root().as_path().join("var/lib/vz/dump").join(archive.trim_start_matches("local:backup/"));
    let half = whole.with_extension("half");
    let bytes = fs::read(&whole).expect("an archive");
    fs::write(&half, &bytes[..bytes.len() / 2]).expect("room for it");
    let why =
        run_refused(node, "qmrestore", &[&half.to_string_lossy(), "100", "--force"], "ARCHIVE_UNUSABLE")
            .await;
    assert!(why.contains("corrupt archive: it is truncated"), "{why}");
    assert_eq!(ring(&disk(node, "100", 0)), newest);
    assert!(!disk(node, "100", 4).exists() && !done(node, &["config", "100"]).await.contains("lock"));
    run_ok(node, "qmrestore", &[&archive, "100", "--force"]).await;
    assert!(!disk(node, "100", 0).exists(), "the old disk is gone");
    let mut restored = ring(&disk(node, "100", 4));
    restored.sort_unstable();
    assert_eq!(restored, counters);
    status_is(node, "100", "stopped").await;
}

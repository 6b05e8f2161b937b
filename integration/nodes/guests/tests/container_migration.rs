//! A restart migration copies a container's images while it runs, and the target still gets exactly their stopped state.

use std::{
    fs,
    io::Read as _,
    os::unix::fs::{FileExt as _, PermissionsExt as _},
    path::PathBuf,
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{
    containers::{counted, create, first_process, has_lxc, image, pct, refused},
    done,
};
use playground::Node;

/// Writes to both volumes, with and without a sync.
const WRITER: &str = "cd /; while :; do for f in /database /srv/database; do \
    /bin/busybox dd if=/dev/urandom of=$f bs=4k count=1 seek=$((RANDOM % 64)) conv=notrunc,fsync; \
    echo $RANDOM >>$f.log; done; /bin/busybox usleep 10000; done >/dev/null 2>&1 </dev/null &";

/// Two nodes, and container 101 with a second volume on the first. A hookscript keeps a copy of its images before each start.
async fn running_container() -> Lab {
    let lab = Lab::cluster(2).await;
    let storage = "dir: local\n\tpath /var/lib/vz\n\tcontent images,rootdir,vztmpl,snippets\n";
    cli::put(lab.node(1), "storage.cfg", storage).await;
    for node in [lab.node(1), lab.node(2)] {
        let root = node.root().as_path();
        let script = root.join("var/lib/vz/snippets/keep.sh");
        fs::create_dir_all(script.parent().expect("a directory")).expect("created");
        let text = format!(
            "#!/bin/sh\ncd '{}'\n[ $2 != pre-start ] || {{ rm -rf $2; cp -r var/lib/vz/images/101 $2; }}\n",
            root.display()
        );
        fs::write(&script, text).expect("written");
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).expect("changed");
    }
    let options = ["--mp0", "local:0.016,mp=/srv", "--hookscript", "local:snippets/keep.sh", "--start"];
    create(lab.node(1), "101", &options).await;
    lab
}

async fn start_writer(node: &Node) {
    pct(node, &["exec", "101", "--", "/bin/busybox", "setsid", "/bin/busybox", "sh", "-c", WRITER]).await;
    counted(node, "101", 2).await;
}

/// The images of `rootfs` and `mp0` in a directory of the container's node. A migration renames them.
async fn images(node: &Node, directory: &str) -> [PathBuf; 2] {
    let config = pct(node, &["config", "101"]).await;
    ["rootfs: local:101/", "mp0: local:101/"].map(|prefix| {
        let name = config.lines().find_map(|line| line.strip_prefix(prefix)?.split(',').next());
        node.root().as_path().join(directory).join(name.expect("the volume is configured"))
    })
}

/// Migrates the container, does `meanwhile` once the target has data, and compares the images. Returns the task's log.
async fn migrate(source: &Node, target: &Node, limit: &str, meanwhile: impl AsyncFnOnce()) -> String {
    // The open files outlast the deletion of the source's volumes.
    let stopped =
        images(source, "var/lib/vz/images/101").await.map(|path| fs::File::open(path).expect("an image"));
    let interfered = async {
        is_receiving(target).await;
        meanwhile().await;
    };
    let arguments = ["migrate", "101", target.name(), "--restart", "--bwlimit", limit];
    let (log, ()) = tokio::join!(pct(source, &arguments), interfered);

    counted(target, "101", 2).await;
    let arrived = images(target, "pre-start").await;
    for (mut stopped, arrived) in stopped.into_iter().zip(arrived) {
        let mut expected = Vec::new();
        stopped.read_to_end(&mut expected).expect("an image");
        assert!(fs::read(&arrived).expect("an image") == expected, "{} differs: {log}", arrived.display());
    }
    log
}

/// Waits until a superblock has arrived, which is that of the source's first image.
async fn is_receiving(target: &Node) {
    let has_superblock = |path: PathBuf| {
        let mut magic = [0; 2];
        fs::File::open(path).and_then(|file| file.read_exact_at(&mut magic, 0x438)).is_ok()
            && magic == [0x53, 0xef]
    };
    let directory = target.root().as_path().join("var/lib/vz/images/101");
    wait::until("the target has data", async || {
        let mut entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        if entries.any(|entry| has_superblock(entry.path())) { Ok(()) } else { Err("it has none".to_owned()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_target_gets_the_stopped_state_of_images_that_were_copied_while_they_changed() {
    if !has_lxc() {
        return;
    }
    let lab = running_container().await;
    let (first, second) = (lab.node(1), lab.node(2));
    start_writer(first).await;

    // A cancel during the copy does not even restart it.
    let process = first_process(first, "101").await;
    let cancelled = async {
        is_receiving(second).await;
        done(first, &["migrate-cancel", "101"]).await;
    };
    let slow = ["migrate", "101", "hp2", "--restart", "--bwlimit", "150"];
    tokio::join!(refused(first, &slow, "MIGRATION_CANCELLED"), cancelled);
    assert_eq!(first_process(first, "101").await, process);
    assert!(!image(second, "101").exists(), "the copy is gone");

    let log = migrate(first, second, "4000", async || ()).await;
    assert!(log.matches("sent the last").count() == 2 && !log.contains("copied whole"), "{log}");

    // The trace of the loop device does not have this write to a free block.
    start_writer(second).await;
    let log = migrate(second, first, "2000", async || {
        let file = fs::File::options().write(true).open(image(second, "101")).unwrap();
        file.write_all_at(b"foreign", file.metadata().unwrap().len() - 512).unwrap();
    })
    .await;
    assert!(log.contains("disk-0.raw is copied whole after the shutdown"), "{log}");
    let journal = pct(first, &["exec", "101", "--", "/bin/busybox", "cat", "/journal"]).await;
    assert_eq!((journal.matches("start").count(), journal.matches("end").count()), (3, 2), "{journal}");
}

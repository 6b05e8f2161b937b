//! The commands for archives, on a `restic` storage.

use std::fs;

use cluster_tests::{Lab, cli};
use guest_tests::{containers, counted, create, done, pid, run, run_refused, setting};

use super::fixture::{MIB, Model, PASSWORD, Vault, backups, content, has_tools, image, newest, ok};

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_is_backed_up_listed_pruned_and_restored_as_with_archives() {
    if !has_tools() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let vault = Vault::in_directory(node).await;
    assert!(!cli::done(node, &["cfg", "get", "storage.cfg"]).await.contains(PASSWORD));
    let twin = ["add", "restic", "twin", "--repository", "/vault", "--password", "wrong"];
    assert!(run_refused(node, "pvesm", &twin, "STORAGE_UNUSABLE").await.contains("password"));
    run_refused(node, "pvesm", &["set", "vault", "--password", "other"], "STORAGE_INVALID").await;

    create(node, "100", &[]).await;
    let mut model = Model::attach(node, "qcow2").await;
    model.back_up(node, &vault, "--protected 1 --notes-template {{guestname}}").await;
    let (first, original) = (newest(node).await, model.0.clone());
    let listed = &backups(node).await[0];
    assert!(listed["notes"] == "counter" && listed["protected"] == 1 && listed["vmid"] == 100, "{listed}");
    assert!(ok(node, &format!("pvesm extractconfig {first}")).await.contains("name: counter"));
    run_refused(node, "pvesm", &["free", &first], "VOLUME_FAILED").await;

    done(node, &["start", "100"]).await;
    for byte in [1, 2] {
        model.write(node, (5 * MIB, MIB), byte).await;
        model.back_up(node, &vault, "--prune-backups keep-last=1").await;
    }
    let last = newest(node).await;
    assert_eq!(backups(node).await.len(), 2, "the protected backup and the newest");
    for (backup, vmid, expected) in [(&first, "101", &original), (&last, "102", &model.0)] {
        ok(node, &format!("qmrestore {backup} {vmid}")).await;
        assert!(content(&image(node, vmid, "scsi0").await).await == *expected, "{backup}");
    }
    run_refused(node, "pct", &["restore", "103", &last], "FIELD_INVALID").await;
    ok(node, &format!("pvesh set /nodes/hp1/storage/vault/content/{first} --protected 0 --notes old")).await;
    assert!(backups(node).await[0]["notes"] == "old");
    ok(node, "pvesm prune-backups vault --keep-last 1").await;
    assert_eq!(backups(node).await.len(), 1);
    vault.restic("qemu-100", &["check", "--read-data"]).await;

    // A restored guest continues its repository, and a new guest with the VMID gets its own.
    done(node, &["stop", "100"]).await;
    done(node, &["destroy", "100"]).await;
    ok(node, &format!("qmrestore {last} 100 --unique 0")).await;
    model.back_up(node, &vault, "--prune-backups keep-last=1").await;
    assert_eq!((vault.repositories("qemu-100").len(), backups(node).await.len()), (1, 1));
    let earlier = newest(node).await;
    done(node, &["destroy", "100"]).await;
    create(node, "100", &[]).await;
    ok(node, "vzdump 100 --storage vault --prune-backups keep-last=1").await;
    assert_eq!((vault.repositories("qemu-100").len(), backups(node).await.len()), (2, 2));

    // A damaged backup changes no guest.
    let disk = setting(node, "102", "scsi0").await;
    for directory in fs::read_dir(vault.repositories("qemu-100")[0].join("data")).unwrap().flatten() {
        for pack in fs::read_dir(directory.path()).unwrap().flatten() {
            let mut bytes = fs::read(pack.path()).unwrap();
            bytes.iter_mut().step_by(16).for_each(|byte| *byte ^= 1);
            fs::remove_file(pack.path()).and_then(|()| fs::write(pack.path(), bytes)).unwrap();
        }
    }
    let damaged = run(node, "qmrestore", &[&earlier, "102", "--force"]).await;
    assert!(!damaged.ok && setting(node, "102", "scsi0").await == disk, "{damaged:?}");
    ok(node, &format!("pvesm free {}", newest(node).await)).await;
    assert_eq!(backups(node).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_comes_back_with_its_owners_links_and_volumes() {
    if !has_tools() || !containers::has_lxc() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let vault = Vault::in_directory(node).await;
    let volumes = ["--unprivileged", "1", "--mp0", "local:0.016,mp=/data", "--mp1", "local:0.016,mp=/old"];
    containers::create(node, "101", &volumes).await;
    containers::pct(node, &["start", "101"]).await;
    ok(node, "pct exec 101 -- /bin/busybox --install -s /bin").await;
    let fill = "echo kept >/data/a; chown 33:34 /data/a; chmod 640 /data/a; ln /data/a /data/b; ln -s a /data/c; \
        echo gone >/tmp/x; echo gone >/data/x.log; echo detached >/old/d";
    containers::sh(node, "101", fill).await;
    for line in ["stop 101", "set 101 --delete mp1", "start 101"] {
        ok(node, &format!("pct {line}")).await;
    }
    ok(node, "vzdump 101 --storage vault --exclude-path *.log").await;
    assert_eq!(vault.restic("lxc-101", &["dump", "latest", "/rootfs/data/a"]).await, b"kept\n");

    ok(node, &format!("pct restore 102 {}", newest(node).await)).await;
    let config = ok(node, "pct config 102").await;
    let unused =
        config.lines().find_map(|line| line.strip_prefix("unused0: ")).unwrap_or_else(|| panic!("{config}"));
    ok(node, &format!("pct set 102 --mp1 {unused},mp=/old")).await;
    containers::pct(node, &["start", "102"]).await;
    let show = "stat -c '%u:%g %a %h' /data/a; cat /data/c /old/d; ls /tmp; test ! -e /data/x.log";
    assert_eq!(containers::sh(node, "102", show).await, "33:34 640 2\nkept\ndetached\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits until the storage counts as offline"]
async fn long_a_server_that_dies_fails_the_backup_and_leaves_the_guest_alone() {
    if !has_tools() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let mut vault = Vault::on_server(node, "restic").await;
    create(node, "100", &[]).await;
    let mut model = Model::attach(node, "raw").await;
    done(node, &["start", "100"]).await;
    let process = pid(node, "100").await;
    let strike = async {
        cluster_tests::wait::until("the backup writes", async || {
            if vault.repositories("qemu-100").is_empty() {
                Err("it has no repository".to_owned())
            } else {
                Ok(())
            }
        })
        .await;
        vault.server.take().unwrap().kill().await.unwrap();
        model.write(node, (0, 16 * MIB), 7).await;
        counted(node, "100", 3).await;
    };
    let (failed, ()) =
        tokio::join!(run(node, "vzdump", &["100", "--storage", "vault", "--bwlimit", "200"]), strike);
    assert!(!failed.ok, "{failed:?}");
    assert_eq!((pid(node, "100").await, setting(node, "100", "lock").await), (process, String::new()));
    let nodes = done(node, &["monitor", "100", "--qmp", r#"{"execute": "query-named-block-nodes"}"#]).await;
    assert!(!nodes.contains("kept-"), "{nodes}");
}

//! Checks of a `restic` storage, copies on a second one, and the findings about both.

use std::{
    fs,
    path::{Path, PathBuf},
};

use cluster_tests::{
    Lab, cli,
    findings::{Step, appears, apply, clears},
    wait,
};
use guest_tests::{create, qm_line, run, run_ok, run_refused};
use playground::Node;
use serde_json::Value;

use super::fixture::{MIB, Model, Vault, backups, content, has_tools, image, newest, ok};

/// The largest pack of a repository, which holds disk data.
fn largest_pack(repository: &Path) -> PathBuf {
    let entries = |path: &Path| fs::read_dir(path).expect("it exists").flatten().map(|entry| entry.path());
    let packs = entries(&repository.join("data")).flat_map(|directory| Vec::from_iter(entries(&directory)));
    packs.max_by_key(|pack| fs::metadata(pack).expect("it exists").len()).expect("there is a pack")
}

/// Flips one bit in that pack, which keeps its size.
fn damage(repository: &Path) -> PathBuf {
    let pack = largest_pack(repository);
    let mut bytes = fs::read(&pack).expect("it exists");
    bytes[20] ^= 1;
    fs::remove_file(&pack).and_then(|()| fs::write(&pack, bytes)).expect("it can be replaced");
    pack
}

/// Gives the storage a record in which its last check is decades old, and wakes the schedulers.
async fn make_check_due(node: &Node, fields: &str) {
    cli::put(node, "priv/quorate/jobs/checks/vault.json", &format!(r#"{{"since":1{fields}}}"#)).await;
    ok(node, &format!("pvesm set vault --comment {}", fields.len())).await;
}

/// The statuses of the finished checks on a node.
async fn finished_checks(node: &Node) -> Vec<String> {
    let path = format!("/nodes/{}/tasks", node.name());
    let listed =
        run_ok(node, "pvesh", &["get", &path, "--typefilter", "backupcheck", "--output-format", "json"])
            .await;
    let tasks: Vec<Value> = serde_json::from_str(&listed).expect("it prints a list");
    tasks.iter().map(|task| task["status"].to_string()).collect()
}

/// Adds the storage `near`, whose backups the tests copy to `vault`.
async fn add_near(node: &Node) {
    ok(node, "pvesm add restic near --repository /near --password another-one").await;
}

async fn assert_restores(node: &Node, backup: &str, vmid: &str, expected: &[u8]) {
    ok(node, &format!("qmrestore {backup} {vmid}")).await;
    assert!(content(&image(node, vmid, "scsi0").await).await == expected, "{backup}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_restored_without_its_original_and_a_check_finds_one_flipped_bit() {
    if !has_tools() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let vault = Vault::in_directory(node).await;
    add_near(node).await;
    create(node, "100", &[]).await;
    let model = Model::attach(node, "raw").await;
    let log = ok(node, "vzdump 100 --storage near --copy-to vault").await;
    assert!(!log.contains("WARN") && !log.contains("warning"), "{log}");
    fs::remove_dir_all(node.root().as_path().join("near")).unwrap();
    assert_restores(node, &newest(node).await, "101", &model.0).await;

    let log = ok(node, "pvesm check vault").await;
    assert!(["catalog is", "config-", "qemu-100-"].iter().all(|name| log.contains(name)), "{log}");
    damage(&vault.repositories("qemu-100")[0]);
    let said = run(node, "pvesm", &["check", "vault", "--vmid", "100"]).await;
    assert!(!said.ok && said.err.contains("error[BACKUP_DAMAGED]"), "{said:?}");
    run_refused(node, "pvesm", &["check", "local"], "FIELD_INVALID").await;
    run_refused(node, "pvesm", &["check", "vault", "--vmid", "999"], "FIELD_INVALID").await;
    run_refused(node, "pvesm", &["set", "vault", "--check-schedule", "often"], "STORAGE_INVALID").await;
    for (first, second) in [("local", "vault"), ("vault", "vault")] {
        let said = run(node, "vzdump", &["100", "--storage", first, "--copy-to", second]).await;
        assert!(!said.ok && said.err.contains("copy-to"), "{said:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for findings"]
async fn long_one_node_checks_a_shared_storage_by_default_and_finds_the_damage_of_a_destroyed_guest() {
    if !has_tools() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    let vault = Vault::on_server(node, "restic").await;
    create(node, "100", &[]).await;
    let model = Model::attach(node, "raw").await;
    model.back_up(node, &vault, "").await;
    qm_line(node, "destroy 100").await;
    let repository = vault.repositories("qemu-100").remove(0);
    let intact = fs::read(largest_pack(&repository)).unwrap();
    let pack = damage(&repository);

    // The claim of a node that is gone holds nothing up.
    make_check_due(node, r#","node":"hp9""#).await;
    let finding = appears(other, "BACKUP_DAMAGED", "qemu-100-").await;
    let checks = wait::until("the check has ended", async || {
        let checks = [finished_checks(node).await, finished_checks(other).await].concat();
        if checks.is_empty() { Err("no task has ended") } else { Ok(checks) }
    })
    .await;
    assert!(checks.len() == 1 && checks[0].contains("damaged repositories: qemu-100-"), "{checks:?}");
    fs::write(pack, intact).unwrap();
    apply(other, &finding, &[Step::Printed("pvesm check")]).await;
    clears(node, "BACKUP_DAMAGED", "qemu-100-").await;
    assert_restores(other, &newest(other).await, "101", &model.0).await;

    let (catalog, hidden) = (vault.directory.join("catalog/config"), vault.directory.join("hidden"));
    fs::rename(&catalog, &hidden).unwrap();
    make_check_due(node, "").await;
    let finding = appears(node, "BACKUP_CHECK_FAILED", "'vault'").await;
    fs::rename(&hidden, &catalog).unwrap();
    apply(node, &finding, &[Step::Printed("pvesm check")]).await;
    clears(node, "BACKUP_CHECK_FAILED", "'vault'").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for findings"]
async fn long_a_damaged_pack_that_a_backup_finds_is_a_finding_until_it_is_repaired() {
    if !has_tools() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let vault = Vault::in_directory(node).await;
    create(node, "100", &[]).await;
    let model = Model::attach(node, "raw").await;
    model.back_up(node, &vault, "").await;
    // Without an earlier backup, the next one reads every pack back.
    let repository = vault.repositories("qemu-100").remove(0);
    for snapshot in fs::read_dir(repository.join("snapshots")).unwrap().flatten() {
        fs::remove_file(snapshot.path()).unwrap();
    }
    let pack = damage(&repository);
    ok(node, "vzdump 100 --storage vault").await;
    let (backup, id) = (newest(node).await, pack.file_name().unwrap().to_str().unwrap());
    let finding = appears(node, "BACKUP_DAMAGED", &id[..8]).await;

    fs::remove_file(&pack).unwrap();
    model.back_up(node, &vault, "").await;
    apply(node, &finding, &[Step::Printed("pvesm check")]).await;
    clears(node, "BACKUP_DAMAGED", "qemu-100-").await;
    assert_restores(node, &backup, "101", &model.0).await;

    // A repository that was deleted is reported once, but one that has lost only a file stays damaged.
    fs::remove_file(repository.join("config")).unwrap();
    for _ in 0..2 {
        assert!(!run(node, "pvesm", &["check", "vault", "--vmid", "100"]).await.ok);
    }
    fs::remove_dir_all(&repository).unwrap();
    assert!(!run(node, "pvesm", &["check", "vault"]).await.ok);
    assert!(ok(node, "pvesm check vault").await.contains("has been removed"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a schedule and for findings"]
async fn long_a_second_storage_catches_up_keeps_its_own_retention_and_fails_no_backup() {
    if !has_tools() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let mut vault = Vault::on_server(node, "s3").await;
    add_near(node).await;
    ok(node, "pvesm set vault --prune-backups keep-last=2").await;
    create(node, "100", &[]).await;
    let mut model = Model::attach(node, "raw").await;
    let job = "create /cluster/backup --id two --vmid 100 --storage near --schedule *:*:0/2 --copy-to";
    assert!(!run(node, "pvesh", &Vec::from_iter(job.split(' ').chain(["local"]))).await.ok);
    ok(node, "pvesm add restic twin --repository /near/ --password another-one").await;
    assert!(!run(node, "pvesh", &Vec::from_iter(job.split(' ').chain(["twin"]))).await.ok);
    ok(node, &format!("pvesh {job} vault")).await;
    wait::until("the job has copied a backup", async || backups(node).await.pop().ok_or("there is none"))
        .await;
    ok(node, "pvesh set /cluster/backup/two --schedule 2199-1-1").await;
    wait::until("the last run has ended", async || {
        let record = cli::done(node, &["cfg", "get", "priv/quorate/jobs/100.json"]).await;
        if record.contains("2199-1-1") && record.contains(r#""run":null"#) { Ok(()) } else { Err(record) }
    })
    .await;

    let back_up = "vzdump 100 --storage near --copy-to vault";
    ok(node, "pvesm set vault --disable 1").await;
    model.write_offline(node, (MIB, MIB), 1).await;
    let missed = model.0.clone();
    assert!(ok(node, back_up).await.contains("its copy to storage 'vault' has failed"));
    appears(node, "BACKUP_COPY_FAILED", "guest 100").await;
    ok(node, "pvesm set vault --disable 0").await;
    model.write_offline(node, (2 * MIB, MIB), 2).await;
    ok(node, "pvesh create /nodes/hp1/vzdump --vmid 100 --storage near --copy-to vault --prune-backups keep-last=1").await;
    clears(node, "BACKUP_COPY_FAILED", "guest 100").await;
    let copies = backups(node).await;
    assert_eq!(copies.len(), 2, "{copies:?}");
    for (copy, vmid, expected) in [(&copies[0], "101", &missed), (&copies[1], "102", &model.0)] {
        assert_restores(node, copy["volid"].as_str().unwrap(), vmid, expected).await;
    }

    vault.server.take().unwrap().kill().await.unwrap();
    model.write_offline(node, (3 * MIB, MIB), 3).await;
    assert!(ok(node, back_up).await.contains("its copy to storage 'vault' has failed"));
    let listed = ok(node, "pvesm list near").await;
    let last = listed.split_whitespace().rfind(|word| word.starts_with("near:")).unwrap();
    assert_restores(node, last, "103", &model.0).await;
}

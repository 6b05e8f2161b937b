//! The commands for archives, on a `restic` storage.

use std::fs;

use cluster_tests::{Lab, cli, wait};
use guest_tests::{containers, counted, create, done, pid, qm_line, run, run_ok, run_refused, setting};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use serde_json::Value;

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

async fn is_writing(vault: &Vault) {
    wait::until("the backup writes", async || match vault.repositories("qemu-100").is_empty() {
        true => Err("it has no repository".to_owned()),
        false => Ok(()),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "limits the rate of a backup"]
async fn long_a_guest_writes_while_the_server_hangs_and_the_backup_has_the_earlier_data() {
    if !has_tools() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let vault = Vault::on_server(node, "restic").await;
    let server = Pid::from_raw(vault.server.as_ref().unwrap().id().unwrap().cast_signed());
    create(node, "100", &[]).await;
    let mut model = Model::attach(node, "raw").await;
    let earlier = model.0.clone();
    done(node, &["start", "100"]).await;
    let strike = async {
        is_writing(&vault).await;
        kill(server, Signal::SIGSTOP).unwrap();
        model.write(node, (0, 16 * MIB), 7).await;
        counted(node, "100", 3).await;
        assert_eq!(setting(node, "100", "lock").await, "backup");
        kill(server, Signal::SIGCONT).unwrap();
    };
    tokio::join!(ok(node, "vzdump 100 --storage vault --bwlimit 2000"), strike);
    assert!(vault.restic("qemu-100", &["dump", "latest", "/scsi0/disk.raw"]).await == earlier);
    model.back_up(node, &vault, "").await;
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
        is_writing(&vault).await;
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

/// Calls `METHOD PATH` below the node's REST API with a token. Returns the data, or the status and the response.
async fn request(node: &Node, token: &str, call: &str) -> Result<Value, String> {
    let mut words = call.split(' ');
    let (method, path) = words.next().zip(words.next()).expect("the call has a method and a path");
    let mut curl = tokio::process::Command::new("curl");
    curl.args(["-sk", "--noproxy", "*", "-w", "\n%{http_code}", "-X", method, "-H", token]);
    curl.args(words.flat_map(|field| ["--data-urlencode", field]));
    curl.arg(format!("https://{}:8006/api2/json/nodes/{}/{path}", node.address(), node.name()));
    let output = curl.output().await.expect("curl is installed");
    let output = String::from_utf8_lossy(&output.stdout);
    match output.rsplit_once('\n').expect("curl prints the status") {
        (reply, "200") => Ok(serde_json::from_str::<Value>(reply).expect("it is JSON")["data"].take()),
        (reply, status) => Err(format!("status {status}: {reply}")),
    }
}

/// The same, but also waits for a task, whose failure is an error.
async fn rest(node: &Node, token: &str, call: &str) -> Result<Value, String> {
    let data = request(node, token, call).await?;
    let Some(upid) = data.as_str().filter(|text| text.starts_with("UPID:")) else { return Ok(data) };
    let call = format!("GET tasks/{upid}/status");
    let outcome = wait::until("the task has ended", async || {
        let status = request(node, token, &call).await.expect("a user sees their own task");
        status["exitstatus"].as_str().map(str::to_owned).ok_or_else(|| status.to_string())
    })
    .await;
    if outcome == "OK" || outcome.starts_with("WARNINGS") { Ok(Value::Null) } else { Err(outcome) }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "adds a login to the first test"]
async fn long_a_tenant_uses_only_the_backups_of_their_present_guest() {
    if !has_tools() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let vault = Vault::in_directory(node).await;
    for vmid in [100, 101] {
        qm_line(node, &format!("create {vmid} --scsi0 local:0.001")).await;
        ok(node, &format!("vzdump {vmid} --storage vault")).await;
    }
    let foreign = backups(node).await;
    qm_line(node, "destroy 100").await;
    qm_line(node, "create 100 --scsi0 local:0.001").await;
    ok(node, "pvesh create /access/users --userid al@pve").await;
    ok(node, "pvesh set /access/acl --path /vms/100 --roles PVEVMAdmin --users al@pve").await;
    ok(node, "pvesh set /access/acl --path /storage --roles PVEDatastoreUser --users al@pve").await;
    let add = ["create", "/access/users/al@pve/token/t", "--privsep", "0", "--output-format", "json"];
    let created: Value = serde_json::from_str(&run_ok(node, "pvesh", &add).await).unwrap();
    let token = format!("Authorization: PVEAPIToken=al@pve!t={}", created["value"].as_str().unwrap());

    rest(node, &token, "POST vzdump vmid=100 storage=vault").await.unwrap();
    let listed = rest(node, &token, "GET storage/vault/content").await.unwrap();
    let [own] = &listed.as_array().unwrap()[..] else { panic!("{listed}") };
    assert!(foreign.len() == 2 && foreign.iter().all(|other| other["volid"] != own["volid"]), "{listed}");
    let calls = |backup: &Value| {
        let id = backup["volid"].as_str().unwrap();
        [
            format!("GET vzdump/extractconfig?volume={id}"),
            format!("GET storage/vault/file-restore/list?volume={id}&filepath=/"),
            format!("POST qemu/100/restore_disk disk=scsi0 storage=local archive={id}"),
            format!("POST qemu vmid=100 force=1 storage=local archive={id}"),
            format!("PUT storage/vault/content/{id} notes=mine"),
            format!("DELETE storage/vault/content/{id}"),
        ]
    };
    for call in foreign.iter().flat_map(calls) {
        let error = rest(node, &token, &call).await.unwrap_err();
        assert!(error.starts_with("status 403") || error.contains("Datastore.Allocate"), "{call}: {error}");
    }
    for call in calls(own) {
        rest(node, &token, &call).await.unwrap_or_else(|error| panic!("{call}: {error}"));
    }
    let ids = |backups: &[Value]| Vec::from_iter(backups.iter().map(|backup| backup["volid"].clone()));
    assert_eq!(ids(&backups(node).await), ids(&foreign));
    assert!(rest(node, &token, "POST storage/vault/check").await.unwrap_err().starts_with("status 403"));

    // A job's second storage needs its privilege even if the change does not name it.
    ok(node, "pvesm add restic far --repository /far --password another-one").await;
    ok(
        node,
        "pvesh create /cluster/backup --id two --vmid 101 --schedule 2199-1-1 --storage vault --copy-to far",
    )
    .await;
    let grants = ["--path / --propagate 0", "--path /storage/vault"]
        .map(|path| format!("pvesh set /access/acl {path} --roles Administrator --users al@pve"));
    for grant in &grants {
        ok(node, grant).await;
    }
    let error =
        request(node, &token, "PUT ../../cluster/backup/two storage=vault vmid=100").await.unwrap_err();
    assert!(error.starts_with("status 403") && error.contains("/storage/far"), "{error}");
    for grant in grants {
        ok(node, &format!("{grant} --delete 1")).await;
    }

    // The tenant's logs name no damaged repository of another guest, or of an earlier one.
    let damaged = [vault.repositories("qemu-100").remove(0), vault.repositories("qemu-101").remove(0)];
    for repository in &damaged {
        fs::write(repository.join("snapshots").join("0".repeat(64)), "damaged").unwrap();
    }
    let prune = "DELETE storage/vault/prunebackups?vmid=100&prune-backups=keep-last%3D1";
    ok(node, "pvesm set vault --prune-backups keep-last=1").await;
    for call in ["POST vzdump vmid=100 storage=vault", prune] {
        let upid = request(node, &token, call).await.unwrap();
        let path = format!("GET tasks/{}", upid.as_str().unwrap());
        let outcome = wait::until("the task has ended", async || {
            let status = request(node, &token, &format!("{path}/status")).await.unwrap();
            status["exitstatus"].as_str().map(str::to_owned).ok_or_else(|| status.to_string())
        })
        .await;
        let log = request(node, &token, &format!("{path}/log")).await.unwrap().to_string();
        let is_named =
            |repository: &std::path::PathBuf| log.contains(repository.file_name().unwrap().to_str().unwrap());
        assert!(outcome == "OK" && !damaged.iter().any(is_named), "{call}: {outcome}: {log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a schedule"]
async fn long_a_job_prunes_the_unprotected_backups_of_a_restored_guest() {
    if !has_tools() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let vault = Vault::in_directory(node).await;
    qm_line(node, "create 100 --name web --scsi0 local:0.001").await;
    ok(node, "vzdump 100 --storage vault --protected 1").await;
    let protected = newest(node).await;
    ok(node, "vzdump 100 --storage vault").await;
    let unprotected = newest(node).await;
    qm_line(node, "destroy 100").await;
    ok(node, &format!("qmrestore {unprotected} 100 --unique 0")).await;

    let job = "vzdump: often\n\tvmid 100\n\tstorage vault\n\tprune-backups keep-last=1\n\tschedule";
    cli::put(node, "jobs.cfg", &format!("{job} *:*:0/2\n")).await;
    wait::until("the job has pruned the backup from before the restore", async || {
        let listed = Value::from(backups(node).await).to_string();
        if listed.contains(&unprotected) { Err(listed) } else { Ok(()) }
    })
    .await;
    cli::put(node, "jobs.cfg", &format!("{job} 2199-1-1\n")).await;
    wait::until("the last run has ended", async || {
        let record = cli::done(node, &["cfg", "get", "priv/quorate/jobs/100.json"]).await;
        if record.contains("2199-1-1") && record.contains(r#""run":null"#) { Ok(()) } else { Err(record) }
    })
    .await;
    let listed = backups(node).await;
    assert!(listed.len() == 2 && listed.iter().any(|backup| backup["volid"] == protected), "{listed:?}");
    assert_eq!(vault.repositories("qemu-100").len(), 1);
}

//! Events on real nodes arrive once at a real SMTP server, an HTTP receiver and sendmail.

#![allow(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

use std::{
    fs,
    os::unix::fs::symlink,
    time::{Duration, Instant},
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{create, ha, has_qemu, pid, qm_line, run, run_ok, status_is};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use serde_json::{Value, json};
use test_support::receivers::{Http, Mail, Smtp, install_sendmail};

const STORAGE: &str = "dir: local\n\tpath /var/lib/vz\n\tcontent images,backup\n\tshared 1\n";
const SECRET: &str = "hook-secret-4711";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs `pvecm notification`, which must succeed.
async fn notification(node: &Node, line: &str, input: &str) -> String {
    let said = cli::pipe(node, input, &words(&format!("notification {line}"))).await;
    assert_eq!(said.code, Some(0), "{line}: {said:?}");
    said.out
}

/// Three nodes that mail everything but the results of backups. The HA guest 100 runs on the third.
async fn cluster() -> (Lab, Smtp) {
    let smtp = Smtp::start("starttls");
    let lab =
        Lab::nodes_with(3, [("SSL_CERT_FILE".to_owned(), smtp.ca_file().display().to_string())].into()).await;
    lab.form().await;
    let disks = |number| lab.node(number).root().as_path().join("var/lib/vz");
    fs::create_dir_all(disks(3)).unwrap();
    for number in [1, 2] {
        let _ = fs::remove_dir(disks(number));
        symlink(disks(3), disks(number)).unwrap();
    }
    let node = lab.node(3);
    cli::put(node, "storage.cfg", STORAGE).await;
    let server = format!("--server 127.0.0.1 --port {} --mode starttls --username {}", smtp.port, Smtp::USER);
    let add = format!(
        "add smtp ops {server} --password-file - --from-address pve@example.org --mailto ops@example.org"
    );
    notification(node, &add, Smtp::PASSWORD).await;
    notification(
        node,
        "set default-matcher --target ops --match-field exact:type=vzdump --invert-match 1",
        "",
    )
    .await;
    // The load, the free space and the KVM of the test's host are not under test.
    for id in ["DISK_SLOW", "KVM_MISSING", "LATENCY_HIGH", "STORAGE_NEARLY_FULL"] {
        cli::done(node, &words(&format!("health mute {id} --for 1d --reason host"))).await;
    }
    create(node, "100", &["--startup", "down=1"]).await;
    ha(node, &["add", "vm:100"]).await;
    status_is(node, "100", "running").await;
    (lab, smtp)
}

/// Waits for the mail with this number, from 1, which must be the last one.
async fn mail(smtp: &Smtp, number: usize, seconds: u64) -> Mail {
    let probe = async || Some(smtp.mails()).filter(|mails| mails.len() >= number).ok_or("none");
    let mut mails = wait::within(&format!("mail {number}"), Duration::from_secs(seconds), probe).await;
    assert_eq!(mails.len(), number, "{mails:#?}");
    mails.remove(number - 1)
}

async fn stays_at(smtp: &Smtp, count: usize, seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    assert_eq!(smtp.mails().len(), count, "{:#?}", smtp.mails());
}

async fn a_power_loss_is_one_mail(lab: &Lab, smtp: &Smtp) {
    let began = Instant::now();
    lab.node(3).kill(None).await.unwrap();
    let mail = mail(smtp, 1, 60).await;
    println!("after {:?}: {mail:#?}", began.elapsed());
    let (_, host) = mail.subject.split_once("Node hp3 is down; vm:100 now runs on ").unwrap();
    let file = lab.playground().node(host).unwrap().root().run_dir().join("guests/100/pid");
    assert_eq!(fs::read_to_string(file).unwrap().trim(), pid(lab.node(1), "100").await.to_string());
    assert_eq!(mail.to, ["ops@example.org"]);
}

/// The `Authorization` header of a new user with this role on `/`.
async fn token(node: &Node, role: &str) -> String {
    let pvesh = async |line: String| run_ok(node, "pvesh", &words(&line)).await;
    pvesh(format!("create /access/users --userid {role}@pve")).await;
    pvesh(format!("set /access/acl --path / --roles {role} --users {role}@pve")).await;
    let created =
        pvesh(format!("create /access/users/{role}@pve/token/t --privsep 0 --output-format json")).await;
    let created: Value = serde_json::from_str(&created).unwrap();
    format!("Authorization: PVEAPIToken={role}@pve!t={}", created["value"].as_str().unwrap())
}

/// Calls `METHOD PATH` below `/cluster/notifications`, checks the status, and returns the data.
async fn rest(node: &Node, token: &str, call: &str, body: Value, expected: &str) -> Value {
    let (method, path) = call.split_once(' ').unwrap();
    let mut curl = tokio::process::Command::new("curl");
    curl.args(["-sk", "--noproxy", "*", "-w", "\n%{http_code}", "-X", method, "-H", token]);
    if !body.is_null() {
        curl.args(["-H", "Content-Type: application/json", "-d", &body.to_string()]);
    }
    curl.arg(format!("https://{}:8006/api2/json/cluster/notifications/{path}", node.address()));
    let output = String::from_utf8(curl.output().await.unwrap().stdout).unwrap();
    let (reply, status) = output.rsplit_once('\n').unwrap();
    assert_eq!(status, expected, "{call}: {reply}");
    assert!(!reply.contains(SECRET) && !reply.contains(Smtp::PASSWORD), "{reply}");
    serde_json::from_str::<Value>(reply).unwrap()["data"].take()
}

/// Also routes the results of backups to `http`.
async fn only_privileged_users_configure_and_none_reads_a_secret(node: &Node, http: &Http) {
    let templates = "--header X-Key={{secrets.key}} --header X-Job={{fields.job-id}} --body {{severity}}:{{title}}:{{message}}";
    notification(
        node,
        &format!("add webhook hook --method post --url {} {templates} --secret-file key=-", http.url),
        SECRET,
    )
    .await;
    let (admin, auditor, user) =
        (token(node, "Administrator").await, token(node, "PVEAuditor").await, token(node, "PVEVMUser").await);
    let matcher =
        json!({"name": "backups", "target": ["hook"], "match-field": ["exact:type=vzdump,replication"]});
    for (call, body) in [
        ("POST matchers", matcher),
        (
            "POST endpoints/gotify",
            json!({"name": "push", "server": http.url, "token": SECRET, "comment": "a"}),
        ),
        ("PUT endpoints/gotify/push", json!({"delete": ["comment"], "disable": true})),
        ("POST targets/hook/test", Value::Null),
    ] {
        rest(node, &auditor, call, body.clone(), "403").await;
        rest(node, &admin, call, body, "200").await;
    }
    assert_eq!(http.requests()[0].headers["x-key"], SECRET);
    let get = async |path: &str| {
        rest(node, &user, &format!("GET {path}"), Value::Null, "403").await;
        rest(node, &auditor, &format!("GET {path}"), Value::Null, "200").await
    };
    let push = json!([{"name": "push", "origin": "user-created", "server": http.url, "disable": 1}]);
    assert_eq!(get("endpoints/gotify").await, push);
    assert_eq!(get("endpoints/webhook/hook").await["secret"], json!(["name=key"]));
    assert_eq!(get("endpoints/smtp/ops").await["mailto"], json!(["ops@example.org"]));
    assert_eq!(get("targets").await[0]["type"], "webhook");
    assert_eq!(get("matcher-field-values").await[0], json!({"field": "hostname", "value": "hp1"}));
    for (who, call, status) in
        [(&auditor, "DELETE", "403"), (&admin, "DELETE", "200"), (&admin, "GET", "404")]
    {
        rest(node, who, &format!("{call} endpoints/gotify/push"), Value::Null, status).await;
    }
    let mut visible = notification(node, "list -o json", "").await + &cli::done(node, &["log"]).await;
    visible.extend(["clusterd", "gatewayd"].map(|daemon| fs::read_to_string(node.log(daemon)).unwrap()));
    assert!(!visible.contains(SECRET) && !visible.contains(Smtp::PASSWORD));
}

async fn backups_are_reported(node: &Node, http: &Http) {
    let mailbox = install_sendmail(node.root().as_path());
    for vmid in [101, 102] {
        qm_line(node, &format!("create {vmid} --scsi0 local:0.001")).await;
    }
    // The backups neither wait for a hung clusterd, nor lose their results with it.
    let clusterd = Pid::from_raw(node.pid("clusterd").unwrap());
    kill(clusterd, Signal::SIGSTOP).unwrap();
    run_ok(node, "vzdump", &words("101 --mailto quiet@example.org --mailnotification failure")).await;
    run_ok(node, "vzdump", &words("101 102 --mailto owner@example.org")).await;
    let failed = run(node, "pvesh", &words("create /nodes/localhost/vzdump --vmid 101,999")).await;
    assert!(!failed.ok, "{failed:?}");
    // Its supervisor may have killed it already.
    let _ = kill(clusterd, Signal::SIGKILL);
    let second = (quorate_daemon::clock::now() + 5) % 60;
    let job = format!("\tschedule *:*:{second}\n\tvmid 101,102\n\tstorage local\n");
    cli::put(
        node,
        "jobs.cfg",
        &format!("vzdump: plain\n{job}\nvzdump: mailed\n{job}\tmailto job@example.org\n"),
    )
    .await;
    let (requests, mails) = wait::within("all results", Duration::from_secs(90), async || {
        let (requests, mails) = (http.requests(), fs::read_to_string(&mailbox).unwrap_or_default());
        let is_complete = requests.len() >= 3
            && mails.contains("'mailed' on hp1 succeeded")
            && mails.contains("guest 102: OK");
        if is_complete { Ok((requests, mails)) } else { Err(format!("{requests:#?} {mails}")) }
    })
    .await;
    cli::put(node, "jobs.cfg", "\n").await;
    let request = |start: &str| {
        requests.iter().find(|it| it.body.starts_with(start)).unwrap_or_else(|| panic!("{requests:#?}"))
    };
    assert!(request("error:Backup on hp1 failed").body.contains("ERROR: Backup of VM 999 failed"));
    let plain = request("info:Backup job 'plain' on hp1 succeeded");
    assert_eq!((&*plain.headers["x-job"], plain.body.matches("local:backup/").count()), ("plain", 2));
    assert_eq!(
        ["quiet", "owner", "job"].map(|name| mails.matches(&format!("To: {name}@")).count()),
        [0, 1, 1],
        "{mails}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_and_a_dead_node_are_reported_once() {
    if !has_qemu() || !Smtp::is_installed() {
        return;
    }
    let ((lab, smtp), http) = (cluster().await, Http::start());
    only_privileged_users_configure_and_none_reads_a_secret(lab.node(1), &http).await;
    backups_are_reported(lab.node(1), &http).await;
    a_power_loss_is_one_mail(&lab, &smtp).await;
    lab.node(1).kill(Some("clusterd")).await.unwrap();
    stays_at(&smtp, 1, 6).await;
    assert_eq!(http.requests().len(), 3, "{:#?}", http.requests());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes six minutes"]
async fn long_no_finding_repeats_a_dead_node_or_the_loss_of_quorum() {
    if !has_qemu() || !Smtp::is_installed() {
        return;
    }
    let (lab, smtp) = cluster().await;
    a_power_loss_is_one_mail(&lab, &smtp).await;
    stays_at(&smtp, 1, 80).await;
    lab.node(2).kill(None).await.unwrap();
    let lost = mail(&smtp, 2, 60).await;
    assert!(
        lost.subject.ends_with("No quorum on hp1") && lost.body.contains("Missing: hp2, hp3"),
        "{lost:?}"
    );
    stays_at(&smtp, 2, 70).await;
    for number in [2, 3] {
        lab.node(number).start().await.unwrap();
    }
    assert_eq!(mail(&smtp, 3, 120).await.subject, "Nodes hp1, hp3 are back");
    stays_at(&smtp, 3, 30).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes five minutes"]
async fn long_findings_and_updates_are_reported_but_not_a_reboot() {
    if !has_qemu() || !Smtp::is_installed() {
        return;
    }
    let (lab, smtp) = cluster().await;
    let (first, second) = (lab.node(1), lab.node(2));
    cli::put(second, "jobs.cfg", "vzdump: broken\n\tschedule daily\n\tpool missing\n").await;
    let appeared = mail(&smtp, 1, 120).await;
    assert!(
        appeared.body.contains("BACKUP_JOB_BLOCKED for job:broken") && appeared.body.contains("Remedy: "),
        "{appeared:?}"
    );
    first.stop().await.unwrap();
    cli::put(second, "jobs.cfg", "\n").await;
    assert!(mail(&smtp, 2, 150).await.subject.contains("Cleared: BACKUP_JOB_BLOCKED"));
    first.start().await.unwrap();
    stays_at(&smtp, 2, 100).await;

    for node in lab.all() {
        let path = node.root().node_toml();
        fs::write(&path, fs::read_to_string(&path).unwrap() + "update_command = 'true'\n").unwrap();
    }
    cli::done(first, &words("rolling-update start --reboot never")).await;
    assert_eq!(mail(&smtp, 3, 30).await.subject, "Rolling update succeeded");
}

//! ACME against pebble, which validates both challenges for real.

#![allow(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

mod pebble;

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    process::Command,
};

use cluster_tests::{
    Lab, PATIENCE, cli,
    findings::{
        Row,
        Step::{Manual, Printed},
        run_each,
    },
    floating, networks, wait,
};
use playground::{
    Mode, Node, Setup,
    shell::{self, Said},
};
use serde_json::{Value, json};

use self::pebble::{EAB_KEY, LONG, Pebble, SHORT, TRUST};

/// Its data is a secret and the address of the DNS server. It fails or waits while a file of that name exists in its directory.
const HOOK: &str = r#"#!/bin/sh
read -r secret server
echo "$secret"
echo "$1 $2" >>calls
[ ! -e fail ] || exit 3
while [ "$1" = add ] && [ -e wait ]; do touch waiting; sleep 0.1; done
[ "$1" = add ] && action=set-txt || action=clear-txt
exec curl -fsS -d "{\"host\":\"$2.\",\"value\":\"$3\"}" "http://$server:8055/$action"
"#;
const SECRET: &str = "s3cr3t";
const SECRET_BASE64: &str = "czNjcjN0";

/// Runs a command, none of which may print a secret.
async fn run(node: &Node, line: &str) -> Said {
    let words: Vec<_> = line.split(' ').collect();
    let said = tokio::time::timeout(PATIENCE, shell::run_program(node, words[0], &words[1..], ""));
    let said = said.await.expect(line);
    assert!(
        ![SECRET, SECRET_BASE64, "PRIVATE KEY"].iter().any(|it| format!("{said:?}").contains(it)),
        "{said:?}"
    );
    said
}

async fn done(node: &Node, line: &str) -> String {
    let said = run(node, line).await;
    assert_eq!(said.code, Some(0), "{line}: {said:?}");
    said.out
}

async fn fails(node: &Node, line: &str, cause: &str) {
    let said = run(node, line).await;
    assert!(said.code == Some(255) && said.err.contains(cause), "{line}: {said:?}");
}

async fn document(node: &Node, line: &str) -> Value {
    serde_json::from_str(&run(node, &format!("{line} --output-format json")).await.out).expect(line)
}

/// Waits until these are the node's only ACME findings.
async fn findings(node: &Node, expected: &[&str]) {
    wait::until(&format!("the findings {expected:?}"), async || {
        let report = document(node, "pvecm doctor").await;
        let own = report["warnings"].as_array().unwrap().iter().filter(|it| it["node"] == node.name());
        let found: Vec<_> = own.filter_map(|it| it["id"].as_str()?.strip_prefix("ACME_")).collect();
        // On a loaded host, the node or its check may time out.
        let was_checked = report["nodes"].as_array().unwrap().iter().any(|it| it["name"] == node.name())
            && !report.to_string().contains("the check 'acme'");
        if was_checked && found == expected { Ok(()) } else { Err(report.to_string()) }
    })
    .await;
}

async fn certificate(node: &Node) -> String {
    done(node, &format!("pvecm cfg get nodes/{}/pveproxy-ssl.pem", node.name())).await
}

fn hook_file(node: &Node, name: &str) -> PathBuf {
    node.root().state_dir("clusterd").join("acme").join(name)
}

fn install_hook(node: &Node, mode: u32) {
    let directory = node.root().config_dir().join("acme-hooks");
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("lab"), HOOK).unwrap();
    fs::set_permissions(directory.join("lab"), Permissions::from_mode(mode)).unwrap();
    fs::set_permissions(directory, Permissions::from_mode(0o755)).unwrap();
}

/// Node 1 has an account with short-lived certificates, and the plugin `dns`.
const ROWS: &[Row<'_>] = &[
    Row {
        id: "ACME_NOT_ORDERED",
        reason: "does not renew it",
        node: 1,
        fault: "pvenode config set --acmedomain0 dns.lab.test,plugin=dns",
        remedy: &[Printed("cert order")],
    },
    Row {
        id: "ACME_RENEWAL_FAILED",
        reason: "hook",
        node: 1,
        fault: "touch var/lib/quorate/clusterd/acme/fail",
        remedy: &[Manual("remove the cause, then wait", "rm var/lib/quorate/clusterd/acme/fail")],
    },
];

async fn start(nodes: u8) -> Option<(Lab, Pebble)> {
    if Command::new("pebble").arg("-h").output().is_err() {
        test_support::skip::not_tested("pebble is needed: scripts/install-deps system");
        return None;
    }
    if !networks::possible() {
        return None;
    }
    let environment = [("SSL_CERT_FILE".to_owned(), format!("{{root}}/{TRUST}"))].into();
    let subnets = vec!["192.168.30".to_owned()];
    let lab = Lab::up(Setup { nodes, mode: Mode::Netns, subnets, environment, ..Setup::default() }).await;
    let (pebble, ()) = tokio::join!(Pebble::start(lab.playground()), lab.form());
    Some((lab, pebble))
}

#[tokio::test]
#[ignore = "waits for periodic examinations"]
async fn long_a_missing_order_and_a_failed_renewal_are_reported_until_they_are_repaired() {
    let Some((lab, pebble)) = start(1).await else { return };
    let (node, directory) = (lab.node(1), pebble.directory(SHORT));
    let options = format!("--directory {directory} --accept-tos --eab-kid lab --eab-hmac-key {EAB_KEY}");
    done(node, &format!("pvenode acme account register default a@lab.test {options}")).await;
    install_hook(node, 0o755);
    add_plugin(node, &pebble).await;
    run_each(&lab, ROWS).await;
}

#[tokio::test]
async fn certificates_are_ordered_renewed_and_revoked_and_an_upload_is_never_replaced() {
    let Some((lab, pebble)) = start(2).await else { return };
    let (node, address) = (lab.node(1), floating::host(lab.playground(), 100)[0]);
    done(node, &format!("pvecm floating-address set {address}/24 --dns-name {}", floating::NAME)).await;
    imported_files_get_a_remedy(node, &pebble).await;
    registration_needs_consent(node, &pebble).await;
    tokio::join!(renewal(lab.node(2), &pebble), async {
        both_challenges(node, &pebble).await;
        the_holder_orders_for_the_floating_address(&lab, &pebble).await;
    });
    revocation_and_deactivation(node).await;
}

async fn imported_files_get_a_remedy(node: &Node, pebble: &Pebble) {
    let (url, key) =
        (pebble.directory(LONG), "-----BEGIN RSA PRIVATE KEY-----\nAAAA\n-----END RSA PRIVATE KEY-----\n");
    let account = json!({ "directory": url, "location": url, "tos": null, "key": key, "account": { "status": "valid" } });
    cli::put(node, "priv/acme/default", &account.to_string()).await;
    let plugins = format!("standalone: standalone\n\ndns: old\n\tapi cf\n\tdata {SECRET_BASE64}\n");
    cli::put(node, "priv/acme/plugins.cfg", &plugins).await;
    fails(node, "pvenode acme cert order", "no ACME domain").await;
    done(node, "pvenode config set --acme domains=web.lab.test").await;
    fails(node, "pvenode acme cert order", "deactivate default --force").await;
    findings(node, &["CONFIG_INVALID"]).await;
    done(node, "pvenode acme account deactivate default --force").await;
    assert!(run(node, "pvenode acme plugin list").await.err.contains("acme-hooks/cf"));
    fails(node, "pvesh set /cluster/acme/plugins/old --api lab", "when changing api").await;
    done(node, "pvesh delete /cluster/acme/plugins/old").await;

    fails(node, "pvenode acme plugin add dns dns --api ../lab", "the name of a hook").await;
    add_plugin(node, pebble).await;
}

async fn add_plugin(node: &Node, pebble: &Pebble) {
    let data = pebble.file("data");
    fs::write(&data, format!("{SECRET} {}\n", pebble.address)).unwrap();
    done(
        node,
        &format!("pvenode acme plugin add dns dns --api lab --validation-delay 0 --data {}", data.display()),
    )
    .await;
    assert_eq!(document(node, "pvesh get /cluster/acme/plugins/dns").await["validation-delay"], 0);
}

async fn registration_needs_consent(node: &Node, pebble: &Pebble) {
    let register =
        format!("pvenode acme account register default a@lab.test --directory {}", pebble.directory(LONG));
    fails(node, &register, "ACME_TERMS_NOT_ACCEPTED").await;
    done(node, &format!("{register} --accept-tos")).await;
    fails(node, &format!("{register} --accept-tos"), "ALREADY_EXISTS").await;
    done(node, "pvenode acme account update --contact b@lab.test").await;
    let account = document(node, "pvesh get /cluster/acme/account/default").await;
    assert_eq!(account["account"]["contact"], json!(["mailto:b@lab.test"]));

    let directory = format!("--directory {}", pebble.directory(SHORT));
    let terms = document(node, &format!("pvesh get /cluster/acme/tos {directory}")).await;
    let options =
        format!("{directory} --tos_url {} --eab-kid lab --eab-hmac-key {EAB_KEY}", terms.as_str().unwrap());
    done(node, &format!("pvesh create /cluster/acme/account --name short --contact a@lab.test {options}"))
        .await;
    assert_eq!(done(node, "pvenode acme account list").await, "default\nshort\n");
}

async fn both_challenges(node: &Node, pebble: &Pebble) {
    fails(node, "pvenode acme cert order", "cannot validate web.lab.test").await;
    pebble.resolve("web.lab.test", node.address()).await;
    fails(node, "pvenode config set --acmedomain0 WEB.lab.test", "listed twice").await;
    done(node, "pvesh set /nodes/localhost/config --acmedomain5 dns.lab.test,plugin=dns").await;
    install_hook(node, 0o757);
    fails(node, "pvenode acme cert order", "writable only by root").await;
    install_hook(node, 0o755);
    findings(node, &["NOT_ORDERED"]).await;
    done(node, "pvesh create /nodes/localhost/certificates/acme/certificate").await;
    for name in ["web.lab.test", "dns.lab.test"] {
        pebble.verify(name, node.address()).await;
    }
    let calls = fs::read_to_string(hook_file(node, "calls")).unwrap();
    assert_eq!(calls, "add _acme-challenge.dns.lab.test\nremove _acme-challenge.dns.lab.test\n");
    assert!(pebble.curl(&[&format!("http://{}/", node.address())]).await.is_err(), "port 80 is closed");
    findings(node, &[]).await;

    let first = certificate(node).await;
    fails(node, "pvenode acme cert order", "CERTIFICATE_EXISTS").await;
    fails(node, "pvenode acme cert renew", "due in 60 day(s)").await;
    done(node, "pvenode acme cert renew --force").await;
    assert_ne!(certificate(node).await, first);
}

async fn the_holder_orders_for_the_floating_address(lab: &Lab, pebble: &Pebble) {
    pebble.resolve(floating::NAME, floating::host(lab.playground(), 100)[0]).await;
    let other = wait::until("a holder", async || {
        for (holder, other) in [(lab.node(1), lab.node(2)), (lab.node(2), lab.node(1))] {
            if document(other, "pvecm floating-address show").await["holder"] == holder.name() {
                return Ok(other);
            }
        }
        Err("none")
    })
    .await;
    assert!(
        done(other, "pvenode acme cert order --floating --account short").await.contains("runs the order")
    );
    let stored = async || done(other, "pvecm cfg get floating-ssl.pem").await;
    let first = stored().await;
    wait::until("its renewal", async || (stored().await != first).then_some(()).ok_or("unchanged")).await;
    done(other, "pvenode acme cert order --floating --account default --force").await;
    for node in lab.all() {
        pebble.verify(floating::NAME, node.address()).await;
    }
}

async fn renewal(node: &Node, pebble: &Pebble) {
    install_hook(node, 0o755);
    done(node, "pvenode config set --acme account=short --acmedomain0 two.lab.test,plugin=dns").await;
    done(node, "pvenode acme cert order").await;
    fs::write(hook_file(node, "fail"), "").unwrap();
    wait::until("a failed renewal", async || fs::metadata(hook_file(node, "node.json"))).await;
    findings(node, &["RENEWAL_FAILED"]).await;
    let first = certificate(node).await;
    fs::remove_file(hook_file(node, "fail")).unwrap();
    findings(node, &[]).await;
    assert_ne!(certificate(node).await, first);
    pebble.verify("two.lab.test", node.address()).await;

    // An upload in the middle of the next renewal.
    fs::write(hook_file(node, "wait"), "").unwrap();
    wait::until("the next renewal", async || fs::metadata(hook_file(node, "waiting"))).await;
    let [chain, key] = ["pebble.pem", "pebble.key"].map(|name| pebble.file(name));
    done(node, &format!("pvenode cert set {} {} --force", chain.display(), key.display())).await;
    let uploaded = certificate(node).await;
    fs::remove_file(hook_file(node, "wait")).unwrap();
    // This waits for the running renewal.
    fails(node, "pvenode acme cert renew --force", "ACME_NOT_ORDERED").await;
    assert!(done(node, "pvenode task list --errors -o json").await.contains("the new one was discarded"));
    assert_eq!(certificate(node).await, uploaded);
    findings(node, &["NOT_ORDERED"]).await;
}

async fn revocation_and_deactivation(node: &Node) {
    done(node, "pvenode acme cert revoke --floating").await;
    fails(node, "pvecm cfg get floating-ssl.pem", "NOT_FOUND").await;
    done(node, "pvesh delete /nodes/localhost/certificates/acme/certificate").await;
    fails(node, "pvenode acme cert revoke", "ACME_NOT_ORDERED").await;
    let account = cli::done(node, &["cfg", "get", "priv/acme/default"]).await;
    done(node, "pvenode acme account deactivate").await;
    fails(node, "pvenode acme account info", "NOT_FOUND").await;
    cli::put(node, "priv/acme/default", &account).await;
    fails(node, "pvenode acme account deactivate", "has been deactivated").await;
}

//! Node certificates, custom certificates and the loss of the CA, as OpenSSL's client sees them.

#![allow(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

use std::{
    fs,
    time::{Duration, SystemTime},
};

use cluster_tests::{Lab, cli, networks, wait};
use playground::{
    Node,
    shell::{Said, run_program},
};
use quorate_pki::{
    ca::{ClusterCa, NodeKey, Subject, certificates},
    fingerprint::Fingerprint,
    identity::{self, Identity},
    paths::{CA_CERTIFICATE, CA_KEY},
};
use serde_json::Value;

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

async fn run(node: &Node, line: &str) -> Said {
    let words: Vec<&str> = line.split_whitespace().collect();
    run_program(node, words[0], &words[1..], "").await
}

async fn ok(node: &Node, line: &str) -> String {
    let said = run(node, line).await;
    assert_eq!(said.code, Some(0), "{line}: {said:?}");
    said.out
}

async fn fails(node: &Node, line: &str, cause: &str) {
    let said = run(node, line).await;
    assert!(said.code == Some(255) && said.err.contains(cause), "{line}: {said:?}");
}

async fn get(node: &Node, path: &str) -> String {
    cli::done(node, &["cfg", "get", path]).await
}

fn file(node: &Node, name: &str) -> String {
    node.root().as_path().join(name).display().to_string()
}

fn fingerprint(pem: &str) -> Option<Fingerprint> {
    Some(Fingerprint::of(&certificates(pem).ok()?[0]))
}

/// Creates `NAME.pem` and `NAME.key`. Returns their path without the ending, and the fingerprint.
async fn generate(node: &Node, name: &str, options: &str) -> (String, Fingerprint) {
    let path = file(node, name);
    let command = "openssl req -x509 -newkey rsa:2048 -nodes";
    ok(node, &format!("{command} -subj /CN={name} -keyout {path}.key -out {path}.pem {options}")).await;
    let pem = fs::read_to_string(format!("{path}.pem")).unwrap();
    (path, fingerprint(&pem).unwrap())
}

async fn served(node: &Node, options: &str) -> Result<Fingerprint, String> {
    let said = run(node, &format!("openssl s_client -connect {}:8006 {options}", node.address())).await;
    fingerprint(&said.out).filter(|_| said.code == Some(0)).ok_or(said.err)
}

async fn serves(node: &Node, options: &str, expected: Fingerprint) {
    wait::until(&format!("{expected} for '{options}'"), async || {
        let found = served(node, options).await?;
        if found == expected { Ok(()) } else { Err(found.to_string()) }
    })
    .await;
}

/// Waits until the node serves and has published a certificate that the stored CA issued for its full name.
async fn certified(lab: &Lab, node: &Node) -> Fingerprint {
    let (ca, name) = (file(node, "ca.pem"), node.name());
    fs::write(&ca, get(lab.node(1), CA_CERTIFICATE).await).unwrap();
    let options = format!("-alpn h2 -CAfile {ca} -verify_return_error -verify_hostname {name}.example.test");
    wait::until(&format!("a valid certificate on {name}"), async || {
        let found = served(node, &options).await?;
        let published = run(lab.node(1), &format!("pvecm cfg get nodes/{name}/pve-ssl.pem")).await;
        if fingerprint(&published.out) == Some(found) { Ok(found) } else { Err("not published".to_owned()) }
    })
    .await
}

async fn reports(node: &Node, finding: &str, expected: bool) {
    wait::until(&format!("{finding} to be reported: {expected}"), async || {
        let report = run(node, "pvecm doctor").await.out;
        if !report.is_empty() && report.contains(finding) == expected { Ok(()) } else { Err(report) }
    })
    .await;
}

/// A call that goes from one node's gateway to the other's.
async fn info(from: &Node, of: &Node) -> Value {
    let line = format!("pvesh get /nodes/{}/certificates/info --output-format json", of.name());
    wait::until(&line, async || {
        let said = run(from, &line).await;
        serde_json::from_str::<Value>(&said.out).ok().filter(Value::is_array).ok_or(said.err)
    })
    .await
}

fn issue(ca: &ClusterCa, key: &NodeKey, name: &str, node: &Node, at: SystemTime) -> String {
    let subject = Subject { name: name.parse().unwrap(), addresses: vec![node.address()] };
    ca.sign(&key.request(&subject.name).unwrap(), &subject, at).unwrap() + ca.certificate_pem()
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_served_reissued_and_outlast_the_loss_of_the_ca() {
    if !networks::possible() {
        return;
    }
    let lab = Lab::nodes_apart(4).await;
    for node in lab.all() {
        let hosts = format!("/etc/netns/{}/hosts", ok(node, "ip netns identify").await.trim());
        let line = format!("{} {}.example.test\n", node.address(), node.name());
        fs::write(&hosts, fs::read_to_string(&hosts).unwrap() + &line).unwrap();
    }
    a_standalone_node_reissues_an_expired_certificate(lab.node(4)).await;
    ok(lab.node(1), "pvecm create lab").await;
    lab.join(lab.node(2)).await;
    lab.join(lab.node(3)).await;
    a_custom_certificate_reaches_the_clients_that_ask_for_it(&lab).await;
    unusable_certificates_are_rejected_or_reported(lab.node(2)).await;
    an_invalid_node_certificate_is_replaced(&lab).await;
    all_nodes_switch_to_a_new_ca(&lab).await;
    all_nodes_serve_the_floating_certificate(&lab).await;
}

async fn a_standalone_node_reissues_an_expired_certificate(node: &Node) {
    let directory = identity::directory(node.root());
    let subject = Subject { name: node.name().parse().unwrap(), addresses: vec![node.address()] };
    let expired =
        Identity::load(&directory).unwrap().key.self_signed(&subject, &[], SystemTime::now() - 3 * YEAR);
    let path = directory.join("node.pem");
    fs::write(&path, expired.unwrap()).unwrap();
    ok(node, "pvenode cert info").await;
    let options =
        format!("-CAfile {} -verify_return_error -verify_hostname hp4.example.test", path.display());
    wait::until("a valid certificate", async || served(node, &options).await).await;
}

async fn a_custom_certificate_reaches_the_clients_that_ask_for_it(lab: &Lab) {
    let node = lab.node(1);
    let own = certified(lab, node).await;
    let names = format!(
        "-days 90 -addext subjectAltName=DNS:*.example.test,DNS:hp1,DNS:member,IP:{}",
        node.address()
    );
    let (path, custom) = generate(node, "custom", &names).await;
    let both = ["key", "pem"].map(|ending| fs::read_to_string(format!("{path}.{ending}")).unwrap()).concat();
    fs::write(&path, both.replace('\n', "\r\n")).unwrap();

    ok(node, &format!("pvenode cert set {path}")).await;

    for (options, expected) in [
        ("-servername pve.example.test", custom),
        ("-servername hp1 -tls1_2", custom),
        ("-noservername", custom),
        ("-servername hp1.example.test -alpn h2", custom),
        ("-servername localhost -alpn h2,http/1.1", custom),
        ("-servername localhost", own),
        // The handshakes of other nodes, in every release.
        ("-noservername -alpn h2", own),
        ("-servername hp1 -alpn h2", own),
        ("-servername member -alpn h2", own),
    ] {
        serves(node, options, expected).await;
    }
    assert!(ok(node, "pvecm web -o json").await.contains(&custom.to_string()));
    assert!(!get(node, "nodes/hp1/pveproxy-ssl.pem").await.contains("KEY"));
    fails(node, &format!("pvenode cert set {path}.pem"), "CERTIFICATE_EXISTS").await;
    ok(node, &format!("pvenode cert set {path}.pem --force 1 --restart 1")).await;
    cli::put(node, "nodes/hp1/pveproxy-ssl.pem", &both).await;
    let listed = info(lab.node(2), node).await;
    assert_eq!(listed[2]["fingerprint"], custom.to_string());
    assert_eq!(listed[2]["subject"], "/CN=custom");
    assert_eq!(listed[2]["public-key-bits"], 2048);
    assert!(!listed.to_string().contains("PRIVATE"), "{listed}");
}

async fn unusable_certificates_are_rejected_or_reported(node: &Node) {
    let own = served(node, "").await.unwrap();
    let (path, custom) = generate(node, "tomorrow", "-days 1").await;
    let (key, then, old) = (NodeKey::generate().unwrap(), SystemTime::now() - 3 * YEAR, file(node, "old"));
    fs::write(&old, issue(&ClusterCa::create("x", then).unwrap(), &key, "x", node, then) + &key.to_pem())
        .unwrap();
    for (arguments, cause) in [
        (old.clone(), "expired on"),
        (format!("{path}.pem {old}"), "does not match"),
        (format!("{path}.pem"), "key is missing"),
        (format!("{path}.key {path}.pem"), "expected X.509"),
        (format!("{path}.pem {path}.key --floating"), "no floating address"),
    ] {
        fails(node, &format!("pvenode cert set {arguments}"), cause).await;
    }
    assert!(!ok(node, "pvenode cert info").await.contains("pveproxy"));

    let [pem, key] = ["pem", "key"].map(|ending| fs::read_to_string(format!("{path}.{ending}")).unwrap());
    let upload = [
        "create",
        "/nodes/hp2/certificates/custom",
        &format!("--certificates={pem}"),
        &format!("--key={key}"),
    ];
    let said = run_program(node, "pvesh", &upload, "").await;
    assert!(said.out.contains(&custom.to_string()), "{said:?}");
    serves(node, "-servername tomorrow", custom).await;
    reports(node, "CERTIFICATE_EXPIRES", true).await;
    cli::put(node, "nodes/hp2/pveproxy-ssl.key", "rubbish").await;
    reports(node, "CERTIFICATE_INVALID", true).await;

    ok(node, "pvesh delete /nodes/hp2/certificates/custom").await;
    serves(node, "-servername tomorrow", own).await;
    reports(node, "CERTIFICATE_", false).await;
}

async fn an_invalid_node_certificate_is_replaced(lab: &Lab) {
    let clock_wait = Duration::from_secs(300);
    cluster_tests::wait::within("clusterd trusts the host's clock", clock_wait, async || {
        (quorate_daemon::clock::since_boot() > clock_wait).then_some(()).ok_or("the host has just booted")
    })
    .await;
    let (node, now) = (lab.node(2), SystemTime::now());
    let directory = identity::directory(node.root());
    let key = Identity::load(&directory).unwrap().key;
    let ca = ClusterCa::from_pem(&get(node, CA_CERTIFICATE).await, &get(node, CA_KEY).await).unwrap();
    let mut before = certified(lab, node).await;
    // The fingerprint stays if the published certificate is still the valid one.
    for (wrong, is_published) in [
        (issue(&ca, &key, "hp2", node, now - 3 * YEAR), true),
        (issue(&ca, &key, "hp2", node, now + YEAR), true),
        (issue(&ca, &key, "other", node, now), true),
        (issue(&ClusterCa::create("other", now).unwrap(), &key, "hp2", node, now), false),
    ] {
        if is_published {
            cli::put(node, "nodes/hp2/pve-ssl.pem", &wrong).await;
        }
        fs::write(directory.join("node.pem"), wrong).unwrap();
        // Makes clusterd read the file before its next periodic check.
        ok(node, "pvenode cert info").await;
        let after = certified(lab, node).await;
        assert!(is_published || after == before);
        before = after;
    }
    for (lost, keeps_fingerprint) in [("node.pem", true), ("node.key", false)] {
        node.stop().await.unwrap();
        fs::remove_file(directory.join(lost)).unwrap();
        node.start().await.unwrap();
        assert_eq!(certified(lab, node).await == before, keeps_fingerprint, "{lost}");
    }
    info(node, lab.node(1)).await;
}

async fn all_nodes_switch_to_a_new_ca(lab: &Lab) {
    let (node, offline, joiner) = (lab.node(1), lab.node(3), lab.node(4));
    let (old, own) = (get(node, CA_CERTIFICATE).await, certified(lab, node).await);
    ok(node, "pvecm cfg rm pve-root-ca.pem").await;
    ok(node, "pvecm updatecerts").await;
    assert_eq!(get(node, CA_CERTIFICATE).await, old, "restored from the node's copy");

    let foreign = ClusterCa::create("lab", SystemTime::now()).unwrap();
    cli::put(node, CA_CERTIFICATE, foreign.certificate_pem()).await;
    cli::put(node, CA_KEY, &foreign.key_pem()).await;
    fails(node, "pvecm updatecerts -f", "not the one this node trusts").await;
    serves(node, "-alpn h2", own).await;

    ok(node, "pvecm token create --node stale").await;
    offline.stop().await.unwrap();
    lab.settled(&[node, lab.node(2)]).await;
    for path in
        [CA_CERTIFICATE, CA_KEY, "nodes/hp1/pve-ssl.pem", "nodes/hp2/pve-ssl.pem", "nodes/hp3/pve-ssl.pem"]
    {
        cli::done(node, &["cfg", "rm", path]).await;
    }
    reports(node, "AUTHORITY_UNUSABLE", true).await;
    let said = run(node, "pvecm updatecerts -f").await;
    assert!(said.code == Some(0) && said.err.contains("node 'hp3' switches"), "{said:?}");
    assert_ne!(get(node, CA_CERTIFICATE).await, old);
    assert!(!ok(node, "pvecm token list").await.contains("stale"));
    // The returning node becomes a learner, and cannot fetch its snapshot over TLS.
    cli::put(node, "large", &"x".repeat(200_000)).await;

    offline.start().await.unwrap();
    for other in [lab.node(2), offline] {
        certified(lab, other).await;
        info(other, node).await;
        info(node, other).await;
    }
    // Through a node with a custom certificate.
    lab.join(joiner).await;
    certified(lab, joiner).await;
    reports(node, "AUTHORITY_", false).await;
}

async fn all_nodes_serve_the_floating_certificate(lab: &Lab) {
    let (node, address) = (lab.node(1), cluster_tests::floating::host(lab.playground(), 100)[0]);
    ok(node, &format!("pvecm floating-address set {address}/24 --dns-name lab.example.test")).await;
    let name = "-servername lab.example.test";
    let grpc = format!("{name} -alpn h2 -CAfile {} -verify_return_error", file(lab.node(4), "ca.pem"));
    wait::until("the cluster's certificate for gRPC", async || served(node, &grpc).await).await;
    let other = file(lab.node(2), "tomorrow");
    fails(node, &format!("pvenode cert set {other}.pem {other}.key --floating"), "covers no name").await;
    let (path, floating) =
        generate(node, "floating", "-days 1 -addext subjectAltName=DNS:lab.example.test").await;

    ok(node, &format!("pvenode cert set {path}.pem {path}.key --floating")).await;

    for node in lab.all() {
        serves(node, name, floating).await;
        serves(node, &format!("{name} -alpn h2"), floating).await;
        assert_ne!(served(node, "-alpn http/1.1").await.unwrap(), floating);
    }
    reports(node, "floating-ssl.pem expires", true).await;
    ok(lab.node(2), "pvenode cert delete --floating").await;
    wait::until("the cluster's certificate again", async || served(node, &grpc).await).await;
}

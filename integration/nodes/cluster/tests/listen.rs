//! The addresses on which port 8006 answers. Each node has its own network namespace, and curl runs inside it.

#![allow(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

use std::fs;

use cluster_tests::{Lab, cli, floating::output, networks, wait};
use playground::{Node, shell::run_program};
use quorate_daemon::gateway_listen;

/// The response's status and redirect target; `000` without a response.
async fn curl(node: &Node, arguments: &[&str]) -> String {
    let common =
        ["-sg", "--noproxy", "*", "-m", "20", "-o", "/dev/null", "-w", "%{http_code} %{redirect_url}"];
    run_program(node, "curl", &[&common[..], arguments].concat(), "").await.out.trim().to_owned()
}

/// Waits until port 8006 is bound on exactly `hosts`, and loads the web UI from each.
async fn serves(node: &Node, hosts: &[&str]) {
    let mut expected: Vec<String> = hosts.iter().map(|host| format!("{host}:8006")).collect();
    expected.sort();
    wait::until(&format!("listeners on {hosts:?}"), async || {
        let table = output(node.command("ss").args(["-Hltn", "sport = :8006"]));
        let mut bound: Vec<&str> = table.lines().filter_map(|line| line.split_whitespace().nth(3)).collect();
        bound.sort_unstable();
        if bound == expected { Ok(()) } else { Err(table) }
    })
    .await;
    for address in expected {
        assert_eq!(curl(node, &["-k", &format!("https://{address}/")]).await, "200", "{address}");
    }
}

fn ip(node: &Node, arguments: &str) {
    output(node.command("ip").args(arguments.split(' ')));
}

async fn lab() -> Lab {
    Lab::in_networks(&["hp1"], &["10.1.0", "10.2.0", "10.3.0"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_follows_the_hosts_addresses_and_redirects_plain_http() {
    if !networks::possible() {
        return;
    }
    let lab = lab().await;
    let node = lab.node(1);
    serves(node, &["10.1.0.1", "10.2.0.1", "10.3.0.1", "127.0.0.1", "[::1]"]).await;

    cli::done(node, &["create", "lab"]).await;
    let ca = node.root().as_path().join("ca.pem");
    fs::write(&ca, cli::done(node, &["cfg", "get", "pve-root-ca.pem"]).await).unwrap();
    for host in ["localhost", "127.0.0.1", "[::1]", "hp1"] {
        let url = format!("http://{host}:8006/?a=b");
        let request = ["--resolve", "hp1:8006:10.2.0.1", "--cacert", ca.to_str().unwrap(), &url, "-L"];
        assert_eq!(curl(node, &request[..5]).await, format!("301 https://{host}:8006/?a=b"));
        assert_eq!(curl(node, &request).await, "200", "the certificate covers {host}");
    }
    assert_eq!(curl(node, &["-H", "Host: a@b/<c>", "http://10.1.0.1:8006/"]).await, "400");
    assert_eq!(
        curl(node, &["-d", "username=a", "http://10.1.0.1:8006/api2/json/access/ticket"]).await,
        "400"
    );
    assert_eq!(curl(node, &["-k", "https://127.0.0.1:8006/api2/json/nodes"]).await, "401");

    ip(node, "address add fd00::1/64 dev eth1 nodad");
    ip(node, "address del 10.3.0.1/24 dev eth2");
    ip(node, "address add 10.4.0.1/24 dev eth2");
    serves(node, &["10.1.0.1", "10.2.0.1", "10.4.0.1", "127.0.0.1", "[::1]", "[fd00::1]"]).await;

    output(node.command("sh").args(["-c", "echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6"]));
    node.kill(Some("gatewayd")).await.unwrap();
    serves(node, &["10.1.0.1", "10.2.0.1", "10.4.0.1", "127.0.0.1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgraded_node_gains_only_loopback_until_it_is_configured() {
    if !networks::possible() {
        return;
    }
    let lab = lab().await;
    let node = lab.node(1);
    // Earlier releases leave the same state, without the marker.
    fs::remove_file(gateway_listen::marker(node.root())).unwrap();
    let settings = fs::read_to_string(node.root().node_toml()).unwrap();
    let cases: [(&str, &[&str]); 4] = [
        ("", &["10.1.0.1", "127.0.0.1", "[::1]"]),
        ("gateway_listen = ['10.2.0.1', '10.1.0.1']", &["10.1.0.1", "10.2.0.1"]),
        ("gateway_listen = ['0.0.0.0']", &["10.1.0.1", "10.2.0.1", "10.3.0.1", "127.0.0.1"]),
        ("gateway_listen = []", &["10.1.0.1"]),
    ];
    for (line, hosts) in cases {
        fs::write(node.root().node_toml(), format!("{settings}{line}\n")).unwrap();
        node.kill(Some("gatewayd")).await.unwrap();
        serves(node, hosts).await;
    }
}

//! A new cluster and its export have the layout that Proxmox VE expects.

use cluster_tests::{Lab, cli};

#[tokio::test(flavor = "multi_thread")]
async fn an_export_has_the_standard_directories_and_only_certificates_with_their_keys() {
    let lab = Lab::nodes(3).await;
    let (node, empty) = (lab.node(1), lab.node(3));
    cli::done(node, &["create", "lab"]).await;
    lab.join(lab.node(2)).await;
    lab.settled(&[node, lab.node(2)]).await;
    for file in ["old/pve-ssl.pem", "old/pve-ssl.key", "old/pveproxy-ssl.pem", "hp2/pve-ssl.key"] {
        cli::put(node, &format!("nodes/{file}"), "from Proxmox VE").await;
    }
    let outside = tempfile::tempdir().unwrap();
    let database = outside.path().join("config.db").display().to_string();

    let exported = cli::pvecm(node, &["cfg", "export", &database]).await;

    assert!(exported.err.contains("'nodes/old/pveproxy-ssl.pem' is omitted"), "{exported:?}");
    let plan = cli::done(empty, &["cfg", "import", &database, "--dry-run"]).await;
    let paths: Vec<&str> = plan.lines().filter_map(|line| line.split_whitespace().nth(1)).collect();
    let of_tls = paths.iter().copied().filter(|path| path.contains("-ssl.") || path.contains("-ca."));
    assert_eq!(
        Vec::from_iter(of_tls),
        ["nodes/old/pve-ssl.key", "nodes/old/pve-ssl.pem", "priv/pve-root-ca.key", "pve-root-ca.pem"]
    );
    let mut directories =
        ["firewall/", "ha/", "mapping/", "priv/acme/", "priv/lock/", "sdn/", "virtual-guest/"]
            .map(str::to_owned)
            .to_vec();
    for name in ["hp1", "hp2"] {
        directories
            .extend(["lxc", "openvz", "priv", "qemu-server"].map(|child| format!("nodes/{name}/{child}/")));
    }
    for directory in directories {
        assert!(paths.contains(&directory.as_str()), "{directory} in {plan}");
    }
}

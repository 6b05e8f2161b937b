//! What stands in the way of creating or joining a cluster is told at once, before anything changes: on the node, at the members and on
//! the network between them.

use cluster_tests::{Lab, cli, networks, wait};
use playground::{Node, shell::Said};

/// The failed checks of a refusal, by their ids.
fn failed(said: &Said) -> Vec<&str> {
    assert_eq!(said.code, Some(255), "{said:?}");
    assert!(said.err.contains("nothing was changed"), "{}", said.err);
    let mut ids: Vec<&str> = said.err.lines().filter_map(|line| line.trim().strip_prefix("FAIL ")).collect();
    ids.iter_mut().for_each(|line| *line = line.split(' ').next().unwrap_or_default());
    ids
}

fn is_in_no_cluster(node: &Node) -> bool {
    !node.root().corosync_conf().exists()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_is_taken_once_on_a_network_and_a_dry_run_makes_all_checks_and_changes_nothing() {
    let lab = Lab::nodes_apart(2).await;
    let (first, second) = (lab.node(1), lab.node(2));
    let plan = cli::done(first, &["create", "lab", "--dry-run", "--token-coefficient", "300"]).await;
    assert!(plan.contains("nothing was changed") && plan.contains("node 'hp1': id 1, votes 1"), "{plan}");
    assert!(is_in_no_cluster(first));
    cli::done(first, &["keygen", &first.root().authkey().display().to_string()]).await;
    let key = std::fs::read(first.root().authkey()).expect("keygen has made it");
    let link = format!("address={},priority=20", first.address());
    cli::done(first, &["create", "lab", "--token-coefficient", "300", "--link0", &link]).await;
    let conf = cli::done(first, &["cfg", "get", "corosync.conf"]).await;
    assert!(conf.contains("token_coefficient: 300") && conf.contains("knet_link_priority: 20"), "{conf}");

    let taken = wait::until("the name is taken", async || {
        let said = cli::pvecm(second, &["create", "lab", "--dry-run"]).await;
        if said.code == Some(0) { Err(said.out) } else { Ok(said) }
    })
    .await;
    for words in ["error[CLUSTER_NAME_TAKEN]", "node 'hp1'", "pvecm add", "--force"] {
        assert!(taken.err.contains(words), "{words}: {}", taken.err);
    }
    let plan = cli::pvecm(second, &["create", "lab", "--dry-run", "--force"]).await;
    assert!(plan.code == Some(0) && plan.err.contains("warning: node 'hp1'"), "{plan:?}");

    let (member, token) = (first.address().to_string(), cli::token(first).await);
    cli::put(second, "nodes/hp2/qemu-server/100.conf", "cores: 1\n").await;
    let arguments = ["add", &member, "--token", &token, "--nodeid", "1", "--link0", &member, "--dry-run"];
    let refused = cli::pvecm(second, &arguments).await;
    assert_eq!(failed(&refused), ["GUESTS_PRESENT", "ADDRESS_NOT_LOCAL", "ADDRESS_TAKEN", "NODE_ID_TAKEN"]);

    let plan = cli::done(second, &["add", &member, "--token", &token, "--force", "--dry-run"]).await;
    assert!(
        plan.contains("as node 'hp2': id 2, votes 1") && plan.ends_with("nothing was changed\n"),
        "{plan}"
    );
    assert!(is_in_no_cluster(second));
    let joined = cli::pvecm(second, &["add", &member, "--token", &token, "--force"]).await;
    lab.settled(&lab.all()).await;
    let guest = cli::pvecm(second, &["cfg", "get", "nodes/hp2/qemu-server/100.conf"]).await;
    assert!(guest.err.contains("NOT_FOUND"), "its tree is replaced: {guest:?}");
    assert_eq!(std::fs::read(second.root().authkey()).expect("a member has one"), key, "the key of keygen");

    let copy =
        joined.err.split_whitespace().find(|word| word.ends_with(".tar")).expect("what it had is kept");
    let prefix = ["--prefix", "nodes/hp2/qemu-server"];
    let back = cli::done(second, &[&["cfg", "restore", copy, "--dry-run"], &prefix[..]].concat()).await;
    assert!(back.contains("100.conf"), "{back}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_certificate_is_taken_by_all_members_at_once() {
    let lab = Lab::cluster(2).await;
    let node = lab.node(2);
    let file = node.root().state_dir("gatewayd").join("node.pem");
    let before = std::fs::read(&file).expect("it has one");
    assert!(cli::done(node, &["updatecerts"]).await.contains("is valid until"));
    assert_eq!(std::fs::read(&file).expect("it has one"), before);
    assert!(
        cli::done(node, &["updatecerts", "--force"]).await.contains("has a new certificate, valid until")
    );
    assert_ne!(std::fs::read(&file).expect("it has one"), before);
    // Each asks the other one through its gateway.
    for node in lab.all() {
        let said = cli::pvecm(node, &["doctor"]).await;
        assert!(!said.out.contains("NODE_UNREACHABLE") && !said.out.contains("CERTIFICATE_"), "{said:?}");
    }
    ssh_keys_are_merged(lab.node(1), node).await;
}

/// `updatecerts` adds the keys of a node to those of the others, in place of the ones that it had before.
async fn ssh_keys_are_merged(first: &Node, second: &Node) {
    for (node, key) in [(second, "AAAAold"), (first, "AAAAone"), (second, "AAAAtwo")] {
        for (directory, file) in [("root/.ssh", "id_rsa.pub"), ("etc/ssh", "ssh_host_rsa_key.pub")] {
            let directory = node.root().as_path().join(directory);
            std::fs::create_dir_all(&directory).expect("writable");
            std::fs::write(directory.join(file), format!("ssh-rsa {key} root@{}\n", node.name()))
                .expect("writable");
        }
        cli::done(node, &["updatecerts"]).await;
    }
    let keys = cli::done(second, &["cfg", "get", "priv/authorized_keys"]).await;
    assert_eq!(keys, "ssh-rsa AAAAone root@hp1\nssh-rsa AAAAtwo root@hp2\n");
    let hosts = cli::done(second, &["cfg", "get", "priv/known_hosts"]).await;
    let (one, two) = (first.address(), second.address());
    assert_eq!(hosts, format!("hp1,{one} ssh-rsa AAAAone\nhp2,{two} ssh-rsa AAAAtwo\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_the_rings_packets_do_not_reach_is_refused_with_the_members_that_it_lacks() {
    if !networks::possible() {
        return;
    }
    let lab = Lab::in_networks(&["uno", "due", "tre"], &["192.168.30", "10.1.1"]).await;
    let [uno, due, tre] = [1, 2, 3].map(|number| lab.node(number));
    cli::done(uno, &["create", "lab", "--link0", "10.1.1.1"]).await;
    let (member, token) = (uno.address().to_string(), cli::token(uno).await);
    cli::done(due, &["add", &member, "--token", &token, "--link0", "10.1.1.2"]).await;
    lab.settled(&[uno, due]).await;

    lab.playground().partition_network(1, &"uno,due/tre".parse().expect("a split")).expect("a network");

    let token = cli::token(uno).await;
    let add = ["add", &member, "--token", &token, "--link0", "10.1.1.3"];
    let refused = cli::pvecm(tre, &add).await;
    assert_eq!(failed(&refused), ["LINK_BLOCKED", "LINK_BLOCKED"], "{}", refused.err);
    for words in ["node 'uno' (10.1.1.1)", "node 'due' (10.1.1.2)", "open UDP 5405"] {
        assert!(refused.err.contains(words), "{words}: {}", refused.err);
    }
    assert!(is_in_no_cluster(tre));

    lab.playground().heal().expect("a network");
    cli::done(tre, &add).await;
    lab.settled(&lab.all()).await;
}

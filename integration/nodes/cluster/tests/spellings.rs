//! Files and commands as people write them, on whole nodes.

use std::fs;

use cluster_tests::{Lab, cli, mount, wait};
use playground::Node;

async fn until_prints(node: &Node, arguments: &[&str], words: &str) {
    wait::until(&format!("'{words}' from {arguments:?}"), async || {
        let said = cli::pvecm(node, arguments).await;
        if said.out.contains(words) { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_without_link_0_takes_abbreviations_domain_names_and_warns_of_datacenter_cfg() {
    let lab = Lab::nodes(2).await;
    let (first, second) = (lab.node(1), lab.node(2));
    let (member, own) = (first.address().to_string(), second.address().to_string());
    cli::done(first, &["c", "lab", "-link1", &member]).await;
    let token = cli::token(first).await;
    let wrong = cli::pvecm(second, &["add", &member, "--token", &token, "--link2", &own]).await;
    assert!(wrong.err.contains("specify --link1"), "{wrong:?}");
    cli::done(second, &["add", &member, "--token", &token, "--link1", &own]).await;
    wait::quorate_with(&lab.all(), &[1, 2]).await;
    lab.settled(&lab.all()).await;
    assert!(cli::done(second, &["n"]).await.contains("hp1"));
    cli::done(second, &["u", "-F"]).await;

    let conf = cli::done(first, &["cfg", "get", "corosync.conf"]).await;
    assert!(conf.contains(&format!("ring1_addr: {own}\n")) && !conf.contains("ring0_addr"), "{conf}");
    let newer = conf.replace("config_version: ", "config_version: 10");
    let unnamed = cli::pipe(first, &newer.replace("name: hp2", ""), &["cfg", "put", "corosync.conf"]).await;
    assert!(unnamed.err.contains("nodelist.node.name: the node has no valid name"), "{unnamed:?}");
    cli::put(first, "corosync.conf", &newer.replace("name: hp2", "name: hp2.example.test")).await;
    wait::until("the new file on hp2", async || {
        let text = fs::read_to_string(second.root().corosync_conf()).map_err(|error| error.to_string())?;
        if text.contains("hp2.example.test") { Ok(()) } else { Err(text) }
    })
    .await;
    wait::quorate_with(&lab.all(), &[1, 2]).await;
    lab.settled(&lab.all()).await;

    let mistake = "datacenter.cfg: migration: a migration network needs the type in front";
    let (file, arguments) =
        ("keyboard: de\nmigration: network=10.1.2.0/24\n", ["cfg", "put", "datacenter.cfg"]);
    let put = cli::pipe(second, file, &arguments).await;
    let rejection = "datacenter.cfg:2: migration: a migration network needs the type in front";
    assert!(put.code != Some(0) && put.err.contains(rejection), "{put:?}");
    // An invalid line that is already stored draws a warning, and blocks no other change.
    cli::put_by_rename(second, "datacenter.cfg", file).await;
    let put = cli::pipe(second, &file.replace("keyboard: de", "keyboard: fr"), &arguments).await;
    assert!(put.out.contains("bytes") && put.err.starts_with(&format!("warning: {mistake}")), "{put:?}");
    assert_eq!(put.err.lines().count(), 1, "{put:?}");
    until_prints(first, &["doctor"], mistake).await;
    until_prints(first, &["log"], mistake).await;
    if mount::possible() {
        let file = mount::of(first).await.join("datacenter.cfg");
        mount::overwrite(&file, b"migraton: insecure\n").expect("the mount is writable");
        until_prints(second, &["log"], "migraton: ignored: unknown key; did you mean 'migration'?").await;
    }

    // A node that has restarted alone accepts every spelling too.
    second.stop().await.expect("the daemons stop");
    first.stop().await.expect("the daemons stop");
    first.start().await.expect("the daemons start");
    until_prints(first, &["s"], "Quorate:          No").await;
    cli::done(first, &["e", "1", "--yes"]).await;
    until_prints(first, &["cfg", "status"], "synchronised").await;
    let conf = cli::done(first, &["cfg", "get", "corosync.conf"]).await;
    let newer = conf.replace("config_version: ", "config_version: 10");
    cli::put(first, "corosync.conf", &newer.replace("totem {", "totem: {")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_starts_from_a_latin_1_file_without_names_or_version() {
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    node.stop().await.expect("the daemons stop");
    let conf = format!(
        "totem: {{\n version: 2\n cluster_name: my lab\n transport: udpu\n token: 0\n}}\n\
         nodelist {{\n node {{\n ring0_addr: {}\n }}\n}}\nquorum {{\n provider: corosync_votequorum\n}}\n",
        node.address()
    );
    let path = node.root().corosync_conf();
    fs::create_dir_all(path.parent().expect("a directory")).expect("created");
    fs::write(&path, [b"# B\xfcro\n", conf.as_bytes()].concat()).expect("written");
    node.start().await.expect("the daemons start");

    until_prints(node, &["s"], "Quorate:          Yes").await;
    until_prints(node, &["cfg", "status"], "synchronised").await;
    let adopt = cli::pvecm(node, &["adopt"]).await;
    assert!(adopt.err.contains("set 'name' to its host name"), "{adopt:?}");

    node.stop().await.expect("the daemons stop");
    let named = conf.replace(" ring0_addr", " name: hp1.example.test\n ring0_addr");
    fs::write(&path, [b"# B\xfcro\n", named.as_bytes()].concat()).expect("written");
    node.start().await.expect("the daemons start");
    until_prints(node, &["s"], "Quorate:          Yes").await;
    cli::done(node, &["adopt"]).await;
    until_prints(node, &["cfg", "get", "corosync.conf"], "config_version: 1\n").await;
    assert!(cli::token(node).await.len() > 20);
}

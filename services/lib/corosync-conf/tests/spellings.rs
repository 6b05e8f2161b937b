//! What corosync starts with has corosync's meaning.
//! `integration/nodes/interop/tests/variants` compares the same spellings with a real corosync.

#![allow(clippy::unwrap_used, reason = "a helper of tests fails them by panicking")]

use corosync_conf::{ClusterConf, DeviceTls, TieBreaker, Tree};
use quorate_types::NodeId;

const PLAIN: &str = "\
totem {\n version: 2\n cluster_name: lab\n config_version: 7\n secauth: on\n}\n\
nodelist {\n node {\n name: n1\n nodeid: 1\n ring0_addr: 10.9.0.1\n }\n \
node {\n name: n2\n nodeid: 2\n ring0_addr: 10.9.0.2\n }\n}\n\
quorum {\n provider: corosync_votequorum\n}\n";
const SECAUTH: &str = "secauth: on";
const PROVIDER: &str = "provider: corosync_votequorum";

/// The plain file with a replacement that gives so many warnings.
fn replacing(from: &str, to: &str, warnings: usize) -> ClusterConf {
    let conf = ClusterConf::parse(&PLAIN.replace(from, to)).unwrap();
    assert_eq!(conf.warnings.len(), warnings, "{to}: {:?}", conf.warnings);
    conf
}

fn adding(line: &str, more: &str, warnings: usize) -> ClusterConf {
    replacing(line, &format!("{line}\n{more}"), warnings)
}

#[test]
fn written_and_hand_edited_files_are_accepted() {
    let by_hand = PLAIN
        .replace(SECAUTH, "secauth: yes # b\u{fffd}ro\r\n token: +1\n send_join: 0")
        .replace("name: n2\n", "");
    for text in [PLAIN, include_str!("data/today-qdevice.conf"), &by_hand.replace("10.9.0.2", "n2")] {
        assert!(!ClusterConf::parse(text).unwrap().nodes.is_empty());
    }
}

#[test]
fn other_layouts_and_encodings_mean_the_same() {
    let plain = ClusterConf::parse(PLAIN).unwrap();
    for (from, to, warnings) in [
        (" {", ": {", 0),
        (": ", ":\u{fffd}", 1),
        ("totem {", "\u{feff}totem {", 1),
        (SECAUTH, "secauth: on\n keyfile:", 1),
        (SECAUTH, "secauth: on\n token: 0\n window_size: 0", 0),
        (SECAUTH, "secauth: on\n block_unlisted_ips: 0\n rrp_mode: Active", 2),
        (SECAUTH, "secauth: true\n crypto_cipher: aes256\n crypto_hash: sha256", 1),
    ] {
        let conf = replacing(from, to, warnings);
        assert_eq!((&conf.totem, &conf.quorum), (&plain.totem, &plain.quorum), "{to}");
    }
}

#[test]
fn omitted_keys_have_defaults() {
    assert_eq!(replacing("config_version: 7", "", 1).totem.config_version, 0);
    assert_eq!(replacing("cluster_name: lab", "", 1).totem.cluster_name, "corosync");
    assert_eq!(
        adding(SECAUTH, "interface {\n knet_pong_count: 0\n}", 0).totem.interfaces[0].knet_pong_count,
        None
    );
    assert_eq!(replacing("ring0", "ring3", 0).links(), [3]);
    assert_eq!(adding(PROVIDER, "expected_votes: 0", 0).expected_votes(), 2);
}

#[test]
fn a_node_is_called_by_the_first_label_of_its_name_also_in_edits() {
    let text = PLAIN.replace("name: n2", "name: n2.example.test");
    assert_eq!(replacing("name: n2", "name: n2.example.test", 0).nodes[1].name.as_str(), "n2");
    let mut tree = Tree::parse(&text).unwrap();
    tree.remove_node("n2").unwrap();
    assert_eq!(ClusterConf::from_tree(&tree).unwrap().nodes.len(), 1);
}

#[test]
fn only_a_node_without_a_name_is_found_by_its_address() {
    for name in ["", "name: 10.9.0.2", "name: n_2"] {
        let conf = replacing("name: n2", name, 1);
        let found = |own: &str| conf.local_node("host", |address| address == own).map(|node| node.id.get());
        assert_eq!((found("10.9.0.1"), found("10.9.0.2")), (None, Some(2)));
        assert_eq!(conf.unnamed_node().map(|error| error.line), Some(13));
    }
    let nameless = ClusterConf::parse(&PLAIN.replace(" name: n", " # ")).unwrap();
    assert_eq!(nameless.local_node("host", |_| true), None, "a host with both addresses is neither node");
}

#[test]
fn without_knet_a_missing_id_is_the_address_and_survives_its_change() {
    let text =
        PLAIN.replace(SECAUTH, "transport: udpu").replace("nodeid: 2", "").replace("10.9.0.2", "192.168.0.2");
    let id = |tree: &Tree| ClusterConf::from_tree(tree).unwrap().nodes[1].id.get();
    let mut tree = Tree::parse(&text).unwrap();
    assert_eq!(id(&tree), 0xc0a8_0002);
    tree.set("totem.clear_node_high_bit", "yes").unwrap();
    tree.set_address("n2", 0, "10.0.0.9").unwrap();
    assert_eq!(id(&tree), 0x40a8_0002);
}

#[test]
fn sections_of_one_link_are_merged_and_printed_in_their_order() {
    let sections = "interface {\n linknumber: 0\n ttl: 1\n mcastport: 1\n}\ninterface {\n mcastport: 2\n}";
    let interfaces = adding(SECAUTH, sections, 1).totem.interfaces;
    assert_eq!((interfaces.len(), interfaces[0].ttl, interfaces[0].mcastport), (1, Some(1), Some(2)));
    let printed = Tree::parse(&PLAIN.replace(SECAUTH, sections)).unwrap().print();
    assert_eq!(ClusterConf::parse(&printed).unwrap().totem.interfaces, interfaces);
}

#[test]
fn votequorum_options_fall_back_as_in_corosync() {
    let quorum = adding(PROVIDER, "two_node: 1\nauto_tie_breaker: 1", 1).quorum;
    assert_eq!(
        (quorum.two_node, quorum.wait_for_all, quorum.auto_tie_breaker),
        (false, true, Some(TieBreaker::Lowest))
    );
    assert!(adding(PROVIDER, "two_node: 2", 1).quorum.two_node);
    let node =
        |list| adding(PROVIDER, &format!("auto_tie_breaker: 1\nauto_tie_breaker_node: {list}"), 1).quorum;
    assert_eq!(node("2,1").auto_tie_breaker, Some(TieBreaker::List(vec![NodeId::new(2).unwrap()])));
    assert_eq!(node("n1").auto_tie_breaker, None);
    let device =
        adding(PROVIDER, "device {\n model: net\n net {\n host: a\n tls: No\n }\n}", 0).quorum.device;
    assert_eq!(device.unwrap().net.unwrap().tls, DeviceTls::Off);
}

#[test]
fn an_unsafe_file_is_rejected_with_the_line_and_the_fix() {
    for (from, to, expected) in [
        (SECAUTH, "secauth: true", "line 5: totem.secauth: 'true' is not one of on, off"),
        (
            PROVIDER,
            "",
            "line 19: quorum.provider: is missing: without it, every partition would be quorate; add",
        ),
        (
            "name: n2",
            "name: n1.example.test",
            "line 14: nodelist.node.name: 'n1' is already used on line 9; each",
        ),
        (
            "ring0_addr: 10.9.0.2",
            "",
            "line 13: nodelist.node.ring0_addr: is missing: the node has no address",
        ),
        ("nodeid: 2", "", "line 13: nodelist.node.nodeid: is missing: give each node its own number"),
    ] {
        let error = ClusterConf::parse(&PLAIN.replace(from, to)).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

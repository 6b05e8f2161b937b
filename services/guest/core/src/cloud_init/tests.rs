//! The exact bytes of each layout, and the quoting of user text.

use proptest::prelude::*;

use super::*;

const CONFIG: &str = "\
cipassword: $5$salt$hash
ciuser: admin
ipconfig0: ip=192.0.2.5/24,gw=192.0.2.1,ip6=auto
ipconfig2: ip=dhcp
ipconfig10: ip6=2001:db8::5/64,gw6=2001:db8::1
name: web
net0: virtio=BC:24:11:00:00:01
net1: virtio=BC:24:11:00:00:02
net2: virtio=BC:24:11:00:00:03
net10: virtio=BC:24:11:00:00:0A
searchdomain: example.org
sshkeys: ssh-ed25519%20AAAAC3%20a%40b%0A
";

fn data(text: &str, snippets: Snippets) -> Data {
    let host = Resolver::parse("nameserver 192.0.2.53\nsearch host.example\n");
    Data::new(100.try_into().unwrap(), &VmConfig::parse(text.as_bytes()).unwrap(), &host, snippets).unwrap()
}

fn files(text: &str) -> Vec<String> {
    data(text, Snippets::default())
        .into_files()
        .into_iter()
        .map(|(_, bytes)| String::from_utf8(bytes).unwrap())
        .collect()
}

#[test]
fn the_instance_id_stays_what_it_was_when_the_dns_settings_of_the_node_change() {
    let hosts = [
        "nameserver 192.0.2.53\nnameserver fe80::1%eth0\nsearch a.example b.example\n",
        "",
        "nameserver 192.0.2.9\n",
    ]
    .map(Resolver::parse);
    for (first, more) in
        hosts.iter().zip(["meta: creation-qemu=8.1.5,ctime=1\n", "", "citype: configdrive2\n"])
    {
        let text = format!(
            "ide2: local:100/vm-100-cloudinit.raw,media=cdrom\nipconfig0: ip=192.0.2.5/24\nnet0: virtio=BC:24:11:00:00:01\n{more}"
        );
        let on = |config: &VmConfig, host| {
            Data::new(100.try_into().unwrap(), config, host, Snippets::default()).unwrap()
        };
        let unpinned = VmConfig::parse(text.as_bytes()).unwrap();
        let mut config = unpinned.clone();
        assert!(pinned_dns::record(&mut config, first));
        let mut config = VmConfig::parse(config.to_string().as_bytes()).unwrap();
        assert!(config.get("meta").unwrap().starts_with(unpinned.get("meta").unwrap_or_default()));
        for host in &hosts {
            assert!(!pinned_dns::record(&mut config, host));
            assert_eq!(on(&config, host).meta, on(&unpinned, first).meta);
            assert_eq!(on(&config, host).network, on(&unpinned, host).network);
        }
        config.set("nameserver", "192.0.2.1");
        assert_ne!(on(&config, first).meta, on(&unpinned, first).meta);
    }
    assert!(!pinned_dns::record(&mut VmConfig::default(), &hosts[0]));
}

#[test]
fn a_vm_inherits_no_loopback_name_server() {
    let host = Resolver::parse("nameserver 127.0.0.53\nnameserver ::1\nnameserver 192.0.2.53\n");
    let data = Data::new(100.try_into().unwrap(), &VmConfig::default(), &host, Snippets::default()).unwrap();
    let network = String::from_utf8(data.network).unwrap();
    assert!(
        network.contains("192.0.2.53") && !network.contains("127.") && !network.contains("::1"),
        "{network}"
    );
}

#[test]
fn nocloud_data_has_the_layout_on_which_the_instance_id_depends() {
    let user = "\
#cloud-config
hostname: web
manage_etc_hosts: true
fqdn: web.example.org
user: admin
password: $5$salt$hash
ssh_authorized_keys:
  - ssh-ed25519 AAAAC3 a@b
chpasswd:
  expire: False
users:
  - default
package_upgrade: true
";
    let network = "\
version: 1
config:
    - type: physical
      name: eth0
      mac_address: 'bc:24:11:00:00:01'
      subnets:
      - type: static
        address: '192.0.2.5'
        netmask: '255.255.255.0'
        gateway: '192.0.2.1'
      - type: ipv6_slaac
    - type: physical
      name: eth10
      mac_address: 'bc:24:11:00:00:0a'
      subnets:
      - type: static6
        address: '2001:db8::5/64'
        gateway: '2001:db8::1'
    - type: physical
      name: eth2
      mac_address: 'bc:24:11:00:00:03'
      subnets:
      - type: dhcp4
    - type: nameserver
      address:
      - '192.0.2.53'
      search:
      - 'example.org'
";
    let meta =
        format!("instance-id: {}\n", data_encoding::HEXLOWER.encode(&Sha1::digest([user, network].concat())));
    assert_eq!(files(CONFIG), [user, network, meta.as_str(), ""]);
    assert_eq!(
        files("ciupgrade: 0\nciuser: root\n")[0],
        "#cloud-config\nhostname: VM100\nmanage_etc_hosts: true\nfqdn: VM100\nuser: root\ndisable_root: False\n\
         chpasswd:\n  expire: False\n"
    );
}

#[test]
fn a_snippet_replaces_its_file_and_counts_for_the_instance_id() {
    let snippets = Snippets { user: Some(b"a".into()), network: Some(b"bc".into()), ..Snippets::default() };
    assert_eq!(data(CONFIG, snippets).meta, b"instance-id: a9993e364706816aba3e25717850c26c9cd0d89d\n");
}

#[test]
fn windows_gets_a_config_drive_with_its_password_in_the_meta_data() {
    let windows = files(&format!("{CONFIG}ostype: win11\ncipassword: \"a\\\n"));
    let meta: serde_json::Value = serde_json::from_str(&windows[2]).unwrap();
    assert_eq!(meta["admin_pass"], "\"a\\");
    assert_eq!(meta["public_keys"]["key-0"], "ssh-ed25519 AAAAC3 a@b");
    let stanza = "iface eth0 inet static\n        hwaddress ether bc:24:11:00:00:01\n        address 192.0.2.5\n        \
        netmask 255.255.255.0\n        gateway 192.0.2.1\n        dns-nameservers 192.0.2.53\n";
    assert!(windows[1].contains(stanza), "{}", windows[1]);
    assert!(!files(&format!("{CONFIG}citype: configdrive2\n"))[2].contains("admin_pass"));
}

#[test]
fn a_config_drive_for_linux_has_json_network_data_unless_a_snippet_replaces_it() {
    let config = format!("{CONFIG}citype: configdrive2\n");
    let found: serde_json::Value = serde_json::from_str(&files(&config)[4]).unwrap();
    let link = serde_json::json!({ "id": "eth0", "name": "eth0", "type": "phy", "ethernet_mac_address": "bc:24:11:00:00:01" });
    assert_eq!(found["links"][0], link);
    let networks = found["networks"].as_array().unwrap();
    let kinds: Vec<_> = networks.iter().map(|one| [&one["link"], &one["type"]]).collect();
    assert_eq!(kinds, [["eth0", "ipv4"], ["eth0", "ipv6_slaac"], ["eth10", "ipv6"], ["eth2", "ipv4_dhcp"]]);
    let expected = serde_json::json!({
        "id": "eth10-ipv6", "link": "eth10", "type": "ipv6", "ip_address": "2001:db8::5", "netmask": "ffff:ffff:ffff:ffff::",
        "gateway": "2001:db8::1", "dns_nameservers": ["192.0.2.53"], "dns_search": ["example.org"],
    });
    assert_eq!(networks[2], expected);
    let snippets = Snippets { network: Some(Vec::new()), ..Snippets::default() };
    assert_eq!(data(&config, snippets).into_files().len(), 4);
}

#[test]
fn opennebula_values_are_quoted_for_the_shell() {
    let context = files(&format!("{CONFIG}citype: opennebula\nciuser: o'neil $HOME\n"));
    assert_eq!(context.len(), 1);
    for line in [
        r"USERNAME='o'\''neil $HOME'",
        "ETH0_MASK='255.255.255.0'",
        "ETH2_METHOD='dhcp'",
        "ETH10_IP6='2001:db8::5'",
    ] {
        assert!(context[0].lines().any(|found| found == line), "{line}: {}", context[0]);
    }
}

#[test]
fn text_that_yaml_would_interpret_is_quoted() {
    for text in [
        "no",
        "Null",
        "123",
        "0x1f",
        "1.5e+3",
        "2024-01-01",
        "a: b",
        "a #b",
        "a:",
        "*a",
        "{a}",
        "- a",
        "!a",
        "~",
    ] {
        assert_eq!(cloud_config::scalar(text), format!("\"{text}\""));
    }
    assert_eq!(cloud_config::scalar("a\u{2028}\"\\"), r#""a\U00002028\"\\""#);
    for text in ["3cx-server", "jürgen", "from=\"a,b\" ssh-rsa AAAA a#b", "$6$a/b.c"] {
        assert_eq!(cloud_config::scalar(text), text);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(25), ..ProptestConfig::default() })]

    #[test]
    fn a_scalar_is_one_line_that_ends_where_the_text_does(text in "[a\"\\\\:# \t\r\n\u{85}\u{2028}é]{1,12}") {
        let scalar = cloud_config::scalar(&text);
        let breaks = ['\t', '\r', '\n', '\u{85}', '\u{2028}'];
        prop_assert!(!scalar.contains(breaks));
        match scalar.strip_prefix('"') {
            Some(rest) => prop_assert_eq!(rest.replace("\\\\", "").replace("\\\"", "").matches('"').count(), 1),
            None => prop_assert!(scalar == text && !text.contains(": ") && !text.contains(" #")),
        }
    }
}

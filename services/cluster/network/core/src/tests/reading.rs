//! Reading, listing and comparing files.

use super::*;
use crate::{Change, diff, list};

fn summary(config: &Config) -> Vec<String> {
    let line = |it: &crate::Interface| {
        let settings: Vec<_> = it.settings.iter().map(|(key, value)| format!("{key}={value}")).collect();
        format!("{} {} {} {:?}", it.kind.as_str(), it.name, settings.join(" "), it.other_options)
    };
    config.interfaces().iter().map(line).collect()
}

#[test]
fn all_spellings_give_the_same_interfaces() {
    let expected = [
        "bond bond0 autostart=1 bond_mode=802.3ad method=manual slaves=eth2 eth3 []",
        r#"eth eth1 autostart=1 cidr=10.1.1.11/24 method=static ["address 10.1.2.11/24", "post-up (hidden)"]"#,
        r#"bridge vmbr0 autostart=1 bridge_ports=eth0 cidr=192.0.2.11/24 comments=public gateway=192.0.2.1 method=static ["bridge-maxwait 0"]"#,
        "bridge vmbr1 autostart=1 bridge_ports=bond0 bridge_vids=10 20-29 bridge_vlan_aware=1 method=manual []",
    ];
    for (old, new) in [
        ("", ""),
        ("\n", "\r\n"),
        ("\n", " \n"),
        ("\t", ""),
        (" ", " \t"),
        ("bridge-", "bridge_"),
        ("auto", "allow-hotplug"),
        ("/24", "\nnetmask 255.255.255.0"),
    ] {
        let config = parse(NODE.replace(old, new).trim_end());
        assert_eq!(summary(&config), expected, "{new:?}");
        assert_eq!(config.read_only_reason(), None);
    }
    assert_eq!(summary(&parse(&format!("\u{feff}{NODE}"))), expected);
}

#[test]
fn sourced_interfaces_are_listed_once_and_cannot_be_edited() {
    let files = [
        ("/etc/network/interfaces.d/a", "iface eth1\nsource ../more/[0-4]?.cfg\nsource *\n"),
        ("/etc/network/interfaces.d/.a.swp", "iface eth2\n"),
        ("/etc/network/more/10.cfg", "iface eth3\n"),
        ("/etc/network/more/50.cfg", "iface eth4\n"),
    ];
    let config = Config::parse(FRESH, &files);
    assert_eq!(config.sourced().collect::<Vec<_>>(), [files[0], files[2]]);
    assert!(config.edit(&edits("set eth3 mtu=9000"), &host()).unwrap_err().message.contains(files[2].0));
    assert!(config.edit(&edits("bridge vmbr0 bridge_ports=eth3"), &host()).is_ok());
}

#[test]
fn a_file_whose_meaning_an_edit_could_change_is_read_only() {
    for (rest, cause) in [
        ("% for i in range(2):\n", "template"),
        ("up echo ${IFACE} 100%\n", "template"),
        ("up echo \\", "backslash"),
        ("up echo \\\n\n", "backslash"),
        ("# note \\\nup reboot\n", "backslash"),
        ("\\ up reboot\n", "backslash"),
        ("#\rup reboot\n", "control character"),
        ("mapping eth1\n", "not supported"),
        ("allow_hotplug eth1\n", "not supported"),
        ("iface eth[1-2]\n", "ranges"),
        ("source interfaces.new\n", "narrow"),
    ] {
        let message = edit(&format!("iface eth0\n{rest}"), "set eth0 mtu=9000").unwrap_err().message;
        assert!(
            message.starts_with("/etc/network/interfaces:2: ") && message.contains(cause),
            "{rest:?}: {message}"
        );
    }
    // Removing the second line would give eth0 a hook.
    assert!(parse("iface eth0\nauto eth1\nup reboot\n").read_only_reason().unwrap().contains(":3: "));
}

#[test]
fn the_diff_hides_commands() {
    let text = "iface eth1\n post-up login \\\n  s3cret\n #wpa-psk s3cret\n";
    let expected = "--- /etc/network/interfaces\n+++ /etc/network/interfaces.new\n@@ -1,4 +1,5 @@\n iface eth1\n  \
                    post-up (hidden)\n  post-up (hidden)\n+ mtu 9000\n  #wpa-psk (hidden)\n";
    assert_eq!(diff(&parse(text), &edit(text, "set eth1 mtu=9000").unwrap()), expected);
    assert_eq!(diff(&parse(text), &parse(text)), "");
}

#[test]
fn the_list_has_unconfigured_nics_and_marks_changes() {
    let pending = edit(NODE, "delete vmbr1; set vmbr0 comments=; vlan bond0.7").unwrap();
    let all = list(&parse(NODE), &pending, &host());
    let changes: Vec<_> = all.iter().filter_map(|it| Some((&*it.name, it.pending?))).collect();
    assert_eq!(changes, [("bond0.7", Change::Added), ("vmbr0", Change::Changed), ("vmbr1", Change::Removed)]);
    assert_eq!(all.iter().filter(|it| it.file.is_empty()).count(), 4);
}

#[test]
fn a_nic_is_needed_if_it_has_an_address_or_carries_an_interface_that_starts() {
    let rest = "auto eth4 vmbr2\nallow-hotplug eth5\niface eth4\niface eth5 inet dhcp\n\
                iface vmbr2\n bridge-ports eth6.20\niface vmbr3\n bridge-ports eth7\n";
    let expected = [
        ("eth0", Some("vmbr0")),
        ("eth1", None),
        ("eth2", Some("bond0")),
        ("eth3", Some("bond0")),
        ("eth6", Some("vmbr2")),
    ];
    assert_eq!(parse(&format!("{NODE}{rest}")).needed_nics(), expected);
    assert_eq!(parse(FRESH).needed_nics(), [("eth0", None)]);
}

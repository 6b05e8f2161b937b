//! The files for each family of distributions, on a file system in memory.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f a@b";
const CONFIG: &str = "hostname: web.example.org\nnameserver: 192.0.2.53\nsearchdomain: lan\n\
    net0: name=eth0,ip=10.0.0.5/24,gw=10.0.0.1,ip6=auto\nnet1: name=eth1,ip=dhcp,ip6=fd00::5/64,gw6=fd01::1\n";
const NETWORKD: &str = "/usr/lib/systemd/systemd-networkd";

#[derive(Debug, Clone, PartialEq)]
struct Memory(BTreeMap<String, String>);

impl Memory {
    fn new(release: &str, files: &[(&str, &str)]) -> Self {
        let files = files.iter().copied().chain([("/etc/os-release", release)]);
        Self(files.map(|(path, text)| (path.to_owned(), text.to_owned())).collect())
    }

    /// Runs the set-up twice: the second run must change nothing.
    fn start(&mut self, config: &str) -> Outcome {
        let node = NodeDefaults {
            resolver: Resolver::parse(
                "search node.example\nnameserver 127.0.0.53\nnameserver 198.51.100.1\n",
            ),
            time_zone: Some("Europe/Vienna".to_owned()),
        };
        let outcome = at_start(self, 101.try_into().unwrap(), &parse(config), &node);
        let first = self.clone();
        at_start(self, 101.try_into().unwrap(), &parse(config), &node);
        assert_eq!(*self, first);
        outcome
    }
}

impl RootFs for Memory {
    fn exists(&self, path: &str) -> bool {
        self.0.keys().any(|file| file == path || file.starts_with(&format!("{path}/")))
    }

    fn read(&self, path: &str) -> Result<Option<String>, String> {
        Ok(self.0.get(path).cloned())
    }

    fn write(&mut self, path: &str, text: &str, _: u32) -> Result<(), String> {
        self.0.insert(path.to_owned(), text.to_owned());
        Ok(())
    }

    fn symlink(&mut self, path: &str, target: &str) -> Result<(), String> {
        self.write(path, &format!("-> {target}"), 0)
    }

    fn create_dir(&mut self, _: &str, _: u32) -> Result<(), String> {
        Ok(())
    }

    fn remove(&mut self, path: &str) -> Result<(), String> {
        self.0.remove(path);
        Ok(())
    }
}

fn parse(text: &str) -> VmConfig {
    VmConfig::parse(text.as_bytes()).unwrap()
}

fn block(lines: &str) -> String {
    format!("{BEGIN}\n{lines}{END}\n")
}

#[test]
fn debian_keeps_what_its_administrator_wrote() {
    let interfaces = "# mine\nauto eth0 wg0\niface eth0 inet static\n  address 1.1.1.1/8\n  mtu 1400\niface wg0 inet manual\n";
    let files = [
        ("/usr/sbin/ifup", ""),
        (NETWORKD, ""),
        ("/etc/network/interfaces", interfaces),
        ("/etc/hosts", "127.0.0.1 localhost\n127.0.1.1 LXC_NAME\n"),
        ("/etc/resolv.conf", "nameserver 8.8.8.8\n"),
    ];
    let mut root = Memory::new("ID=debian\nVERSION_ID=\"12\"\n", &files);
    assert_eq!(root.start(CONFIG), Outcome { has_network_files: true, problems: Vec::new() });
    assert_eq!(root.0["/etc/hostname"], "web\n");
    let hosts = block("::1 localhost ip6-localhost ip6-loopback\n10.0.0.5 web.example.org web\n");
    assert_eq!(root.0["/etc/hosts"], format!("127.0.0.1 localhost\n{hosts}"));
    assert_eq!(root.0["/etc/resolv.conf"], block("search lan\nnameserver 192.0.2.53\n"));
    assert_eq!(
        root.0["/etc/network/interfaces"],
        "auto lo\niface lo inet loopback\n# mine\nauto wg0\niface wg0 inet manual\n\n\
         auto eth0\niface eth0 inet static\n\taddress 10.0.0.5/24\n\tgateway 10.0.0.1\n\tmtu 1400\niface eth0 inet6 auto\n\n\
         auto eth1\niface eth1 inet dhcp\niface eth1 inet6 static\n\taddress fd00::5/64\n\
         \tpost-up ip route add fd01::1 dev eth1\n\tpost-up ip route add default via fd01::1 dev eth1\n"
    );
}

#[test]
fn opensuse_gets_the_files_of_wicked_and_keeps_other_routes() {
    let path = |name: &str| format!("/etc/sysconfig/network/{name}");
    let (routes, own) = (path("ifroute-eth0"), "10.1.0.0/16 10.0.0.2 - -\n");
    let files = [("/sbin/ifup", ""), ("/usr/sbin/wicked", ""), (&*routes, own)];
    let mut root = Memory::new("ID=\"opensuse-leap\"\nID_LIKE=\"suse opensuse\"\n", &files);
    assert_eq!(root.start(CONFIG), Outcome { has_network_files: true, problems: Vec::new() });
    assert_eq!(root.0[&path("ifcfg-eth0")], "STARTMODE=auto\nIPADDR=10.0.0.5/24\nBOOTPROTO=static\n");
    assert_eq!(root.0[&routes], own.to_owned() + &block("default 10.0.0.1 - eth0\n"));
    assert_eq!(root.0[&path("ifcfg-eth1")], "STARTMODE=auto\nIPADDR_6=fd00::5/64\nBOOTPROTO=dhcp4\n");
    assert_eq!(root.0[&path("ifroute-eth1")], block("fd01::1 - - eth1\ndefault fd01::1 - eth1\n"));
    assert!(!root.exists("/etc/network"));

    root.start("net0: name=eth0,ip=dhcp,ip6=dhcp\n");
    assert_eq!(root.0[&path("ifcfg-eth0")], "STARTMODE=auto\nBOOTPROTO=dhcp\n");
    assert_eq!(root.0[&routes], own.to_owned() + &block(""));
}

#[test]
fn each_family_gets_the_files_of_its_network_service() {
    let ifcfg = "/etc/sysconfig/network-scripts/ifcfg-eth0";
    let unit = "/etc/systemd/network/eth0.network";
    let keyfile = "/etc/NetworkManager/system-connections/eth0.nmconnection";
    let static_unit =
        "IPv6AcceptRA = true\nDNS = 192.0.2.53\nDomains = lan\nAddress = 10.0.0.5/24\nGateway = 10.0.0.1\n";
    for (release, program, file, expected) in [
        ("ID=ubuntu\nID_LIKE=debian\nVERSION_ID=\"24.04\"", NETWORKD, unit, static_unit),
        (
            "ID=debian\nVERSION_ID=13",
            NETWORKD,
            "/etc/systemd/network/eth1.network",
            "fd01::1\nGatewayOnLink = yes\n",
        ),
        ("ID=fedora\nVERSION_ID=42", NETWORKD, "/etc/hostname", "web.example.org\n"),
        (
            "ID=alpine\nVERSION_ID=3.20.1",
            "/sbin/ifup",
            "/etc/network/interfaces",
            "/24\n\tgateway 10.0.0.1\niface eth0 inet6 manual",
        ),
        (
            "ID=alpine\nVERSION_ID=3.12.0",
            "/sbin/ifup",
            "/etc/network/interfaces",
            "\tnetmask 255.255.255.0\n",
        ),
        (
            "ID=\"rocky\"\nVERSION_ID=\"9.4\"",
            "/usr/sbin/NetworkManager",
            ifcfg,
            "IPADDR=10.0.0.5\nNETMASK=255.255.255.0\nGATEWAY=10.0.0.1\n",
        ),
        (
            "ID=x\nID_LIKE=\"rhel fedora\"\nVERSION_ID=10",
            "/usr/sbin/NetworkManager",
            keyfile,
            "addresses=10.0.0.5/24\ngateway=10.0.0.1\ndns=192.0.2.53;\n",
        ),
    ] {
        let mut root = Memory::new(release, &[(program, ""), ("/etc/sysconfig/network-scripts/readme", "")]);
        assert!(root.start(CONFIG).has_network_files, "{release}");
        assert!(root.0.get(file).is_some_and(|text| text.contains(expected)), "{release}: {root:#?}");
    }
}

#[test]
fn the_routes_of_a_former_gateway_go_and_those_of_the_administrator_stay() {
    let (path, own) = ("/etc/sysconfig/network-scripts/route-eth0", "192.0.2.0/24 via 10.0.0.9\n");
    let mut root = Memory::new("ID=rocky\nVERSION_ID=9", &[("/sbin/ifup", ""), (path, own)]);
    root.start("net0: name=eth0,ip=10.0.0.5/24,gw=10.9.0.1\n");
    assert_eq!(root.0[path], format!("10.9.0.1 dev eth0\ndefault via 10.9.0.1 dev eth0\n{own}"));
    root.start("net0: name=eth0,ip=10.0.0.5/24,gw=10.0.0.1\n");
    assert_eq!(root.0[path], own);
}

#[test]
fn defaults_come_from_the_node_and_what_cannot_be_applied_is_reported() {
    let mut root =
        Memory::new("", &[("/etc/.pve-ignore.hostname", ""), ("/usr/share/zoneinfo/Europe/Vienna", "")]);
    let outcome = root.start("net0: name=eth0,ip=dhcp\ntimezone: host\n");
    assert!(
        !outcome.has_network_files && outcome.problems[0].starts_with("net0: no DHCP client"),
        "{outcome:?}"
    );
    assert_eq!(root.0["/etc/resolv.conf"], block("search node.example\nnameserver 198.51.100.1\n"));
    assert!(
        root.0["/etc/hosts"].contains("\n127.0.1.1 CT101.node.example CT101\n")
            && !root.exists("/etc/hostname")
    );
    assert_eq!(root.0["/etc/localtime"], "-> /usr/share/zoneinfo/Europe/Vienna");
    assert!(root.start("timezone: Asia/Tokyo\n").problems[0].starts_with("timezone: the container has no"));

    let mut root = Memory::new("ID=debian", &[("/sbin/ifup", "")]);
    let before = root.clone();
    assert_eq!(root.start(&format!("{CONFIG}ostype: unmanaged\n")), Outcome::default());
    assert_eq!(root, before);
}

#[test]
fn a_new_container_has_credentials_and_an_identity_of_its_own() {
    let files = [
        ("/etc/shadow", "root:old:0:0:99999:7:::\nbin:*:1::::::\n"),
        ("/etc/ssh/ssh_host_rsa_key", "shared"),
        ("/etc/fstab", "LABEL=cloudimg-rootfs\t/\text4\nnone /tmp tmpfs\n"),
        ("/etc/machine-id", "abc\n"),
        ("/etc/init.d/networking", ""),
        ("/etc/inittab", "::sysinit:/sbin/openrc\ntty5::respawn:/sbin/getty 38400 tty5\n"),
    ];
    let mut root = Memory::new("ID=alpine", &files);
    let public_keys = check_public_keys(&format!("# mine\n\n{KEY}\r\n")).unwrap();
    let credentials = Credentials { password_hash: Some("$6$s$h".to_owned()), public_keys };
    let host_key = |kind: &str| Ok((format!("private {kind}"), format!("public {kind}")));
    at_creation(&mut root, &parse(""), &credentials, host_key).unwrap();
    root.start("tty: 1\n");
    for (path, text) in [
        ("/etc/shadow", "root:$6$s$h::0:99999:7:::\nbin:*:1::::::\n"),
        ("/root/.ssh/authorized_keys", &block(&format!("{KEY}\n"))),
        ("/etc/ssh/ssh_host_rsa_key", "private rsa"),
        ("/etc/ssh/ssh_host_ed25519_key.pub", "public ed25519"),
        ("/etc/fstab", "none /tmp tmpfs\n"),
        ("/etc/machine-id", ""),
        ("/etc/runlevels/boot/networking", "-> /etc/init.d/networking"),
        ("/etc/inittab", "::sysinit:/sbin/openrc\ntty1::respawn:/sbin/getty 38400 tty1\n"),
    ] {
        assert_eq!(root.0[path], text, "{path}");
    }
    at_creation(&mut root, &parse(""), &Credentials::default(), host_key).unwrap();
    assert!(root.0["/etc/shadow"].starts_with("root:*:"), "the template's password is disabled");
    assert!(!root.exists("/etc/systemd"));
    let mut systemd = Memory::new("ID=debian", &[("/etc/systemd/system/a.service", "")]);
    at_creation(&mut systemd, &parse(""), &Credentials::default(), host_key).unwrap();
    assert_eq!(systemd.0["/etc/systemd/system/sys-kernel-debug.mount"], "-> /dev/null");
    assert!(at_creation(&mut Memory::new("", &[]), &parse(""), &credentials, host_key).is_err());
    assert!(check_public_keys(&format!("{KEY}\n-----BEGIN")).unwrap_err().starts_with("line 2 "));
}

#[test]
fn a_clone_keeps_its_data_and_credentials_but_nothing_that_identifies_its_source() {
    let kept = [
        ("/etc/shadow", "root:old:0:0:99999:7:::\n"),
        ("/etc/ssh/.pve-ignore.ssh_host_ecdsa_key", ""),
        ("/etc/ssh/ssh_host_ecdsa_key", "own"),
        ("/etc/ssh/ssh_host_ecdsa_key.pub", "own"),
        ("/root/.ssh/authorized_keys", KEY),
    ];
    let identity = [
        "/etc/dropbear/dropbear_ed25519_host_key",
        "/etc/ssh/ssh_host_dsa_key",
        "/etc/ssh/ssh_host_ed25519_key",
        "/etc/ssh/ssh_host_rsa_key.pub",
        "/var/lib/dbus/machine-id",
        "/var/lib/dhcp/dhclient.lan.leases",
        "/var/lib/dhcpcd/duid",
        "/var/lib/systemd/random-seed",
    ];
    let files = [&kept[..], &identity.map(|path| (path, "source"))].concat();
    let host_key = |kind: &str| Ok((format!("private {kind}"), format!("public {kind}")));
    let mut root = Memory::new("ID=alpine", &files);

    renew_identity(&mut root, &parse("ostype: unmanaged\n"), host_key).unwrap();
    assert!(files.iter().all(|(path, text)| root.0[*path] == *text));
    renew_identity(&mut root, &parse("net0: name=lan,ip=dhcp\n"), host_key).unwrap();

    assert!(root.0.values().all(|text| text != "source"), "{:?}", root.0);
    assert!(kept.iter().all(|(path, text)| root.0[*path] == *text), "{:?}", root.0);
    assert_eq!(root.0["/etc/ssh/ssh_host_ed25519_key"], "private ed25519");
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(25), ..ProptestConfig::default() })]

    #[test]
    fn any_existing_file_converges_after_one_start(
        text in "((auto|iface|source|#|| address| mtu|# --- BEGIN PVE ---|# --- END PVE ---)( (eth0|lo|wg0|inet static|inet6 dhcp)){0,2}\n){0,8}",
    ) {
        let files = ["/etc/network/interfaces", "/etc/hosts", "/etc/resolv.conf", "/sbin/ifup"].map(|path| (path, &*text));
        let mut root = Memory::new("ID=debian", &files);
        root.start(CONFIG);
        prop_assert_eq!(root.0["/etc/network/interfaces"].matches("iface eth0 inet static").count(), 1);
    }

    /// A config file can be edited past every validation.
    #[test]
    fn a_value_adds_no_syntax_to_a_file(key in "hostname|nameserver|searchdomain|timezone", value in "[a-z0-9.$`\"'#;/ \r\\\\]{1,12}") {
        let files = [("/sbin/ifup", ""), ("/etc/sysconfig/network-scripts/x", ""), ("/etc/timezone", "")];
        let mut root = Memory::new("ID=centos\nVERSION_ID=9", &files);
        root.start(&format!("{CONFIG}{key}: {value}\n"));
        let all: String = root.0.values().cloned().collect();
        // The only quotes are those around each NIC's list of domains.
        let lines = all.lines().map(|line| line.strip_prefix("DOMAIN=\"").and_then(|list| list.strip_suffix('"')).unwrap_or(line));
        prop_assert!(!all.contains('\r') && !joined(lines).contains(['$', '`', '\'', '"', ';', '\\']), "{}", all);
    }
}

#[test]
fn systemd_is_detected_by_its_program_and_not_by_unit_files() {
    let paths = ["/usr/lib/systemd/systemd", "/lib/systemd/systemd", "/lib/systemd/system/ssh.service"];
    assert_eq!(paths.map(|path| has_systemd(&Memory::new("ID=debian", &[(path, "")]))), [true, true, false]);
}

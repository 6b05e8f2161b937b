//! Fragmented packets and the guest firewall. Fragments reach a bridge port in three ways, and the kernel treats each differently:
//! sent by the node, routed by it, or bridged from another port.

use std::{
    fs::{self, File},
    io::ErrorKind,
    net::{IpAddr, UdpSocket},
    time::{Duration, Instant},
};

use firewall_core::{
    Addresses, Facts, Keeper,
    facts::{Guest, Nic},
    keeper::{Memory, Texts},
    ruleset::{Kernel, Tracking},
    service::Ports,
};
use kernel_tests::{Namespace, require_vm, wait_until};
use nix::sched::{CloneFlags, setns};

const MAC: &str = "bc:24:11:00:00:01";
const GUEST: [&str; 2] = ["192.0.2.100", "2001:db8:1::100"];
const OPEN: u16 = 5000;
const CLOSED: u16 = 5001;
/// Three fragments at an MTU of 1500, in both families.
const LARGE: [u8; 4000] = [7; 4000];

const ON: &str = "[OPTIONS]\nenable: 1\n";
/// Two ways to open [`OPEN`] and close [`CLOSED`].
const BY_POLICY: &str = "[RULES]\nIN ACCEPT -p udp -dport 5000\nIN Ping(ACCEPT)\n";
const BY_RULE: &str = "policy_in: ACCEPT\n[RULES]\nIN DROP -p udp -dport 5001\n";

/// Runs a function in a namespace. Sockets that it opens stay there.
fn inside<T: Send>(namespace: &Namespace, function: impl FnOnce() -> T + Send) -> T {
    let enter = || {
        let file = File::open(namespace.path()).expect("the namespace exists");
        setns(file, CloneFlags::CLONE_NEWNET).expect("root may enter it");
        function()
    };
    std::thread::scope(|scope| scope.spawn(enter).join().expect("the function succeeds"))
}

fn sysctl(namespace: &Namespace, name: &str, value: &str) {
    inside(namespace, || fs::write(format!("/proc/sys/net/{name}"), value).expect("the setting exists"));
}

fn install(node: &Namespace, [cluster, host, guest]: [&str; 3], tracking: Tracking) {
    let nic = Nic { number: 0, interface: "tap100i0".into(), mac: Some(MAC.into()), addresses: Vec::new() };
    let facts = Facts {
        members: Vec::new(),
        ring_ports: Ports::new(&[(5405, 5405)]),
        arbiters: Vec::new(),
        gateway_port: 8006,
        local_network: Addresses::default(),
        migration_network: Addresses::default(),
        guests: vec![Guest { vmid: 100, nics: [nic].into() }],
    };
    let texts = Texts { cluster: cluster.into(), host: host.into(), guests: [(100, guest.into())].into() };
    let compiled = Keeper::new("hp1", &Memory::default()).compile(&texts, &facts, Instant::now());
    assert!(compiled.problems.iter().all(|problem| problem.is_warning), "{:?}", compiled.problems);
    let file = tempfile::NamedTempFile::new().expect("TMPDIR is writable");
    let rules = compiled.rules.to_nft(Kernel { tracking, ..Kernel::USUAL });
    fs::write(&file, rules.text).expect("TMPDIR has room");
    node.sh(&format!("exec nft -f {}", file.path().display()));
}

/// A node with a guest and a neighbour on its bridge, and a remote host that it routes for.
fn network() -> [Namespace; 4] {
    let all = ["frag-node", "frag-guest", "frag-neighbour", "frag-remote"].map(Namespace::new);
    let [node, guest, neighbour, remote] = &all;
    for namespace in &all {
        sysctl(namespace, "ipv6/conf/default/accept_dad", "0");
    }
    sysctl(node, "ipv4/ip_forward", "1");
    sysctl(node, "ipv6/conf/all/forwarding", "1");
    let ip = |namespace: &Namespace, lines: &str| namespace.sh(&format!("ip -batch - <<END\n{lines}\nEND"));
    let address = |device: &str, v4: &str, v6: &str| {
        format!("link set {device} up\naddress add {v4}/24 dev {device}\naddress add {v6}/64 dev {device}")
    };
    let links = format!(
        "link add vmbr0 type bridge mcast_snooping 0
         link add tap100i0 up master vmbr0 type veth peer name eth0 address {MAC} netns frag-guest
         link add port1 up master vmbr0 type veth peer name eth0 netns frag-neighbour
         link add uplink type veth peer name eth0 netns frag-remote"
    );
    let bridge = address("vmbr0", "192.0.2.1", "2001:db8:1::1");
    ip(node, &format!("{links}\n{bridge}\n{}", address("uplink", "198.51.100.1", "2001:db8:2::1")));
    for (namespace, [v4, v6], [router4, router6]) in [
        (guest, GUEST, ["192.0.2.1", "2001:db8:1::1"]),
        (neighbour, ["192.0.2.2", "2001:db8:1::2"], ["192.0.2.1", "2001:db8:1::1"]),
        (remote, ["198.51.100.2", "2001:db8:2::2"], ["198.51.100.1", "2001:db8:2::1"]),
    ] {
        let routes = format!("route add default via {router4}\nroute add ::/0 via {router6}");
        ip(namespace, &format!("{}\n{routes}", address("eth0", v4, v6)));
    }
    all
}

fn bind(namespace: &Namespace, address: IpAddr, port: u16) -> UdpSocket {
    // A process that another test has just forked holds the previous socket until it execs.
    let socket = inside(namespace, || wait_until("the port is free", || UdpSocket::bind((address, port))));
    socket.set_read_timeout(Some(Duration::from_secs(20))).expect("the timeout is not zero");
    socket
}

/// How many fragments have reached the IP stack of a namespace.
fn fragments(namespace: &Namespace) -> u64 {
    let read = |name| fs::read_to_string(format!("/proc/thread-self/net/{name}")).expect("/proc is mounted");
    let (v4, v6) = inside(namespace, || (read("snmp"), read("snmp6")));
    let mut rows = v4.lines().map(str::split_whitespace);
    let mut columns = rows.next().expect("names").zip(rows.next().expect("values"));
    let v4 = columns.find_map(|(name, value)| (name == "ReasmReqds").then_some(value));
    let v6 = v6.lines().find_map(|line| line.strip_prefix("Ip6ReasmReqds"));
    [v4, v6].iter().map(|count| count.expect("a counter").trim().parse::<u64>().expect("a number")).sum()
}

/// Sends large datagrams to the closed and the open port of the guest, and one back.
fn exchange(sender: &Namespace, guest: &Namespace, address: IpAddr, tracking: Tracking, case: &str) {
    let any = if address.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
    let [open, closed] = [OPEN, CLOSED].map(|port| bind(guest, address, port));
    let client = bind(sender, any, 0);
    let mut buffer = [0; 8192];
    let mut receive = |socket: &UdpSocket, what: &str| {
        let (length, from) =
            socket.recv_from(&mut buffer).unwrap_or_else(|error| panic!("{case}: {what}: {error}"));
        assert!(buffer[..length] == LARGE, "{case}: {what} is damaged");
        from
    };
    let before = fragments(guest);

    for port in [CLOSED, OPEN] {
        client.send_to(&LARGE, (address, port)).expect("there is a route");
    }
    let from = receive(&open, "the first datagram");
    open.send_to(&LARGE, from).expect("there is a route");
    receive(&client, "the reply");
    client.send_to(&LARGE, (address, OPEN)).expect("there is a route");
    receive(&open, "a datagram of the established connection");

    // The datagram for the closed port was sent first, so it would be here by now.
    closed.set_nonblocking(true).expect("a socket");
    assert_eq!(closed.recv(&mut buffer).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock), "{case}");
    // Without connection tracking only the first fragment is dropped, and the guest discards the others.
    if tracking == Tracking::Kernel {
        assert_eq!(fragments(guest) - before, 6, "{case}: fragments of the dropped datagram got through");
    }
}

#[test]
fn fragments_reach_a_guest_where_the_rules_accept_them_and_nowhere_else() {
    require_vm();
    let [node, guest, neighbour, remote] = &network();
    for (tracking, rules) in
        [(Tracking::Kernel, BY_POLICY), (Tracking::Kernel, BY_RULE), (Tracking::Sets, BY_POLICY)]
    {
        install(node, [ON, "", &format!("{ON}{rules}")], tracking);
        for address in GUEST {
            if rules == BY_POLICY && tracking == Tracking::Kernel {
                // Also waits until the links are up.
                let ping = format!("exec ping -c 1 -W 2 -s 4000 {address}");
                wait_until("the guest answers a large ping", || remote.try_sh(&ping));
            }
            for (way, sender) in [("from the node", node), ("routed", remote), ("bridged", neighbour)] {
                let case = format!("{way} to {address}, {tracking:?}, {rules:?}");
                exchange(sender, guest, address.parse().expect("an address"), tracking, &case);
            }
        }
    }
}

#[test]
fn the_kernel_accepts_every_kind_of_rule_with_connection_tracking_on_bridges() {
    require_vm();
    let files = [
        include_str!("../../../../services/firewall/core/tests/data/everything/cluster.fw"),
        include_str!("../../../../services/firewall/core/tests/data/everything/host.fw"),
        include_str!("../../../../services/firewall/core/tests/data/everything/100.fw"),
    ];
    let node = Namespace::new("frag-everything");
    install(&node, files, Tracking::Kernel);
    assert!(
        node.sh("nft list chain bridge quorate-firewall tap100i0-received").contains("ct state established")
    );
}

//! Each test moves its thread into a new network namespace, which has only a loopback link, and checks the result with `ip`.

use std::{
    io::Read as _,
    net::{TcpListener, TcpStream},
    process::Command,
};

use nix::sched::{CloneFlags, unshare};

use super::*;

const LOOPBACK: u32 = 1;
const ADDRESSES: [&str; 2] = ["192.0.2.9", "2001:db8::9"];

fn is_isolated() -> bool {
    let isolated = unshare(CloneFlags::CLONE_NEWNET)
        .map_err(io::Error::from)
        .and_then(|()| Command::new("ip").arg("-V").output());
    isolated
        .inspect_err(|error| test_support::skip::not_tested(format!("needs root and iproute2: {error}")))
        .is_ok()
}

fn ip(arguments: &str) -> String {
    String::from_utf8(Command::new("ip").args(arguments.split(' ')).output().unwrap().stdout).unwrap()
}

fn passive(address: &str) -> PassiveAddress<'static> {
    PassiveAddress { ip: address.parse().unwrap(), link: LOOPBACK, label: "passive" }
}

#[test]
fn a_link_goes_up_and_down_and_a_missing_one_is_reported_as_enodev() {
    if !is_isolated() {
        return;
    }
    for is_up in [true, true, false] {
        set_link_up("lo", is_up).unwrap();
        assert_eq!(ip("link show lo").contains(",UP"), is_up);
    }
    assert_eq!(set_link_up("veth100i0", false).unwrap_err().raw_os_error(), Some(ENODEV));
}

#[test]
fn a_passive_address_is_deprecated_has_no_route_and_can_be_renewed_and_removed_twice() {
    if !is_isolated() {
        return;
    }
    set_link_up("lo", true).unwrap();
    for (address, marks) in ADDRESSES.into_iter().zip([["/32", "passive"], ["/128", "nodad"]]) {
        let shown = || ip(&format!("address show to {address}"));
        passive(address).assign(Duration::from_secs(5)).unwrap();
        passive(address).assign(Duration::from_secs(599)).unwrap();
        for word in
            marks.into_iter().chain(["global", "deprecated", "dynamic", "noprefixroute", "valid_lft 59"])
        {
            assert!(shown().contains(word), "{word}: {}", shown());
        }
        assert!(!(ip("-4 route") + &ip("-6 route")).contains(address));

        passive(address).remove().unwrap();
        assert_eq!(shown(), "");
        passive(address).remove().unwrap();

        let without_link = PassiveAddress { link: 99, ..passive(address) };
        assert_eq!(without_link.assign(Duration::from_secs(5)).unwrap_err().raw_os_error(), Some(ENODEV));
        without_link.remove().unwrap();
    }
}

#[test]
fn all_connections_to_an_address_are_reset_and_no_others() {
    if !is_isolated() {
        return;
    }
    set_link_up("lo", true).unwrap();
    let connect = |ip: IpAddr| {
        let listener = TcpListener::bind((ip, 0)).unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.set_nonblocking(true).unwrap();
        (client, listener.accept().unwrap())
    };
    let is_open = |mut client: &TcpStream| {
        client.read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    };
    for (address, other) in ADDRESSES.into_iter().zip(["127.0.0.1", "::1"]) {
        let address = passive(address);
        address.assign(Duration::from_secs(600)).unwrap();
        // The kernel adds the local route of an IPv6 address in the background.
        test_support::wait::blocking("the address has its local route", Duration::from_secs(10), || {
            let routes = ip("route show table all");
            if routes.contains(&format!("local {} ", address.ip)) { Ok(()) } else { Err(routes) }
        });
        // The list of this many connections needs several datagrams.
        let connections: Vec<_> = (0..200).map(|_| connect(address.ip)).collect();
        let other = connect(other.parse().unwrap());

        reset_connections(address.ip).unwrap();

        assert!(is_open(&other.0));
        let open = connections.iter().filter(|(client, _)| is_open(client)).count();
        if open == connections.len()
            && !Command::new("ss")
                .args(["-HKt", "src", &format!("[{}]", address.ip)])
                .output()
                .is_ok_and(|it| !it.stdout.is_empty())
        {
            return test_support::skip::not_tested("needs a kernel with CONFIG_INET_DIAG_DESTROY");
        }
        assert_eq!(open, 0);
    }
}

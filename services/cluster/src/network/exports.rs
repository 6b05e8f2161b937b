//! The storage servers that run on the host. Their clients are unknown, and so are those clients' timeouts.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, BufRead, BufReader, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::RangeInclusive,
};

/// The standard TCP ports of each protocol.
const PORTS: [(&str, RangeInclusive<u16>); 9] = [
    ("SMB", 445..=445),
    ("NFS", 2049..=2049),
    ("iSCSI", 3260..=3260),
    ("Ceph", 3300..=3300),
    ("NVMe", 4420..=4420),
    ("Ceph", 6789..=6789),
    ("Ceph", 6800..=6899),
    ("NBD", 10809..=10809),
    ("GlusterFS", 24007..=24007),
];
/// The state of a listening socket.
const LISTEN: &str = "0A";

/// The protocols that the host serves beyond its loopback interface.
pub(super) fn protocols() -> io::Result<BTreeSet<&'static str>> {
    let mut found = BTreeSet::new();
    for path in ["/proc/self/net/tcp", "/proc/self/net/tcp6"] {
        match File::open(path).and_then(|table| served(BufReader::new(table))) {
            Ok(served) => found.extend(served),
            // IPv6 is disabled.
            Err(error) if error.kind() == ErrorKind::NotFound && path.ends_with('6') => {}
            Err(error) => return Err(io::Error::new(error.kind(), format!("cannot read {path}: {error}"))),
        }
    }
    Ok(found)
}

/// The kernel lists the listening sockets first, so the connections are never read.
fn served(table: impl BufRead) -> io::Result<BTreeSet<&'static str>> {
    let mut found = BTreeSet::new();
    for line in table.lines().skip(1) {
        let line = line?;
        let invalid = || io::Error::other(format!("invalid line '{}'", line.trim()));
        let mut fields = line.split_whitespace().skip(1);
        let (local, state) = fields.next().zip(fields.nth(1)).ok_or_else(invalid)?;
        if state != LISTEN {
            break;
        }
        let (address, port) = socket(local).ok_or_else(invalid)?;
        if !address.to_canonical().is_loopback() {
            found.extend(PORTS.iter().filter(|(_, ports)| ports.contains(&port)).map(|(name, _)| *name));
        }
    }
    Ok(found)
}

/// Parses `ADDRESS:PORT`. The address is printed as 32-bit words in the host's byte order.
fn socket(text: &str) -> Option<(IpAddr, u16)> {
    let (address, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for word in address.as_bytes().chunks(8) {
        bytes.extend(u32::from_str_radix(str::from_utf8(word).ok()?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(octets) => IpAddr::from(Ipv4Addr::from(octets)),
        Err(_) => Ipv6Addr::from(<[u8; 16]>::try_from(&bytes[..]).ok()?).into(),
    };
    Some((address, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(address: &str, port: u16, state: &str) -> String {
        let octets = match address.parse().unwrap() {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        let word = |bytes: &[u8]| format!("{:08X}", u32::from_ne_bytes(bytes.try_into().unwrap()));
        format!(
            "   0: {}:{port:04X} 00000000:0000 {state} 0\n",
            String::from_iter(octets.chunks(4).map(word))
        )
    }

    #[test]
    fn only_a_storage_port_that_listens_beyond_loopback_counts() {
        let rows = [
            row("0.0.0.0", 2049, "0A"),
            row("fd00::1", 3260, "0A"),
            row("10.0.0.1", 8006, "0A"),
            row("127.0.0.1", 445, "0A"),
            row("::1", 4420, "0A"),
            row("::ffff:127.0.0.1", 3300, "0A"),
            row("10.0.0.1", 10809, "01"),
        ];
        let table = format!("  sl  local_address rem_address   st\n{}", rows.concat());
        assert_eq!(served(table.as_bytes()).unwrap(), ["NFS", "iSCSI"].into());
    }

    #[test]
    fn a_damaged_table_is_an_error() {
        for line in
            ["0:", "0: 0100007F 0:0 0A", "0: 0100007F0100007F:0801 0:0 0A", "0: ä0000007F:0801 0:0 0A"]
        {
            assert!(served(format!("sl\n{line}\n").as_bytes()).is_err(), "{line}");
        }
    }
}

//! The storage servers that run on the host. Their clients are unknown, and so are those clients' timeouts.
//!
//! A server is recognized by its standard TCP port, or by its program or kernel target on any port and transport.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, BufRead, BufReader, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::RangeInclusive,
    os::unix::fs::MetadataExt as _,
    path::Path,
};

use quorate_daemon::Root;

use super::{below, devices::entries};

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
/// The names of the processes and kernel threads that serve each protocol.
const PROGRAMS: [(&str, &[&str]); 7] = [
    ("SMB", &["smbd", "ksmbd.mountd"]),
    ("NFS", &["nfsd", "ganesha.nfsd", "unfsd"]),
    ("iSCSI", &["iscsi_np", "tgtd", "iscsi-scstd"]),
    ("Ceph", &["ceph-mon", "ceph-osd", "ceph-mds"]),
    ("NBD", &["nbd-server", "nbdkit"]),
    ("GlusterFS", &["glusterfsd"]),
    ("AoE", &["vblade"]),
];
/// The ports of the kernel's NVMe target, which has no thread of its own.
const NVME_PORTS: &str = "/sys/kernel/config/nvmet/ports";
/// The state of a listening socket.
const LISTEN: &str = "0A";

/// The protocols that the host serves.
pub(super) fn protocols(root: &Root) -> io::Result<BTreeSet<&'static str>> {
    let mut found = running(root)?;
    for path in ["/proc/self/net/tcp", "/proc/self/net/tcp6"] {
        match File::open(path).and_then(|table| served(BufReader::new(table))) {
            Ok(served) => found.extend(served),
            // The table for IPv6 is missing if IPv6 is disabled.
            Err(error) if error.kind() == ErrorKind::NotFound && path.ends_with('6') => {}
            Err(error) => return Err(io::Error::new(error.kind(), format!("cannot read {path}: {error}"))),
        }
    }
    Ok(found)
}

/// The protocols of the known servers that run in this network namespace.
fn running(root: &Root) -> io::Result<BTreeSet<&'static str>> {
    // Unlike `ns/net`, this file needs no permission to trace the process.
    let namespace = |process: &Path| fs::metadata(process.join("net/dev")).map(|file| file.ino()).ok();
    let (own, mut found) = (namespace(&below(root, "/proc/self")), BTreeSet::new());
    let processes = entries(root, "/proc").map_err(io::Error::other)?;
    for (_, path) in processes.iter().filter(|(name, _)| name.parse::<u32>().is_ok()) {
        // The process may have exited since it was listed.
        let Ok(name) = fs::read_to_string(path.join("comm")) else { continue };
        let known = PROGRAMS.iter().filter(|(_, programs)| programs.contains(&name.trim_end()));
        found.extend(known.filter(|_| namespace(path) == own).map(|(protocol, _)| *protocol));
    }
    if !entries(root, NVME_PORTS).map_err(io::Error::other)?.is_empty() {
        found.insert("NVMe");
    }
    Ok(found)
}

/// The protocols of the listening sockets in a table of `/proc/net`. The kernel lists those first, so reading stops at the first
/// connection.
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
    fn a_known_server_counts_on_any_port_unless_it_is_in_a_container() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        assert_eq!(running(&root).unwrap(), [].into());
        let table = |pid: &str| below(&root, &format!("/proc/{pid}/net/dev"));
        for (pid, name, is_ours) in
            [("self", "clusterd", false), ("7", "nfsd", true), ("8", "smbd", false), ("9", "sshd", true)]
        {
            fs::create_dir_all(table(pid).parent().unwrap()).unwrap();
            fs::write(below(&root, &format!("/proc/{pid}/comm")), format!("{name}\n")).unwrap();
            if is_ours { fs::hard_link(table("self"), table(pid)) } else { fs::write(table(pid), "") }
                .unwrap();
        }
        assert_eq!(running(&root).unwrap(), ["NFS"].into());
        fs::create_dir_all(below(&root, NVME_PORTS).join("1")).unwrap();
        assert_eq!(running(&root).unwrap(), ["NFS", "NVMe"].into());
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

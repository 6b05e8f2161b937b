//! Service macros, as in `SSH(ACCEPT)`: named lists of protocols and ports.
//!
//! Sources: the names are those that Proxmox VE's firewall documents; the numbers are IANA's.

use crate::syntax::text::is_near;

/// One entry of a macro.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Service {
    /// Protocol, by name or number.
    pub protocol: &'static str,
    /// Source ports; empty for any.
    pub source: &'static str,
    /// Destination ports, or the ICMP type; empty for any.
    pub destination: &'static str,
}

/// Services of a protocol at these ports.
const fn to(protocol: &'static str, destination: &'static str) -> Service {
    Service { protocol, source: "", destination }
}

/// The same from these ports.
const fn between(protocol: &'static str, source: &'static str, destination: &'static str) -> Service {
    Service { protocol, source, destination }
}

/// All macros, by name.
const MACROS: &[(&str, &[Service])] = &[
    ("Amanda", &[to("udp", "10080"), to("tcp", "10080")]),
    ("Auth", &[to("tcp", "113")]),
    ("BGP", &[to("tcp", "179")]),
    ("BitTorrent", &[to("tcp", "6881:6889"), to("udp", "6881")]),
    ("BitTorrent32", &[to("tcp", "6881:6999"), to("udp", "6881")]),
    ("CVS", &[to("tcp", "2401")]),
    ("Ceph", &[to("tcp", "3300,6789,6800:7300")]),
    ("Citrix", &[to("tcp", "1494,2598"), to("udp", "1604")]),
    ("DAAP", &[to("tcp", "3689"), to("udp", "3689")]),
    ("DCC", &[to("tcp", "6277")]),
    ("DHCPfwd", &[between("udp", "67:68", "67:68")]),
    ("DHCPv6", &[between("udp", "546:547", "546:547")]),
    ("DNS", &[to("udp", "53"), to("tcp", "53")]),
    ("Distcc", &[to("tcp", "3632")]),
    ("FTP", &[to("tcp", "21")]),
    ("Finger", &[to("tcp", "79")]),
    ("GNUnet", &[to("tcp", "1080,2086"), to("udp", "1080,2086")]),
    ("GRE", &[to("gre", "")]),
    ("Git", &[to("tcp", "9418")]),
    ("HKP", &[to("tcp", "11371")]),
    ("HTTP", &[to("tcp", "80")]),
    ("HTTPS", &[to("tcp", "443")]),
    ("ICPV2", &[to("udp", "3130")]),
    ("ICQ", &[to("tcp", "5190")]),
    ("IMAP", &[to("tcp", "143")]),
    ("IMAPS", &[to("tcp", "993")]),
    ("IPIP", &[to("ipip", "")]),
    ("IPsec", &[between("udp", "500", "500"), to("esp", "")]),
    ("IPsecah", &[between("udp", "500", "500"), to("ah", "")]),
    ("IPsecnat", &[to("udp", "500,4500"), to("esp", "")]),
    ("IRC", &[to("tcp", "6667")]),
    ("Jetdirect", &[to("tcp", "9100")]),
    ("L2TP", &[to("udp", "1701")]),
    ("LDAP", &[to("tcp", "389")]),
    ("LDAPS", &[to("tcp", "636")]),
    ("MDNS", &[to("udp", "5353")]),
    ("MSNP", &[to("tcp", "1863")]),
    ("MSSQL", &[to("tcp", "1433")]),
    ("Mail", &[to("tcp", "25,465,587")]),
    ("Munin", &[to("tcp", "4949")]),
    ("MySQL", &[to("tcp", "3306")]),
    ("NNTP", &[to("tcp", "119")]),
    ("NNTPS", &[to("tcp", "563")]),
    ("NTP", &[to("udp", "123")]),
    (
        "NeighborDiscovery",
        &[
            to("icmpv6", "router-solicitation"),
            to("icmpv6", "router-advertisement"),
            to("icmpv6", "neighbor-solicitation"),
            to("icmpv6", "neighbor-advertisement"),
        ],
    ),
    ("OSPF", &[to("ospf", "")]),
    ("OpenVPN", &[to("udp", "1194")]),
    ("PCA", &[to("udp", "5632"), to("tcp", "5631")]),
    ("PMG", &[to("tcp", "8006")]),
    ("POP3", &[to("tcp", "110")]),
    ("POP3S", &[to("tcp", "995")]),
    ("PPtP", &[to("gre", ""), to("tcp", "1723")]),
    ("Ping", &[to("icmp", "echo-request"), to("icmpv6", "echo-request")]),
    ("PostgreSQL", &[to("tcp", "5432")]),
    ("Printer", &[to("tcp", "515")]),
    ("RDP", &[to("tcp", "3389")]),
    ("RIP", &[to("udp", "520")]),
    ("RNDC", &[to("tcp", "953")]),
    ("Razor", &[to("tcp", "2703")]),
    ("Rdate", &[to("tcp", "37")]),
    ("Rsync", &[to("tcp", "873")]),
    ("SANE", &[to("tcp", "6566")]),
    ("SMB", &[to("udp", "135,137:139,445"), between("udp", "137", "1024:65535"), to("tcp", "135,139,445")]),
    ("SMBswat", &[to("tcp", "901")]),
    ("SMTP", &[to("tcp", "25")]),
    ("SMTPS", &[to("tcp", "465")]),
    ("SNMP", &[to("udp", "161:162"), to("tcp", "161")]),
    ("SPAMD", &[to("tcp", "783")]),
    ("SPICEproxy", &[to("tcp", "3128")]),
    ("SSH", &[to("tcp", "22")]),
    ("SVN", &[to("tcp", "3690")]),
    ("Squid", &[to("tcp", "3128")]),
    ("Submission", &[to("tcp", "587")]),
    ("Syslog", &[to("udp", "514"), to("tcp", "514")]),
    ("TFTP", &[to("udp", "69")]),
    ("Telnet", &[to("tcp", "23")]),
    ("Telnets", &[to("tcp", "992")]),
    ("Time", &[to("tcp", "37")]),
    ("Trcrt", &[to("udp", "33434:33524"), to("icmp", "echo-request"), to("icmpv6", "echo-request")]),
    ("VNC", &[to("tcp", "5900:5999")]),
    ("VNCL", &[to("tcp", "5500")]),
    ("Web", &[to("tcp", "80,443")]),
    ("Webcache", &[to("tcp", "8080")]),
    ("Webmin", &[to("tcp", "10000")]),
    ("Whois", &[to("tcp", "43")]),
];

/// Looks up a macro, ignoring case.
#[must_use]
pub fn find(name: &str) -> Option<&'static [Service]> {
    MACROS.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, services)| *services)
}

/// The names of all macros.
pub fn names() -> impl Iterator<Item = &'static str> {
    MACROS.iter().map(|(name, _)| *name)
}

/// A macro name within one typo of `name`, as a suggestion.
#[must_use]
pub fn similar(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_lowercase();
    MACROS.iter().map(|(known, _)| *known).find(|known| is_near(&known.to_ascii_lowercase(), &name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::{
        address::Family,
        service::{self, ICMP, ICMPV6, IcmpType, Ports},
    };

    #[test]
    fn every_macro_can_be_read() {
        for (name, services) in MACROS {
            for Service { protocol, source, destination } in *services {
                let protocol = service::protocol(protocol).unwrap_or_else(|error| panic!("{name}: {error}"));
                let family = if protocol == ICMPV6 { Family::V6 } else { Family::V4 };
                let is_known = |text: &str| match protocol {
                    _ if text.is_empty() => true,
                    ICMP | ICMPV6 => IcmpType::parse(family, text).is_ok(),
                    _ => service::has_ports(protocol) && Ports::parse(text).is_ok(),
                };
                assert!(is_known(source) && is_known(destination), "{name}");
            }
        }
    }

    #[test]
    fn a_misspelled_name_gets_a_suggestion() {
        assert_eq!(find("ssh"), Some(&[to("tcp", "22")][..]));
        assert_eq!((similar("HTPS"), similar("SHH"), similar("Quake")), (Some("HTTPS"), Some("SSH"), None));
    }
}

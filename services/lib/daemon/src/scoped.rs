//! IP addresses with a zone, such as `fe80::1%eth0` (RFC 4007, section 11).
//!
//! A zone names an interface of one host. In corosync.conf it is the interface of the node that has the address, and the other
//! nodes ignore it: they reach that address through the interface of their own one. Gateway addresses are published without a zone.

use std::{
    fmt, io,
    net::{IpAddr, SocketAddr},
    str::FromStr,
    sync::OnceLock,
};

use nix::net::if_::{if_indextoname, if_nametoindex};
use tokio::net::TcpStream;

use crate::interfaces;

/// The longest name of an interface, in bytes.
const NAME_MAX: usize = 15;

/// The address in node.toml, if it is link-local.
static NODE_ADDRESS: OnceLock<ScopedIp> = OnceLock::new();

/// The name or index of an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Zone([u8; NAME_MAX]);

impl Zone {
    fn new(name: &str) -> Option<Self> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let mut bytes = [0; NAME_MAX];
        bytes.get_mut(..name.len())?.copy_from_slice(name.as_bytes());
        (!name.is_empty() && name.bytes().all(is_allowed)).then_some(Self(bytes))
    }

    fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("a zone is ASCII").trim_end_matches('\0')
    }

    fn index(self) -> io::Result<u32> {
        let name = self.as_str();
        let index = if_nametoindex(name).ok().or_else(|| name.parse().ok());
        index.ok_or_else(|| unavailable(format!("this host has no interface '{name}'")))
    }
}

/// An IP address, with an optional zone if it is an IPv6 link-local one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScopedIp {
    /// The address.
    pub ip: IpAddr,
    /// The interface, on the host that has the address.
    pub zone: Option<Zone>,
}

/// Text that is not a [`ScopedIp`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The part before the zone.
    #[error("invalid IP address")]
    Address,
    /// The zone.
    #[error("invalid zone: expected an IPv6 link-local address and an interface name, such as fe80::1%eth0")]
    Zone,
}

impl FromStr for ScopedIp {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let ip = ip_of(text).ok_or(ParseError::Address)?;
        let zone = |(_, name)| Zone::new(name).filter(|_| needs_zone(ip)).ok_or(ParseError::Zone);
        Ok(Self { ip, zone: text.split_once('%').map(zone).transpose()? })
    }
}

impl fmt::Display for ScopedIp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.ip)?;
        self.zone.map_or(Ok(()), |zone| write!(f, "%{}", zone.as_str()))
    }
}

impl From<IpAddr> for ScopedIp {
    fn from(ip: IpAddr) -> Self {
        Self { ip, zone: None }
    }
}

impl ScopedIp {
    /// The scope ID of an address of this host; 0 unless it is link-local. The zone defaults to that in node.toml, or to the only
    /// interface that has the address.
    ///
    /// # Errors
    /// If the interface is missing or ambiguous.
    pub fn scope_id(self) -> io::Result<u32> {
        if !needs_zone(self.ip) {
            return Ok(0);
        }
        match self.zone.or_else(|| NODE_ADDRESS.get().filter(|own| own.ip == self.ip)?.zone) {
            Some(zone) => zone.index(),
            None => only_interface(self.ip, |own| own == self.ip),
        }
    }

    /// An address of this host with the name of its interface as the zone, which outlasts a reboot and further interfaces.
    ///
    /// # Errors
    /// As [`ScopedIp::scope_id`].
    pub fn completed(self) -> io::Result<Self> {
        Ok(match self.scope_id()? {
            0 => self,
            index => {
                Self { zone: Zone::new(&if_indextoname(index)?.to_string_lossy()).or(self.zone), ..self }
            }
        })
    }

    /// The socket address to bind for an address of this host.
    ///
    /// # Errors
    /// As [`ScopedIp::scope_id`].
    pub fn local(self, port: u16) -> io::Result<SocketAddr> {
        Ok(with_scope(SocketAddr::new(self.ip, port), self.scope_id()?))
    }
}

/// Parses an IP address and ignores its zone.
#[must_use]
pub fn ip_of(text: &str) -> Option<IpAddr> {
    text.split('%').next()?.parse().ok()
}

/// Whether this is an IPv6 link-local address.
#[must_use]
pub fn needs_zone(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local())
}

/// Sets the scope ID of a link-local address, and leaves any other unchanged.
#[must_use]
pub fn with_scope(mut address: SocketAddr, scope_id: u32) -> SocketAddr {
    if let SocketAddr::V6(v6) = &mut address
        && v6.ip().is_unicast_link_local()
    {
        v6.set_scope_id(scope_id);
    }
    address
}

/// Makes the interface of this node's address the default zone of the process.
pub(crate) fn set_node_address(address: ScopedIp) {
    if needs_zone(address.ip) {
        NODE_ADDRESS.get_or_init(|| address);
    }
}

/// Resolves the `host:port` of another node. A link-local address without a zone is on the link of this node's address, or else
/// on the only interface that has a link-local address.
///
/// # Errors
/// The resolver's error; [`io::ErrorKind::AddrNotAvailable`] if the interface is missing or ambiguous.
pub async fn lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    let literal = || -> Option<(ScopedIp, u16)> {
        let (host, port) = address.strip_prefix('[')?.split_once("]:")?;
        Some((host.parse().ok()?, port.parse().ok()?))
    };
    let Some((ScopedIp { ip, zone }, port)) = literal().filter(|(host, _)| needs_zone(host.ip)) else {
        return Ok(tokio::net::lookup_host(address).await?.collect());
    };
    let scope_id = match (zone, NODE_ADDRESS.get()) {
        (Some(zone), _) => zone.index(),
        (None, Some(own)) => own.scope_id(),
        (None, None) => only_interface(ip, needs_zone),
    };
    Ok(vec![with_scope(SocketAddr::new(ip, port), scope_id?)])
}

/// Connects to the `host:port` of another node.
///
/// # Errors
/// Those of [`lookup`] and of the connection.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    TcpStream::connect(&lookup(address).await?[..]).await
}

/// The index of the only interface with an address that `matches`.
fn only_interface(ip: IpAddr, matches: impl Fn(IpAddr) -> bool) -> io::Result<u32> {
    let all = interfaces::configured()?.into_iter();
    let mut names: Vec<String> = all.filter(|it| matches(it.address)).map(|it| it.interface).collect();
    names.dedup();
    match &names[..] {
        [] => Err(unavailable(format!("this host has no interface for the link-local address {ip}"))),
        [only] => Ok(if_nametoindex(only.as_str())?),
        [first, second, ..] => Err(unavailable(format!(
            "the link-local address {ip} could be on {first} or {second}; add a zone, such as %{first}, to this node's own \
             link-local address"
        ))),
    }
}

fn unavailable(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::AddrNotAvailable, message)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_a_link_local_address_takes_a_zone() {
        for good in ["10.0.0.1", "fd00::1", "fe80::1", "fe80::1%eth0.50", "fe80::1%enx0123456789ab"] {
            assert_eq!(good.parse::<ScopedIp>().unwrap().to_string(), good);
        }
        for bad in ["10.0.0.1%eth0", "fd00::1%eth0", "fe80::1%", "fe80::1%a\nb", "fe80::1%enx0123456789abc"] {
            assert_eq!(bad.parse::<ScopedIp>(), Err(ParseError::Zone), "{bad}");
        }
    }

    #[tokio::test]
    async fn a_zone_selects_the_interface() {
        assert_eq!(lookup("[fe80::1%lo]:8006").await.unwrap(), ["[fe80::1%1]:8006".parse().unwrap()]);
        let error = lookup("[fe80::1%missing0]:8006").await.unwrap_err();
        assert_eq!(error.to_string(), "this host has no interface 'missing0'");
        assert_eq!("fe80::1%1".parse::<ScopedIp>().unwrap().completed().unwrap().to_string(), "fe80::1%lo");
    }

    proptest! {
        #[test]
        fn an_accepted_zone_is_printed_unchanged(text in "fe80::1%([a-z0-9.%]{0,17}|.{0,6})") {
            if let Ok(address) = text.parse::<ScopedIp>() {
                prop_assert_eq!(address.to_string(), text);
            }
        }
    }
}

//! Resolves host names, and tells whether an address is this node's.

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr, UdpSocket},
    time::Duration,
};

use quorate_daemon::{interfaces, scoped};

/// Timeout of a name lookup.
const LOOKUP: Duration = Duration::from_secs(5);

/// Resolves a host name or an IP literal. The list is empty if the lookup fails or times out.
pub async fn of_name(name: &str) -> Vec<IpAddr> {
    if let Some(ip) = scoped::ip_of(name) {
        return vec![ip];
    }
    match tokio::time::timeout(LOOKUP, tokio::net::lookup_host((name, 0))).await {
        Ok(Ok(found)) => found.map(|found| found.ip()).collect(),
        Ok(Err(_)) | Err(_) => Vec::new(),
    }
}

/// Tests whether the address is local by binding to it. Unlike the interface list, this covers all of 127.0.0.0/8.
///
/// # Errors
/// Why it is not local.
pub fn is_local(address: IpAddr) -> io::Result<()> {
    if interfaces::is_floating(address)? {
        return Err(io::Error::other("it is the cluster's floating address"));
    }
    if scoped::needs_zone(address) {
        let is_listed = interfaces::configured()?.iter().any(|own| own.address == address);
        return if is_listed { Ok(()) } else { Err(ErrorKind::AddrNotAvailable.into()) };
    }
    UdpSocket::bind(SocketAddr::new(address, 0)).map(drop)
}

//! Resolves and validates the link addresses of this node.

use std::{
    io::ErrorKind,
    net::{IpAddr, SocketAddr, UdpSocket},
    time::Duration,
};

pub(crate) use clusterd_base::addresses::{is_local, of_name};
use quorate_daemon::scoped::{self, ScopedIp};
use quorate_types::Reason;

use crate::checks::Checks;

/// UDP port of link 0. Link N uses this port plus N.
const RING_PORT: u16 = 5405;

/// Resolves `named` and checks that each address is local. An empty list selects the node's own address, and an
/// empty string skips a link number.
pub async fn resolve(
    named: &[String],
    own: IpAddr,
    checks: &mut Checks,
    warnings: &mut Vec<String>,
) -> Vec<ScopedIp> {
    let named: Vec<String> = named.iter().filter(|name| !name.is_empty()).cloned().collect();
    let named = if named.is_empty() { vec![own.to_string()] } else { named };
    let mut addresses = Vec::new();
    for name in &named {
        let Some(address) = lookup(name, own, checks, warnings).await else { continue };
        let address = address.completed().unwrap_or(address);
        if let Err(why) = address.local(0).and_then(UdpSocket::bind).and_then(|_| is_local(address.ip)) {
            let description = format!(
                "address {address} is not configured on an interface of this node ({why}); specify a local address"
            );
            checks.fail(Reason::AddressNotLocal, name, description);
        }
        if addresses.contains(&address) {
            let description =
                format!("address {address} was given for two links; each link needs its own address");
            checks.fail(Reason::AddressRepeated, name, description);
        }
        addresses.push(address);
    }
    addresses
}

/// The addresses without their zones.
#[must_use]
pub fn ips(addresses: &[ScopedIp]) -> Vec<IpAddr> {
    addresses.iter().map(|address| address.ip).collect()
}

/// The link number of each address that [`resolve`] returns for `named`.
#[must_use]
pub fn link_numbers(named: &[String]) -> Vec<u8> {
    let numbers: Vec<u8> =
        (0..=u8::MAX).zip(named).filter(|(_, name)| !name.is_empty()).map(|(number, _)| number).collect();
    if numbers.is_empty() { vec![0] } else { numbers }
}

/// The addresses as a request carries them: by link number, with an empty string for each number that is skipped.
#[must_use]
pub fn by_link_number(links: &[u8], addresses: &[ScopedIp]) -> Vec<String> {
    let mut named = Vec::new();
    for (&link, address) in links.iter().zip(addresses) {
        named.resize(link.into(), String::new());
        named.push(address.to_string());
    }
    named
}

/// Checks that the ring's UDP ports are free; corosync may still be running.
pub fn check_ports(links: &[u8], addresses: &[ScopedIp], checks: &mut Checks) {
    for (&link, &address) in links.iter().zip(addresses) {
        // `resolve` has reported an unknown interface.
        let Ok(at) = address.local(RING_PORT + u16::from(link)) else { continue };
        if UdpSocket::bind(at).is_err_and(|error| error.kind() == ErrorKind::AddrInUse) {
            checks.fail(Reason::AddressNotUsable, at, port_taken(at));
        }
    }
}

/// The error text for a ring port that is in use.
#[must_use]
pub fn port_taken(at: SocketAddr) -> String {
    format!(
        "the ring needs UDP {at}, which another program uses, such as a corosync that runs; stop it (systemctl \
         disable --now corosync) and see 'ss -ulpn'"
    )
}

/// Warns if the node name resolves to another host.
pub async fn check_name(name: &str, limit: Duration, warnings: &mut Vec<String>) {
    let Ok(found) = tokio::time::timeout(limit, of_name(name)).await else { return };
    if !found.is_empty() && found.iter().all(|&address| is_local(address).is_err()) {
        let found = found.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        warnings.push(format!(
            "the node name '{name}' resolves to {found}, which is not an address of this node, so clients that use the name \
             reach another host; correct /etc/hosts or DNS"
        ));
    }
}

async fn lookup(
    name: &str,
    own: IpAddr,
    checks: &mut Checks,
    warnings: &mut Vec<String>,
) -> Option<ScopedIp> {
    match name.parse() {
        Ok(address) => return Some(address),
        Err(error @ scoped::ParseError::Zone) => {
            checks.fail(Reason::AddressUnresolvable, name, format!("'{name}': {error}"));
            return None;
        }
        Err(scoped::ParseError::Address) => {}
    }
    let found = of_name(name).await;
    let same_family = found.iter().find(|address| address.is_ipv4() == own.is_ipv4());
    let address = same_family.or(found.first()).copied();
    match address {
        Some(address) => warnings.push(format!(
            "'{name}' was written to corosync.conf as {address}: the ring must not depend on a resolver"
        )),
        None => {
            let why = format!("'{name}' is not an IP address and does not resolve; specify an IP address");
            checks.fail(Reason::AddressUnresolvable, name, why);
        }
    }
    address.map(ScopedIp::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own() -> IpAddr {
        "127.0.0.1".parse().unwrap()
    }

    async fn resolved(named: &[&str]) -> (Vec<IpAddr>, Checks, Vec<String>) {
        let named: Vec<String> = named.iter().map(ToString::to_string).collect();
        let (mut checks, mut warnings) = (Checks::default(), Vec::new());
        let addresses = resolve(&named, own(), &mut checks, &mut warnings).await;
        (ips(&addresses), checks, warnings)
    }

    #[tokio::test]
    async fn nothing_named_means_the_nodes_own_address() {
        let (addresses, checks, warnings) = resolved(&[]).await;
        assert_eq!(addresses, [own()]);
        assert!(checks.finish("x").is_ok() && warnings.is_empty());
    }

    #[tokio::test]
    async fn every_loopback_address_is_local_and_a_foreign_one_is_not() {
        let (_, checks, _) = resolved(&["127.0.0.77"]).await;
        assert!(checks.finish("x").is_ok());
        let (_, checks, _) = resolved(&["192.0.2.1"]).await;
        assert!(checks.has(Reason::AddressNotLocal));
    }

    #[test]
    fn a_port_that_another_program_has_is_named() {
        let ring: IpAddr = "127.211.9.1".parse().unwrap();
        let _corosync = UdpSocket::bind((ring, RING_PORT + 1)).unwrap();
        let mut checks = Checks::default();
        check_ports(&[0, 1], &["127.211.9.2".parse().unwrap(), ring.into()], &mut checks);
        let error = checks.finish("cannot create").unwrap_err();
        assert!(error.message().contains("UDP 127.211.9.1:5406, which another program"), "{error:?}");
    }

    #[tokio::test]
    async fn a_name_becomes_an_address_with_a_warning() {
        let (addresses, checks, warnings) = resolved(&["localhost"]).await;
        assert_eq!(addresses, [own()]);
        assert!(checks.finish("x").is_ok());
        assert_eq!(warnings.len(), 1);
    }

    #[tokio::test]
    async fn a_name_that_nobody_knows_is_refused() {
        let (addresses, checks, _) = resolved(&["no-such-host.invalid"]).await;
        assert!(addresses.is_empty());
        assert!(checks.has(Reason::AddressUnresolvable));
    }
}

//! `ipconfig0: ip=192.0.2.5/24,gw=192.0.2.1,ip6=auto`.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::{cidr::Cidr, guest::network, settings::excerpt, syntax::property::Properties};

/// How a NIC gets its address of one family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// DHCP.
    Dhcp,
    /// Stateless autoconfiguration; IPv6 only.
    Slaac,
    /// A fixed address.
    Static {
        /// The address with its prefix length.
        address: IpNet,
        /// The default gateway.
        gateway: Option<IpAddr>,
    },
}

/// The addresses of a NIC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IpConfig {
    /// `ip` and `gw`.
    pub v4: Option<Method>,
    /// `ip6` and `gw6`.
    pub v6: Option<Method>,
}

/// The number of the NIC that a key such as `ipconfig0` configures.
#[must_use]
pub fn number_of(key: &str) -> Option<u32> {
    network::number_of(&format!("net{}", key.strip_prefix("ipconfig")?))
}

impl IpConfig {
    /// Reads a line's value.
    ///
    /// # Errors
    /// The cause, as part of a sentence.
    pub fn parse(value: &str) -> Result<Self, String> {
        let options = Properties::parse(value, None).map_err(|why| why.to_string())?;
        let (v4, v6) = (method(&options, false)?, method(&options, true)?);
        if v4.is_none() && v6.is_none() {
            return Err("expected ip= or ip6=, such as ip=dhcp".to_owned());
        }
        Ok(Self { v4, v6 })
    }
}

fn method(options: &Properties, is_v6: bool) -> Result<Option<Method>, String> {
    let (ip, gw, family, dynamic) =
        if is_v6 { ("ip6", "gw6", "IPv6", "dhcp, auto") } else { ("ip", "gw", "IPv4", "dhcp") };
    let gateway = options.get(gw).map(|text| {
        let address = text.parse::<IpAddr>().ok().filter(|address| address.is_ipv6() == is_v6);
        address.ok_or_else(|| format!("invalid value '{gw}={}'; expected an {family} address", excerpt(text)))
    });
    let gateway = gateway.transpose()?;
    let method = match options.get(ip) {
        None => None,
        Some("dhcp") => Some(Method::Dhcp),
        Some("auto") if is_v6 => Some(Method::Slaac),
        Some(text) => match text.parse::<Cidr>() {
            Ok(Cidr(address)) if address.addr().is_ipv6() == is_v6 => {
                return Ok(Some(Method::Static { address, gateway }));
            }
            _ => {
                let text = excerpt(text);
                return Err(format!(
                    "invalid value '{ip}={text}'; expected {dynamic} or an {family} ADDRESS/BITS"
                ));
            }
        },
    };
    if gateway.is_some() { Err(format!("'{gw}' needs a static address in '{ip}'")) } else { Ok(method) }
}

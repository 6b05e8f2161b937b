//! IP networks in CIDR notation.

use std::{net::IpAddr, str::FromStr};

use ipnet::IpNet;

use crate::settings::excerpt;

/// A network such as `10.1.2.0/24`. Host bits may be set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub struct Cidr(pub IpNet);

/// An invalid network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid network '{}': expected ADDRESS/BITS, such as 10.1.2.0/24", excerpt(.0))]
pub struct CidrError(String);

impl Cidr {
    /// Whether an address is in the network.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address)
    }
}

impl FromStr for Cidr {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Self, CidrError> {
        // ipnet reads `010.0.0.0` as decimal, whereas other programs read it as octal.
        let has_address = text.split_once('/').is_some_and(|(address, _)| address.parse::<IpAddr>().is_ok());
        text.parse().ok().filter(|_| has_address).map(Self).ok_or_else(|| CidrError(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_is_an_address_and_a_number_of_bits() {
        let network: Cidr = "10.1.2.9/24".parse().unwrap();
        assert!(network.contains("10.1.2.7".parse().unwrap()));
        assert!(!network.contains("10.1.3.7".parse().unwrap()));
        assert!(!network.contains("::1".parse().unwrap()));
        let all: Cidr = "0.0.0.0/0".parse().unwrap();
        assert!(all.contains("10.1.3.7".parse().unwrap()) && !all.contains("::1".parse().unwrap()));
        let bad = ["", "10.1.2.0", "10.1.2.0/", "10.1.2.0/33", "10.1.2/24", "::/129", "x/8", "10.0.0.0/+8"];
        for bad in bad.into_iter().chain(["010.0.0.0/8"]) {
            assert!(bad.parse::<Cidr>().is_err(), "{bad}");
        }
    }
}

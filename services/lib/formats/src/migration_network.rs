//! Which network carries a migration's data, and which of a node's addresses lies in it.

use std::net::IpAddr;

use crate::cidr::Cidr;

/// A node has none or several addresses in the network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// None.
    #[error("node '{node}' has no address in the migration network {network}")]
    None {
        /// The node.
        node: String,
        /// The network.
        network: Cidr,
    },
    /// Several.
    #[error(
        "node '{node}' has several addresses in the migration network {network}: {found}; exactly one is needed"
    )]
    Several {
        /// The node.
        node: String,
        /// The network.
        network: Cidr,
        /// The addresses.
        found: String,
    },
}

/// The one address that lies in the network.
///
/// # Errors
/// [`AddressError`] if there is none or more than one.
pub fn only_address(node: &str, network: Cidr, addresses: &[IpAddr]) -> Result<IpAddr, AddressError> {
    let mut found: Vec<IpAddr> =
        addresses.iter().copied().filter(|address| network.contains(*address)).collect();
    found.sort_unstable();
    found.dedup();
    match found[..] {
        [] => Err(AddressError::None { node: node.to_owned(), network }),
        [only] => Ok(only),
        _ => {
            let found = found.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            Err(AddressError::Several { node: node.to_owned(), network, found })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(texts: &[&str]) -> Vec<IpAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn exactly_one_address_of_a_node_lies_in_the_network() {
        let network: Cidr = "10.1.2.0/24".parse().unwrap();
        let one = addresses(&["127.0.0.1", "10.1.2.3", "10.1.2.3", "192.168.0.1"]);
        assert_eq!(only_address("hp2", network, &one), Ok("10.1.2.3".parse().unwrap()));
        let none = only_address("hp2", network, &addresses(&["127.0.0.1"])).unwrap_err();
        assert_eq!(none.to_string(), "node 'hp2' has no address in the migration network 10.1.2.0/24");
        let two = only_address("hp2", network, &addresses(&["10.1.2.4", "10.1.2.3"])).unwrap_err();
        assert!(two.to_string().contains("several addresses"), "{two}");
        assert!(two.to_string().contains("10.1.2.3, 10.1.2.4"), "{two}");
    }
}

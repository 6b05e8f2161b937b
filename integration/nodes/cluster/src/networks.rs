//! What the ring runs over: its links as the nodes see them, and labs with separate networks.

use std::{collections::BTreeSet, net::SocketAddr, process::Command};

use playground::Node;
use quorate_proto::membership::v1::{
    GetStatusRequest, ListLinksRequest, membership_service_client::MembershipServiceClient,
};

use crate::wait;

/// Whether nodes can have namespaces here; says so if not.
#[must_use]
pub fn possible() -> bool {
    let has_ip = Command::new("ip").arg("-V").output().is_ok();
    let possible = nix::unistd::geteuid().is_root() && has_ip;
    if !possible {
        test_support::skip::not_tested("network namespaces need root and iproute2");
    }
    possible
}

/// Waits until the ring of a node runs over exactly these networks, by link, and reaches this many others over each of them.
pub async fn runs_over(node: &Node, subnets: &[&str], others: usize) {
    let wanted: BTreeSet<(u32, String)> = (0..).zip(subnets.iter().map(ToString::to_string)).collect();
    wait::until(&format!("the ring of {} over {subnets:?}", node.name()), async || {
        let answer = MembershipServiceClient::new(node.gateway()).list_links(ListLinksRequest {}).await;
        let links = answer.map_err(|status| status.message().to_owned())?.into_inner().links;
        let up: Vec<(u32, String)> = links
            .iter()
            .filter(|link| link.connected)
            .map(|link| (link.link, network_of(&link.remote_address)))
            .collect();
        let is_so = up.len() == links.len()
            && up.len() == others * subnets.len()
            && up.iter().cloned().collect::<BTreeSet<_>>() == wanted;
        if is_so { Ok(()) } else { Err(format!("{links:?}")) }
    })
    .await;
}

/// The first three numbers of an address.
fn network_of(address: &str) -> String {
    let ip =
        address.parse::<SocketAddr>().map_or_else(|_| address.to_owned(), |socket| socket.ip().to_string());
    ip.rsplit_once('.').map_or(ip.clone(), |(network, _)| network.to_owned())
}

/// The id of the ring that a node is in: another one after every change of its members, and after every loss of the token.
pub async fn ring_id(node: &Node) -> String {
    let answer = MembershipServiceClient::new(node.gateway()).get_status(GetStatusRequest {}).await;
    format!("{:?}", answer.expect("membershipd answers").into_inner().ring)
}

/// Gives a node in a namespace Debian's ifupdown2, and the file that Debian's installer would have written for `eth0`, with `more`
/// appended. Returns false, and says so, if the package is not available.
#[must_use]
pub fn install_ifupdown2(node: &Node, more: &str) -> bool {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../support/ifupdown2/install");
    let output = Command::new(script).arg(node.root().as_path()).output().expect("the script runs");
    if output.status.code() == Some(77) {
        test_support::skip::not_tested(String::from_utf8_lossy(&output.stderr).trim());
        return false;
    }
    assert!(output.status.success(), "{output:?}");
    let text = format!(
        "auto lo\niface lo inet loopback\n\nallow-hotplug eth0\niface eth0 inet static\n\taddress {}/24\n{more}",
        node.address()
    );
    std::fs::write(node.root().as_path().join("etc/network/interfaces"), text).expect("it is writable");
    true
}

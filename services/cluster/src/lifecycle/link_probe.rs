//! Member side of the link probe before a join.
//!
//! The joining node sends from the ring's ports to this member's ring. membershipd drops packets of non-members but records
//! their source, so the probe tests exactly the path that the ring will use, firewalls included.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use corosync_conf::{ClusterConf, Transport};
use quorate_daemon::scoped::{self, ScopedIp};
use quorate_proto::{
    gateway::v1::{ProbeLinksRequest, ProbeLinksResponse},
    membership::v1::Stranger,
};
use tokio::{
    net::UdpSocket,
    time::{Instant, sleep},
};

use crate::{
    LocalNode, corosync,
    error::{Error, Result},
};

/// Interval between probe packets.
pub(super) const PAUSE: Duration = Duration::from_millis(50);
/// Minimum number of packets, since one may be lost.
const PACKETS_MIN: u32 = 3;
/// How long to wait for a packet of the joining node.
const LIMIT: Duration = Duration::from_secs(1);
/// Packets older than this predate the probe.
const LATELY: Duration = Duration::from_secs(3);

/// The ring's port on each link; empty if membershipd does not track non-members.
#[must_use]
pub fn ports(conf: &ClusterConf) -> Vec<u16> {
    if conf.totem.transport == Transport::Udp || !conf.totem.block_unlisted_ips {
        return Vec::new();
    }
    let links = conf.nodes.first().map(|node| node.addresses.keys().copied()).into_iter().flatten();
    links.map(|link| conf.totem.port(link)).collect()
}

/// Sends probes to the joining node and reports the links on which its packets arrive.
///
/// # Errors
/// INVALID_ARGUMENT for a malformed request; an error of membershipd or configd.
pub async fn answer(node: &LocalNode, request: &ProbeLinksRequest) -> Result<ProbeLinksResponse> {
    let theirs: Result<Vec<IpAddr>, _> = request.link_addresses.iter().map(|text| text.parse()).collect();
    let theirs = theirs.map_err(|_| Error::invalid_field("link_addresses", "must be IP addresses"))?;
    if !(8..=64).contains(&request.mark.len()) {
        return Err(Error::invalid_field("mark", "must have 8 to 64 bytes"));
    }
    let conf = corosync::read(node, "cannot probe the links").await?.conf;
    let own = conf.node_named(node.name.as_str()).map(|me| me.addresses.values()).into_iter().flatten();
    let mut links = Vec::new();
    for ((own, their), port) in own.zip(theirs).zip(ports(&conf)) {
        let own: ScopedIp = own.parse().unwrap_or(node.address.into());
        let own = own.local(0).map_err(Error::from_io)?;
        links.push((UdpSocket::bind(own).await.map_err(Error::from_io)?, SocketAddr::new(their, port)));
    }
    let (end, mut sent) = (Instant::now() + LIMIT, 0);
    loop {
        for (socket, to) in &links {
            // An unreachable network shows in the result.
            let _ = socket.send_to(&request.mark, to).await;
        }
        sent += 1;
        sleep(PAUSE).await;
        let strangers = node.daemons.ring_status().await?.strangers;
        let heard: Vec<bool> = links.iter().map(|(_, from)| is_heard(&conf, &strangers, from.ip())).collect();
        if sent >= PACKETS_MIN && heard.iter().all(|heard| *heard) || Instant::now() >= end {
            return Ok(ProbeLinksResponse { heard });
        }
    }
}

/// membershipd does not track an address that is already listed, as after an earlier admission. It counts as reachable.
fn is_heard(conf: &ClusterConf, strangers: &[Stranger], from: IpAddr) -> bool {
    let is = |text: &str| scoped::ip_of(text) == Some(from);
    let lately = |stranger: &Stranger| {
        stranger.silence.and_then(|silence| Duration::try_from(silence).ok()).is_some_and(|it| it < LATELY)
    };
    strangers.iter().any(|stranger| is(&stranger.address) && lately(stranger))
        || conf.nodes.iter().any(|node| node.addresses.values().any(|address| is(address)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONF: &str = "totem {\n version: 2\n cluster_name: demo\n config_version: 2\n}\n\
        nodelist {\n node {\n name: n1\n nodeid: 1\n ring0_addr: 10.0.0.1\n ring1_addr: 10.1.0.1\n }\n}\n\
        quorum {\n provider: corosync_votequorum\n}\n";

    #[test]
    fn links_are_probed_on_the_rings_ports_where_strangers_are_told_apart() {
        let of = |text: &str| ports(&ClusterConf::parse(text).unwrap());
        assert_eq!(of(CONF), [5405, 5406]);
        assert_eq!(
            of(&CONF.replace("version: 2\n c", "version: 2\n block_unlisted_ips: no\n c")),
            [0_u16; 0]
        );
    }

    #[test]
    fn who_was_heard_lately_or_is_listed_is_heard() {
        let conf = ClusterConf::parse(CONF).unwrap();
        let stranger = |address: &str, seconds| Stranger {
            address: address.into(),
            packets: 1,
            silence: Some(prost_types::Duration { seconds, nanos: 0 }),
        };
        let strangers = [stranger("10.0.0.2", 0), stranger("10.0.0.3", 60)];
        let heard = |from: &str| is_heard(&conf, &strangers, from.parse().unwrap());
        assert_eq!(["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4"].map(heard), [true, true, false, false]);
    }
}

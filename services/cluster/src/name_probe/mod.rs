//! Detects an existing cluster of the same name on the network before a new one is created.
//!
//! With the `udp` transport both rings would share the multicast group that is derived from the name. Members listen on that
//! group at UDP 5404 (corosync 2's source port) and reply to queries for their name (`datagram.rs`). A `udp` ring, including
//! corosync's, is also detected by its traffic. Without multicast nothing is detected, and the check passes.

mod datagram;

use std::{
    convert::Infallible,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use corosync_conf::{ClusterConf, multicast_group};
use futures_util::{StreamExt as _, future::Either, stream::FuturesUnordered};
use quorate_daemon::{
    multicast,
    scoped::{self, ScopedIp},
};
use quorate_types::NodeName;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::{
    net::UdpSocket,
    time::{interval, timeout},
};
use tokio_util::sync::CancellationToken;

use self::datagram::{Query, SIZE};
use crate::LocalNode;

/// Port for queries.
const PORT: u16 = 5404;
/// Multicast port of a `udp` ring.
const RING_PORT: u16 = 5405;
/// Keeps queries on the local network.
const TTL: u8 = 1;
/// Retransmission interval of a query.
const RETRANSMIT: Duration = Duration::from_millis(100);
/// Interval for re-reading corosync.conf, since link addresses can change.
const REFRESH: Duration = Duration::from_secs(30);

/// Evidence that a name is in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NameConflict {
    /// A member replied.
    Member {
        /// Its name.
        name: NodeName,
        /// Source address of the reply.
        at: IpAddr,
    },
    /// Ring traffic arrived on the name's multicast group.
    Ring {
        /// Source address of the traffic.
        at: IpAddr,
    },
}

/// Searches the networks of `addresses` for a cluster of this name, for up to `limit`.
pub async fn search(cluster: &str, addresses: &[IpAddr], limit: Duration) -> Option<NameConflict> {
    let asked = addresses.iter().map(|&local| Either::Left(send_queries(cluster, local)));
    let heard = addresses.iter().map(|&local| Either::Right(listen(cluster, local)));
    let mut found: FuturesUnordered<_> = asked.chain(heard).collect();
    let first = async {
        while let Some(result) = found.next().await {
            match result {
                Ok(conflict) => return Some(conflict),
                Err(error) => tracing::debug!(%error, "cannot probe a network for the cluster name"),
            }
        }
        None
    };
    timeout(limit, first).await.ok().flatten()
}

/// Sends queries on one network until a reply arrives.
async fn send_queries(cluster: &str, local: IpAddr) -> io::Result<NameConflict> {
    let socket =
        open(ScopedIp::from(local).local(0)?, |socket| multicast::send_from(socket, local, TTL, true))?;
    let group = SocketAddr::new(multicast_group(cluster, 0, local.is_ipv6()), PORT);
    let query = Query::new(cluster);
    let (bytes, mut again, mut buffer) = (query.encode(), interval(RETRANSMIT), [0; SIZE]);
    loop {
        tokio::select! {
            _ = again.tick() => {
                socket.send_to(&bytes, group).await?;
            }
            received = socket.recv_from(&mut buffer) => {
                let (length, from) = received?;
                if let Some(name) = query.parse_reply(&buffer[..length]) {
                    return Ok(NameConflict::Member { name, at: from.ip() });
                }
            }
        }
    }
}

/// Listens on one network until a ring sends to the name's group.
async fn listen(cluster: &str, local: IpAddr) -> io::Result<NameConflict> {
    let group = multicast_group(cluster, 0, local.is_ipv6());
    let socket = open(SocketAddr::new(group, RING_PORT), |socket| multicast::join(socket, group, local))?;
    let mut buffer = [0; SIZE];
    loop {
        let (_, from) = socket.recv_from(&mut buffer).await?;
        if share_a_network(from.ip(), local) {
            return Ok(NameConflict::Ring { at: from.ip() });
        }
    }
}

/// Replies to queries for this node's cluster until `shutdown`.
pub async fn respond(node: Arc<LocalNode>, shutdown: CancellationToken) {
    while !shutdown.is_cancelled() {
        let changed = async {
            tokio::select! {
                () = node.conf_changed.notified() => {}
                () = tokio::time::sleep(REFRESH) => {}
                () = shutdown.cancelled() => {}
            }
        };
        let Some((cluster, addresses)) = own_cluster(&node) else {
            changed.await;
            continue;
        };
        tokio::select! {
            () = changed => {}
            Err(error) = serve(&node.name, &cluster, &addresses) => {
                tracing::debug!(%error, "cannot respond to cluster name probes");
                shutdown.run_until_cancelled(tokio::time::sleep(REFRESH)).await;
            }
        }
    }
}

/// The cluster name and this node's link addresses.
fn own_cluster(node: &LocalNode) -> Option<(String, Vec<IpAddr>)> {
    let conf = ClusterConf::parse(&node.local_conf()?).ok()?;
    let me = conf.node_named(node.name.as_str())?;
    let addresses: Vec<IpAddr> = me.addresses.values().filter_map(|address| scoped::ip_of(address)).collect();
    let first = *addresses.first()?;
    // A socket has one address family. A rare dual-stack cluster is still found on the first link's family.
    let same_family = addresses.into_iter().filter(|address| address.is_ipv4() == first.is_ipv4()).collect();
    Some((conf.totem.cluster_name, same_family))
}

/// Replies to queries until a socket fails.
async fn serve(name: &NodeName, cluster: &str, addresses: &[IpAddr]) -> io::Result<Infallible> {
    let group = multicast_group(cluster, 0, addresses[0].is_ipv6());
    let join = |socket: &Socket| addresses.iter().try_for_each(|&own| multicast::join(socket, group, own));
    let queries = open(SocketAddr::new(group, PORT), join)?;
    let replies = open(ScopedIp::from(addresses[0]).local(0)?, |_| Ok(()))?;
    let mut buffer = [0; SIZE + 1];
    loop {
        let (length, from) = queries.recv_from(&mut buffer).await?;
        let Some(query) = Query::decode(&buffer[..length]) else { continue };
        let is_near = addresses.iter().any(|&own| share_a_network(from.ip(), own));
        if is_near && query.is_about(cluster) {
            tracing::info!(%from, "a host is trying to create a cluster with this cluster's name");
            // The sender retransmits.
            let _ = replies.send_to(&query.reply(name), from).await;
        }
    }
}

/// Whether two addresses are on one network. The TTL ensures that, except on loopback, where each /24 counts as a network
/// of its own, as in the playground.
fn share_a_network(one: IpAddr, two: IpAddr) -> bool {
    match (one, two) {
        (IpAddr::V4(one), IpAddr::V4(two)) if one.is_loopback() || two.is_loopback() => {
            one.octets()[..3] == two.octets()[..3]
        }
        _ => one.is_loopback() == two.is_loopback(),
    }
}

fn open(address: SocketAddr, prepare: impl FnOnce(&Socket) -> io::Result<()>) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_nonblocking(true)?;
    // Several nodes on one host may join the group.
    socket.set_reuse_address(true)?;
    prepare(&socket)?;
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn nodes_on_loopback_are_near_when_their_addresses_are() {
        assert!(share_a_network(address("127.3.4.1"), address("127.3.4.2")));
        assert!(!share_a_network(address("127.3.4.1"), address("127.3.5.1")));
        assert!(!share_a_network(address("10.0.0.1"), address("127.0.0.1")));
        assert!(share_a_network(address("10.0.0.1"), address("10.9.0.1")));
    }

    #[tokio::test]
    async fn a_member_answers_for_its_name_on_its_own_network_only() {
        let (name, cluster) = ("hp1".parse::<NodeName>().unwrap(), "namesake-test");
        let own = [address("127.211.1.1")];
        let serving = serve(&name, cluster, &own);
        let searches = async {
            let patient = Duration::from_secs(20);
            let (near, far) = ([address("127.211.1.2")], [address("127.211.2.2")]);
            let found = search(cluster, &near, patient).await;
            let elsewhere = search(cluster, &far, 2 * RETRANSMIT).await;
            let other = search("another", &near, 2 * RETRANSMIT).await;
            (found, elsewhere, other)
        };
        let (found, elsewhere, other) = tokio::select! {
            Err(error) = serving => panic!("{error}"),
            found = searches => found,
        };
        assert!(matches!(found, Some(NameConflict::Member { name, .. }) if name.as_str() == "hp1"));
        assert_eq!((elsewhere, other), (None, None));
    }

    #[tokio::test]
    async fn a_ring_over_multicast_is_heard_by_itself() {
        let (cluster, ring) = ("namesake-ring", address("127.211.3.1"));
        let sender = open(SocketAddr::new(ring, 0), |socket| multicast::send_from(socket, ring, TTL, true));
        let sender = sender.unwrap();
        let group = SocketAddr::new(multicast_group(cluster, 0, false), RING_PORT);
        let sending = async {
            loop {
                sender.send_to(b"a token", group).await.unwrap();
                tokio::time::sleep(RETRANSMIT).await;
            }
        };
        let near = [address("127.211.3.2")];
        let searching = search(cluster, &near, Duration::from_secs(20));
        let found = tokio::select! { () = sending => None, found = searching => found };
        assert_eq!(found, Some(NameConflict::Ring { at: ring }));
    }
}

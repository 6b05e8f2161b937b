//! Reachability probes. A trial must pass every probe that passed before it, so a firewall or a dead peer fails none.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use clusterd_base::{NodeAccess, error::Result};
use futures_util::future::join_all;
use quorate_proto::{
    guest::v1::{ListStoragesRequest, storage_service_client::StorageServiceClient},
    membership::v1::ListLinksRequest,
};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::{
    net::{TcpStream, UdpSocket},
    time::timeout,
};

use super::{
    devices,
    kernel::{Snapshot, ip},
    mounts::{self, Mounts},
    needs::{self, DEFAULT_MTU, PeerAddress},
    not_ready, shares,
};

/// The limit of one probe. It exceeds the longest round trip that the ring supports.
const TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The size of an echo request that fits every link.
const SMALL: u32 = 84;

/// Something that a daemon reports, and that daemon.
type Subject = (&'static str, &'static str);
const QUORUM: Subject = ("quorum", "quorumd");
const LINKS: Subject = ("the cluster's links", "membershipd");
const STORAGES: Subject = ("whether the storages stay active", "guestd");

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Probe {
    /// The host accepts or refuses a TCP connection.
    Connect(IpAddr, u16),
    /// The host echoes a packet of this size, or of the local MTU if that is lower.
    Echo(IpAddr, u32),
    /// The server echoes a packet as large as those of a new TCP connection, whose MSS respects the MTUs of both ends.
    Segment(IpAddr, u16),
    /// The server echoes a packet of this size, which it keeps sending on established connections if the local MTU falls.
    Established(IpAddr, u32),
    /// Like a small `Echo`, unless another default gateway has replaced this one.
    GatewayEcho(IpAddr),
    /// The current default gateway responds to ARP or neighbour discovery. Without one, this former one must.
    Gateway(IpAddr),
}

/// The probes that passed before the trial.
pub(super) struct Baseline {
    /// The probes, each with the name of its target.
    probes: BTreeMap<Probe, String>,
    reported: BTreeSet<String>,
    /// What the trial cannot check, with the cause.
    pub(super) gaps: BTreeSet<String>,
}

impl Baseline {
    pub(super) async fn take(node: &NodeAccess, kernel: &Snapshot) -> Result<Self> {
        let mut gaps = BTreeSet::new();
        let mut probes = candidates(node, kernel, &mut gaps).await?;
        let (mut dead, mut reached) = (probes.clone(), BTreeSet::new());
        let mut silent = BTreeSet::from([STORAGES]);
        if needs::is_clustered(node)? {
            silent.extend([QUORUM, LINKS]);
        }
        // One timeout must not exempt a target from the trial.
        for _ in 0..2 {
            let (failed, (reported, answered)) = tokio::join!(failed(&dead, kernel), reported(node));
            dead.retain(|probe, _| failed.contains(probe));
            reached.extend(reported);
            silent.retain(|subject| !answered.contains(subject));
        }
        probes.retain(|probe, _| !dead.contains_key(probe));
        gaps.extend(
            silent.into_iter().map(|(subject, daemon)| format!("{subject}: {daemon} does not respond")),
        );
        Ok(Self { probes, reported: reached, gaps })
    }

    /// Accepts a lower MTU, although connections to a server then stall until their clients reconnect.
    pub(super) fn allow_reconnects(&mut self) {
        self.probes.retain(|probe, _| !matches!(probe, Probe::Established(..)));
    }

    /// The names of the targets that have become unreachable.
    pub(super) async fn lost(&self, node: &NodeAccess) -> BTreeSet<String> {
        let kernel = match Snapshot::take().await {
            Ok(kernel) => kernel,
            Err(cause) => return [format!("its own network state ({cause})")].into(),
        };
        let (failed, (reported, _)) = tokio::join!(failed(&self.probes, &kernel), reported(node));
        let is_implied = |probe: &Probe| match *probe {
            Probe::Echo(ip, size) | Probe::Established(ip, size) => {
                size > SMALL && failed.contains(&Probe::Echo(ip, SMALL))
            }
            Probe::Segment(ip, port) => {
                failed.contains(&Probe::Echo(ip, SMALL)) || failed.contains(&Probe::Connect(ip, port))
            }
            _ => false,
        };
        let names =
            failed.iter().filter(|probe| !is_implied(probe)).filter_map(|probe| self.probes.get(probe));
        names.chain(self.reported.difference(&reported)).cloned().collect()
    }
}

async fn candidates(
    node: &NodeAccess,
    kernel: &Snapshot,
    gaps: &mut BTreeSet<String>,
) -> Result<BTreeMap<Probe, String>> {
    let (mut probes, mut hosts) = (BTreeMap::new(), servers(node, gaps).await?);
    let peers = needs::known_peers(node).await?;
    let sizes = join_all(hosts.iter().map(|(_, ip, port)| timeout(TIMEOUT, segment_size(*ip, *port))));
    let ((addresses, silent), ring, sizes) =
        tokio::join!(needs::peer_addresses(node, &peers), needs::ring_addresses(node), sizes);
    gaps.extend(
        silent
            .iter()
            .map(|name| format!("the MTU and the further addresses of node '{name}': it does not list them")),
    );
    for ((name, ip, port), size) in hosts.iter().zip(sizes) {
        probes.insert(Probe::Segment(*ip, *port), format!("{name} at {ip} with full-sized packets"));
        if let Ok(Ok(size)) = size {
            let name = format!("{name} at {ip} with the packet size of established connections");
            probes.insert(Probe::Established(*ip, size), name);
        }
    }
    let migration = needs::migration_network(&node.store).await?;
    let mut used = Vec::new();
    for (name, link, ip) in ring? {
        match ip {
            Some(ip) => used.push((name, ip)),
            None => gaps
                .extend([format!("the address of node '{name}' on link {link}: its name does not resolve")]),
        }
    }
    used.retain(|(name, _)| peers.contains(name));
    for name in peers {
        if let Some(gateway) =
            node.gateway_of(&name).await.and_then(|address| address.parse::<SocketAddr>().ok())
        {
            used.push((name, gateway.ip()));
        }
    }
    for PeerAddress { node: name, ip, mtu } in addresses {
        if migration.is_some_and(|network| network.contains(&ip))
            || used.iter().any(|(_, other)| *other == ip)
        {
            probes.insert(Probe::Echo(ip, mtu), format!("node {name} at {ip} with full-sized packets"));
            used.push((name, ip));
        }
    }
    hosts.extend(used.into_iter().map(|(name, ip)| (format!("node {name}"), ip, node.gateway_port)));
    for (name, ip, port) in hosts {
        probes.extend(
            [Probe::Echo(ip, SMALL), Probe::Connect(ip, port)]
                .map(|probe| (probe, format!("{name} at {ip}"))),
        );
    }
    for ip in kernel.default_routes().filter_map(|route| route.gateway) {
        let name = format!("the IPv{} gateway", if ip.is_ipv4() { 4 } else { 6 });
        probes.extend([Probe::Gateway(ip), Probe::GatewayEcho(ip)].map(|probe| (probe, name.clone())));
    }
    Ok(probes)
}

/// The storage servers and the QNetd server, each with a name and its usual port.
async fn servers(node: &NodeAccess, gaps: &mut BTreeSet<String>) -> Result<Vec<(String, IpAddr, u16)>> {
    // A storage's name replaces that of its mount.
    let mut servers = Mounts::read(&node.root, &[]).map_err(not_ready)?.servers(&node.root);
    for server in devices::servers(&node.root) {
        match server {
            Ok(server) => servers.push(server),
            Err(cause) => gaps.extend([format!("the server of a block device: {cause}")]),
        }
    }
    for storage in shares::storages(node).await?.all().iter().filter(|it| it.is_for(node.name.as_str())) {
        let name = format!("storage '{}'", storage.name);
        servers.extend(mounts::hosts(storage).into_iter().map(|(host, port)| (name.clone(), host, port)));
    }
    let device = node.cluster_conf().await.and_then(|conf| conf.quorum.device?.net);
    servers.extend(device.map(|net| ("the QNetd server".to_owned(), net.host, net.port)));
    let resolved = join_all(servers.iter().map(|(_, host, _)| needs::resolve(host))).await;
    let mut found = Vec::new();
    for ((name, host, port), ip) in servers.into_iter().zip(resolved) {
        match ip {
            Some(ip) => found.push((name, ip, port)),
            None => gaps.extend([format!("{name}: '{host}' does not resolve")]),
        }
    }
    Ok(found)
}

/// Quorum, connected links and active storages, as the other daemons report them, and the subjects of those that responded.
async fn reported(node: &NodeAccess) -> (BTreeSet<String>, Vec<Subject>) {
    let (mut membership, mut guestd) =
        (node.daemons.membership(), StorageServiceClient::new(node.daemons.channel("guestd")));
    let (votes, links, storages) = tokio::join!(
        timeout(TIMEOUT, node.daemons.quorum_status()),
        timeout(TIMEOUT, membership.list_links(ListLinksRequest {})),
        timeout(TIMEOUT, guestd.list_storages(ListStoragesRequest::default())),
    );
    let (mut reached, mut answered) = (BTreeSet::new(), Vec::new());
    if let Ok(Ok(votes)) = votes {
        answered.push(QUORUM);
        reached.extend(votes.quorate.then(|| "quorum".to_owned()));
    }
    if let Ok(Ok(response)) = links {
        answered.push(LINKS);
        let connected = response.into_inner().links.into_iter().filter(|link| link.connected);
        reached.extend(connected.map(|link| format!("node ID {} on link {}", link.node_id, link.link)));
    }
    if let Ok(Ok(response)) = storages {
        answered.push(STORAGES);
        let active = response.into_inner().storages.into_iter().filter(|storage| storage.active);
        reached.extend(active.map(|storage| format!("storage '{}'", storage.name)));
    }
    (reached, answered)
}

async fn failed(probes: &BTreeMap<Probe, String>, kernel: &Snapshot) -> Vec<Probe> {
    let probes: Vec<Probe> = probes.keys().copied().collect();
    let run = |probe: Probe| async move {
        (timeout(TIMEOUT, probe.passes(kernel)).await != Ok(true)).then_some(probe)
    };
    join_all(probes.into_iter().map(run)).await.into_iter().flatten().collect()
}

impl Probe {
    /// Runs the probe. It may wait forever, so the caller sets the limit.
    async fn passes(self, kernel: &Snapshot) -> bool {
        match self {
            Self::Connect(ip, port) => TcpStream::connect((ip, port))
                .await
                .err()
                .is_none_or(|error| error.kind() == ErrorKind::ConnectionRefused),
            Self::Echo(ip, size) => {
                let link =
                    kernel.links.values().find(|link| link.networks().any(|network| network.contains(&ip)));
                echo((ip, 0).into(), size.min(link.map_or(DEFAULT_MTU, |link| link.mtu))).await.is_ok()
            }
            Self::Segment(ip, port) => match segment_size(ip, port).await {
                Ok(size) => echo((ip, 0).into(), size).await.is_ok(),
                Err(_) => false,
            },
            Self::Established(ip, size) => echo((ip, 0).into(), size).await.is_ok(),
            Self::GatewayEcho(former) => {
                let address = gateway(kernel, former);
                address.ip() != former || echo(address, SMALL).await.is_ok()
            }
            Self::Gateway(former) => is_neighbour(gateway(kernel, former)).await,
        }
    }
}

/// The size of the largest IP packets of a new TCP connection, without the 12 bytes of any timestamps.
async fn segment_size(ip: IpAddr, port: u16) -> io::Result<u32> {
    let stream = TcpStream::connect((ip, port)).await?;
    Ok(SockRef::from(&stream).tcp_mss()? + if ip.is_ipv4() { 40 } else { 60 })
}

/// The default gateway that has replaced `former`; otherwise that one.
fn gateway(kernel: &Snapshot, former: IpAddr) -> SocketAddr {
    let gateways = kernel
        .default_routes()
        .filter_map(|route| Some((route.gateway?, kernel.links.get(&route.dev)?.ifindex)));
    let current =
        gateways.filter(|(ip, _)| ip.is_ipv4() == former.is_ipv4()).min_by_key(|(ip, _)| *ip != former);
    let (ip, index) = current.unwrap_or((former, 0));
    quorate_daemon::scoped::with_scope((ip, 0).into(), index)
}

async fn is_neighbour(address: SocketAddr) -> bool {
    if matches!(timeout(POLL_INTERVAL, echo(address, SMALL)).await, Ok(Ok(()))) {
        return true;
    }
    // The gateway may filter ICMP, so its neighbour entry decides. A cached entry proves nothing; after a flush, the next packet
    // makes the kernel ask again.
    let _ = ip(&format!("neighbour flush to {}", address.ip())).await;
    loop {
        let _ = tokio::join!(timeout(POLL_INTERVAL, echo(address, SMALL)), tokio::time::sleep(POLL_INTERVAL));
        if ip(&format!("neighbour show to {} nud reachable", address.ip()))
            .await
            .is_ok_and(|entry| !entry.is_empty())
        {
            return true;
        }
    }
}

/// Sends ICMP echo requests in IP packets of `size` bytes until one is answered. Sources: RFC 792; RFC 4443, section 4.
async fn echo(address: SocketAddr, size: u32) -> io::Result<()> {
    // A raw IPv4 socket receives the IP header too.
    let (protocol, request, reply, header, offset) = if address.is_ipv4() {
        (Protocol::ICMPV4, 8_u8, 0_u8, 20, 20)
    } else {
        (Protocol::ICMPV6, 128, 129, 40, 0)
    };
    let socket = Socket::new(Domain::for_address(address), Type::RAW.nonblocking(), Some(protocol))?;
    socket.connect(&address.into())?;
    let socket = UdpSocket::from_std(socket.into())?;
    // With 15 bits, the checksum has no carry. The kernel replaces that of IPv6.
    let id = rand::random::<u16>() >> 1;
    let checksum = !(u16::from_be_bytes([request, 0]) + id);
    let mut packet = [[request, 0], checksum.to_be_bytes(), id.to_be_bytes()].concat();
    packet.resize(size.max(SMALL) as usize - header, 0);
    let mut received = [0; 28];
    loop {
        socket.send(&packet).await?;
        while let Ok(result) = timeout(TIMEOUT / 6, socket.recv(&mut received)).await {
            if result? == received.len()
                && received[offset] == reply
                && received[offset + 4..offset + 6] == id.to_be_bytes()
            {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_sized_packet_fits_the_mtu_of_the_server() {
        let server = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        server.set_tcp_mss(1260).unwrap();
        server.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        server.listen(1).unwrap();
        let address = server.local_addr().unwrap().as_socket().unwrap();
        let size = segment_size(address.ip(), address.port()).await.unwrap();
        assert!((1288..=1300).contains(&size), "{size}");
    }
}

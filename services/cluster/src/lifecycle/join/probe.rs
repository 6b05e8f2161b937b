//! Joining side of the link probe: tests that ring packets pass to and from every member. The member side is
//! [`link_probe`](crate::lifecycle::link_probe).

use std::{collections::BTreeSet, io::ErrorKind, net::IpAddr, sync::Mutex, time::Duration};

use futures_util::future::join_all;
use quorate_daemon::{client::DaemonChannel, scoped};
use quorate_pki::{peer, tls};
use quorate_proto::gateway::v1::{
    CheckNodeResponse, ClusterNode, ProbeLinksRequest, cluster_service_client::ClusterServiceClient,
};
use quorate_types::Reason;
use tokio::{
    net::UdpSocket,
    time::{sleep, timeout},
};

use super::{plan::Plan, with_token};
use crate::{
    LocalNode,
    checks::Checks,
    lifecycle::{address, link_probe::PAUSE},
};

/// Timeout for a member to connect and respond.
const LIMIT: Duration = Duration::from_secs(10);

/// Received probes, by link and sender.
type Heard = Mutex<BTreeSet<(usize, IpAddr)>>;

/// Probes every link to every online member in both directions. With `plan.force`, a blocked link is only a warning.
pub(super) async fn check(node: &LocalNode, plan: &mut Plan, found: &CheckNodeResponse, checks: &mut Checks) {
    let ports: Vec<u16> = found.ring_ports.iter().filter_map(|&port| port.try_into().ok()).collect();
    if node.timeouts.probe.is_zero() || ports.len() != plan.addresses.len() {
        return;
    }
    let mut sockets = Vec::new();
    for at in plan.addresses.iter().zip(&ports).filter_map(|(address, &port)| address.local(port).ok()) {
        match UdpSocket::bind(at).await {
            Ok(socket) => sockets.push(socket),
            Err(error) if error.kind() == ErrorKind::AddrInUse && !checks.has(Reason::AddressNotUsable) => {
                checks.fail(Reason::AddressNotUsable, at.ip(), address::port_taken(at));
            }
            // An earlier check has reported the foreign address or the busy port.
            Err(error) => tracing::debug!(%error, "a link cannot be probed"),
        }
    }
    if sockets.len() != ports.len() {
        return;
    }
    for blocked in blocked(plan, found, &sockets, &ports, node.timeouts.probe).await {
        match plan.force {
            true => plan.warnings.push(blocked),
            false => _ = checks.fail(Reason::LinkBlocked, node.name.as_str(), blocked),
        }
    }
}

/// Describes each blocked link.
async fn blocked(
    plan: &Plan,
    found: &CheckNodeResponse,
    sockets: &[UdpSocket],
    ports: &[u16],
    timeouts: Duration,
) -> Vec<String> {
    let mark: [u8; 16] = rand::random();
    let heard = Heard::default();
    let talking = async {
        loop {
            for member in &found.nodes {
                for ((socket, &port), to) in sockets.iter().zip(ports).zip(addresses(member)) {
                    // A send error shows in the result.
                    let _ = socket.send_to(&mark, (to, port)).await;
                }
            }
            sleep(PAUSE).await;
        }
    };
    let listening =
        join_all(sockets.iter().enumerate().map(|(link, socket)| listen(link, socket, &mark, &heard)));
    let asking = async {
        let answers =
            join_all(found.nodes.iter().map(|member| timeout(LIMIT, ask(plan, member, &mark)))).await;
        // Wait for the members' packets that are still in flight.
        let expected = found.nodes.iter().map(|member| addresses(member).len()).sum::<usize>();
        let all = async {
            while heard.lock().is_ok_and(|heard| heard.len() < expected) {
                sleep(PAUSE / 10).await;
            }
        };
        let _ = timeout(timeouts, all).await;
        answers
    };
    let answers = tokio::select! {
            answers = asking => answers,
    () = talking => unreachable!("the sender loops until it is dropped"),
    _ = listening => unreachable!("the receivers loop until they are dropped"),
        };
    let heard = heard.into_inner().unwrap_or_default();
    let mut blocked = Vec::new();
    for (member, answer) in found.nodes.iter().zip(answers) {
        // No result from this member; a blocked link will show when the ring forms.
        let Some(hears) = answer.ok().flatten() else { continue };
        for (link, (from, hears_us)) in addresses(member).into_iter().zip(hears).enumerate() {
            let port = ports.get(link).copied().unwrap_or_default();
            let what = describe(&member.name, from, port, heard.contains(&(link, from)), hears_us);
            blocked.extend(what.map(|what| format!("link {link}: {what}")));
        }
    }
    blocked
}

fn describe(member: &str, at: IpAddr, port: u16, heard: bool, hears_us: bool) -> Option<String> {
    let which = match (heard, hears_us) {
        (true, true) => return None,
        (false, true) => {
            format!("no packets arrive from node '{member}' ({at}), although it receives this node's")
        }
        (true, false) => {
            format!("node '{member}' ({at}) receives no packets from this node, although its own arrive")
        }
        (false, false) => format!("no packets pass between this node and node '{member}' ({at})"),
    };
    Some(format!(
        "{which}; open UDP {port} in both directions on both nodes and in any firewall between them (pvecm netcheck \
         gives details; --force overrides this check)"
    ))
}

fn addresses(member: &ClusterNode) -> Vec<IpAddr> {
    member.link_addresses.iter().filter_map(|address| scoped::ip_of(address)).collect()
}

async fn listen(link: usize, socket: &UdpSocket, mark: &[u8], heard: &Heard) {
    let mut buffer = [0; 64];
    loop {
        match socket.recv_from(&mut buffer).await {
            Ok((length, from)) if buffer[..length] == *mark => {
                if let Ok(mut heard) = heard.lock() {
                    heard.insert((link, from.ip()));
                }
            }
            Ok(_) => {}
            // For example, an ICMP port unreachable for an earlier packet.
            Err(_) => sleep(PAUSE).await,
        }
    }
}

/// The links on which a member receives this node's packets; `None` if it does not respond.
async fn ask(plan: &Plan, member: &ClusterNode, mark: &[u8]) -> Option<Vec<bool>> {
    // Pin the CA, since each member has its own certificate.
    let config = tls::client_config(plan.token.fingerprint, None).ok()?;
    let channel: DaemonChannel = peer::connect(&member.gateway_address, config, LIMIT).await.ok()?;
    let link_addresses = plan.addresses.iter().map(|address| address.ip.to_string()).collect();
    let request = ProbeLinksRequest { link_addresses, mark: mark.to_vec().into() };
    let answer =
        ClusterServiceClient::new(channel).probe_links(with_token(&plan.token, request, LIMIT)).await;
    match answer {
        Ok(answer) => Some(answer.into_inner().heard),
        Err(error) => {
            tracing::debug!(member = member.name, reason = error.message(), "ProbeLinks failed");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_direction_that_is_blocked_is_told_with_its_port() {
        let at: IpAddr = "10.0.0.2".parse().unwrap();
        let described = |heard, hears_us| describe("hp2", at, 5406, heard, hears_us);
        assert_eq!(described(true, true), None);
        for (heard, hears_us, words) in [
            (false, true, "no packets arrive from node 'hp2' (10.0.0.2)"),
            (true, false, "node 'hp2' (10.0.0.2) receives no packets from this node"),
            (false, false, "no packets pass between"),
        ] {
            let described = described(heard, hears_us).unwrap();
            assert!(described.starts_with(words) && described.contains("UDP 5406"), "{described}");
        }
    }
}

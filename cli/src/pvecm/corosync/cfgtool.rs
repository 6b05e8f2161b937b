//! `corosync-cfgtool`. Source: corosync-cfgtool(8).

use std::{collections::BTreeMap, fmt::Write as _, net::SocketAddr};

use quorate_proto::membership::v1::{GetStatusRequest, Link, ListLinksRequest, ListMembersRequest, Member};

use crate::{client::Client, error::Error, exit::Exit, pvecm::view};

/// Show Quorate's links as corosync does. Exit status: 0, also if a link is down; 1 if the state is unknown.
#[derive(Debug, clap::Parser)]
#[command(
    name = "corosync-cfgtool",
    version,
    after_help = "Quorate's corosync-cfgtool only shows the links; a change of /etc/pve/corosync.conf needs no reload."
)]
pub(super) struct Args {
    /// Show the state of each node, by link
    #[arg(short = 's', required_unless_present = "nodes", overrides_with = "nodes")]
    status: bool,
    /// Show the links of each reachable node
    #[arg(short = 'n')]
    nodes: bool,
    /// With -s, print one character per node: n this node, 3 connected, 1 disconnected
    #[arg(short = 'b')]
    brief: bool,
}

/// The links of a node, and all configured nodes.
struct Links {
    is_knet: bool,
    links: Vec<Link>,
    members: Vec<Member>,
}

pub(super) async fn show(args: Args, client: &Client) -> Result<(String, Exit), Error> {
    let mut service = client.membership();
    let ring = service.get_status(client.request(GetStatusRequest {})).await?.into_inner();
    if ring.node_id == 0 {
        return Err(view::no_ring(client, ring.down_reason).await);
    }
    let links = service.list_links(client.request(ListLinksRequest {})).await;
    let members = service.list_members(client.request(ListMembersRequest {})).await;
    let links = Links {
        is_knet: ring.transport == "knet",
        links: links?.into_inner().links,
        members: members?.into_inner().members,
    };
    let text = if args.nodes && !args.status { links.by_node() } else { links.by_link(args.brief) };
    Ok((format!("Local node ID {}, transport {}\n{text}", ring.node_id, ring.transport), Exit::Success))
}

/// An address without its port.
fn host(address: &str) -> String {
    address.parse::<SocketAddr>().map_or_else(|_| address.to_owned(), |address| address.ip().to_string())
}

impl Links {
    fn to(&self, member: &Member) -> impl Iterator<Item = &Link> {
        self.links.iter().filter(|link| link.node_id == member.node_id)
    }

    /// Without knet's pings, a node receives packets regularly only from its predecessor in the ring.
    fn is_up(&self, link: &Link, member: &Member) -> bool {
        if self.is_knet { link.connected } else { member.online }
    }

    const fn protocol(&self) -> &'static str {
        if self.is_knet { "udp" } else { "" }
    }

    fn by_link(&self, is_brief: bool) -> String {
        let mut own: BTreeMap<u32, &String> =
            self.links.iter().map(|link| (link.link, &link.local_address)).collect();
        if own.is_empty() {
            let local = self.members.iter().find(|member| member.local);
            own.extend(local.and_then(|member| Some((0, member.addresses.first()?))));
        }
        let mut text = String::new();
        for (number, address) in own {
            let _ =
                write!(text, "LINK ID {number} {}\n\taddr\t= {}\n\tstatus", self.protocol(), host(address));
            text += if is_brief { "\t= " } else { ":" };
            for member in &self.members {
                let (digit, state) = match self.to(member).find(|link| link.link == number) {
                    _ if member.local => ('n', "localhost"),
                    Some(link) if self.is_up(link, member) => ('3', "connected"),
                    _ => ('1', "disconnected"),
                };
                if is_brief {
                    text.push(digit);
                } else {
                    let _ = write!(text, "\n\t\tnodeid: {:>10}:\t{state}", member.node_id);
                }
            }
            text.push('\n');
        }
        text
    }

    fn by_node(&self) -> String {
        let mut text = String::new();
        let is_reachable =
            |member: &&Member| !member.local && self.to(member).any(|link| self.is_up(link, member));
        for member in self.members.iter().filter(is_reachable) {
            let _ = writeln!(text, "nodeid: {} reachable", member.node_id);
            for link in self.to(member) {
                let from = if self.is_knet { host(&link.local_address) + "->" } else { String::new() };
                let (to, state) =
                    (host(&link.remote_address), if self.is_up(link, member) { " connected" } else { "" });
                let (number, protocol, mtu) = (link.link, self.protocol(), link.data_mtu);
                let _ = writeln!(text, "   LINK: {number} {protocol} ({from}{to}) enabled{state} mtu: {mtu}");
            }
            text.push('\n');
        }
        text
    }
}

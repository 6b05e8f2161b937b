//! `pvecm link status`: this node's links to the others, which `corosync-cfgtool -n` shows on a node of corosync.

use std::{collections::BTreeMap, time::Duration};

use quorate_proto::membership::v1::{Link, ListLinksRequest};
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    output::{Output, tabulate},
    pvecm::view,
};

/// A link to one node, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Shown {
    node_id: u32,
    node: Option<String>,
    link: u32,
    local_address: String,
    remote_address: String,
    connected: bool,
    /// Average round trip; `null` while the link is down, and on transports without pings.
    latency_ms: Option<f64>,
    /// With the IP header; `null` as the latency is.
    mtu: Option<u32>,
    /// `null` while the link is down.
    cipher: Option<String>,
}

impl Shown {
    fn new(link: Link, names: &BTreeMap<u32, String>) -> Self {
        let connected = link.connected;
        let latency = link.latency.filter(|_| connected).and_then(|time| Duration::try_from(time).ok());
        Self {
            node_id: link.node_id,
            node: names.get(&link.node_id).cloned(),
            link: link.link,
            local_address: link.local_address,
            remote_address: link.remote_address,
            connected,
            latency_ms: latency.map(|time| time.as_micros() as f64 / 1000.0),
            mtu: (connected && link.mtu > 0).then_some(link.mtu),
            cipher: Some(link.cipher).filter(|cipher| connected && !cipher.is_empty()),
        }
    }

    fn row(&self) -> Vec<String> {
        let known = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
        let state = if self.connected { "connected" } else { "disconnected" };
        vec![
            self.node_id.to_string(),
            known(self.node.clone()),
            self.link.to_string(),
            self.local_address.clone(),
            self.remote_address.clone(),
            state.to_owned(),
            known(self.latency_ms.map(|latency| format!("{latency:.3}ms"))),
            known(self.mtu.map(|mtu| mtu.to_string())),
            known(self.cipher.clone()),
        ]
    }
}

pub(super) async fn run(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let names = view::node_names(client).await?;
    let request = client.request(ListLinksRequest {});
    let answer = client.membership().list_links(request).await?.into_inner();
    let links: Vec<Shown> = answer.links.into_iter().map(|link| Shown::new(link, &names)).collect();
    out.answer(&links, || {
        let header = ["NODEID", "NODE", "LINK", "FROM", "TO", "STATE", "LATENCY", "MTU", "CIPHER"];
        tabulate(&header, links.iter().map(Shown::row))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_and_mtu_are_shown_only_while_they_are_measured() {
        let names = BTreeMap::from([(2, "hp2".to_owned())]);
        let row = |link: Link| Shown::new(link, &names).row().join(" ");
        let up = Link {
            node_id: 2,
            link: 1,
            local_address: "here".into(),
            remote_address: "there".into(),
            connected: true,
            latency: Some(prost_types::Duration { seconds: 0, nanos: 250_000 }),
            mtu: 1500,
            cipher: "aes256-gcm".into(),
            ..Link::default()
        };
        assert_eq!(row(up.clone()), "2 hp2 1 here there connected 0.250ms 1500 aes256-gcm");
        assert_eq!(row(Link { connected: false, ..up.clone() }), "2 hp2 1 here there disconnected - - -");
        assert_eq!(
            row(Link { latency: None, mtu: 0, cipher: String::new(), ..up }),
            "2 hp2 1 here there connected - - -"
        );
    }
}

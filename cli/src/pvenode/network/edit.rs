//! The options of an edit, and the nodes that get it.

use std::collections::{BTreeMap, HashMap};

use quorate_proto::cluster::v1::{
    ApplyClusterNetworkRequest, EditNetworkRequest, NetworkEdit, NodeNetworkEdits, network_edit::Action,
};

use super::{changes, service, show, trial};
use crate::{
    client::Client,
    error::Error,
    output::{Output, note},
};

#[derive(Debug, clap::Args)]
pub(in crate::pvenode) struct Settings {
    /// IPv4 address with its prefix length
    #[arg(long)]
    cidr: Option<String>,
    /// IPv4 default gateway
    #[arg(long, value_name = "ADDRESS")]
    gateway: Option<String>,
    /// IPv4 method: static, dhcp or manual [default: follows --cidr]
    #[arg(long)]
    method: Option<String>,
    /// IPv6 address with its prefix length
    #[arg(long, value_name = "CIDR")]
    cidr6: Option<String>,
    /// IPv6 default gateway
    #[arg(long, value_name = "ADDRESS")]
    gateway6: Option<String>,
    /// IPv6 method: static, dhcp or manual [default: follows --cidr6]
    #[arg(long, value_name = "METHOD")]
    method6: Option<String>,
    /// MTU, from 1280 to 65520
    #[arg(long, value_name = "BYTES")]
    mtu: Option<String>,
    /// MAC address
    #[arg(long, value_name = "MAC")]
    hwaddress: Option<String>,
    /// Start the interface at boot [default: 1]
    #[arg(long, value_name = "0|1", num_args = 0..=1, default_missing_value = "1")]
    autostart: Option<String>,
    /// Description
    #[arg(long, value_name = "TEXT")]
    comments: Option<String>,
    /// Ports of a bridge, separated by commas
    #[arg(long, value_name = "NAMES")]
    bridge_ports: Option<String>,
    /// Let the bridge filter VLANs
    #[arg(long, value_name = "0|1", num_args = 0..=1, default_missing_value = "1")]
    bridge_vlan_aware: Option<String>,
    /// VLANs that the ports of a VLAN-aware bridge carry [default: 2-4094]
    #[arg(long, value_name = "IDS")]
    bridge_vids: Option<String>,
    /// NICs of a bond, separated by commas
    #[arg(long, value_name = "NAMES")]
    slaves: Option<String>,
    /// Mode of a bond, such as 802.3ad [default: active-backup]
    #[arg(long, value_name = "MODE")]
    bond_mode: Option<String>,
    /// Preferred NIC of an active-backup bond
    #[arg(long, value_name = "NAME")]
    bond_primary: Option<String>,
    /// Hash that selects a bond's NIC, such as layer3+4
    #[arg(long, value_name = "POLICY")]
    bond_xmit_hash_policy: Option<String>,
    /// ID of a VLAN whose name does not contain it
    #[arg(long, value_name = "ID")]
    vlan_id: Option<String>,
    /// Parent of a VLAN whose name does not contain it
    #[arg(long, value_name = "NAME")]
    vlan_raw_device: Option<String>,
}

impl Settings {
    /// The settings of the API. Keys to delete may be spelled like the options.
    pub(super) fn with(self, delete: Vec<String>) -> Result<HashMap<String, String>, Error> {
        let given = [
            ("cidr", self.cidr),
            ("gateway", self.gateway),
            ("method", self.method),
            ("cidr6", self.cidr6),
            ("gateway6", self.gateway6),
            ("method6", self.method6),
            ("mtu", self.mtu),
            ("hwaddress", self.hwaddress),
            ("autostart", self.autostart),
            ("comments", self.comments),
            ("bridge_ports", self.bridge_ports),
            ("bridge_vlan_aware", self.bridge_vlan_aware),
            ("bridge_vids", self.bridge_vids),
            ("slaves", self.slaves),
            ("bond_mode", self.bond_mode),
            ("bond-primary", self.bond_primary),
            ("bond_xmit_hash_policy", self.bond_xmit_hash_policy),
            ("vlan-id", self.vlan_id),
            ("vlan-raw-device", self.vlan_raw_device),
        ];
        let key = |name: String| {
            let known = given.iter().find(|(key, _)| key.replace('_', "-") == name.replace('_', "-"));
            known.map_or(name, |(key, _)| (*key).to_owned())
        };
        let delete = delete.into_iter().map(key).collect();
        changes(given, delete)
    }
}

#[derive(Debug, clap::Args)]
pub(in crate::pvenode) struct Scope {
    /// Apply the change now on every node, one at a time. A value can differ by node: hp1=VALUE,hp2=VALUE
    #[arg(long)]
    all_nodes: bool,
    /// Like --all-nodes, but only on these nodes, separated by commas
    #[arg(long, value_delimiter = ',', conflicts_with = "all_nodes")]
    nodes: Vec<String>,
    #[command(flatten)]
    options: trial::Options,
}

impl Scope {
    pub(super) async fn run(
        self,
        client: &Client,
        edit: NetworkEdit,
        out: &mut Output<'_>,
    ) -> Result<(), Error> {
        if edit.action() == Action::Update && edit.settings.is_empty() {
            return Err(Error::invalid("no setting is given; see 'pvenode network set --help'"));
        }
        let node_edits = by_node(&edit)?;
        if self.all_nodes || !self.nodes.is_empty() {
            let edits = if node_edits.is_empty() { vec![edit] } else { Vec::new() };
            let request =
                ApplyClusterNetworkRequest { edits, node_edits, nodes: self.nodes, ..Default::default() };
            return self.options.roll_out(client, request, out).await;
        }
        if !node_edits.is_empty() {
            return Err(Error::invalid("values of the form NODE=VALUE need --all-nodes or --nodes"));
        }
        if edit.action() == Action::Convert {
            return self.options.apply(client, vec![edit], String::new(), out).await;
        }
        if self.options.yes || self.options.dry_run || self.options.accept_interruption {
            return Err(Error::invalid(
                "--yes, --dry-run and --accept-interruption need --all-nodes or --nodes; otherwise the change stays pending until 'pvenode network apply'",
            ));
        }
        let request = client.request(EditNetworkRequest { edits: vec![edit], digest: String::new() });
        let pending = service(client).edit_network(request).await?.into_inner();
        show::pending(&pending.diff, &pending.digest, &pending.problems, out)?;
        if !pending.diff.is_empty() {
            note(show::PENDING);
        }
        Ok(())
    }
}

/// One complete edit for each node that a value of the form `NODE=VALUE,...` names.
fn by_node(edit: &NetworkEdit) -> Result<Vec<NodeNetworkEdits>, Error> {
    let differs = |(key, value): &(&String, &String)| *key != "comments" && value.contains('=');
    let mut edits: BTreeMap<&str, NetworkEdit> = BTreeMap::new();
    for (key, list) in edit.settings.iter().filter(differs) {
        let mut values: Vec<(&str, String)> = Vec::new();
        for item in list.split([',', ' ']).filter(|item| !item.is_empty()) {
            match (item.split_once('='), values.last_mut()) {
                (Some((node, value)), _) => values.push((node, value.to_owned())),
                (None, Some((_, value))) => value.extend([",", item]),
                (None, None) => return Err(Error::invalid(format!("{key}: expected NODE=VALUE,NODE=VALUE"))),
            }
        }
        for (node, value) in values {
            let previous =
                edits.entry(node).or_insert_with(|| edit.clone()).settings.insert(key.clone(), value);
            if previous.as_ref() != Some(list) {
                return Err(Error::invalid(format!("{key}: node '{node}' is named twice")));
            }
        }
    }
    let complete = |(node, edit): (&str, NetworkEdit)| {
        if let Some((key, _)) = edit.settings.iter().find(differs) {
            return Err(Error::invalid(format!("{key}: no value for node '{node}'")));
        }
        Ok(NodeNetworkEdits { node: node.to_owned(), edits: vec![edit] })
    };
    edits.into_iter().map(complete).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_gets_its_own_values_and_the_common_ones() {
        let split = |slaves: &str| {
            let settings = [("slaves", slaves), ("mtu", "a=1500,b=9000"), ("comments", "x=y")];
            by_node(&NetworkEdit {
                settings: settings.map(|(key, value)| (key.into(), value.into())).into(),
                ..Default::default()
            })
        };
        let nodes = split("a=eth0,eth1, b=eno1").unwrap();
        let values: Vec<_> = nodes
            .iter()
            .map(|it| ["slaves", "mtu", "comments"].map(|key| &*it.edits[0].settings[key]))
            .collect();
        assert_eq!(values, [["eth0,eth1", "1500", "x=y"], ["eno1", "9000", "x=y"]]);
        for slaves in ["a=eth0", "a=eth0,b=eth0,a=eth1", "eth0,a=eth1,b=eth1"] {
            assert!(split(slaves).is_err(), "{slaves}");
        }
    }
}

//! Partitions on the loopback interface: tables of nftables, one for each network, that drop the ring's packets on arrival.

use std::fmt::Write as _;

use super::{is_root, run};
use crate::{
    Error,
    plan::{NETWORKS, Plan},
};

/// Where nft comes from.
const HINT: &str = "partitions in loopback mode require nftables (Debian: apt install nftables)";

fn table(plan: &Plan, network: u8) -> String {
    format!("quorate_{:08x}_{network}", plan.id)
}

pub(super) fn partition(plan: &Plan, network: u8, groups: &[Vec<String>]) -> Result<(), Error> {
    if !is_root() {
        return Err(Error::NeedsRoot("a partition in loopback mode (it uses nftables)"));
    }
    run("nft", &["-f", "-"], &rules(plan, network, groups), HINT)
}

pub(super) fn remove(plan: &Plan) -> Result<(), Error> {
    // Only root can have made a table.
    if !is_root() {
        return Ok(());
    }
    // Adding first makes deleting tables that are not there no error.
    let tables = (0..NETWORKS).map(|network| {
        let table = table(plan, network);
        format!("add table ip {table}\ndelete table ip {table}\n")
    });
    match run("nft", &["-f", "-"], &tables.collect::<String>(), HINT) {
        // Without nft there never was a partition.
        Err(Error::Program { .. }) => Ok(()),
        result => result,
    }
}

/// One transaction that replaces the table. Packets are dropped on arrival: a sender does not notice, as on a real
/// network.
fn rules(plan: &Plan, network: u8, groups: &[Vec<String>]) -> String {
    let addresses = |group: &[String]| {
        let nodes = plan.nodes.iter().filter(|node| group.contains(&node.name));
        let own = nodes.filter_map(|node| node.addresses().nth(network.into()));
        own.map(|address| address.to_string()).collect::<Vec<_>>().join(", ")
    };
    let mut rules = String::new();
    for (number, from) in groups.iter().enumerate() {
        for (other, to) in groups.iter().enumerate() {
            if number != other {
                let (from, to) = (addresses(from), addresses(to));
                let _ =
                    writeln!(rules, "    ip saddr {{ {from} }} ip daddr {{ {to} }} meta l4proto udp drop");
            }
        }
    }
    table_with(plan, network, &rules)
}

/// The playground's table of a network with these rules and no others.
fn table_with(plan: &Plan, network: u8, rules: &str) -> String {
    let table = table(plan, network);
    format!(
        "add table ip {table}\ndelete table ip {table}\ntable ip {table} {{\n  chain input {{\n    \
         type filter hook input priority 0; policy accept;\n{rules}  }}\n}}\n"
    )
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::Setup;

    #[test]
    fn a_partition_drops_both_directions_between_the_groups_in_its_network() {
        let setup = Setup { subnets: vec!["127.9.9".into(), "127.8.8".into()], ..Setup::default() };
        let plan = Plan::new(Path::new("/tmp/x"), &setup).unwrap();
        let groups = [vec!["hp1".to_owned(), "hp2".to_owned()], vec!["hp3".to_owned()]];
        let first = rules(&plan, 0, &groups);
        assert!(
            first.contains("ip saddr { 127.9.9.1, 127.9.9.2 } ip daddr { 127.9.9.3 } meta l4proto udp drop")
        );
        assert!(
            first.contains("ip saddr { 127.9.9.3 } ip daddr { 127.9.9.1, 127.9.9.2 } meta l4proto udp drop")
        );
        assert_eq!(first.matches(" drop\n").count(), 2);
        let second = rules(&plan, 1, &groups);
        assert_eq!(
            second,
            first.replace("127.9.9", "127.8.8").replace("_0 {", "_1 {").replace("_0\n", "_1\n")
        );
    }
}

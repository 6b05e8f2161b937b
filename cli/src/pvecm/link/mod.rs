//! `pvecm link`: the networks that the ring runs over, changed while it runs.

mod carry_out;
mod plan;
mod seen;
mod status;

use clap::Subcommand;
use corosync_conf::ClusterConf;
use serde::Serialize;

use super::conf::{Present, present};
use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, columns},
};
use plan::{Addresses, Edit};

/// Shows, adds, moves and removes the networks that the ring runs over.
///
/// Each is a link with a number from 0; every node has an address on each. The ring goes on while links change: a new one must be
/// up between all nodes before an old one goes, and what does not work is taken back. All nodes are asked first whether they
/// have the address.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm link list
  pvecm link status                                      which nodes each link reaches from here
  pvecm link add hp1=10.10.20.1 hp2=10.10.20.2           a second network
  pvecm link set 0 hp1=10.10.10.1 hp2=10.10.10.2         the first one moves to another network
  pvecm link set 0 hp2=10.10.10.9                        one node gets another address
  pvecm link remove 1
  pvecm link remove 1 --dry-run                          tell what would be done, and do nothing")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the links with the nodes' addresses
    List,
    /// Show this node's links to each other node: connected or not, latency, MTU
    Status,
    /// Add a link
    Add {
        /// The address of each node
        #[arg(value_name = "NODE=ADDRESS", required = true, value_parser = parse_address)]
        addresses: Vec<(String, String)>,
        /// The link with the highest one that is up carries the ring [default: the lowest link number]
        #[arg(long, value_name = "0..255")]
        priority: Option<u8>,
        #[command(flatten)]
        how: How,
    },
    /// Give nodes other addresses on a link; those that are not named keep theirs
    Set {
        /// Number of the link
        #[arg(value_name = "LINK")]
        link: u8,
        /// The new addresses
        #[arg(value_name = "NODE=ADDRESS", required = true, value_parser = parse_address)]
        addresses: Vec<(String, String)>,
        #[command(flatten)]
        how: How,
    },
    /// Remove a link
    Remove {
        /// Number of the link
        #[arg(value_name = "LINK")]
        link: u8,
        #[command(flatten)]
        how: How,
    },
}

#[derive(Debug, Clone, Copy, clap::Args)]
struct How {
    /// Make all checks, print what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
}

fn parse_address(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((node, address)) if !node.is_empty() && !address.is_empty() => {
            Ok((node.to_owned(), address.to_owned()))
        }
        _ => Err("not NODE=ADDRESS, such as hp1=10.10.20.1".to_owned()),
    }
}

/// The answer of `add`, `set` and `remove` in JSON.
#[derive(Debug, Serialize)]
struct Changed {
    /// `totem.config_version` now.
    config_version: u64,
    /// Nothing was changed.
    dry_run: bool,
    /// What was done, or would be.
    steps: Vec<String>,
}

/// A link, as `list -o json` prints it.
#[derive(Debug, Serialize)]
struct Listed {
    link: u8,
    /// By node.
    addresses: Addresses,
}

impl Args {
    /// The command as the user knows it.
    pub(super) const fn name(&self) -> &'static str {
        match self.action {
            Action::List => "pvecm link list",
            Action::Status => "pvecm link status",
            Action::Add { .. } => "pvecm link add",
            Action::Set { .. } => "pvecm link set",
            Action::Remove { .. } => "pvecm link remove",
        }
    }

    /// Whether it may change something.
    pub(super) const fn may_change(&self) -> bool {
        !matches!(self.action, Action::List | Action::Status)
    }
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    match args.action {
        Action::List => list(&present(client).await?, out),
        Action::Status => status::run(client, out).await,
        Action::Add { addresses, priority, how } => {
            let addresses = by_node(addresses)?;
            change(client, out, how, |conf| plan::add(conf, &addresses, priority)).await
        }
        Action::Set { link, addresses, how } => {
            let addresses = by_node(addresses)?;
            change(client, out, how, |conf| plan::set_addresses(conf, link, &addresses)).await
        }
        Action::Remove { link, how } => change(client, out, how, |conf| plan::remove(conf, link)).await,
    }
}

async fn change(
    client: &Client,
    out: &mut Output<'_>,
    how: How,
    plan: impl FnOnce(&ClusterConf) -> Result<Vec<Edit>, Vec<String>>,
) -> Result<Exit, Error> {
    let present = present(client).await?;
    let plan = plan(&present.conf).map_err(Error::Parameters)?;
    carry_out::judge(client, &present, &plan).await?;
    let steps: Vec<String> = plan.iter().map(Edit::to_string).collect();
    let unchanged = present.conf.totem.config_version;
    let is_done = !how.dry_run && !plan.is_empty();
    let config_version = if is_done { carry_out::all(client, &plan).await? } else { unchanged };
    let changed = Changed { config_version, dry_run: how.dry_run, steps };
    out.answer(&changed, || text(&changed))?;
    Ok(Exit::Success)
}

fn by_node(addresses: Vec<(String, String)>) -> Result<Addresses, Error> {
    let mut map = Addresses::new();
    for (node, address) in addresses {
        if let Some(first) = map.insert(node.clone(), address) {
            return Err(Error::Parameters(vec![format!("{node}: given twice, first with {first}")]));
        }
    }
    Ok(map)
}

fn text(changed: &Changed) -> String {
    if changed.steps.is_empty() {
        return "it is so already; nothing was changed\n".to_owned();
    }
    if !changed.dry_run {
        return format!("all nodes use config_version {}\n", changed.config_version);
    }
    let steps: String = changed.steps.iter().map(|step| format!("  - {step}\n")).collect();
    format!("all nodes that answer could use it; nothing was changed. It would mean:\n{steps}")
}

fn list(present: &Present, out: &mut Output<'_>) -> Result<Exit, Error> {
    let links: Vec<Listed> = plan::links(&present.conf)
        .into_iter()
        .map(|link| Listed { link, addresses: plan::on_link(&present.conf, link) })
        .collect();
    out.answer(&links, || {
        let names = present.conf.nodes.iter().map(|node| node.name.to_string());
        let header = ["LINK".to_owned()].into_iter().chain(names).collect();
        let row = |listed: &Listed| {
            let address = |node: &corosync_conf::Node| {
                listed.addresses.get(node.name.as_str()).cloned().unwrap_or("-".to_owned())
            };
            [listed.link.to_string()].into_iter().chain(present.conf.nodes.iter().map(address)).collect()
        };
        let rows: Vec<Vec<String>> = std::iter::once(header).chain(links.iter().map(row)).collect();
        columns(&rows)
    })?;
    Ok(Exit::Success)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_belongs_to_a_node_and_each_node_has_one() {
        assert_eq!(parse_address("hp1=fe80::1"), Ok(("hp1".into(), "fe80::1".into())));
        assert!(["hp1", "=10.0.0.1", "hp1="].iter().all(|wrong| parse_address(wrong).is_err()));
        let twice = ["hp1=10.0.0.1", "hp1=10.0.0.2"].map(|text| parse_address(text).unwrap());
        assert!(matches!(by_node(twice.to_vec()), Err(Error::Parameters(_))));
    }

    #[test]
    fn what_was_done_and_what_would_be_are_told_apart() {
        let changed = |dry_run, steps: &[&str]| Changed {
            config_version: 7,
            dry_run,
            steps: steps.iter().map(ToString::to_string).collect(),
        };
        assert_eq!(text(&changed(false, &["a"])), "all nodes use config_version 7\n");
        assert!(text(&changed(true, &["a", "b"])).ends_with("It would mean:\n  - a\n  - b\n"));
        assert!(text(&changed(false, &[])).ends_with("nothing was changed\n"));
    }
}

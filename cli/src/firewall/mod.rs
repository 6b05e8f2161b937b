//! `pve-firewall`: the firewall of this node and its guests.

mod run;
mod simulate;
mod status;

use clap::{Parser, Subcommand};

use crate::global::Global;

/// Inspect and control the firewall of this node and its guests.
///
/// Rules are stored in /etc/pve: firewall/cluster.fw for the cluster, nodes/NODE/host.fw for a node and firewall/VMID.fw for a
/// guest. Changes are applied on all nodes within a second. If a file has an error, its last valid rules stay active; if there
/// are none, an invalid rule admits nothing, and can drop traffic.
#[derive(Debug, Parser)]
#[command(
    name = "pve-firewall",
    version,
    disable_help_subcommand = true,
    max_term_width = 100,
    after_long_help = "\
Examples:
  pve-firewall status
  pve-firewall simulate --source 192.0.2.7 --dport 22
  pve-firewall simulate --from vm100 --to outside --dport 25

Exit status: 0 success; 2 status or compile reported an error; 255 any other failure."
)]
pub(crate) struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

/// The commands.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum Command {
    /// Show whether the rules are active, and any errors
    Status,
    /// Print the generated nftables ruleset and any errors in the rule files
    Compile,
    /// Apply the rules again after 'stop' or after an automatic rollback on this node
    Start,
    /// Remove this node's active rules until 'start' or the next boot; the rule files are kept
    Stop,
    /// Reapply all rules (same as 'start')
    Restart,
    /// Show the cluster network and the addresses from which ring traffic is accepted
    Localnet,
    Simulate(simulate::Args),
}

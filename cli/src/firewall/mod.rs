//! `pve-firewall`: the firewall of this node and its guests.

mod run;
mod simulate;
mod status;

use std::{ffi::OsString, process::ExitCode};

use clap::{Parser, Subcommand};

use crate::{global::Global, program};

/// Runs `pve-firewall` with these arguments, the program's name first.
pub fn main(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    program::main::<Cli>(arguments)
}

/// Shows and controls the firewall of this node and its guests.
///
/// The rules are in the shared tree and hold on all nodes: firewall/cluster.fw, nodes/NODE/host.fw for one node, firewall/VMID.fw
/// for a guest. A change is in force everywhere within a second; after an error the last valid rules stay, or else
/// the invalid line is skipped.
#[derive(Debug, Parser)]
#[command(
    name = "pve-firewall",
    version,
    disable_help_subcommand = true,
    arg_required_else_help = true,
    subcommand_required = true,
    max_term_width = 100,
    after_long_help = "\
Examples:
  pve-firewall status
  pve-firewall simulate --source 192.0.2.7 --dport 22
  pve-firewall simulate --from vm100 --to outside --dport 25

Exit status: 0 success; 2 status and compile: something is wrong, and told; 255 any other failure."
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
    /// Tells whether rules are in force, and what is wrong
    Status,
    /// Prints the rules as nft gets them, and what is wrong with the files
    Compile,
    /// Puts the rules into force again, after stop or after this node has taken rules back
    Start,
    /// Takes the rules of this node away until start or the next boot; the files stay
    Stop,
    /// The same as start: all rules anew
    Restart,
    /// Tells the cluster's network, and whom this node lets into the ring
    Localnet,
    Simulate(simulate::Args),
}

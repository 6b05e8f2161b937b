//! `pvecm`: create, join, inspect and shrink a cluster, and work with its replicated files.
//!
//! One file per command. Each has its `Args` (what can be typed) or, if it has subcommands, its `Action`, and a `run`
//! (one call, one answer).

mod add;
mod adopt;
mod apiver;
mod capacity;
pub(crate) mod cfg;
mod completion;
pub(crate) mod corosync;
mod create;
mod delnode;
mod doctor;
mod evacuate;
mod expected;
mod explain;
mod floating_address;
mod groups;
mod guests;
mod health;
mod help;
mod keygen;
mod link;
mod links;
mod log;
mod maintenance;
mod man;
mod netcheck;
mod nodes;
mod notices;
mod notification;
mod procedure;
mod programs;
mod pull;
mod qdevice;
mod readdress;
mod rebalance;
mod recover;
mod rename;
mod rolling_update;
mod run;
mod separate;
mod shutdown;
mod ssh;
mod status;
mod token;
mod updatecerts;
mod user;
mod view;
mod web;

use clap::{Parser, Subcommand};

use crate::global::Global;

/// Manage the cluster: membership, quorum and the replicated config store (/etc/pve).
///
/// Commands connect to the node's daemons through their Unix sockets in run/quorate under --root.
#[derive(Debug, Parser)]
#[command(
    name = "pvecm",
    version,
    disable_help_subcommand = true,
    max_term_width = 100,
    after_long_help = EXAMPLES
)]
pub(crate) struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  pvecm create lab                        create a cluster on this node
  pvecm token create                      on a member: issue a join token
  pvecm add 10.0.0.1 --token TOKEN        on the new node: join the cluster
  pvecm status                            show members and quorum
  pvecm cfg put datacenter.cfg FILE       write a file to the config store
  pvecm web                               print a login link for the web UI

Exit status:
  0    success; status: the node is quorate
  1    status, nodes, expected: a daemon is unreachable or rejects the request
  2    status: the node is not quorate
  2    netcheck: the network exceeds the limits; doctor: problems were found
  2    capacity, explain: a guest has no place; recover: a guest is missing
  255  any other failure, including usage errors

Options may also be written with one dash (-votes 1) and with '-' or '_' between their words.";

/// The commands. What `help` says about each stands at its `Args` or `Action`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Create(create::Args),
    Add(add::Args),
    Adopt(adopt::Args),
    Status(status::Args),
    Nodes(nodes::Args),
    Expected(expected::Args),
    Delnode(delnode::Args),
    Separate(separate::Args),
    Rename(rename::Args),
    Readdress(readdress::Args),
    Recover(recover::Args),
    Evacuate(evacuate::Args),
    Pull(pull::Args),
    Shutdown(shutdown::Args),
    Explain(explain::Args),
    Capacity(capacity::Args),
    #[command(subcommand)]
    RollingUpdate(rolling_update::Action),
    #[command(subcommand)]
    Maintenance(maintenance::Action),
    Rebalance(rebalance::Args),
    Doctor(doctor::Args),
    #[command(subcommand)]
    Health(health::Action),
    #[command(subcommand)]
    Qdevice(qdevice::Action),
    #[command(subcommand)]
    Link(link::Action),
    #[command(subcommand)]
    FloatingAddress(floating_address::Action),
    #[command(subcommand)]
    Notification(notification::Action),
    #[command(subcommand)]
    Procedure(procedure::Action),
    Groups(groups::Args),
    Netcheck(netcheck::Args),
    #[command(subcommand)]
    Token(token::Action),
    Web(web::Args),
    #[command(subcommand)]
    User(user::Action),
    #[command(subcommand)]
    Cfg(cfg::Action),
    Guests(guests::Args),
    Log(log::Args),
    Keygen(keygen::Args),
    Updatecerts(updatecerts::Args),
    Apiver(apiver::Args),
    Completion(completion::Args),
    Man(man::Args),
    Help(help::Args),
}

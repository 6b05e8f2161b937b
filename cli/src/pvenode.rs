//! `pvenode`: a node's tasks, options and network, and bulk actions on its guests.

mod acme;
mod bulk;
mod cert;
mod config;
mod network;
mod task;

use clap::{Parser, Subcommand};

use crate::{client::Client, error::Error, global::Global, output::Output, program::Program};

/// Manage a node: its tasks, its options, its network, and all of its guests at once.
///
/// Every long operation is a task with an ID, its UPID. Commands that take a UPID work on any node of the cluster.
#[derive(Debug, Parser)]
#[command(
    name = "pvenode",
    version,
    disable_help_subcommand = true,
    max_term_width = 100,
    after_long_help = "\
Examples:
  pvenode stopall --timeout 60
  pvenode config set --startall-onboot-delay 30
  pvenode network convert eno1
  pvenode network create vmbr1 --type bridge --bridge-ports eno2 --all-nodes
  pvenode task list --errors --vmid 100
  pvenode task list --source active --all-nodes
  pvenode task log --follow UPID:hp1:00000ABC:000412F0:6553F100:vzdump:100:root@pam:

Exit status: 0 success, 255 any failure."
)]
pub(crate) struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List, follow and cancel tasks.
    #[command(subcommand)]
    Task(task::Action),
    /// Show and change the node's options.
    #[command(subcommand)]
    Config(config::Action),
    /// Show and change bridges, bonds, VLANs and addresses.
    #[command(subcommand)]
    Network(Box<network::Action>),
    /// Show the certificates, and install or delete a custom one.
    #[command(subcommand)]
    Cert(cert::Action),
    /// Get certificates from Let's Encrypt or another ACME server.
    #[command(subcommand)]
    Acme(acme::Action),
    Startall(bulk::Start),
    Stopall(bulk::Stop),
}

impl Program for Cli {
    fn global(&self) -> &Global {
        &self.global
    }

    fn may_change(&self) -> bool {
        match &self.command {
            Command::Acme(action) => action.may_change(),
            Command::Network(action) => action.may_change(),
            Command::Task(action) => matches!(action, task::Action::Stop { .. }),
            Command::Config(action) => matches!(action, config::Action::Set(_)),
            Command::Cert(action) => !matches!(action, cert::Action::Info),
            Command::Startall(_) | Command::Stopall(_) => true,
        }
    }

    async fn call(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        match self.command {
            Command::Task(action) => action.run(client, out).await,
            Command::Config(action) => action.run(client, out).await,
            Command::Cert(action) => action.run(client, out).await,
            Command::Acme(action) => action.run(client, out).await,
            Command::Network(action) => action.run(client, out).await,
            Command::Startall(args) => args.run(client, out).await,
            Command::Stopall(args) => args.run(client, out).await,
        }
    }
}

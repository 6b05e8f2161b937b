//! The command-line tools of Quorate.
//!
//! A command parses its arguments, calls the API and prints the response. Cluster procedures run in the daemons. Calls go to
//! `run/quorate/gatewayd.sock` under the node's root, and the gateway routes them; those for the local config store go straight to configd.
//!
//! Each command is one trace: `client` opens a CLIENT span, and the daemons' spans become its children.
//!
//! Shared modules, which import no tool:
//!
//! - `prefix/`: expands the abbreviations that Proxmox VE accepts
//! - `args.rs`: rewrites its other option spellings before clap parses them
//! - `global.rs`: the global options
//! - `client.rs`: the channels to the gateway and configd, deadlines, the runtime and the trace
//! - `procedure.rs`: follows a procedure that runs in clusterd
//! - `protection.rs`: waits for the replicas after a migration or a drain
//! - `task.rs`: follows the log of a task
//! - `output.rs`: the output options, formats and tables of all tools; a closed pipe is not an error
//! - `error.rs`, `exit.rs`: errors as `error[REASON]: message`, and exit statuses
//! - `time.rs`, `number.rs`: parsing and formatting of times, durations and numbers
//! - `input.rs`: reads the files that a command sends
//! - `password.rs`: reads a new password from the terminal or standard input
//! - `usage.rs`: reports all invalid arguments at once
//! - `program.rs`: the shared `main` of the tools
//!
//! Tools, among which `dispatch.rs` selects:
//!
//! - `pvecm/`: one module per command; the probe engine of `netcheck` is the crate in `cli/netcheck`
//! - `qm/`, `pct/`, `pveam.rs`: VMs, containers and their templates
//! - `pvenode.rs`: tasks
//! - `pvereport.rs`, `pveversion.rs`: the support report; the versions
//! - `pvesh/`: the routes of the REST API
//! - `pvesm/`: storages, their content, and backup jobs
//! - `pvesr/`: replication jobs
//! - `pveum/`: users, API tokens and permissions
//! - `ha/`: `ha-manager`
//! - `firewall/`: `pve-firewall`
//! - `archive/`: `vzdump` and `qmrestore`
//!
//! Source: pvecm(1) of Proxmox VE.

mod archive;
mod args;
mod ask;
mod client;
mod dispatch;
mod error;
mod exit;
mod firewall;
mod global;
mod ha;
mod input;
mod key_help;
mod number;
mod output;
mod password;
mod pct;
mod prefix;
mod procedure;
mod program;
mod protection;
mod pveam;
mod pvecm;
mod pvenode;
mod pvereport;
mod pvesh;
mod pvesm;
mod pvesr;
mod pveum;
mod pveversion;
mod qm;
mod task;
mod time;
mod usage;

pub use dispatch::main;

//! The command line of a Quorate cluster.
//!
//! A command here parses what was typed, makes a call or two, and prints the answer. It holds no state, reads no
//! file of the cluster and decides nothing: whatever needs knowledge of the cluster is a question to a daemon.
//! All calls go to one socket, `run/quorate/gatewayd.sock` below the node's root; the gateway passes them on.
//!
//! One command is one trace: `client` opens a CLIENT span, and the daemons' spans become its children.
//!
//! Map of the files
//!
//! - `args.rs`: the spellings of older `pvecm`s, rewritten before clap sees them
//! - `global.rs`: the options of every command
//! - `client.rs`: the channel to the gateway, deadlines, the runtime, the trace
//! - `output.rs`: standard output, text or JSON; a closed pipe is not an error
//! - `error.rs`, `exit.rs`: what went wrong, as `error[REASON]: message` and as an exit status
//! - `time.rs`, `number.rs`: how times, durations and numbers are read and printed
//! - `usage.rs`: all that is wrong with the arguments
//! - `program.rs`: from arguments to exit status, for all but `pvecm`
//! - `pvecm/`: one file per command, named as it is typed
//! - `qm/`, `pct/`: virtual machines; containers
//! - `ha/`: `ha-manager`, guests that start again elsewhere
//! - `firewall/`: `pve-firewall`
//! - `archive/`: `vzdump` and `qmrestore`
//!
//! Source: pvecm(1) of Proxmox VE.

pub mod archive;
pub mod args;
pub mod client;
pub mod error;
pub mod exit;
pub mod firewall;
pub mod global;
pub mod ha;
pub mod number;
pub mod output;
pub mod pct;
mod program;
pub mod pvecm;
pub mod qm;
pub mod time;
mod usage;

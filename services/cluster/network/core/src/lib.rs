//! A host's `/etc/network/interfaces`: a lossless parser, typed edits, and the checks before a trial. No I/O.
//!
//! ifupdown2 runs the file's commands and templates as root, so an [`Edit`] cannot add, remove or move either, except
//! that a conversion moves the commands for routes and addresses to the bridge. Where ifupdown and ifupdown2 would split a file into
//! different lines or stanzas, it is read-only. Source: interfaces(5) of both.
//!
//! | module | holds |
//! |---|---|
//! | `syntax` | the lines and stanzas of one file |
//! | `config` | the main file with the files that it sources |
//! | `definition` | all stanzas of one interface |
//! | `settings`, `vlans` | the settings that callers may change, and their validation |
//! | `edit`, `rewrite` | the edits; the changes of lines that they consist of |
//! | `view` | the list of interfaces, and the diff |
//! | `host`, `check` | facts about the host; the checks before a trial |

mod check;
mod config;
mod definition;
mod edit;
mod host;
mod rewrite;
mod settings;
mod syntax;
#[cfg(test)]
mod tests;
mod view;
mod vlans;

pub use ipnet::IpNet;

pub use self::{
    check::{Problem, check},
    config::{Config, FILE_BYTES_MAX, Files, PATH, PENDING_PATH},
    definition::Kind,
    edit::{Action, Edit, Error},
    host::{Host, Link, Needs, Port},
    view::{Change, Interface, changes, diff, list},
    vlans::{Uplink, Vlans},
};

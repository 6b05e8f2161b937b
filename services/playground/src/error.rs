//! Why a playground cannot do what was asked.

use std::{io, path::PathBuf, time::Duration};

use quorate_daemon::telemetry::chain;

use crate::{interrupt::Interrupt, plan::GroupsError};

/// Why a playground cannot do what was asked.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There is one already.
    #[error("{} already contains a playground; remove it with: playground --dir {} down", dir.display(), dir.display())]
    Exists {
        /// The directory.
        dir: PathBuf,
    },
    /// A node that no playground knows of.
    #[error("{} exists, but {} is not a playground; remove it, or choose another directory with --dir", root.display(), dir.display())]
    Leftover {
        /// The node's root.
        root: PathBuf,
        /// The directory.
        dir: PathBuf,
    },
    /// There is none.
    #[error("{} is not a playground; start one with: playground --dir {} up", dir.display(), dir.display())]
    Missing {
        /// The directory.
        dir: PathBuf,
    },
    /// The plan cannot be read.
    #[error("{} is corrupt", path.display())]
    ReadPlan {
        /// The file.
        path: PathBuf,
        /// Where.
        source: serde_json::Error,
    },
    /// The plan is from a newer release.
    #[error(transparent)]
    NewerPlan(#[from] quorate_state::Newer),
    /// More or fewer nodes than are possible.
    #[error("a playground must have 1 to {max} nodes, not {nodes}")]
    NodeCount {
        /// What was asked for.
        nodes: u8,
        /// The most that are possible.
        max: u8,
    },
    /// A file or directory cannot be used.
    #[error("cannot {what} {}", path.display())]
    File {
        /// What was being done.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// What the operating system said.
        source: io::Error,
    },
    /// Unix sockets have short names.
    #[error("the path {} is too long: the socket path {} would be {length} bytes, the limit is {max}", dir.display(), socket.display())]
    PathTooLong {
        /// The directory that was asked for.
        dir: PathBuf,
        /// The longest socket in it.
        socket: PathBuf,
        /// Its length.
        length: usize,
        /// The most that is possible.
        max: usize,
    },
    /// No range of loopback addresses is free.
    #[error("no free address range: {0} and all other ranges tried are in use; see --subnet")]
    AddressesInUse(std::net::IpAddr),
    /// A subnet that is none.
    #[error(
        "invalid subnets '{0}': expected up to three, one per network, each of three octets such as 127.0.0, or 10.0.0 with --netns"
    )]
    Subnet(String),
    /// Names that are none, are there twice, or are more than there are nodes.
    #[error("invalid node names '{0}': expected at most one unique name per node, such as uno,due,tre")]
    Names(String),
    /// There are fewer networks.
    #[error("unknown network {0}: networks are numbered from 0 to {max}", max = crate::NETWORKS - 1)]
    NoSuchNetwork(u8),
    /// No node has this name.
    #[error("unknown node '{name}'; the nodes are {}", known.join(", "))]
    NoSuchNode {
        /// What was asked for.
        name: String,
        /// The nodes.
        known: Vec<String>,
    },
    /// No daemon has this name.
    #[error("unknown daemon '{name}'; the daemons are {}", known.join(", "))]
    NoSuchDaemon {
        /// What was asked for.
        name: String,
        /// The daemons.
        known: Vec<String>,
    },
    /// A daemon that should be killed does not run.
    #[error("{daemon} is not running on {node}")]
    NotRunning {
        /// The node.
        node: String,
        /// The daemon.
        daemon: String,
    },
    /// A program that is needed is not there.
    #[error("cannot run '{program}': {hint}")]
    Program {
        /// The program.
        program: String,
        /// Where it comes from.
        hint: &'static str,
        /// What the operating system said.
        source: io::Error,
    },
    /// A program failed.
    #[error("'{command}' failed: {output}")]
    Command {
        /// The command line.
        command: String,
        /// What it said.
        output: String,
    },
    /// Only root may do this.
    #[error("{0} requires root")]
    NeedsRoot(&'static str),
    /// The groups of a partition are not what they should be.
    #[error(transparent)]
    Groups(#[from] GroupsError),
    /// A process cannot be signalled.
    #[error("cannot signal process {pid}")]
    Signal {
        /// Which.
        pid: i32,
        /// What the operating system said.
        source: io::Error,
    },
    /// A daemon did not come up.
    #[error("{daemon} on {node} did not respond within {} s; last lines of {}:\n{end}", within.as_secs(), log.display())]
    NoAnswer {
        /// The daemon.
        daemon: &'static str,
        /// Its node.
        node: String,
        /// How long it was waited for.
        within: Duration,
        /// A log that tells more.
        log: PathBuf,
        /// Its last lines: it may be gone by the time when this is read.
        end: String,
    },
    /// Signals cannot be received.
    #[error("cannot install signal handlers")]
    Receive(#[source] io::Error),
    /// A signal came before all was done; what had been done is undone.
    #[error("interrupted by {0}; all nodes were stopped")]
    Interrupted(Interrupt),
    /// What had been done before an error could not be undone.
    #[error("{}; cleanup of {} also failed, run: playground --dir {} down", chain(&**error), dir.display(), dir.display())]
    Left {
        /// What went wrong first.
        error: Box<Error>,
        /// What is left.
        dir: PathBuf,
        /// Why.
        source: Box<Error>,
    },
    /// What was waited for did not happen.
    #[error("timed out after {} s waiting for {what}", within.as_secs())]
    Timeout {
        /// What.
        what: String,
        /// How long.
        within: Duration,
    },
}

impl Error {
    /// For `map_err` on file operations.
    pub(crate) fn file(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { what, path, source }
    }
}

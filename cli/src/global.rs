//! Options that every command has.

use std::{path::PathBuf, time::Duration};

use quorate_types::NodeName;

use crate::{output::OutputOptions, time::parse_duration};

/// Time for an answer when nothing else is asked for.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Options of every command.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// Root directory of the node
    #[arg(long, global = true, env = "QUORATE_ROOT", default_value = "/", value_name = "DIR")]
    pub(crate) root: PathBuf,
    /// Run the command on another cluster node, through this node's gateway
    #[arg(long, global = true, value_name = "NODE")]
    pub(crate) at: Option<NodeName>,
    #[command(flatten)]
    pub(crate) output: OutputOptions,
    /// Maximum time to wait for a response, such as 500ms, 10s or 2m [default: 10s; add: 2m; cfg watch: none]
    #[arg(long, global = true, value_parser = parse_duration, value_name = "DURATION")]
    pub(crate) timeout: Option<Duration>,
}

impl Global {
    /// For a program that has none of these options but the root.
    pub(crate) fn local(root: PathBuf) -> Self {
        Self { root, at: None, output: OutputOptions::default(), timeout: None }
    }

    /// The time for an answer.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(TIMEOUT)
    }
}

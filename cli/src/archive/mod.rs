//! `vzdump` and `qmrestore`: archives of virtual machines.

mod dump;
pub(crate) mod follow;
mod options;
mod restore;
mod stream;

use std::{ffi::OsString, process::ExitCode};

use clap::CommandFactory as _;

pub(crate) use follow::{follow, follow_with, print_message};
pub(crate) use restore::{absolute, restore};

use crate::{
    client::Client,
    error::Error,
    global::Global,
    output::Output,
    program::{self, Program},
};

/// The definitions of both programs' arguments.
pub(crate) fn commands() -> [clap::Command; 2] {
    [dump::Cli::command(), restore::Cli::command()]
}

/// Reads the single argument `help` as `--help`.
fn with_help(arguments: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut arguments = Vec::from_iter(arguments);
    if arguments.len() == 2 && arguments[1] == "help" {
        arguments[1] = "--help".into();
    }
    arguments
}

/// Runs `vzdump` with these arguments, the program's name first.
pub(crate) fn vzdump(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    program::main::<dump::Cli>(with_help(arguments))
}

/// Runs `qmrestore` with these arguments, the program's name first.
pub(crate) fn qmrestore(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    program::main::<restore::Cli>(with_help(arguments))
}

impl Program for dump::Cli {
    fn global(&self) -> &Global {
        &self.global
    }

    async fn call(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        dump::dump(self, client, out).await
    }
}

impl Program for restore::Cli {
    fn global(&self) -> &Global {
        &self.global
    }

    async fn call(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        restore::run(self, client, out).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definitions_are_consistent() {
        dump::Cli::command().debug_assert();
        restore::Cli::command().debug_assert();
    }
}

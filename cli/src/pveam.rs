//! `pveam`: the container templates on a storage.

use std::{ffi::OsString, process::ExitCode};

use clap::{Parser, Subcommand};
use quorate_proto::guest::v1::ListTemplatesRequest;
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    global::Global,
    output::Output,
    program::{self, Program},
};

/// Runs `pveam` with these arguments, the program's name first.
pub fn main(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    program::main::<Cli>(arguments)
}

/// List the container templates on this node.
///
/// A template is a tar archive in a storage's template/cache directory. Add one with 'pvesm download' or 'pvesm upload'.
#[derive(Debug, Parser)]
#[command(
    name = "pveam",
    version,
    disable_help_subcommand = true,
    arg_required_else_help = true,
    subcommand_required = true,
    max_term_width = 100,
    after_long_help = "\
Examples:
  pveam list local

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
    /// List the templates on a storage.
    List {
        /// Storage ID
        storage: String,
    },
}

/// A template, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Template {
    volume_id: String,
    file_bytes: u64,
}

impl Program for Cli {
    fn global(&self) -> &Global {
        &self.global
    }

    fn may_change(&self) -> bool {
        false
    }

    async fn call(self, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
        let Command::List { storage } = self.command;
        let response = client
            .containers()
            .list_templates(client.storage_request(ListTemplatesRequest { storage }))
            .await;
        let listed = response.map_err(client.failure())?.into_inner().templates.into_iter();
        let templates: Vec<Template> =
            listed.map(|one| Template { volume_id: one.volume_id, file_bytes: one.file_bytes }).collect();
        out.answer(&templates, || {
            let row = |one: &Template| {
                format!("{:<60} {:.2}MB\n", one.volume_id, one.file_bytes as f64 / f64::from(1 << 20))
            };
            std::iter::once(format!("{:<60} SIZE\n", "NAME")).chain(templates.iter().map(row)).collect()
        })?;
        Ok(Exit::Success)
    }
}

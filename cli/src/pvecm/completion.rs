//! `pvecm completion`: completion scripts, generated from the argument definitions.

use clap::builder::PossibleValuesParser;
use clap_complete::Shell;

use super::programs;
use crate::{error::Error, output::Output};

/// Print a shell completion script for pvecm or another tool.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm completion bash > /etc/bash_completion.d/pvecm
  pvecm completion zsh qm > ~/.zfunc/_qm")]
pub(crate) struct Args {
    /// Shell to generate the script for
    #[arg(value_enum)]
    shell: Shell,
    /// Tool to generate the script for
    #[arg(default_value = "pvecm", value_parser = PossibleValuesParser::new(programs::NAMES))]
    command: String,
}

pub(super) fn run(args: &Args, out: &mut Output<'_>) -> Result<(), Error> {
    let command = programs::all().find(|command| command.get_name() == args.command);
    let mut command = command.expect("clap accepts only the names of programs");
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, &args.command, &mut script);
    out.raw(&script)
}

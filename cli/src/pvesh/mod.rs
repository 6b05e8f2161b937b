//! `pvesh`: the routes of the REST API on the command line, over the gateway's Unix socket.

mod arguments;
mod browse;
mod print;
mod request;

use std::{
    ffi::OsString,
    io::{self, Write as _},
    path::PathBuf,
    process::ExitCode,
};

use clap::{Args, Parser, Subcommand};
use quorate_rest::Method;

use self::{arguments::Parameters, print::Format};
use crate::{client, exit::Exit, global::Global, output, usage};

/// Call the REST API of this node as root.
///
/// PATH is a path of the API without /api2/json. Parameters follow it as --KEY VALUE, -KEY VALUE or --KEY=VALUE. A call that
/// starts a task waits for it, and Ctrl-C cancels the task.
#[derive(Debug, Parser)]
#[command(
    name = "pvesh",
    version,
    disable_help_subcommand = true,
    max_term_width = 100,
    after_long_help = "\
Examples:
  pvesh get /cluster/resources --type vm --output-format json
  pvesh create /nodes/localhost/qemu/100/status/start
  pvesh set /nodes/localhost/qemu/100/config --memory 2048
  pvesh usage /pools -v

Exit status: 0 success, 255 any failure."
)]
pub(crate) struct Cli {
    /// Root directory of the node
    #[arg(long, global = true, env = "QUORATE_ROOT", default_value = "/", value_name = "DIR")]
    root: PathBuf,
    /// Output format; only text includes the log of a task
    #[arg(short, long, global = true, value_enum, default_value_t, value_name = "FORMAT")]
    output_format: Format,
    /// Omit the header of a table
    #[arg(long, global = true)]
    noheader: bool,
    /// Accepted for compatibility; tables have no borders
    #[arg(long, global = true)]
    noborder: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Read a resource (GET).
    Get(Target),
    /// Create a resource, or start an action (POST).
    Create(Target),
    /// Change a resource (PUT).
    Set(Target),
    /// Delete a resource (DELETE).
    Delete(Target),
    /// List the children of a path.
    Ls(Target),
    /// Show the methods of a path.
    Usage {
        #[command(flatten)]
        target: Target,
        /// Also show the optional parameters
        #[arg(short, long)]
        verbose: bool,
    },
}

#[derive(Debug, Args)]
struct Target {
    /// Path below /api2/json, such as /nodes/localhost/status
    path: String,
}

/// The commands that call a route, with their methods.
const VERBS: [(&str, Method); 4] =
    [("get", Method::GET), ("create", Method::POST), ("set", Method::PUT), ("delete", Method::DELETE)];

/// Runs `pvesh` with these arguments, the program's name first.
pub(crate) fn main(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    let (own, parameters) = match arguments::split(arguments) {
        Ok(split) => split,
        Err(error) => return fail(&error),
    };
    let cli = match Cli::try_parse_from(own) {
        Ok(cli) => cli,
        Err(error) => return usage::print(&error).into(),
    };
    let global = Global { root: cli.root.clone(), at: None, output: output::Format::Text, timeout: None };
    let result = client::block_on(&global, "pvesh", async |client| Ok(run(&cli, client, parameters).await));
    let escape =
        if cli.output_format == Format::Text { output::printable_lines } else { output::printable_json };
    match result {
        Err(error) => fail(&error.report()),
        Ok(Err(error)) => fail(&error),
        Ok(Ok(text)) => match io::stdout().lock().write_all(escape(&text).as_bytes()) {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => fail(&error),
            _ => Exit::Success.into(),
        },
    }
}

/// The text to print.
async fn run(cli: &Cli, client: &client::Client, parameters: Parameters) -> quorate_rest::Result<String> {
    let (method, target) = match &cli.command {
        Command::Get(target) => (Method::GET, target),
        Command::Create(target) => (Method::POST, target),
        Command::Set(target) => (Method::PUT, target),
        Command::Delete(target) => (Method::DELETE, target),
        Command::Ls(target) => {
            let names = browse::children(client, &target.path, parameters).await?;
            return Ok(print::render(&names, cli.output_format, !cli.noheader));
        }
        Command::Usage { target, verbose } => return browse::usage(&target.path, *verbose),
    };
    let shows_log = cli.output_format == Format::Text;
    let data = request::send(client, &method, &target.path, parameters, shows_log).await?;
    Ok(print::render(&data, cli.output_format, !cli.noheader))
}

fn fail(error: &dyn std::fmt::Display) -> ExitCode {
    let mut stderr = io::stderr().lock();
    for line in error.to_string().lines() {
        let _ = writeln!(stderr, "{}", output::printable(line));
    }
    Exit::Failed.into()
}

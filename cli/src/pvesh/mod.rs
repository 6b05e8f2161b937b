//! `pvesh`: the routes of the REST API on the command line, over the gateway's Unix socket.

mod arguments;
mod browse;
mod request;

use std::{
    ffi::OsString,
    io::{self, Write as _},
    path::PathBuf,
    process::ExitCode,
};

use clap::{Args, Parser, Subcommand};
use quorate_rest::Method;
use serde_json::Value;

use self::arguments::Parameters;
use crate::{
    client,
    exit::Exit,
    global::Global,
    output::{self, OutputOptions, table_of},
    usage,
};

/// Call the REST API of this node as root.
///
/// PATH is a path of the API without /api2/json. Parameters follow it as --KEY VALUE, -KEY VALUE or --KEY=VALUE. A call that
/// starts a task waits for it, and Ctrl-C cancels the task. Only the text format includes its log.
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
    #[command(flatten)]
    output: OutputOptions,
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
    let result = client::block_on(&Global::local(cli.root.clone()), "pvesh", async |client| {
        Ok(run(&cli, client, parameters).await)
    });
    let printed = match result {
        Err(error) => Err(error),
        Ok(Err(error)) => return fail(&error),
        Ok(Ok(data)) => cli.output.activate(&mut io::stdout().lock()).answer(&data, || match &data {
            Value::String(text) if matches!(cli.command, Command::Usage { .. }) => text.clone(),
            Value::String(text) => format!("{}\n", text.strip_suffix('\n').unwrap_or(text)),
            data => table_of(data),
        }),
    };
    match printed {
        Err(error) if !error.is_broken_pipe() => fail(&error.report()),
        _ => Exit::Success.into(),
    }
}

/// The result to print.
async fn run(cli: &Cli, client: &client::Client, parameters: Parameters) -> quorate_rest::Result<Value> {
    let (method, target) = match &cli.command {
        Command::Get(target) => (Method::GET, target),
        Command::Create(target) => (Method::POST, target),
        Command::Set(target) => (Method::PUT, target),
        Command::Delete(target) => (Method::DELETE, target),
        Command::Ls(target) => return browse::children(client, &target.path, parameters).await,
        Command::Usage { target, verbose } => return browse::usage(&target.path, *verbose).map(Value::from),
    };
    let shows_log = cli.output.format == output::Format::Text && !cli.output.quiet;
    request::send(client, &method, &target.path, parameters, shows_log).await
}

/// An error of the API begins with its HTTP status instead of a reason, because proxmoxer reads the status from there.
fn fail(error: &dyn std::fmt::Display) -> ExitCode {
    let mut stderr = io::stderr().lock();
    for line in error.to_string().lines() {
        let _ = writeln!(stderr, "{}", output::printable(line));
    }
    Exit::Failed.into()
}

//! `qm guest`: commands of the QEMU guest agent.

use std::time::{Duration, Instant};

use data_encoding::BASE64;
use quorate_daemon::client::deadline;
use quorate_proto::guest::v1 as api;
use serde_json::{Value, json};

use crate::{client::Client, error::Error, exit::Exit, output::Output};

/// Longer than guestd waits for the agent.
const CALL_TIMEOUT: Duration = Duration::from_secs(200);
/// How long `exec` waits for the program by default.
const EXEC_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Run a command of the QEMU guest agent. The VM needs `agent: 1`, and the agent installed.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  qm guest cmd 100 network-get-interfaces
  qm guest exec 100 -- uname -r")]
pub(crate) struct GuestArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Run a command without arguments and print its result.
    Cmd(CmdArgs),
    /// Run a program and print its exit code and output, or its PID if it outlasts --timeout (default 30s).
    Exec {
        /// VM ID
        vmid: u32,
        /// The program and its arguments
        #[arg(required = true, trailing_var_arg = true)]
        words: Vec<String>,
    },
    /// Print the state of a program that `exec` has started.
    ExecStatus {
        /// VM ID
        vmid: u32,
        /// The PID that `exec` printed
        pid: u32,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct CmdArgs {
    /// VM ID
    vmid: u32,
    /// The command without 'guest-', such as ping, get-osinfo, network-get-interfaces or fstrim
    command: String,
}

pub(super) async fn guest(args: &GuestArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let result = match &args.command {
        Command::Cmd(args) => return cmd(args, client, out).await,
        Command::Exec { vmid, words } => exec(client, *vmid, words).await?,
        Command::ExecStatus { vmid, pid } => status(client, *vmid, &json!(pid)).await?,
    };
    print(&result, out)
}

pub(super) async fn cmd(args: &CmdArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    print(&call(client, args.vmid, &args.command, json!({})).await?, out)
}

/// JSON escapes the control characters in what the guest has sent.
fn print(result: &Value, out: &mut Output<'_>) -> Result<Exit, Error> {
    out.answer(result, || if *result == json!({}) { String::new() } else { format!("{result:#}\n") })?;
    Ok(Exit::Success)
}

async fn call(client: &Client, vmid: u32, command: &str, arguments: Value) -> Result<Value, Error> {
    let message =
        api::CallAgentRequest { vmid, command: format!("guest-{command}"), arguments: arguments.to_string() };
    let response =
        client.guests().call_agent(deadline(message, CALL_TIMEOUT)).await.map_err(client.failure())?;
    serde_json::from_str(&response.into_inner().result)
        .map_err(|_| Error::Incomplete("the guest agent's reply"))
}

async fn exec(client: &Client, vmid: u32, words: &[String]) -> Result<Value, Error> {
    let started =
        call(client, vmid, "exec", json!({ "path": words[0], "arg": words[1..], "capture-output": true }))
            .await?;
    let (began, limit) = (Instant::now(), client.timeout_or(EXEC_TIMEOUT));
    while began.elapsed() < limit {
        let status = status(client, vmid, &started["pid"]).await?;
        if status["exited"] == true {
            return Ok(status);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(started)
}

/// The state of a program, with its output decoded.
async fn status(client: &Client, vmid: u32, pid: &Value) -> Result<Value, Error> {
    let mut status = call(client, vmid, "exec-status", json!({ "pid": pid })).await?;
    for key in ["out-data", "err-data"] {
        if let Some(Value::String(text)) = status.get_mut(key)
            && let Ok(bytes) = BASE64.decode(text.as_bytes())
        {
            *text = String::from_utf8_lossy(&bytes).into_owned();
        }
    }
    Ok(status)
}

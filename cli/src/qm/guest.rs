//! `qm guest`: commands of the QEMU guest agent.

use std::{
    io,
    time::{Duration, Instant},
};

use data_encoding::BASE64;
use quorate_daemon::client::deadline;
use quorate_proto::guest::v1 as api;
use serde_json::{Value, json};

use crate::{client::Client, error::Error, output::Output};

/// Longer than guestd waits for the agent.
const CALL_TIMEOUT: Duration = Duration::from_secs(200);
/// How long `exec` waits for the program by default.
const EXEC_TIMEOUT: Duration = Duration::from_secs(30);
/// The most input for `exec`. Encoded, it fits into one request.
const INPUT_MAX: u64 = 1 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Run a command of the QEMU guest agent. The VM needs `agent: 1`, and the agent installed.
#[derive(Debug, clap::Subcommand)]
#[command(after_long_help = "\
Examples:
  qm guest cmd 100 network-get-interfaces
  qm guest exec 100 -- uname -r")]
pub(crate) enum Command {
    /// Run a command without arguments and print its result.
    Cmd(CmdArgs),
    /// Run a program and print its exit code and output, or its PID if it outlasts --timeout (default 30s).
    Exec(ExecArgs),
    /// Set a user's password, which is read from the terminal or from standard input.
    Passwd {
        /// VM ID
        vmid: u32,
        /// The user in the VM
        username: String,
        /// The password is a crypt(3) hash
        #[arg(long)]
        crypted: bool,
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
pub(crate) struct ExecArgs {
    /// VM ID
    vmid: u32,
    /// Send standard input, up to 1 MiB, to the program
    #[arg(long)]
    pass_stdin: bool,
    /// With 0, print the PID and do not wait
    #[arg(long, value_name = "0|1", default_value = "1", default_missing_value = "1", num_args = 0..=1)]
    #[arg(require_equals = true, action = clap::ArgAction::Set, value_parser = clap::builder::BoolishValueParser::new())]
    synchronous: bool,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true)]
    words: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct CmdArgs {
    /// VM ID
    vmid: u32,
    /// The command without 'guest-', such as ping, get-osinfo, network-get-interfaces or fstrim
    command: String,
}

pub(super) async fn guest(command: &Command, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let result = match command {
        Command::Cmd(args) => return cmd(args, client, out).await,
        Command::Exec(args) => exec(client, args).await?,
        Command::Passwd { vmid, username, crypted } => {
            let password = BASE64.encode(crate::password::read_new()?.as_bytes());
            let arguments = json!({ "username": username, "password": password, "crypted": crypted });
            call(client, *vmid, "set-user-password", arguments).await?
        }
        Command::ExecStatus { vmid, pid } => status(client, *vmid, &json!(pid)).await?,
    };
    print(&result, out)
}

pub(super) async fn cmd(args: &CmdArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    print(&call(client, args.vmid, &args.command, json!({})).await?, out)
}

/// JSON escapes the control characters in what the guest has sent.
fn print(result: &Value, out: &mut Output<'_>) -> Result<(), Error> {
    out.answer(result, || if *result == json!({}) { String::new() } else { format!("{result:#}\n") })
}

async fn call(client: &Client, vmid: u32, command: &str, arguments: Value) -> Result<Value, Error> {
    let message =
        api::CallAgentRequest { vmid, command: format!("guest-{command}"), arguments: arguments.to_string() };
    let response = client.guests().call_agent(deadline(message, CALL_TIMEOUT)).await?;
    serde_json::from_str(&response.into_inner().result)
        .map_err(|_| Error::Incomplete("the guest agent's reply"))
}

async fn exec(client: &Client, args: &ExecArgs) -> Result<Value, Error> {
    let (vmid, words) = (args.vmid, &args.words);
    let mut arguments = json!({ "path": words[0], "arg": words[1..], "capture-output": true });
    if args.pass_stdin {
        let input = crate::input::read(io::stdin(), "standard input", INPUT_MAX + 1)?;
        if input.len() as u64 > INPUT_MAX {
            return Err(Error::invalid("--pass-stdin: the input is longer than 1 MiB"));
        }
        arguments["input-data"] = BASE64.encode(&input).into();
    }
    let started = call(client, vmid, "exec", arguments).await?;
    let (began, limit) = (Instant::now(), client.timeout_or(EXEC_TIMEOUT));
    while args.synchronous && began.elapsed() < limit {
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

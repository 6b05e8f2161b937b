//! `pct enter`, `exec` and `console`: sessions in a running container, on whichever node it is.

use std::io::{self, IsTerminal as _, Read, Write as _};

use quorate_proto::guest::v1::{AttachRequest, TerminalSize};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{mpsc, oneshot},
};
use tokio_stream::wrappers::ReceiverStream;

use crate::{client::Client, error::Error, exit::Exit, output::Output, qm::terminal::Raw};

/// Chunks of input that are read ahead.
const AHEAD: usize = 16;
const CHUNK_BYTES: usize = 64 << 10;

/// Run a command as root in a running container, and exit with its status.
///
/// The command gets a terminal if both standard input and standard output are one. It does not inherit the environment.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pct exec 101 -- apt-get install -y nginx
  pct exec 101 -- sh -c 'cat >/etc/motd' <motd")]
pub(crate) struct ExecArgs {
    /// Container ID
    vmid: u32,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// Opens a root shell, or the console.
pub(super) async fn open(
    vmid: u32,
    console: bool,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    interact(AttachRequest { vmid, console, ..AttachRequest::default() }, client, out).await
}

pub(super) async fn exec(args: ExecArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let ExecArgs { vmid, command } = args;
    interact(AttachRequest { vmid, command, ..AttachRequest::default() }, client, out).await
}

/// Connects a session to this process's standard streams.
async fn interact(mut first: AttachRequest, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut raw = None;
    if io::stdin().is_terminal() && io::stdout().is_terminal() {
        first.terminal = Some(terminal_size());
        first.term = std::env::var("TERM").unwrap_or_default();
        raw = Raw::begin()?;
    }
    let print = |stdout: &[u8], stderr: &[u8]| {
        out.raw(stdout)?;
        Ok(io::stderr().write_all(stderr)?)
    };
    let status = run(client, first, (io::stdin(), "standard input"), print).await;
    drop(raw);
    status.and_then(|code| Exit::Command(code).unless(code == 0))
}

fn terminal_size() -> TerminalSize {
    let size =
        rustix::termios::tcgetwinsize(io::stdout()).map_or((24, 80), |size| (size.ws_row, size.ws_col));
    TerminalSize { rows: size.0.into(), columns: size.1.into() }
}

/// Runs a session with this named input, passes its standard output and error to `output`, and returns its exit status.
pub(super) async fn run(
    client: &Client,
    first: AttachRequest,
    (input, name): (impl Read + Send + 'static, &str),
    mut output: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
) -> Result<u8, Error> {
    let (requests, stream) = mpsc::channel(AHEAD);
    let (has_terminal, mut resized) = (first.terminal.is_some(), signal(SignalKind::window_change())?);
    requests.send(first).await.map_err(|_| Error::Incomplete("the session"))?;
    let mut responses = client.containers().attach(ReceiverStream::new(stream)).await?.into_inner();
    let (sender, (failed, mut failure)) = (requests.clone(), oneshot::channel());
    // The process exits without waiting for input that never comes.
    std::thread::spawn(move || send_input(input, &sender).map_err(|error| failed.send(error)).is_ok());
    let mut is_reading = true;
    loop {
        tokio::select! {
            response = responses.message() => {
                let response = response?.ok_or(Error::Incomplete("the session"))?;
                output(&response.stdout, &response.stderr)?;
                if let Some(status) = response.exit_status {
                    return Ok(u8::try_from(status).unwrap_or(u8::MAX));
                }
            }
            ended = &mut failure, if is_reading => match ended {
                Ok(source) => return Err(Error::ReadInput { path: name.into(), source }),
                Err(_) => is_reading = false,
            },
            _ = resized.recv(), if has_terminal => {
                let _ = requests.try_send(AttachRequest { terminal: Some(terminal_size()), ..AttachRequest::default() });
            }
        }
    }
}

fn send_input(mut input: impl Read, requests: &mpsc::Sender<AttachRequest>) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let read = match input.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read?,
        };
        let request = AttachRequest {
            input: buffer[..read].to_vec().into(),
            end_of_input: read == 0,
            ..AttachRequest::default()
        };
        if requests.blocking_send(request).is_err() || read == 0 {
            return Ok(());
        }
    }
}

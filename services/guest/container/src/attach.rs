//! A command, shell or console session in a running container, through `lxc-attach` or `lxc-console`.

use std::{
    fs::{self, File},
    io,
    os::{fd::OwnedFd, unix::process::ExitStatusExt as _},
    process::Stdio,
    time::Duration,
};

use bytes::Bytes;
use guestd_host::console::{Reader, Writer};
use guestd_volumes::Error as VolumeError;
use quorate_formats::guest::VmConfig;
use quorate_proto::guest::v1::{AttachRequest, AttachResponse, TerminalSize};
use rustix::{
    process::{Pid, Signal, kill_process_group},
    pty::{self, OpenptFlags},
    termios::{Winsize, tcsetwinsize},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::unix::pipe,
    process::{Child, Command},
    sync::mpsc,
};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use crate::{Container, error::Error};

const CHUNK_BYTES: usize = 64 << 10;
/// After the command has exited, its output ends with this much silence or this many bytes: a background process may keep the
/// pipe open.
const LINGER: (Duration, usize) = (Duration::from_millis(100), 1 << 20);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

type Responses = mpsc::Sender<Result<AttachResponse, Status>>;

/// A running session.
pub struct Session {
    process: ProcessGroup,
    stdin: Writer,
    stdout: Reader,
    stderr: Reader,
    /// The master side of its terminal, if it has one.
    terminal: Option<OwnedFd>,
}

/// A process whose whole group is killed if it is dropped before its exit.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(pid) = self.0.id().and_then(|pid| Pid::from_raw(pid.try_into().ok()?)) {
            let _ = kill_process_group(pid, Signal::KILL);
        }
    }
}

/// The console mode of a session: the values of `cmode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// The first free terminal, with its login prompt.
    Tty,
    /// `/dev/console`.
    Console,
    /// A command or root's shell.
    Shell,
}

impl Mode {
    /// The mode that a configuration sets.
    pub fn of(config: &VmConfig) -> Self {
        match config.get("cmode") {
            Some("shell") => Self::Shell,
            Some("console") => Self::Console,
            _ => Self::Tty,
        }
    }
}

/// The terminal of a console. Dropping it ends the session.
pub struct Terminal {
    master: OwnedFd,
    _process: ProcessGroup,
}

impl Terminal {
    /// Sets its size.
    pub fn resize(&self, size: &TerminalSize) {
        resize(&self.master, size);
    }
}

/// Whether a process is in a user namespace of its own, to which the host's root is not mapped.
fn is_unprivileged(pid: u32) -> io::Result<bool> {
    let namespace = |process: &str| fs::read_link(format!("/proc/{process}/ns/user"));
    // Each line is `INSIDE OUTSIDE COUNT`.
    let map = fs::read_to_string(format!("/proc/{pid}/uid_map"))?;
    let maps_root = map.lines().any(|range| range.split_whitespace().nth(1) == Some("0"));
    Ok(!map.is_empty() && !maps_root && namespace(&pid.to_string())? != namespace("self")?)
}

impl Container {
    /// Connects a new terminal to the console.
    pub fn open_terminal(&self, mode: Mode) -> Result<(Reader, Writer, Terminal), Error> {
        let mut command = self.session_command(mode, true, "xterm-256color");
        if mode != Mode::Shell {
            // No escape key: Ctrl-A belongs to the container's programs.
            command.args(["-e", "-1"]);
        }
        let session = Session::on_terminal(command, &TerminalSize { rows: 24, columns: 80 });
        let Session { process, stdin, stdout, terminal, .. } =
            session.map_err(|error| self.session_error(&error))?;
        Ok((stdout, stdin, Terminal { master: terminal.expect("it is on a terminal"), _process: process }))
    }

    fn session_command(&self, mode: Mode, has_terminal: bool, term: &str) -> Command {
        let mut command = Command::new("sh");
        // The session must not inherit the umask of guestd.
        command.args(["-c", r#"umask 022 && exec setsid "$@""#, "sh"]);
        command.args(has_terminal.then_some("--ctty"));
        command.arg(if mode == Mode::Shell { "lxc-attach" } else { "lxc-console" });
        command.arg("-n").arg(self.vmid.to_string()).arg("-P").arg(&self.lxc_path).current_dir("/");
        if mode == Mode::Shell {
            command.args(["--clear-env", "--set-var", "HOME=/root"]);
            if !term.is_empty() {
                command.arg("--set-var").arg(format!("TERM={term}"));
            }
        } else if mode == Mode::Console {
            command.args(["-t", "0"]);
        }
        command
    }

    fn session_error(&self, error: &io::Error) -> Error {
        Error::Lxc { vmid: self.vmid.get(), reason: format!("cannot start the session: {error}") }
    }

    /// Starts the session that the first request describes.
    pub fn attach(&self, config: &VmConfig, request: &AttachRequest) -> Result<Session, Error> {
        let mode = if request.console { Mode::of(config) } else { Mode::Shell };
        if mode != Mode::Shell && request.terminal.is_none() {
            let reason = "the console needs a terminal".to_owned();
            return Err(VolumeError::InvalidField { field: "terminal", reason }.into());
        }
        let mut command = self.session_command(mode, request.terminal.is_some(), &request.term);
        if mode == Mode::Shell {
            command.arg("--").args(&request.command);
        }
        let started = match &request.terminal {
            Some(size) => Session::on_terminal(command, size),
            None => Session::on_pipes(command),
        };
        started.map_err(|error| self.session_error(&error))
    }

    /// Whether its init process is unprivileged; `None` if it has none.
    pub async fn is_unprivileged(&self) -> Result<Option<bool>, Error> {
        let pid = tokio::time::timeout(LOOKUP_TIMEOUT, self.init_pid()).await;
        let pid = pid.unwrap_or_else(|_| Err("lxc-info timed out".to_owned()));
        let pid = pid.map_err(|reason| Error::Lxc { vmid: self.vmid.get(), reason })?;
        Ok(pid.and_then(|pid| is_unprivileged(pid).ok()))
    }
}

impl Session {
    fn on_pipes(mut command: Command) -> io::Result<Self> {
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        Ok(Self {
            stdin: Box::new(child.stdin.take().expect("it is piped")),
            stdout: Box::new(child.stdout.take().expect("it is piped")),
            stderr: Box::new(child.stderr.take().expect("it is piped")),
            terminal: None,
            process: ProcessGroup(child),
        })
    }

    /// LXC relays between this terminal and one of the container's, which never gets a descriptor of the host.
    fn on_terminal(mut command: Command, size: &TerminalSize) -> io::Result<Self> {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let master = pty::openpt(flags)?;
        pty::unlockpt(&master)?;
        rustix::io::ioctl_fionbio(&master, true)?;
        resize(&master, size);
        let slave = File::from(pty::ioctl_tiocgptpeer(&master, flags)?);
        let child = command.stdin(slave.try_clone()?).stdout(slave.try_clone()?).stderr(slave).spawn()?;
        Ok(Self {
            process: ProcessGroup(child),
            stdin: Box::new(pipe::Sender::from_owned_fd_unchecked(master.try_clone()?)?),
            stdout: Box::new(pipe::Receiver::from_owned_fd_unchecked(master.try_clone()?)?),
            stderr: Box::new(tokio::io::empty()),
            terminal: Some(master),
        })
    }

    /// Relays input and output until the command exits, and then sends its status. Returns early if the caller disconnects.
    pub async fn relay(
        self,
        first: AttachRequest,
        requests: Streaming<AttachRequest>,
        responses: &Responses,
    ) {
        let Self { mut process, stdin, stdout, stderr, terminal } = self;
        let exited = CancellationToken::new();
        let wait = async {
            let status = process.0.wait().await;
            exited.cancel();
            status
        };
        let output = async {
            let (status, (), ()) = tokio::join!(
                wait,
                send_output(stdout, &exited, responses, |stdout| AttachResponse {
                    stdout,
                    ..Default::default()
                }),
                send_output(stderr, &exited, responses, |stderr| AttachResponse {
                    stderr,
                    ..Default::default()
                }),
            );
            let code =
                status.ok().and_then(|status| status.code().or(status.signal().map(|signal| 128 + signal)));
            let exit_status = Some(code.map_or(255, i32::unsigned_abs));
            let _ = responses.send(Ok(AttachResponse { exit_status, ..Default::default() })).await;
        };
        tokio::select! {
            () = output => {}
            () = receive_input(first, requests, stdin, terminal) => {}
            () = responses.closed() => {}
        }
    }
}

fn resize(terminal: &OwnedFd, size: &TerminalSize) {
    let [ws_row, ws_col] = [size.rows, size.columns].map(|count| u16::try_from(count).unwrap_or(u16::MAX));
    // Fails only for a terminal that is closed.
    let _ = tcsetwinsize(terminal, Winsize { ws_row, ws_col, ws_xpixel: 0, ws_ypixel: 0 });
}

/// Returns only if the stream of requests breaks. The command must not take that for the end of its input.
async fn receive_input(
    first: AttachRequest,
    mut requests: Streaming<AttachRequest>,
    stdin: Writer,
    terminal: Option<OwnedFd>,
) {
    let (mut stdin, mut next) = (Some(stdin), Some(first));
    while let Some(request) = next {
        if let Some((terminal, size)) = terminal.as_ref().zip(request.terminal.as_ref()) {
            resize(terminal, size);
        }
        // A command need not read its input.
        if let Some(open) = &mut stdin
            && (open.write_all(&request.input).await.is_err() || request.end_of_input)
        {
            stdin = None;
        }
        let Ok(request) = requests.message().await else { return };
        next = request;
    }
    drop(stdin);
    std::future::pending().await
}

async fn send_output(
    mut from: Reader,
    exited: &CancellationToken,
    responses: &Responses,
    wrap: fn(Bytes) -> AttachResponse,
) {
    let (mut buffer, (silence, mut allowance)) = (vec![0; CHUNK_BYTES], LINGER);
    while allowance > 0 {
        let read = tokio::select! {
            biased;
            read = from.read(&mut buffer) => read,
            () = async { exited.cancelled().await; tokio::time::sleep(silence).await } => return,
        };
        // A terminal reports its end as an error.
        let Ok(read @ 1..) = read else { return };
        if responses.send(Ok(wrap(Bytes::copy_from_slice(&buffer[..read])))).await.is_err() {
            return;
        }
        if exited.is_cancelled() {
            allowance = allowance.saturating_sub(read.max(CHUNK_BYTES / 16));
        }
    }
}

//! Runs commands on the source with the host's `ssh`.
//!
//! The host key must be known, nothing is forwarded, and each argument reaches its program as it is.

use std::{
    io::{self, Read, Write as _},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
    thread::JoinHandle,
    time::Duration,
};

use nix::fcntl::{FcntlArg, fcntl};
use quorate_program::{Error as ProgramError, Program};
use quorate_proto::guest::v1::PullSource;

use crate::{Error, Result};

/// The deadline of [`Ssh::run`] and [`Ssh::script`].
const DEADLINE: Duration = Duration::from_secs(120);
/// The exit status with which ssh reports its own failures.
const SSH_FAILED: i32 = 255;
/// Runs its arguments, and keeps them from exiting with [`SSH_FAILED`], as the commands of Proxmox VE do.
const WRAPPER: &str = r#""$@" || exit 1"#;
/// The same, and prints [`END`] after a success, because ssh can exit with 0 although the output was cut.
const MARKING_WRAPPER: &str = r#""$@" && echo '[end]' || exit 1"#;
const END: &str = "[end]\n";
/// The most bytes of a command's standard error that are kept for a message.
const STDERR_MAX: u64 = 4096;
/// These take precedence over every ssh_config.
const OPTIONS: [&str; 12] = [
    "BatchMode=yes",
    "StrictHostKeyChecking=yes",
    "ConnectTimeout=15",
    "ServerAliveInterval=5",
    "ServerAliveCountMax=6",
    "ClearAllForwardings=yes",
    "ForwardAgent=no",
    "ForwardX11=no",
    "RequestTTY=no",
    "ControlPath=none",
    "LogLevel=ERROR",
    // AES-GCM is the fastest with hardware support, and every source has it.
    "Ciphers=^aes128-gcm@openssh.com",
];

/// The source's `/etc/pve`, as a word of a [script](Ssh::script). A Quorate node may have it below a prefix.
pub const PVE: &str = r#""${QUORATE_ROOT-}/etc/pve""#;

/// A login on the source.
#[derive(Debug, Clone)]
pub struct Ssh {
    user: String,
    host: String,
    config: String,
}

impl Ssh {
    /// Validates the source of a request.
    pub fn new(source: &PullSource) -> Result<Self> {
        let (user, host) = source.address.split_once('@').unwrap_or(("root", &source.address));
        let is_name = |text: &str, others: &str| {
            let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || others.contains(letter);
            (1..=253).contains(&text.len()) && !text.starts_with('-') && text.chars().all(is_allowed)
        };
        if !is_name(user, "._-") || !is_name(host, "._-:") {
            return Err(Error::invalid("source", "expected USER@HOST, such as root@pve1"));
        }
        if !source.ssh_config.is_empty() && !Path::new(&source.ssh_config).is_absolute() {
            return Err(Error::invalid("ssh_config", "expected an absolute path"));
        }
        Ok(Self { user: user.to_owned(), host: host.to_owned(), config: source.ssh_config.clone() })
    }

    /// The source's name or address.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The error for a failed command or for invalid output.
    pub fn failed(&self, cause: impl AsRef<str>) -> Error {
        Error::Source { host: self.host.clone(), cause: printable(cause.as_ref()) }
    }

    /// Runs a program with its arguments, and returns up to 16 MiB of output.
    pub async fn run(&self, words: &[&str]) -> Result<String> {
        self.run_within(words, DEADLINE).await
    }

    /// Runs a script of `sh -e`, which finds `arguments` in `$1` and so on. Only the arguments may come from outside.
    pub async fn script(&self, script: &str, arguments: &[&str]) -> Result<String> {
        self.run(&[&["sh", "-ec", script, "sh"][..], arguments].concat()).await
    }

    /// Like [`Self::run`], with another deadline.
    pub async fn run_within(&self, words: &[&str], deadline: Duration) -> Result<String> {
        let command = self.command(MARKING_WRAPPER, words)?;
        match Program::of(command, "openssh-client").deadline(deadline).output().await {
            Ok(output) if output.status.success() => {
                output.stdout.strip_suffix(END).map(str::to_owned).ok_or_else(|| self.cut())
            }
            Ok(output) => Err(self.exited(output.status.code(), &output.stderr)),
            Err(error @ ProgramError::TimedOut(..)) => Err(self.unreachable(&error.to_string())),
            Err(error) => Err(Error::blocked(error)),
        }
    }

    /// The whole output of a program, in any encoding. One that exceeds `most` bytes is cut somewhere beyond them. Blocking.
    pub(crate) fn bytes(&self, words: &[&str], most: usize) -> Result<Vec<u8>> {
        let (mut stream, mut bytes) = (self.spawn(MARKING_WRAPPER, words, Vec::new())?, Vec::new());
        let limit = most + END.len() + 1;
        let read = stream.by_ref().take(limit as u64).read_to_end(&mut bytes);
        if bytes.len() == limit {
            return Ok(bytes);
        }
        stream.finish()?;
        read.map_err(|error| self.failed(error.to_string()))?;
        bytes.strip_suffix(END.as_bytes()).map(<[u8]>::to_vec).ok_or_else(|| self.cut())
    }

    /// Starts a program whose output is read as it comes. It dies with the calling thread, which may block.
    pub fn stream(&self, words: &[&str], input: Vec<u8>) -> Result<Stream> {
        self.spawn(WRAPPER, words, input)
    }

    fn spawn(&self, wrapper: &str, words: &[&str], input: Vec<u8>) -> Result<Stream> {
        let (ssh, mut command) = (self.command(wrapper, words)?, Command::new("setpriv"));
        command.args(["--pdeathsig", "KILL", "ssh"]).args(ssh.get_args());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child =
            command.spawn().map_err(|error| Error::blocked(format!("cannot run ssh: {error}")))?;
        let (Some(mut stdin), Some(stdout), Some(mut stderr)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            unreachable!("all three are piped")
        };
        // A larger pipe lets ssh decrypt while a block is being written. The default size works, too.
        let _ = fcntl(&stdout, FcntlArg::F_SETPIPE_SZ(1 << 20));
        // A failure shows in the exit status.
        std::thread::spawn(move || drop(stdin.write_all(&input)));
        let stderr = std::thread::spawn(move || {
            let mut text = Vec::new();
            let _ = stderr.by_ref().take(STDERR_MAX).read_to_end(&mut text);
            let _ = io::copy(&mut stderr, &mut io::sink());
            String::from_utf8_lossy(&text).into_owned()
        });
        Ok(Stream { ssh: self.clone(), child, stdout, stderr: Some(stderr) })
    }

    /// The arguments of ssh that precede the remote command.
    pub(crate) fn arguments(&self) -> Vec<&str> {
        let mut arguments = Vec::from_iter(OPTIONS.iter().flat_map(|option| ["-o", option]));
        if !self.config.is_empty() {
            arguments.extend(["-F", &self.config]);
        }
        arguments.extend(["-l", &self.user]);
        arguments
    }

    fn command(&self, wrapper: &str, words: &[&str]) -> Result<Command> {
        let mut command = Command::new("ssh");
        command.args(self.arguments()).args(["--", &self.host]).arg(remote_line(wrapper, words)?);
        Ok(command)
    }

    fn cut(&self) -> Error {
        self.unreachable("it was closed before the end of a command's output")
    }

    fn unreachable(&self, cause: &str) -> Error {
        let remedy = if cause.contains("Host key verification failed") || cause.contains("Permission denied")
        {
            format!(
                "; run 'ssh-copy-id {}@{}' as root on this node, and compare the host key",
                self.user, self.host
            )
        } else {
            String::new()
        };
        Error::Unreachable { host: self.host.clone(), cause: printable(cause) + &remedy }
    }

    /// The error for an exit status other than 0; `None` stands for a signal.
    pub(crate) fn exited(&self, code: Option<i32>, stderr: &str) -> Error {
        let is_silent = stderr.trim().is_empty();
        match code {
            None | Some(SSH_FAILED) => self.unreachable(if is_silent { "it was closed" } else { stderr }),
            Some(_) => self.failed(if is_silent { "a command failed without a message" } else { stderr }),
        }
    }
}

/// The output of a running command. Dropping it ends the connection.
pub struct Stream {
    ssh: Ssh,
    child: Child,
    stdout: ChildStdout,
    stderr: Option<JoinHandle<String>>,
}

impl Stream {
    /// Checks that the output has ended, and that the command has succeeded. After a failed read, this gives the cause.
    ///
    /// Success does not prove that the output is complete: a connection can break after the command's exit status has arrived.
    pub fn finish(mut self) -> Result<()> {
        if !matches!(self.stdout.read(&mut [0]), Ok(0)) {
            return Err(self.ssh.failed("a command sent more data than expected"));
        }
        let status = self.child.wait().map_err(|error| self.ssh.failed(error.to_string()))?;
        let stderr = self.stderr.take().and_then(|thread| thread.join().ok()).unwrap_or_default();
        if status.success() { Ok(()) } else { Err(self.ssh.exited(status.code(), &stderr)) }
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stdout.read(buffer)
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // Both fail only if it has been waited for.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The line for the login shell that runs exactly these words.
fn remote_line(wrapper: &str, words: &[&str]) -> Result<String> {
    shlex::try_join(["sh", "-c", wrapper, "sh"].iter().chain(words).copied())
        .map_err(|_| Error::blocked("a name contains a NUL character"))
}

/// The last lines of a text from the source, on one line and without control characters.
pub fn printable(text: &str) -> String {
    let lines = Vec::from_iter(text.lines().map(str::trim).filter(|line| !line.is_empty()));
    let joined = lines[lines.len().saturating_sub(4)..].join("; ");
    joined.chars().map(|letter| if letter.is_control() { ' ' } else { letter }).take(1000).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_address_is_a_user_and_a_host_and_never_an_option() {
        let of = |address: &str| Ssh::new(&PullSource { address: address.into(), ..PullSource::default() });
        assert_eq!(of("pve1").unwrap().user, "root");
        assert_eq!(of("admin@fd00::1").unwrap().host, "fd00::1");
        for address in ["", "root@", "-v", "root@-v", "-v@pve1", "a b", "a@b@c", "pve1;b", "%h"] {
            assert!(of(address).is_err(), "{address}");
        }
    }

    #[test]
    fn only_the_output_of_a_success_has_the_end_mark() {
        let run = |words: &[&str]| {
            let line = remote_line(MARKING_WRAPPER, words).unwrap();
            let output = Command::new("sh").args(["-c", &line]).output().unwrap();
            (output.status.code(), String::from_utf8(output.stdout).unwrap())
        };
        assert_eq!(run(&["printf", "a"]), (Some(0), format!("a{END}")));
        assert_eq!(run(&["sh", "-c", "printf a; exit 255"]), (Some(1), "a".to_owned()));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

        #[test]
        fn a_word_passes_the_login_shell_unchanged(word in "[ -~\\né]{0,20}") {
            let line = remote_line(WRAPPER, &["printf", "%s", &word]).unwrap();
            let output = Command::new("sh").args(["-c", &line]).output().unwrap();
            prop_assert_eq!(output.stdout, word.into_bytes());
        }
    }
}

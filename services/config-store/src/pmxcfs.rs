//! `pmxcfs -l`: runs the config store in local mode, under the command name that operators know.
//!
//! This program starts `configd --local` in the background, whose process is renamed to `pmxcfs`. It waits until the
//! store is ready, and reports the mount point or the error. Source: pmxcfs(8).

use std::{
    fs::{self, File, OpenOptions},
    io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

use clap::Parser;
use quorate_daemon::{EXIT_CONFIGURATION, EXIT_FAILED_START, Root, shutdown::SUPERVISED, telemetry::chain};

const NAME: &str = "pmxcfs";
/// Environment variables that the service manager sets for its services; the child must not inherit them.
const SERVICE_MANAGER_VARIABLES: [&str; 4] = [SUPERVISED, "NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"];

/// Mounts this node's config store at /etc/pve in local mode.
///
/// The store is writable without quorum, and changes are not replicated. Use it to separate a node from its cluster manually, or to
/// inspect the files while no daemon runs. Stop configd first with 'systemctl stop pve-cluster'; stop pmxcfs with 'killall pmxcfs'.
/// If the node rejoins its cluster, the cluster's files win, and local changes are saved as a conflict copy. Only a
/// corosync.conf with a higher config_version takes effect, when configd starts.
#[derive(Debug, Parser)]
#[command(name = NAME, version)]
struct Args {
    /// Run in local mode (required)
    #[arg(short, long)]
    local: bool,
    /// Run in the foreground and log to the terminal
    #[arg(short, long)]
    foreground: bool,
    /// Enable debug logging
    #[arg(short, long)]
    debug: bool,
    /// Prefix of all paths of this node
    #[arg(long, env = "QUORATE_ROOT", default_value = "/", value_name = "DIR")]
    root: PathBuf,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(
        "configd serves the cluster's configuration: run 'systemctl start pve-cluster'; for local mode, run 'pmxcfs -l'"
    )]
    NotLocal,
    #[error("cannot use {path}")]
    File { path: PathBuf, source: io::Error },
    #[error("cannot run {program}")]
    Run { program: PathBuf, source: io::Error },
    /// The daemon's error message.
    #[error("{0}")]
    Ended(String),
}

/// Entry point of the `pmxcfs` program.
pub fn main() -> ExitCode {
    let args = match Args::try_parse() {
        Ok(args) => args,
        Err(error) => {
            let _ = error.print();
            return if error.use_stderr() { ExitCode::from(EXIT_CONFIGURATION) } else { ExitCode::SUCCESS };
        }
    };
    match start(&args) {
        Ok(message) => {
            println!("{NAME}: {message}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("{NAME}: {}", chain(&error));
            let is_usage = matches!(error, Error::NotLocal);
            ExitCode::from(if is_usage { EXIT_CONFIGURATION } else { EXIT_FAILED_START })
        }
    }
}

/// Starts configd, and returns its readiness message.
fn start(args: &Args) -> Result<String, Error> {
    if !args.local {
        return Err(Error::NotLocal);
    }
    let file = |path: &Path| {
        let path = path.to_owned();
        move |source| Error::File { path, source }
    };
    // The daemon has another working directory.
    let root = std::path::absolute(&args.root).map_err(file(&args.root))?;
    let own = std::env::current_exe().map_err(file(Path::new("/proc/self/exe")))?;
    let program = own.with_file_name("configd");
    let mut command = Command::new(&program);
    command.arg0(NAME).arg("--local").arg("--root").arg(&root);
    for name in SERVICE_MANAGER_VARIABLES {
        command.env_remove(name);
    }
    if args.debug {
        command.env("QUORATE_LOG", "debug");
    }
    let not_run = |source| Error::Run { program: program.clone(), source };
    if args.foreground {
        return Err(not_run(command.exec()));
    }
    let path = Root::new(&root).log(NAME);
    let mut log = open_log(&path).map_err(file(&path))?;
    let before = log.seek(SeekFrom::End(0)).map_err(file(&path))?;
    let output = log.try_clone().map_err(file(&path))?;
    // A separate process group shields it from terminal signals. With `/` as working directory, it keeps no mount busy.
    command.process_group(0).current_dir("/").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(output);
    let mut child = command.spawn().map_err(not_run)?;
    let mut message = String::new();
    let output = child.stdout.take().expect("it is a pipe");
    BufReader::new(output).read_line(&mut message).map_err(file(&path))?;
    if message.is_empty() {
        let _ = child.wait();
        return Err(Error::Ended(
            last_line(log, before).unwrap_or_else(|| format!("see {}", path.display())),
        ));
    }
    Ok(message.trim_end().to_owned())
}

fn open_log(path: &Path) -> io::Result<File> {
    fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
    OpenOptions::new().create(true).read(true).append(true).open(path)
}

/// Extracts the exit reason from the daemon's last output, without its program name, which the user did not type.
fn last_line(mut log: File, from: u64) -> Option<String> {
    log.seek(SeekFrom::Start(from)).ok()?;
    let mut text = Vec::new();
    log.read_to_end(&mut text).ok()?;
    let text = String::from_utf8_lossy(&text);
    let line = text.lines().next_back()?;
    Some(line.strip_prefix("configd: ").unwrap_or(line).to_owned())
}

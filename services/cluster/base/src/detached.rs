//! Starts clusterd's program in a process that outlives the daemon.

use std::{env, io, path::Path, process::Stdio};

use quorate_daemon::shutdown::SUPERVISED;

/// The command for such a process. Under systemd it becomes a transient unit, and `unit` has the options for `systemd-run`.
///
/// # Errors
/// If the path of the program is unknown.
pub fn command(has_systemd: bool, unit: &[String]) -> io::Result<tokio::process::Command> {
    // The kernel marks the path of a program that a package has replaced.
    let program = env::current_exe()?;
    let program =
        program.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map_or(&*program, Path::new);
    let mut command =
        tokio::process::Command::new(if has_systemd { Path::new("systemd-run") } else { program });
    if has_systemd {
        command.args(["--quiet", "--collect"]).args(unit).arg("--").arg(program);
    }
    command.env_remove(SUPERVISED).env_remove("NOTIFY_SOCKET");
    command.stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);
    Ok(command)
}

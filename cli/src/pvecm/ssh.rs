//! Runs a command as root on another host, with the user's SSH keys and agent.

use std::{io, os::fd::AsFd as _, process::Command};

use quorate_program::{NO_DEADLINE, Program};

/// The call of ssh, with these values for `-o`. It has no deadline, because ssh may prompt on the terminal.
pub(super) fn as_root(host: &str, options: &[&str], command: &str) -> Program {
    let ssh = Program::in_callers_locale(Command::new("ssh")).deadline(NO_DEADLINE);
    ssh.args(options.iter().flat_map(|option| ["-o", option])).args(["-l", "root", "--", host, command])
}

/// Runs that call with its messages on the terminal, and returns its output. `what` names the step in an error.
pub(super) fn run(ssh: Program, what: &str) -> Result<String, String> {
    let terminal = io::stderr().as_fd().try_clone_to_owned().map_err(|error| error.to_string())?;
    let output = ssh.stderr_to(terminal).output_blocking()?;
    if output.status.success() {
        Ok(output.stdout)
    } else {
        Err(format!("{what} failed with {}", output.status))
    }
}

//! Every program that Quorate installs, in one package, so that one `cargo install` installs a whole node.
//!
//! The files in `src/bin` only call into the crate that implements the program. Programs that share much of their code are
//! linked once: the commands into `pvecm`, and five daemons into `quorate-daemons`. Each of them is a launcher, because cargo
//! cannot install symbolic links.

use std::{
    env,
    os::unix::process::CommandExt as _,
    process::{Command, ExitCode},
};

/// The exit status with which shells report a missing program.
const NOT_FOUND: u8 = 127;

/// Replaces this process with the `pvecm` executable in the same directory, running as `command`. Returns only on failure.
pub fn launch(command: &str) -> ExitCode {
    replace_process("pvecm", command, false)
}

/// The same with `quorate-daemons`. The command line keeps the daemon's path, which tools such as `ps` show.
pub fn launch_daemon(daemon: &str) -> ExitCode {
    replace_process("quorate-daemons", daemon, true)
}

fn replace_process(executable: &str, name: &str, keeps_path: bool) -> ExitCode {
    let (program, error) = match env::current_exe() {
        Ok(own) => {
            let program = own.with_file_name(executable);
            let first = if keeps_path { own.with_file_name(name) } else { name.into() };
            let error = Command::new(&program).arg0(first).args(env::args_os().skip(1)).exec();
            (program, error)
        }
        Err(error) => (executable.into(), error),
    };
    eprintln!(
        "{name}: cannot run {}: {error}; {name} needs {executable} in the same directory, reinstall Quorate",
        program.display()
    );
    ExitCode::from(NOT_FOUND)
}

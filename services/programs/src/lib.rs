//! Every program that Quorate installs, in one package, so that one `cargo install` installs a whole node.
//!
//! The files in `src/bin` only call into the crate that implements the program. The commands share most of their code and
//! are linked once, into `pvecm`; `qm`, `pct` and the others are launchers, because cargo cannot install symbolic links.

use std::{
    env,
    os::unix::process::CommandExt as _,
    process::{Command, ExitCode},
};

/// The exit status with which shells report a missing program.
const NOT_FOUND: u8 = 127;

/// Replaces this process with the `pvecm` executable in the same directory, running as `command`. Returns only on failure.
pub fn launch(command: &str) -> ExitCode {
    let (program, error) = match env::current_exe() {
        Ok(own) => {
            let program = own.with_file_name("pvecm");
            let error = Command::new(&program).arg0(command).args(env::args_os().skip(1)).exec();
            (program, error)
        }
        Err(error) => ("pvecm".into(), error),
    };
    eprintln!(
        "{command}: cannot run {}: {error}; {command} needs pvecm in the same directory, reinstall Quorate",
        program.display()
    );
    ExitCode::from(NOT_FOUND)
}

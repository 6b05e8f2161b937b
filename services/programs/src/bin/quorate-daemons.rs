//! Five daemons in one executable, so that their processes share the memory of their common code.
//!
//! The others have their own: `membershipd` stays small, `configd` and `gatewayd` load libraries that no other daemon needs,
//! and `clusterd` runs its own executable for jobs that outlive an upgrade.
//!
//! It is also the backup worker, which has no launcher: `guestd` runs its own executable under that name.

use std::{env, ffi::CStr, path::Path, process::ExitCode};

type Main = fn() -> ExitCode;

const DAEMONS: [(&CStr, Main); 5] = [
    (c"filterd", filterd::main),
    (c"guestd", guestd::main),
    (c"had", had::main),
    (c"migrationd", migrationd::main),
    (c"quorumd", quorumd::main),
];
const BACKUP_WORKER: (&CStr, Main) = (c"quorate-backup", backup_worker::main);
/// The exit status of a usage error.
const USAGE: u8 = 2;

fn main() -> ExitCode {
    let first = env::args_os().next().unwrap_or_default();
    let wanted = Path::new(&first).file_name().unwrap_or_default().as_encoded_bytes();
    let mut programs = DAEMONS.into_iter().chain([BACKUP_WORKER]);
    let Some((name, program)) = programs.find(|(name, _)| name.to_bytes() == wanted) else {
        return run_directly();
    };
    // The kernel has named the process after this file.
    if let Err(error) = rustix::thread::set_name(name) {
        eprintln!("{}: cannot set the name of the process: {error}", name.to_string_lossy());
    }
    program()
}

fn run_directly() -> ExitCode {
    if env::args_os().skip(1).eq(["--version"]) {
        println!("quorate-daemons {}", env!("CARGO_PKG_VERSION"));
        return ExitCode::SUCCESS;
    }
    let names = DAEMONS.map(|(name, _)| name.to_string_lossy()).join(", ");
    eprintln!("quorate-daemons: this file holds the code of {names}; run one of those programs instead");
    ExitCode::from(USAGE)
}

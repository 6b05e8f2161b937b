//! `migrationd`: a launcher; the crate of that name is linked into `quorate-daemons`.

fn main() -> std::process::ExitCode {
    quorate::launch_daemon("migrationd")
}

//! `pvecm` and the other commands in one executable: see the crate `quorate-cli`.

fn main() -> std::process::ExitCode {
    quorate_cli::main()
}

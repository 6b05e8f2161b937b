//! `clusterd`: see the crate of that name.

fn main() -> std::process::ExitCode {
    clusterd::main()
}

//! `playground`: runs whole nodes on one host.

fn main() -> std::process::ExitCode {
    playground::program::main()
}

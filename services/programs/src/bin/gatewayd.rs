//! `gatewayd`: see the crate of that name.

fn main() -> std::process::ExitCode {
    gatewayd::main()
}

//! `quorate-guard`: kills an HA guest when the lease of its node expires.

fn main() -> std::process::ExitCode {
    quorate_guard::main()
}

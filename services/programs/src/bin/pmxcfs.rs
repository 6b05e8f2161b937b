//! `pmxcfs`: starts configd in local mode.

fn main() -> std::process::ExitCode {
    configd::pmxcfs::main()
}

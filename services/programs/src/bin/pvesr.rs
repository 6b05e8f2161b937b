//! `pvesr`: a launcher; the command is linked into `pvecm`.

fn main() -> std::process::ExitCode {
    quorate::launch("pvesr")
}

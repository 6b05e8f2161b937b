//! `quorate-tpm-relay`: holds a TPM's response until a replica has the state that it has changed.

fn main() -> std::process::ExitCode {
    quorate_tpm_relay::main()
}

//! What a test does where the machine lacks what it needs.

use std::{env, fmt::Display, fs::File, io::Write as _, process::Command, thread};

/// Reports that something is not tested here, and why. `scripts/test-report` counts these reports through `QUORATE_SKIP_LOG`.
///
/// # Panics
/// With `QUORATE_NO_SKIP=1`, which demands that everything is.
#[track_caller]
pub fn not_tested(why: impl Display) {
    let may_skip = env::var_os("QUORATE_NO_SKIP").is_none_or(|value| value != "1");
    assert!(may_skip, "NOT TESTED, which QUORATE_NO_SKIP=1 forbids: {why}");
    eprintln!("NOT TESTED: {why}");
    if let Some(log) = env::var_os("QUORATE_SKIP_LOG") {
        // The test harness names each thread after its test.
        let test = thread::current().name().unwrap_or_default().to_owned();
        let line = format!("{test}\t{}\n", why.to_string().replace(['\n', '\t'], " "));
        let log = File::options().create(true).append(true).open(log);
        log.and_then(|mut log| log.write_all(line.as_bytes())).expect("QUORATE_SKIP_LOG is writable");
    }
}

/// Whether QEMU and its tools are installed. If not, the test is reported as not run.
#[must_use]
pub fn has_qemu() -> bool {
    let runs = |program| Command::new(program).arg("--version").output().is_ok();
    let is_installed = runs("qemu-system-x86_64") && runs("qemu-img");
    if !is_installed {
        not_tested("qemu-system-x86_64 and qemu-img are needed: scripts/install-deps test");
    }
    is_installed
}

//! What a test does where the machine lacks what it needs. Crates that do not link the playground take this file by its path.

/// Says that something is not tested here, and why.
///
/// # Panics
/// With `QUORATE_NO_SKIP=1`, which demands that everything is.
#[track_caller]
pub fn not_tested(why: impl std::fmt::Display) {
    let may_skip = std::env::var_os("QUORATE_NO_SKIP").is_none_or(|value| value != "1");
    assert!(may_skip, "NOT TESTED, which QUORATE_NO_SKIP=1 forbids: {why}");
    eprintln!("NOT TESTED: {why}");
}

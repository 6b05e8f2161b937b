//! How long a start may take. QEMU first pins all memory for PCI passthrough and preallocates huge pages, and a hookscript runs
//! before and after it.

use std::time::Duration;

use super::{VmConfig, keys};

/// The limit for a small VM.
pub const MIN: Duration = Duration::from_secs(30);
/// The largest limit.
pub const MAX: Duration = Duration::from_secs(86_400);
/// The limit of a hookscript's `pre-start` phase, which may wait for something that the guest needs.
pub const PRE_START_HOOK: Duration = Duration::from_secs(300);
/// The limit of each other phase. It is shorter, because a stop waits for it.
pub const HOOK: Duration = Duration::from_secs(60);
/// The smallest limit with huge pages.
const HUGE_PAGES_MIN: Duration = Duration::from_secs(150);
const PASSTHROUGH_FACTOR: u32 = 4;

/// The limit for a VM, with or without its pending changes: one second per GiB, and more with passthrough or huge pages.
#[must_use]
pub fn of(config: &VmConfig) -> Duration {
    let mut next = config.clone();
    next.apply_pending();
    of_current(config).max(of_current(&next))
}

/// The time that a caller adds to a deadline which suffices for a small guest without a hookscript. A reboot runs all four phases.
#[must_use]
pub fn extra(config: &VmConfig) -> Duration {
    let mut next = config.clone();
    next.apply_pending();
    let has_script = config.get("hookscript").or(next.get("hookscript")).is_some();
    of(config) - MIN + if has_script { PRE_START_HOOK + HOOK * 3 } else { Duration::ZERO }
}

/// [`extra`] for a config file. A malformed file needs none, because its start fails at once.
#[must_use]
pub fn extra_for_file(content: &[u8]) -> Duration {
    VmConfig::parse(content).map_or(Duration::ZERO, |config| extra(&config))
}

fn of_current(config: &VmConfig) -> Duration {
    let mib = config.get("memory").and_then(|value| keys::memory_text(value).parse::<u64>().ok());
    let mut limit = Duration::from_secs(mib.unwrap_or(0).div_ceil(1024)).max(MIN);
    if config.values().any(|(key, _)| key.starts_with("hostpci")) {
        limit = limit.saturating_mul(PASSTHROUGH_FACTOR);
    }
    if config.get("hugepages").is_some() {
        limit = limit.max(HUGE_PAGES_MIN);
    }
    limit.min(MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_grows_with_memory_passthrough_and_huge_pages() {
        for (text, seconds) in [
            ("", 30),
            ("memory: 65536", 64),
            ("memory: current=65536\nhostpci1: 01:00", 256),
            ("memory: 1024\nhugepages: 2", 150),
            ("memory: 524288\nhugepages: 1024", 512),
            ("memory: 512\n[PENDING]\nmemory: 131072", 128),
            ("memory: 18446744073709551615\nhostpci0: 01:00", 86_400),
        ] {
            assert_eq!((MIN + extra_for_file(text.as_bytes())).as_secs(), seconds, "{text}");
        }
    }

    #[test]
    fn callers_wait_for_a_hookscript_but_qemu_gets_no_more_time() {
        for text in ["hookscript: local:snippets/a", "[PENDING]\nhookscript: local:snippets/a"] {
            let config = VmConfig::parse(text.as_bytes()).unwrap();
            assert_eq!((of(&config), extra(&config).as_secs()), (MIN, 480), "{text}");
        }
    }
}

//! LXC's log, `DATE LEVEL CATEGORY - FILE:LINE - WORDS`: nothing else says why a container did not start, or how it has ended.
//!
//! Source: `start.c` and `error.c` of LXC 5. If another version words it differently an end in order may be taken for a failure.

/// The first error: what follows from it comes later.
#[must_use]
pub fn first_error(log: &str) -> Option<&str> {
    log.lines().find(|line| line.contains(" ERROR ")).and_then(|line| line.splitn(3, " - ").nth(2))
}

/// What went wrong when a container ended that nobody had asked to; `None`: it has switched itself off.
#[must_use]
pub fn failure(log: &str) -> Option<String> {
    // What comes before a restart from within is over.
    let last = log.rsplit("ended on signal Hangup").next().unwrap_or(log);
    let word = |begin: &str| last.split_once(begin).and_then(|(_, rest)| rest.lines().next()).map(str::trim);
    match (word("ended on signal "), word("ended on error ")) {
        // The kernel's word for a container that was halted or powered off.
        (Some(signal), _) if signal.starts_with("Interrupt") => None,
        (Some(signal), _) => Some(format!("its init process was terminated by a signal: {signal}")),
        (_, Some(error)) => Some(format!("its init process failed: {error}")),
        _ if last.contains("Container init process") => None,
        _ => Some("its monitor was killed or crashed".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KILLED: &str = "lxc-start 100 1.2 DEBUG    start - start.c:signal_handler:464 - Container init process 7 exited\n\
        lxc-start 100 1.2 INFO     error - error.c:lxc_error_set_and_log:34 - Child <7> ended on signal Killed(9)\n";

    #[test]
    fn an_end_in_order_is_told_from_a_failure() {
        assert_eq!(
            failure(KILLED).as_deref(),
            Some("its init process was terminated by a signal: Killed(9)")
        );
        assert_eq!(failure(&KILLED.replace("Killed(9)", "Interrupt(2)")), None);
        assert_eq!(failure(KILLED.lines().next().unwrap()), None, "it has returned 0");
        let restarted = KILLED.replace("Killed(9)", "Hangup(1)");
        assert!(failure(&restarted).unwrap().contains("monitor"), "killed after a restart from within");
        assert!(failure("").unwrap().contains("monitor"));
    }

    #[test]
    fn the_first_error_says_why() {
        let log = "lxc-start 100 1.2 WARN     cgfsng - f.c:x:1 - Ignoring\n\
            lxc-start 100 1.2 ERROR    network - n.c:y:711 - No such file - Failed to attach \"veth100i0\" to \"vmbr0\"\n\
            lxc-start 100 1.2 ERROR    start - s.c:z:1840 - Failed to create the network\n";
        let expected = "No such file - Failed to attach \"veth100i0\" to \"vmbr0\"";
        assert_eq!(first_error(log), Some(expected));
        assert_eq!(first_error("all is well\n"), None);
    }
}

//! Why fencing would kill a container, as guestd reports it and `lrm_status` publishes it.
//!
//! had and clusterd recognize these texts, also those of another release, so they must not change.

/// All its writable volumes have multiple mount protection, or need none.
pub const CONTAINER: &str = "a container's mounted file systems cannot be suspended";
/// guestd has not read all its volumes yet.
pub const UNCHECKED_CONTAINER: &str =
    "a container's mounted file systems cannot be suspended; its volumes have not been checked yet";
/// A writable volume lacks multiple mount protection.
pub const UNPROTECTED_CONTAINER: &str = "a container's mounted file systems cannot be suspended; a volume \
    has no multiple mount protection yet: run 'pct reboot'";
/// The suffix that had adds to each of these on a node without a watchdog.
pub const NO_WATCHDOG: &str = "; its node has no watchdog";

//! The host's DNS settings, which go into guests.

use quorate_formats::resolv_conf::{self, Resolver};

use crate::guests::Guests;

/// This node's DNS settings; none if it has no readable `/etc/resolv.conf`.
pub(crate) fn host_resolver(guests: &Guests) -> Resolver {
    let text = std::fs::read(guests.root.as_path().join(resolv_conf::PATH)).unwrap_or_default();
    Resolver::parse(&String::from_utf8_lossy(&text))
}

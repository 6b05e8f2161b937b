//! Login links: short-lived, single-use secrets with which a browser logs in on this node.
//!
//! Only their hashes are kept, in memory: a link must work without quorum, and one lost in a restart is easy to replace.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use super::Role;

/// Default lifetime of a link.
pub const LIFETIME_DEFAULT: Duration = Duration::from_secs(5 * 60);
/// Maximum lifetime of a link.
pub const LIFETIME_MAX: Duration = Duration::from_secs(3600);
/// Unused links that are kept; the one that expires first is evicted.
const LINKS_MAX: usize = 64;

/// The links of this node.
#[derive(Debug, Default)]
pub struct LoginLinks(Mutex<BTreeMap<[u8; 32], Link>>);

#[derive(Debug, Clone, Copy)]
struct Link {
    expires: Instant,
    role: Role,
}

impl LoginLinks {
    /// Creates a link and returns its secret.
    pub fn create(&self, role: Role, lifetime: Duration, now: Instant) -> String {
        let secret = URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
        let mut links = self.0.lock();
        links.retain(|_, link| link.expires > now);
        if links.len() >= LINKS_MAX
            && let Some(first) = links.iter().min_by_key(|(_, link)| link.expires).map(|(hash, _)| *hash)
        {
            links.remove(&first);
        }
        links.insert(hash(&secret), Link { expires: now + lifetime, role });
        secret
    }

    /// Consumes a link and returns its role; `None` if it is unknown or expired.
    pub fn redeem(&self, secret: &str, now: Instant) -> Option<Role> {
        let link = self.0.lock().remove(&hash(secret))?;
        (link.expires > now).then_some(link.role)
    }
}

fn hash(secret: &str) -> [u8; 32] {
    Sha256::digest(secret).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_works_once_and_not_after_its_time() {
        let (links, now) = (LoginLinks::default(), Instant::now());
        let link = links.create(Role::Auditor, LIFETIME_DEFAULT, now);
        assert_eq!(links.redeem("something else", now), None);
        assert_eq!(links.redeem(&link, now), Some(Role::Auditor));
        assert_eq!(links.redeem(&link, now), None, "used twice");
        let late = links.create(Role::Administrator, LIFETIME_DEFAULT, now);
        assert_eq!(links.redeem(&late, now + LIFETIME_DEFAULT), None);
    }

    #[test]
    fn unused_links_do_not_accumulate() {
        let (links, now) = (LoginLinks::default(), Instant::now());
        let first = links.create(Role::Auditor, LIFETIME_DEFAULT, now);
        let later = LIFETIME_DEFAULT + Duration::from_secs(1);
        let others: Vec<String> = (0..LINKS_MAX).map(|_| links.create(Role::Auditor, later, now)).collect();
        assert_eq!(links.redeem(&first, now), None);
        assert!(others.iter().all(|link| links.redeem(link, now).is_some()));
    }
}

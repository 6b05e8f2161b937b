//! Renews this node's certificate when the floating address or its names change.

use std::{collections::BTreeSet, convert::Infallible, time::Duration};

use quorate_formats::floating_address::FloatingAddress;
use quorate_pki::identity::Identity;
use tokio::{sync::watch, time::sleep};

use super::{Floating, Setting};
use crate::lifecycle::maintenance;

/// Failures that are retried quickly, and before the setting takes effect: another operation may briefly hold the lock.
const QUICK_RETRIES: u32 = 10;
const QUICK_PAUSE: Duration = Duration::from_millis(200);
const PAUSE: Duration = Duration::from_secs(2);

fn names(setting: &FloatingAddress) -> impl Iterator<Item = String> {
    setting.addresses.iter().map(|address| address.ip().to_string()).chain(setting.dns_names.iter().cloned())
}

/// Whether the certificate is the cluster's, and is valid for all addresses and names.
pub(super) fn covers(identity: &Identity, setting: &FloatingAddress) -> bool {
    identity.ca().is_some() && names(setting).all(|name| identity.facts.alternative_names.contains(&name))
}

/// Passes each setting on once the certificate covers it, so that a new name does not make the holder unfit.
pub(super) async fn maintain(floating: &Floating, certified: &watch::Sender<Setting>) -> Infallible {
    let node = &floating.node;
    let (mut stored, mut identities) = (floating.setting.subscribe(), node.identity.subscribe());
    // The names of the settings since the last renewal.
    let mut seen = BTreeSet::new();
    let mut failures = 0;
    loop {
        let (setting, identity) = (stored.borrow_and_update().clone(), node.identity.current());
        let wanted: BTreeSet<String> = setting.iter().flat_map(names).collect();
        seen.extend(wanted.iter().cloned());
        let differs =
            |name: &String| identity.facts.alternative_names.contains(name) != wanted.contains(name);
        let is_outdated = identity.ca().is_some() && seen.iter().any(differs);
        let renewed = if is_outdated { maintenance::renew_now(node, setting.as_ref()).await } else { Ok(()) };
        match renewed {
            Ok(()) => (seen, failures) = (wanted, 0),
            Err(ref error) => {
                failures += 1;
                if failures == QUICK_RETRIES {
                    tracing::warn!(
                        reason = error.message(),
                        "cannot renew the certificate for the floating address"
                    );
                }
            }
        }
        floating
            .renewal_error
            .send_replace(renewed.err().map(|error| error.message().to_owned()).unwrap_or_default());
        if (1..QUICK_RETRIES).contains(&failures) {
            sleep(QUICK_PAUSE).await;
            continue;
        }
        certified.send_replace(setting);
        // Both senders outlive this task.
        tokio::select! {
            _ = stored.changed() => {}
            _ = identities.changed() => {}
            () = sleep(PAUSE), if failures > 0 => {}
        }
    }
}

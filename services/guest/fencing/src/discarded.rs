//! Checks a silent member for a renewal that a merge has discarded, and that its guards may still follow.

use guestd_registry::{Error, Registry};
use quorate_daemon::client::{DEADLINE, deadline};
use quorate_formats::ha::{
    Sid,
    status::{self, ANY_GUEST, AgentStatus, DISCARDED_RENEWAL},
};
use quorate_proto::config::v1::FetchRequest;
use quorate_types::{NodeName, Vmid};
use tonic::Code;

/// Whether a discarded renewal may keep the guest running on `node`. Needs only the local configd.
pub(crate) async fn may_run(registry: &Registry, vmid: Vmid, node: &NodeName) -> Result<bool, Error> {
    let request =
        deadline(FetchRequest { key: DISCARDED_RENEWAL.to_owned(), node: node.to_string() }, DEADLINE);
    let value = match registry.store.status_client().fetch(request).await {
        Err(error) if error.code() == Code::NotFound => return Ok(false),
        response => response?.into_inner().value,
    };
    let stored = registry.store.get(&status::agent_path(node.as_str())).await?;
    let stored = stored.and_then(|file| status::parse::<AgentStatus>(&file.text())).unwrap_or_default();
    let discarded = status::parse::<AgentStatus>(&String::from_utf8_lossy(&value));
    Ok(discarded.is_none_or(|discarded| outlives(vmid.into(), &discarded, &stored)))
}

/// Whether `discarded` is the node's last renewal, and lets the guest run for longer than `stored` claims.
fn outlives(sid: Sid, discarded: &AgentStatus, stored: &AgentStatus) -> bool {
    let is_extended = if discarded.other.contains_key(ANY_GUEST) {
        true
    } else if discarded.guarded.contains(&sid) {
        discarded.lifetime()
            > if stored.is_deferred(sid) { stored.lifetime() } else { stored.base_lifetime() }
    } else {
        discarded.exempt.contains(&sid) || stored.guarded.contains(&sid)
    };
    // Only the agent changes the timestamp, whereas a fence changes the version.
    is_extended && discarded.timestamp > stored.timestamp
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_last_renewal_that_extends_the_guest_counts() {
        let renewal = |timestamp, lifetime_ms, guarded: &str, exempt: &str| AgentStatus {
            timestamp,
            lifetime_ms,
            guarded: guarded.parse::<Sid>().into_iter().collect(),
            exempt: exempt.parse::<Sid>().into_iter().collect(),
            ..AgentStatus::default()
        };
        let stored = renewal(7, 10, "100", "");
        for (case, sid, discarded, expected) in [
            ("an uncommitted heartbeat", "100", renewal(9, 10, "100", ""), false),
            ("renewed since", "100", renewal(5, 10, "", "100"), false),
            ("another guest", "101", renewal(9, 600, "", "100"), false),
            ("exempt", "101", renewal(9, 10, "", "101"), true),
            ("no longer guarded", "100", renewal(9, 10, "", ""), true),
            ("a longer lease", "100", renewal(9, 600, "100", ""), true),
        ] {
            assert_eq!(outlives(sid.parse().unwrap(), &discarded, &stored), expected, "{case}");
        }
    }

    #[test]
    fn the_deferral_of_another_guest_covers_no_discarded_lease() {
        let parse = |text: &str| status::parse::<AgentStatus>(text).unwrap();
        let discarded = parse(r#"{"timestamp":9,"lifetime_ms":60000,"guarded":["vm:100","vm:101"]}"#);
        let stored = parse(r#"{"lifetime_ms":80000,"deferral_ms":70000,"protection":{"deferred":[101]}}"#);
        assert_eq!(
            ["100", "101"].map(|sid| outlives(sid.parse().unwrap(), &discarded, &stored)),
            [true, false]
        );
    }

    #[test]
    fn a_last_renewal_without_its_lists_extends_every_guest() {
        let parse = |text: &str| status::parse::<AgentStatus>(text).unwrap();
        let discarded = parse(r#"{"timestamp":9,"any_guest":true}"#);
        let older = parse(r#"{"timestamp":7,"guarded":["vm:100"]}"#);
        let newer = parse(r#"{"timestamp":10,"guarded":["vm:100"]}"#);
        for vmid in ["100", "101"] {
            let sid = vmid.parse::<Sid>().unwrap();
            assert!(outlives(sid, &discarded, &older), "{vmid}");
            assert!(!outlives(sid, &discarded, &newer), "{vmid}");
        }
    }
}

//! Decides from the HA status whether a migration that was requested from the HA manager has ended or is stalled.
//!
//! There is no limit on the duration of a running migration, only on the time without one.

use std::time::Duration;

use quorate_proto::ha::v1::{GetStatusResponse, Service};

use super::worker::Failure;

/// Time for the HA manager to pick up a request; it runs several times within it.
const PICKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which HA may show a guest as migrating while no migration runs. It covers the target's lease, the preflight
/// checks and a restart of the daemons.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The same for a container, which HA relocates without a migration. It covers a slow shutdown.
const RELOCATION_TIMEOUT: Duration = Duration::from_secs(1800);
/// How long the sight of a running migration makes it unnecessary to ask migrationd again.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// One request to the HA manager. Times are measured from the request.
#[derive(Debug)]
pub(super) struct HaMove<'a> {
    vmid: &'a str,
    target: &'a str,
    is_picked_up: bool,
    /// When the request was picked up, or a migration was last seen running.
    last_active: Duration,
}

/// What the worker does next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// The guest is on the target.
    Arrived,
    /// Poll the status again.
    Wait,
    /// Ask migrationd, and call [`HaMove::saw_migration`] if it is migrating the guest.
    Probe,
}

impl<'a> HaMove<'a> {
    pub(super) const fn new(vmid: &'a str, target: &'a str) -> Self {
        Self { vmid, target, is_picked_up: false, last_active: Duration::ZERO }
    }

    pub(super) const fn saw_migration(&mut self, now: Duration) {
        self.last_active = now;
    }

    /// The guest's entry, be it a VM or a container.
    fn service<'s>(&self, status: &'s GetStatusResponse) -> Option<&'s Service> {
        status.services.iter().find(|service| service.sid.rsplit(':').next() == Some(self.vmid))
    }

    /// Whether the guest is on the target or moving there.
    pub(super) fn is_under_way(&self, status: &GetStatusResponse) -> bool {
        self.service(status)
            .is_some_and(|service| service.node == self.target || service.target == self.target)
    }

    pub(super) fn observe(&mut self, status: &GetStatusResponse, now: Duration) -> Result<Next, Failure> {
        let Some(service) = self.service(status) else {
            return Err(Failure::Final("the guest is no longer managed by HA".to_owned()));
        };
        if service.node == self.target {
            return Ok(Next::Arrived);
        }
        if service.target.is_empty() {
            if !self.is_picked_up && now <= PICKUP_TIMEOUT {
                return Ok(Next::Wait);
            }
            // Without a manager the request stays queued, and one for another target would only join it.
            if !self.is_picked_up && !status.master_active {
                return Err(stalled("the request to migrate the guest was not picked up", status));
            }
            let reason = format!("the HA manager did not migrate the guest: {}", service.reason);
            return Err(Failure::Rejected(reason));
        }
        if !self.is_picked_up {
            (self.is_picked_up, self.last_active) = (true, now);
        }
        let idle = now.saturating_sub(self.last_active);
        let limit = if service.sid.starts_with("ct:") { RELOCATION_TIMEOUT } else { STALL_TIMEOUT };
        if idle > limit {
            let (target, seconds) = (&service.target, limit.as_secs());
            let symptom = format!(
                "HA shows the guest as moving to '{target}', but no migration has run for {seconds} s"
            );
            return Err(stalled(&symptom, status));
        }
        Ok(if idle >= PROBE_INTERVAL { Next::Probe } else { Next::Wait })
    }
}

fn stalled(symptom: &str, status: &GetStatusResponse) -> Failure {
    let cause = match (status.quorate, status.master_active) {
        (false, _) => " (this node has no quorum)",
        (true, false) => " (no HA manager is active)",
        (true, true) => "",
    };
    Failure::Final(format!("{symptom}{cause}; HA may still migrate it; see 'ha-manager status'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(node: &str, target: &str, master_active: bool) -> GetStatusResponse {
        let (sid, node, target) = ("vm:100".to_owned(), node.to_owned(), target.to_owned());
        let services = vec![Service { sid, node, target, reason: "no memory".into(), ..Service::default() }];
        GetStatusResponse { quorate: true, master_active, services, ..GetStatusResponse::default() }
    }

    /// Polls a move from `a` to `b` once a second, as the worker does. Returns the second in which it ends, and how.
    fn run(
        status_at: impl Fn(u64) -> GetStatusResponse,
        is_migrating_at: impl Fn(u64) -> bool,
    ) -> (u64, Result<(), Failure>) {
        let mut ha_move = HaMove::new("100", "b");
        for second in 1..10_000 {
            let now = Duration::from_secs(second);
            match ha_move.observe(&status_at(second), now) {
                Ok(Next::Arrived) => return (second, Ok(())),
                Ok(Next::Probe) if is_migrating_at(second) => ha_move.saw_migration(now),
                Ok(Next::Probe | Next::Wait) => {}
                Err(failure) => return (second, Err(failure)),
            }
        }
        panic!("the wait does not end");
    }

    fn gave_up(symptom: &str) -> Result<(), Failure> {
        Err(Failure::Final(format!("{symptom}; HA may still migrate it; see 'ha-manager status'")))
    }

    const STALLED: &str = "HA shows the guest as moving to 'b', but no migration has run for 120 s";

    #[test]
    fn a_running_migration_is_awaited_for_hours_even_without_a_manager() {
        for master_active in [true, false] {
            let status_at = |second| status(if second < 7200 { "a" } else { "b" }, "b", master_active);
            // It starts late, and migrationd does not respond for a minute.
            let is_migrating_at = |second| second > 100 && !(600..660).contains(&second);
            assert_eq!(run(status_at, is_migrating_at), (7200, Ok(())));
        }
    }

    #[test]
    fn a_container_may_take_long_to_shut_down() {
        let status_at = |second| {
            let mut status = status(if second < 600 { "a" } else { "b" }, "b", true);
            status.services[0].sid = "ct:100".to_owned();
            status
        };
        assert_eq!(run(status_at, |_| false), (600, Ok(())));
    }

    #[test]
    fn a_migration_that_never_starts_ends_the_wait() {
        let status_at = |second| status("a", if second < 20 { "" } else { "b" }, true);
        assert_eq!(run(status_at, |_| false), (141, gave_up(STALLED)));
    }

    #[test]
    fn a_migration_that_ends_without_a_manager_to_record_it_ends_the_wait() {
        let ended = run(|_| status("a", "b", false), |second| second <= 1001);
        assert_eq!(ended, (1122, gave_up(&format!("{STALLED} (no HA manager is active)"))));

        let ended = run(|_| GetStatusResponse { quorate: false, ..status("a", "b", false) }, |_| false);
        assert_eq!(ended, (122, gave_up(&format!("{STALLED} (this node has no quorum)"))));
    }

    #[test]
    fn another_target_is_tried_only_if_a_manager_has_seen_the_request() {
        let rejected =
            || Err(Failure::Rejected("the HA manager did not migrate the guest: no memory".into()));
        assert_eq!(run(|_| status("a", "", true), |_| false), (31, rejected()));
        assert_eq!(
            run(|second| status("a", if second < 5 { "b" } else { "" }, true), |_| false),
            (5, rejected())
        );

        let unseen = gave_up("the request to migrate the guest was not picked up (no HA manager is active)");
        assert_eq!(run(|_| status("a", "", false), |_| false), (31, unseen));
    }
}

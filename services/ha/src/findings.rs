//! Findings about HA guests that should run and do not. They follow from the manager's status, or from a failure to write it.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use ha_core::{
    Sid,
    manager::Health,
    resources::RequestedState,
    status::{MANAGER, State},
};
use parking_lot::Mutex;
use quorate_daemon::findings::{Finding, checked, error};
use quorate_types::Reason;
use tokio::{sync::watch, time::timeout};

use crate::status::StatusView;

/// How long the check waits for the mirror, as after a start.
const MIRROR_WAIT: Duration = Duration::from_secs(2);
/// A normal start or failover passes through the states of a blocked guest in less than this.
const GRACE: Duration = Duration::from_secs(5);

/// The check of the HA guests.
pub(crate) struct Check {
    node: String,
    views: watch::Receiver<StatusView>,
    blocked_since: Mutex<BTreeMap<Sid, Instant>>,
}

impl Check {
    pub(crate) fn new(node: String, views: watch::Receiver<StatusView>) -> Arc<Self> {
        Arc::new(Self { node, views, blocked_since: Mutex::default() })
    }

    pub(crate) async fn run(self: Arc<Self>) -> Vec<Finding> {
        let mut views = self.views.clone();
        let _ = timeout(MIRROR_WAIT, views.wait_for(|view| view.snapshot.is_current)).await;
        let view = views.borrow().clone();
        checked(&self.node, "ha-guests", self.evaluate(&view, Instant::now()))
    }

    fn evaluate(&self, view: &StatusView, now: Instant) -> Result<Vec<Finding>, &'static str> {
        let files = &view.snapshot.files;
        if !view.snapshot.is_current {
            return Err("had cannot read the config store");
        }
        if view.cluster.in_cluster && !view.cluster.quorate && !files.resources().is_empty() {
            return Err("the node has no quorum");
        }
        let (mut findings, mut blocked_since) = (Vec::new(), self.blocked_since.lock());
        if let Some(cause) = &view.size_error {
            let reason = format!(
                "HA cannot start, move or recover any guest, because the manager cannot write its status: {cause}"
            );
            let remedy = "raise 'file' in /etc/pve/limits.cfg, up to 4M, or remove HA resources with 'ha-manager remove'";
            findings.push(error(Reason::HaGuestBlocked, "", &format!("file:{MANAGER}"), reason, remedy));
        }
        let before = std::mem::take(&mut *blocked_since);
        for (&sid, resource) in files.resources() {
            let object = format!("guest:{}", sid.vmid());
            if let Some(service) =
                files.manager().service_status.get(&sid).filter(|it| it.state == State::Error)
            {
                let reason = format!("{sid} is in the error state on {}: {}", service.node, service.reason);
                let remedy = format!(
                    "run 'ha-manager set {sid} --state disabled' and remove the cause; once the guest has left the error state, run 'ha-manager set {sid} --state started'"
                );
                findings.push(error(Reason::HaGuestError, "", &object, reason, &remedy));
            } else if resource.wanted == RequestedState::Started
                && let Some((reason, remedy)) = obstacle(view, sid)
            {
                let since = before.get(&sid).copied().unwrap_or(now);
                blocked_since.insert(sid, since);
                if now - since >= GRACE {
                    findings.push(error(Reason::HaGuestBlocked, "", &object, reason, &remedy));
                }
            }
        }
        Ok(findings)
    }
}

/// Why HA does not start or recover a guest, and the remedy. The wait for a lease to expire is no obstacle.
fn obstacle(view: &StatusView, sid: Sid) -> Option<(String, String)> {
    let files = &view.snapshot.files;
    if files.owner(sid).is_none() {
        let remedy = format!("restore the guest, or run 'ha-manager remove {sid}'");
        return Some((format!("HA cannot start {sid}: the guest does not exist"), remedy));
    }
    let service = files.manager().service_status.get(&sid)?;
    let (node, cause) = (&service.node, &service.reason);
    let unrecovered = |remedy: &str| {
        Some((
            format!("HA cannot recover {sid} from {node}: {cause}"),
            format!("bring {node} back, or {remedy}"),
        ))
    };
    let unstarted = |cause: &str| {
        let remedy = format!(
            "remove the cause; if the guest should stay off, run 'ha-manager set {sid} --state stopped'"
        );
        Some((format!("HA has not started {sid}: {cause}"), remedy))
    };
    let needs_operator = matches!(view.health.get(node), Some(Health::Fenced | Health::Contested))
        || !view.cluster.nodes.contains(node);
    match service.state {
        State::Recovery => unrecovered("remove the cause on another node"),
        State::Fence
            if needs_operator && !files.agent(node).is_some_and(|(agent, _)| agent.is_unfenced(sid)) =>
        {
            unrecovered("power it off and confirm that as 'ha-manager status' describes")
        }
        State::Stopped if !cause.is_empty() => unstarted(cause),
        State::Started => unstarted(files.agent(node)?.0.waiting.get(&service.uid)?),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use ha_core::{File, resources};

    use super::*;
    use crate::mirror::Snapshot;

    fn view(wanted: &str, state: &str, health: Health) -> StatusView {
        let service = serde_json::json!({ "node": "hp2", "state": state, "uid": "1", "reason": "why" });
        let manager = serde_json::json!({
            "master_node": "hp1", "timestamp": 1, "node_status": {}, "service_status": { "vm:100": service },
        });
        let mut snapshot = Snapshot { is_current: true, ..Snapshot::default() };
        for (path, text) in [
            (resources::PATH, format!("vm: 100\n\tstate {wanted}\n")),
            ("nodes/hp2/qemu-server/100.conf", String::new()),
            (MANAGER, manager.to_string()),
        ] {
            snapshot.files.set(path, Some(File { text: text.into(), version: 1 }));
        }
        let health = [("hp2".to_owned(), health)].into();
        let mut view = StatusView { snapshot: Arc::new(snapshot), health, ..StatusView::default() };
        Arc::make_mut(&mut view.cluster).nodes.insert("hp2".to_owned());
        view
    }

    #[test]
    fn a_failover_is_reported_only_if_it_stays_blocked() {
        for (wanted, state, health, expected) in [
            ("started", "started", Health::Online, [0, 0]),
            ("started", "fence", Health::Unresponsive, [0, 0]),
            ("started", "fence", Health::Fenced, [0, 1]),
            ("started", "fence", Health::Contested, [0, 1]),
            ("started", "recovery", Health::Fenced, [0, 1]),
            ("stopped", "recovery", Health::Fenced, [0, 0]),
            ("started", "error", Health::Online, [1, 1]),
        ] {
            let (view, now) = (view(wanted, state, health), Instant::now());
            let check = Check::new("hp1".to_owned(), watch::channel(view.clone()).1);
            let counts = [now, now + GRACE].map(|time| check.evaluate(&view, time).unwrap().len());
            assert_eq!(counts, expected, "{wanted}, {state}, {health:?}");
        }
    }

    #[test]
    fn a_manager_status_that_is_too_large_is_reported_with_its_remedy() {
        let cause = "the file 'ha/manager_status' would have 1048577 bytes, at most 1048576 are allowed";
        let view =
            StatusView { size_error: Some(cause.to_owned()), ..view("started", "started", Health::Online) };
        let check = Check::new("hp1".to_owned(), watch::channel(view.clone()).1);
        let findings = check.evaluate(&view, Instant::now()).unwrap();
        assert_eq!(findings.len(), 1);
        assert_eq!(findings[0].object, "file:ha/manager_status");
        assert!(findings[0].reason.ends_with(cause));
        assert!(findings[0].way_out.contains("limits.cfg"));
    }
}

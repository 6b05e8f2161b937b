//! The state machine of one service: its next state from the current state, the requested state and its node's health.

use std::time::Duration;

use quorate_formats::guest::{
    VmConfig,
    config::without_lock,
    lease,
    references::{self, Reference},
};

use super::{EDITS_MAX, Health, MIGRATION_BACKOFF, Need, Round, placement::CANNOT};
use crate::{
    files::{Edit, config_path},
    model::Promotion,
    resources::{RequestedState, Resource},
    sid::Sid,
    status::{self, AgentState, Service, State},
};

/// Begins the reason of a guest whose migration has failed.
pub(crate) const MIGRATION_TO: &str = "migration to ";
/// Ends the reason of a guest that is recovered once its node is fenced.
pub(crate) const AWAITS_EXPIRY: &str = "waiting for that node's lease to expire";
/// The reason of a guest for which a transaction had no room.
pub(crate) const AWAITS_TURN: &str = "waiting for other guests to be moved first";
/// Replaces [`MIGRATION_BACKOFF`] if the migration of a container has failed after its shutdown. It doubles each time, up to 21 hours.
pub(super) const SHUTDOWN_BACKOFF: Duration = Duration::from_secs(300);
const DOUBLINGS_MAX: u32 = 8;
/// Bytes of guest configs that one transaction rewrites: half of the config store's limit, which leaves room for the status.
const CONFIG_BYTES_MAX: usize = 2 << 20;

/// The command with which an operator confirms that a guest's node is off.
pub(crate) fn recovery_command(sid: Sid, node: &str) -> String {
    format!("{} start {} --node-is-off {node}", if sid.is_container() { "pct" } else { "qm" }, sid.vmid())
}

/// A config without the ISO images that are not readable, and those images.
fn without_isos(text: String, is_readable: impl Fn(&Reference) -> bool) -> (String, Vec<Reference>) {
    let mut config = VmConfig::parse(text.as_bytes()).unwrap_or_default();
    let ejected = references::eject_isos(&mut config, is_readable);
    (if ejected.is_empty() { text } else { config.to_string() }, ejected)
}

impl Round<'_> {
    /// Advances a service's state.
    pub(super) fn update_service(&mut self, sid: Sid, resource: &Resource, service: &mut Service) {
        let Some(owner) = self.files.owner(sid).map(str::to_owned) else {
            "the guest's config does not exist on any node".clone_into(&mut service.reason);
            return;
        };
        if let Some(kind) = self.files.kind(sid).filter(|kind| *kind != sid.kind()) {
            let right = Sid::new(kind, sid.guest());
            service.reason =
                format!("the guest is a {kind}, so it is not managed; remove {sid} and add {right}");
            return;
        }
        if owner != service.node {
            self.follow_config(resource, service, owner);
            if self.manager.restart_failures.remove(&sid).is_some() {
                self.manager.failed_migrations.remove(&sid);
            }
        }
        if resource.wanted == RequestedState::Ignored {
            (service.state, service.target) = (State::Ignored, None);
            return;
        }
        self.revoke_after_handover(sid, &service.node);
        let health = self.health(&service.node);
        if health == Health::GracePeriod {
            return;
        }
        let stops = matches!(resource.wanted, RequestedState::Stopped | RequestedState::Disabled);
        match service.state {
            State::Ignored if !stops && health == Health::Online => self.request_start(sid, service),
            State::Ignored if self.may_run_unguarded(sid, &service.node) => {
                service.reason =
                    format!("the guest may run without a guard; waiting for had on '{}'", service.node);
            }
            State::Ignored if stops => self.issue_command(service, State::RequestStop, None),
            State::Ignored => self.issue_command(service, State::Started, None),
            State::Stopped if stops && service.reason.starts_with(CANNOT) => service.reason.clear(),
            State::Stopped if stops => {}
            State::Stopped if health == Health::Online => {
                service.failed_nodes.clear();
                self.request_start(sid, service);
            }
            // The node is down and the guest was stopped, so another node can start it.
            State::Stopped => self.issue_command(service, State::Fence, None),
            State::Error if resource.wanted == RequestedState::Disabled => {
                service.failed_nodes.clear();
                self.issue_command(service, State::RequestStop, None);
            }
            State::Error => {}
            State::Freeze if health == Health::Frozen => {}
            State::Fence | State::Recovery | State::Freeze if health == Health::Online => {
                if stops {
                    self.issue_command(service, State::RequestStop, None);
                } else {
                    self.request_start(sid, service);
                }
            }
            State::Fence | State::Recovery if stops && resource.wanted == RequestedState::Disabled => {}
            State::Fence | State::Freeze | State::Recovery => self.recover(sid, resource, service),
            State::Started | State::RequestStop | State::Migrate | State::Relocate => match health {
                Health::Online => self.update_online_service(sid, resource, service, stops),
                Health::Frozen => self.issue_command(service, State::Freeze, None),
                Health::GracePeriod => {}
                Health::Unresponsive | Health::Contested | Health::Expired | Health::Fenced => {
                    self.issue_command(service, State::Fence, None)
                }
            },
        }
    }

    /// Whether an ignored guest may have started on a member whose agent is down, and whose last renewal still lists it as guarded.
    fn may_run_unguarded(&self, sid: Sid, node: &str) -> bool {
        self.cluster.members.contains(node)
            && self.health(node) != Health::Online
            && self.files.lease_holder(sid) == Some(node)
            && self.files.agent(node).is_some_and(|(agent, _)| agent.guarded.contains(&sid))
    }

    /// Starts a guest whose node is online. One that already runs stays there for now.
    fn request_start(&mut self, sid: Sid, service: &mut Service) {
        if self.files.lease_holder(sid).is_some() {
            self.issue_command(service, State::Started, None);
        } else {
            self.needs.insert(sid, Need::Start);
        }
    }

    /// A migration has committed, or an operator has moved the configuration.
    fn follow_config(&mut self, resource: &Resource, service: &mut Service, owner: String) {
        service.node = owner;
        match service.state {
            State::Ignored | State::Error | State::Stopped => {}
            _ if resource.wanted == RequestedState::Started => {
                self.issue_command(service, State::Started, None)
            }
            _ => self.issue_command(service, State::RequestStop, None),
        }
    }

    /// Advances a service whose node is online.
    fn update_online_service(&mut self, sid: Sid, resource: &Resource, service: &mut Service, stops: bool) {
        let agent = self.files.agent(&service.node);
        let result = agent.and_then(|(agent, _)| agent.results.get(&service.uid).cloned());
        let is_off = self.files.lease_holder(sid).is_none();
        let failure =
            result.as_ref().filter(|result| result.exit_code != 0).map(|result| result.message.clone());
        match service.state {
            State::RequestStop if is_off => {
                (service.state, service.target) = (State::Stopped, None);
            }
            State::RequestStop => {}
            // The guest is busy, and was not stopped.
            State::Relocate if failure.is_some() => self.update_migration(sid, service, failure, stops),
            State::Relocate if is_off && result.is_some() => self.finish_relocation(sid, resource, service),
            State::Relocate => {}
            _ if stops && !service.is_offline() => self.issue_command(service, State::RequestStop, None),
            State::Migrate => self.update_migration(sid, service, failure, stops),
            State::Started => match result {
                Some(result) if result.exit_code != 0 => {
                    self.needs.insert(sid, Need::Retry(result.message));
                }
                Some(_) => {
                    service.has_run = true;
                    self.new.fenced.remove(&sid.vmid());
                    let failed = std::mem::take(&mut service.failed_nodes);
                    // Failback would otherwise restart it for ever. A VM survives a failed migration.
                    service.avoided_nodes.extend(failed.into_iter().filter(|_| sid.is_container()));
                    service.avoided_nodes.retain(|node| *node != service.node);
                    if self.may_have_to_move(resource, service)
                        && !self.manager.failed_migrations.contains_key(&sid)
                    {
                        self.request_review(sid, service);
                    }
                }
                None => {}
            },
            _ => {}
        }
    }

    /// Moves a guest that has stopped for its relocation, or leaves it on its node.
    fn finish_relocation(&mut self, sid: Sid, resource: &Resource, service: &mut Service) {
        let target = service.target.clone().unwrap_or_default();
        // A task may have locked the guest since the order. The lock of its previous migration outlasts that commit.
        let guest = self.cluster.inputs.inventory.guest(sid.vmid());
        let lock = guest.and_then(|guest| guest.lock).filter(|lock| *lock != "migrate");
        let cause = match (self.health(&target), lock) {
            (Health::Online, None) => {
                self.reassign(sid, resource, service, target, |_| true);
                return;
            }
            (Health::Online, Some(lock)) => format!("the guest is locked ({lock})"),
            (Health::GracePeriod, _) => return,
            // The target may have committed the relocation in its own copy of the config store.
            (Health::Contested, _) => {
                service.reason = self.contested(&target);
                return;
            }
            _ => "that node is unresponsive".to_owned(),
        };
        self.issue_command(service, State::Stopped, None);
        service.reason = format!("relocation to '{target}' failed: {cause}");
    }

    /// Gives a migration up if it has failed or its target is lost. Its success shows in the config's owner.
    fn update_migration(&mut self, sid: Sid, service: &mut Service, failure: Option<String>, stops: bool) {
        let target = service.target.clone().unwrap_or_default();
        let is_stopped = service.is_offline() && self.files.lease_holder(sid).is_none();
        let lost =
            (self.health(&target) != Health::Online).then(|| format!("node '{target}' is unresponsive"));
        let Some(reason) = failure.or(lost) else { return };
        let mut backoff = MIGRATION_BACKOFF;
        if is_stopped && service.has_run && sid.is_container() {
            // A round is repeated if its transaction fails.
            let is_new = !self.manager.failed_migrations.contains_key(&sid);
            let count = self.manager.restart_failures.entry(sid).or_default();
            *count += u32::from(is_new);
            backoff = SHUTDOWN_BACKOFF * (1 << count.saturating_sub(1).min(DOUBLINGS_MAX));
        }
        self.manager.failed_migrations.insert(sid, self.now + backoff);
        let failed = self.manager.failed_targets.entry(sid).or_default();
        failed.retain(|node| *node != target);
        failed.push(target.clone());
        let next = if stops {
            State::RequestStop
        } else if is_stopped && !service.has_run {
            // A start is subject to its rules.
            State::Stopped
        } else {
            State::Started
        };
        self.issue_command(service, next, None);
        service.reason = format!("{MIGRATION_TO}'{target}' failed: {reason}");
    }

    /// A locked container stays: its relocation would interrupt the task, such as a backup, and remove the lock.
    fn request_review(&mut self, sid: Sid, service: &mut Service) {
        match self.cluster.container_lock(sid) {
            Some(lock) if self.is_in_maintenance(&service.node) => {
                service.reason = format!("{CANNOT}move while it is locked ({lock})");
            }
            Some(_) => {}
            None => _ = self.needs.insert(sid, Need::Review),
        }
    }

    /// Whether a running guest needs the engine's review. Without one, a round builds no model.
    fn may_have_to_move(&self, resource: &Resource, service: &Service) -> bool {
        resource.group.is_some()
            || !self.files.rules().sections().is_empty()
            || self.is_in_maintenance(&service.node)
            || service.maintenance_node.is_some()
            || service.reason.starts_with(CANNOT)
    }

    /// Recovers a guest from an unresponsive node, as soon as it provably no longer runs there.
    fn recover(&mut self, sid: Sid, resource: &Resource, service: &mut Service) {
        let node = service.node.clone();
        if self.cluster.is_foreign(self.files, &node) {
            service.state = State::Fence;
            service.reason = format!(
                "'{node}' was never a member of this cluster and may still run the guest; if it does not, move the guest's config to a member"
            );
            return;
        }
        // Even a guest without a lease may have been started on the other side of a split.
        if self.health(&node) == Health::Contested {
            (service.state, service.reason) = (State::Fence, self.contested(&node));
            return;
        }
        if self.stopped_preconditions(sid).is_none() || self.may_run_without_guest_lease(&node) {
            if service.state == State::Freeze && self.health(&node) != Health::Fenced {
                return;
            }
            service.state = State::Fence;
            let is_deferred = self.files.agent(&node).is_some_and(|(agent, _)| agent.is_unfenced(sid));
            service.reason = match self.health(&node) {
                Health::Fenced if !is_deferred => {
                    self.awaits_owner(sid, &node).unwrap_or_else(|| self.unfenced(sid, &node))
                }
                _ => format!("the guest may still be running on '{node}'; {AWAITS_EXPIRY}"),
            };
            return;
        }
        if let Some(reason) = self.scheduled_objection(sid, resource, &node) {
            (service.state, service.reason) = (State::Fence, reason);
            return;
        }
        service.state = State::Recovery;
        self.needs.insert(sid, Need::Recover);
    }

    /// With `two_node`, a merge may have discarded the lease of a running guest, so the node's own lease and the margin must pass.
    fn may_run_without_guest_lease(&self, node: &str) -> bool {
        self.manager.is_whole_pair
            && self.health(node) == Health::Unresponsive
            && self.files.agent(node).is_some_and(|(agent, _)| agent.state == AgentState::Active)
    }

    /// The reason of a service that the fence of its node does not cover.
    fn unfenced(&self, sid: Sid, node: &str) -> String {
        let is_exempt = self.files.agent(node).is_some_and(|(agent, _)| agent.exempt.contains(&sid));
        let cause = match self.cluster.inputs.inventory.pin(sid.vmid()) {
            _ if !is_exempt => "was not guarded".to_owned(),
            Some(pin) => format!("is exempt from fencing, because {pin},"),
            None => "was exempt from fencing".to_owned(),
        };
        format!(
            "the guest {cause} and may still be running on '{node}'; if that node is definitely powered off, run '{}'",
            recovery_command(sid, node)
        )
    }

    /// The reason of a service that waits for a [`Health::Contested`] node.
    fn contested(&self, node: &str) -> String {
        if self.cluster.is_unsynced(node) {
            return format!(
                "with two_node, '{node}' may still run the guest while its config store is out of sync; start its configd, or power it off and run 'pvecm expected 1'"
            );
        }
        if self.cluster.members.contains(node) {
            return format!("'{node}' has returned and may still run the guest; waiting for its had");
        }
        format!(
            "with two_node, '{node}' may be cut off and still run the guest; if that node is definitely powered off, run 'pvecm expected 1'"
        )
    }

    /// Edits that fail the transaction unless the guest is provably stopped: its lease was released, or the holder is fenced
    /// and had the guest guarded. `None` if neither holds.
    pub(super) fn stopped_preconditions(&self, sid: Sid) -> Option<Vec<Edit>> {
        let path = lease::path(sid.guest());
        let expected = self.files.version(&path);
        let Some(holder) = self.files.lease_holder(sid) else {
            return Some(vec![Edit::Check { path, expected: 0 }]);
        };
        let (agent, version) = self.files.agent(holder)?;
        // This round rewrites the file of a node whose deferral has expired.
        if agent.state != AgentState::Fenced
            || !agent.guarded.contains(&sid)
            || self.health(holder) == Health::Expired
        {
            return None;
        }
        let fenced = Edit::Check { path: status::agent_path(holder), expected: version };
        Some(vec![fenced, Edit::Delete { path, expected }])
    }

    /// Moves a stopped guest's config to another node, with its replication record. It removes any stale lock, and ejects the
    /// ISO images that are not readable there. If the transaction is full, a later round does it.
    pub(super) fn reassign(
        &mut self,
        sid: Sid,
        resource: &Resource,
        service: &mut Service,
        target: String,
        is_readable: impl Fn(&Reference) -> bool,
    ) {
        let Some(preconditions) = self.stopped_preconditions(sid) else { return };
        let (from, to) = (config_path(&service.node, sid), config_path(&target, sid));
        // Neither a stop nor fencing ends a `pct mount`.
        if self.cluster.inputs.inventory.guest(sid.vmid()).is_some_and(|guest| guest.lock == Some("mounted"))
        {
            service.reason = format!("it is mounted on '{}'; run 'pct unmount' there", service.node);
            return;
        }
        let promotion = match self.promotion(sid, service, &target) {
            Ok(promotion) => promotion,
            Err(reason) => {
                if service.state == State::Relocate {
                    self.issue_command(service, State::Stopped, None);
                }
                service.reason = reason;
                return;
            }
        };
        let (text, ejected) = without_isos(without_lock(self.files.text(&from)), is_readable);
        let expected = self.files.version(&from);
        // Besides those: the put and the rename below, the manager's status, and the check of the maintenance file.
        let is_full = self.edits.len() + preconditions.len() + usize::from(promotion.is_some()) + 4
            > EDITS_MAX
            || (self.config_bytes > 0 && self.config_bytes + text.len() > CONFIG_BYTES_MAX);
        if is_full {
            AWAITS_TURN.clone_into(&mut service.reason);
            return;
        }
        self.config_bytes += text.len();
        self.edits.extend(preconditions);
        self.edits.push(Edit::Put { path: from.clone(), text, expected });
        self.edits.push(Edit::Rename { from, to });
        if let Some(Promotion { edit, data_time }) = promotion {
            self.edits.push(edit);
            data_time.into_iter().for_each(|time| self.log_data_age(sid, &service.node, &target, time));
        }
        for iso in ejected {
            self.manager
                .decisions
                .push(format!("{sid}: the ISO image in {iso} is ejected, because '{target}' cannot read it"));
        }
        service.node = target;
        let next =
            if resource.wanted == RequestedState::Started { State::Started } else { State::RequestStop };
        self.issue_command(service, next, None);
    }
}

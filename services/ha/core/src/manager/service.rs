//! One guest: from what it is in, what is wanted, and how its node is, to what it is in next.

use guest_core::lease;

use super::{Health, PAUSE, Round};
use crate::{
    resources::{Resource, Wanted},
    sid::Sid,
    status::{self, AgentState, Service, State},
    tree::{Edit, config_path, without_lock},
};

impl Round<'_> {
    /// Decides about a guest.
    pub(super) fn decide(&mut self, sid: Sid, resource: &Resource, service: &mut Service) {
        let Some(place) = self.files.place(sid).map(str::to_owned) else {
            "no node has this guest".clone_into(&mut service.reason);
            return;
        };
        if place != service.node {
            self.was_moved(resource, service, place);
        }
        if resource.wanted == Wanted::Ignored {
            (service.state, service.target) = (State::Ignored, None);
            return;
        }
        let health = self.health(&service.node);
        if health == Health::Waking {
            return;
        }
        let stops = matches!(resource.wanted, Wanted::Stopped | Wanted::Disabled);
        match service.state {
            State::Ignored => self.order(service, State::Started, None),
            State::Stopped if stops => {}
            State::Stopped if health == Health::Online => {
                service.failed_nodes.clear();
                self.order(service, State::Started, None);
            }
            // Its node is gone, and it did not run there: another one can start it.
            State::Stopped => self.order(service, State::Fence, None),
            State::Error if resource.wanted == Wanted::Disabled => {
                service.failed_nodes.clear();
                self.order(service, State::RequestStop, None);
            }
            State::Error => {}
            State::Freeze if health == Health::Frozen => {}
            State::Fence | State::Recovery | State::Freeze if health == Health::Online => {
                self.order(service, if stops { State::RequestStop } else { State::Started }, None);
            }
            State::Fence | State::Recovery if stops && resource.wanted == Wanted::Disabled => {}
            State::Fence | State::Freeze | State::Recovery => self.recover(sid, resource, service),
            State::Started | State::RequestStop | State::Migrate | State::Relocate => match health {
                Health::Online => self.go_on(sid, resource, service, stops),
                Health::Frozen => self.order(service, State::Freeze, None),
                Health::Waking => {}
                Health::Silent | Health::Expired | Health::Fenced => self.order(service, State::Fence, None),
            },
        }
    }

    /// A migration has committed, or an operator has moved the configuration.
    fn was_moved(&mut self, resource: &Resource, service: &mut Service, place: String) {
        service.node = place;
        match service.state {
            State::Ignored | State::Error | State::Stopped => {}
            _ if resource.wanted == Wanted::Started => self.order(service, State::Started, None),
            _ => self.order(service, State::RequestStop, None),
        }
    }

    /// Its node answers.
    fn go_on(&mut self, sid: Sid, resource: &Resource, service: &mut Service, stops: bool) {
        let agent = self.files.agent(&service.node).map(|(agent, _)| agent).unwrap_or_default();
        let result = agent.results.get(&service.uid).cloned();
        let is_off = self.files.holder(sid).is_none();
        match service.state {
            State::RequestStop if is_off => {
                (service.state, service.target) = (State::Stopped, None);
            }
            State::RequestStop => {}
            State::Relocate if is_off && result.is_some() => {
                let target = service.target.clone().unwrap_or_default();
                self.move_to(sid, resource, service, target);
            }
            State::Relocate => {}
            _ if stops => self.order(service, State::RequestStop, None),
            State::Migrate => {
                let target = service.target.clone().unwrap_or_default();
                let refused = result.filter(|result| result.exit_code != 0).map(|result| result.message);
                let lost = (self.health(&target) != Health::Online)
                    .then(|| format!("node '{target}' does not answer"));
                if let Some(reason) = refused.or(lost) {
                    self.manager.paused.insert(sid, self.now);
                    self.order(service, State::Started, None);
                    service.reason = format!("it was not moved to '{target}': {reason}");
                }
            }
            State::Started => match result {
                Some(result) if result.exit_code != 0 => {
                    self.try_elsewhere(sid, resource, service, result.message)
                }
                Some(_) => {
                    service.has_run = true;
                    service.failed_nodes.clear();
                    self.improve(sid, resource, service);
                }
                None => {}
            },
            _ => {}
        }
    }

    /// It runs: is there a better place?
    fn improve(&mut self, sid: Sid, resource: &Resource, service: &mut Service) {
        let waits =
            self.manager.paused.get(&sid).is_some_and(|since| self.now.saturating_sub(*since) < PAUSE);
        let leaves = self.new.maintenance.contains(&service.node);
        if waits {
            return;
        }
        let target = if leaves {
            let but = [service.node.clone()];
            self.choose(sid, resource, &but)
        } else {
            self.better(sid, resource, &service.node)
        };
        match target {
            Some(target) => self.order(service, State::Migrate, Some(target)),
            None if leaves => {
                "its node is to be emptied, and no other can have it".clone_into(&mut service.reason)
            }
            None => {}
        }
    }

    /// It could not be started: on to the next node, as often as it may.
    fn try_elsewhere(&mut self, sid: Sid, resource: &Resource, service: &mut Service, reason: String) {
        service.failed_nodes.push(service.node.clone());
        let may = service.failed_nodes.len() <= resource.max_relocate as usize;
        let target = if may { self.choose(sid, resource, &service.failed_nodes) } else { None };
        match target {
            Some(target) => self.order(service, State::Relocate, Some(target)),
            None => self.order(service, State::Error, None),
        }
        service.reason = reason;
    }

    /// Its node does not answer: as soon as it certainly runs no more, another node gets it.
    fn recover(&mut self, sid: Sid, resource: &Resource, service: &mut Service) {
        let node = service.node.clone();
        if self.proof(sid).is_none() {
            if service.state == State::Freeze {
                return;
            }
            service.state = State::Fence;
            service.reason = match self.health(&node) {
                Health::Fenced => {
                    format!(
                        "it may still run on '{node}', which did not vouch for its end: if that node is certainly off, 'qm start {} --node-is-off {node}' once its configuration was moved",
                        sid.vmid()
                    )
                }
                _ => format!("it may still run on '{node}' until that node's lease has ended"),
            };
            return;
        }
        service.state = State::Recovery;
        match self.choose(sid, resource, std::slice::from_ref(&node)) {
            Some(target) => self.move_to(sid, resource, service, target),
            None => {
                "no node that answers can have it: its group, its disks or maintenance stand in the way"
                    .clone_into(&mut service.reason);
            }
        }
    }

    /// What proves that a guest does not run, as edits that are refused if it is not true any more: its lease was given back; or who
    /// has it was fenced, and had vouched for the guest's end.
    fn proof(&self, sid: Sid) -> Option<Vec<Edit>> {
        let path = lease::path(sid.guest());
        let expected = self.files.version(&path);
        let Some(holder) = self.files.holder(sid) else {
            return Some(vec![Edit::Check { path, expected: 0 }]);
        };
        let (agent, version) = self.files.agent(&holder)?;
        if agent.state != AgentState::Fenced || !agent.guarded.contains(&sid) {
            return None;
        }
        let fenced = Edit::Check { path: status::agent_path(&holder), expected: version };
        Some(vec![fenced, Edit::Delete { path, expected }])
    }

    /// Gives a guest that does not run to another node.
    fn move_to(&mut self, sid: Sid, resource: &Resource, service: &mut Service, target: String) {
        let Some(proof) = self.proof(sid) else { return };
        let (from, to) = (config_path(&service.node, sid), config_path(&target, sid));
        let text = without_lock(self.files.text(&from));
        let expected = self.files.version(&from);
        self.edits.extend(proof);
        self.edits.push(Edit::Put { path: from.clone(), text, expected });
        self.edits.push(Edit::Rename { from, to });
        service.node = target;
        let next = if resource.wanted == Wanted::Started { State::Started } else { State::RequestStop };
        self.order(service, next, None);
    }
}

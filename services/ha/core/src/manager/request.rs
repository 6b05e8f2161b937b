//! A user's request to move a guest. The API checks it before it is queued, and the manager again before it acts.

use std::collections::BTreeMap;

use placement_core::{Mode, NodeState, Obstacle, Planner};

use super::{ClusterView, Health, Round, model};
use crate::{
    files::Files,
    resources::RequestedState,
    sid::Sid,
    status::{ManagerStatus, State},
};

/// A request to move a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveRequest {
    /// The guest.
    pub sid: Sid,
    /// The target.
    pub node: String,
    /// A running VM migrates live; otherwise it is restarted.
    pub is_live: bool,
}

/// Why a move is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// HA is disarmed.
    #[error("HA is disarmed; run 'ha-manager crm-command arm-ha' first")]
    Disarmed,
    /// No manager has seen the resource.
    #[error("the HA manager has not processed it yet")]
    Queued,
    /// The resource, or one that has to come along, is neither started nor stopped.
    #[error("{0} is in the state '{state}'", state = .1.word())]
    Busy(Sid, State),
    /// A guest that has to move, and does not migrate live, is locked, as by a backup.
    #[error("{0} is locked ({1})")]
    Locked(Sid, String),
    /// The target cannot take the guest.
    #[error("{}", .0.iter().map(Obstacle::to_string).collect::<Vec<_>>().join(", and "))]
    Target(Vec<Obstacle>),
}

impl Rejection {
    /// Whether it may end within seconds, as just after a resource was added or a node has returned.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Queued | Self::Busy(_, State::Freeze) => true,
            Self::Disarmed | Self::Busy(..) | Self::Locked(..) => false,
            Self::Target(obstacles) => {
                matches!(obstacles[..], [Obstacle::State(NodeState::NotReady | NodeState::Offline)])
            }
        }
    }
}

impl MoveRequest {
    /// The other resources that the move would take along.
    ///
    /// # Errors
    /// Why the manager would reject it now.
    pub fn check(
        &self,
        files: &Files,
        view: &ClusterView,
        health: &BTreeMap<String, Health>,
    ) -> Result<Vec<Sid>, Rejection> {
        if files.disarm().is_some() {
            return Err(Rejection::Disarmed);
        }
        let cluster = model::build(files, view, health, files.manager());
        let mut movers = self.movers(&Planner::new(&cluster), files, view, files.manager())?;
        movers.retain(|sid| *sid != self.sid);
        Ok(movers)
    }

    /// The guests to move: none if the guest is on the target or on its way there.
    fn movers(
        &self,
        planner: &Planner<'_>,
        files: &Files,
        view: &ClusterView,
        status: &ManagerStatus,
    ) -> Result<Vec<Sid>, Rejection> {
        let has_to_move = |sid: &Sid| {
            let service = &status.service_status[sid];
            *service.target.as_ref().unwrap_or(&service.node) != self.node
        };
        let sid = model::sid_of(status, self.sid.vmid()).ok_or(Rejection::Queued)?;
        if !has_to_move(&sid) {
            return Ok(Vec::new());
        }
        let mut movers = vec![sid];
        let is_stopped = status.service_status[&sid].state == State::Stopped;
        if !is_stopped {
            let partners =
                planner.partners(sid.vmid()).into_iter().filter_map(|vmid| model::sid_of(status, vmid));
            movers.extend(
                partners.filter(|sid| status.service_status[sid].state != State::Ignored).filter(has_to_move),
            );
        }
        for sid in &movers {
            let state = status.service_status[sid].state;
            if !matches!(state, State::Started | State::Stopped) {
                return Err(Rejection::Busy(*sid, state));
            }
            if let Some(lock) = view.lock_against_move(*sid, self.is_live && state == State::Started) {
                return Err(Rejection::Locked(*sid, lock.to_owned()));
            }
        }
        let is_wanted =
            files.resources().get(&sid).is_some_and(|resource| resource.wanted == RequestedState::Started);
        let mode = if is_stopped && is_wanted { Mode::Start } else { Mode::Run };
        let mut obstacles = planner.check(sid.vmid(), &self.node, mode);
        if mode == Mode::Start && planner.cluster().ha_copies_volumes(sid.vmid()) {
            // Unlike a start, a requested move copies the disks.
            obstacles.retain(|obstacle| !matches!(obstacle, Obstacle::LocalDisk { .. }));
        }
        if !self.is_live {
            // A restart does not depend on the source's CPU.
            let at_start = planner.check(sid.vmid(), &self.node, Mode::Start);
            obstacles.retain(|obstacle| !matches!(obstacle, Obstacle::Cpu(_)) || at_start.contains(obstacle));
        }
        if obstacles.is_empty() { Ok(movers) } else { Err(Rejection::Target(obstacles)) }
    }
}

impl Round<'_> {
    /// Orders the moves of a request and returns their guests, or records why it is rejected.
    pub(super) fn request_move(&mut self, planner: &mut Planner<'_>, request: &MoveRequest) -> Vec<Sid> {
        let movers =
            request.movers(planner, self.files, self.cluster, &self.new).unwrap_or_else(|rejection| {
                let reason = format!("the move to '{}' was rejected: {rejection}", request.node);
                self.change(request.sid, |_, service| service.reason = reason);
                Vec::new()
            });
        for sid in &movers {
            let state = if request.is_live { State::Migrate } else { State::Relocate };
            self.order_move(planner, *sid, state, &request.node);
            // The user's choice replaces the return after maintenance.
            self.change(*sid, |_, service| {
                service.maintenance_node = None;
                service.avoided_nodes.clear();
            });
        }
        movers
    }
}

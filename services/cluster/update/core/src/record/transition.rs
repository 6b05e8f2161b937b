//! State transitions of the record: the operator's requests, and the progress of the steps.

use super::{LineKind, Record, State, Step, clean};

/// A request of the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// Pause before the next step.
    Pause,
    /// Continue, or retry the failed step.
    Resume,
    /// End the update.
    Cancel,
}

/// The update's state does not allow a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the rolling update {0}")]
pub struct Rejected(pub State);

impl Record {
    /// The record after a request, on any node. Repeating a request changes nothing.
    ///
    /// # Errors
    /// [`Rejected`].
    pub fn request(&self, request: Request, user: &str) -> Result<Self, Rejected> {
        let mut next = self.clone();
        // This step has no operation in progress, so there is no need to wait for the node, which may be down.
        let is_idle = self.current().is_none_or(|node| node.step == Step::Check);
        match (request, self.state) {
            (Request::Pause, State::Pausing | State::Paused)
            | (Request::Resume, State::Running)
            | (Request::Cancel, State::Cancelling) => {}
            (Request::Pause, State::Running) => {
                next.info(&format!("{user} requested a pause"));
                next.state = State::Pausing;
                if is_idle {
                    next.pause();
                }
            }
            (Request::Resume, State::Pausing | State::Paused | State::Failed) => {
                next.info(&format!("resumed by {user}"));
                next.retry |= self.state == State::Failed;
                next.state = if self.cancelled { State::Cancelling } else { State::Running };
                next.round += 1;
                next.failure.clear();
            }
            (Request::Cancel, State::Running | State::Pausing | State::Paused | State::Failed) => {
                next.info(&format!("{user} requested cancellation"));
                (next.state, next.cancelled) = (State::Cancelling, true);
                next.round += 1;
                next.failure.clear();
                if is_idle {
                    next.finish_node();
                } else if self.state == State::Failed {
                    // Guests must not return to a node in an unknown state.
                    next.push(LineKind::Warning, &format!("{}; it is left as it is", self.node_state()));
                    next.end(State::Cancelled);
                }
            }
            _ => return Err(Rejected(self.state)),
        }
        Ok(next)
    }

    /// Moves the current node to a step.
    pub(crate) fn enter(&mut self, step: Step, text: &str) {
        self.note(LineKind::Info, text);
        if let Some(node) = self.current_mut() {
            node.step = step;
        }
        self.new_run();
        if self.state == State::Pausing {
            self.pause();
        }
    }

    pub(crate) fn new_run(&mut self) {
        self.round += 1;
        self.run += 1;
        self.retry = false;
        self.output_offset = 0;
        self.waiting_for.clear();
    }

    /// Ends the current node's turn.
    pub(crate) fn finish_node(&mut self) {
        if let Some(node) = self.current_mut() {
            node.step = if node.updated { Step::Done } else { Step::Skipped };
        }
        self.next_node();
    }

    pub(super) fn next_node(&mut self) {
        match self.nodes.iter_mut().find(|node| node.step == Step::Pending) {
            _ if self.state == State::Cancelling => self.end(State::Cancelled),
            None => self.end(State::Succeeded),
            Some(node) => {
                node.step = Step::Check;
                self.enter(Step::Check, "checking health, quorum and capacity");
            }
        }
    }

    fn end(&mut self, state: State) {
        self.state = state;
        self.waiting_for.clear();
        for node in self.nodes.iter_mut().filter(|node| node.step == Step::Pending) {
            node.step = Step::Skipped;
        }
        let done = self.nodes.iter().filter(|node| node.step == Step::Done).count();
        self.info(&format!("the rolling update {state}: {done} of {} nodes updated", self.nodes.len()));
    }

    pub(crate) fn pause(&mut self) {
        self.state = State::Paused;
        self.waiting_for.clear();
        self.info(&format!("paused; {}", self.node_state()));
    }

    pub(crate) fn fail(&mut self, cause: &str) {
        let retry = match self.current().map(|node| node.step) {
            _ if self.cancelled => "bring its guests back and complete the cancellation",
            Some(Step::Command) => "run the update command, again if it did not succeed",
            Some(Step::Reboot) => "reboot the node, unless it has rebooted by then",
            _ => "retry this step",
        };
        self.failure = format!(
            "{}; {}; fix the cause and run 'pvecm rolling-update resume' to {retry}, or \
             'pvecm rolling-update cancel' to leave the node as it is",
            clean(cause),
            self.node_state()
        );
        self.state = State::Failed;
        self.retry = false;
        self.waiting_for.clear();
        self.info(&format!("failed: {cause}"));
    }

    fn node_state(&self) -> String {
        let Some(node) = self.current() else { return "no node is in progress".to_owned() };
        let state = match (node.step, node.updated) {
            (Step::Drain, _) => {
                "is not updated, and may be in maintenance with some of its guests moved away"
            }
            (Step::Command, _) => "is in maintenance, and its update command has not completed",
            (Step::Reboot, _) => "is updated and in maintenance, and has not completed its reboot",
            (Step::Wait, true) => "is updated and in maintenance",
            (Step::Wait, false) => "is not updated, and in maintenance",
            (Step::Return, true) => "is updated, but may still be in maintenance or lack some of its guests",
            (Step::Return, false) => {
                "is not updated, and may still be in maintenance or lack some of its guests"
            }
            _ => "is unchanged",
        };
        format!("node '{}' {state}", node.name)
    }
}

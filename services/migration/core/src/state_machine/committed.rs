//! After the commit: the target owns the guest. There is no rollback; each step is retried until it succeeds.

use quorate_formats::migration::State;
use quorate_types::Reason;

use super::{Failure, Input, Migration, Outcome, Output, Owner, Phase, ResumeResult, Side, Timer};
use crate::qmp::Event;

/// Completed steps.
#[derive(Debug, Default)]
pub(super) struct Committed {
    /// The guest was resumed on the target, or never will be.
    target_settled: bool,
    /// The source's QEMU was stopped.
    released: bool,
    /// The guest was reassigned to another node, so the source's disks may be the only copy.
    reassigned: bool,
    /// The owner was queried in this phase; earlier responses are stale.
    owner_queried: bool,
    problems: Vec<String>,
}

impl Migration {
    /// The guest was reassigned, for example by HA, and must never resume on the source.
    pub(super) fn ownership_lost(&mut self) {
        self.enter(Phase::Committed(Committed {
            target_settled: true,
            reassigned: true,
            ..Committed::default()
        }));
        self.output(Output::CloseTunnel);
        self.output(Output::ReleaseSource { with_disks: false });
    }

    pub(super) fn begin_committed(&mut self) {
        self.enter(Phase::Committed(Committed::default()));
        // The record write does not block: the config's location already proves the commit.
        self.output(Output::ResumeTarget);
        self.output(Output::WriteRecord(State::Committed));
        self.output(Output::CloseTunnel);
    }

    pub(super) fn handle_committed_input(&mut self, input: Input) {
        let runs = matches!(input, Input::Event { side: Side::Target, event: Event::Resumed });
        if runs || input == Input::Resumed(ResumeResult::Done) {
            self.record_downtime();
        }
        let Phase::Committed(committed) = &mut self.phase else { return };
        match input {
            Input::Resumed(ResumeResult::Done) => committed.target_settled = true,
            Input::Resumed(ResumeResult::ProcessDied) => {
                committed.target_settled = true;
                committed
                    .problems
                    .push("the guest's process on the target died; the guest is stopped there".to_owned());
            }
            Input::Released(Ok(left)) => {
                committed.released = true;
                committed
                    .problems
                    .extend(left.into_iter().map(|volume| format!("cannot delete source volume {volume}")));
            }
            // The target is unreachable and the guest was recovered elsewhere.
            Input::Owner(Ok(Owner::Source | Owner::SourceAborted | Owner::Other))
                if committed.owner_queried && !committed.target_settled =>
            {
                return self.ownership_lost();
            }
            Input::Resumed(ResumeResult::Failed(why)) | Input::Released(Err(why)) => {
                tracing::warn!(vmid = self.plan.vmid, why, "post-commit step failed; retrying");
                return self.set_timer(Timer::Retry, self.timings.retry);
            }
            _ => return,
        }
        match (committed.target_settled, committed.released) {
            // Until the guest runs on the target, the source's disks are the only verified copy.
            (true, false) => {
                let with_disks = !committed.reassigned;
                self.output(Output::ReleaseSource { with_disks });
            }
            (true, true) if committed.reassigned => {
                let message = "the guest was reassigned to another node during the migration; its disks on the source were kept";
                self.end(Outcome::Failed(Failure::new(Reason::GuestTaken, message)));
            }
            (true, true) => {
                let problems = std::mem::take(&mut committed.problems);
                let (downtime_ms, transferred) = (self.downtime_ms, self.ram.transferred);
                self.end(Outcome::Migrated { downtime_ms, transferred, problems });
            }
            _ => {}
        }
    }

    /// Ends the downtime measurement.
    fn record_downtime(&mut self) {
        if let Some(stopped) = self.paused_at.take() {
            let downtime = self.now.saturating_duration_since(stopped).as_millis();
            self.downtime_ms = u64::try_from(downtime).unwrap_or(u64::MAX);
        }
    }

    pub(super) fn retry_finish(&mut self) {
        let Phase::Committed(committed) = &mut self.phase else { return };
        if committed.target_settled {
            let with_disks = !committed.reassigned;
            return self.output(Output::ReleaseSource { with_disks });
        }
        committed.owner_queried = true;
        self.output(Output::ResumeTarget);
        // The target may have failed, and its guests been reassigned.
        self.output(Output::QueryOwner);
    }
}

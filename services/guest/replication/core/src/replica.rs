//! The replica's side: the life cycle of the process that exports its volumes over NBD.
//!
//! An export is never restarted or reused. Each process has its own key, and any error ends it. QEMU's NBD client reconnects
//! by itself, and a second process with the same key would acknowledge the flush of writes that were lost with the first.
//!
//! The only state is that process and the stamp. Both outlive the daemon, so all decisions are functions of a [`View`].

use crate::{Cause, Error, LocalCopy, Mismatch, Record, Stamp, State, VolumeIdentity};

/// Identifies one export process and its TLS key. The driver chooses both at random, and keeps the key to itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExportId(pub u64);

/// An export process that has not exited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Export {
    /// Its identity.
    pub id: ExportId,
    /// The volumes that it has opened.
    pub volumes: VolumeIdentity,
    /// It has reported an error, or a [`Step`] on it has failed.
    pub has_failed: bool,
}

/// One guest's state on this node, observed under the guest lock.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    /// This node.
    pub node: &'a str,
    /// Seconds since the epoch.
    pub unix_time: u64,
    /// The result of a linearizable read. Without quorum, the driver makes no call and leaves the export running.
    pub record: &'a Record,
    /// This node's copy.
    pub copy: &'a LocalCopy,
    /// This node's export.
    pub export: Option<&'a Export>,
    /// This node has a QEMU that has run the guest, even a killed one that has not exited.
    pub has_vm: bool,
    /// This node is the source of a live migration to the replica, whose QEMU needs an export in advance.
    pub is_migrating: bool,
}

/// A call from the node with the other copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// Replace the export by a new one. The response is an [`Offer`].
    Open {
        /// The generation of the caller's record.
        generation: u64,
    },
    /// A comparison through this export has finished: make its writes durable, and stamp the copy.
    Seal {
        /// The export.
        export: ExportId,
        /// The generation of the bitmap that ran during the comparison.
        generation: u64,
    },
}

/// A new export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Offer {
    /// Its identity.
    pub export: ExportId,
    /// The copy has a stamp of the requested generation, so it needs no comparison.
    pub is_stamped: bool,
}

/// An effect on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Kill the export, and wait until it has exited: it may still hold writes.
    End,
    /// Start an export with a new key. It must fail all reads, because QEMU falls back to it after a local read error, and
    /// all flushes after a failed one.
    Start(Export),
    /// Flush all volumes through the export.
    Flush,
    /// Replace the stamp, atomically and durably.
    WriteStamp(Stamp),
    /// Replace the record that was read.
    Commit(Record),
}

/// The handling of a [`Request`]. The steps run in order, and the first failure fails the request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The effects.
    pub steps: Vec<Step>,
    /// The response to [`Request::Open`].
    pub offer: Option<Offer>,
}

/// The step that is due without a request. Call it when the view changes, and until it returns `None`.
#[must_use]
pub fn supervise(view: &View<'_>) -> Option<Step> {
    let record = view.record;
    if view.export.is_some_and(|export| !may_export(view) || !is_intact(view, export)) {
        return Some(Step::End);
    }
    if record.replica != view.node || record.state != State::Current {
        return None;
    }
    let cause = match view.copy.check_exact(record.generation).err()? {
        // A start checks the copy again, so it can stay current until its volumes return.
        Mismatch::Offline | Mismatch::Missing => return None,
        // It may be intact, so an operator can still promote it.
        Mismatch::Unstamped => Cause::Outdated,
        Mismatch::Replaced | Mismatch::Reverted | Mismatch::Newer => Cause::CopyReplaced,
    };
    Some(Step::Commit(record.stale(cause, view.unix_time)))
}

/// Whether a node may delete the copy from its time as the replica. It is the only second copy until the new one is current.
#[must_use]
pub fn is_superseded(record: &Record, node: &str) -> bool {
    record.primary != node && record.replica != node && record.state == State::Current
}

/// Plans a request from the authenticated node `caller`. `new_id` is a random number, used if an export starts.
///
/// # Errors
/// If the request is outdated, or this node's copy must not be written.
pub fn serve(view: &View<'_>, caller: &str, request: Request, new_id: ExportId) -> Result<Plan, Error> {
    let record = view.record;
    if !may_export(view) {
        return Err(Error::NotReplica { node: view.node.to_owned(), replica: record.replica.clone() });
    }
    let peer = if record.primary == view.node { &record.replica } else { &record.primary };
    if caller != peer {
        return Err(Error::NotPrimary { node: caller.to_owned(), primary: record.primary.clone() });
    }
    let (Request::Open { generation } | Request::Seal { generation, .. }) = request;
    if generation != record.generation {
        return Err(Error::WrongGeneration { requested: generation, actual: record.generation });
    }
    match request {
        Request::Open { .. } => open(view, new_id),
        Request::Seal { export, .. } => {
            let export = view.export.filter(|own| own.id == export && is_intact(view, own));
            let volumes = export.ok_or(Error::ExportEnded)?.volumes.clone();
            Ok(Plan {
                steps: vec![Step::Flush, Step::WriteStamp(Stamp { generation, volumes })],
                offer: None,
            })
        }
    }
}

fn open(view: &View<'_>, id: ExportId) -> Result<Plan, Error> {
    // A write that is stalled in the old process could land after the resync has passed its block.
    if view.has_vm && view.record.replica == view.node {
        return Err(Error::VmAlive { node: view.node.to_owned() });
    }
    if view.record.is_diverged {
        return Err(Error::Diverged { node: view.node.to_owned() });
    }
    let invalid = |mismatch| Error::InvalidCopy { node: view.node.to_owned(), mismatch };
    let volumes = view.copy.volumes.clone().ok_or_else(|| invalid(Mismatch::Offline))?;
    let stamp = view.copy.check_exact(view.record.generation);
    if stamp == Err(Mismatch::Newer) {
        return Err(invalid(Mismatch::Newer));
    }
    let mut steps = Vec::from_iter(view.export.map(|_| Step::End));
    steps.push(Step::Start(Export { id, volumes, has_failed: false }));
    Ok(Plan { steps, offer: Some(Offer { export: id, is_stamped: stamp.is_ok() }) })
}

fn may_export(view: &View<'_>) -> bool {
    let record = view.record;
    record.replica == view.node || (record.primary == view.node && view.is_migrating)
}

/// A process keeps a deleted volume open, and its writes would no longer reach the copy.
fn is_intact(view: &View<'_>, export: &Export) -> bool {
    !export.has_failed && view.copy.volumes.as_ref() == Some(&export.volumes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPEN: Request = Request::Open { generation: 1 };
    const SEAL: Request = Request::Seal { export: ExportId(1), generation: 1 };

    fn fixture() -> (Record, LocalCopy, Export) {
        let volumes = VolumeIdentity::from([("scsi0".to_owned(), "a".to_owned())]);
        let stamp = Some(Stamp { generation: 1, volumes: volumes.clone() });
        let copy = LocalCopy { stamp, volumes: Some(volumes.clone()) };
        let export = Export { id: ExportId(1), volumes, has_failed: false };
        (Record::new("hp1", "hp2", 0, 0).syncing().current(), copy, export)
    }

    fn view<'a>((record, copy, export): &'a (Record, LocalCopy, Export)) -> View<'a> {
        View {
            node: "hp2",
            unix_time: 9,
            record,
            copy,
            export: Some(export),
            has_vm: false,
            is_migrating: false,
        }
    }

    #[test]
    fn outdated_and_foreign_requests_are_rejected() {
        let state = fixture();
        let error = |caller, request| serve(&view(&state), caller, request, ExportId(2)).unwrap_err();
        assert!(matches!(error("hp3", OPEN), Error::NotPrimary { .. }));
        assert!(matches!(error("hp1", Request::Open { generation: 0 }), Error::WrongGeneration { .. }));
        assert_eq!(error("hp1", Request::Seal { export: ExportId(7), generation: 1 }), Error::ExportEnded);
    }

    #[test]
    fn an_export_of_replaced_volumes_ends_and_is_not_sealed() {
        let mut state = fixture();
        assert_eq!(supervise(&view(&state)), None);
        state.1.volumes = Some([("scsi0".to_owned(), "b".to_owned())].into());
        assert_eq!(serve(&view(&state), "hp1", SEAL, ExportId(2)), Err(Error::ExportEnded));
        assert_eq!(supervise(&view(&state)), Some(Step::End));
        let stale = state.0.stale(Cause::CopyReplaced, 9);
        assert_eq!(supervise(&View { export: None, ..view(&state) }), Some(Step::Commit(stale)));
    }

    #[test]
    fn a_former_primary_exports_nothing_until_its_qemu_has_exited() {
        let state = fixture();
        let former = View { has_vm: true, ..view(&state) };
        assert_eq!(serve(&former, "hp1", OPEN, ExportId(2)), Err(Error::VmAlive { node: "hp2".into() }));
        let source = View { node: "hp1", is_migrating: true, ..former };
        assert!(serve(&source, "hp2", OPEN, ExportId(2)).is_ok());
    }

    #[test]
    fn an_offline_storage_or_a_missing_volume_does_not_make_the_replica_stale() {
        let mut state = fixture();
        for volumes in [None, Some(VolumeIdentity::new())] {
            state.1.volumes = volumes;
            assert_eq!(supervise(&View { export: None, ..view(&state) }), None);
        }
    }

    #[test]
    fn a_copy_without_a_stamp_is_not_trusted_but_an_operator_can_promote_it() {
        let mut state = fixture();
        state.1.stamp = None;
        let Some(Step::Commit(next)) = supervise(&view(&state)) else { panic!("it stays current") };
        assert_eq!(next.state, State::Stale);
        assert!(crate::promotion::force(&next, 9).is_ok());
    }

    #[test]
    fn the_former_primary_of_a_forced_promotion_is_not_overwritten() {
        let mut state = fixture();
        state.0.is_diverged = true;
        assert_eq!(
            serve(&view(&state), "hp1", OPEN, ExportId(2)),
            Err(Error::Diverged { node: "hp2".into() })
        );
    }

    #[test]
    fn a_copy_from_a_discarded_history_is_not_overwritten() {
        let mut state = fixture();
        state.1.stamp = state.1.new_stamp(2);
        let expected = Error::InvalidCopy { node: "hp2".into(), mismatch: Mismatch::Newer };
        assert_eq!(serve(&view(&state), "hp1", OPEN, ExportId(2)), Err(expected));
    }
}

//! The facts about a history that rank it against another one after a fork (`fork.rs`), and their encodings.
//!
//! See `services/config-store/core/README.md`, "Two histories".

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut as _, Bytes, BytesMut};
use quorate_types::NodeId;

use crate::{
    anchor::Anchors,
    authorship::is_user_change,
    epoch::Epoch,
    log::{Change, Log},
    message::MemberState,
    tree::{COROSYNC_CONF, Step},
    wire::{Put, Reader, WireError},
};

/// The first byte of an encoded lineage. Each format appends fields to the one before it, and earlier ones are only read.
const FORMAT: u8 = 4;
/// Beyond this, the oldest are dropped. The lineage is stored with every batch.
const EARLIER_OVERRIDES_MAX: usize = 32;
/// Key of the lineage in [`Space::Meta`](crate::Space::Meta). Releases up to 0.2.0 ignore it.
pub(crate) const LINEAGE_KEY: &[u8] = b"lineage";
const NODES_MAX: usize = 4096;
/// Set beside a report's witness flag if the fields about corosync.conf follow.
const HAS_CONF: u8 = 2;
/// The flag for [`Report::has_kept_vote`].
const HAS_KEPT_VOTE: u8 = 4;
/// The flag for [`Report::is_overriding`].
const IS_OVERRIDING: u8 = 8;
/// The caller that stores a local corosync.conf that overrides the quorum. clusterd also recognizes an override by it.
pub const OVERRIDING_CALLER: &str = "configd:override";
/// The digest of an overriding corosync.conf that another member has, and that this node knows only by its effect on the votes.
pub const REMOTE_EDIT: u64 = 0;

/// A summary of one history. A replica that adopts a history adopts its lineage.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Lineage {
    /// The version up to which changes have been counted.
    pub version: u64,
    /// A lower bound of the version that the cluster has committed. Standalone writes never raise it.
    pub committed: u64,
    /// The number of transactions with users' changes.
    pub user_changes: u64,
    /// The version of the last of them.
    pub last_user_change: u64,
    /// The last epoch in which an override gave up nodes, and the last version before that override.
    pub last_override: Option<(Epoch, u64)>,
    /// The nodes that the active override has given up and that have not returned.
    pub given_up: BTreeSet<NodeId>,
    /// Identifies the local corosync.conf that caused the last override, unless the cluster has returned to the file before it.
    pub local_edit: Option<u64>,
    /// Where each node last had this history.
    pub(crate) anchors: Anchors,
    /// The version after which this lineage has missed no override, and a digest of the history up to it.
    pub(crate) origin: Option<(u64, u64)>,
    /// The previous values of `last_override`, oldest first and without a gap.
    pub(crate) earlier_overrides: Vec<Option<(Epoch, u64)>>,
}

impl Lineage {
    pub(crate) fn record_override(&mut self, epoch: Epoch, version: u64) {
        let previous = self.last_override.replace((epoch, version));
        if previous != self.last_override {
            if self.earlier_overrides.len() == EARLIER_OVERRIDES_MAX {
                self.earlier_overrides.remove(0);
            }
            self.earlier_overrides.push(previous);
        }
    }

    /// The versions of the overrides since `last_override` last had a value that `other` had too; none if that is unknown.
    pub(crate) fn overrides_since(&self, other: &Self) -> impl Iterator<Item = u64> {
        let values = |it: &Self| [&it.earlier_overrides[..], &[it.last_override]].concat();
        let (ours, theirs) = (values(self), values(other));
        let shared = ours.iter().rposition(|value| theirs.contains(value)).unwrap_or(ours.len());
        ours.into_iter().skip(shared + 1).flatten().map(|(_, version)| version)
    }

    /// Counts the log's new records. `steps` is the transaction that made them, or empty.
    pub(crate) fn follow(&mut self, log: &Log, steps: &[Step]) {
        // Versions that the log no longer has may have been users' changes.
        let compacted = log.first().saturating_sub(1);
        if compacted > self.version {
            self.user_changes = self.user_changes.saturating_add(compacted - self.version);
            self.last_user_change = compacted;
            self.origin = None;
        }
        let changes: Vec<&Change> = log.after(self.version).map(|record| &record.change).collect();
        for transaction in changes.split_inclusive(|change| !change.more) {
            if let [change] = transaction
                && change.path.as_str() == COROSYNC_CONF
                && change.caller.as_deref() == Some(OVERRIDING_CALLER)
                && let Some(record) = log.get(change.version)
            {
                // Not also a user's change, or this side would outrank the majority's users without any write of its own.
                self.record_override(record.epoch, change.version.saturating_sub(1));
            } else if is_user_change(transaction, steps) {
                self.user_changes = self.user_changes.saturating_add(1);
                self.last_user_change = transaction[transaction.len() - 1].version;
            }
        }
        self.version = log.tip();
    }

    /// The lineage of an epoch that begins at `version`, given the participants' reports.
    fn begin<'a>(mut self, epoch: Epoch, version: u64, reports: impl Iterator<Item = &'a Report>) -> Self {
        let overriding = reports.filter(|report| !report.overridden.is_empty());
        let Some(report) = overriding.max_by_key(|report| report.asserts_override) else {
            self.given_up.clear();
            return self;
        };
        if report.asserts_override && !report.overridden.is_subset(&self.given_up) {
            self.record_override(epoch, version);
            self.given_up.clone_from(&report.overridden);
            self.local_edit = None;
        }
        self.given_up.retain(|node| report.overridden.contains(node));
        self
    }

    /// Records an override in the epoch that begins at `version` if a participant's local corosync.conf overrides the winner's
    /// stored one. A participant that has compared it with an outdated copy does not count.
    ///
    /// An override that continues with the same edit is not recorded again unless this round gives up nodes. A node that merely
    /// went offline would otherwise rank as given up. A [`REMOTE_EDIT`] counts only if no other report explains the quorum.
    fn with_local_override<'a>(
        mut self,
        epoch: Epoch,
        version: u64,
        winner: Option<&Report>,
        reports: impl Iterator<Item = &'a Report>,
    ) -> Self {
        let stored = winner.map(|report| report.conf_version);
        let is_stored = self.last_override.is_some_and(|(_, since)| Some(since) < stored);
        let reports: Vec<&Report> = reports.collect();
        let (remote, mut overriding): (Vec<&Report>, Vec<&Report>) = reports
            .iter()
            .filter(|report| report.edit_digest.is_some() && Some(report.conf_version) == stored)
            .partition(|report| report.edit_digest == Some(REMOTE_EDIT));
        if overriding.is_empty() && !remote.is_empty() && reports.iter().all(|it| it.overridden.is_empty()) {
            let continues = self.local_edit.is_some() && !is_stored;
            // The edited node takes no part, so it may have a history of its own.
            let is_inherited = remote.len() == reports.len();
            // A node that has missed a change, such as a join, passes on the expected votes of its older file.
            let has_older_file =
                reports.iter().any(|it| it.conf_version > 0 && Some(it.conf_version) < stored);
            if has_older_file
                || ((continues || is_inherited) && !remote.iter().any(|report| report.asserts_override))
            {
                return self;
            }
            overriding = remote;
        }
        let Some(first) = overriding.first() else {
            self.local_edit = self.local_edit.filter(|_| is_stored);
            return self;
        };
        // Participants' files may differ, and the same edit of a later stored file is another override.
        let digests: BTreeSet<u64> = overriding.iter().filter_map(|report| report.edit_digest).collect();
        let edit = Some(digests.into_iter().fold(first.conf_version, u64::wrapping_add));
        if self.local_edit != edit || overriding.iter().any(|report| report.asserts_override) {
            self.record_override(epoch, version);
            self.local_edit = edit;
        }
        self
    }

    /// The lineage of the epoch that these `states` begin with the winner's state `target`. It records their overrides, and where
    /// each of the `members` has this history. A lineage without an origin starts there.
    pub(crate) fn of_epoch(
        self,
        epoch: Epoch,
        target: &MemberState,
        states: &BTreeMap<NodeId, MemberState>,
        members: &[NodeId],
    ) -> Self {
        let reports = states.values().filter_map(|state| state.report.as_deref());
        let next = self.begin(epoch, target.version, reports.clone());
        let mut next = next.with_local_override(epoch, target.version, target.report.as_deref(), reports);
        next.anchors.begin(&target.epochs, target.version, &states.keys().copied().collect(), members);
        let digest = u64::from_le_bytes(std::array::from_fn(|index| target.chain[index]));
        next.origin.get_or_insert((target.version, digest));
        next
    }

    /// The stored form, for a replica in `epoch`.
    pub(crate) fn to_stored(&self, epoch: Epoch) -> Bytes {
        let mut out = self.encode();
        out.put_epoch(epoch);
        self.encode_appended(&mut out);
        out.freeze()
    }

    /// The lineage of a loaded replica. It is rebuilt from the log unless the stored one matches: an older release may have
    /// changed the store since.
    pub(crate) fn load(stored: Option<Bytes>, epoch: Epoch, log: &Log) -> Self {
        let decode = |bytes| {
            let mut reader = Reader::new(bytes);
            let (mut lineage, format) = Self::decode(&mut reader).ok()?;
            let stored_in = reader.epoch().ok()?;
            lineage.decode_appended(format, &mut reader).ok()?;
            (stored_in == epoch && lineage.version == log.tip()).then_some(lineage)
        };
        let mut lineage = stored.and_then(decode).unwrap_or_default();
        lineage.follow(log, &[]);
        lineage
    }

    fn encode(&self) -> BytesMut {
        let mut out = BytesMut::with_capacity(96);
        out.put_u8(FORMAT);
        for number in [self.version, self.committed, self.user_changes, self.last_user_change] {
            out.put_u64_le(number);
        }
        put_override(&mut out, self.last_override);
        out.put_nodes(&Vec::from_iter(self.given_up.iter().copied()));
        out
    }

    /// Writes the fields that formats 2 to 4 have added. They follow the fields of the stored record or of the report.
    fn encode_appended(&self, out: &mut BytesMut) {
        out.put_optional(self.local_edit, BytesMut::put_u64_le);
        self.anchors.encode(out);
        out.put_optional(self.origin, |out, (version, digest)| {
            out.put_u64_le(version);
            out.put_u64_le(digest);
        });
        out.put_count(self.earlier_overrides.len());
        self.earlier_overrides.iter().for_each(|value| put_override(out, *value));
    }

    /// Reads the fields of format 1, and returns them with the format.
    fn decode(reader: &mut Reader) -> Result<(Self, u8), WireError> {
        let format = reader.u8()?;
        if format == 0 {
            return Err(WireError::Unknown { what: "lineage format", value: format.into() });
        }
        let lineage = Self {
            version: reader.u64()?,
            committed: reader.u64()?,
            user_changes: reader.u64()?,
            last_user_change: reader.u64()?,
            last_override: read_override(reader)?,
            given_up: reader.nodes(NODES_MAX)?.into_iter().collect(),
            ..Self::default()
        };
        Ok((lineage, format))
    }

    fn decode_appended(&mut self, format: u8, reader: &mut Reader) -> Result<(), WireError> {
        if format >= 2 {
            self.local_edit = reader.optional("local edit", Reader::u64)?;
        }
        if format >= 3 {
            self.anchors = Anchors::decode(reader)?;
            self.origin = reader.optional("origin", |reader| Ok((reader.u64()?, reader.u64()?)))?;
        }
        if format >= 4 {
            self.earlier_overrides =
                reader.list("earlier overrides", 1, EARLIER_OVERRIDES_MAX, read_override)?;
        }
        Ok(())
    }
}

fn put_override(out: &mut BytesMut, value: Option<(Epoch, u64)>) {
    out.put_optional(value, |out, (epoch, version)| {
        out.put_epoch(epoch);
        out.put_u64_le(version);
    });
}

fn read_override(reader: &mut Reader) -> Result<Option<(Epoch, u64)>, WireError> {
    reader.optional("override", |reader| Ok((reader.epoch()?, reader.u64()?)))
}

/// The second part of a [`MemberState`](crate::MemberState).
///
/// It precedes the `State` message as a `Piece` without recipients, which older releases drop silently. They would reject a
/// longer `State`, and after a restart the sender does not know their levels yet.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    /// The sender's history.
    pub lineage: Lineage,
    /// The absent nodes if the expected votes are overridden, else empty.
    pub overridden: BTreeSet<NodeId>,
    /// The override was meant for this round: the sender has not merely inherited it from an earlier ring.
    pub asserts_override: bool,
    /// The sender has held the QDevice's vote without a gap since an epoch in which it took part.
    pub is_witness: bool,
    /// The sender is a witness, or is about to be one. This flag affects availability only.
    pub has_kept_vote: bool,
    /// The sender wrote with lowered expected votes, and the group includes all that wrote with it.
    pub is_overriding: bool,
    /// The version of the entry corosync.conf in the sender's tree; 0 if there is none.
    pub conf_version: u64,
    /// The digest of the sender's local file, if the ring is quorate only because it overrides that entry; or [`REMOTE_EDIT`].
    pub edit_digest: Option<u64>,
}

impl Report {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = self.lineage.encode();
        out.put_nodes(&Vec::from_iter(self.overridden.iter().copied()));
        out.put_u8(self.asserts_override.into());
        let has_conf = self.conf_version != 0 || self.edit_digest.is_some();
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        out.put_u8(
            u8::from(self.is_witness)
                | flag(has_conf, HAS_CONF)
                | flag(self.has_kept_vote, HAS_KEPT_VOTE)
                | flag(self.is_overriding, IS_OVERRIDING),
        );
        if has_conf {
            out.put_u64_le(self.conf_version);
            out.put_optional(self.edit_digest, BytesMut::put_u64_le);
        }
        self.lineage.encode_appended(&mut out);
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(bytes);
        let (mut lineage, format) = Lineage::decode(&mut reader)?;
        let overridden = reader.nodes(NODES_MAX)?.into_iter().collect();
        let (asserts_override, flags) = (reader.flag("gives up")?, reader.u8()?);
        let (conf_version, edit_digest) = match flags & HAS_CONF {
            0 => (0, None),
            _ => (reader.u64()?, reader.optional("overrides corosync.conf", Reader::u64)?),
        };
        lineage.decode_appended(format, &mut reader)?;
        Ok(Self {
            lineage,
            overridden,
            asserts_override,
            is_witness: flags & 1 != 0,
            has_kept_vote: flags & HAS_KEPT_VOTE != 0,
            is_overriding: flags & IS_OVERRIDING != 0,
            conf_version,
            edit_digest,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{EPOCHS_MAX, Epochs, quorum::tests::node};

    const FORMAT_1: &[u8] = include_bytes!("../tests/data/lineage-v1");
    const FORMAT_2: &[u8] = include_bytes!("../tests/data/lineage-v2");
    const FORMAT_3: &[u8] = include_bytes!("../tests/data/lineage-v3");
    const FORMAT_4: &[u8] = include_bytes!("../tests/data/lineage-v4");

    fn epoch(seq: u64) -> Epoch {
        Epoch { seq, rep: 1, round: 0 }
    }

    fn sample() -> Lineage {
        Lineage {
            version: 90,
            committed: 89,
            user_changes: 7,
            last_user_change: 40,
            last_override: Some((epoch(8), 50)),
            given_up: [2, 3].map(node).into(),
            local_edit: None,
            anchors: Anchors::default(),
            origin: None,
            earlier_overrides: Vec::new(),
        }
    }

    /// Checks that a fixture has this lineage, and that the lineage is stored and reported in the current format without a loss.
    fn assert_is_read_and_rewritten(fixture: &'static [u8], lineage: Lineage) {
        let load = |stored| Lineage::load(Some(stored), epoch(12), &Log::new(90, [0; 32]));
        assert_eq!(load(fixture.into()), lineage);
        let stored = lineage.to_stored(epoch(12));
        assert_eq!(stored[0], FORMAT);
        assert!(stored[1..].starts_with(&fixture[1..]), "a later format only appends fields");
        assert_eq!(load(stored), lineage);

        let report = Report { lineage, ..Report::default() };
        assert_eq!(Report::decode(report.encode()), Ok(report));
    }

    #[test]
    fn format_1_is_read() {
        assert_is_read_and_rewritten(FORMAT_1, sample());
    }

    #[test]
    fn format_2_appends_the_local_edit() {
        assert_is_read_and_rewritten(FORMAT_2, Lineage { local_edit: Some(77), ..sample() });
    }

    #[test]
    fn format_3_appends_the_anchors_and_the_origin() {
        let table = Epochs::new((1_u64..).take(EPOCHS_MAX).map(|seq| (epoch(seq), seq + 1)).collect());
        let mut lineage = Lineage { origin: Some((1, 77)), ..sample() };
        for (id, version) in [(2, 1), (1, 90)] {
            lineage.anchors.begin(&table, version, &[node(id)].into(), &[node(id)]);
        }
        assert_is_read_and_rewritten(FORMAT_3, lineage);
    }

    #[test]
    fn format_4_appends_the_earlier_overrides_and_is_written() {
        let lineage = Lineage { earlier_overrides: vec![None, Some((epoch(4), 30))], ..sample() };
        assert_eq!(lineage.to_stored(epoch(12)), FORMAT_4);
        assert_is_read_and_rewritten(FORMAT_4, lineage);
    }

    /// Release 0.2.1 reports a lineage in the lowest format that holds it, which is usually 3.
    #[test]
    fn a_report_in_format_3_is_read() {
        let report = Report { lineage: Lineage { origin: Some((1, 77)), ..sample() }, ..Report::default() };
        let current = report.encode();
        let without_earlier_overrides = [&[3], &current[1..current.len() - 4]].concat();
        assert_eq!(Report::decode(without_earlier_overrides.into()), Ok(report));
    }

    #[test]
    fn an_override_that_the_other_lineage_has_dropped_does_not_count_as_unshared() {
        let after = |count| {
            let mut lineage = Lineage::default();
            (1..=count).for_each(|seq| lineage.record_override(epoch(seq), seq));
            lineage
        };
        for (stale, current, first) in [(0, 32, Some(1)), (0, 33, None), (20, 40, Some(21)), (2, 40, None)] {
            let (stale, current) = (after(stale), after(current));
            assert_eq!(stale.overrides_since(&current).next(), None);
            assert_eq!(current.overrides_since(&stale).next(), first);
        }
    }

    #[test]
    fn a_record_that_an_older_release_left_behind_is_rebuilt() {
        for (seq, version) in [(16, 90), (12, 95)] {
            let lineage = Lineage::load(Some(FORMAT_1.into()), epoch(seq), &Log::new(version, [0; 32]));
            assert_eq!((lineage.committed, lineage.last_override), (0, None));
            assert_eq!(lineage.last_user_change, version);
        }
    }

    #[test]
    fn a_lineage_that_misses_versions_loses_its_origin() {
        for (version, expected) in [(90, Some((1, 77))), (95, None)] {
            let mut lineage = Lineage { origin: Some((1, 77)), ..sample() };
            lineage.follow(&Log::new(version, [0; 32]), &[]);
            assert_eq!(lineage.origin, expected, "version {version}");
        }
    }

    #[test]
    fn an_override_is_recorded_only_when_it_gives_up_more_nodes() {
        let mut lineage = Lineage::default();
        for (seq, absent, asserts_override, recorded) in [
            (1, &[4, 5][..], true, 1),
            (2, &[3, 4, 5], false, 1),
            (3, &[5], true, 1),
            (4, &[4, 5], true, 4),
            (5, &[], true, 4),
            (6, &[5], false, 4),
            (7, &[5], true, 7),
        ] {
            let overridden = absent.iter().copied().map(node).collect();
            let report = Report { overridden, asserts_override, ..Report::default() };
            lineage = lineage.begin(epoch(seq), seq, [&report].into_iter());
            assert_eq!(lineage.last_override, Some((epoch(recorded), recorded)), "epoch {seq}");
        }
    }

    #[test]
    fn a_local_file_is_an_override_only_of_the_winners_corosync_conf() {
        let winner = Report { conf_version: 7, ..Report::default() };
        for (conf_version, edit_digest, expected) in
            [(7, Some(100), Some((epoch(4), 20))), (7, None, None), (5, Some(100), None)]
        {
            let other = Report { conf_version, edit_digest, ..Report::default() };
            let reports = [&winner, &other].into_iter();
            let lineage = Lineage::default().with_local_override(epoch(4), 20, Some(&winner), reports);
            assert_eq!(lineage.last_override, expected, "{other:?}");
        }
    }

    fn edited(conf_version: u64, edit_digest: Option<u64>) -> Report {
        Report { conf_version, edit_digest, ..Report::default() }
    }

    /// The lineage after one epoch for each report. Epoch `n` begins at version `10 * n`.
    fn after_rounds(reports: &[Report]) -> Lineage {
        (1_u64..).zip(reports).fold(Lineage::default(), |lineage, (seq, report)| {
            let lineage = lineage.begin(epoch(seq), 10 * seq, [report].into_iter());
            lineage.with_local_override(epoch(seq), 10 * seq, Some(report), [report].into_iter())
        })
    }

    #[test]
    fn a_local_override_that_continues_keeps_its_version() {
        let first = || edited(7, Some(100));
        for (case, reports, seq) in [
            ("continued", [first(), first(), first()], 1),
            (
                "all expected votes take part",
                [first(), first(), Report { asserts_override: true, ..first() }],
                3,
            ),
            ("interrupted", [first(), edited(7, None), first()], 3),
            ("of an earlier stored file", [first(), first(), edited(25, Some(100))], 3),
            ("a second edit", [first(), edited(7, Some(200)), edited(7, Some(200))], 2),
        ] {
            assert_eq!(after_rounds(&reports).last_override, Some((epoch(seq), 10 * seq)), "{case}");
        }
    }

    #[test]
    fn a_remote_edit_counts_only_if_a_participant_may_have_it_and_has_not_reported() {
        let remote = edited(7, Some(REMOTE_EDIT));
        for (case, other, expected) in [
            ("no quorum view", edited(7, None), Some(7)),
            ("the edited node", edited(7, Some(100)), Some(107)),
            ("a node that missed a change of the file", edited(5, None), None),
            ("unedited too", remote.clone(), None),
            ("pvecm expected", Report { overridden: [node(3)].into(), ..edited(7, None) }, None),
        ] {
            let reports = [&remote, &other].into_iter();
            let lineage = Lineage::default().with_local_override(epoch(4), 20, Some(&remote), reports);
            assert_eq!(lineage.local_edit, expected, "{case}");
        }
    }

    #[test]
    fn a_local_edit_lasts_until_it_is_withdrawn_or_another_override_follows() {
        let forced = Report { overridden: [node(3)].into(), asserts_override: true, ..edited(15, None) };
        for (case, next, expected) in [
            ("stored", edited(15, None), Some(107)),
            ("withdrawn", edited(7, None), None),
            ("forced", forced, None),
        ] {
            assert_eq!(after_rounds(&[edited(7, Some(100)), next]).local_edit, expected, "{case}");
        }
    }

    proptest! {
        #[test]
        fn a_report_round_trips_and_is_rejected_when_truncated(
            (version, asserts_override, is_witness) in any::<(u64, bool, bool)>(),
            (has_kept_vote, is_overriding) in any::<(bool, bool)>(),
            (conf_version, edit_digest, local_edit) in (0..3_u64, any::<Option<u64>>(), any::<Option<u64>>()),
            overridden in prop::collection::btree_set((1..9_u32).prop_map(node), 0..4),
            cut: prop::sample::Index,
        ) {
            let lineage = Lineage { version, local_edit, ..sample() };
            let report = Report {
                lineage, overridden, asserts_override, is_witness, has_kept_vote, is_overriding, conf_version, edit_digest,
            };
            let bytes = report.encode();
            prop_assert!(Report::decode(bytes.slice(..cut.index(bytes.len()))).is_err());
            prop_assert_eq!(Report::decode(bytes), Ok(report));
        }
    }
}

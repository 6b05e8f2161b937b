//! Counters of a replica; the driver copies them to its metrics.

/// Counts since the replica was loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stats {
    /// Operations recognised as repetitions.
    pub operations_repeated: u64,
    /// Operations dropped because they were meant for another epoch; their originators send them again.
    pub operations_of_other_epochs: u64,
    /// Barriers passed.
    pub barriers: u64,
    /// Messages that could not be read.
    pub messages_malformed: u64,
    /// Messages of nodes that are not in the group.
    pub messages_of_non_members: u64,
    /// Messages of other rounds or in other phases than they are meant for.
    pub messages_out_of_place: u64,
    /// Rounds of synchronisation that began.
    pub rounds_started: u64,
    /// Rounds that ended with a new epoch.
    pub epochs_begun: u64,
    /// Times that the group went on without this replica.
    pub times_left_out: u64,
    /// Times that this replica gave up its vote to catch up.
    pub demotions: u64,
    /// Rounds that this replica restarted without slow or far-behind members.
    pub rounds_narrowed: u64,
    /// Epochs that this replica entered at their beginning, though it was left out of the round.
    pub epochs_followed: u64,
    /// Snapshots taken for learners.
    pub snapshots_served: u64,
    /// Snapshots adopted as a learner; they count as `indexes_adopted` too.
    pub snapshots_adopted: u64,
    /// Bytes of transfers sent.
    pub transfer_bytes_sent: u64,
    /// Bytes of transfers received.
    pub transfer_bytes_received: u64,
    /// States taken over as what changed since the own version.
    pub deltas_adopted: u64,
    /// States taken over by comparing indexes.
    pub indexes_adopted: u64,
    /// Conflict copies kept.
    pub conflicts_kept: u64,
    /// Conflict copies kept that hold users' acknowledged changes.
    pub conflicts_to_review: u64,
    /// Trees of equal history that were not the same.
    pub divergences: u64,
    /// Batches handed to the store.
    pub batches: u64,
    /// Bytes of keys and values in them.
    pub batch_bytes: u64,
}

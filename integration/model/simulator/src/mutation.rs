//! Deliberate bugs in the glue, to prove that the checkers would catch them in a core.
//!
//! A checker that never fails proves nothing. Each mutation breaks one promise at the place where a core
//! meets the world; `tests/mutations.rs` runs seeds with each and expects the matching
//! checker to speak up. They are ordinary values, so the very code that passes the seeds is tested.
//! Those that need a certain story to show are run with it, most in `tests/store.rs`.

/// One deliberate bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, clap::ValueEnum)]
pub enum Mutation {
    /// Now and then one node does not pass on a message that it delivered.
    DropDelivery,
    /// Now and then one node passes on two messages in the wrong order.
    SwapDeliveries,
    /// Now and then one node passes on a message twice.
    DuplicateDelivery,
    /// Now and then one node passes on a message with one bit flipped.
    CorruptDelivery,
    /// Now and then one node passes on a message as if it had an earlier place.
    MisplaceDelivery,
    /// Now and then one node passes on a message only after the next ring is installed.
    DeliverAfterChange,
    /// Now and then a message that was accepted is never sent.
    LoseOwn,
    /// Rings are reported without the node itself.
    LeaveSelfOut,
    /// The transitional configuration is reported with those who left.
    LeftCameAlong,
    /// Now and then the token says that all have everything.
    RaiseAru,
    /// Now and then the token goes back by a message.
    LowerTokenSeq,
    /// Now and then a second token leaves after the first.
    ForkToken,
    /// Every token is received as if all had everything.
    ReleaseEarly,
    /// The representative takes the commit token for returned as soon as it has sent it.
    SkipCommitRound,
    /// Every other join names nobody as failed.
    ForgetFailed,
    /// Joins are not received.
    IgnoreJoins,
    /// Safe delivery is no more than agreed delivery.
    SafeIsAgreed,
    /// While a new ring synchronises, a safe message goes straight back to its sender.
    SafeBeforeInstalled,
    /// membershipd always finds an empty ring-sequence file.
    ReuseRingSeq,
    /// The ring sequence is reported as stored before it is.
    RingSeqBeforeDurable,
    /// A node takes its own feature level for that of the ring.
    LevelOfOneself,
    /// quorumd says that every ring is quorate.
    IgnoreQuorum,
    /// The store's writes are reported as stored before they are.
    StoreBeforeDurable,
    /// The store's writes never reach the disk, but are reported as stored.
    SkipStore,
    /// Of the last batch that survives a crash only the first half does.
    TearBatch,
    /// What the store's batches remove stays on the disk.
    KeepRemoved,
    /// Now and then one replica misses a message of its group.
    DropStoreMessage,
    /// configd answers a write as soon as it has handed it over.
    AcknowledgeAtOnce,
    /// configd answers a linearizable read with what it has, without asking the group.
    ReadAtOnce,
    /// configd sends only the first operation of a transaction.
    TearTransaction,
    /// configd gives a request that is repeated an id of its own.
    ForgetRequestId,
    /// What loses against the cluster's history is in no conflict copy.
    DropConflictCopy,
    /// Now and then watchers are not told of changes.
    SkipWatchers,
    /// The highest version wins a round, whatever its epoch.
    VersionWins,
    /// A replica with a new disk counts as one that remembers.
    TrustBlank,
    /// The QDevice's vote suffices for writing, whatever the node has missed.
    TrustDeviceVote,
    /// A node takes the QDevice's vote for unbroken as long as quorumd runs.
    IgnoreVoteGaps,
    /// Of two histories, the one with the higher ring sequence wins.
    RingDecides,
    /// Epochs do not record overrides.
    ForgetOverride,
    /// A node that is alone in its ring writes whenever it is quorate, with a QDevice or `two_node`.
    TrustLoneNode,
    /// configd stays in its group although its disk blocks the others.
    StayInGroup,
    /// Now and then a write that happened is answered as refused.
    RefuseDone,
    /// Now and then a write is answered twice.
    AnswerTwice,
    /// Now and then an answer names the version before the write's own.
    EarlierVersion,
    /// Now and then a report of what is on disk names another tree.
    ReportOtherTree,
    /// A hint of one member counts as one of each.
    HintOfAll,
    /// A round waits for its slowest member.
    WaitForStragglers,
    /// The ring keeps a member however badly it passes the token.
    NoQuarantine,
    /// Guards and guestd let HA guests outlive the node's lease.
    NoGuards,
    /// Guards kill a VM instead of suspending it.
    KillOnExpiry,
    /// After an expiry, had continues its guests without reading their leases.
    ResumeBlindly,
    /// had does not wait for the replica of a node that has returned.
    IgnoreUnsynced,
    /// The manager does not wait for a node that the ring is readmitting.
    IgnoreReadmission,
    /// had abandons a renewal that could still save the lease.
    RetryRenewalEarly,
    /// had lets a renewal age in configd's queue while the replicas synchronize.
    KeepUnsentRenewal,
    /// had lets its lease expire while the replica is a learner.
    NoTouch,
    /// After an outage, the manager does not wait for the nodes that return last.
    NoGrace,
    /// had counts a start without its storage as failed.
    GiveUpOnStorage,
    /// had omits the exempt guests from the guards' lease.
    DropExemptions,
    /// had treats a quorum by override as an ordinary partial one.
    OverlookOverride,
    /// had keeps the usual lease while its host shuts down.
    NoLeaseExtension,
    /// A takeover overwrites the replication record, whatever its version.
    PromoteUnchecked,
    /// had does not see `ha/rules.cfg`.
    IgnoreRules,
    /// had does not know the memory of any node.
    IgnoreMemory,
    /// The update takes a node that is still draining for drained.
    AssumeDrained,
    /// The update takes offline nodes for healthy.
    AssumeHealthy,
    /// The update goes on without ending a node's maintenance.
    SkipReturn,
    /// A node forgets an update command that a crash has interrupted.
    ForgetJob,
    /// The floating address has no kernel lifetime.
    KeepAddress,
}

impl Mutation {
    /// All of them.
    pub const ALL: [Self; 69] = [
        Self::DropDelivery,
        Self::SwapDeliveries,
        Self::DuplicateDelivery,
        Self::CorruptDelivery,
        Self::MisplaceDelivery,
        Self::DeliverAfterChange,
        Self::LoseOwn,
        Self::LeaveSelfOut,
        Self::LeftCameAlong,
        Self::RaiseAru,
        Self::LowerTokenSeq,
        Self::ForkToken,
        Self::ReleaseEarly,
        Self::SkipCommitRound,
        Self::ForgetFailed,
        Self::IgnoreJoins,
        Self::SafeIsAgreed,
        Self::SafeBeforeInstalled,
        Self::ReuseRingSeq,
        Self::RingSeqBeforeDurable,
        Self::LevelOfOneself,
        Self::IgnoreQuorum,
        Self::StoreBeforeDurable,
        Self::SkipStore,
        Self::TearBatch,
        Self::KeepRemoved,
        Self::DropStoreMessage,
        Self::AcknowledgeAtOnce,
        Self::ReadAtOnce,
        Self::TearTransaction,
        Self::ForgetRequestId,
        Self::DropConflictCopy,
        Self::SkipWatchers,
        Self::VersionWins,
        Self::TrustBlank,
        Self::TrustDeviceVote,
        Self::IgnoreVoteGaps,
        Self::RingDecides,
        Self::ForgetOverride,
        Self::TrustLoneNode,
        Self::StayInGroup,
        Self::RefuseDone,
        Self::AnswerTwice,
        Self::EarlierVersion,
        Self::ReportOtherTree,
        Self::HintOfAll,
        Self::WaitForStragglers,
        Self::NoQuarantine,
        Self::NoGuards,
        Self::KillOnExpiry,
        Self::ResumeBlindly,
        Self::IgnoreUnsynced,
        Self::IgnoreReadmission,
        Self::RetryRenewalEarly,
        Self::KeepUnsentRenewal,
        Self::NoTouch,
        Self::NoGrace,
        Self::GiveUpOnStorage,
        Self::DropExemptions,
        Self::OverlookOverride,
        Self::NoLeaseExtension,
        Self::PromoteUnchecked,
        Self::IgnoreRules,
        Self::IgnoreMemory,
        Self::AssumeDrained,
        Self::AssumeHealthy,
        Self::SkipReturn,
        Self::ForgetJob,
        Self::KeepAddress,
    ];
}

//! One snapshot transfer on the learner's side: first the index, then the entries that differ.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use quorate_types::NodeId;

use super::{backlog::Backlog, pace::Pace};
use crate::{
    batch::BatchBuilder,
    fetch::{Chunk, Header, Query},
    replica::staging::Staging,
    transfer::Received,
    tree::Tree,
    wire::WireError,
};

/// How a snapshot differs from the learner's tree.
#[derive(Debug)]
pub(super) struct Difference {
    /// Entries that are new or changed.
    pub(super) wanted: Vec<u64>,
    /// Entries that are gone.
    pub(super) surplus: Vec<u64>,
    /// The wanted entries that were neither staged before nor requested yet.
    unrequested: VecDeque<u64>,
}

/// The transfer of one snapshot.
#[derive(Debug)]
pub(super) struct Download {
    pub(super) id: u64,
    pub(super) source: NodeId,
    /// When the last request was sent.
    pub(super) requested: Instant,
    /// How long the ring took to deliver the request for the snapshot; zero until then.
    pub(super) delivery: Duration,
    /// Its response has arrived.
    pub(super) is_open: bool,
    pub(super) pace: Pace,
    /// When the outstanding request times out.
    pub(super) deadline: Option<Instant>,
    /// Starts at the position in the total order at which the snapshot is taken.
    pub(super) backlog: Option<Backlog>,
    pub(super) header: Option<Header>,
    pub(super) received: Received,
    /// Once the index is complete.
    pub(super) difference: Option<Difference>,
    is_in_stream: bool,
}

impl Download {
    /// A transfer whose first request is outstanding.
    pub(super) fn new(id: u64, source: NodeId, pace: Pace, requested: Instant, deadline: Instant) -> Self {
        Self {
            id,
            source,
            requested,
            delivery: Duration::ZERO,
            is_open: false,
            pace,
            deadline: Some(deadline),
            backlog: None,
            header: None,
            received: Received::default(),
            difference: None,
            is_in_stream: true,
        }
    }

    /// Handles the response to the outstanding request.
    pub(super) fn receive(
        &mut self,
        chunk: Chunk,
        own: &Tree,
        staging: &mut Staging,
        builder: &mut BatchBuilder,
    ) -> Result<(), WireError> {
        self.deadline = None;
        self.header = self.header.take().or(chunk.header);
        self.is_in_stream = !chunk.last;
        self.received.add(&chunk.bytes)?;
        self.received.entries.drain(..).for_each(|entry| staging.add(builder, own, entry));
        if chunk.last && self.difference.is_none() {
            let (wanted, surplus) = self.received.compare(own);
            let index = BTreeMap::from_iter(std::mem::take(&mut self.received.index));
            staging.retain(builder, |entry| index.get(&entry.inode()) == Some(entry.hash()));
            let unrequested = wanted.iter().copied().filter(|inode| staging.get(*inode).is_none()).collect();
            self.difference = Some(Difference { wanted, surplus, unrequested });
        }
        Ok(())
    }

    pub(super) fn is_complete(&self) -> bool {
        !self.is_in_stream
            && self.difference.as_ref().is_some_and(|difference| difference.unrequested.is_empty())
    }

    /// The next request of a transfer that is not complete.
    pub(super) fn next_query(&mut self) -> Query {
        let bytes_max = self.pace.piece_bytes();
        match &mut self.difference {
            Some(Difference { unrequested, .. }) if !self.is_in_stream => {
                self.is_in_stream = true;
                // The request crosses the same link, so it is no larger than a piece.
                let count = unrequested.len().min(bytes_max / size_of::<u64>());
                Query::Entries { inodes: unrequested.drain(..count).collect(), bytes_max }
            }
            _ => Query::Next { bytes_max },
        }
    }
}

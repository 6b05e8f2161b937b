//! One snapshot transfer on the learner's side: first the index, then the entries that differ.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use quorate_types::NodeId;

use super::backlog::Backlog;
use crate::{
    batch::BatchBuilder,
    fetch::{Chunk, Header, Query},
    message::WANT_MAX,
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
    /// When the snapshot was requested.
    pub(super) requested: Instant,
    /// How long the ring took to deliver that request; zero until then.
    pub(super) delivery: Duration,
    /// How long its response took. Unlike the local delivery, that includes the link.
    pub(super) opening: Option<Duration>,
    /// When the outstanding request times out.
    pub(super) deadline: Option<Instant>,
    /// From the place in the order at which the snapshot is taken.
    pub(super) backlog: Option<Backlog>,
    pub(super) header: Option<Header>,
    pub(super) received: Received,
    /// Once the index is complete.
    pub(super) difference: Option<Difference>,
    is_in_stream: bool,
}

impl Download {
    /// A transfer whose first request is outstanding.
    pub(super) fn new(id: u64, source: NodeId, requested: Instant, deadline: Instant) -> Self {
        Self {
            id,
            source,
            requested,
            delivery: Duration::ZERO,
            opening: None,
            deadline: Some(deadline),
            backlog: None,
            header: None,
            received: Received::default(),
            difference: None,
            is_in_stream: true,
        }
    }

    /// Takes the response to the outstanding request.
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
        match &mut self.difference {
            Some(Difference { unrequested, .. }) if !self.is_in_stream => {
                self.is_in_stream = true;
                Query::Entries(unrequested.drain(..unrequested.len().min(WANT_MAX)).collect())
            }
            _ => Query::Next,
        }
    }
}

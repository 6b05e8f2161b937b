//! The inputs and outputs of the state machine.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{Message, Offer};

/// A ring's representative and sequence number.
pub type Ring = (u32, u64);

/// The quorum status of this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Quorum {
    /// Whether it is quorate.
    pub quorate: bool,
    /// The ring whose votes were counted.
    pub ring: Ring,
    /// Changes with every change of `quorate`.
    pub epoch: u128,
    /// The votes of each member of that ring.
    pub votes: BTreeMap<u32, u32>,
    /// All configured votes, including those of a QDevice.
    pub total: u32,
    /// Whether the absent node may be quorate too, as with `two_node`.
    pub is_contested: bool,
    /// Whether another partition may have the QDevice's vote too, and the config store is not writable in this ring.
    pub awaits_store: bool,
}

impl Quorum {
    pub(super) fn is_majority<'a>(&self, nodes: impl IntoIterator<Item = &'a u32>) -> bool {
        let votes = nodes.into_iter().filter_map(|node| self.votes.get(node));
        votes.map(|votes| u64::from(*votes)).sum::<u64>() * 2 > u64::from(self.total)
    }
}

/// An event for [`Lease::handle`](crate::Lease::handle).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// This node's state.
    Offer(Offer),
    /// This node is about to leave for good. It follows an unfit offer.
    Stopping,
    /// The nodes in the group. The first such input with this node acknowledges its join.
    Members(BTreeSet<u32>),
    /// A transitional configuration: the nodes that leave the ring together with this one.
    Transitional(BTreeSet<u32>),
    /// This node is no longer in the group.
    Lost,
    /// A message was delivered.
    Delivered {
        /// The sending node.
        sender: u32,
        /// The ring that ordered it.
        ring: Ring,
        /// The message.
        message: Message,
    },
    /// The response to [`Output::QueryQuorum`].
    Quorum {
        /// The query's number.
        attempt: u64,
        /// The status at some time after the query.
        quorum: Quorum,
    },
}

/// An action for the driver. Each must be complete before the next begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Fetch the current quorum status.
    QueryQuorum {
        /// The number for the response.
        attempt: u64,
    },
    /// Send a message to the group.
    Multicast(Message),
    /// Add the address, or reset its lifetime.
    Install {
        /// The kernel lifetime.
        lifetime: Duration,
        /// The action must be skipped after this time.
        latest: Duration,
    },
    /// Remove the address. If that fails, the driver must discard the [`Lease`](crate::Lease) and its remaining outputs.
    Withdraw,
}

//! The lease on the cluster's floating address. No I/O: inputs and time go in, outputs come out.
//!
//! The nodes share a process group with safe delivery, so nothing is stored. To take or renew the lease, a node notes the time,
//! queries the quorum, and multicasts [`Message::Hold`]. If the message is delivered in the ring that was quorate, all members
//! have it, and the lease lasts for [`LEASE`] from the noted time. A node without a valid lease also needs that, by the noted time,
//!
//! - every other node's last `Hold` was released or is [`WAIT`] old, and
//! - [`WAIT`] has passed since it could last have missed a `Hold`: since it joined the group, changed rings without a majority
//!   of the votes, or became quorate without such a majority.
//!
//! Of concurrent claims, the first in ring order therefore wins. The holder gives the address a kernel lifetime that ends
//! within the lease, so the address disappears in time even if the daemon hangs or dies.
//!
//! With `two_node`, both sides of a split ring are quorate, and waiting proves nothing. In such a contested ring only the
//! *incumbent* may claim: the node that was granted the last `Hold`, or the heir in a later [`Message::Handover`].
//!
//! An `lms` QDevice can vote for two partitions, of which the config store lets only one write. There, a node claims or renews
//! only once its store has been writable in the ring.
//!
//! | module | holds |
//! |---|---|
//! | `message` | the messages between the nodes |
//! | `interface` | the inputs and outputs of the state machine |
//! | `lease` | the state machine |

mod interface;
mod lease;
mod message;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use interface::{Input, Output, Quorum, Ring};
pub use lease::Lease;
pub use message::{Fitness, Message, Offer, Readiness};

/// Duration of a lease. It is part of the protocol: all nodes must agree on it.
pub const LEASE: Duration = Duration::from_secs(4);
/// How long the other nodes respect a lease. It tolerates clocks that are 2% fast or slow.
pub const WAIT: Duration = Duration::from_millis(4200);
/// How late Linux may remove an expired address: it checks at most once a second, and rounds its timer.
pub const KERNEL_DELAY: Duration = Duration::from_millis(1300);
/// Interval of renewals.
pub const RENEWAL: Duration = Duration::from_millis(400);

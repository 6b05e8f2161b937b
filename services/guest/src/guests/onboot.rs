//! The state of the automatic starts after a boot, which a start or a stop on request changes too.

use std::{path::Path, time::Duration};

use quorate_types::Vmid;
use tokio::sync::watch;

use super::queue::Queue;

/// How long a node that has booted into a quorate partition waits for the absent nodes.
pub(crate) const NODES_TIMEOUT: Duration = Duration::from_secs(20);

/// The directory in the run directory that lists the guests whose automatic start is cancelled.
const CANCELLED_DIRECTORY: &str = "stopped";

/// The guests that wait for absent nodes.
#[derive(Debug, Default)]
pub(crate) enum Delayed {
    #[default]
    None,
    /// This node's guests are not known yet.
    All,
    /// This node's guests when it gained quorum. Those that a failover brings later start at once.
    Only(Vec<Vmid>),
}

/// The state of the automatic starts.
#[derive(Debug, Default)]
pub(crate) struct Onboot {
    pub(crate) queue: Queue,
    pub(crate) delayed: watch::Sender<Delayed>,
}

impl Onboot {
    /// Reads the cancellations of this boot from the guests' run directory.
    pub(crate) fn new(run_dir: &Path) -> Self {
        Self { queue: Queue::new(run_dir.join(CANCELLED_DIRECTORY)), ..Self::default() }
    }

    /// Delays a start by HA while this node waits for the absent ones.
    pub(crate) async fn settled(&self, vmid: Vmid) {
        let mut delayed = self.delayed.subscribe();
        let may_start = delayed.wait_for(|delayed| match delayed {
            Delayed::None => true,
            Delayed::All => false,
            Delayed::Only(vmids) => !vmids.contains(&vmid),
        });
        let _ = tokio::time::timeout(NODES_TIMEOUT, may_start).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failover_does_not_wait_for_absent_nodes() {
        let [own, recovered] = [100, 101].map(|vmid| Vmid::try_from(vmid).unwrap());
        let onboot = Onboot::default();
        let starts = async |vmid| tokio::time::timeout(Duration::ZERO, onboot.settled(vmid)).await.is_ok();
        for (delayed, expected) in [
            (Delayed::All, [false, false]),
            (Delayed::Only(vec![own]), [false, true]),
            (Delayed::None, [true, true]),
        ] {
            onboot.delayed.send_replace(delayed);
            assert_eq!([starts(own).await, starts(recovered).await], expected);
        }
    }
}

//! Replicas of a guest's local disks on other nodes: the jobs, and the I/O around the protocols in [`replication_core`].
//!
//! [`Replication`] holds the state, [`run`] keeps the jobs going, and [`Service`] serves `pvesr` and the other nodes. The public
//! modules are the steps that guestd's operations add for a replicated guest. A step does nothing for a guest without a job, and
//! takes only the [`Registry`] unless it needs a driver or a transfer. The only call back into guestd is [`Starter`].
//!
//! | path | holds |
//! |---|---|
//! | `jobs/` | the jobs in `replication.cfg`: their changes and their status |
//! | `sync/` | synchronous replication of VMs |
//! | `scheduled/` | ZFS snapshots that are sent on a schedule or for a migration |
//! | `compare.rs` | the hashes of a volume's blocks, for a pull from another host |
//! | `takeover.rs` | the record in the takeover of a guest whose node is off |
//! | `store.rs`, `files.rs` | the jobs and records in the config store; this node's state files |
//! | `peer.rs` | calls and data between the nodes |
//!
//! The guest lock comes before a synchronous driver's machine, and that before its export. A scheduled run is the exception: it
//! waits for the guest lock while it has its turn, and gives up both when the holder of the guest lock claims the turn.

pub mod compare;
mod error;
mod files;
mod jobs;
mod peer;
mod scheduled;
mod store;
mod sync;
pub mod takeover;

use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use guestd_fencing::Fencing;
use guestd_registry::{Registry, rpc::timestamp, run_to_completion};
use quorate_daemon::Daemon;
use quorate_formats::guest::VmConfig;
use quorate_types::Vmid;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

pub use self::{error::Error, jobs::findings::check as findings};
use self::{error::Result, jobs::metrics::ReplicationMetrics};

/// The checks and withdrawals that precede a start, or a change of a guest's disks.
pub mod guard {
    pub use crate::{
        scheduled::owner::settle_takeover,
        sync::{
            control::WritePermit,
            eligibility::check_start,
            ops::{
                guard::{
                    before_move, before_write, check_borrowed, check_monitor, check_overwrite,
                    check_rollback, is_copied, is_graph_command, reject,
                },
                resize::grow_copies,
            },
        },
    };
}

/// The life of a VM's QEMU, from the permission to launch it until its exit.
pub mod vm {
    pub use crate::sync::{
        control::{LaunchPermit, Purpose, permit_launch},
        driver::{exited, supervise},
        gates::resume_gates,
    };
}

/// The replicas' part in a guest's snapshots.
pub mod snapshot {
    pub use crate::{
        scheduled::owner::{before_snapshot_deletion as before_deletion, check_snapshot as check_usable},
        sync::ops::snapshot::{Change, check_rollback, delete},
    };
}

/// The replicas' part in a guest's destruction.
pub mod destroy {
    pub use crate::{
        jobs::delete::{forget_guest, remove_replicas},
        sync::destroyed::request_deletion,
    };
}

pub mod migration;

/// The replicas' part in the shutdown of the host.
pub mod shutdown {
    pub use crate::{
        scheduled::control::{LAST_RUNS_WAIT, send_last_writes},
        sync::replica::detach_replicas,
    };
}

/// The replication of this node's guests, and the replicas that it holds for other nodes.
pub struct Replication {
    registry: Arc<Registry>,
    fencing: Arc<Fencing>,
    starter: Weak<dyn Starter>,
    drivers: sync::driver::Drivers,
    scheduled: scheduled::State,
    metrics: ReplicationMetrics,
}

/// The part of guestd that starts VMs.
pub trait Starter: Send + Sync {
    /// Why this node could not start another node's VM with this configuration, if there is a reason. It may lack an ISO image,
    /// a bridge, a device or the hookscript, for example.
    fn obstacle<'a>(&'a self, vmid: Vmid, config: &'a VmConfig) -> BoxFuture<'a, Option<String>>;
}

impl Replication {
    /// Creates the state and registers the metrics. No job runs before [`run`] is called.
    pub fn new(
        daemon: &Daemon,
        registry: Arc<Registry>,
        fencing: Arc<Fencing>,
        starter: Weak<dyn Starter>,
    ) -> Arc<Self> {
        let metrics = daemon.metrics.register(ReplicationMetrics::register);
        let (drivers, scheduled) = Default::default();
        Arc::new(Self { registry, fencing, starter, drivers, scheduled, metrics })
    }
}

/// Runs the jobs of both modes until `shutdown`.
pub async fn run(replication: Arc<Replication>, shutdown: CancellationToken) {
    tokio::join!(
        sync::driver::run(&replication, &shutdown),
        scheduled::scheduler::run(&replication, &shutdown)
    );
}

/// Serves `ReplicationJobService`, `SyncReplicaService`, `ScheduledReplicaService` and `ReplicaMigrationService`.
#[derive(Clone)]
pub struct Service(pub Arc<Replication>);

impl Service {
    /// Runs the handler of a call that only another node may make. It gets that node's name, and finishes even if the caller
    /// goes away.
    async fn serve_peer<M, T: Send + 'static, F>(
        &self,
        request: Request<M>,
        handler: impl FnOnce(Arc<Replication>, String, M) -> F,
    ) -> Result<Response<T>, Status>
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let caller = peer::caller(&request)?;
        run_to_completion(handler(self.0.clone(), caller, request.into_inner())).await
    }
}

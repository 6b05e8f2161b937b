//! The floating address: one address for the API and the web UI, which one node at a time holds.
//!
//! | module | holds |
//! |---|---|
//! | `session` | the driver of [`floating_core::Lease`], while there is a setting |
//! | `fitness` | whether this node can serve the address |
//! | `certificate` | keeps the setting in this node's certificate |
//! | `host` | the choice of interfaces; adding and removing addresses |
//! | `neighbours` | ARP and neighbour discovery: announcements and probes |
//! | `service`, `report` | `FloatingAddressService`; the status, and the findings of `pvecm doctor` |

mod certificate;
mod fitness;
mod host;
mod neighbours;
mod report;
mod service;
mod session;

use std::{collections::BTreeMap, sync::Arc};

pub(crate) use clusterd_base::floating_address as stored;
use floating_core::{Fitness, Offer, Readiness};
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use quorate_daemon::Metrics;
use quorate_formats::floating_address::{FloatingAddress, PATH};
use tokio::sync::watch;

pub(crate) use self::report::examine;
use crate::LocalNode;

/// The setting, if there is one.
type Setting = Option<FloatingAddress>;

/// This node's part in the floating address, and its gRPC service. Cheap to clone.
#[derive(Clone)]
pub struct Floating {
    node: Arc<LocalNode>,
    /// The last valid setting.
    setting: watch::Sender<Setting>,
    /// What each responding node says about itself, by node ID.
    offers: watch::Sender<BTreeMap<u32, (Offer, Readiness)>>,
    /// Why this node's certificate could not be renewed.
    renewal_error: watch::Sender<String>,
    configured: Gauge,
    held: Gauge,
    takeovers: Counter,
}

impl Floating {
    /// Registers the metrics.
    #[must_use]
    pub fn new(node: Arc<LocalNode>, metrics: &Metrics) -> Self {
        let (setting, offers, renewal_error, configured, held, takeovers) = Default::default();
        let this = Self { node, setting, offers, renewal_error, configured, held, takeovers };
        metrics.register(|registry| {
            let registry = registry.sub_registry_with_prefix("quorate_floating_address");
            registry.register(
                "configured",
                "1 if the cluster has a floating address",
                this.configured.clone(),
            );
            registry.register("held", "1 if this node holds the floating address", this.held.clone());
            registry.register(
                "takeovers",
                "Times that this node took the floating address",
                this.takeovers.clone(),
            );
        });
        this
    }

    /// Whether this node holds the address.
    pub(crate) fn is_held(&self) -> bool {
        self.held.get() > 0
    }

    /// Whether this node holds the address although another is fit to. A node that has just returned waits before it takes over.
    pub(crate) fn is_handing_over(&self) -> bool {
        self.is_held()
            && self
                .offers
                .borrow()
                .values()
                .any(|(it, _)| it.fitness == Fitness::Fit && it.held_since.is_none())
    }

    /// Runs until the shutdown, at which it releases the address. Without a setting it only watches the file.
    pub async fn run(self) {
        let certified = watch::Sender::<Setting>::default();
        let follow = self.node.store.follow(PATH, |file| {
            self.configured.set(file.is_some().into());
            match file.map(|file| FloatingAddress::parse(&file.content)).transpose() {
                Ok(setting) => _ = self.setting.send_replace(setting),
                Err(error) => tracing::error!(%error, "keeping the previous floating address"),
            }
        });
        tokio::select! {
            never = follow => match never {},
            never = certificate::maintain(&self, &certified) => match never {},
            () = session::run_all(&self, certified.subscribe()) => {}
        }
    }
}

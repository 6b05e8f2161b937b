//! Gives [`guestd_usage`] its view of the guests.

use std::{collections::BTreeMap, sync::Arc};

use guestd_usage::{Monitor, Registry};
use quorate_formats::guest::VmConfig;
use quorate_types::{GuestKind, Vmid};
use tokio::sync::broadcast;
use tonic::Status;

use crate::{boot::onboot, guests::Guests};

/// The monitor of these guests.
pub(crate) fn monitor(guests: &Arc<Guests>) -> Arc<Monitor> {
    Arc::new(Monitor {
        usage: guests.usage.clone(),
        node: guests.storages.node.clone(),
        storages: guests.storages.clone(),
        vms: guests.vms.clone(),
        containers: guests.containers.clone(),
        registry: guests.clone(),
    })
}

#[tonic::async_trait]
impl Registry for Guests {
    async fn config(&self, vmid: Vmid) -> Result<(GuestKind, VmConfig), Status> {
        let loaded = self.load_config(vmid).await?;
        Ok((loaded.kind, loaded.config))
    }

    async fn cluster_nodes(&self) -> Result<BTreeMap<String, bool>, Status> {
        Ok(self.registry.cluster_nodes().await?)
    }

    fn changes(&self) -> broadcast::Receiver<Vmid> {
        self.changes.subscribe()
    }

    fn is_booting(&self) -> bool {
        onboot::is_pending(self)
    }
}

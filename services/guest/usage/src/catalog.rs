//! The configured fields of all guests of the cluster, cached by the counters of configd's `.version`.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::try_join_all;
use guestd_volumes::Error;
use quorate_client::ConfigStore;
use quorate_daemon::client::{DEADLINE, deadline};
use quorate_formats::guest::creation::{self, Creation};
use quorate_proto::{
    config::v1::{GetGeneratedRequest, GetGuestPropertiesRequest, GuestProperties},
    usage::v1::GuestResource,
};
use quorate_types::{GuestKind, Vmid};
use serde_json::Value;
use tonic::{Code, Status};

use crate::configured::{self, describe};

/// Up to this many changed guests are read one by one; more are read with one call for all.
const SINGLE_READS_MAX: usize = 32;

/// Guests by VMID, each with the version of its configuration. `cpus` is 0 where it is that of the node.
pub(crate) type Described = BTreeMap<u32, (u64, Arc<GuestResource>)>;

/// The cache.
#[derive(Default)]
pub(crate) struct Catalog {
    /// The start time of configd. Versions of different processes are not comparable.
    started: Option<u64>,
    list_version: Option<u64>,
    guests: Arc<Described>,
}

impl Catalog {
    /// All guests, with every change that this node's replica had applied before the call.
    pub(crate) async fn current(&mut self, store: &ConfigStore) -> Result<Arc<Described>, Error> {
        // Versions are read before the data, so that the data is never older than its version.
        let request = GetGeneratedRequest { name: ".version".to_owned() };
        let counters = store.status_client().get_generated(deadline(request, DEADLINE)).await?.into_inner();
        let counters: Value = serde_json::from_slice(&counters.content).unwrap_or_default();
        let (started, list_version) = (counters["starttime"].as_u64(), counters["vmlist"].as_u64());
        if started.is_none() || started != self.started {
            *self = Self { started, ..Self::default() };
        }
        if list_version.is_none() || list_version != self.list_version {
            self.guests = Arc::new(refreshed(&self.guests, store).await?);
            self.list_version = list_version;
        }
        Ok(self.guests.clone())
    }
}

async fn refreshed(known: &Described, store: &ConfigStore) -> Result<Described, Error> {
    let (mut guests, mut changed) = (Described::new(), Vec::new());
    for guest in store.guests().await? {
        match known.get(&guest.vmid) {
            Some(entry) if entry.0 == guest.version && entry.1.node == guest.node => {
                guests.insert(guest.vmid, entry.clone());
            }
            _ => changed.push(guest),
        }
    }
    // Before the properties, so that an earlier guest's name never appears with the incarnation of its successor.
    let mut incarnations = Vec::new();
    for batch in changed.chunks(SINGLE_READS_MAX) {
        let reads: Vec<_> = batch.iter().map(|guest| incarnation(store, guest.vmid)).collect();
        incarnations.extend(try_join_all(reads).await?);
    }
    let reads: Vec<_> = if changed.len() > SINGLE_READS_MAX {
        vec![properties(store, 0)]
    } else {
        changed.iter().map(|guest| properties(store, guest.vmid)).collect()
    };
    let configs = try_join_all(reads).await?.into_iter().flatten();
    let configs: BTreeMap<_, _> = configs.map(|config| (config.vmid, config.properties)).collect();
    for (guest, incarnation) in changed.into_iter().zip(incarnations) {
        let entries = configs.get(&guest.vmid).into_iter().flatten();
        let entries = entries.map(|(key, value)| (key.as_str(), value.as_str()));
        // The record is written when a creation ends, so a reserved VMID still has that of the earlier guest.
        let is_reserved = entries.clone().filter(|(_, value)| !value.is_empty()).eq([("lock", "create")]);
        let incarnation = (!is_reserved).then_some(incarnation);
        let described = describe(guest.vmid, GuestKind::of_index(&guest.r#type), entries, 0);
        let described = GuestResource { node: guest.node, incarnation, ..described };
        guests.insert(guest.vmid, (guest.version, Arc::new(described)));
    }
    Ok(guests)
}

/// The incarnation of a guest. It changes only together with the configuration. An unreadable record counts as none.
async fn incarnation(store: &ConfigStore, vmid: u32) -> Result<u64, Error> {
    let Ok(vmid) = Vmid::try_from(vmid) else { return Ok(0) };
    let record = store.get(&creation::path(vmid)).await?;
    let record = record.and_then(|file| Creation::parse(vmid, &file.content).ok());
    Ok(record.map_or(0, |record| record.incarnation()))
}

/// The properties of one guest, or of all for 0. A guest that was just deleted has none.
async fn properties(store: &ConfigStore, vmid: u32) -> Result<Vec<GuestProperties>, Status> {
    let request = GetGuestPropertiesRequest { vmid, properties: configured::properties() };
    match store.status_client().get_guest_properties(deadline(request, DEADLINE)).await {
        Ok(response) => Ok(response.into_inner().guests),
        Err(status) if status.code() == Code::NotFound => Ok(Vec::new()),
        Err(status) => Err(status),
    }
}

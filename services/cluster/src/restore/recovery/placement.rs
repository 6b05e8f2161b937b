//! Finds a node and a storage for each guest. The nodes say which backups and storages they can use, and had chooses among them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use clusterd_base::NodeAccess;
use futures_util::future::join_all;
use quorate_client::ConfigStore;
use quorate_daemon::client::deadline;
use quorate_formats::{
    guest::{
        VmConfig,
        references::{self, Reference, Target},
    },
    paths::STORAGE_CFG,
};
use quorate_proto::{
    guest::v1::{
        ListArchivesRequest, ListStoragesRequest, Storage, backup_service_client::BackupServiceClient,
        storage_service_client::StorageServiceClient,
    },
    ha::v1::{
        Arrival, PlanArrivalsRequest, PlannedArrival, placement_service_client::PlacementServiceClient,
    },
};
use quorate_types::{GuestKind, Vmid};

use super::{lost::Lost, procedure::Configs, survey::Survey};
use crate::{
    error::{Error, Result},
    procedure::Context,
};

/// The limit for a listing, and for a plan.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);
/// A listing of 100,000 backups fits.
const MESSAGE_MAX: usize = 64 << 20;
/// How often had is asked while it starts, once a second.
const ATTEMPTS: usize = 60;

/// Where a guest is restored.
#[derive(Debug, Clone)]
pub(super) struct Place {
    pub(super) node: String,
    /// The storage of all its disks; empty for their own.
    pub(super) storage: String,
    /// Why it could not start there; may be empty.
    pub(super) obstacle: String,
}

/// What a node can use.
struct Equipment {
    /// The volume IDs of the backups that it sees.
    backups: BTreeSet<String>,
    storages: Vec<Storage>,
}

/// The equipment of each node, or why it is unknown.
type Nodes = BTreeMap<String, Result<Equipment>>;

/// The places of the guests with these `configs`. A guest without one fails.
pub(super) async fn plan(
    node: &NodeAccess,
    context: &Context,
    survey: &mut Survey,
    configs: &Configs,
    fallback: &str,
) -> Result<BTreeMap<Vmid, Place>> {
    if configs.is_empty() {
        return Ok(BTreeMap::new());
    }
    let mut names: BTreeSet<String> = BTreeSet::from([fallback.to_owned()]);
    for guest in &survey.guests {
        names.extend(configs.get(&guest.vmid).map(|config| storages(guest, config)).unwrap_or_default());
    }
    names.remove("");
    let mut calls = Vec::new();
    for member in &survey.members {
        calls.push(equipment(node, member, &survey.storage, &names));
    }
    let found = join_all(calls).await;
    let nodes: Nodes = survey.members.iter().cloned().zip(found).collect();
    for (name, equipment) in &nodes {
        if let Err(error) = equipment {
            context.warn(format!("node '{name}' gets no guest: {}", error.message()));
        }
    }
    let has_fallback =
        nodes.values().flatten().any(|found| found.storages.iter().any(|one| one.name == fallback));
    if !fallback.is_empty() && !has_fallback {
        context.warn(format!("--storage has no effect, because storage '{fallback}' does not exist"));
    }

    let mut arrivals = BTreeMap::new();
    for guest in &mut survey.guests {
        match configs.get(&guest.vmid).map(|config| arrival(&nodes, guest, config, fallback)) {
            Some(Ok(arrival)) => drop(arrivals.insert(arrival.vmid, arrival)),
            Some(Err(cause)) => guest.fail(cause),
            None => {}
        }
    }
    let mut planned = ask_planner(node, arrivals.values().cloned().collect()).await?;
    let mut places = BTreeMap::new();
    for guest in &mut survey.guests {
        let vmid = guest.vmid.get();
        let Some((arrival, planned)) = arrivals.remove(&vmid).zip(planned.remove(&vmid)) else { continue };
        let PlannedArrival { node, obstacle, .. } = planned;
        if node.is_empty() {
            guest.fail(format!("no node takes it: {obstacle}"));
        } else {
            places.insert(guest.vmid, Place { node, storage: arrival.storage, obstacle });
        }
    }
    Ok(places)
}

async fn equipment(
    node: &NodeAccess,
    member: &str,
    vault: &str,
    storages: &BTreeSet<String>,
) -> Result<Equipment> {
    // A linearizable read brings that node's replica up to date.
    ConfigStore::new(node.channel_to(member, "configd").await?).get_linearizable(STORAGE_CFG).await?;
    let guestd = node.channel_to(member, "guestd").await?;
    let mut client = BackupServiceClient::new(guestd.clone()).max_decoding_message_size(MESSAGE_MAX);
    let request = ListArchivesRequest { storage: vault.to_owned(), ..ListArchivesRequest::default() };
    let archives = client.list_archives(deadline(request, CALL_TIMEOUT)).await?.into_inner().archives;
    let request = ListStoragesRequest { names: storages.iter().cloned().collect() };
    let listed = StorageServiceClient::new(guestd).list_storages(deadline(request, CALL_TIMEOUT)).await?;
    let backups = archives.into_iter().map(|archive| archive.volume_id).collect();
    Ok(Equipment { backups, storages: listed.into_inner().storages })
}

async fn ask_planner(node: &NodeAccess, guests: Vec<Arrival>) -> Result<BTreeMap<u32, PlannedArrival>> {
    let mut planner = PlacementServiceClient::new(node.daemons.channel("had"));
    let mut attempt = 1;
    loop {
        let request = deadline(PlanArrivalsRequest { guests: guests.clone() }, CALL_TIMEOUT);
        match planner.plan_arrivals(request).await.map_err(Error::from) {
            Ok(plan) => return Ok(plan.into_inner().guests.into_iter().map(|one| (one.vmid, one)).collect()),
            Err(error) if error.is_transient() && attempt < ATTEMPTS => attempt += 1,
            Err(error) => return Err(error.context("cannot place the guests")),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// The storages on which a restore allocates a guest's volumes.
fn storages(guest: &Lost, config: &VmConfig) -> BTreeSet<String> {
    let is_restored = |one: &&Reference| {
        let mut disks = guest.backup.iter().flat_map(|backup| &backup.disks);
        let has_volume = guest.kind == GuestKind::Container || one.is_cloudinit();
        one.target != Target::Iso && (has_volume || disks.any(|disk| disk.name == one.key))
    };
    references::active(config)
        .iter()
        .filter(is_restored)
        .filter_map(Reference::storage)
        .map(str::to_owned)
        .collect()
}

/// Why a node cannot restore a guest to these storages, if it cannot.
fn lack(equipment: &Result<Equipment>, guest: &Lost, storages: &BTreeSet<String>) -> Option<String> {
    let Some(equipment) =
        equipment.as_ref().ok().filter(|found| found.backups.contains(&guest.report.backup))
    else {
        return Some("its backup cannot be read".to_owned());
    };
    let takes = |content: &String| {
        content == "images" || (guest.kind == GuestKind::Container && content == "rootdir")
    };
    storages.iter().find_map(|name| match equipment.storages.iter().find(|storage| storage.name == *name) {
        None => Some(format!("storage '{name}' does not exist")),
        Some(storage) if !storage.active => {
            Some(format!("storage '{name}' is unusable ({})", storage.problem))
        }
        Some(storage) if !storage.content.iter().any(takes) => {
            Some(format!("storage '{name}' takes no disks"))
        }
        Some(_) => None,
    })
}

/// The question for the planner: with the guest's own storages if any node has them, and else with the `fallback`.
fn arrival(nodes: &Nodes, guest: &Lost, config: &VmConfig, fallback: &str) -> Result<Arrival, String> {
    let lacks = |storages: &BTreeSet<String>| -> BTreeMap<String, String> {
        nodes.iter().filter_map(|(name, found)| Some((name.clone(), lack(found, guest, storages)?))).collect()
    };
    let (mut storage, mut excluded) = ("", lacks(&storages(guest, config)));
    if excluded.len() == nodes.len() && !fallback.is_empty() {
        (storage, excluded) = (fallback, lacks(&BTreeSet::from([fallback.to_owned()])));
    }
    if excluded.len() == nodes.len() {
        let causes = Vec::from_iter(BTreeSet::from_iter(excluded.into_values())).join("; ");
        return Err(format!("no node can restore it: {causes}"));
    }
    Ok(Arrival {
        vmid: guest.vmid.get(),
        container: guest.kind == GuestKind::Container,
        config: config.values().flat_map(|(key, value)| [key, ": ", value, "\n"]).collect(),
        home: guest.home.clone(),
        excluded: excluded.into_keys().collect(),
        storage: storage.to_owned(),
    })
}

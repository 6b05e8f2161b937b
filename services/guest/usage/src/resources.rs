//! The cluster's resources: the config store's replica joined with the nodes' reports.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::{TryFutureExt as _, future::try_join_all};
use guest_core::command_line::options_of;
use guestd_volumes::Error;
use quorate_client::ConfigStore;
use quorate_daemon::page::page;
use quorate_formats::{
    access::AccessControl,
    ha::{
        Resources,
        maintenance::{self, Maintenance},
        status::{self, ManagerStatus, NodeState},
    },
    paths,
};
use quorate_proto::usage::v1::{
    GetGuestUsageResponse, GuestResource, ListResourcesRequest, ListResourcesResponse, NodeResource,
    PoolResource, Report, ResourceType, StorageResource, guest_resource, node_resource,
};
use quorate_types::{GuestKind, Vmid};
use tonic::Status;

use crate::{Monitor, configured::describe};

/// A resource before paging. A guest has only its configured fields.
enum Entry {
    Guest(Arc<GuestResource>),
    Node(NodeResource),
    Storage(StorageResource),
    Pool(PoolResource),
}

impl Entry {
    /// Sorts like the fields of the response.
    fn key(&self) -> String {
        match self {
            Self::Guest(guest) => format!("1 {:010}", guest.vmid),
            Self::Node(node) => format!("2 {}", node.name),
            Self::Storage(storage) => format!("3 {} {}", storage.node, storage.name),
            Self::Pool(pool) => format!("4 {}", pool.name),
        }
    }
}

/// The HA states of guests and nodes.
struct HaStates {
    guests: BTreeMap<u32, &'static str>,
    nodes: BTreeMap<String, NodeState>,
}

impl Monitor {
    /// One page of the cluster's resources.
    pub(crate) async fn resources(
        &self,
        request: &ListResourcesRequest,
    ) -> Result<ListResourcesResponse, Status> {
        if let Some(unknown) = request.types.iter().find(|number| !(1..=4).contains(*number)) {
            let reason = format!("unknown resource type {unknown}");
            return Err(Error::InvalidField { field: "types", reason }.into());
        }
        let wants = |r#type: ResourceType| request.types.is_empty() || request.types.contains(&r#type.into());
        let wants_node = |node: &str| request.node.is_empty() || request.node == node;
        let (mut online, ha, pools) = tokio::try_join!(
            self.registry.cluster_nodes().map_err(Error::from),
            self.ha_states(),
            self.pools_with_guests()
        )?;
        online.insert(self.node.name.clone(), true);
        online.retain(|node, _| wants_node(node));
        let members: Vec<&String> =
            online.iter().filter(|(_, online)| **online).map(|(node, _)| node).collect();
        let reports: Vec<_> = members.iter().map(|node| self.report_of(node)).collect();
        let reports = members.into_iter().zip(try_join_all(reports).await?);
        let reports: BTreeMap<&str, Report> =
            reports.filter_map(|(node, report)| Some((node.as_str(), report?))).collect();

        let mut entries = Vec::new();
        if wants(ResourceType::Guest) {
            let catalog = self.usage.catalog.lock().await.current(&self.node.store).await?;
            let wanted = catalog.values().filter(|(_, guest)| wants_node(&guest.node));
            entries.extend(wanted.map(|(_, guest)| Entry::Guest(guest.clone())));
        }
        if wants(ResourceType::Node) {
            let maintenance = maintenance(&self.node.store).await.map_err(Error::from)?;
            entries.extend(online.iter().map(|(name, is_member)| {
                let mut node =
                    reports.get(name.as_str()).and_then(|report| report.node.clone()).unwrap_or_default();
                if !is_member {
                    node.set_state(node_resource::State::Offline);
                }
                if let Some(record) = maintenance.nodes.get(name) {
                    node.maintenance = record.enabled;
                    record.phase.word().clone_into(&mut node.maintenance_phase);
                }
                let ha_state = ha.nodes.get(name).map(|state| node_state_word(*state)).unwrap_or_default();
                Entry::Node(NodeResource { name: name.clone(), ha_state: ha_state.to_owned(), ..node })
            }));
        }
        if wants(ResourceType::Storage) {
            let config = self.storages.storage_config().await?;
            let mut storages: Vec<_> = config.all().iter().collect();
            storages.sort_by_key(|storage| &storage.name);
            for node in online.keys() {
                let probed = reports.get(node.as_str()).map_or(&[][..], |report| &report.storages);
                entries.extend(storages.iter().filter(|storage| storage.is_for(node)).map(|storage| {
                    Entry::Storage(StorageResource {
                        name: storage.name.clone(),
                        node: node.clone(),
                        r#type: storage.kind.clone(),
                        content: storage.content().into_iter().map(str::to_owned).collect(),
                        shared: storage.is_shared(),
                        ..probed
                            .iter()
                            .find(|probed| probed.name == storage.name)
                            .cloned()
                            .unwrap_or_default()
                    })
                }));
            }
        }
        if wants(ResourceType::Pool) && request.node.is_empty() {
            entries.extend(pools.iter().map(|(pool, _)| Entry::Pool(pool.clone())));
        }

        let (entries, next_page_token) = page(entries, request.page_size, &request.page_token, Entry::key)?;
        let mut response = ListResourcesResponse { next_page_token, ..ListResourcesResponse::default() };
        let mut running = BTreeMap::new();
        for (node, report) in &reports {
            running.extend(report.guests.iter().map(|guest| ((guest.vmid, *node), guest)));
        }
        let pool_of: BTreeMap<u32, &str> = pools
            .iter()
            .flat_map(|(pool, vmids)| vmids.iter().map(|vmid| (*vmid, pool.name.as_str())))
            .collect();
        for entry in entries {
            match entry {
                Entry::Guest(configured) => {
                    let (vmid, node) = (configured.vmid, configured.node.as_str());
                    // Only its owner's report counts: another node has a process of it during a migration.
                    let mut guest =
                        reported(&configured, reports.get(node), running.get(&(vmid, node)).copied());
                    guest.pool = pool_of.get(&vmid).copied().unwrap_or_default().to_owned();
                    guest.ha_state = ha.guests.get(&vmid).copied().unwrap_or_default().to_owned();
                    response.guests.push(guest);
                }
                Entry::Node(node) => response.nodes.push(node),
                Entry::Storage(storage) => response.storages.push(storage),
                Entry::Pool(pool) => response.pools.push(pool),
            }
        }
        Ok(response)
    }

    /// One guest of this node. Its cost does not depend on the number of guests.
    pub(crate) async fn guest_usage(&self, vmid: Vmid) -> Result<GetGuestUsageResponse, Error> {
        let ((kind, config), ha) =
            tokio::try_join!(self.registry.config(vmid).map_err(Error::from), self.ha_states())?;
        let host_cpus = self.usage.samples.lock().node.usage.cpus;
        let (state, usage) = self.live_usage(vmid).unzip();
        let guest = GuestResource {
            node: self.node.name.clone(),
            state: state.unwrap_or(guest_resource::State::Stopped).into(),
            usage,
            ha_state: ha.guests.get(&vmid.get()).copied().unwrap_or_default().to_owned(),
            ..describe(vmid.get(), kind, config.values(), host_cpus)
        };
        let (swap_mib, swap_used_bytes) = match kind {
            GuestKind::Vm => (0, None),
            GuestKind::Container => (
                config.number("swap", guest_core::container::MEMORY),
                usage.and_then(|usage| crate::counters::container_swap(usage.pid)),
            ),
        };
        Ok(GetGuestUsageResponse {
            swap_bytes: swap_mib.saturating_mul(1 << 20),
            swap_used_bytes: swap_used_bytes.unwrap_or(0),
            qmp_status: self
                .vms
                .get(vmid)
                .filter(|_| usage.is_some())
                .map(|vm| vm.status())
                .unwrap_or_default(),
            agent: options_of(&config, "agent", "enabled").boolean("enabled", false).unwrap_or(false),
            guest: Some(guest),
        })
    }

    /// A resource that the manager has not seen yet has its requested state.
    async fn ha_states(&self) -> Result<HaStates, Error> {
        let (resources, manager) = tokio::try_join!(
            self.node.store.get(paths::HA_RESOURCES),
            self.node.store.get(paths::HA_MANAGER_STATUS)
        )?;
        let manager: ManagerStatus = manager.and_then(|file| status::parse(&file.text())).unwrap_or_default();
        let mut guests: BTreeMap<_, _> =
            manager.service_status.iter().map(|(sid, service)| (sid.vmid(), service.state.word())).collect();
        // While the file is invalid, the manager keeps its resources.
        if let Ok(resources) = Resources::parse(&resources.map(|file| file.text()).unwrap_or_default()) {
            let state = |vmid: u32, requested| (vmid, guests.get(&vmid).copied().unwrap_or(requested));
            guests = resources
                .all()
                .iter()
                .map(|(sid, resource)| state(sid.vmid(), resource.wanted.word()))
                .collect();
        }
        Ok(HaStates { guests, nodes: manager.node_status })
    }

    /// The pools, sorted by name.
    async fn pools_with_guests(&self) -> Result<Vec<(PoolResource, Vec<u32>)>, Error> {
        let content =
            self.node.store.get(paths::USER_CFG).await?.map(|file| file.content).unwrap_or_default();
        let access = AccessControl::parse(&content);
        let pools = access.pools.values().map(|pool| {
            (PoolResource { name: pool.name.clone(), comment: pool.comment.clone() }, pool.vmids().collect())
        });
        Ok(pools.collect())
    }
}

/// Adds to a guest the report of its node, and its entry there.
fn reported(
    configured: &GuestResource,
    report: Option<&Report>,
    live: Option<&GuestResource>,
) -> GuestResource {
    let mut guest = configured.clone();
    let Some(report) = report else { return guest };
    if guest.cpus == 0 {
        guest.cpus = report.node.as_ref().and_then(|node| node.usage.as_ref()).map_or(0, |host| host.cpus);
    }
    match live {
        Some(live) => (guest.state, guest.usage) = (live.state, live.usage),
        None => guest.set_state(guest_resource::State::Stopped),
    }
    guest
}

fn node_state_word(state: NodeState) -> &'static str {
    match state {
        NodeState::Online => "online",
        NodeState::Maintenance => "maintenance",
        NodeState::Unknown => "unknown",
        NodeState::Fence => "fence",
    }
}

/// The maintenance of all nodes. A file that cannot be parsed counts as empty; had reports it.
pub async fn maintenance(store: &ConfigStore) -> Result<Maintenance, quorate_client::Error> {
    let file = store.get(maintenance::PATH).await?;
    Ok(file.and_then(|file| Maintenance::parse(&file.text()).ok()).unwrap_or_default())
}

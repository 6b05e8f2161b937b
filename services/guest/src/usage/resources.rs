//! The cluster's resources: the config store's replica joined with the nodes' reports.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use quorate_daemon::client::{DEADLINE, deadline};
use quorate_formats::{
    access::AccessControl,
    ha::{
        Resources,
        status::{self, ManagerStatus, NodeState},
    },
    paths,
};
use quorate_proto::{
    config::v1::{GetGuestPropertiesRequest, Guest},
    usage::v1::{
        GuestResource, ListResourcesRequest, ListResourcesResponse, NodeResource, PoolResource, Report,
        ResourceType, StorageResource, guest_resource, node_resource,
    },
};
use quorate_types::{GuestKind, Vmid};

use super::configured::{self, describe};
use crate::{error::Error, guests::Guests};

/// Cuts a page out of the lists of all types. A token is the key of the last resource of the previous page: the number of its
/// type, a slash, and its sort key. So a resource that exists throughout is listed exactly once.
struct Pager {
    after: String,
    room: usize,
    last: String,
    has_more: bool,
}

impl Pager {
    fn new(size: u32, token: &str) -> Result<Self, Error> {
        if !matches!(token.as_bytes(), [] | [b'1'..=b'4', b'/', _, ..]) {
            let reason = "expected the next_page_token of the previous response".to_owned();
            return Err(Error::InvalidField { field: "page_token", reason });
        }
        let room = if size == 0 { usize::MAX } else { size as usize };
        Ok(Self { after: token.to_owned(), room, last: String::new(), has_more: false })
    }

    /// Keeps the items that are on the page. They must be sorted by `key`.
    fn take<T>(&mut self, r#type: ResourceType, mut items: Vec<T>, key: impl Fn(&T) -> String) -> Vec<T> {
        let key = |item: &T| format!("{}/{}", r#type as i32, key(item));
        let mut items = items.split_off(items.partition_point(|item| key(item) <= self.after));
        self.has_more |= items.len() > self.room;
        items.truncate(self.room);
        self.room -= items.len();
        if let Some(last) = items.last() {
            self.last = key(last);
        }
        items
    }

    fn next_token(self) -> String {
        if self.has_more { self.last } else { String::new() }
    }
}

/// The HA states of guests and nodes.
struct HaStates {
    guests: BTreeMap<u32, &'static str>,
    nodes: BTreeMap<String, NodeState>,
}

impl Guests {
    /// One page of the cluster's resources.
    pub(super) async fn resources(
        &self,
        request: &ListResourcesRequest,
    ) -> Result<ListResourcesResponse, Error> {
        let mut pager = Pager::new(request.page_size, &request.page_token)?;
        if let Some(unknown) = request.types.iter().find(|number| !(1..=4).contains(*number)) {
            return Err(Error::InvalidField {
                field: "types",
                reason: format!("unknown resource type {unknown}"),
            });
        }
        let wants = |r#type: ResourceType| request.types.is_empty() || request.types.contains(&r#type.into());
        let wants_node = |node: &str| request.node.is_empty() || request.node == node;
        let (mut online, ha, pools) =
            tokio::try_join!(self.cluster_nodes(), self.ha_states(), self.pools_with_guests())?;
        online.insert(self.node.clone(), true);
        online.retain(|node, _| wants_node(node));
        let members: Vec<&String> =
            online.iter().filter(|(_, online)| **online).map(|(node, _)| node).collect();
        let reports: Vec<_> = members.iter().map(|node| self.report_of(node)).collect();
        let reports = members.into_iter().zip(try_join_all(reports).await?);
        let reports: BTreeMap<&str, Report> =
            reports.filter_map(|(node, report)| Some((node.as_str(), report?))).collect();

        let mut response = ListResourcesResponse::default();
        if wants(ResourceType::Guest) {
            let mut placed = self.store.guests().await?;
            placed.retain(|guest| wants_node(&guest.node));
            let placed = pager.take(ResourceType::Guest, placed, |guest| format!("{:010}", guest.vmid));
            response.guests = self.describe_guests(placed, &reports).await?;
            let pool_of: BTreeMap<u32, &str> = pools
                .iter()
                .flat_map(|(pool, vmids)| vmids.iter().map(|vmid| (*vmid, pool.name.as_str())))
                .collect();
            for guest in &mut response.guests {
                guest.pool = pool_of.get(&guest.vmid).copied().unwrap_or_default().to_owned();
                guest.ha_state = ha.guests.get(&guest.vmid).copied().unwrap_or_default().to_owned();
            }
        }
        if wants(ResourceType::Node) {
            let nodes = online.iter().map(|(name, is_member)| {
                let mut node =
                    reports.get(name.as_str()).and_then(|report| report.node.clone()).unwrap_or_default();
                if !is_member {
                    node.set_state(node_resource::State::Offline);
                }
                let ha_state = ha.nodes.get(name).map(|state| node_state_word(*state)).unwrap_or_default();
                NodeResource { name: name.clone(), ha_state: ha_state.to_owned(), ..node }
            });
            response.nodes = pager.take(ResourceType::Node, nodes.collect(), |node| node.name.clone());
        }
        if wants(ResourceType::Storage) {
            let config = self.storage_config().await?;
            let mut storages = Vec::new();
            for node in online.keys() {
                let probed = reports.get(node.as_str()).map_or(&[][..], |report| &report.storages);
                storages.extend(config.all().iter().filter(|entry| entry.is_for(node)).map(|entry| {
                    StorageResource {
                        name: entry.name.clone(),
                        node: node.clone(),
                        r#type: entry.kind.clone(),
                        content: entry.content().into_iter().map(str::to_owned).collect(),
                        shared: entry.is_shared(),
                        ..probed
                            .iter()
                            .find(|storage| storage.name == entry.name)
                            .cloned()
                            .unwrap_or_default()
                    }
                }));
            }
            let key = |storage: &StorageResource| format!("{} {}", storage.node, storage.name);
            storages.sort_by_cached_key(key);
            response.storages = pager.take(ResourceType::Storage, storages, key);
        }
        if wants(ResourceType::Pool) && request.node.is_empty() {
            let pools = pools.into_iter().map(|(pool, _)| pool).collect();
            response.pools = pager.take(ResourceType::Pool, pools, |pool: &PoolResource| pool.name.clone());
        }
        response.next_page_token = pager.next_token();
        Ok(response)
    }

    /// Adds to each guest its configuration and what its owner reports. Another node may have a process of it during a migration.
    async fn describe_guests(
        &self,
        placed: Vec<Guest>,
        reports: &BTreeMap<&str, Report>,
    ) -> Result<Vec<GuestResource>, Error> {
        if placed.is_empty() {
            return Ok(Vec::new());
        }
        let request = GetGuestPropertiesRequest { vmid: 0, properties: configured::properties() };
        let response = self.store.status_client().get_guest_properties(deadline(request, DEADLINE)).await?;
        let configs = response.into_inner().guests;
        let mut running = BTreeMap::new();
        for (node, report) in reports {
            running.extend(report.guests.iter().map(|guest| ((guest.vmid, *node), guest)));
        }
        let guest = |Guest { vmid, node, r#type, .. }: Guest| {
            let config = configs.binary_search_by_key(&vmid, |config| config.vmid).ok();
            let entries = config.into_iter().flat_map(|index| &configs[index].properties);
            let report = reports.get(node.as_str());
            let host = report.and_then(|report| report.node.as_ref()?.usage.as_ref());
            let entries = entries.map(|(key, value)| (key.as_str(), value.as_str()));
            let mut guest =
                describe(vmid, GuestKind::of_index(&r#type), entries, host.map_or(0, |host| host.cpus));
            match running.get(&(vmid, node.as_str())) {
                Some(live) => (guest.state, guest.usage) = (live.state, live.usage),
                None if report.is_some() => guest.set_state(guest_resource::State::Stopped),
                None => {}
            }
            guest.node.clone_from(&node);
            guest
        };
        Ok(placed.into_iter().map(guest).collect())
    }

    /// One guest of this node. Its cost does not depend on the number of guests.
    pub(super) async fn guest_resource(&self, vmid: Vmid) -> Result<GuestResource, Error> {
        let (loaded, ha) = tokio::try_join!(self.load_config(vmid), self.ha_states())?;
        let host_cpus = self.usage.samples.lock().node.usage.cpus;
        let (state, usage) = self.live_usage(vmid).unzip();
        Ok(GuestResource {
            node: self.node.clone(),
            state: state.unwrap_or(guest_resource::State::Stopped).into(),
            usage,
            ha_state: ha.guests.get(&vmid.get()).copied().unwrap_or_default().to_owned(),
            ..describe(vmid.get(), loaded.kind, loaded.config.values(), host_cpus)
        })
    }

    /// A resource that the manager has not seen yet has its requested state.
    async fn ha_states(&self) -> Result<HaStates, Error> {
        let (resources, manager) =
            tokio::try_join!(self.store.get(paths::HA_RESOURCES), self.store.get(paths::HA_MANAGER_STATUS))?;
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
        let content = self.store.get(paths::USER_CFG).await?.map(|file| file.content).unwrap_or_default();
        let access = AccessControl::parse(&content);
        let pools = access.pools.values().map(|pool| {
            (PoolResource { name: pool.name.clone(), comment: pool.comment.clone() }, pool.vmids().collect())
        });
        Ok(pools.collect())
    }
}

fn node_state_word(state: NodeState) -> &'static str {
    match state {
        NodeState::Online => "online",
        NodeState::Maintenance => "maintenance",
        NodeState::Unknown => "unknown",
        NodeState::Fence => "fence",
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_foreign_token_is_rejected() {
        for token in ["100", "1/", "5/a", "ä"] {
            assert!(Pager::new(1, token).is_err(), "{token}");
        }
    }

    proptest! {
        #[test]
        fn pages_list_everything_once(nodes: BTreeSet<u8>, pools: BTreeSet<u8>, size in 1u32..40) {
            let (mut seen, mut token) = (Vec::<&u8>::new(), String::new());
            loop {
                let (mut pager, before) = (Pager::new(size, &token).unwrap(), seen.len());
                for (r#type, items) in [(ResourceType::Node, &nodes), (ResourceType::Pool, &pools)] {
                    seen.extend(pager.take(r#type, items.iter().collect(), |item| format!("{item:03}")));
                }
                token = pager.next_token();
                if token.is_empty() {
                    break;
                }
                prop_assert_eq!(seen.len() - before, size as usize);
            }
            prop_assert_eq!(seen, nodes.iter().chain(&pools).collect::<Vec<_>>());
        }
    }
}

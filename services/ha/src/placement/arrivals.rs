//! The places of guests that do not exist yet. No I/O.
//!
//! Such a guest is modelled on a node that is offline, from which its disks are copied. Getting its data back matters most, so a
//! guest that could run nowhere still goes to a node that can hold its disks.

use std::{cmp::Reverse, sync::Arc};

use placement_core::{Cluster, Guest, Mode, Needs, Planner, Request};
use quorate_proto::ha::v1::{Arrival, PlanArrivalsRequest, PlannedArrival};
use quorate_types::GuestKind;

use super::convert;

/// The node of a guest that has none. No real node has this name.
const NOWHERE: &str = "";

/// Places the guests, those with the most memory first.
pub(super) fn plan(mut model: Cluster, request: &PlanArrivalsRequest) -> Vec<PlannedArrival> {
    // The guests of an earlier attempt are still stopped.
    model.guests.values_mut().for_each(|guest| guest.is_active = true);
    // The nodes' reports lag behind a storage.cfg that was just restored, so the caller asks the nodes.
    model.nodes.values_mut().for_each(|node| node.storages = None);
    let mut arrivals = Vec::from_iter(request.guests.iter().map(|arrival| (arrival, needs(arrival))));
    arrivals.sort_by_key(|(arrival, needs)| (Reverse(needs.memory), arrival.vmid));
    let mut planned =
        Vec::from_iter(arrivals.iter().map(|(arrival, needs)| place(&mut model, arrival, needs)));
    planned.sort_by_key(|place| place.vmid);
    planned
}

/// A restore brings back neither ISO images nor the devices of a host.
fn needs(arrival: &Arrival) -> Needs {
    let kind = if arrival.container { GuestKind::Container } else { GuestKind::Vm };
    let mut needs = Needs::of(kind, &arrival.config);
    needs.host_devices.clear();
    needs.disks.retain(|disk| !disk.is_iso);
    if !arrival.storage.is_empty() {
        needs.disks.iter_mut().for_each(|disk| disk.storage.clone_from(&arrival.storage));
    }
    needs
}

/// Chooses a node, and adds the guest to it in the model.
fn place(model: &mut Cluster, arrival: &Arrival, needs: &Needs) -> PlannedArrival {
    let vmid = arrival.vmid;
    let mut guest = Guest { node: NOWHERE.to_owned(), needs: Arc::new(needs.clone()), ..Guest::default() };
    model.guests.insert(vmid, guest.clone());
    let bytes_on = |storage: &str| {
        let disks = needs.disks.iter().filter(|disk| disk.storage == storage);
        disks.fold(0_u64, |sum, disk| sum.saturating_add(disk.bytes))
    };
    // A sparse disk may need far less than its size, so a lack of space only makes a node the last choice.
    let tight = model
        .nodes
        .iter()
        .filter(|(_, node)| node.free_space.iter().any(|(storage, free)| bytes_on(storage) > *free));
    let avoided = Vec::from_iter(tight.map(|(name, _)| name).chain(&arrival.excluded).cloned());
    let mut planner = Planner::new(model);
    let request = |excluded| Request { excluded, home: Some(&arrival.home), ..Request::new(vmid, Mode::Run) };
    let attempts =
        [(&avoided, true), (&avoided, false), (&arrival.excluded, true), (&arrival.excluded, false)];
    let chosen = attempts.into_iter().find_map(|(excluded, is_active)| {
        planner.set_guest(vmid, NOWHERE, None, is_active);
        planner.select(&request(excluded)).map(str::to_owned)
    });
    let Some(node) = chosen else {
        let obstacle = convert::why_nowhere(model, &planner.explain(&request(&arrival.excluded)));
        model.guests.remove(&vmid);
        return PlannedArrival { vmid, obstacle, ..PlannedArrival::default() };
    };
    planner.activate(vmid);
    let obstacles = Vec::from_iter(planner.check(vmid, &node, Mode::Run).iter().map(ToString::to_string));
    (guest.node, guest.is_active) = (node.clone(), obstacles.is_empty());
    model.guests.insert(vmid, guest);
    for (storage, free) in model.nodes.get_mut(&node).into_iter().flat_map(|node| &mut node.free_space) {
        *free = free.saturating_sub(bytes_on(storage));
    }
    PlannedArrival { vmid, node, obstacle: obstacles.join("; ") }
}

#[cfg(test)]
mod tests {
    use placement_core::{Memory, Node};

    use super::*;

    /// Nodes `a` and `b` with 100 MiB each.
    fn model() -> Cluster {
        let node =
            Node { memory: Some(Memory { capacity: 100 << 20, measured_free: None }), ..Node::default() };
        Cluster { nodes: ["a", "b"].map(|name| (name.to_owned(), node.clone())).into(), ..Cluster::default() }
    }

    fn arrival(vmid: u32, memory: u32) -> Arrival {
        let config = format!("memory: {memory}\nscsi0: local:{vmid}/vm-{vmid}-disk-0.raw,size=1G\n");
        Arrival { vmid, config, ..Arrival::default() }
    }

    fn planned(model: Cluster, guests: &[Arrival]) -> Vec<PlannedArrival> {
        plan(model, &PlanArrivalsRequest { guests: guests.to_vec() })
    }

    #[test]
    fn guests_are_spread_and_one_that_could_run_nowhere_still_gets_a_node() {
        let places = planned(model(), &[100, 101, 102].map(|vmid| arrival(vmid, 60)));
        assert_eq!(Vec::from_iter(places.iter().map(|place| &*place.node)), ["a", "b", "a"]);
        assert_eq!(Vec::from_iter(places.iter().map(|place| place.obstacle.is_empty())), [true, true, false]);
    }

    #[test]
    fn a_guest_returns_to_its_home_unless_that_is_excluded_or_full() {
        let node = |model, arrival| planned(model, &[arrival]).remove(0).node;
        let guest = Arrival { home: "b".to_owned(), ..arrival(100, 16) };
        assert_eq!(node(model(), guest.clone()), "b");
        assert_eq!(node(model(), Arrival { excluded: vec!["b".to_owned()], ..guest.clone() }), "a");
        assert_eq!(
            node(model(), Arrival { excluded: vec!["a".to_owned(), "b".to_owned()], ..guest.clone() }),
            ""
        );
        let mut full = model();
        full.nodes.get_mut("b").unwrap().free_space.insert("local".to_owned(), 1);
        assert_eq!(node(full, guest), "a");
    }
}

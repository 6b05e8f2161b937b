//! The order of preference among the nodes on which a unit fits.

use std::cmp::Reverse;

use crate::{Mode, Planner, Preference, Replica, Scheduler, fit::Unit, planner::Spot};

/// The smallest is the best. The fields are in the order of their importance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    /// Only in a recovery from scheduled replicas.
    data_time: Reverse<Option<u64>>,
    /// False for the node that a guest without failback may keep or return to.
    is_not_kept: bool,
    /// False for a node that has one of the guests, so that a report never moves them away.
    pub(crate) lacks_volumes: bool,
    pub(crate) priority: Reverse<Option<u32>>,
    /// Only for units that are on several nodes.
    partners: Reverse<i64>,
    is_not_home: bool,
    is_not_current: bool,
    /// The guests that have a usable replica there.
    replicas: Reverse<usize>,
    is_one_way: bool,
    ha_guests: i64,
    /// In billionths.
    load: i64,
    pub(crate) host: usize,
}

/// What a request adds to the general preferences.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Wishes {
    pub(crate) home: Option<usize>,
    pub(crate) ignores_current: bool,
}

impl Planner<'_> {
    pub(crate) fn rank(&self, unit: &Unit, host: usize, wishes: Wishes) -> Rank {
        let spots = || unit.guests.iter().map(|guest| &self.spots[*guest]);
        let first = &self.spots[unit.guests[0]];
        let is_there = |spot: &&Spot<'_>| spot.is_active && spot.destination() == host;
        let is_current = first.destination() == host && !wishes.ignores_current;
        let is_home = wishes.home == Some(host);
        // All guests of a split unit count the same, so they agree on a node.
        let is_split = spots().any(|spot| spot.destination() != first.destination());
        let partners = if is_split { spots().filter(is_there).count() as i64 } else { 0 };
        let keeps = unit.mode == Mode::Run && spots().any(|spot| spot.guest.no_failback);
        let arriving = || spots().filter(|spot| !is_there(spot));
        let weight = arriving().fold((0, 0), |sum, spot| (sum.0 + spot.weight.0, sum.1 + spot.weight.1));
        let node = &self.hosts[host];
        let load =
            if unit.is_active { node.load() + node.share(weight) } else { node.share((node.assigned, 0)) };
        let counts_guests = self.cluster.scheduler == Scheduler::Basic && first.guest.is_ha;
        let unmounted = &node.node.unmounted_storages;
        let lacks_volumes = !unmounted.is_empty()
            && spots().all(|spot| spot.node != host && spot.destination() != host)
            && spots()
                .flat_map(|spot| &spot.guest.needs.disks)
                .any(|disk| disk.is_attached && unmounted.contains(&disk.storage));
        let usable = |spot| match self.replica(spot, host) {
            Some(Replica::Usable(time)) => Some(*time),
            _ => None,
        };
        Rank {
            data_time: Reverse(usable(first).flatten().filter(|_| unit.mode == Mode::Recover)),
            replicas: Reverse(spots().filter_map(usable).count()),
            is_not_kept: !(keeps && if is_split { partners > 0 } else { is_current || is_home }),
            lacks_volumes,
            priority: Reverse(self.priority(unit.guests[0], host)),
            partners: Reverse(partners),
            is_not_home: !is_home || is_split,
            is_not_current: !is_current || is_split,
            is_one_way: self.is_one_way(unit, host),
            ha_guests: if counts_guests { node.ha_guests + arriving().count() as i64 } else { 0 },
            load: (load * 1e9) as i64,
            host,
        }
    }

    /// The first criterion in which two nodes differ.
    pub(crate) fn preference(&self, unit: &Unit, chosen: Rank, other: Rank) -> Preference {
        let guest = unit.guests[0];
        let partners =
            || Preference::Partners(self.bundle(guest).map(|it| it.rule.clone()).unwrap_or_default());
        if other < chosen {
            Preference::Plan
        } else if chosen.data_time != other.data_time {
            Preference::NewestData
        } else if chosen.is_not_kept != other.is_not_kept {
            match chosen {
                Rank { is_not_home: false, .. } => Preference::Home,
                Rank { is_not_current: false, .. } => Preference::Current,
                _ => partners(),
            }
        } else if chosen.lacks_volumes != other.lacks_volumes {
            Preference::Volumes
        } else if chosen.priority != other.priority {
            Preference::Priority(self.node_rule(guest).map(|rule| rule.source.clone()).unwrap_or_default())
        } else if chosen.partners != other.partners {
            partners()
        } else if chosen.is_not_home != other.is_not_home {
            Preference::Home
        } else if chosen.is_not_current != other.is_not_current {
            Preference::Current
        } else if chosen.replicas != other.replicas {
            Preference::Replica
        } else if chosen.is_one_way != other.is_one_way {
            Preference::SameCpu
        } else if chosen.ha_guests != other.ha_guests {
            Preference::FewestGuests
        } else if chosen.load != other.load {
            Preference::Load
        } else {
            Preference::Name
        }
    }
}

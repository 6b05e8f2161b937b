//! Automatic ballooning: moves each VM's memory between `balloon` and `memory`, so that the host uses 80% of its own.

use quorate_formats::guest::VmConfig;

use crate::command_line::memory_mib;

/// The share of the host's memory that should be in use, in percent.
const GOAL_PERCENT: u64 = 80;
/// The most that one VM's memory changes in one step, in MiB.
const STEP_MAX: u64 = 100;

/// The bounds of a VM that balloons. Sizes are in MiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// `balloon`.
    pub least: u64,
    /// `memory`.
    pub most: u64,
    /// `shares`; with 0 the VM stays at its least.
    pub shares: u64,
}

impl Bounds {
    /// `None` for a VM that always has all of its memory.
    #[must_use]
    pub fn of(config: &VmConfig) -> Option<Self> {
        let (least, most) = (config.number("balloon", 0), memory_mib(config));
        (1..most).contains(&least).then(|| Self {
            least,
            most,
            shares: config.number("shares", 1000).min(50_000),
        })
    }
}

/// The next size of each VM, given its bounds and its current size, and the host's total and available memory. All are in MiB.
#[must_use]
pub fn targets(vms: &[(Bounds, u64)], total: u64, available: u64) -> Vec<u64> {
    let reserve = total * (100 - GOAL_PERCENT) / 100;
    let spare: u64 = vms.iter().map(|(bounds, current)| current.saturating_sub(bounds.least)).sum();
    // What the VMs may have above their least, together, is dealt out by shares. The surplus of a full VM goes to the others.
    let mut pool = (spare + available).saturating_sub(reserve);
    let mut shares: u64 = vms.iter().map(|(bounds, _)| bounds.shares).sum();
    let mut order: Vec<usize> = (0..vms.len()).collect();
    order.sort_by_key(|index| {
        let Bounds { least, most, shares } = vms[*index].0;
        ((most - least) << 16).checked_div(shares)
    });
    let mut targets = vec![0; vms.len()];
    for index in order {
        let (bounds, current) = vms[index];
        let extra = (pool * bounds.shares).checked_div(shares).unwrap_or(0).min(bounds.most - bounds.least);
        (pool, shares) = (pool - extra, shares - bounds.shares);
        let step = (bounds.least + extra).clamp(current.saturating_sub(STEP_MAX), current + STEP_MAX);
        targets[index] =
            if bounds.shares == 0 { bounds.least } else { step.clamp(bounds.least, bounds.most) };
    }
    targets
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sizes at which VMs with these shares, of 1,000 to 5,000 MiB each, settle on a host of 10,000 MiB.
    fn settled(shares: &[u64], used_by_host: u64) -> Vec<u64> {
        let bounds = |shares: &u64| (Bounds { least: 1000, most: 5000, shares: *shares }, 2000);
        let mut vms: Vec<_> = shares.iter().map(bounds).collect();
        for _ in 0..100 {
            let used = used_by_host + vms.iter().map(|(_, current)| current).sum::<u64>();
            let next = targets(&vms, 10_000, 10_000_u64.saturating_sub(used));
            vms.iter_mut().zip(next).for_each(|(vm, target)| vm.1 = target);
        }
        vms.iter().map(|(_, current)| *current).collect()
    }

    #[test]
    fn memory_above_the_least_is_shared_by_weight_until_the_host_is_at_its_goal() {
        assert_eq!(settled(&[1000], 0), [5000]);
        assert_eq!(settled(&[1000, 3000], 2000), [2000, 4000]);
        assert_eq!(settled(&[1, 50_000], 0), [3000, 5000]);
        assert_eq!(settled(&[0, 1000], 0), [1000, 5000]);
        assert_eq!(settled(&[1000, 1000], 9000), [1000, 1000]);
    }

    #[test]
    fn a_vm_shrinks_in_steps() {
        assert_eq!(targets(&[(Bounds { least: 1000, most: 5000, shares: 1 }, 5000)], 10_000, 0), [4900]);
    }
}

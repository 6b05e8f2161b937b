//! The tests that run in the kernel test VM, linked into one executable.

mod bridge_conntrack;
mod cgroup;
mod containers;
mod device_mapper;
mod fragments;
mod nfs;
mod nfs_failover;
mod tap;
mod vlan;
mod vms;
mod watchdog;

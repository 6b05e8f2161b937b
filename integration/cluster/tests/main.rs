//! The integration tests of `cluster-tests`, linked into one executable.

mod bad_input;
mod changing_rule;
mod checks;
mod conf_change;
mod doctor;
mod firewall;
mod handbook;
mod heals;
mod joins;
mod logins;
mod metrics;
mod mount_alone;
mod mount_cluster;
mod mount_faults;
mod networks;
mod oversized;
mod partition;
mod qdevice;
mod qdevice_ssh;
mod reload;
mod removed;
mod restart;
mod restore;
mod separate;
mod soak;
mod strangers;

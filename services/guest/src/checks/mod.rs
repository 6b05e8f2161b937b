//! What a request or a start must satisfy: the caller's access, the settings, the firewall and the failover capacity.

pub(crate) mod access;
pub(crate) mod advice;
pub(crate) mod bridges;
pub(crate) mod capacity;
pub(crate) mod earlier_guests;
pub(crate) mod firewall;
pub(crate) mod foreign_volumes;
pub(crate) mod network_trial;
pub(crate) mod privileges;
pub(crate) mod settings;

//! The routes, one module per area.

mod access;
mod acme;
mod backup;
mod backup_files;
mod catalog;
mod certificates;
mod cluster;
mod content;
mod firewall;
mod guest;
mod ha;
mod health;
mod host;
mod import;
mod jobs;
mod journal;
mod network;
mod nodes;
mod notifications;
pub(crate) mod replication;
mod resources;
mod rrddata;
mod section;
mod storage;
mod system;
mod tasks;
mod version;

use crate::Route;

/// Every route of the API.
pub(crate) fn all() -> Vec<Route> {
    let tables = [
        backup::routes(),
        backup_files::routes(),
        content::routes(),
        import::routes(),
        ha::routes(),
        health::routes(),
        storage::routes(),
        network::routes(),
        nodes::routes(),
        notifications::routes(),
        replication::routes(),
        resources::routes(),
        rrddata::routes(),
        guest::routes(),
        access::routes(),
        cluster::routes(),
        tasks::routes(),
        version::routes(),
        certificates::routes(),
        system::routes(),
        jobs::routes(),
        journal::routes(),
        acme::routes(),
        catalog::routes(),
        host::routes(),
        firewall::routes(),
    ];
    tables.into_iter().flatten().collect()
}

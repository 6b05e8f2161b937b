//! The routes, one module per area.

mod access;
mod backup;
mod cluster;
mod content;
mod guest;
mod ha;
mod nodes;
mod resources;
mod rrddata;
mod section;
mod storage;
mod tasks;
mod version;
// modules

use crate::Route;

/// Every route of the API.
pub(crate) fn all() -> Vec<Route> {
    let tables = [
        backup::routes(),
        content::routes(),
        ha::routes(),
        storage::routes(),
        nodes::routes(),
        resources::routes(),
        rrddata::routes(),
        guest::routes(),
        access::routes(),
        cluster::routes(),
        tasks::routes(),
        version::routes(),
        // tables
    ];
    tables.into_iter().flatten().collect()
}

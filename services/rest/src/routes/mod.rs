//! The routes, one module per area.

mod backup;
mod content;
mod guest;
mod ha;
mod nodes;
mod resources;
mod rrddata;
mod section;
mod storage;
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
        // tables
    ];
    tables.into_iter().flatten().collect()
}

//! The routes, one module per area.

// modules

use crate::Route;

/// Every route of the API.
pub(crate) fn all() -> Vec<Route> {
    let tables = [
        // tables
    ];
    tables.into_iter().flatten().collect()
}

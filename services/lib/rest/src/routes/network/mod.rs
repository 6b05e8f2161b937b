//! `/nodes/{node}/network`: a host's interfaces, their pending changes, and the trial that applies them.

mod read;
mod write;

use crate::{Param, Route};

/// The filters of Proxmox VE. Quorate has no interfaces of the other types, so those select nothing.
const TYPES: &[&str] = &[
    "bridge",
    "bond",
    "eth",
    "alias",
    "vlan",
    "fabric",
    "OVSBridge",
    "OVSBond",
    "OVSPort",
    "OVSIntPort",
    "vnet",
    "any_bridge",
    "any_local_bridge",
    "include_sdn",
];

pub(super) fn routes() -> Vec<Route> {
    const ALL: &str = "/nodes/{node}/network";
    const ONE: &str = "/nodes/{node}/network/{iface}";
    vec![
        Route::get(ALL, "List the node's network interfaces.", read::get)
            .params([Param::choice("type", TYPES)]),
        Route::post(ALL, "Add a network interface, as a pending change.", write::create)
            .params([Param::string("iface").required(), write::kind().required()])
            .params(write::params()),
        Route::put(ALL, "Apply the pending changes, and undo them if they cut the node off.", write::apply)
            .params([Param::boolean(write::ACCEPT)
                .describe("Go on although the changes can interrupt running guests' network or storage.")]),
        Route::delete(ALL, "Discard the pending changes.", write::revert),
        Route::get(ONE, "Get a network interface.", read::get),
        Route::put(ONE, "Change a network interface, as a pending change.", write::update)
            .params([write::kind(), Param::list("delete").describe("Settings to remove.")])
            .params(write::params()),
        Route::delete(ONE, "Remove a network interface, as a pending change.", write::delete),
    ]
}

/// Clients match this text.
fn unknown_interface() -> crate::Error {
    crate::Error::param("iface", "interface does not exist")
}

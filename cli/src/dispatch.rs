//! Selects the command by the name in `argv[0]`: all commands share one executable.

use std::{env, ffi::CString, path::PathBuf, process::ExitCode};

use crate::{
    archive, firewall, ha, pct, pveam, pvecm, pvenode, pvereport, pvesh, pvesm, pvesr, pveum, pveversion, qm,
};

/// Runs the command that this process was invoked as.
// The commands are generic. Instantiated here, they are compiled with this crate's profile and beside the daemons, instead of
// alone at the end of the build.
pub fn main() -> ExitCode {
    let invoked_as = PathBuf::from(env::args_os().next().unwrap_or_default());
    let name = invoked_as.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let command = match name {
        "qm" => qm::main,
        "pct" => pct::main,
        "pveam" => pveam::main,
        "pvenode" => pvenode::main,
        "pvereport" => pvereport::main,
        "pvesh" => pvesh::main,
        "pvesm" => pvesm::main,
        "pvesr" => pvesr::main,
        "pveum" => pveum::main,
        "pveversion" => pveversion::main,
        "corosync-cfgtool" => pvecm::corosync::cfgtool,
        "corosync-quorumtool" => pvecm::corosync::quorumtool,
        "ha-manager" => ha::main,
        "pve-firewall" => firewall::main,
        "vzdump" => archive::vzdump,
        "qmrestore" => archive::qmrestore,
        _ => return pvecm::main(env::args_os()),
    };
    // The kernel names a process after its executable; `pgrep vzdump` must still find a running backup.
    if let Ok(name) = CString::new(name) {
        let _ = rustix::thread::set_name(&name);
    }
    command(env::args_os())
}

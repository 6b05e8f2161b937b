//! `pvecm` and the other commands in one executable, selected by the name in `argv[0]`.

use std::{env, ffi::CString, path::PathBuf, process::ExitCode};

use quorate_cli::{
    archive, firewall, ha, pct, pveam, pvecm, pvenode, pvereport, pvesh, pvesm, pveum, pveversion, qm,
};

fn main() -> ExitCode {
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
        let _ = nix::sys::prctl::set_name(&name);
    }
    command(env::args_os())
}

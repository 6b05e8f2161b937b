//! Selects the command by the name in `argv[0]`: all commands share one executable.

use std::{env, ffi::CString, path::PathBuf, process::ExitCode};

use crate::{
    archive, firewall, ha, pct, program, pveam, pvecm, pvenode, pvereport, pvesh, pvesm, pvesr, pveum,
    pveversion, qm,
};

/// Runs the command that this process was invoked as.
// The commands are generic. Instantiated here, they are compiled with this crate's profile and beside the daemons, instead of
// alone at the end of the build.
pub fn main() -> ExitCode {
    let invoked_as = PathBuf::from(env::args_os().next().unwrap_or_default());
    let name = invoked_as.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let command = match name {
        "qm" => program::main::<qm::Cli>,
        "pct" => program::main::<pct::Cli>,
        "pveam" => program::main::<pveam::Cli>,
        "pvenode" => program::main::<pvenode::Cli>,
        "pvereport" => program::main::<pvereport::Cli>,
        "pvesh" => pvesh::main,
        "pvesm" => program::main::<pvesm::Cli>,
        "pvesr" => program::main::<pvesr::Cli>,
        "pveum" => program::main::<pveum::Cli>,
        "pveversion" => program::main::<pveversion::Cli>,
        "corosync-cfgtool" => pvecm::corosync::cfgtool,
        "corosync-quorumtool" => pvecm::corosync::quorumtool,
        "ha-manager" => program::main::<ha::Cli>,
        "pve-firewall" => program::main::<firewall::Cli>,
        "vzdump" => archive::vzdump,
        "qmrestore" => archive::qmrestore,
        _ => return program::main::<pvecm::Cli>(env::args_os()),
    };
    // The kernel names a process after its executable; `pgrep vzdump` must still find a running backup.
    if let Ok(name) = CString::new(name) {
        let _ = rustix::thread::set_name(&name);
    }
    command(env::args_os())
}

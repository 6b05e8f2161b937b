//! The list of all command-line tools, for man pages and shell completion.

use clap::CommandFactory as _;

use crate::{
    archive, firewall, ha, pct, pveam, pvenode, pvereport, pvesh, pvesm, pvesr, pveum, pveversion, qm,
};

/// The names of all programs, in the order of [`all`].
pub(super) const NAMES: [&str; 15] = [
    "pvecm",
    "qm",
    "pct",
    "pveam",
    "pvenode",
    "pvereport",
    "pvesh",
    "pvesm",
    "pvesr",
    "pveum",
    "pveversion",
    "ha-manager",
    "pve-firewall",
    "vzdump",
    "qmrestore",
];

/// The argument definitions of all programs.
pub(super) fn all() -> impl Iterator<Item = clap::Command> {
    [
        super::Cli::command(),
        qm::Cli::command(),
        pct::Cli::command(),
        pveam::Cli::command(),
        pvenode::Cli::command(),
        pvereport::Cli::command(),
        pvesh::Cli::command(),
        pvesm::Cli::command(),
        pvesr::Cli::command(),
        pveum::Cli::command(),
        pveversion::Cli::command(),
        ha::Cli::command(),
        firewall::Cli::command(),
    ]
    .into_iter()
    .chain(archive::commands())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_names_matches_the_programs() {
        assert_eq!(all().map(|command| command.get_name().to_owned()).collect::<Vec<_>>(), NAMES);
    }
}

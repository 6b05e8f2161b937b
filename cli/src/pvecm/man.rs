//! `pvecm man`: manual pages, made from the definitions of the arguments, and that of corosync.conf, made from its keys.

use std::path::PathBuf;

use clap::CommandFactory as _;
use clap_mangen::Man;

use super::{Cli, programs};
use crate::{error::Error, output::Output};

/// Print the pvecm man page, or write the man pages of all tools (qm, pct, ...) to a directory.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm man | man -l -
  pvecm man corosync.conf | man -l -
  pvecm man --dir /usr/local/share/man/man1")]
pub(crate) struct Args {
    /// Page to print
    #[arg(value_enum, value_name = "PAGE", default_value = "pvecm", conflicts_with = "dir")]
    page: Page,
    /// Write pvecm.1, pvecm-create.1, qm.1 and so on to this directory
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// A page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Page {
    /// The pvecm command
    Pvecm,
    /// The cluster configuration file and all its keys
    #[value(name = "corosync.conf")]
    CorosyncConf,
}

pub(super) fn run(args: &Args, out: &mut Output<'_>) -> Result<(), Error> {
    match &args.dir {
        None if args.page == Page::CorosyncConf => out.raw(corosync_conf::manual::man_page().as_bytes())?,
        Some(dir) => {
            for program in programs::all() {
                clap_mangen::generate_to(program, dir)?;
            }
        }
        None => {
            let mut page = Vec::new();
            Man::new(Cli::command()).render(&mut page)?;
            out.raw(&page)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    #[test]
    fn every_command_of_every_program_has_a_page() {
        let dir = tempfile::tempdir().unwrap();
        let mut nowhere = Vec::new();
        let args = Args { page: Page::Pvecm, dir: Some(dir.path().to_owned()) };
        run(&args, &mut Output::new(Format::Text, &mut nowhere)).unwrap();
        for page in [
            "pvecm-create",
            "qm-migrate",
            "pct-start",
            "ha-manager-add",
            "pve-firewall",
            "vzdump",
            "qmrestore",
        ] {
            assert!(dir.path().join(format!("{page}.1")).exists(), "{page}");
        }
        let migrate = std::fs::read_to_string(dir.path().join("qm-migrate.1")).unwrap();
        assert!(migrate.contains("migration_network"), "{migrate}");
    }
}

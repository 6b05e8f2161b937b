//! `pveversion`: the compatible version of Proxmox VE, in the form that scripts check, and that of Quorate.

use std::{collections::BTreeMap, fs};

use clap::Parser;
use quorate_rest::API_VERSION;
use serde_json::json;

use crate::{
    client::Client,
    error::Error,
    global::Global,
    output::{Output, warn},
    program::Program,
};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const KERNEL_RELEASE: &str = "/proc/sys/kernel/osrelease";

/// Print the version of Proxmox VE whose commands and API Quorate follows, and the versions of Quorate and the kernel.
///
/// It needs no daemon.
#[derive(Debug, Parser)]
#[command(
    name = "pveversion",
    version,
    max_term_width = 100,
    after_long_help = "\
Examples:
  pveversion
  pveversion -v

Exit status: 0 success, 255 any failure."
)]
pub(crate) struct Cli {
    /// Also list the versions of QEMU, LXC and other installed packages
    #[arg(short, long)]
    verbose: bool,
    #[command(flatten)]
    global: Global,
}

impl Program for Cli {
    fn global(&self) -> &Global {
        &self.global
    }

    fn may_change(&self) -> bool {
        false
    }

    async fn call(self, _: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        if let Some(node) = &self.global.at {
            let problem =
                format!("at: pveversion describes only this node; use 'pvesh get /nodes/{node}/status'");
            return Err(Error::invalid(problem));
        }
        let release = fs::read_to_string(KERNEL_RELEASE).map_err(Error::unreadable(KERNEL_RELEASE))?;
        let (kernel, running) = (release.trim(), format!("{API_VERSION}/quorate-{VERSION}"));
        let mut packages = BTreeMap::new();
        if self.verbose {
            match quorate_system::report::installed_packages().await {
                Ok(installed) => packages = installed,
                Err(problem) => warn(&problem),
            }
            packages.entry("quorate".to_owned()).or_insert_with(|| VERSION.to_owned());
        }
        let document =
            json!({ "proxmox_ve": API_VERSION, "quorate": VERSION, "kernel": kernel, "packages": packages });
        out.answer(&document, || {
            if !self.verbose {
                return format!("pve-manager/{running} (running kernel: {kernel})\n");
            }
            let head = format!(
                "proxmox-ve: {API_VERSION} (running kernel: {kernel})\n\
                 pve-manager: {API_VERSION} (running version: {running})\n"
            );
            packages.iter().fold(head, |text, (name, version)| format!("{text}{name}: {version}\n"))
        })
    }
}

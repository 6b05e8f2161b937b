//! The sections of the report that need no daemon.

use std::{collections::BTreeMap, path::PathBuf};

use quorate_daemon::Root;
use quorate_program::Program;
use quorate_proto::system::v1::{HostDisk, ListDisksRequest, ReadJournalRequest};

use super::{Source, allow, source};
use crate::{
    Error, Result, disks, has_units,
    journal::{self, files},
    services,
};

/// Section, package and command. None prints command lines of processes, or mount options.
const COMMANDS: [(&str, &str, &str); 5] = [
    ("cpu.txt", "util-linux", "lscpu"),
    ("space.txt", "coreutils", "df --local --human-readable --print-type --exclude-type=fuse"),
    ("addresses.txt", "iproute2", "ip -statistics address"),
    ("routes.txt", "iproute2", "ip route show table all"),
    ("kernel.txt", "coreutils", "uname --all"),
];
const FILES: [&str; 4] = ["/etc/os-release", "/proc/uptime", "/proc/loadavg", "/proc/meminfo"];
const LOG_ENTRIES: u32 = 10_000;

pub(super) fn sources(root: &Root) -> Vec<Source<'_>> {
    let version = format!("Quorate {}\n{}\n", env!("CARGO_PKG_VERSION"), jiff::Timestamp::now());
    let mut sources = vec![
        source("version.txt", async { Ok(version) }),
        source("packages.txt", packages()),
        source("services.txt", services(root)),
        source("disks.txt", disks(root)),
        source("node.toml", async move { Ok(allow::node_toml(&read(root.node_toml()).await?)) }),
        source("corosync.conf", async move {
            Ok(allow::lines(&read(root.corosync_conf()).await?, allow::COROSYNC))
        }),
    ];
    sources.extend(FILES.map(|path| source(&path[1..], read(path.into()))));
    sources.extend(COMMANDS.map(|(name, package, line)| {
        let words: Vec<_> = line.split(' ').collect();
        let program = Program::new(words[0], package).args(&words[1..]);
        source(name, async { Ok(program.run().await?) })
    }));
    sources
}

pub(super) fn logs(root: &Root, bytes_max: usize) -> Vec<Source<'_>> {
    let programs =
        files::programs().into_iter().filter(|&program| program != "quorate-node" || !has_units(root));
    programs.map(|program| source(&format!("log/{program}.log"), log(root, program, bytes_max))).collect()
}

async fn read(path: PathBuf) -> Result<String> {
    match tokio::fs::read(&path).await {
        Ok(content) => Ok(String::from_utf8_lossy(&content).into_owned()),
        Err(error) => Err(Error::Failed(format!("{} cannot be read: {error}", path.display()))),
    }
}

async fn packages() -> Result<String> {
    crate::packages::query_relevant("${Package} ${Version} ${db:Status-Status}\n").await
}

/// The version of each installed package that matters to a node.
///
/// # Errors
/// A message, if dpkg cannot be queried.
pub async fn installed_packages() -> std::result::Result<BTreeMap<String, String>, String> {
    let installed = crate::packages::installed().await.map_err(|error| error.to_string())?;
    Ok(installed.into_iter().map(|one| (one.package, one.version)).collect())
}

async fn services(root: &Root) -> Result<String> {
    Ok(services::list(root).await?.iter().map(|one| format!("{}: {}\n", one.name, one.state)).collect())
}

async fn disks(root: &Root) -> Result<String> {
    let mut text = String::new();
    for disk in disks::list(root, ListDisksRequest { skip_smart: false, include_partitions: true }).await? {
        let HostDisk { path, size_bytes, model, usage, smart, .. } = disk;
        text += &format!("{path}: {size_bytes} bytes, model '{model}', usage '{usage}'\n");
        if let Some(smart) = smart {
            text += &format!("  SMART: {}\n", if smart.detail.is_empty() { "passed" } else { &smart.detail });
            text.extend(smart.attributes.iter().map(|one| format!("  {}: {}\n", one.name, one.raw)));
        }
    }
    Ok(text)
}

async fn log(root: &Root, program: &str, bytes_max: usize) -> Result<String> {
    if has_units(root) {
        let request = ReadJournalRequest {
            service: format!("quorate-{program}"),
            limit: LOG_ENTRIES,
            ..Default::default()
        };
        let entries = journal::read(root, request).await?.entries;
        let lines = entries.iter().map(|one| {
            format!("{} {}[{}]: {}\n", one.time.unwrap_or_default(), one.identifier, one.pid, one.message)
        });
        let text: String = lines.collect();
        // A quorate-node that has stopped leaves only its files.
        if !text.is_empty() || !root.log(program).exists() {
            return Ok(text);
        }
    }
    let path = root.log(program);
    let (_, content) = tokio::task::spawn_blocking(move || files::tail(&path, bytes_max as u64)).await??;
    Ok(String::from_utf8_lossy(&content).into_owned())
}

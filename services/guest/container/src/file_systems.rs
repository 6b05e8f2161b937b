//! Measures and trims a container's file systems, where each is mounted alone and out of the container's reach.

use std::{path::PathBuf, sync::Arc, time::Duration};

use guest_core::container::IdMap;
use guestd_host::guard;
use guestd_volumes::blocking;
use quorate_daemon::Root;
use quorate_formats::guest::container::{Mount, Source};
use quorate_program::{NO_DEADLINE, Program};
use quorate_proto::guest::v1::FileSystemUsage;
use quorate_types::Vmid;

use crate::{Container, Containers, error::Error, stage};

/// The range of one `fstrim`. Between two, a stop or the end of an HA lease ends the trim.
const STEP_BYTES: u64 = 2 << 30;

/// The mounted file systems of a container. Its methods block.
pub struct FileSystems {
    vmid: Vmid,
    root: Root,
    stage: PathBuf,
    running: Option<Arc<Container>>,
}

impl FileSystems {
    /// Runs `work` on these file systems. Unless the container is `running`, they are mounted for that, under the caller's guest lock.
    pub async fn with<T: Send + 'static>(
        containers: &Containers,
        (vmid, running): (Vmid, Option<Arc<Container>>),
        mounts: Vec<Mount>,
        ids: IdMap,
        work: impl FnOnce(&Self, &[Mount]) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let (storages, located) =
            (&containers.storages, containers.locate_mounts(vmid, mounts.clone()).await?);
        let all =
            Self { vmid, root: storages.node.root.clone(), stage: stage::directory(&storages.node), running };
        if all.running.is_none() {
            return stage::with_mounted(storages, vmid, &located, ids, move |_| work(&all, &mounts)).await;
        }
        storages.watch_storages(stage::storages_of(&located), blocking(move || work(&all, &mounts))).await?
    }

    /// Runs a command line, whose words have no blanks, on a file system. A failure is its standard error, which may be empty.
    fn run(&self, line: &str, mount: &Mount) -> Result<String, String> {
        let (name, arguments) = line.split_once(' ').unwrap_or((line, ""));
        let program = match &self.running {
            Some(container) if !container.process.is_active() => {
                return Err("the container has stopped".to_owned());
            }
            Some(container) => {
                Program::new("nsenter", "util-linux").args(container.nsenter_arguments()).arg(name)
            }
            None => Program::new(name, "util-linux"),
        };
        let program =
            program.args(arguments.split_whitespace()).arg(stage::volume_directory(&self.stage, &mount.key));
        let output = program.deadline(NO_DEADLINE).output_blocking()?;
        if output.status.success() {
            Ok(output.stdout.trim().to_owned())
        } else {
            Err(output.stderr.trim().to_owned())
        }
    }

    /// The usage of one.
    pub fn usage(&self, mount: &Mount) -> Result<FileSystemUsage, Error> {
        let failed = Error::container(self.vmid, &mount.key);
        let output = self.run("stat --file-system --format=%S,%b,%f,%a", mount).map_err(&failed)?;
        let numbers: Vec<u64> = output.split(',').filter_map(|number| number.parse().ok()).collect();
        let [block, total, free, available] = numbers[..] else {
            return Err(failed(format!("unexpected output of stat: {output}")));
        };
        Ok(FileSystemUsage {
            key: mount.key.clone(),
            source: match &mount.source {
                Source::Volume(volume) => volume.to_string(),
                Source::Directory(name) | Source::Device(name) | Source::New { storage: name, .. } => {
                    name.clone()
                }
            },
            path: format!("/{}", mount.target),
            total_bytes: total.saturating_mul(block),
            used_bytes: total.saturating_sub(free).saturating_mul(block),
            available_bytes: available.saturating_mul(block),
        })
    }

    /// Trims one, and returns the number of bytes; `None` if its storage cannot discard.
    pub fn trim(&self, mount: &Mount) -> Result<Option<u64>, Error> {
        let (failed, mut trimmed) = (Error::container(self.vmid, &mount.key), 0);
        let steps = self.usage(mount)?.total_bytes.div_ceil(STEP_BYTES);
        for step in 0..steps {
            // The size excludes the metadata, so the last step has no length.
            let length = if step + 1 < steps { format!("--length={STEP_BYTES}") } else { String::new() };
            // 0 is no limit. A lease with less than `MIN_LEASE_LEFT` is an error.
            let (seconds, offset) = (self.lease_left()?.unwrap_or_default().as_secs(), step * STEP_BYTES);
            let line = format!("timeout --signal=KILL {seconds} fstrim --verbose --offset={offset} {length}");
            let output = match self.run(&line, mount) {
                Err(why) if why.contains("not supported") => return Ok(None),
                Err(why) if why.is_empty() => {
                    return Err(failed("fstrim was killed, or outlasted the HA lease; retry".to_owned()));
                }
                output => output.map_err(&failed)?,
            };
            let bytes =
                output.rsplit_once('(').and_then(|(_, rest)| rest.split(' ').next()?.parse::<u64>().ok());
            trimmed += bytes.ok_or_else(|| failed(format!("unexpected output of fstrim: {output}")))?;
        }
        Ok(Some(trimmed))
    }

    /// The guard does not know `fstrim`, which after a takeover would discard the blocks that another node has filled.
    fn lease_left(&self) -> Result<Option<Duration>, Error> {
        let Some(container) = &self.running else { return Ok(None) };
        let epoch = guard::try_guard_epoch(&container.directory)?;
        Ok(epoch.map_or(Ok(None), |epoch| guard::lease_left(&self.root, self.vmid, epoch))?)
    }
}

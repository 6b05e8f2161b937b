//! Saves a guest to a `restic` storage, and restores it. The backup worker moves the data, and these functions give it the exports
//! or the mounted files. They block: run them on a thread that has entered the runtime.

use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::{Arc, OnceLock},
};

use guest_core::archive::Header;
use guestd_container::stage::Stage;
use guestd_registry::task::ProgressSink;
use guestd_volumes::block::{
    qemu_nbd::{EXPORT, QemuNbd},
    writer,
};
use quorate_backup::{
    BackupRef, Event, Operation, Target, Worker,
    operation::{
        Attachment, Changes, DiskSource, DiskTarget, Export, Restore, RestoreTree, Save, Saved, TreeSource,
    },
};
use quorate_formats::guest::container::UNUSED_DIRECTORY;
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    CopyError, Throttle,
    archive::{
        tar::{self, Exclusions},
        vma_writer::Source,
    },
    changes::Increment,
};

/// The attachment with a container's configuration.
pub const CONTAINER_CONFIG: &str = "pct.conf";
/// The attachment with its firewall file.
pub const CONTAINER_FIREWALL: &str = "pct.fw";
/// The start of a disk's name in an archive. A repository names the disk by its key alone.
pub const DEVICE_PREFIX: &str = "drive-";

/// The way to a storage for one transfer.
pub struct Link {
    target: Target,
    progress: ProgressSink,
    /// Cancelling it ends the transfer.
    pub abandoned: CancellationToken,
}

/// A backup that is about to be written.
pub struct Saving {
    /// The storage.
    pub link: Link,
    /// The repository, the time and the labels.
    pub save: Save,
    /// Receives the result.
    pub saved: Arc<OnceLock<Saved>>,
}

impl Link {
    /// Dropping the guard ends the transfer, so that no worker outlasts a task that has given up on a hung storage.
    pub fn new(target: Target, progress: ProgressSink) -> (Self, DropGuard) {
        let abandoned = CancellationToken::new();
        (Self { target, progress, abandoned: abandoned.clone() }, abandoned.drop_guard())
    }

    /// The worker is a child of this thread, and so has its mount namespace.
    fn run<O: Operation>(&self, operation: O, throttle: &Throttle) -> Result<O::Output, CopyError> {
        Handle::current().block_on(async {
            let started = Worker::default().start(&self.target, operation).await;
            let mut worker = started.map_err(CopyError::Repository)?;
            loop {
                let event = tokio::select! {
                    event = worker.event() => event,
                    () = throttle.cancelled.cancelled() => break,
                    () = self.abandoned.cancelled() => break,
                };
                match event {
                    Some(Event::Log(line)) => self.progress.log(line),
                    Some(Event::Warning(line)) => self.progress.warn(&line),
                    Some(Event::Progress { done, total }) => {
                        throttle.set_total(total);
                        throttle.counters.set_done(done);
                    }
                    Some(_) => {}
                    None => return worker.finish(drop).await.map_err(CopyError::Repository),
                }
            }
            worker.cancel().await;
            Err(CopyError::Cancelled)
        })
    }

    /// Writes the named disks of a backup into new volumes, durably.
    pub fn restore_disks(
        &self,
        backup: BackupRef,
        targets: Vec<(String, writer::Target)>,
        throttle: &Throttle,
    ) -> Result<(), CopyError> {
        let (mut servers, mut disks) = (Vec::new(), Vec::new());
        for (name, writer::Target { image, is_zeroed, socket }) in targets {
            let server = QemuNbd::serve(&image.path, image.format, socket.clone(), true);
            servers.push(server.map_err(|error| CopyError::Disk(name.clone(), error))?);
            disks.push(DiskTarget { name, export: Export { socket, name: EXPORT.to_owned() }, is_zeroed });
        }
        self.run(Restore { backup, disks, rate: rate(throttle) }, throttle)
    }

    /// Restores the files of a backup into a container.
    pub fn restore_files(
        &self,
        backup: BackupRef,
        stage: &Stage,
        throttle: &Throttle,
    ) -> Result<(), CopyError> {
        stage.add_unused(&stage.root()).map_err(|why| CopyError::Archive(io::Error::other(why)))?;
        // The files of an unused volume that is not restored would end up in the root volume.
        let keys = (0..=u8::MAX).map(|number| format!("unused{number}"));
        let absent = keys.filter(|key| stage.mounts.iter().all(|mount| mount.key != *key));
        let excludes = match stage.mounts.iter().any(|mount| mount.is_unused()) {
            true => absent.map(|key| format!("/{UNUSED_DIRECTORY}/{key}")).collect(),
            false => vec![format!("/{UNUSED_DIRECTORY}")],
        };
        let (directory, wrapper) = (stage.root(), wrapper(stage));
        self.run(RestoreTree { backup, directory, excludes, wrapper, rate: rate(throttle) }, throttle)
    }
}

impl Saving {
    /// Saves the disks and files that an archive with this header would hold. `increments` has an entry for each tracked disk.
    pub fn save_disks(
        mut self,
        header: &Header,
        sources: Vec<(String, Source)>,
        mut increments: BTreeMap<String, Increment>,
        throttle: &Throttle,
    ) -> Result<(), CopyError> {
        let mut servers = Vec::new();
        for (device, (key, source)) in header.devices.iter().zip(sources) {
            let export = match source {
                Source::Fleecing(export) => Export { socket: export.socket, name: export.key },
                Source::File(path, format, socket) => {
                    let server = QemuNbd::serve(&path, format, socket.clone(), false);
                    servers.push(server.map_err(|error| CopyError::Disk(key.clone(), error))?);
                    Export { socket, name: EXPORT.to_owned() }
                }
            };
            let Increment { volume, token, changes } = increments.remove(&key).unwrap_or_else(|| Increment {
                volume: String::new(),
                token: None,
                changes: Changes::Unknown(
                    "changes are not tracked for this kind of disk, or without image locks".to_owned(),
                ),
            });
            self.save.disks.push(DiskSource {
                name: key,
                volume,
                bytes: device.bytes,
                export,
                token,
                changes,
            });
        }
        header.files.iter().for_each(|(name, content)| self.attach(name, content));
        self.finish(throttle)
    }

    /// Saves a container's files, with its configuration and its firewall file.
    pub fn save_files(
        mut self,
        stage: &Stage,
        (config, firewall): (&[u8], &[u8]),
        exclusions: &Exclusions,
        throttle: &Throttle,
    ) -> Result<(), CopyError> {
        let has_unused =
            stage.cover_dev_with_unused().map_err(|why| CopyError::Archive(io::Error::other(why)))?;
        let targets = Vec::from_iter(stage.mounts.iter().map(|mount| mount.target.as_str()));
        let mut excludes = excludes(exclusions, &targets);
        // LXC creates the device nodes, which an unprivileged restore could not.
        excludes.extend((!has_unused).then(|| "/dev/*".to_owned()));
        self.save.tree = Some(TreeSource { directory: stage.root(), excludes, wrapper: wrapper(stage) });
        self.attach(CONTAINER_CONFIG, config);
        self.attach(CONTAINER_FIREWALL, firewall);
        self.finish(throttle)
    }

    fn attach(&mut self, name: &str, content: &[u8]) {
        self.save
            .attachments
            .insert(name.to_owned(), Attachment::Text(String::from_utf8_lossy(content).into_owned()));
    }

    fn finish(self, throttle: &Throttle) -> Result<(), CopyError> {
        let saved = self.link.run(Save { rate: rate(throttle), ..self.save }, throttle)?;
        throttle.set_total(saved.backup.bytes);
        throttle.counters.set_done(saved.backup.bytes);
        self.saved.get_or_init(|| saved);
        Ok(())
    }
}

fn rate(throttle: &Throttle) -> Option<u64> {
    Some(throttle.per_second).filter(|rate| *rate != 0)
}

fn wrapper(stage: &Stage) -> Vec<String> {
    tar::root_wrapper(stage).into_iter().map(str::to_owned).collect()
}

/// The exclusions of an archive in restic's syntax, for a container with volumes at `targets`.
///
/// No pattern may match more than it does in tar, because [`Exclusions::covers`] decides which volumes count as saved.
fn excludes(exclusions: &Exclusions, targets: &[&str]) -> Vec<String> {
    let escaped = |target: &str| {
        target
            .chars()
            .flat_map(|letter| "\\*?[".contains(letter).then_some('\\').into_iter().chain([letter]))
            .collect::<String>()
    };
    // Each `lost+found` belongs to the host's root.
    let mut patterns = Vec::from_iter(
        targets.iter().map(|target| format!("/{}/lost+found", escaped(target)).replace("//", "/")),
    );
    if exclusions.omits_temporary {
        let is_plain =
            |directory: &&str| !targets.iter().any(|target| Path::new(target).starts_with(directory));
        patterns
            .extend(tar::TEMPORARY.into_iter().filter(is_plain).map(|directory| format!("/{directory}/?*")));
        patterns.extend(tar::NOT_ARCHIVED.map(|pattern| pattern.trim_start_matches('.').to_owned()));
    }
    // restic would normalize a pattern with such a component, whereas it matches nothing in tar.
    let is_normal = |pattern: &&String| {
        pattern.strip_prefix('/').unwrap_or(pattern).split('/').all(|part| !matches!(part, "" | "." | ".."))
    };
    for pattern in exclusions.patterns.iter().filter(is_normal) {
        // In restic, `**` also matches no directory at all.
        let parts = pattern.split('/').map(|part| if part == "**" { "*" } else { part });
        let root = if pattern.starts_with('/') { "" } else { "/**/" };
        patterns.push(format!("{root}{}", Vec::from_iter(parts).join("/").replace("[!", "[^")));
    }
    patterns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restic_excludes_no_file_that_an_archive_would_hold() {
        let patterns = ["/mnt/**/data", "*.log", "/a/../b", "/dat[!a]"].map(str::to_owned).into();
        assert_eq!(
            excludes(&Exclusions { patterns, omits_temporary: true }, &["", "tmp/a*"]),
            [
                "/lost+found",
                "/tmp/a\\*/lost+found",
                "/var/tmp/?*",
                "/var/run/?*.pid",
                "/mnt/*/data",
                "/**/*.log",
                "/dat[^a]"
            ]
        );
    }
}

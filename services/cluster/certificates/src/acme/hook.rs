//! DNS-01: runs `etc/quorate/acme-hooks/API add|remove NAME VALUE`, a program that root has installed.
//!
//! The plugin's data goes to standard input: as environment variables, it would let a user load code into the hook. The output may
//! repeat that data, so it goes to a file that only root can read.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use clusterd_base::{NodeAccess, error::Result};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::{Pid, geteuid},
};
use quorate_daemon::Root;
use quorate_formats::acme::is_id;
use tokio::{
    io::AsyncWriteExt as _,
    process::{Child, Command},
};

use super::{failed, state_dir, unusable};

const TIMEOUT: Duration = Duration::from_secs(120);
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A TXT record, with the hook that manages it.
#[derive(Clone)]
pub(super) struct TxtRecord<'a> {
    pub(super) api: &'a str,
    pub(super) data: &'a [u8],
    pub(super) name: String,
    pub(super) value: String,
}

impl TxtRecord<'_> {
    /// Runs the hook with `add` or `remove`.
    pub(super) async fn apply(&self, node: &NodeAccess, action: &str) -> Result<()> {
        let (program, home) = (find(&node.root, self.api).map_err(unusable)?, state_dir(node));
        let log = home.join(format!("hook-{action}.log"));
        let cause = match tokio::time::timeout(TIMEOUT, self.run(&program, action, &home, &log)).await {
            Ok(Ok(status)) if status.success() => return Ok(()),
            Ok(Ok(status)) => status.to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("killed after {} s", TIMEOUT.as_secs()),
        };
        let (api, name, log) = (self.api, &self.name, log.display());
        Err(failed(format!(
            "hook '{api}' could not {action} {name} ({cause}); see {log} on node '{}'",
            node.name
        )))
    }

    async fn run(&self, program: &Path, action: &str, home: &Path, log: &Path) -> io::Result<ExitStatus> {
        fs::create_dir_all(home)?;
        let log = File::options().write(true).create(true).truncate(true).mode(0o600).open(log)?;
        let mut command = Command::new(std::path::absolute(program)?);
        command.args([action, &self.name, &self.value]).current_dir(home).process_group(0);
        command.env_clear().env("PATH", PATH).env("HOME", std::path::absolute(home)?);
        let mut group =
            ProcessGroup(command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log).spawn()?);
        if let Some(mut input) = group.0.stdin.take() {
            // A hook need not read its input.
            let _ = input.write_all(self.data).await;
        }
        group.0.wait().await
    }
}

/// Kills an unfinished hook with its children when it is dropped.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(pid) = self.0.id().and_then(|pid| i32::try_from(pid).ok()) {
            let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

fn directory(root: &Root) -> PathBuf {
    root.config_dir().join("acme-hooks")
}

/// The program for a validated `api`, if only root can change it.
pub(super) fn find(root: &Root, api: &str) -> Result<PathBuf, String> {
    let program = directory(root).join(api);
    if !fs::metadata(&program).is_ok_and(|file| file.is_file() && file.mode() & 0o100 != 0) {
        return Err(format!(
            "no DNS API is built in, so install an executable hook as {}",
            program.display()
        ));
    }
    let is_safe =
        |file: fs::Metadata| [0, geteuid().as_raw()].contains(&file.uid()) && file.mode() & 0o022 == 0;
    if let Some(path) = program.ancestors().take(2).find(|path| !fs::metadata(path).is_ok_and(is_safe)) {
        return Err(format!("{} must be owned by root and writable only by root", path.display()));
    }
    Ok(program)
}

/// The names of the usable hooks, sorted.
pub(super) fn installed(root: &Root) -> Vec<String> {
    let entries = fs::read_dir(directory(root)).into_iter().flatten().flatten();
    let mut names: Vec<_> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.retain(|name| is_id(name) && find(root, name).is_ok());
    names.sort();
    names
}

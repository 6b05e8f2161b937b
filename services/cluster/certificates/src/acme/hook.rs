//! DNS-01: runs `etc/quorate/acme-hooks/API add|remove NAME VALUE`, a program that root has installed.
//!
//! The plugin's data goes to standard input: as environment variables, it would let a user load code into the hook. The output may
//! repeat that data, so it goes to a file that only root can read.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use clusterd_base::{NodeAccess, error::Result};
use nix::unistd::geteuid;
use quorate_daemon::Root;
use quorate_formats::acme::is_id;
use quorate_program::{Program, Started};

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
        let cause = match self.start(&program, action, &home, &log) {
            Ok(hook) => hook.finish().await.err(),
            Err(error) => Some(error.to_string()),
        };
        let Some(cause) = cause else { return Ok(()) };
        let (api, name, log) = (self.api, &self.name, log.display());
        Err(failed(format!(
            "hook '{api}' could not {action} {name} ({cause}); see {log} on node '{}'",
            node.name
        )))
    }

    fn start(&self, program: &Path, action: &str, home: &Path, log: &Path) -> io::Result<Started> {
        fs::create_dir_all(home)?;
        let log = File::options().write(true).create(true).truncate(true).mode(0o600).open(log)?;
        let mut command = Command::new(std::path::absolute(program)?);
        command.args([action, &self.name, &self.value]).current_dir(home);
        command.env_clear().env("PATH", PATH).env("HOME", std::path::absolute(home)?);
        let hook = Program::in_callers_locale(command).in_own_group().deadline(TIMEOUT);
        hook.input(self.data).log_to(log).start().map_err(io::Error::other)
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

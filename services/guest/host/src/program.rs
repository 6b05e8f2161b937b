//! The host's programs: running them, and their versions.

use std::{
    env, fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use quorate_formats::guest::start_timeout;
use tokio::{process::Command, sync::Mutex};

/// How long a program may take to print its version. A loaded host needs seconds, and one that fails counts as missing.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A file's inode and change time, which differ once its package is upgraded.
type Identity = (u64, i64, i64);

/// A program on the `PATH`.
pub struct Program {
    name: &'static str,
    /// Finds the version in the output of `--version`.
    parse: fn(&str) -> Option<String>,
    cached: Mutex<Option<(Identity, String)>>,
}

impl Program {
    /// `parse` finds the version in the output of `--version`.
    pub const fn new(name: &'static str, parse: fn(&str) -> Option<String>) -> Self {
        Self { name, parse, cached: Mutex::const_new(None) }
    }

    /// Its version, which is cached until the program is replaced. `None` if it is missing or does not run.
    pub async fn version(&self) -> Option<String> {
        self.version_in(env::split_paths(&env::var_os("PATH")?).collect()).await
    }

    async fn version_in(&self, directories: Vec<PathBuf>) -> Option<String> {
        let mut paths = directories.into_iter().map(|directory| directory.join(self.name));
        let (file, path) = paths.find_map(|path| Some((fs::metadata(&path).ok()?, path)))?;
        let identity = (file.ino(), file.ctime(), file.ctime_nsec());
        let mut cached = self.cached.lock().await;
        if cached.as_ref().is_none_or(|(known, _)| *known != identity) {
            let mut command = Command::new(path);
            command.arg("--version").stdin(Stdio::null()).kill_on_drop(true);
            let output = tokio::time::timeout(TIMEOUT, command.output()).await.ok()?.ok()?;
            *cached = Some((identity, (self.parse)(&String::from_utf8_lossy(&output.stdout))?));
        }
        cached.as_ref().map(|(_, version)| version.clone())
    }
}

/// Whether a program is on the `PATH`.
pub fn is_installed(program: impl AsRef<Path>) -> bool {
    std::env::var_os("PATH")
        .is_none_or(|path| std::env::split_paths(&path).any(|directory| directory.join(&program).exists()))
}

/// Runs a program of the host to its end, and returns its standard output, or why it failed.
pub async fn run(
    program: &str,
    arguments: &[impl AsRef<std::ffi::OsStr>],
    package: &str,
) -> Result<Vec<u8>, String> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    match tokio::time::timeout(start_timeout::MIN, command.output()).await {
        Ok(Ok(output)) if output.status.success() => Ok(output.stdout),
        Ok(Ok(output)) => {
            Err(format!("{program} failed: {}", String::from_utf8_lossy(&output.stderr).trim()))
        }
        Ok(Err(error)) => Err(format!("cannot run {program}: {error}; is the package {package} installed?")),
        Err(_) => Err(format!("{program} timed out after {} s", start_timeout::MIN.as_secs())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_program_is_not_missing_and_runs_once_until_it_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let (path, runs) = (directory.path().join("tool"), directory.path().join("runs"));
        // Written by another process: a file that this one had open could be busy in a concurrent fork.
        let install = async |script: &str| {
            let text = format!("#!/bin/sh\necho >>{}\n{script}\n", runs.display());
            let write = r#"printf %s "$1" >"$0.new" && chmod 755 "$0.new" && mv "$0.new" "$0""#;
            assert!(
                Command::new("sh").args(["-c", write]).arg(&path).arg(text).status().await.unwrap().success()
            );
        };
        let program = Program::new("tool", |output| Some(output.trim().to_owned()));
        let version = async || program.version_in(vec![directory.path().to_owned()]).await;

        assert_eq!(version().await, None);
        install("sleep 4; echo 1.0").await;
        assert_eq!(version().await.as_deref(), Some("1.0"));
        assert_eq!(version().await.as_deref(), Some("1.0"));
        install("echo 2.0").await;
        assert_eq!(version().await.as_deref(), Some("2.0"));
        assert_eq!(fs::read_to_string(&runs).unwrap().lines().count(), 2);
        fs::remove_file(&path).unwrap();
        assert_eq!(version().await, None);
    }
}

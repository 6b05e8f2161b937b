//! The versions of the host's programs.

use std::{env, fs, os::unix::fs::MetadataExt as _, path::PathBuf, time::Duration};

use tokio::sync::Mutex;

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
            let run = quorate_program::Program::new(path, self.name).arg("--version").deadline(TIMEOUT);
            *cached = Some((identity, (self.parse)(&run.output().await.ok()?.stdout)?));
        }
        cached.as_ref().map(|(_, version)| version.clone())
    }
}

#[cfg(test)]
mod tests {
    use tokio::process::Command;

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

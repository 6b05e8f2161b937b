//! Persistent state: the last valid firewall files, and the installed rules for the next boot.

use std::{fs, io, path::PathBuf, time::SystemTime};

use firewall_core::keeper::Memory;
use quorate_daemon::{AtomicWrite, Daemon, atomic_file};
use quorate_state::{FileError, Format, Newer};

/// Files of this daemon.
#[derive(Debug, Clone)]
pub(crate) struct State {
    directory: PathBuf,
    /// There while the operator has stopped the firewall; a boot removes it.
    stopped: PathBuf,
}

impl State {
    pub(crate) fn new(daemon: &Daemon) -> Self {
        Self { directory: daemon.state_dir(), stopped: daemon.root.run_dir().join("firewall-stopped") }
    }

    /// Rejects the state of a newer filterd.
    pub(crate) fn check_format(&self) -> Result<(), Newer> {
        match Format::V1.check_file(&self.directory.join("accepted.json")) {
            Err(FileError::Newer(newer)) => Err(newer),
            // The rules must be installed all the same. `memory` reports the file, and `remember` keeps it.
            Ok(()) | Err(FileError::Unreadable { .. }) => Ok(()),
        }
    }

    /// The texts that were good; none if they cannot be read.
    pub(crate) fn memory(&self) -> Memory {
        let path = self.directory.join("accepted.json");
        match fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text).unwrap_or_else(|error| {
                tracing::warn!(path = %path.display(), %error, "ignoring the invalid state file");
                Memory::default()
            }),
            Err(error) => {
                if error.kind() != std::io::ErrorKind::NotFound {
                    tracing::warn!(path = %path.display(), %error, "ignoring the unreadable state file");
                }
                Memory::default()
            }
        }
    }

    /// Remembers the texts that are good.
    pub(crate) fn remember(&self, memory: &Memory) {
        if let Err(error) = Format::V1.check_file(&self.directory.join("accepted.json")) {
            return tracing::warn!(%error, "cannot save the accepted firewall files");
        }
        let text = serde_json::to_vec(&Format::V1.marked(memory)).expect("its keys are numbers and names");
        self.write("accepted.json", &text);
    }

    /// The rules that were in force last.
    pub(crate) fn rules(&self) -> Option<String> {
        fs::read_to_string(self.directory.join("rules.nft")).ok()
    }

    /// Since when these rules are in force.
    pub(crate) fn changed(&self) -> Option<SystemTime> {
        fs::metadata(self.directory.join("rules.nft")).and_then(|file| file.modified()).ok()
    }

    /// Keeps the rules for the next boot; `None`: there are none.
    pub(crate) fn keep_rules(&self, rules: Option<&str>) {
        match rules {
            Some(rules) => self.write("rules.nft", rules.as_bytes()),
            None => {
                let path = self.directory.join("rules.nft");
                if let Err(error) = atomic_file::remove(&path) {
                    tracing::warn!(path = %path.display(), %error, "cannot remove the saved rules; the next boot may restore them");
                }
            }
        }
    }

    /// Whether the operator has stopped the firewall.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.exists()
    }

    /// Remembers that until the next boot, or forgets it.
    pub(crate) fn set_stopped(&self, is_stopped: bool) -> io::Result<()> {
        if is_stopped {
            return fs::write(&self.stopped, "");
        }
        quorate_daemon::if_found(fs::remove_file(&self.stopped)).map(drop)
    }

    /// A failure is only logged: it must not keep the rules from being installed.
    fn write(&self, name: &str, content: &[u8]) {
        let path = self.directory.join(name);
        if let Err(error) = AtomicWrite::new().create_parents().write(&path, content) {
            tracing::warn!(path = %path.display(), %error, "cannot write the state file; a restart may lose the last valid rules");
        }
    }
}

#[cfg(test)]
mod tests {
    use firewall_core::{
        Facts, Keeper,
        facts::{Guest, Nic},
        keeper::Texts,
        ruleset::Kernel,
    };
    use quorate_daemon::{NodeConfig, Root};

    use super::*;

    fn facts() -> Facts {
        Facts {
            members: Vec::new(),
            ring_ports: firewall_core::service::Ports::new(&[(5405, 5405)]),
            arbiters: Vec::new(),
            gateway_port: 8006,
            local_network: firewall_core::Addresses::default(),
            migration_network: firewall_core::Addresses::default(),
            guests: Vec::new(),
        }
    }

    #[test]
    fn an_unreadable_state_file_is_kept_and_does_not_prevent_the_start() {
        let temporary = tempfile::tempdir().unwrap();
        let state =
            State { directory: temporary.path().to_owned(), stopped: temporary.path().join("stopped") };
        let path = temporary.path().join("accepted.json");
        std::os::unix::fs::symlink(&path, &path).unwrap();
        state.check_format().unwrap();
        state.remember(&Memory::default());
        assert!(path.is_symlink());
    }

    #[test]
    fn the_state_file_of_release_709f926_keeps_its_rules_in_force() {
        let stored = r#"{"texts":["[OPTIONS]\nenable: 1\n","[RULES]\nIN HTTP(ACCEPT)\n","[OPTIONS]\nenable: 1\n[RULES]\nIN SSH(ACCEPT)\n"],"host":[0,1],"guests":{"100":[0,2]},"taken_back":null}"#;
        let mut keeper = Keeper::new("hp1", &serde_json::from_str(stored).unwrap());
        let invalid = || "[RULES]\nIN NONSENSE\n".into();
        let texts = Texts {
            cluster: "[OPTIONS]\nenable: 1\n".into(),
            host: invalid(),
            guests: [(100, invalid())].into(),
        };
        let nics = vec![Nic { number: 0, interface: "tap100i0".into(), mac: None, addresses: Vec::new() }];
        let facts = Facts { guests: vec![Guest { vmid: 100, nics: nics.into() }], ..facts() };

        let rules =
            keeper.compile(&texts, &facts, std::time::Instant::now()).rules.to_nft(Kernel::USUAL).text;

        assert!(rules.contains("nodes/hp1/host.fw:2") && rules.contains("firewall/100.fw:4"), "{rules}");
        assert_eq!(serde_json::to_string(&keeper.memory()).unwrap(), stored);
    }

    #[test]
    fn what_was_good_is_found_again_and_what_is_damaged_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let node = NodeConfig::named("hp1".parse().unwrap());
        let state = State::new(&Daemon::new("filterd", Root::new(dir.path()), node));
        assert_eq!(state.memory(), Memory::default());
        let mut keeper = Keeper::new("hp1", &Memory::default());
        let texts = Texts { cluster: "[OPTIONS]\nenable: 1\n".into(), ..Texts::default() };
        keeper.compile(&texts, &facts(), std::time::Instant::now());
        state.remember(&keeper.memory());
        assert_eq!(state.memory(), keeper.memory());
        fs::write(dir.path().join("var/lib/quorate/filterd/accepted.json"), "{").unwrap();
        assert_eq!(state.memory(), Memory::default());
    }
}

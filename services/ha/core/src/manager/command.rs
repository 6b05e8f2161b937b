//! `ha/crm_commands`: user requests to the manager, one per line. The transaction that applies them also deletes the file.

use std::{fmt, str::FromStr};

use quorate_formats::syntax::text;

use super::{MoveRequest, Round};
use crate::{files::Edit, sid::Sid};

/// The file's path in the config store.
pub const PATH: &str = "ha/crm_commands";

/// A user request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Live-migrate a guest.
    Migrate(Sid, String),
    /// Stop a guest, and start it on another node.
    Relocate(Sid, String),
    /// Evacuate a node and keep it empty.
    EnableMaintenance(String),
    /// Allow guests on the node again.
    DisableMaintenance(String),
}

/// An invalid command line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid HA command '{0}'")]
pub struct CommandError(String);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Migrate(sid, node) => write!(f, "migrate {sid} {node}"),
            Self::Relocate(sid, node) => write!(f, "relocate {sid} {node}"),
            Self::EnableMaintenance(node) => write!(f, "enable-node-maintenance {node}"),
            Self::DisableMaintenance(node) => write!(f, "disable-node-maintenance {node}"),
        }
    }
}

impl FromStr for Command {
    type Err = CommandError;

    fn from_str(line: &str) -> Result<Self, CommandError> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let invalid = || CommandError(line.to_owned());
        let sid = |word: &str| word.parse().map_err(|_| invalid());
        match words[..] {
            ["migrate", guest, node] => Ok(Self::Migrate(sid(guest)?, node.to_owned())),
            ["relocate", guest, node] => Ok(Self::Relocate(sid(guest)?, node.to_owned())),
            ["enable-node-maintenance", node] => Ok(Self::EnableMaintenance(node.to_owned())),
            ["disable-node-maintenance", node] => Ok(Self::DisableMaintenance(node.to_owned())),
            _ => Err(invalid()),
        }
    }
}

impl Round<'_> {
    /// Takes the queued commands and deletes the file. Invalid lines are dropped.
    pub(super) fn apply_commands(&mut self) {
        let Some(file) = self.files.get(PATH) else { return };
        self.edits.push(Edit::Delete { path: PATH.to_owned(), expected: file.version });
        for command in text::lines(&file.text).filter_map(|line| line.parse().ok()) {
            match command {
                Command::Migrate(sid, node) => self.requests.push(MoveRequest { sid, node, is_live: true }),
                Command::Relocate(sid, node) => self.requests.push(MoveRequest { sid, node, is_live: false }),
                Command::EnableMaintenance(node) => {
                    self.new.maintenance.insert(node);
                }
                Command::DisableMaintenance(node) => {
                    self.new.maintenance.remove(&node);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_read_as_they_are_written() {
        let sid = "vm:100".parse().unwrap();
        for command in [
            Command::Migrate(sid, "hp2".into()),
            Command::Relocate(sid, "hp2".into()),
            Command::EnableMaintenance("hp1".into()),
            Command::DisableMaintenance("hp1".into()),
        ] {
            assert_eq!(command.to_string().parse(), Ok(command));
        }
        assert!("migrate vm:100".parse::<Command>().is_err() && "".parse::<Command>().is_err());
    }
}

//! `ha/crm_commands`: user requests to the manager, one per line. The transaction that applies them also deletes the file.

use std::{fmt, str::FromStr};

use quorate_formats::syntax::text;

use super::Round;
use crate::{files::Edit, sid::Sid, status::State};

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
    /// Applies the queued commands and deletes the file. Invalid and inapplicable commands are dropped.
    pub(super) fn apply_commands(&mut self) {
        let Some(file) = self.files.get(PATH) else { return };
        self.edits.push(Edit::Delete { path: PATH.to_owned(), expected: file.version });
        for command in text::lines(&file.text).filter_map(|line| line.parse().ok()) {
            match command {
                Command::Migrate(sid, node) => self.request_move(sid, node, State::Migrate),
                Command::Relocate(sid, node) => self.request_move(sid, node, State::Relocate),
                Command::EnableMaintenance(node) => {
                    self.new.maintenance.insert(node);
                }
                Command::DisableMaintenance(node) => {
                    self.new.maintenance.remove(&node);
                }
            }
        }
    }

    fn request_move(&mut self, sid: Sid, node: String, state: State) {
        let Some(resource) = self.files.resources().get(&sid) else { return };
        let Some(mut service) = self.new.service_status.get(&sid).cloned() else { return };
        let state = match service.state {
            State::Started => state,
            // A stopped guest cannot be live-migrated.
            State::Stopped => State::Relocate,
            _ => return,
        };
        if service.node != node && self.is_eligible(&node, sid, &self.group(resource)) {
            self.issue_command(&mut service, state, Some(node));
        } else if service.node != node {
            service.reason = format!(
                "node '{node}' is not eligible: it is unresponsive, in maintenance, lacks the guest's disks or is outside its group"
            );
        }
        self.new.service_status.insert(sid, service);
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

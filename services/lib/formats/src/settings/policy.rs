//! The columns that a guest's setting has besides its support: access, privilege, default, validation and live change.
//!
//! They stand in the first row of a key, and hold for all of its values. The options of a property string have only an access
//! and an initial value.

use std::fmt;

use super::schema::{Row, Schema, Values};
use crate::access::Privilege;

pub(super) const OPTIONS: &[Privilege] = &[Privilege::VmConfigOptions];
pub(super) const DISKS: &[Privilege] = &[Privilege::VmConfigDisk];
pub(super) const CPUS: &[Privilege] = &[Privilege::VmConfigCpu];
pub(super) const RAM: &[Privilege] = &[Privilege::VmConfigMemory];
pub(super) const NETWORK: &[Privilege] = &[Privilege::VmConfigNetwork];
pub(super) const HARDWARE: &[Privilege] = &[Privilege::VmConfigHwType];
pub(super) const CLOUD_INIT: &[Privilege] = &[Privilege::VmConfigCloudinit, Privilege::VmConfigNetwork];
pub(super) const ALLOCATE: &[Privilege] = &[Privilege::VmAllocate];

/// Who may set a key or an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Only the daemons.
    Daemon,
    /// Root, because it exposes the node's files, programs or devices. A restore drops it from an untrusted archive.
    Host,
    /// Root.
    Root,
    /// Users and API tokens too, with a value that the row lists or that can be neither a path nor a further option.
    User,
    /// Users and API tokens too, with any text: a parser validates it, or no program receives it.
    UserText,
}

impl Access {
    /// Whether users and API tokens may set it.
    #[must_use]
    pub const fn allows_users(self) -> bool {
        matches!(self, Self::User | Self::UserText)
    }
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Daemon => "daemons",
            Self::Host | Self::Root => "root",
            Self::User | Self::UserText => "users",
        })
    }
}

/// When a change to a running guest applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum Applies {
    /// It is pending until then.
    #[display("next start")]
    NextStart,
    /// It is never pending, since the guest's process does not receive it.
    #[display("at once")]
    AtOnce,
    /// It is applied to the running guest where possible, and is pending otherwise.
    #[display("live")]
    Live,
    /// The key cannot be changed after the guest is created.
    #[display("at creation")]
    AtCreation,
}

/// Validates a key and its value; the error is the cause.
type Parser = fn(&str, &str) -> Result<(), String>;

/// The policy of a key.
#[derive(Debug, Clone, Copy)]
pub struct Policy {
    /// Who may set it.
    pub access: Access,
    /// Setting, replacing or removing it needs one of these on the guest.
    pub privileges: &'static [Privilege],
    /// It also needs `Sys.Modify` on `/`.
    pub needs_sys_modify: bool,
    /// When a change applies.
    pub applies: Applies,
    /// The value that applies without the key, unless that depends on other keys or the node.
    pub default: Option<&'static str>,
    /// The value that is written into a new guest, or a new disk, whose request lacks the key. Clients of Proxmox VE take a key
    /// that they have not sent for a change, so only keys that they always send can have one.
    pub initial: Option<&'static str>,
    /// The inclusive bounds of a new value, with their unit. A stored value outside of them is not rejected for that.
    pub bounds: Option<(u64, u64, &'static str)>,
    /// Further validates a new value.
    pub(crate) parser: Option<Parser>,
}

impl Policy {
    /// The policy of a row that states none.
    pub(super) const UNSTATED: Self = Self {
        access: Access::Root,
        privileges: &[],
        needs_sys_modify: false,
        applies: Applies::NextStart,
        default: None,
        initial: None,
        bounds: None,
        parser: None,
    };
}

impl Schema {
    /// The policy of a guest's key. No user may set an unknown key, but `VM.Config.Options` removes it.
    #[must_use]
    pub fn policy(&self, key: &str) -> Policy {
        self.first_row(key).map_or(Policy { privileges: OPTIONS, ..Policy::UNSTATED }, |row| row.policy)
    }

    /// The row that has a key's type and policy.
    #[must_use]
    pub fn first_row(&self, key: &str) -> Option<&'static Row> {
        self.rows.iter().find(|row| row.has_name(key))
    }

    /// The keys that have an [initial value](Policy::initial), with that value.
    pub fn initial_values(&self) -> impl Iterator<Item = (&'static str, &'static str)> + use<> {
        self.rows.iter().filter_map(|row| Some((row.names, row.policy.initial?)))
    }

    /// The same for the options of a key.
    pub fn initial_options(&self, key: &str) -> impl Iterator<Item = (&'static str, &'static str)> + use<> {
        let options = self.first_row(key).and_then(|row| match row.values {
            Values::Options { schema, .. } => Some(schema),
            _ => None,
        });
        options.into_iter().flat_map(Self::initial_values)
    }

    /// Each key of a guest once: its name, the number of its indexes if it has any, and its first row.
    pub fn settings(&self) -> impl Iterator<Item = (&'static str, Option<u32>, &'static Row)> + use<> {
        let first_rows = self.rows.iter().filter(|row| !row.policy.privileges.is_empty());
        first_rows.flat_map(|row| row.patterns().map(move |(name, count)| (name, count, row)))
    }
}

impl Row {
    /// States who may set a key. Every key of a guest needs this.
    pub(super) const fn set_by(mut self, access: Access, privileges: &'static [Privilege]) -> Self {
        self.policy.access = access;
        self.policy.privileges = privileges;
        self.policy.needs_sys_modify = matches!(access, Access::Host);
        self
    }

    /// Opens an option to those who may set its key.
    pub(super) const fn open(self, access: Access) -> Self {
        self.set_by(access, &[])
    }

    pub(super) const fn with_sys_modify(mut self) -> Self {
        self.policy.needs_sys_modify = true;
        self
    }

    pub(super) const fn applies(mut self, when: Applies) -> Self {
        self.policy.applies = when;
        self
    }

    pub(super) const fn default(mut self, value: &'static str) -> Self {
        self.policy.default = Some(value);
        self
    }

    pub(super) const fn initial(mut self, value: &'static str) -> Self {
        self.policy.initial = Some(value);
        self
    }

    pub(super) const fn bounds(mut self, min: u64, max: u64, unit: &'static str) -> Self {
        self.policy.bounds = Some((min, max, unit));
        self
    }

    pub(super) const fn parser(mut self, parser: Parser) -> Self {
        self.policy.parser = Some(parser);
        self
    }
}

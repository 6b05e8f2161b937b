//! The guest types and the arguments that `qm` and `pct` share.
//!
//! The help of a command that takes these arguments stands at its variant of `Command`. A doc comment here would replace it.

use quorate_proto::guest::v1::GuestType;

pub(crate) const MACHINE: GuestType = GuestType::VirtualMachine;
pub(crate) const CONTAINER: GuestType = GuestType::Container;

#[derive(Debug, clap::Args)]
pub(crate) struct Guest {
    /// Guest ID
    pub(crate) vmid: u32,
}

#[derive(Debug, clap::Args)]
pub(crate) struct LockableGuest {
    /// Guest ID
    pub(crate) vmid: u32,
    /// Ignore the configuration lock
    #[arg(long)]
    pub(crate) skiplock: bool,
}

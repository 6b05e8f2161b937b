//! An ESXi host as the source, through `vim-cmd` and the commands of busybox.
//!
//! ESXi locks the disks of a running VM, so the only copy follows the shutdown. A VM is identified by its `.vmx` file,
//! because its ID changes whenever it is registered.

mod describe;
mod files;
mod inventory;
mod retire;

use guestd_registry::Registry;

use crate::{
    Result,
    sink::Sink,
    source::{Disk, Guest, Options, Source, Ticket},
    ssh::Ssh,
};

/// A login on an ESXi host.
#[derive(Debug, Clone)]
pub(crate) struct Esxi(pub(crate) Ssh);

#[tonic::async_trait]
impl Source for Esxi {
    async fn describe(&self, _: &Registry, name: &str, options: &Options) -> Result<Guest> {
        describe::guest(self, name, options).await
    }

    fn can_copy_running(&self) -> bool {
        false
    }

    async fn retire(&self, ticket: &Ticket) -> Result<Vec<String>> {
        retire::Claim::of(self, ticket)?.retire().await
    }

    async fn check_retired(&self, ticket: &Ticket) -> Result<()> {
        retire::Claim::of(self, ticket)?.check_retired().await
    }

    async fn give_back(&self, ticket: &Ticket) -> Result<()> {
        retire::Claim::of(self, ticket)?.give_back().await
    }

    fn read(&self, disk: &Disk, sink: &mut Sink) -> Result<()> {
        self.copy_disk(disk, sink)
    }
}

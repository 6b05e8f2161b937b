//! The package file of a rolling update.
//!
//! Root uploads it to one node. The record then names its checksum, and every node of the update copies it from any member that
//! has it. A package runs scripts as root, so no privilege lets a user upload or choose one.

mod files;

use std::{io, time::Duration};

use clusterd_base::blocking;
use quorate_daemon::client::deadline;
use quorate_proto::{
    cluster::v1::{ReadPackageRequest, update_service_client::UpdateServiceClient},
    quorum::v1::quorum_node::State,
};
use tonic::Code;
use update_core::{PATH, Package, Transfer};

pub(super) use self::files::Files;
use super::{Updates, convert, observe::QUERY};
use crate::error::{Error, Result};

/// The variable in which the update command finds the file.
pub(super) const VARIABLE: &str = "QUORATE_PACKAGE";
/// The config store's level from which every node installs packages.
const LEVEL: u32 = 4;
/// The interval between checks of the copy during an update, and without one.
const RETRY: Duration = Duration::from_secs(2);
const IDLE: Duration = Duration::from_secs(60);

/// An obstacle if a node's command would succeed without installing the package.
pub(super) fn command_obstacle(node: &str, command: &str) -> Option<String> {
    (!command.is_empty() && !command.contains(VARIABLE)).then(|| {
        format!(
            "the 'update_command' of node '{node}' does not use ${VARIABLE}, so it would not install the package; \
             change it, or remove it from node.toml for the default"
        )
    })
}

fn file_error(error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::InvalidData => Error::invalid_field("package", error.to_string()),
        io::ErrorKind::NotFound => Error::without_reason(Code::NotFound, "it does not have the package"),
        _ => Error::from_io(error).context("cannot access the package file"),
    }
}

impl Updates {
    /// An obstacle while a node's release knows no packages.
    pub(super) async fn level_obstacle(&self) -> Result<Option<String>> {
        let status = self.node.store.status().await?;
        Ok((status.cluster_level < LEVEL).then(|| {
            format!("a package can be distributed only once all nodes are upgraded: {}", status.level_note)
        }))
    }

    /// See [`Files::append`].
    pub(super) async fn append(&self, package: Package, offset: u64, data: Vec<u8>) -> Result<Option<u64>> {
        let record = super::stored(&self.node).await?.filter(|record| !record.state.is_final());
        let in_use = record.and_then(|record| record.package).map(|it| it.sha256).unwrap_or_default();
        let files = self.jobs.packages.clone();
        blocking(move || files.append(&package, offset, &data, &in_use)).await?.map_err(file_error)
    }

    /// See [`Files::read`].
    pub(super) async fn read(&self, package: Package, offset: u64) -> Result<Vec<u8>> {
        let files = self.jobs.packages.clone();
        blocking(move || files.read(&package, offset)).await?.map_err(file_error)
    }

    /// This node's copy, unless it is complete.
    pub(super) fn transfer(&self, package: &Package) -> Option<Transfer> {
        let received = self.jobs.packages.missing_from(package)?;
        Some(Transfer { received, failure: self.copy_failure.lock().clone() })
    }

    /// Keeps a copy of the package of each update that includes this node. All nodes copy at the start, so that the update
    /// does not depend on the node that received the upload.
    pub(super) async fn copy_packages(&self) {
        let mut changes = self.node.store.watch([PATH]);
        loop {
            let record = super::stored(&self.node).await.ok().flatten().filter(|record| {
                record.state.is_active()
                    && record.nodes.iter().any(|node| node.name == self.node.name.as_str())
            });
            let Some(package) = record.and_then(|record| record.package) else {
                *self.copy_failure.lock() = None;
                let _ = tokio::time::timeout(IDLE, changes.next()).await;
                continue;
            };
            let failure =
                self.copy(&package).await.err().map(|cause| format!("cannot copy the package: {cause}"));
            *self.copy_failure.lock() = failure;
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn copy(&self, package: &Package) -> Result<(), String> {
        if self.jobs.packages.missing_from(package).is_none() {
            return Ok(());
        }
        let votes = self.node.daemons.quorum_status().await.map_err(|error| error.to_string())?;
        let mut causes = Vec::new();
        for peer in &votes.nodes {
            if peer.state() == State::Member && peer.name != self.node.name.as_str() {
                match self.copy_from(&peer.name, package).await {
                    Ok(()) => return Ok(()),
                    Err(error) => causes.push(format!("from node '{}': {error}", peer.name)),
                }
            }
        }
        causes.push("if no node has it, cancel the update and start it again".to_owned());
        Err(causes.join("; "))
    }

    async fn copy_from(&self, peer: &str, package: &Package) -> Result<()> {
        let mut client = UpdateServiceClient::new(self.node.peer(peer).await?);
        let mut missing = self.append(package.clone(), 0, Vec::new()).await?;
        while let Some(offset) = missing {
            let request = ReadPackageRequest { package: Some(convert::package_message(package)), offset };
            let data = client.read_package(deadline(request, QUERY)).await?.into_inner().data;
            if data.is_empty() {
                return Err(Error::without_reason(Code::DataLoss, "its file is too short"));
            }
            missing = self.append(package.clone(), offset, data.into()).await?;
        }
        Ok(())
    }
}

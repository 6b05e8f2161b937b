//! The sections of the report that come from the daemons. Each is called on its own socket, so that the gateway may be down.

use std::{fmt::Debug, time::Duration};

use quorate_client::ConfigStore;
use quorate_daemon::{
    NodeConfig, Root,
    client::{DaemonChannel, daemon_channel},
};
use quorate_formats::paths;
use quorate_proto::{
    config::v1::{self as config, config_service_client::ConfigServiceClient},
    gateway::v1::{ListFindingsRequest, diagnostics_service_client::DiagnosticsServiceClient},
    guest::v1::{GetStorageStatusRequest, storage_config_service_client::StorageConfigServiceClient},
    ha::v1::{self as ha, ha_service_client::HaServiceClient},
    membership::v1::{self as membership, membership_service_client::MembershipServiceClient},
    quorum::v1::{self as quorum, quorum_service_client::QuorumServiceClient},
};
use tonic::{Response, Status};

use super::{Source, allow, source};
use crate::{Error, Result};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The files of the config store, with their allow lists.
const FILES: [(&str, &str); 7] = [
    ("corosync.conf", allow::COROSYNC),
    (paths::DATACENTER_CFG, allow::DATACENTER),
    (paths::STORAGE_CFG, allow::STORAGE),
    (paths::JOBS_CFG, allow::JOBS),
    (paths::HA_RESOURCES, allow::HA),
    (paths::HA_GROUPS, allow::HA),
    (paths::HA_RULES, allow::HA),
];

pub(super) fn sources(root: &Root) -> Vec<Source<'_>> {
    let mut sources = vec![
        call(root, "findings.txt", "clusterd", |to| async {
            DiagnosticsServiceClient::new(to).list_findings(ListFindingsRequest {}).await
        }),
        call(root, "ring.txt", "membershipd", |to| async {
            MembershipServiceClient::new(to).get_status(membership::GetStatusRequest {}).await
        }),
        call(root, "votes.txt", "quorumd", |to| async {
            QuorumServiceClient::new(to).get_status(quorum::GetStatusRequest {}).await
        }),
        call(root, "store.txt", "configd", |to| async {
            ConfigServiceClient::new(to).get_status(config::GetStatusRequest::default()).await
        }),
        call(root, "ha.txt", "had", |to| async {
            HaServiceClient::new(to).get_status(ha::GetStatusRequest {}).await
        }),
        call(root, "storages.txt", "guestd", |to| async {
            StorageConfigServiceClient::new(to).get_storage_status(GetStorageStatusRequest::default()).await
        }),
        source("guests.txt", guests(root)),
    ];
    sources.extend(FILES.map(|(path, allowed)| {
        source(&format!("pve/{path}"), async move { file(&ConfigStore::local(root), path, allowed).await })
    }));
    sources
}

fn call<T: Debug, F>(
    root: &Root,
    name: &str,
    daemon: &'static str,
    send: impl FnOnce(DaemonChannel) -> F,
) -> Source<'static>
where
    F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
{
    let response = send(daemon_channel(root, daemon));
    source(name, async move {
        match tokio::time::timeout(CALL_TIMEOUT, response).await {
            Ok(Ok(response)) => Ok(format!("{:#?}\n", response.get_ref())),
            Ok(Err(status)) => Err(Error::Failed(format!("{daemon}: {}", status.message()))),
            Err(_) => Err(Error::Failed(format!("{daemon} did not respond"))),
        }
    })
}

fn store_error(error: quorate_client::Error) -> Error {
    Error::Failed(format!("configd: {error}"))
}

async fn file(store: &ConfigStore, path: &str, allowed: &str) -> Result<String> {
    let file = store.get(path).await.map_err(store_error)?;
    Ok(file
        .map_or_else(|| "# the file does not exist\n".to_owned(), |file| allow::lines(&file.text(), allowed)))
}

/// The configurations of this node's guests.
async fn guests(root: &Root) -> Result<String> {
    // The error may quote the file.
    let node =
        NodeConfig::load(root).map_err(|_| Error::Failed("node.toml is unreadable or invalid".into()))?.name;
    let (store, mut text) = (ConfigStore::local(root), String::new());
    for entry in store.list_recursive(&format!("nodes/{node}")).await.map_err(store_error)? {
        if paths::GuestPath::parse(&entry.path).is_some() {
            let content = file(&store, &entry.path, allow::GUEST).await?;
            text += &format!("# {}\n{content}\n", entry.path);
        }
    }
    Ok(text)
}

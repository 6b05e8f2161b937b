//! SSH keys of the nodes in the shared tree, as operators of the original find them there. Nothing of Quorate uses SSH.
//!
//! It is done by the command, not by a daemon: only root's own processes see root's files. All of them lie
//! below `--root`.

mod lines;
mod local;

use quorate_proto::{
    config::v1::{GetRequest, PutRequest},
    gateway::v1::{GetClusterRequest, GetNodeRequest},
};
use tonic::{Code, Status};

pub(super) use self::local::{link, unmerge_known_hosts};
use crate::{client::Client, error::Error, output::remark};

/// Who may log in on all nodes.
const AUTHORIZED_KEYS: &str = "priv/authorized_keys";
/// By which keys the nodes are known.
const KNOWN_HOSTS: &str = "priv/known_hosts";
/// Times that a file is merged again when other nodes change it at the same time.
const TRIES: u32 = 16;

/// Brings this node's keys in the tree up to date; makes root a key if it has none. Does nothing on a node without SSH. With `import`
/// all keys come along that may log in on this node.
pub(super) async fn publish(client: &Client, import: bool) -> Result<(), Error> {
    if !local::has_ssh(client.root().as_path()) {
        return Ok(());
    }
    let node =
        client.cluster().get_node(client.request(GetNodeRequest {})).await.map_err(client.failure())?;
    let name = node.into_inner().node_name;
    let cluster = client.cluster().get_cluster(client.request(GetClusterRequest {})).await;
    let nodes = cluster.map_err(client.failure())?.into_inner().nodes;
    let addresses = nodes.into_iter().find(|node| node.name == name).map(|node| node.link_addresses);
    let hosts = [vec![name.clone()], addresses.unwrap_or_default()].concat();

    let own = local::user_keys(client.root().as_path(), &name);
    let more = if import { local::authorized_keys(client.root().as_path()) } else { String::new() };
    if !own.is_empty() || !more.is_empty() {
        merge(client, AUTHORIZED_KEYS, |present| lines::authorized(present, &name, &own, &more)).await?;
    }
    let own = local::host_keys(client.root().as_path());
    if !own.is_empty() {
        merge(client, KNOWN_HOSTS, |present| lines::known(present, &hosts, &own)).await?;
    }
    Ok(())
}

/// The same after another command has succeeded: what fails is worth a word, and no failure.
pub(super) async fn publish_after(client: &Client) {
    if let Err(error) = publish(&client.with_new_deadline(), false).await {
        remark(
            "note",
            &format!("this node's SSH keys are not in the tree ({error}); 'pvecm updatecerts' tries again"),
        );
    }
}

/// Changes a file of the tree, again if somebody else does so at the same time.
async fn merge(client: &Client, path: &str, change: impl Fn(&str) -> String) -> Result<(), Error> {
    for _ in 0..TRIES {
        let request = GetRequest { path: path.to_owned(), linearizable: false };
        let (present, version) = match client.config().get(client.request(request)).await {
            Ok(file) => {
                let file = file.into_inner();
                let version = file.entry.map_or(0, |entry| entry.version);
                (String::from_utf8_lossy(&file.content).into_owned(), version)
            }
            Err(status) if status.code() == Code::NotFound => (String::new(), 0),
            Err(status) => return Err(client.failure()(status)),
        };
        let merged = change(&present);
        if merged == present {
            return Ok(());
        }
        let request = PutRequest {
            path: path.to_owned(),
            content: merged.into(),
            expected_version: Some(version),
            ..PutRequest::default()
        };
        match client.config().put(client.request(request)).await {
            Ok(_) => return Ok(()),
            Err(status) if matches!(status.code(), Code::Aborted | Code::AlreadyExists) => {}
            Err(status) => return Err(client.failure()(status)),
        }
    }
    Err(Status::aborted(format!("others changed {path} {TRIES} times meanwhile")).into())
}

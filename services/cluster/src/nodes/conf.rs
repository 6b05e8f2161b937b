//! Reads and replaces this node's corosync.conf, with or without quorum.
//!
//! With quorum the file goes through the config store. Without, it replaces the local file, and configd writes it to the store
//! once the ring has formed with it.

use clusterd_health::conf_problem;
use corosync_conf::ClusterConf;
use quorate_daemon::scoped;
use quorate_proto::{cluster::v1::GetConfResponse, config::v1::get_status_response::State};
use quorate_types::Reason;
use tonic::Code;

use crate::{
    LocalNode,
    checks::Checks,
    corosync::{self, COROSYNC_CONF, CurrentConf},
    error::{Context as _, Error, Result},
    lifecycle::{address, rekey},
    procedure::Store,
};

/// Whether the store is a writable replica of the cluster's. That excludes local mode.
pub(super) async fn is_writable(node: &LocalNode) -> bool {
    let status = node.daemons.store_status().await;
    status.is_ok_and(|status| status.state() == State::Synchronised && quorate_client::is_writable(&status))
}

/// The local file: its text and its parsed form.
pub(super) fn local(node: &LocalNode, what: &str) -> Result<(String, CurrentConf)> {
    let text = node.local_conf().ok_or_else(|| corosync::not_in_cluster(&node.root, what))?;
    CurrentConf::parse(what, &text, 0).map(|current| (text, current))
}

/// `GetConf`.
pub(super) async fn newest(node: &LocalNode) -> Result<GetConfResponse> {
    let writable = is_writable(node).await;
    let (text, current) = local(node, "cannot read corosync.conf")?;
    let is_newer = |stored: &String| {
        let version = ClusterConf::parse(stored).map(|conf| conf.totem.config_version);
        version.is_ok_and(|version| writable || version > current.conf.totem.config_version)
    };
    let stored = node.store.get(COROSYNC_CONF).await.ok().flatten().map(|file| file.text());
    let corosync_conf = stored.filter(is_newer).unwrap_or(text);
    Ok(GetConfResponse { node_name: node.name.to_string(), corosync_conf, writable })
}

/// `InstallConf`, on behalf of `user`.
pub(super) async fn install(node: &LocalNode, text: &str, user: &str) -> Result<()> {
    match is_writable(node).await {
        true => install_in_store(node, text, user).await,
        false => install_locally(node, text, user).await,
    }
}

/// Replaces the file in the config store with a newer one, which takes it to every member of the ring.
pub(super) async fn install_in_store(node: &LocalNode, text: &str, user: &str) -> Result<()> {
    let what = format!("cannot replace corosync.conf on node '{}'", node.name);
    let new = CurrentConf::parse(&what, text, 0)?.conf;
    check(node, &local(node, &what)?.1.conf, &new, &what)?;
    let store = Store::from(node.store.clone()).as_user(user);
    let file = store.read(COROSYNC_CONF).await.context(&what)?;
    let file = file.ok_or_else(|| corosync::not_in_cluster(&node.root, &what))?;
    if file.text() != text {
        let stored = CurrentConf::parse(&what, &file.text(), file.version)?.conf;
        require_newer(&stored, new.totem.config_version, &what)?;
        store.put(COROSYNC_CONF, text.to_owned(), file.version).await.context(&what)?;
    }
    Ok(())
}

/// Replaces the local file with a newer one, and has the ring use it.
pub(super) async fn install_locally(node: &LocalNode, text: &str, user: &str) -> Result<()> {
    let what = format!("cannot replace the local corosync.conf of node '{}'", node.name);
    let new = CurrentConf::parse(&what, text, 0)?.conf;
    let (local_text, current) = local(node, &what)?;
    check(node, &current.conf, &new, &what)?;
    let version = new.totem.config_version;
    if local_text != text {
        require_newer(&current.conf, version, &what)?;
        let problem = conf_problem(node, text).await;
        if !problem.is_empty() {
            return Err(Error::precondition(Reason::ConfNotUsable, format!("{what}: {problem}")));
        }
        // configd installs a rotated key only together with the version that it installs itself.
        let key = rekey::newer(&node.store, current.conf.totem.config_version, version).await;
        if let Some(key) = key.context(&what)? {
            node.write_authkey(&key)?;
        }
        node.write_conf(text)?;
        tracing::warn!(config_version = version, user, "replaced the local corosync.conf without quorum");
    }
    node.reload_ring().await.context(&what)
}

/// Checks that `new` lists this node, with addresses that it has.
pub(super) fn check(node: &LocalNode, current: &ClusterConf, new: &ClusterConf, what: &str) -> Result<()> {
    let mut checks = Checks::default();
    let name = node.name.as_str();
    let before = current.node_named(name).map(|own| &own.addresses);
    match new.node_named(name).filter(|_| new.totem.cluster_name == current.totem.cluster_name) {
        None => _ = checks.fail(Reason::NodeNotListed, name, format!("the new file does not list '{name}'")),
        Some(own) => {
            let is_new = |(link, text): &(&u8, &String)| before.is_none_or(|old| old.get(link) != Some(text));
            for ip in own.addresses.iter().filter(is_new).filter_map(|(_, text)| scoped::ip_of(text)) {
                require_local(ip, &mut checks);
            }
        }
    }
    checks.finish(what)
}

/// Checks that an interface of this node has the address.
pub(super) fn require_local(ip: std::net::IpAddr, checks: &mut Checks) {
    if ip.is_unspecified() || ip.is_multicast() || address::is_local(ip).is_err() {
        let why = format!("no interface of the node has the address {ip}; configure it on the host first");
        checks.fail(Reason::AddressNotLocal, ip, why);
    }
}

fn require_newer(current: &ClusterConf, version: u64, what: &str) -> Result<()> {
    let found = current.totem.config_version;
    if version > found {
        return Ok(());
    }
    let message = format!("{what}: it has another file with config_version {found}; repeat the command");
    Err(Error::new(Code::Aborted, Reason::ConfReplaced, message))
}

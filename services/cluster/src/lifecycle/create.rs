//! Creates a cluster with this node as its first member.
//!
//! 1. Check all preconditions.
//! 2. Write the CA, the node certificate and corosync.conf to the config store, which is still standalone.
//! 3. Install the certificate, write the ring key and the local corosync.conf, and reload the daemons.
//! 4. Wait for the ring, for quorum and for the store.
//!
//! A failure after step 1 is rolled back.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use corosync_conf::{LinkMode, Transport};
use quorate_daemon::scoped::ScopedIp;
use quorate_pki::{
    ca::{CaError, ClusterCa},
    paths::{self, CA_CERTIFICATE, CA_KEY},
};
use quorate_proto::{
    config::v1::EntryKind,
    gateway::v1::{self as proto, CreateClusterRequest, CreateClusterResponse},
};
use quorate_types::{ClusterName, NodeId, Reason};

use super::{
    address, disk_space,
    join::journal::JoinJournal,
    readiness, rekey,
    separate::{cleanup, journal::SeparationJournal},
};
use crate::{
    LocalNode,
    checks::Checks,
    corosync::{COROSYNC_CONF, NewCluster, NewLink, TOKEN_COEFFICIENT_MS},
    error::{Context as _, Error, Result},
    files,
    lifecycle::journal::Journal as _,
    name_probe::{self, NameConflict},
};

/// Warning for a transport without authentication and encryption.
const UNPROTECTED: &str = "the ring's packets are neither authenticated nor encrypted (secauth: off): any host \
     on the ring's network can read and forge them; use the knet transport or a dedicated, trusted network";

/// Upper bound of `totem.token_coefficient`: a minute per node is certainly a typo.
const TOKEN_COEFFICIENT_MAX_MS: u32 = 60_000;
/// Links of a cluster. Source: corosync.conf(5), `linknumber`.
const LINKS_MAX: usize = 8;

/// The validated request.
struct Plan {
    cluster: NewCluster,
    warnings: Vec<String>,
}

/// Undo log entry: a written path and its previous content.
struct UndoEntry {
    path: String,
    before: Option<Bytes>,
}

/// Makes this node the first of a new cluster.
///
/// # Errors
/// FAILED_PRECONDITION with all failed checks; a later error, followed by the outcome of the rollback.
pub async fn create(node: &LocalNode, request: CreateClusterRequest) -> Result<CreateClusterResponse> {
    let what = format!("cannot create cluster '{}'", request.cluster_name);
    let _busy = node.begin(&what).await?;
    node.require_address(&what)?;
    let validate_only = request.validate_only;
    let plan = check(node, &what, request).await?;
    if validate_only {
        let (steps, corosync_conf) = (plan.steps(), plan.cluster.print());
        return Ok(CreateClusterResponse {
            corosync_conf,
            warnings: plan.warnings,
            steps,
            ..CreateClusterResponse::default()
        });
    }
    let mut undo_log = Vec::new();
    let directories = directories(node).await?;
    let key = files::read(&node.root.authkey());
    // A rollback must not delete a key that is merely unreadable.
    let had_key = !matches!(key, Ok(None));
    match bootstrap(node, &what, &plan, &mut undo_log).await {
        Ok(()) => {
            let ring = node.daemons.ring_status().await.ok();
            tracing::info!(cluster = %plan.cluster.name, node_id = %plan.cluster.node_id, "cluster created");
            Ok(CreateClusterResponse {
                corosync_conf: plan.cluster.print(),
                warnings: plan.warnings,
                steps: Vec::new(),
                detection_worst_case: ring.and_then(|ring| ring.detection_worst_case),
            })
        }
        Err(error) => {
            quorate_task::log("rolling back");
            let outcome = roll_back(node, undo_log, &directories, had_key).await;
            tracing::error!(reason = error.message(), outcome, "creating the cluster failed");
            Err(error.outcome(&outcome))
        }
    }
}

impl Plan {
    /// The steps that a dry run reports.
    fn steps(&self) -> Vec<String> {
        let NewCluster { name, node, node_id, votes, links, transport, .. } = &self.cluster;
        let addresses: Vec<String> = links.iter().map(|link| link.address.to_string()).collect();
        let key = if self.cluster.is_protected() { ", and the ring key unless one exists" } else { "" };
        vec![
            format!("create the CA of cluster '{name}' and this node's certificate{key}"),
            format!(
                "write corosync.conf with node '{node}': id {node_id}, votes {votes}, at {}",
                addresses.join(" and ")
            ),
            format!("start the ring over {transport}"),
        ]
    }
}

async fn check(node: &LocalNode, what: &str, request: CreateClusterRequest) -> Result<Plan> {
    let mut checks = Checks::default();
    let mut warnings = Vec::new();
    let name = request.cluster_name.parse::<ClusterName>();
    if let Err(why) = &name {
        checks.fail(
            Reason::ClusterNameInvalid,
            &request.cluster_name,
            format!("invalid cluster name: {why}"),
        );
    }
    let votes = request.votes.unwrap_or(1);
    if votes == 0 {
        checks.fail(
            Reason::VotesInvalid,
            votes,
            "the first node needs at least 1 vote, or the cluster can never be quorate",
        );
    }
    check_standalone(node, what, &mut checks).await?;
    readiness::check_daemons(&node.daemons, &mut checks).await;
    disk_space::check(&node.root, &mut checks);
    let addresses = address::resolve(&request.link_addresses, node.address, &mut checks, &mut warnings).await;
    let transport = match request.transport() {
        proto::Transport::Unspecified | proto::Transport::Knet => Transport::Knet,
        proto::Transport::Udpu => Transport::Udpu,
        proto::Transport::Udp => Transport::Udp,
    };
    if transport != Transport::Knet {
        warnings.push(UNPROTECTED.to_owned());
    }
    let links = links(&addresses, &request, transport, &mut checks);
    let token_coefficient = token_coefficient(request.token_coefficient, &mut checks);
    // A member would only find its own ring on these ports, and its own cluster under the name.
    if !node.timeouts.probe.is_zero() && !checks.has(Reason::AlreadyInCluster) {
        address::check_ports(&address::link_numbers(&request.link_addresses), &addresses, &mut checks);
        let limit = node.timeouts.probe;
        let elsewhere = address::check_name(node.name.as_str(), limit, &mut warnings);
        let ips = address::ips(&addresses);
        let search = name_probe::search(&request.cluster_name, &ips, limit);
        let (found, ()) = tokio::join!(search, elsewhere);
        if let Some(found) = found {
            let why = name_taken(&request.cluster_name, &found);
            match request.force {
                true => warnings.push(why),
                false => _ = checks.fail(Reason::ClusterNameTaken, &request.cluster_name, why),
            }
        }
    }
    checks.finish(what)?;
    let cluster = NewCluster {
        name: name.map_err(Error::invalid_argument)?,
        node: node.name.clone(),
        node_id: NodeId::new(request.node_id.max(1)).expect("at least 1"),
        votes,
        links,
        transport,
        link_mode: match request.link_mode() {
            proto::LinkMode::Unspecified | proto::LinkMode::Passive => LinkMode::Passive,
            proto::LinkMode::Active => LinkMode::Active,
            proto::LinkMode::RoundRobin => LinkMode::RoundRobin,
        },
        token_coefficient,
    };
    Ok(Plan { cluster, warnings })
}

/// Describes a name conflict and its remedies.
fn name_taken(name: &str, found: &NameConflict) -> String {
    let (who, join) = match found {
        NameConflict::Member { name: member, at } => (
            format!("node '{member}' ({at}) is in a cluster '{name}'"),
            format!("join it with 'pvecm add {at}', or "),
        ),
        NameConflict::Ring { at } => {
            (format!("{at} sends to the multicast group of the cluster name '{name}'"), String::new())
        }
    };
    format!(
        "{who}; clusters on one network need distinct names: {join}choose another name; --force overrides this check"
    )
}

/// `totem.token_coefficient` in milliseconds.
fn token_coefficient(asked: Option<prost_types::Duration>, checks: &mut Checks) -> u32 {
    let Some(asked) = asked else { return TOKEN_COEFFICIENT_MS };
    let milliseconds = Duration::try_from(asked).ok().map(|asked| asked.as_millis());
    match milliseconds.and_then(|ms| u32::try_from(ms).ok()).filter(|ms| *ms <= TOKEN_COEFFICIENT_MAX_MS) {
        Some(milliseconds) => milliseconds,
        None => {
            let why = format!("the token coefficient must be from 0 to {TOKEN_COEFFICIENT_MAX_MS} ms");
            checks.fail(Reason::TokenCoefficientInvalid, "token_coefficient", why);
            TOKEN_COEFFICIENT_MS
        }
    }
}

/// The links with their priorities.
fn links(
    addresses: &[ScopedIp],
    request: &CreateClusterRequest,
    transport: Transport,
    checks: &mut Checks,
) -> Vec<NewLink> {
    // Skipped numbers count: links are numbered below the limit, and udpu and udp have only link 0.
    let (count, priorities) = (request.link_addresses.len(), &request.link_priorities);
    let numbers = address::link_numbers(&request.link_addresses);
    if count > LINKS_MAX {
        checks.fail(
            Reason::LinksTooMany,
            count,
            format!("{count} links were given; at most {LINKS_MAX} are supported"),
        );
    }
    if count > 1 && transport != Transport::Knet {
        let why = format!(
            "{count} links were given, but the {transport} transport supports only one; specify one address, or use knet"
        );
        checks.fail(Reason::LinksUnsupported, count, why);
    }
    for (at, address) in addresses.iter().enumerate() {
        if addresses[..at].contains(address) {
            checks.fail(
                Reason::AddressRepeated,
                address,
                format!("address {address} was given for two links"),
            );
        }
    }
    if !priorities.is_empty() && priorities.len() != numbers.len().min(count) {
        let why = "specify a priority for every link or for none".to_owned();
        checks.fail(Reason::LinkPriorities, priorities.len(), why);
    }
    let mut priority = |at: usize| {
        let &number = priorities.get(at)?;
        let priority = u8::try_from(number);
        if priority.is_err() {
            let why = format!("priority {number} of link {at} is above {}", u8::MAX);
            checks.fail(Reason::LinkPriorityInvalid, number, why);
        }
        priority.ok()
    };
    let numbered = numbers.into_iter().zip(addresses).enumerate();
    numbered.map(|(at, (number, &address))| NewLink { number, address, priority: priority(at) }).collect()
}

/// Checks that this node is not in a cluster already.
///
/// # Errors
/// UNAVAILABLE if configd is down; `STATE_FORMAT_NEWER` for a journal of a newer release.
pub(super) async fn check_standalone(node: &LocalNode, what: &str, checks: &mut Checks) -> Result<()> {
    quorate_state::Format::V1.check_file(&JoinJournal::path(&node.root))?;
    if let Some(SeparationJournal { cluster }) = SeparationJournal::read(&node.root)? {
        let why = format!(
            "the separation of this node from cluster '{cluster}' is incomplete; run 'pvecm separate' to complete it"
        );
        checks.fail(Reason::SeparatedInPart, node.name.as_str(), why);
        return Ok(());
    }
    let conf = node.store.get(COROSYNC_CONF).await;
    let conf = conf.context(format!("{what}: cannot read the config store"))?;
    let local = node.local_conf();
    let place = match (&local, &conf) {
        (Some(_), _) => node.root.corosync_conf().display().to_string(),
        (None, Some(_)) => format!("{COROSYNC_CONF} in the config store"),
        (None, None) => return Ok(()),
    };
    let text = local.unwrap_or_else(|| conf.map_or_else(String::new, |file| file.text()));
    let cluster = corosync_conf::ClusterConf::parse(&text)
        .map_or_else(|_| "a cluster".to_owned(), |conf| format!("cluster '{}'", conf.totem.cluster_name));
    let why = format!(
        "this node is in {cluster} already ({place} exists); to use it elsewhere, separate it first: 'pvecm separate', then on \
         another member 'pvecm delnode {}'",
        node.name
    );
    checks.fail(Reason::AlreadyInCluster, node.name.as_str(), why);
    Ok(())
}

async fn bootstrap(node: &LocalNode, what: &str, plan: &Plan, undo_log: &mut Vec<UndoEntry>) -> Result<()> {
    let now = SystemTime::now();
    quorate_task::log("issuing this node's certificate");
    cleanup::remove_stale_secrets(&node.store).await.context(what)?;
    let ca = load_or_create_ca(node, plan, now, undo_log).await.context(what)?;
    let certificate = certify(node, &ca, &plan.cluster.links, now).context(what)?;
    let name = node.name.as_str();
    put(node, paths::certificate(name), certificate.clone().into(), undo_log).await.context(what)?;
    put(node, paths::gateway(name), format!("{}\n", node.gateway()).into(), undo_log).await.context(what)?;
    make_directories(node, name).await.context(what)?;
    if plan.cluster.is_protected() {
        make_authkey(node).context(what)?;
    }
    quorate_task::log("writing corosync.conf");
    let conf = plan.cluster.print();
    put(node, COROSYNC_CONF.to_owned(), conf.clone().into(), undo_log).await.context(what)?;
    node.identity.install(&certificate, ca.certificate_pem()).context(what)?;
    node.write_conf(&conf).context(what)?;
    quorate_task::log("starting the ring and waiting for quorum");
    node.reload_config(false).await.context(what)?;
    node.reload_ring().await.context(what)?;
    readiness::wait(&node.daemons, &node.timeouts, None).await.context(what)
}

/// Generates the ring key unless one exists, for example from `corosync-keygen`.
fn make_authkey(node: &LocalNode) -> Result<()> {
    if files::read(&node.root.authkey())?.is_some() {
        return Ok(());
    }
    node.write_authkey(&rekey::random())
}

/// Creates those of the cluster's and a node's standard directories that are missing. A file with such a name is kept.
///
/// # Errors
/// A config store error.
pub(super) async fn make_directories(node: &LocalNode, name: &str) -> Result<()> {
    let entries = node.store.list_recursive("").await?;
    for path in standard_directories(name) {
        if !entries.iter().any(|entry| entry.path == path) {
            node.store.create_dir_all(&path).await?;
        }
    }
    Ok(())
}

/// The CA that the operator put in the config store, or else a new one.
async fn load_or_create_ca(
    node: &LocalNode,
    plan: &Plan,
    now: SystemTime,
    undo_log: &mut Vec<UndoEntry>,
) -> Result<ClusterCa> {
    let certificate = node.store.get(CA_CERTIFICATE).await?;
    let key = node.store.get(CA_KEY).await?;
    if let (Some(certificate), Some(key)) = (certificate, key) {
        return Ok(ClusterCa::from_pem(&certificate.text(), &key.text())?);
    }
    let ca = ClusterCa::create(plan.cluster.name.as_str(), now)?;
    put(node, CA_KEY.to_owned(), ca.key_pem().into(), undo_log).await?;
    put(node, CA_CERTIFICATE.to_owned(), ca.certificate_pem().to_owned().into(), undo_log).await?;
    Ok(ca)
}

fn certify(node: &LocalNode, ca: &ClusterCa, links: &[NewLink], now: SystemTime) -> Result<String, CaError> {
    let mut subject = node.subject();
    for link in links {
        if !subject.addresses.contains(&link.address.ip) {
            subject.addresses.push(link.address.ip);
        }
    }
    let request = node.identity.current().key.request(&node.name)?;
    ca.sign_with_names(&request, &subject, &quorate_pki::host::full_names(&node.name), now)
}

async fn put(node: &LocalNode, path: String, content: Bytes, undo_log: &mut Vec<UndoEntry>) -> Result<()> {
    let before = node.store.get(&path).await?;
    let expected = before.as_ref().map_or(0, |file| file.version);
    // Logged before the write: one whose response is lost must be rolled back too.
    undo_log.push(UndoEntry { path: path.clone(), before: before.map(|file| file.content) });
    let put = node.store.put(&path, content, Some(expected)).await;
    put.map(drop).context(format!("cannot write {path}"))
}

/// The directories that Proxmox VE creates for a cluster and for a node, children first.
fn standard_directories(name: &str) -> Vec<String> {
    let of_node =
        ["/qemu-server", "/lxc", "/openvz", "/priv", ""].map(|child| format!("nodes/{name}{child}"));
    let shared =
        ["nodes", "priv/acme", "priv/lock", "priv", "firewall", "ha", "mapping", "sdn", "virtual-guest"];
    of_node.into_iter().chain(shared.map(str::to_owned)).collect()
}

/// All directories in the config store.
async fn directories(node: &LocalNode) -> Result<BTreeSet<String>> {
    let entries = node.store.list_recursive("").await?;
    Ok(entries
        .into_iter()
        .filter(|entry| entry.kind() == EntryKind::Directory)
        .map(|entry| entry.path)
        .collect())
}

/// Rolls back a failed create and describes the outcome.
async fn roll_back(
    node: &LocalNode,
    undo_log: Vec<UndoEntry>,
    directories: &BTreeSet<String>,
    had_key: bool,
) -> String {
    let mut left = Vec::new();
    record_failure(&mut left, stop_ring(node).await);
    for UndoEntry { path, before } in undo_log.into_iter().rev() {
        let restored = match before {
            Some(content) => node.store.put(&path, content, None).await.map(drop),
            None => node.store.delete(&path, None).await.map(drop),
        };
        record_failure(&mut left, restored.context(format!("{path} in the config store")));
    }
    for made in
        standard_directories(node.name.as_str()).into_iter().filter(|made| !directories.contains(made))
    {
        // A directory that is not empty is in use by now, and stays.
        let _ = node.store.delete(&made, None).await;
    }
    // configd may have written the local copy again before the file was deleted from the store.
    if node.remove_conf().is_ok_and(|there| there) {
        record_failure(&mut left, reload_all(node).await);
    }
    if !had_key {
        let removed = files::remove(&node.root.authkey());
        record_failure(&mut left, removed);
    }
    record_failure(&mut left, node.reset_identity());
    if left.is_empty() {
        return "all changes were rolled back; this node is not in a cluster".to_owned();
    }
    format!("the rollback was incomplete: {}", left.join("; "))
}

pub(super) fn record_failure(left: &mut Vec<String>, done: Result<()>) {
    left.extend(done.err().map(|error| error.message().to_owned()));
}

async fn stop_ring(node: &LocalNode) -> Result<()> {
    node.remove_conf()?;
    reload_all(node).await
}

async fn reload_all(node: &LocalNode) -> Result<()> {
    let ring = node.reload_ring().await;
    node.reload_config(false).await?;
    ring
}

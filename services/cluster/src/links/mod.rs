//! `LinkService`: lists the ring's links and changes them while the ring runs.

mod change;
mod connectivity;
mod plan;
#[cfg(test)]
mod tests;

use std::{collections::HashMap, sync::Arc, time::Duration};

use corosync_conf::ClusterConf;
use quorate_daemon::{
    Root, caller,
    client::{daemon_channel, deadline},
};
use quorate_proto::{
    cluster::v1::{
        ChangeLinkRequest, ChangeLinkResponse, Link, ListLinksRequest, ListLinksResponse,
        change_link_request::Change, link_service_server::LinkService,
    },
    gateway::v1::{ExamineClusterRequest, diagnostics_service_client::DiagnosticsServiceClient},
};
use quorate_types::Reason;
use tonic::{Request, Response, Status};

use self::{
    change::{EXAMINE_TIMEOUT, Env, LinkChange},
    connectivity::Connectivity,
    plan::{Addresses, Edit},
};
use crate::{
    corosync::CurrentConf,
    error::{Error, Result},
    procedure::{CONF_LOCK, Runner, Store},
};

/// Findings that rule out a proposed configuration. Other findings do not depend on it.
const OBJECTIONS: [Reason; 2] = [Reason::AddressDiffers, Reason::ConfNotUsable];
/// Upper limit of `step_timeout`; longer ones are shortened to it.
const STEP_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

/// The gRPC service for links.
#[derive(Clone)]
pub struct Links {
    runner: Runner,
    env: Env,
}

impl Links {
    /// The service of the node under `root`.
    #[must_use]
    pub fn new(root: &Root, runner: Runner) -> Self {
        let diagnostics = DiagnosticsServiceClient::new(daemon_channel(root, "clusterd"));
        let examine: change::Examine = Arc::new(move |corosync_conf, timeout| {
            let mut diagnostics = diagnostics.clone();
            let request = deadline(ExamineClusterRequest { corosync_conf }, timeout);
            Box::pin(async move { Ok(diagnostics.examine_cluster(request).await?.into_inner()) })
        });
        Self { runner, env: Env { store: Store::new(root), examine } }
    }

    /// Resumes an interrupted link change.
    pub fn resume(&self) {
        self.runner.resume::<LinkChange>(&self.env);
    }

    async fn change(&self, request: ChangeLinkRequest, user: String) -> Result<ChangeLinkResponse> {
        let change = ValidatedChange::parse(request.change).map_err(Error::invalid_parameter)?;
        let timeout = request.step_timeout.map(Duration::try_from).transpose();
        let timeout = timeout.map_err(|error| Error::invalid_parameter(format!("step_timeout: {error}")))?;
        let timeout = timeout.map(|timeout| timeout.min(STEP_TIMEOUT_MAX));
        let description = change.to_string();
        if !request.dry_run {
            let mut running = self.runner.running::<LinkChange>().into_iter();
            if let Some((id, change)) = running.find(|(_, change)| change.description == description) {
                return Ok(ChangeLinkResponse { procedure_id: id, ..change.plan() });
            }
            self.runner.check_unlocked(CONF_LOCK)?;
        }
        self.env.store.require_same_conf("cannot change the links").await?;
        let current = self.env.store.conf().await?;
        let edits = change.plan(&current.conf).map_err(Error::invalid_parameters)?;
        let unreachable_nodes = match edits.first() {
            Some(first) => self.validate(&current, first, timeout).await?,
            None => Vec::new(),
        };
        let is_needed = !request.dry_run && !edits.is_empty();
        let names = current.conf.nodes.iter().map(|node| node.name.to_string());
        let participants = names.filter(|name| !unreachable_nodes.contains(name)).collect();
        let change =
            LinkChange::new(description, edits, participants, current.conf.totem.config_version, timeout);
        let mut response = ChangeLinkResponse { unreachable_nodes, ..change.plan() };
        if is_needed {
            response.procedure_id = self.runner.start(change, self.env.clone(), user).await?;
        }
        Ok(response)
    }

    /// Has all nodes validate the result of the first edit, which contains every new address. Returns the nodes that did not
    /// respond.
    async fn validate(
        &self,
        current: &CurrentConf,
        first: &Edit,
        timeout: Option<Duration>,
    ) -> Result<Vec<String>> {
        let (proposed, _) = first.apply(current.tree.clone()).map_err(Error::invalid_parameters)?;
        let report = (self.env.examine)(proposed.print(), timeout.unwrap_or(EXAMINE_TIMEOUT)).await?;
        let problems: Vec<String> = report
            .findings
            .iter()
            .filter(|finding| OBJECTIONS.iter().any(|reason| reason.is(&finding.id)))
            .map(|finding| format!("{}: {}; {}", finding.node, finding.reason, finding.way_out))
            .collect();
        if !problems.is_empty() {
            return Err(Error::invalid_parameters(problems));
        }
        let connectivity = Connectivity::new(&current.conf, report.nodes);
        let names = current.conf.nodes.iter().map(|node| node.name.to_string());
        Ok(names.filter(|name| !connectivity.has_responded(name)).collect())
    }
}

#[quorate_service_macro::service]
impl LinkService for Links {
    async fn list_links(&self, _: Request<ListLinksRequest>) -> Result<Response<ListLinksResponse>, Status> {
        let conf = self.env.store.conf().await?.conf;
        let link = |link: u8| Link {
            link: link.into(),
            addresses: plan::on_link(&conf, link).into_iter().collect(),
        };
        Ok(Response::new(ListLinksResponse {
            nodes: conf.nodes.iter().map(|node| node.name.to_string()).collect(),
            links: plan::links(&conf).into_iter().map(link).collect(),
        }))
    }

    async fn change_link(
        &self,
        request: Request<ChangeLinkRequest>,
    ) -> Result<Response<ChangeLinkResponse>, Status> {
        let user = caller::of(&request);
        Ok(Response::new(self.change(request.into_inner(), user).await?))
    }
}

/// A request whose numbers are in range.
enum ValidatedChange {
    Add { addresses: Addresses, priority: Option<u8> },
    Set { link: u8, addresses: Addresses },
    Remove { link: u8 },
}

impl ValidatedChange {
    fn parse(change: Option<Change>) -> Result<Self, String> {
        let byte = |field: &str, value: u32| {
            u8::try_from(value).map_err(|_| format!("{field}: {value} is out of range; expected 0 to 255"))
        };
        let sorted = |addresses: HashMap<String, String>| addresses.into_iter().collect();
        Ok(match change.ok_or("change: one of add, set and remove is required")? {
            Change::Add(add) => Self::Add {
                addresses: sorted(add.addresses),
                priority: add.priority.map(|priority| byte("priority", priority)).transpose()?,
            },
            Change::Set(set) => Self::Set { link: byte("link", set.link)?, addresses: sorted(set.addresses) },
            Change::Remove(remove) => Self::Remove { link: byte("link", remove.link)? },
        })
    }

    fn plan(&self, conf: &ClusterConf) -> Result<Vec<Edit>, Vec<String>> {
        match self {
            Self::Add { addresses, priority } => plan::add(conf, addresses, *priority),
            Self::Set { link, addresses } => plan::set_addresses(conf, *link, addresses),
            Self::Remove { link } => plan::remove(conf, *link),
        }
    }
}

/// Equal requests, and only those, have the same text.
impl std::fmt::Display for ValidatedChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let addresses = match self {
            Self::Add { addresses, priority: None } => f.write_str("add link").map(|()| addresses),
            Self::Add { addresses, priority: Some(priority) } => {
                write!(f, "add link with priority {priority}").map(|()| addresses)
            }
            Self::Set { link, addresses } => write!(f, "set link {link}").map(|()| addresses),
            Self::Remove { link } => return write!(f, "remove link {link}"),
        };
        addresses?.iter().try_for_each(|(node, address)| write!(f, " {node}={address}"))
    }
}

//! `HaService`, the API behind `ha-manager`: serves this node's view and writes changes to the config store.

use std::time::Duration;

use ha_core::{
    Files,
    manager::{self, ClusterView, MoveRequest},
};
use quorate_daemon::{clock::since_boot, page::page};
use quorate_formats::{
    guest::VmConfig,
    ha::{Disarm, Groups, Resources, Sid, groups, resources},
    paths::{HA_RULES, STORAGE_CFG, guest_config},
    storage::StorageConfig,
    syntax::section::{self, Section},
};
use quorate_proto::ha::v1::{
    self as api,
    command_request::{Command, Move},
    ha_service_server::HaService,
};
use quorate_types::GuestKind;
use tokio::{sync::watch, time::Instant};
use tonic::{Request, Response};

use crate::{
    arming, edit,
    error::{Error, Reply, Result},
    fencing,
    lease_file::LeaseFile,
    model::Models,
    processes::Processes,
    protect::{self, Protector, Wish},
    rules,
    status::StatusView,
    store::Store,
};

/// How long a move waits for a resource that was just added, or for a target that has just returned.
const MOVE_WAIT: Duration = Duration::from_secs(3);
/// Interval between its checks.
const MOVE_POLL: Duration = Duration::from_millis(200);

pub(crate) struct Service {
    pub(crate) store: Store,
    pub(crate) views: watch::Receiver<StatusView>,
    pub(crate) models: Models,
    pub(crate) processes: watch::Receiver<Processes>,
    pub(crate) lease: LeaseFile,
    pub(crate) protector: Protector,
    pub(crate) placement: crate::placement::Service,
}

impl Service {
    /// See [`fencing::unlocked_warning`].
    async fn unlocked_warning(&self, sid: Sid) -> Option<String> {
        let (snapshot, vmid) = (self.views.borrow().snapshot.clone(), sid.vmid().try_into().ok()?);
        if let Some(key) = snapshot.inventory.unlocked_disk(sid.vmid()) {
            return Some(fencing::watchdog_warning(sid, key));
        }
        let guest =
            snapshot.inventory.guest(sid.vmid()).filter(|guest| guest.kind == GuestKind::Container)?;
        let path = guest_config(guest.node, guest.kind, vmid);
        let config = VmConfig::parse(self.store.text(&path).await.ok()?.as_bytes()).ok()?;
        let storages = StorageConfig::parse(self.store.text(STORAGE_CFG).await.ok()?.as_bytes()).ok()?;
        fencing::unlocked_warning(Sid::new(guest.kind, vmid), &config, &storages)
    }

    /// The HA resources; the last valid version if the file is invalid.
    async fn resources(&self) -> Result<Resources> {
        Ok(self.resources_in(&self.store.text(resources::PATH).await?))
    }

    fn resources_in(&self, text: &str) -> Resources {
        let last_valid = |_| Resources::parse(self.views.borrow().snapshot.files.text(resources::PATH));
        Resources::parse(text).or_else(last_valid).unwrap_or_default()
    }

    /// The ID of the resource that `text` names, with the kind under which it is listed, or else with the kind of its guest.
    async fn resolve(&self, text: &str) -> Result<Sid> {
        let named = sid(text)?;
        let kind = match self.resources().await?.listed(named) {
            Some(listed) => Some(listed.kind()),
            None => self.store.guest_kind(named).await?,
        };
        Sid::parse_as(text, kind.unwrap_or(named.kind()))
            .map_err(|error| Error::InvalidSid { text: text.to_owned(), error })
    }

    /// The current resources and groups, or their last valid versions, and the nodes.
    async fn rule_context(&self) -> Result<rules::Context> {
        let (known, mut nodes) = {
            let view = self.views.borrow();
            (view.snapshot.clone(), view.cluster.nodes.clone())
        };
        if nodes.is_empty() {
            nodes.insert(self.views.borrow().node.clone());
        }
        let mut files = Files::default();
        for path in [resources::PATH, groups::PATH] {
            let file = self.store.read(path).await?;
            let is_valid = file.as_ref().is_none_or(|file| section::parse(&file.text).is_ok());
            files.set(path, if is_valid { file } else { known.files.get(path).cloned() });
        }
        Ok(rules::Context { files, nodes })
    }

    /// Queues a move that the manager would accept now, and returns the resources that come along.
    async fn request_move(&self, to: Move, is_live: bool) -> Result<Vec<Sid>> {
        let (sid, node) = (self.resolve(&to.sid).await?, to.node);
        if self.resources().await?.section(sid).is_none() {
            return Err(Error::UnknownResource(sid));
        }
        self.check_node(&node)?;
        let request = MoveRequest { sid, node: node.clone(), is_live };
        let limit = Instant::now() + MOVE_WAIT;
        // Without quorum, the write reports that.
        let along = loop {
            if !self.views.borrow().cluster.quorate {
                break Vec::new();
            }
            let current = self.models.fresh().await?;
            let (members, nodes) = (current.cluster.members.clone(), current.cluster.nodes.clone());
            let (absent, inputs) = (current.cluster.absent, current.inputs.clone());
            let view = ClusterView { members, nodes, absent, inputs, ..ClusterView::default() };
            let health = self.views.borrow().health.clone();
            match request.check(&current.snapshot.files, &view, &health) {
                Ok(along) => break along,
                Err(cause) if !cause.is_transient() || Instant::now() >= limit => {
                    return Err(Error::MoveRejected { sid, node, cause });
                }
                Err(_) => tokio::time::sleep(MOVE_POLL).await,
            }
        };
        let command = if is_live {
            manager::Command::Migrate(sid, node)
        } else {
            manager::Command::Relocate(sid, node)
        };
        edit::add_command(&self.store, command).await?;
        Ok(along)
    }

    /// Rejects a node that is not in the cluster.
    fn check_node(&self, node: &str) -> Result<()> {
        let is_known = self.views.borrow().cluster.nodes.contains(node);
        if is_known { Ok(()) } else { Err(Error::UnknownNode(node.to_owned())) }
    }
}

fn sid(text: &str) -> Result<Sid> {
    text.parse().map_err(|error| Error::InvalidSid { text: text.to_owned(), error })
}

pub(crate) fn settings(section: &Section) -> Vec<api::Setting> {
    section
        .entries()
        .map(|(key, value)| api::Setting { key: key.to_owned(), value: value.to_owned() })
        .collect()
}

#[tonic::async_trait]
impl HaService for Service {
    async fn get_status(&self, _: Request<api::GetStatusRequest>) -> Reply<api::GetStatusResponse> {
        let report = self.placement.report().await;
        let lease_has_expired = self.lease.read().unwrap_or_default().left(since_boot()).is_zero();
        Ok(Response::new(report.view.to_response(&report, &self.processes.borrow(), lease_has_expired)))
    }

    async fn disarm(&self, request: Request<api::DisarmRequest>) -> Reply<api::DisarmResponse> {
        let mode = Disarm::from_word(&request.get_ref().resource_mode)
            .ok_or_else(|| edit::invalid("the resource mode must be 'freeze' or 'ignore'"))?;
        arming::set(&self.store, Some(mode)).await?;
        Ok(Response::new(api::DisarmResponse {}))
    }

    async fn arm(&self, _: Request<api::ArmRequest>) -> Reply<api::ArmResponse> {
        arming::set(&self.store, None).await?;
        Ok(Response::new(api::ArmResponse {}))
    }

    async fn list_resources(
        &self,
        request: Request<api::ListResourcesRequest>,
    ) -> Reply<api::ListResourcesResponse> {
        let api::ListResourcesRequest { page_size, page_token, sid: only } = request.into_inner();
        let text = self.store.text(resources::PATH).await?;
        let resources = self.resources_in(&text);
        let all = if only.is_empty() {
            resources.sections().into_iter().collect()
        } else {
            let only = self.resolve(&only).await?;
            vec![(only, resources.section(only).ok_or(Error::UnknownResource(only))?)]
        };
        let (all, next_page_token) =
            page(all, page_size, &page_token, |(sid, _)| format!("{:010}", sid.vmid()))?;
        let all = all
            .into_iter()
            .map(|(sid, section)| api::Resource { sid: sid.to_string(), settings: settings(section) });
        Ok(Response::new(api::ListResourcesResponse {
            resources: all.collect(),
            next_page_token,
            digest: edit::digest(&text),
        }))
    }

    async fn set_resource(
        &self,
        request: Request<api::SetResourceRequest>,
    ) -> Reply<api::SetResourceResponse> {
        let api::SetResourceRequest { sid: name, settings, add, digest, replica } = request.into_inner();
        let (sid, wish) = (self.resolve(&name).await?, Wish::parse(&replica, add)?);
        if add && !self.views.borrow().cluster.in_cluster {
            return Err(Error::NotInCluster.into());
        }
        if add && self.store.guest_kind(sid).await?.is_none() {
            return Err(Error::UnknownVm(sid.vmid()).into());
        }
        edit::check_group(&self.store.text(groups::PATH).await?, &settings)?;
        let change = |text: &str| edit::set_resource(text, sid, &settings, add);
        let may_start = add
            || settings.iter().any(|setting| {
                setting.key == "state" && !matches!(&*setting.value, "stopped" | "disabled" | "ignored")
            });
        let _starting = if may_start {
            crate::placement::check_resource(&self.models, &self.store, sid, change).await?
        } else {
            None
        };
        let checked_change = |text: &str| {
            edit::check_digest(resources::PATH, text, &digest)?;
            change(text)
        };
        let (mut response, mut is_explained) = (api::SetResourceResponse::default(), false);
        // The job comes first, so that HA starts a stopped VM with it. A request that is going to fail creates none.
        if let Some(wish) = wish {
            checked_change(&self.store.text(resources::PATH).await?)?;
            if let Wish::Node(node) = &wish {
                self.check_node(node)?;
            }
            is_explained = self.protector.apply(sid, wish, add, &mut response).await?;
        }
        edit::update(&self.store, resources::PATH, checked_change).await?;
        if add {
            if !is_explained {
                response.warnings.extend(self.placement.recovery_warnings(sid.vmid()).await);
            }
            response.warnings.extend(self.unlocked_warning(sid).await);
        }
        response.notes.iter().chain(&response.warnings).for_each(quorate_task::log);
        Ok(Response::new(response))
    }

    async fn remove_resource(
        &self,
        request: Request<api::RemoveResourceRequest>,
    ) -> Reply<api::RemoveResourceResponse> {
        let api::RemoveResourceRequest { sid, keep_in_rules } = request.into_inner();
        let sid = self.resolve(&sid).await?;
        edit::remove_resource(&self.store, sid, keep_in_rules).await?;
        let notes = protect::kept_jobs(&self.models.view().inputs.inventory, sid);
        Ok(Response::new(api::RemoveResourceResponse { notes }))
    }

    async fn list_groups(&self, _: Request<api::ListGroupsRequest>) -> Reply<api::ListGroupsResponse> {
        let text = self.store.text(groups::PATH).await?;
        let read = Groups::parse(&text);
        let groups = read.unwrap_or_else(|_| self.views.borrow().snapshot.files.groups().clone());
        let all =
            groups.sections().map(|group| api::Group { name: group.name.clone(), settings: settings(group) });
        Ok(Response::new(api::ListGroupsResponse { groups: all.collect(), digest: edit::digest(&text) }))
    }

    async fn set_group(&self, request: Request<api::SetGroupRequest>) -> Reply<api::SetGroupResponse> {
        let api::SetGroupRequest { name, settings, add, digest } = request.into_inner();
        let nodes = settings.iter().find(|setting| setting.key == "nodes");
        for node in groups::nodes(nodes.map_or("", |nodes| &nodes.value)).keys() {
            self.check_node(node)?;
        }
        edit::update(&self.store, groups::PATH, |text| {
            edit::check_digest(groups::PATH, text, &digest)?;
            edit::check_group_is_new(text, &name, add)?;
            edit::set_group(text, &name, &settings)
        })
        .await?;
        Ok(Response::new(api::SetGroupResponse {}))
    }

    async fn remove_group(
        &self,
        request: Request<api::RemoveGroupRequest>,
    ) -> Reply<api::RemoveGroupResponse> {
        let name = request.into_inner().name;
        let resources = self.resources().await?;
        edit::update(&self.store, groups::PATH, |text| edit::remove_group(text, &name, &resources)).await?;
        Ok(Response::new(api::RemoveGroupResponse {}))
    }

    async fn list_rules(&self, _: Request<api::ListRulesRequest>) -> Reply<api::ListRulesResponse> {
        let text = self.store.text(HA_RULES).await?;
        let rules = self.rule_context().await?.list(&text)?;
        Ok(Response::new(api::ListRulesResponse { rules, digest: edit::digest(&text) }))
    }

    async fn set_rule(&self, request: Request<api::SetRuleRequest>) -> Reply<api::SetRuleResponse> {
        let (request, context) = (request.into_inner(), self.rule_context().await?);
        edit::update(&self.store, HA_RULES, |text| context.set(text, &request)).await?;
        Ok(Response::new(api::SetRuleResponse {}))
    }

    async fn remove_rule(&self, request: Request<api::RemoveRuleRequest>) -> Reply<api::RemoveRuleResponse> {
        let api::RemoveRuleRequest { name, digest } = request.into_inner();
        edit::update(&self.store, HA_RULES, |text| rules::remove(text, &name, &digest)).await?;
        Ok(Response::new(api::RemoveRuleResponse {}))
    }

    async fn command(&self, request: Request<api::CommandRequest>) -> Reply<api::CommandResponse> {
        let command = request.into_inner().command.ok_or(Error::MissingCommand)?;
        let along = match command {
            Command::Migrate(to) => self.request_move(to, true).await?,
            Command::Relocate(to) => self.request_move(to, false).await?,
            Command::Maintenance(of) => {
                // Disabling is allowed for a node that has since been removed.
                if of.enable {
                    self.check_node(&of.node)?;
                }
                let unplaced =
                    crate::maintenance::command(&self.models, &self.store, &of.node, of.enable).await?;
                return Ok(Response::new(api::CommandResponse { unplaced, comigrated: Vec::new() }));
            }
        };
        let comigrated = along.iter().map(Sid::to_string).collect();
        Ok(Response::new(api::CommandResponse { comigrated, unplaced: Vec::new() }))
    }
}

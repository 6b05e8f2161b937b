//! `HaService`, the API behind `ha-manager`: serves this node's view and writes changes to the config store.

use ha_core::manager;
use quorate_daemon::page::page;
use quorate_formats::{
    ha::{Groups, Resources, Sid, groups, resources},
    paths::HA_RULES,
    syntax::section::{self, Section},
};
use quorate_proto::ha::v1::{self as api, command_request::Command, ha_service_server::HaService};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::{
    edit,
    error::{Error, Result},
    status::StatusView,
    store::Store,
};

pub(crate) struct Service {
    store: Store,
    views: watch::Receiver<StatusView>,
}

impl Service {
    pub(crate) fn new(store: Store, views: watch::Receiver<StatusView>) -> Self {
        Self { store, views }
    }

    /// The HA resources; the last valid version if the file is invalid.
    async fn resources(&self) -> Result<Resources> {
        Ok(self.resources_in(&self.store.text(resources::PATH).await?))
    }

    fn resources_in(&self, text: &str) -> Resources {
        let last_valid = |_| Resources::parse(self.views.borrow().snapshot.files.text(resources::PATH));
        Resources::parse(text).or_else(last_valid).unwrap_or_default()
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

fn settings(section: &Section) -> Vec<api::Setting> {
    section
        .entries()
        .map(|(key, value)| api::Setting { key: key.to_owned(), value: value.to_owned() })
        .collect()
}

#[tonic::async_trait]
impl HaService for Service {
    async fn get_status(
        &self,
        _: Request<api::GetStatusRequest>,
    ) -> Result<Response<api::GetStatusResponse>, Status> {
        Ok(Response::new(self.views.borrow().to_response()))
    }

    async fn list_resources(
        &self,
        request: Request<api::ListResourcesRequest>,
    ) -> Result<Response<api::ListResourcesResponse>, Status> {
        let api::ListResourcesRequest { page_size, page_token, sid: only } = request.into_inner();
        let text = self.store.text(resources::PATH).await?;
        let resources = self.resources_in(&text);
        let all = if only.is_empty() {
            resources.sections().into_iter().collect()
        } else {
            let only = sid(&only)?;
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
    ) -> Result<Response<api::SetResourceResponse>, Status> {
        let api::SetResourceRequest { sid: name, settings, add, digest } = request.into_inner();
        let sid = sid(&name)?;
        if add && !self.views.borrow().cluster.in_cluster {
            return Err(Error::NotInCluster.into());
        }
        if add && !self.store.has_vm(sid).await? {
            return Err(Error::UnknownVm(sid.vmid()).into());
        }
        edit::check_group(&self.store.text(groups::PATH).await?, &settings)?;
        edit::update(&self.store, resources::PATH, |text| {
            edit::check_digest(resources::PATH, text, &digest)?;
            edit::set_resource(text, sid, &settings, add)
        })
        .await?;
        Ok(Response::new(api::SetResourceResponse {}))
    }

    async fn remove_resource(
        &self,
        request: Request<api::RemoveResourceRequest>,
    ) -> Result<Response<api::RemoveResourceResponse>, Status> {
        let sid = sid(&request.into_inner().sid)?;
        edit::update(&self.store, resources::PATH, |text| edit::remove_resource(text, sid)).await?;
        Ok(Response::new(api::RemoveResourceResponse {}))
    }

    async fn list_groups(
        &self,
        _: Request<api::ListGroupsRequest>,
    ) -> Result<Response<api::ListGroupsResponse>, Status> {
        let text = self.store.text(groups::PATH).await?;
        let read = Groups::parse(&text);
        let groups = read.unwrap_or_else(|_| self.views.borrow().snapshot.files.groups().clone());
        let all =
            groups.sections().map(|group| api::Group { name: group.name.clone(), settings: settings(group) });
        Ok(Response::new(api::ListGroupsResponse { groups: all.collect(), digest: edit::digest(&text) }))
    }

    async fn set_group(
        &self,
        request: Request<api::SetGroupRequest>,
    ) -> Result<Response<api::SetGroupResponse>, Status> {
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
    ) -> Result<Response<api::RemoveGroupResponse>, Status> {
        let name = request.into_inner().name;
        let resources = self.resources().await?;
        edit::update(&self.store, groups::PATH, |text| edit::remove_group(text, &name, &resources)).await?;
        Ok(Response::new(api::RemoveGroupResponse {}))
    }

    async fn list_rules(
        &self,
        _: Request<api::ListRulesRequest>,
    ) -> Result<Response<api::ListRulesResponse>, Status> {
        let text = self.store.text(HA_RULES).await?;
        let file = section::parse(&text).map_err(edit::malformed(HA_RULES))?;
        let rules = file.iter().map(|rule| api::Rule {
            name: rule.name.clone(),
            r#type: rule.kind.clone(),
            settings: settings(rule),
        });
        Ok(Response::new(api::ListRulesResponse { rules: rules.collect(), digest: edit::digest(&text) }))
    }

    async fn command(
        &self,
        request: Request<api::CommandRequest>,
    ) -> Result<Response<api::CommandResponse>, Status> {
        let Some(command) = request.into_inner().command else {
            return Err(Error::MissingCommand.into());
        };
        let command = match command {
            Command::Migrate(to) => manager::Command::Migrate(sid(&to.sid)?, to.node),
            Command::Relocate(to) => manager::Command::Relocate(sid(&to.sid)?, to.node),
            Command::Maintenance(of) if of.enable => manager::Command::EnableMaintenance(of.node),
            Command::Maintenance(of) => manager::Command::DisableMaintenance(of.node),
        };
        match &command {
            manager::Command::Migrate(sid, node) | manager::Command::Relocate(sid, node) => {
                let resources = self.resources().await?;
                if resources.section(*sid).is_none() {
                    return Err(Error::UnknownResource(*sid).into());
                }
                self.check_node(node)?;
            }
            manager::Command::EnableMaintenance(node) => self.check_node(node)?,
            // Allowed for a node that has since been removed.
            manager::Command::DisableMaintenance(_) => {}
        }
        edit::update(&self.store, manager::COMMANDS, |text| Ok(edit::add_command(text, &command))).await?;
        Ok(Response::new(api::CommandResponse {}))
    }
}

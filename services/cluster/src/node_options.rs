//! `NodeOptionsService`: reads and edits this node's `nodes/NODE/config`.

use std::{collections::BTreeMap, sync::Arc};

use quorate_client::Contention;
use quorate_daemon::caller;
use quorate_formats::{
    acme::OrderConfig,
    node_options::{NodeOptions, path},
    settings::NODE,
};
use quorate_proto::cluster::v1::{self as api, node_options_service_server::NodeOptionsService};
use tonic::{Request, Response, Status};

use crate::{
    LocalNode,
    error::{Error, Result},
    files::digest,
    procedure::Store,
};

/// Implements `NodeOptionsService`.
pub struct Service(pub Arc<LocalNode>);

impl Service {
    async fn edit(&self, store: &Store, request: &api::SetNodeOptionsRequest) -> Result<()> {
        let path = path(self.0.name.as_str());
        let (text, version) =
            store.read(&path).await?.map(|file| (file.text(), file.version)).unwrap_or_default();
        if !request.digest.is_empty() && request.digest != digest(&text) {
            return Err(Error::digest_mismatch(&path));
        }
        let mut options = NodeOptions::parse(&text);
        let sorted: BTreeMap<_, _> = request.options.iter().collect();
        let problems: Vec<_> =
            sorted.into_iter().filter_map(|(key, value)| options.set(key, value).err()).collect();
        if !problems.is_empty() {
            return Err(Error::invalid_parameters(problems));
        }
        if request.options.iter().any(|(key, value)| key.starts_with("acme") && !value.is_empty()) {
            OrderConfig::of_node(&options.entries()).map_err(Error::invalid_parameter)?;
        }
        if version == 0 {
            self.0.store.create_dir_all(&format!("nodes/{}", self.0.name)).await?;
        }
        store.put(&path, options.to_string(), version).await
    }
}

#[quorate_service_macro::service]
impl NodeOptionsService for Service {
    async fn get_node_options(
        &self,
        _: Request<api::GetNodeOptionsRequest>,
    ) -> Result<Response<api::GetNodeOptionsResponse>, Status> {
        let file = self.0.store.get(&path(self.0.name.as_str())).await.map_err(Error::from)?;
        let text = file.map(|file| file.text()).unwrap_or_default();
        Ok(Response::new(api::GetNodeOptionsResponse {
            options: NodeOptions::parse(&text).entries().into_iter().collect(),
            digest: digest(&text),
            warnings: NODE.check_lines(&text).iter().map(ToString::to_string).collect(),
        }))
    }

    async fn set_node_options(
        &self,
        request: Request<api::SetNodeOptionsRequest>,
    ) -> Result<Response<api::SetNodeOptionsResponse>, Status> {
        if request.get_ref().options.is_empty() {
            return Err(
                Error::invalid_field("options", "expected at least one option to set or delete").into()
            );
        }
        let store = Store::new(&self.0.root).as_user(&caller::of(&request));
        let mut contention = Contention::default();
        loop {
            match self.edit(&store, request.get_ref()).await {
                Err(error) if error.is_conflict() && contention.retry().await => {}
                edited => break edited?,
            }
        }
        Ok(Response::new(api::SetNodeOptionsResponse {}))
    }
}

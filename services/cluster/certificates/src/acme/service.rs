//! `AcmeService`, and which of its methods are tasks.

use std::sync::Arc;

use bytes::Bytes;
use clusterd_base::error::{Context as _, Error, Result};
use prost::Message as _;
use quorate_formats::acme::is_id;
use quorate_pki::custom::Slot;
use quorate_proto::cluster::v1::{
    self as api,
    acme_service_client::AcmeServiceClient,
    acme_service_server::{AcmeService, AcmeServiceServer},
};
use quorate_task::{Methods, Recorded, Spec, Style};
use quorate_types::Reason;
use tokio::sync::MutexGuard;
use tonic::{Code, Request, Response, Status};

use super::{
    Acme, account, name, now, order, plan,
    plugins::{self, Plugins},
    record::SlotState,
    schedule::Failures,
    transport::{self, Transport},
    unusable,
};
use crate::custom::Author;

type Reply<T> = Result<Response<T>, Status>;

fn slot(is_floating: bool) -> Slot {
    if is_floating { Slot::Floating } else { Slot::Node }
}

impl Acme {
    /// The gRPC server.
    #[must_use]
    pub fn server(&self) -> Recorded<AcmeServiceServer<Self>> {
        self.recorder.wrap(Arc::new(LongMethods), AcmeServiceServer::new(self.clone()))
    }

    /// Waits for other orders on this node, and reads the slot's latest state. Needs quorum.
    async fn begin(&self, slot: Slot) -> Result<(MutexGuard<'_, ()>, SlotState)> {
        if self.lock.try_lock().is_err() {
            quorate_task::log("waiting for another ACME task on this node");
        }
        let guard = order::cancellable(&self.node, async { Ok(self.lock.lock().await) }).await?;
        self.node.store.get_linearizable(&super::record::path(&self.node, slot)).await?;
        Ok((guard, SlotState::read(&self.node, slot).await?))
    }

    async fn order(&self, request: api::OrderAcmeCertificateRequest) -> Result<()> {
        let (node, slot) = (&self.node, slot(request.floating));
        let (guard, mut state) = self.begin(slot).await?;
        for (field, given, kept) in [
            ("account", &request.account, &mut state.record.account),
            ("plugin", &request.plugin, &mut state.record.plugin),
        ] {
            match slot {
                _ if given.is_empty() => {}
                Slot::Floating => kept.clone_from(given),
                Slot::Node => return Err(Error::invalid_field(field, "only for the floating address")),
            }
        }
        let config = plan::config(node, slot, &state.record).await?;
        if config.domains.is_empty() {
            return Err(unusable(match slot {
                Slot::Node => "the node has no ACME domain; run 'pvenode config set --acmedomain0 DOMAIN'",
                Slot::Floating => {
                    "no floating address has a name; run 'pvecm floating-address set' with --dns-name"
                }
            }));
        }
        if request.renew {
            state.require_ordered(node)?;
            let wait = state.lifetime().map_or(0, |lifetime| lifetime.wait(&Failures::default(), now()));
            if wait > 0 && !request.force {
                let message = format!(
                    "the certificate is due in {} day(s); --force renews it now",
                    wait.div_ceil(86_400)
                );
                return Err(Error::precondition(Reason::AcmeNotDue, message));
            }
        } else if state.certificate.is_some() && !request.force {
            let message = "a custom certificate is already installed; --force replaces it";
            return Err(Error::new(Code::AlreadyExists, Reason::CertificateExists, message));
        }
        if self.is_responsible(slot) {
            return order::run(node, &state, &config, Author::User(quorate_task::user())).await;
        }
        drop(guard);
        order::cancellable(node, self.forward(request)).await
    }

    /// Passes an order to the holder of the floating address, which receives the HTTP challenge.
    async fn forward(&self, request: api::OrderAcmeCertificateRequest) -> Result<()> {
        let holder = self.floating.name().await?;
        if holder.is_empty() || request.forwarded {
            return Err(super::failed(
                "the floating address has no holder now; see 'pvecm floating-address show', and retry",
            ));
        }
        quorate_task::log(format!("node '{holder}' holds the floating address, and runs the order"));
        let request = Request::new(api::OrderAcmeCertificateRequest { forwarded: true, ..request });
        let mut client = AcmeServiceClient::new(self.node.peer(&holder).await?);
        let ordered = client.order_acme_certificate(quorate_task::on_behalf(request)).await;
        ordered.context(format!("node '{holder}'")).map(drop)
    }
}

#[quorate_service_macro::service]
impl AcmeService for Acme {
    async fn get_acme_directory(
        &self,
        request: Request<api::GetAcmeDirectoryRequest>,
    ) -> Reply<api::GetAcmeDirectoryResponse> {
        let url = transport::directory(&self.node.root, &request.get_ref().directory)?;
        Ok(Response::new(Transport::new(&self.node).await?.metadata(url).await?))
    }

    async fn list_acme_accounts(
        &self,
        request: Request<api::ListAcmeAccountsRequest>,
    ) -> Reply<api::ListAcmeAccountsResponse> {
        let accounts = account::list(&self.node, &request.get_ref().name).await?;
        Ok(Response::new(api::ListAcmeAccountsResponse { accounts }))
    }

    async fn register_acme_account(
        &self,
        request: Request<api::RegisterAcmeAccountRequest>,
    ) -> Reply<api::RegisterAcmeAccountResponse> {
        account::register(&self.node, request.get_ref()).await?;
        Ok(Response::new(api::RegisterAcmeAccountResponse {}))
    }

    async fn update_acme_account(
        &self,
        request: Request<api::UpdateAcmeAccountRequest>,
    ) -> Reply<api::UpdateAcmeAccountResponse> {
        let request = request.into_inner();
        account::update(&self.node, account::or_default(&request.name), &request.contacts).await?;
        Ok(Response::new(api::UpdateAcmeAccountResponse {}))
    }

    async fn deactivate_acme_account(
        &self,
        request: Request<api::DeactivateAcmeAccountRequest>,
    ) -> Reply<api::DeactivateAcmeAccountResponse> {
        let request = request.into_inner();
        account::deactivate(&self.node, account::or_default(&request.name), request.force).await?;
        Ok(Response::new(api::DeactivateAcmeAccountResponse {}))
    }

    async fn list_acme_plugins(
        &self,
        request: Request<api::ListAcmePluginsRequest>,
    ) -> Reply<api::ListAcmePluginsResponse> {
        Ok(Response::new(Plugins::read(&self.node).await?.list(&self.node, &request.get_ref().id)?))
    }

    async fn set_acme_plugin(
        &self,
        request: Request<api::SetAcmePluginRequest>,
    ) -> Reply<api::SetAcmePluginResponse> {
        let section = plugins::edit(&self.node, |plugins| plugins.set(request.get_ref())).await?;
        Ok(Response::new(api::SetAcmePluginResponse { plugin: Some(plugins::message(&self.node, &section)) }))
    }

    async fn delete_acme_plugin(
        &self,
        request: Request<api::DeleteAcmePluginRequest>,
    ) -> Reply<api::DeleteAcmePluginResponse> {
        plugins::edit(&self.node, |plugins| plugins.delete(&request.get_ref().id)).await?;
        Ok(Response::new(api::DeleteAcmePluginResponse {}))
    }

    async fn order_acme_certificate(
        &self,
        request: Request<api::OrderAcmeCertificateRequest>,
    ) -> Reply<api::OrderAcmeCertificateResponse> {
        // The order is tracked, so that a shutdown waits for the removal of the TXT records.
        self.tasks.track_future(self.order(request.into_inner())).await?;
        Ok(Response::new(api::OrderAcmeCertificateResponse {}))
    }

    async fn revoke_acme_certificate(
        &self,
        request: Request<api::RevokeAcmeCertificateRequest>,
    ) -> Reply<api::RevokeAcmeCertificateResponse> {
        let (_guard, state) = self.begin(slot(request.get_ref().floating)).await?;
        order::revoke(&self.node, &state).await?;
        Ok(Response::new(api::RevokeAcmeCertificateResponse {}))
    }
}

struct LongMethods;

#[tonic::async_trait]
impl Methods for LongMethods {
    fn style(&self, method: &str) -> Option<Style> {
        match method.strip_prefix("AcmeService/")? {
            // A forwarded order is cancelled by dropping the call, so the holder's task must end with its caller.
            "OrderAcmeCertificate" => Some(Style::CancelledWithCaller),
            "RevokeAcmeCertificate"
            | "RegisterAcmeAccount"
            | "UpdateAcmeAccount"
            | "DeactivateAcmeAccount" => Some(Style::Detached),
            _ => None,
        }
    }

    async fn describe(&self, method: &str, request: Bytes) -> Option<Spec> {
        let (kind, id) = match method.strip_prefix("AcmeService/")? {
            "RegisterAcmeAccount" => {
                ("acmeregister", api::RegisterAcmeAccountRequest::decode(request).ok()?.name)
            }
            "UpdateAcmeAccount" => ("acmeupdate", api::UpdateAcmeAccountRequest::decode(request).ok()?.name),
            "DeactivateAcmeAccount" => {
                ("acmedeactivate", api::DeactivateAcmeAccountRequest::decode(request).ok()?.name)
            }
            "RevokeAcmeCertificate" => {
                let request = api::RevokeAcmeCertificateRequest::decode(request).ok()?;
                ("acmerevoke", name(slot(request.floating)).to_owned())
            }
            _ => {
                let request = api::OrderAcmeCertificateRequest::decode(request).ok()?;
                (
                    if request.renew { "acmerenew" } else { "acmenewcert" },
                    name(slot(request.floating)).to_owned(),
                )
            }
        };
        let id = account::or_default(&id);
        is_id(id).then(|| Spec::new(kind, id))
    }
}

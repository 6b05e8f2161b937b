//! `CertificateService`.

use std::sync::Arc;

use clusterd_base::{NodeAccess, error::Result};
use quorate_client::Transaction;
use quorate_daemon::caller;
use quorate_pki::{
    custom::Slot,
    paths::{self, CA_CERTIFICATE},
};
use quorate_proto::cluster::v1::{
    self as api, certificate::Kind, certificate_service_server::CertificateService,
};
use tonic::{Request, Response, Status};

use super::{
    custom::{Author, install, installed, remove},
    describe::describe,
};

/// Implements `CertificateService`.
pub struct Service(pub Arc<NodeAccess>);

/// The certificates of this node.
pub(super) async fn list(node: &NodeAccess) -> Result<Vec<api::Certificate>> {
    let identity = node.identity.current();
    let mut all = Vec::from_iter(identity.ca().map(|ca| describe(Kind::Authority, CA_CERTIFICATE, ca)));
    all.push(describe(Kind::Node, &paths::certificate(node.name.as_str()), &identity.chain[0]));
    all.extend(installed(node, Slot::Node).await?);
    all.extend(installed(node, Slot::Floating).await?);
    Ok(all)
}

#[quorate_service_macro::service]
impl CertificateService for Service {
    async fn list_certificates(
        &self,
        _: Request<api::ListCertificatesRequest>,
    ) -> Result<Response<api::ListCertificatesResponse>, Status> {
        Ok(Response::new(api::ListCertificatesResponse { certificates: list(&self.0).await? }))
    }

    async fn set_custom_certificate(
        &self,
        request: Request<api::SetCustomCertificateRequest>,
    ) -> Result<Response<api::SetCustomCertificateResponse>, Status> {
        let author = Author::User(caller::of(&request));
        let upload = request.into_inner().upload.unwrap_or_default();
        let certificate = Some(install(&self.0, Slot::Node, &upload, author, Transaction::default()).await?);
        Ok(Response::new(api::SetCustomCertificateResponse { certificate }))
    }

    async fn delete_custom_certificate(
        &self,
        request: Request<api::DeleteCustomCertificateRequest>,
    ) -> Result<Response<api::DeleteCustomCertificateResponse>, Status> {
        let existed = remove(&self.0, Slot::Node, &caller::of(&request), Transaction::default()).await?;
        Ok(Response::new(api::DeleteCustomCertificateResponse { existed }))
    }

    async fn set_floating_certificate(
        &self,
        request: Request<api::SetFloatingCertificateRequest>,
    ) -> Result<Response<api::SetFloatingCertificateResponse>, Status> {
        let author = Author::User(caller::of(&request));
        let upload = request.into_inner().upload.unwrap_or_default();
        let certificate =
            Some(install(&self.0, Slot::Floating, &upload, author, Transaction::default()).await?);
        Ok(Response::new(api::SetFloatingCertificateResponse { certificate }))
    }

    async fn delete_floating_certificate(
        &self,
        request: Request<api::DeleteFloatingCertificateRequest>,
    ) -> Result<Response<api::DeleteFloatingCertificateResponse>, Status> {
        let existed = remove(&self.0, Slot::Floating, &caller::of(&request), Transaction::default()).await?;
        Ok(Response::new(api::DeleteFloatingCertificateResponse { existed }))
    }
}

//! `pvenode acme`: certificates from an ACME server.

mod account;
mod plugin;

use quorate_proto::{
    cluster::v1::{
        OrderAcmeCertificateRequest, RevokeAcmeCertificateRequest, acme_service_client::AcmeServiceClient,
    },
    task::{ASYNC, ID_HEADER, MODE_HEADER},
};
use tonic::{Request, Response, Status, metadata::MetadataValue};

use crate::{client::Client, error::Error, output::Output};

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// Manage the cluster's accounts at ACME servers.
    #[command(subcommand)]
    Account(account::Action),
    /// Manage the cluster's challenge plugins.
    #[command(subcommand)]
    Plugin(plugin::Action),
    /// Order, renew and revoke certificates.
    #[command(subcommand)]
    Cert(Cert),
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum Cert {
    /// Order a certificate for the node's ACME domains. It is then renewed automatically.
    Order {
        /// Replace an existing custom certificate
        #[arg(long)]
        force: bool,
        /// Order for the DNS names of the floating address instead
        #[arg(long)]
        floating: bool,
        /// Account for the floating address; by default the current one, or 'default'
        #[arg(long, value_name = "NAME", requires = "floating")]
        account: Option<String>,
        /// Plugin for the floating address; by default the current one, or 'standalone'
        #[arg(long, value_name = "ID", requires = "floating")]
        plugin: Option<String>,
    },
    /// Renew the certificate now.
    Renew {
        /// Renew it even if it is not due
        #[arg(long)]
        force: bool,
        /// Renew the certificate of the floating address instead
        #[arg(long)]
        floating: bool,
    },
    /// Revoke and delete the certificate.
    Revoke {
        /// Revoke the certificate of the floating address instead
        #[arg(long)]
        floating: bool,
    },
}

impl Action {
    pub(super) fn may_change(&self) -> bool {
        !matches!(
            self,
            Self::Account(account::Action::List | account::Action::Info { .. })
                | Self::Plugin(plugin::Action::List { .. } | plugin::Action::Config { .. })
        )
    }

    pub(super) async fn run(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        let mut service = AcmeServiceClient::new(client.channel());
        let order = match self {
            Self::Account(action) => return action.run(client, out).await,
            Self::Plugin(action) => return action.run(client, out).await,
            Self::Cert(Cert::Revoke { floating }) => {
                let request = as_task(client, RevokeAcmeCertificateRequest { floating });
                return follow(client, service.revoke_acme_certificate(request).await, out).await;
            }
            Self::Cert(Cert::Renew { force, floating }) => {
                OrderAcmeCertificateRequest { floating, force, renew: true, ..Default::default() }
            }
            Self::Cert(Cert::Order { force, floating, account, plugin }) => {
                let (account, plugin) = (account.unwrap_or_default(), plugin.unwrap_or_default());
                OrderAcmeCertificateRequest { floating, force, account, plugin, ..Default::default() }
            }
        };
        follow(client, service.order_acme_certificate(as_task(client, order)).await, out).await
    }
}

/// A request that returns as soon as its task runs.
fn as_task<T>(client: &Client, message: T) -> Request<T> {
    let mut request = client.request(message);
    request.metadata_mut().insert(MODE_HEADER, MetadataValue::from_static(ASYNC));
    request
}

/// Prints the log of a started task, and returns its result.
async fn follow<T>(
    client: &Client,
    started: Result<Response<T>, Status>,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let (metadata, ..) = started?.into_parts();
    let upid = metadata.get(ID_HEADER).and_then(|upid| upid.to_str().ok());
    super::task::follow(client, upid.ok_or(Error::Incomplete("the start of the task"))?.to_owned(), 0, out)
        .await
}

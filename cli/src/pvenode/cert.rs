//! `pvenode cert`: the node's certificates. Source: pvenode(1).

use std::path::{Path, PathBuf};

use clap::builder::BoolishValueParser;
use quorate_proto::cluster::v1::{self as api, certificate_service_client::CertificateServiceClient};
use serde_json::{Value, json};

use crate::{
    client::Client,
    error::Error,
    input,
    output::{Output, note, table_of, time_cell, warn},
};

/// Bytes that are read of a file: more than clusterd accepts.
const READ_MAX: u64 = 128 << 10;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// Show the cluster CA, the node certificate and the custom certificates.
    Info,
    /// Validate and install a custom certificate. It is served at once.
    Set {
        /// PEM file with the server's certificate, followed by any intermediate ones
        certificates: PathBuf,
        /// PEM file with the unencrypted private key [default: the key in CERTIFICATES, or the installed one]
        key: Option<PathBuf>,
        /// Replace an existing custom certificate
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Delete a custom certificate and its key.
    Delete {
        /// The same as --restart
        #[arg(id = "restart_value", value_name = "RESTART", value_parser = BoolishValueParser::new(), hide = true)]
        _restart: Option<bool>,
        #[command(flatten)]
        target: Target,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct Target {
    /// Use the certificate that all nodes serve for the floating address
    #[arg(long)]
    floating: bool,
    /// Accepted for Proxmox VE's scripts; a change needs no restart
    #[arg(id = "restart", long = "restart")]
    _restart: bool,
}

impl Action {
    pub(super) async fn run(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        let mut service = CertificateServiceClient::new(client.channel());
        match self {
            Self::Info => {
                let response =
                    service.list_certificates(client.request(api::ListCertificatesRequest {})).await;
                let all = response?.into_inner().certificates;
                let documents: Vec<_> = all.iter().map(document).collect();
                out.answer(&documents, || all.iter().map(text).collect())
            }
            Self::Set { certificates, key, force, target } => {
                let certificates = read(&certificates)?;
                let key = key.as_deref().map(read).transpose()?.unwrap_or_default();
                let upload = Some(api::CertificateUpload { certificates, key, force });
                let stored = if target.floating {
                    let request = client.request(api::SetFloatingCertificateRequest { upload });
                    service.set_floating_certificate(request).await?.into_inner().certificate
                } else {
                    let request = client.request(api::SetCustomCertificateRequest { upload });
                    service.set_custom_certificate(request).await?.into_inner().certificate
                };
                let stored = stored.unwrap_or_default();
                if stored.names.is_empty() {
                    warn("the certificate has no subject alternative name, which browsers require");
                }
                out.answer(&document(&stored), || text(&stored))
            }
            Self::Delete { target, .. } => {
                let existed = if target.floating {
                    let request = client.request(api::DeleteFloatingCertificateRequest {});
                    service.delete_floating_certificate(request).await?.into_inner().existed
                } else {
                    let request = client.request(api::DeleteCustomCertificateRequest {});
                    service.delete_custom_certificate(request).await?.into_inner().existed
                };
                if !existed {
                    note("there was no custom certificate");
                }
                out.answer(&json!({ "existed": existed }), String::new)
            }
        }
    }
}

fn read(path: &Path) -> Result<String, Error> {
    let content = input::read_file(path, READ_MAX)?;
    if content.is_empty() {
        return Err(Error::invalid(format!("{} is empty: expected PEM", path.display())));
    }
    Ok(String::from_utf8_lossy(&content).into_owned())
}

/// The keys of Proxmox VE.
fn document(it: &api::Certificate) -> Value {
    json!({
        "filename": it.filename, "fingerprint": it.fingerprint, "subject": it.subject, "issuer": it.issuer,
        "notbefore": it.not_before.map(|time| time.seconds), "notafter": it.not_after.map(|time| time.seconds),
        "public-key-type": it.public_key_type, "public-key-bits": it.public_key_bits, "san": it.names, "pem": it.pem,
        "problem": (!it.problem.is_empty()).then_some(&it.problem),
    })
}

fn text(it: &api::Certificate) -> String {
    let mut shown = document(it);
    shown["pem"] = Value::Null;
    shown["notbefore"] = time_cell(it.not_before).into();
    shown["notafter"] = time_cell(it.not_after).into();
    table_of(&shown)
}

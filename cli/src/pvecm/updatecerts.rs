//! `pvecm updatecerts`: renews this node's certificate and publishes its SSH keys. Source: pvecm(1).

use quorate_proto::{
    cluster::v1::{
        UpdateSshKeysRequest, ssh_key_service_client::SshKeyServiceClient,
        update_ssh_keys_request::LocalFiles,
    },
    gateway::v1::UpdateCertificatesRequest,
};
use serde::Serialize;

use crate::{
    args::BooleanArg as _,
    client::Client,
    error::Error,
    output::{Output, note, warn},
    time::{local, rfc3339, timestamp},
};

/// Update this node's certificate and SSH keys in the config store.
///
/// The certificate is reissued if it is not valid, expires within 30 days or lacks the full host name, or with --force. If the
/// cluster CA's certificate and key were deleted, --force creates a new CA, and all nodes switch to it.
///
/// The public SSH keys of root and of this host are merged into priv/authorized_keys and priv/known_hosts, and duplicates
/// and this node's outdated keys are removed; a key is generated for root if there is none. Quorate itself does not use SSH. Needs
/// quorum.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm updatecerts
  pvecm updatecerts --force               renew the certificate now
  pvecm updatecerts --link-ssh            make SSH on this node use the shared files")]
pub(crate) struct Args {
    /// Reissue even a valid certificate, and replace a deleted CA
    #[arg(long, boolean_off_by_default())]
    force: bool,
    /// Print only warnings, and do not fail without quorum
    #[arg(long)]
    silent: bool,
    /// Replace root's authorized_keys and /etc/ssh/ssh_known_hosts with symlinks to the shared files
    #[arg(long)]
    link_ssh: bool,
    /// Replace the symlink /etc/ssh/ssh_known_hosts with a regular file
    #[arg(long, conflicts_with = "link_ssh")]
    unmerge_known_hosts: bool,
}

/// The output of `pvecm updatecerts -o json`.
#[derive(Debug, Serialize)]
struct Updated {
    /// Expiry time of the certificate.
    expires: Option<String>,
    /// Whether it was renewed.
    renewed: bool,
    /// Whether a new cluster CA was created.
    authority_created: bool,
}

pub(super) async fn run(args: &Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(UpdateCertificatesRequest { force: args.force });
    let answer = match client.cluster().update_certificates(request).await {
        Ok(answer) => answer.into_inner(),
        Err(status) if args.silent => {
            warn(format!("certificates are not up to date: {}", status.message()));
            return Ok(());
        }
        Err(status) => return Err(status.into()),
    };
    if answer.authority_created {
        warn("the cluster has a new CA: give pve-root-ca.pem to your clients, and issue new join tokens");
    }
    for node in &answer.pending_nodes {
        warn(format!("node '{node}' switches to the new CA once it is online and in sync"));
    }
    match update_ssh_keys(args, client).await {
        Err(error) if args.silent => warn(format!("SSH keys are not up to date: {}", client.explain(error))),
        result => result?,
    }
    let updated = Updated {
        expires: rfc3339(answer.expires.as_ref()),
        renewed: answer.renewed,
        authority_created: answer.authority_created,
    };
    let text = || match timestamp(answer.expires.as_ref()) {
        Some(_) if args.silent => String::new(),
        Some(end) if answer.renewed => {
            format!("this node has a new certificate, valid until {}\n", local(end))
        }
        Some(end) => format!("this node's certificate is valid until {}\n", local(end)),
        None => String::new(),
    };
    out.answer(&updated, text)
}

async fn update_ssh_keys(args: &Args, client: &Client) -> Result<(), Error> {
    let local_files = match (args.link_ssh, args.unmerge_known_hosts) {
        (true, _) => LocalFiles::Link,
        (_, true) => LocalFiles::UnmergeKnownHosts,
        _ => LocalFiles::Unspecified,
    };
    let request = client.request(UpdateSshKeysRequest { local_files: local_files.into() });
    let response = SshKeyServiceClient::new(client.channel()).update_ssh_keys(request).await;
    response?.into_inner().notes.iter().for_each(note);
    Ok(())
}

//! `pvecm updatecerts`: this node's certificate and what else it publishes, brought up to date. Source:
//! pvecm(1).

use clap::ArgAction;
use quorate_proto::gateway::v1::UpdateCertificatesRequest;
use serde::Serialize;

use super::{ssh_keys, view};
use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, remark},
    time::{local, timestamp},
};

/// Brings this node's certificate and its entries in the tree up to date.
///
/// gatewayd does it by itself, every hour and after each change; this does it now. A certificate is renewed when it has less
/// than 30 days left, or with --force. Needs quorum. This command also merges the SSH keys of root and of this host into
/// priv/authorized_keys and priv/known_hosts, without repetitions and without keys that the node no longer has; root gets a key
/// if it has none. Nothing here uses SSH: the files are for those who do.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm updatecerts
  pvecm updatecerts --force               a new certificate in any case
  pvecm updatecerts --link-ssh            SSH on this node uses the shared files")]
pub(crate) struct Args {
    /// Renew the certificate in any case
    #[arg(
        long,
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_value = "false",
        default_missing_value = "true",
        hide_default_value = true,
        hide_possible_values = true,
        value_parser = clap::builder::BoolishValueParser::new(),
        value_name = "0|1"
    )]
    force: bool,
    /// Print nothing, and do not fail for want of quorum
    #[arg(long)]
    silent: bool,
    /// Have SSH on this node use the shared files: root's authorized_keys and /etc/ssh/ssh_known_hosts become links to them
    #[arg(long)]
    link_ssh: bool,
    /// Turn /etc/ssh/ssh_known_hosts from such a link back into a file
    #[arg(long, conflicts_with = "link_ssh")]
    unmerge_known_hosts: bool,
}

/// The answer of `pvecm updatecerts -o json`.
#[derive(Debug, Serialize)]
struct Updated {
    /// When the certificate ends.
    expires: Option<String>,
    /// Whether it is a new one.
    renewed: bool,
}

pub(super) async fn run(args: &Args, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let request = client.request(UpdateCertificatesRequest { force: args.force });
    let answer = match client.cluster().update_certificates(request).await {
        Ok(answer) => answer.into_inner(),
        Err(status) if args.silent => {
            remark("warning", &format!("certificates are not up to date: {}", status.message()));
            return Ok(Exit::Success);
        }
        Err(status) => return Err(client.failure()(status)),
    };
    let root = client.root();
    let keys = ssh_keys::publish(client, args.link_ssh).await.and_then(|()| {
        match (args.link_ssh, args.unmerge_known_hosts) {
            (true, _) => ssh_keys::link(root.as_path()),
            (_, true) => ssh_keys::unmerge_known_hosts(root.as_path()).map(drop),
            _ => Ok(()),
        }
    });
    match keys {
        Err(error) if args.silent => remark("warning", &format!("SSH keys are not up to date: {error}")),
        keys => keys?,
    }
    let updated = Updated { expires: view::rfc3339(answer.expires.as_ref()), renewed: answer.renewed };
    let text = || match timestamp(answer.expires.as_ref()) {
        Some(_) if args.silent => String::new(),
        Some(end) if answer.renewed => format!("this node has a new certificate, until {}\n", local(end)),
        Some(end) => format!("this node's certificate is good until {}\n", local(end)),
        None => String::new(),
    };
    out.answer(&updated, text)?;
    Ok(Exit::Success)
}

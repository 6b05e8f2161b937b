//! `pvecm web`: a link that opens the page of this node in a browser, already logged in.

use std::time::Duration;

use quorate_proto::gateway::v1::{CreateLoginLinkRequest, Role};
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    output::{Output, note},
    time::{local, parse_duration, timestamp},
};

/// Print a link that logs in to the web UI as the operator.
///
/// The link can be used once, expires after a few minutes, and works with or without quorum. Users with a password (see 'pvecm
/// user') can log in directly: every node serves the web UI at https://NODE:8006/.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm web
  pvecm web --read-only                   for a status display or a read-only visitor
  xdg-open \"$(pvecm web)\"                 standard output contains only the link")]
pub(crate) struct Args {
    /// Grant read-only access
    #[arg(long)]
    read_only: bool,
    /// Validity period of the link, at most 1h
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    lifetime: Duration,
}

/// The link, as `-o json` prints it. Times are RFC 3339 in UTC.
#[derive(Debug, Serialize)]
struct Link {
    url: String,
    expires: Option<String>,
    certificate_fingerprint: String,
}

pub(super) async fn run(args: &Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let too_long = || Error::invalid("lifetime: too long");
    let role = if args.read_only { Role::Auditor } else { Role::Administrator };
    let request = CreateLoginLinkRequest {
        lifetime: Some(prost_types::Duration::try_from(args.lifetime).map_err(|_| too_long())?),
        role: role.into(),
    };
    let answer = client.access().create_login_link(client.request(request)).await?.into_inner();
    let expires = timestamp(answer.expires.as_ref());
    if !out.is_json() {
        if let Some(expires) = expires {
            note(format!("single-use link, valid until {}", local(expires)));
        }
        let fingerprint = &answer.certificate_fingerprint;
        note(format!(
            "browsers that do not trust the cluster CA show a warning; the certificate fingerprint is {fingerprint}"
        ));
    }
    let link = Link {
        url: answer.url,
        expires: expires.map(|time| time.to_string()),
        certificate_fingerprint: answer.certificate_fingerprint,
    };
    out.answer(&link, || format!("{}\n", link.url))
}

//! `pvecm add`: make this node a member of an existing cluster. Source: pvecm(1).

mod credentials;

use quorate_daemon::{client::deadline, status::has_reason};
use quorate_pki::fingerprint::Fingerprint;
use quorate_proto::gateway::v1::{JoinClusterRequest, JoinClusterResponse};
use quorate_types::Reason;
use serde::Serialize;
use tonic::Request;

use super::links::{LinkOptions, Links};
use crate::{
    args::BooleanArg as _,
    client::Client,
    error::Error,
    number::{count, positive},
    output::{Output, note, warn_all},
};

/// Time for all steps of joining when nothing else is asked for: two minutes.
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(120);

/// Join this node to an existing cluster.
///
/// Prompts for the member's root password, and sends it only after you have confirmed the member's fingerprint. If root@pam has
/// a second factor, it then prompts for a code, or reads the second line of standard input. Alternatively, use
/// a token from `pvecm token create`, which pins the cluster's certificate, or --use_ssh. This node's config store is replaced by the cluster's. All failed preconditions (on this
/// node, on the member or on the network) are reported together, before anything is changed. The cluster keeps its quorum if the
/// join fails partway.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm add 10.0.0.1                      prompt for the root password, or a token
  pvecm add 10.0.0.1 --token TOKEN
  QUORATE_TOKEN=TOKEN pvecm add hp1 --link0 10.0.0.2
  pvecm add 10.0.0.1 --dry-run            run all checks without joining or using up the token
  pvecm add hp1 --use_ssh                 fetch a token with ssh, as root
  pvecm add hp1 --fingerprint FP <FILE    read the root password from standard input
  pvecm add hp1 --force                   after a reinstallation: take the old place")]
pub(crate) struct Args {
    /// Address or host name of any member, with an optional :PORT
    #[arg(value_name = "ADDRESS")]
    pub(crate) address: String,
    /// Join token, in place of the root password
    #[arg(long, env = "QUORATE_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    token: Option<String>,
    /// Node ID of this node [default: the lowest free ID]
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = positive)]
    nodeid: Option<u32>,
    /// Votes of this node [default: 1]
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = count)]
    votes: Option<u32>,
    /// SHA-256 fingerprint of the member's certificate: 32 hex pairs separated by ':' [default: from the token, or prompted for]
    #[arg(long, value_name = "FINGERPRINT")]
    fingerprint: Option<String>,
    /// Run all checks and print the steps without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Take the place of an offline member of this name and address (or --nodeid), replace this node's config store even if it contains guests, and join
    /// even if some members are unreachable
    #[arg(long, boolean_off_by_default())]
    pub(crate) force: bool,
    /// Fetch a token by running 'pvecm token create' on the member over ssh, as root
    #[arg(long = "use_ssh", boolean_off_by_default())]
    use_ssh: bool,
    #[command(flatten)]
    links: LinkOptions,
}

/// One step of joining, as `pvecm add -o json` prints it, one per line.
#[derive(Debug, Serialize)]
struct Step {
    message: String,
    done: bool,
    /// Id that this node got; only in the last step.
    node_id: Option<u32>,
    warnings: Vec<String>,
}

impl From<JoinClusterResponse> for Step {
    fn from(step: JoinClusterResponse) -> Self {
        let node_id = step.done.then_some(step.node_id);
        Self { message: step.message, done: step.done, node_id, warnings: step.warnings }
    }
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let (links, fingerprint) = checked(&args)?;
    links.notes.iter().for_each(note);
    let mut request = JoinClusterRequest {
        address: args.address,
        token: String::new(),
        root_password: String::new(),
        second_factor: String::new(),
        node_id: args.nodeid.unwrap_or(0),
        votes: args.votes,
        link_addresses: links.addresses,
        fingerprint,
        force: args.force,
        validate_only: args.dry_run,
    };
    let is_fetched = args.use_ssh && args.token.is_none();
    match args.token {
        Some(token) => {
            if args.use_ssh {
                note("use_ssh has no effect, because a token was given");
            }
            request.token = token.trim().to_owned();
        }
        None if args.use_ssh => request.token = credentials::token_over_ssh(&request.address, client).await?,
        None => credentials::by_password(&mut request, client).await?,
    }
    let fetched = is_fetched.then(|| (request.address.clone(), request.token.clone()));
    let mut joined = join_in_time(client, request.clone(), out).await;
    if matches!(&joined, Err(Error::Call(status)) if has_reason(status, Reason::SecondFactorRequired)) {
        request.second_factor = credentials::second_factor().await?;
        if !request.second_factor.is_empty() {
            joined = join_in_time(client, request, out).await;
        }
    }
    if let Some((address, token)) = fetched.filter(|_| args.dry_run || joined.is_err()) {
        credentials::revoke_over_ssh(&address, &token).await;
    }
    joined
}

async fn join_in_time(
    client: &Client,
    request: JoinClusterRequest,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let within = client.timeout_or(TIMEOUT);
    let joining = join(client, deadline(request, within), out);
    let message = format!("the join did not complete within {} s", within.as_secs_f32());
    tokio::time::timeout(within, joining).await.map_err(|_| Error::timed_out(message))?
}

/// Prints the steps of the join, and the path of the backup that it made.
async fn join(
    client: &Client,
    request: Request<JoinClusterRequest>,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let mut steps = client.cluster().join_cluster(request).await?.into_inner();
    while let Some(step) = steps.message().await? {
        if !step.backup_path.is_empty() {
            note(format!("this node's previous files are in {}", step.backup_path));
        }
        let step = Step::from(step);
        warn_all(&step.warnings);
        out.line(&step, || step.message.clone())?;
        if step.done {
            return Ok(());
        }
    }
    Err(Error::Incomplete("the join"))
}

/// The links and the fingerprint, or all that is wrong with either.
fn checked(args: &Args) -> Result<(Links, String), Error> {
    let fingerprint = args.fingerprint.as_deref().map_or_else(|| Ok(String::new()), checked_fingerprint);
    match (args.links.links(), fingerprint) {
        (Err(Error::Parameters(mut problems)), Err(problem)) => {
            problems.push(problem);
            Err(Error::Parameters(problems))
        }
        (links, Err(problem)) => links.and(Err(Error::invalid(problem))),
        (links, Ok(fingerprint)) => Ok((links?, fingerprint)),
    }
}

/// 32 hex pairs joined by colons, in lower case.
fn checked_fingerprint(text: &str) -> Result<String, String> {
    let fingerprint: Fingerprint =
        text.parse().map_err(|_| format!("fingerprint: '{text}' is not 32 hex pairs joined by ':'"))?;
    Ok(fingerprint.to_string().to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn bad_links_and_a_bad_fingerprint_are_told_together() {
        let line = "x hp1 --ring1_addr 10.0.0.1 --fingerprint ab";
        let line = <Line as clap::Parser>::try_parse_from(line.split(' ')).unwrap();
        let Err(Error::Parameters(problems)) = checked(&line.args) else { panic!("taken") };
        assert_eq!(
            problems,
            [
                "ring0: required when ring1 is specified",
                "fingerprint: 'ab' is not 32 hex pairs joined by ':'"
            ]
        );
    }

    #[test]
    fn a_fingerprint_is_32_hex_pairs_in_any_case() {
        let upper = ["AB"; 32].join(":");
        assert_eq!(checked_fingerprint(&upper).unwrap(), ["ab"; 32].join(":"));
        for wrong in ["", "ab", &["ab"; 31].join(":"), &["xy"; 32].join(":"), &["ab"; 32].join("-")] {
            assert!(checked_fingerprint(wrong).is_err(), "{wrong}");
        }
    }
}

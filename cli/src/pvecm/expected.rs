//! `pvecm expected`: override the expected votes at run time. Source: pvecm(1).

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal as _},
    time::Duration,
};

use quorate_proto::gateway::v1::{OverrideVotesRequest, OverrideVotesResponse};
use serde::Serialize;

use super::view;
use crate::{
    ask::ask,
    client::Client,
    error::Error,
    number::positive,
    output::{Output, note, warn},
    time::{DurationError, local, parse_duration, rfc3339, timestamp},
};

/// What the operator takes upon himself.
const WARNING: &str = "the expected votes are overridden on all members of this partition; if the missing nodes are still running, both partitions may be quorate, and when they merge, the writes of \
    one of them, possibly the majority, are moved to conflict copies (see 'pvecm cfg conflicts')";

/// Override the number of expected votes at run time.
///
/// Use this only if the missing nodes are known to be powered off. The command fails if one of them answers and has
/// quorum. The remaining members become quorate if their votes are a majority of the new value, which cannot be lower than the votes
/// present. The configuration is not modified. The override ends
/// after 30 minutes unless HA guests depend on it (see --for), on a reboot, or when all missing nodes have returned or were removed; 'pvecm log' records
/// that. It survives changes of corosync.conf.
///
/// If the missing nodes form a quorate partition of their own in the meantime, the files of one partition win when the two merge:
/// the one with users' changes, or this one if both or neither have any. The other partition's writes are then available only through
/// 'pvecm cfg conflicts'. Read docs/guide/recovery.md before you bring the missing nodes back.
///
/// On a terminal, you must confirm by typing the names of the missing nodes. Scripts are not prompted.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm expected 1                        make the last node quorate
  pvecm expected 2 --for 2h --yes
  pvecm expected 1 --for never            no expiry, as in corosync
  pvecm expected 1 --dry-run              preview the result

Exit status: 0 success; 1 quorumd is unreachable or rejects the value, a missing node has quorum, or the override was not confirmed.")]
pub(crate) struct Args {
    /// New number of expected votes
    #[arg(value_name = "VOTES", allow_negative_numbers = true, value_parser = positive)]
    votes: u32,
    /// Lifetime of the override, such as 45m or 2h, or 'never' for no expiry [default: 30m; with HA guests: never]
    #[arg(long = "for", value_name = "DURATION")]
    lifetime: Option<Lifetime>,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
    /// Run all checks and print the result without changing anything
    #[arg(long)]
    dry_run: bool,
}

/// How long an override counts; `None`: it does not expire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Lifetime(Option<Duration>);

impl std::str::FromStr for Lifetime {
    type Err = DurationError;

    fn from_str(text: &str) -> Result<Self, DurationError> {
        if text == "never" { Ok(Self(None)) } else { parse_duration(text).map(|it| Self(Some(it))) }
    }
}

/// The answer of `pvecm expected -o json`.
#[derive(Debug, Serialize)]
struct Expected {
    expected_votes: u32,
    total_votes: u32,
    quorum: u32,
    quorate: bool,
    /// When it ends by itself; `null` if it does not.
    expires: Option<String>,
    /// Nodes whose votes are not expected any more.
    missing: Vec<String>,
    /// Nothing was changed.
    dry_run: bool,
}

pub(super) async fn run(args: &Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    if !args.yes && !args.dry_run && io::stdin().is_terminal() {
        let missing = view::missing(&view::quorum_status(client).await?);
        confirm(missing.into_iter().map(|node| node.name).collect())?;
    }
    let lifetime =
        args.lifetime.and_then(|it| prost_types::Duration::try_from(it.0.unwrap_or_default()).ok());
    let request = OverrideVotesRequest { expected_votes: args.votes, lifetime, validate_only: args.dry_run };
    let answer = client.cluster().override_votes(client.request(request)).await?.into_inner();
    if !args.dry_run {
        warn(WARNING);
        note(end(&answer));
        if !answer.quorate {
            warn("this partition still has no quorum; 'pvecm status' shows the missing votes");
        }
        if args.lifetime.is_some() && answer.expires.is_some() {
            warn("HA guests stop running if quorum ends with the override; omit --for to prevent that");
        }
    }
    let expected = Expected {
        expected_votes: answer.expected_votes,
        total_votes: answer.total_votes,
        quorum: answer.quorum,
        quorate: answer.quorate,
        expires: rfc3339(answer.expires.as_ref()),
        missing: answer.missing.clone(),
        dry_run: args.dry_run,
    };
    out.answer(&expected, || if args.dry_run { preview(&answer) } else { String::new() })
}

fn end(answer: &OverrideVotesResponse) -> String {
    match timestamp(answer.expires.as_ref()) {
        Some(end) => format!("the override expires at {}; 'pvecm status' shows it until then", local(end)),
        None => "the override does not expire; it ends on a reboot, or when the missing nodes have returned or were removed".into(),
    }
}

fn preview(answer: &OverrideVotesResponse) -> String {
    let quorate = if answer.quorate { "quorate" } else { "not quorate" };
    let missing = if answer.missing.is_empty() { "none".to_owned() } else { answer.missing.join(", ") };
    format!(
        "nothing was changed; with {} expected votes, {} are needed and {} present: this partition would be {quorate}\nmissing: {missing}\n",
        answer.expected_votes, answer.quorum, answer.total_votes
    )
}

/// Has the operator type the names of the nodes that must be off.
fn confirm(missing: Vec<String>) -> Result<(), Error> {
    if missing.is_empty() {
        return Ok(());
    }
    let names = missing.join(", ");
    let line = ask(&format!(
        "These nodes are missing: {names}. {WARNING}.\nA node that was just upgraded or restarted its daemons \
         may run its HA guests for ten minutes without quorum.\nTo confirm that they are powered off, type their names: "
    ))?;
    if is_same(&missing, &line) { Ok(()) } else { Err(Error::NotConfirmed) }
}

/// Whether all of the names were typed and no others, in any order.
fn is_same(missing: &[String], typed: &str) -> bool {
    let typed: BTreeSet<&str> =
        typed.split([' ', ',', '\t', '\n', '\r']).filter(|name| !name.is_empty()).collect();
    typed == missing.iter().map(String::as_str).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_names_and_no_others_confirm_in_any_order() {
        let missing = ["hp2".to_owned(), "hp3".to_owned()];
        for typed in ["hp2 hp3\n", "hp3, hp2\r\n", " hp2\thp3 hp3 "] {
            assert!(is_same(&missing, typed), "{typed:?}");
        }
        for typed in ["", "yes", "hp2", "hp2 hp3 hp4", "HP2 HP3"] {
            assert!(!is_same(&missing, typed), "{typed:?}");
        }
    }

    #[test]
    fn an_override_may_last_for_a_while_or_never_end() {
        assert_eq!("45m".parse(), Ok(Lifetime(Some(Duration::from_secs(2700)))));
        assert_eq!("never".parse(), Ok(Lifetime(None)));
        assert!("0".parse::<Lifetime>().is_err() && "soon".parse::<Lifetime>().is_err());
    }

    #[test]
    fn a_dry_run_says_what_would_come_of_it() {
        let answer = OverrideVotesResponse {
            expected_votes: 1,
            total_votes: 1,
            quorum: 1,
            quorate: true,
            expires: None,
            missing: vec!["hp2".into()],
        };
        assert!(preview(&answer).contains("this partition would be quorate\nmissing: hp2\n"));
        assert!(end(&answer).contains("does not expire"));
    }
}

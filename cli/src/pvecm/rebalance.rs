//! `pvecm rebalance`: proposes migrations that even out the load, and has had run them.

use quorate_proto::ha::v1::{
    CancelRebalanceRequest, RebalanceRequest, guest_progress::State,
    maintenance_service_client::MaintenanceServiceClient,
};
use serde_json::json;

use super::maintenance::{Follower, Move, blocked};
use crate::{client::Client, error::Error, output::Output};

/// Propose the fewest migrations that even out the load, and optionally run them.
///
/// Nothing changes without --apply. The migrations run one at a time, and stop at the first failure. Ctrl-C only ends the wait;
/// 'pvecm maintenance status' shows the progress.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm rebalance
  pvecm rebalance --apply --max-moves 3
  pvecm rebalance --cancel")]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command")]
pub(crate) struct Args {
    /// Run the migrations
    #[arg(long)]
    pub(super) apply: bool,
    /// Also move containers, which restarts them
    #[arg(long)]
    containers: bool,
    /// Largest number of migrations
    #[arg(long, value_name = "NUMBER", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    max_moves: u32,
    /// Also show why each guest does not go to the other nodes
    #[arg(long)]
    explain: bool,
    /// Return as soon as the migrations are queued
    #[arg(long, requires = "apply")]
    no_wait: bool,
    /// Drop the migrations of a running rebalancing that have not started
    #[arg(long, conflicts_with_all = ["apply", "containers", "max_moves", "explain"])]
    pub(super) cancel: bool,
}

pub(super) async fn run(args: &Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut service = MaintenanceServiceClient::new(client.channel());
    if args.cancel {
        let response = service.cancel_rebalance(client.request(CancelRebalanceRequest {})).await;
        let dropped = response?.into_inner().dropped;
        return out.answer(&json!({ "dropped": dropped }), || format!("{dropped} migration(s) dropped\n"));
    }
    let Args { apply, containers, max_moves, .. } = *args;
    let request =
        client.request(RebalanceRequest { apply, containers, max_moves, ..RebalanceRequest::default() });
    let plan = service.rebalance(request).await?.into_inner();
    let moves: Vec<Move> = plan.moves.iter().map(Move::from).collect();
    let (before, after) = (plan.imbalance_before, plan.imbalance_after);
    let describe = if args.explain { Move::explanation } else { Move::text };
    let lines: String = moves.iter().map(describe).collect();
    let document =
        json!({ "event": "plan", "moves": moves, "imbalance_before": before, "imbalance_after": after });
    out.line(&document, || {
        let (count, before, after) = (moves.len(), before * 100.0, after * 100.0);
        if moves.is_empty() {
            return format!("imbalance: {before:.0}%; no migration would lower it enough");
        }
        let hint = if apply { "" } else { "; run them with --apply" };
        format!("{lines}imbalance: {before:.0}% now, {after:.0}% after {count} migration(s){hint}")
    })?;
    if plan.id == 0 || args.no_wait {
        return Ok(());
    }
    let mut follower = Follower::default();
    loop {
        let run = Follower::poll("", client).await?.rebalancing.unwrap_or_default();
        if run.id != plan.id {
            return Err(blocked(
                "another rebalancing has started, so the outcome is unknown; see 'pvecm log'".to_owned(),
            ));
        }
        follower.print(&run.guests, out)?;
        if !run.running {
            let moved = run.guests.iter().filter(|guest| guest.state() == State::Moved).count();
            let text = format!("{moved} of {} guest(s) migrated", run.guests.len());
            if moved < run.guests.len() {
                return Err(blocked(text));
            }
            return out.line(&json!({ "event": "rebalanced", "moved": moved }), || text);
        }
    }
}

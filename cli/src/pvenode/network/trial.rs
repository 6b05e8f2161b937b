//! Starts trials, follows them, and asks for their confirmation.

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use prost::Message as _;
use quorate_proto::cluster::v1::{
    ApplyClusterNetworkRequest, ApplyNetworkRequest, ConfirmNetworkRequest, NetworkApplyResult, NetworkEdit,
    NetworkTrial, NodeNetworkPlan, network_service_client::NetworkServiceClient,
};
use rustix::termios::{QueueSelector, tcflush};
use serde_json::json;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::{service, show};
use crate::{
    client::Client,
    error::Error,
    output::{Output, remark, warn},
    procedure,
};

/// Time for the checks before a trial, on all nodes.
const CHECKS: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub(in crate::pvenode) struct Options {
    /// Keep the change without confirmation if the node's own checks pass
    #[arg(long)]
    pub(super) yes: bool,
    /// Only show and check the change
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Go on although the change can interrupt the network or storage of running guests, which can then lose writes
    #[arg(long)]
    pub(super) accept_interruption: bool,
}

impl Options {
    /// Applies the edits or, without any, the pending changes.
    pub(super) async fn apply(
        &self,
        client: &Client,
        edits: Vec<NetworkEdit>,
        digest: String,
        out: &mut Output<'_>,
    ) -> Result<(), Error> {
        let request = ApplyNetworkRequest {
            require_confirmation: !self.yes,
            dry_run: self.dry_run,
            edits,
            digest,
            accept_interruption: self.accept_interruption,
            accepted_guests: Vec::new(),
        };
        let started = service(client).apply_network(client.slow_request(request, CHECKS)).await?.into_inner();
        let plan = NodeNetworkPlan { node: String::new(), diff: started.diff, warnings: started.warnings };
        finish(client, &started.procedure_id, &[plan], out).await
    }

    pub(super) async fn roll_out(
        &self,
        client: &Client,
        request: ApplyClusterNetworkRequest,
        out: &mut Output<'_>,
    ) -> Result<(), Error> {
        let request = ApplyClusterNetworkRequest {
            require_confirmation: !self.yes,
            dry_run: self.dry_run,
            accept_interruption: self.accept_interruption,
            ..request
        };
        let response = service(client).apply_cluster_network(client.slow_request(request, CHECKS)).await;
        let started = response?.into_inner();
        finish(client, &started.procedure_id, &started.plans, out).await
    }
}

/// Prints the plans, and follows the procedure if there is one.
async fn finish(
    client: &Client,
    id: &str,
    plans: &[NodeNetworkPlan],
    out: &mut Output<'_>,
) -> Result<(), Error> {
    for plan in plans {
        if !out.is_json() {
            let heading = if plan.node.is_empty() { String::new() } else { format!("node {}:\n", plan.node) };
            out.answer(&(), || {
                heading + if plan.diff.is_empty() { "nothing to change\n" } else { &plan.diff }
            })?;
        }
        show::report(&plan.warnings);
    }
    let changed = if id.is_empty() { Vec::new() } else { follow(client, id).await?.nodes };
    let plan = |it: &NodeNetworkPlan| json!({"node": it.node, "diff": it.diff, "warnings": show::documents(&it.warnings)});
    let document = json!({"plans": plans.iter().map(plan).collect::<Vec<_>>(), "changed": changed});
    let text = || {
        if changed.is_empty() {
            String::new()
        } else {
            format!("changed the network of {}\n", changed.join(", "))
        }
    };
    out.answer(&document, text)
}

async fn follow(client: &Client, id: &str) -> Result<NetworkApplyResult, Error> {
    let (sender, trials) = unbounded_channel();
    // With `--at`, the stream stays broken until a node that has cut itself off has rolled back.
    let patient = client.with_default_timeout(Duration::from_secs(120));
    let outcome = procedure::follow_or_cancel(&patient, id, |event| {
        procedure::print_event(event);
        let trial = event.detail.as_ref().and_then(|detail| NetworkTrial::decode(&*detail.value).ok());
        if let Some(trial) = trial.filter(|trial| trial.awaits_confirmation) {
            let _ = sender.send(trial);
        }
    });
    tokio::select! {
        biased;
        result = outcome => result,
        () = prompt(client, id, trials) => Err(Error::Incomplete("the trial")),
    }
}

/// Asks about each trial. Only an answer typed after the question shows that the terminal still reaches the node.
async fn prompt(client: &Client, id: &str, mut trials: UnboundedReceiver<NetworkTrial>) {
    let (sender, mut answers) = unbounded_channel::<String>();
    let (mut sender, mut open) = (Some(sender), None);
    loop {
        tokio::select! {
            biased;
            Some(answer) = answers.recv() => {
                let Some(trial) = &open else { continue };
                let result = match &*answer.trim().to_lowercase() {
                    "y" | "yes" => confirm(client, trial).await,
                    "n" | "no" => procedure::cancel(client, id).await,
                    _ => {
                        remark("confirm", "type 'yes' or 'no'");
                        continue;
                    }
                };
                match result {
                    Ok(()) => open = None,
                    Err(error) => warn(client.explain(error).to_string()),
                }
            }
            trial = trials.recv() => {
                let Some(trial) = trial else { return };
                remark("confirm", &question(&trial));
                open = Some(trial);
                if let Some(sender) = sender.take().filter(|_| io::stdin().is_terminal()) {
                    let read = move || io::stdin().lines().map_while(Result::ok).try_for_each(|it| sender.send(it));
                    std::thread::spawn(read);
                }
            }
        }
    }
}

/// Discards what has been typed so far, and returns the question.
fn question(trial: &NetworkTrial) -> String {
    let (node, seconds) = (&trial.node, trial.remaining.unwrap_or_default().seconds);
    if tcflush(io::stdin(), QueueSelector::IFlush).is_ok() {
        format!("keep the new network of {node}? Type 'yes' within {seconds} s, or 'no'")
    } else {
        format!("run 'pvenode network confirm --at {node}' within {seconds} s; --yes skips this step")
    }
}

pub(super) async fn confirm(client: &Client, trial: &NetworkTrial) -> Result<(), Error> {
    let channel = trial.node.parse().map_or_else(|_| client.channel(), |node| client.channel().at(&node));
    let request = client
        .with_new_deadline()
        .request(ConfirmNetworkRequest { procedure_id: trial.procedure_id.clone() });
    NetworkServiceClient::new(channel).confirm_network(request).await?;
    Ok(())
}

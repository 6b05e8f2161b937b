//! `pvecm procedure`: lists, follows and cancels the procedures of a node.

use clap::Subcommand;
use quorate_proto::cluster::v1::{
    ListProceduresRequest, Procedure, procedure::State, procedure_service_client::ProcedureServiceClient,
};
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    output::{Output, printable, tabulate},
    procedure::{cancel, follow, print_event},
    time::{local, rfc3339, timestamp},
};

/// List, follow and cancel the procedures of a node.
///
/// Link changes, QDevice changes, SSH key updates, restores and evacuations run in clusterd, on the node where they were
/// started. They continue if their command is killed, and resume after a restart. A node keeps its last 50 finished procedures.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  pvecm procedure list
  pvecm procedure watch 5f0c3a91d27be448
  pvecm procedure cancel 5f0c3a91d27be448 --at hp2")]
pub(crate) enum Action {
    /// List running and finished procedures, newest first
    List,
    /// Print the events of a procedure until it ends; fails if the procedure fails
    Watch {
        /// ID of the procedure
        #[arg(value_name = "ID")]
        id: String,
    },
    /// Request that a procedure stops at its next safe point
    Cancel {
        /// ID of the procedure
        #[arg(value_name = "ID")]
        id: String,
    },
}

/// A procedure, as `list -o json` prints it.
#[derive(Debug, Serialize)]
struct Listed<'a> {
    id: &'a str,
    kind: &'a str,
    description: &'a str,
    user: &'a str,
    state: &'static str,
    started: Option<String>,
    ended: Option<String>,
    /// The reason and message of a failure.
    reason: Option<&'a str>,
    error: Option<&'a str>,
}

impl Action {
    /// Whether it may change something.
    pub(super) const fn may_change(&self) -> bool {
        matches!(self, Self::Cancel { .. })
    }
}

pub(super) async fn run(action: Action, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    match action {
        Action::List => list(client, out).await,
        Action::Watch { id } => {
            follow::<()>(client, &id, print_event).await?;
            let json = serde_json::json!({ "id": id, "state": "succeeded" });
            out.answer(&json, || format!("procedure {id} succeeded\n"))
        }
        Action::Cancel { id } => {
            cancel(client, &id).await?;
            let text = || format!("cancellation requested; 'pvecm procedure watch {id}' shows the outcome\n");
            out.answer(&serde_json::json!({ "id": id }), text)
        }
    }
}

async fn list(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(ListProceduresRequest::default());
    let response = ProcedureServiceClient::new(client.channel()).list_procedures(request).await;
    let procedures = response?.into_inner().procedures;
    let listed: Vec<Listed<'_>> = procedures.iter().map(listed).collect();
    out.answer(&listed, || {
        let row = |procedure: &Procedure| {
            let started = timestamp(procedure.start_time.as_ref()).map(local).unwrap_or_default();
            let description = printable(&procedure.description).into_owned();
            vec![procedure.id.clone(), started, state(procedure).to_owned(), description]
        };
        tabulate(&["ID", "STARTED", "STATE", "DESCRIPTION"], procedures.iter().map(row))
    })
}

fn listed(procedure: &Procedure) -> Listed<'_> {
    Listed {
        id: &procedure.id,
        kind: &procedure.kind,
        description: &procedure.description,
        user: &procedure.user,
        state: state(procedure),
        started: rfc3339(procedure.start_time.as_ref()),
        ended: rfc3339(procedure.end_time.as_ref()),
        reason: procedure.error.as_ref().map(|error| error.reason.as_str()),
        error: procedure.error.as_ref().map(|error| error.message.as_str()),
    }
}

fn state(procedure: &Procedure) -> &'static str {
    match procedure.state() {
        State::Running if procedure.cancel_requested => "cancelling",
        State::Running => "running",
        State::Succeeded => "succeeded",
        State::Failed => "failed",
        State::Unspecified => "unknown",
    }
}

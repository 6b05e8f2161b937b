//! `pvecm recover`: brings a lost cluster back from a `restic` storage.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use jiff::Timestamp;
use quorate_proto::cluster::v1::{
    PlanRecoveryRequest, PlanRecoveryResponse, RecoverRequest, RecoveredGuest, RecoveryOutcome as Outcome,
    RecoveryResult, RecoverySource, SavedConfig, recovery_service_client::RecoveryServiceClient,
};
use serde_json::{Value, json};

use crate::{
    ask::{blocking, confirm, secret_file},
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, note, printable, tabulate, warn},
    procedure, time,
};

/// Listing a large repository for the first time takes minutes.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(600);

/// Restore a lost cluster's configuration and guests from its restic storage.
///
/// Run it on one node of the new cluster. Each guest gets its newest backup, and a node that has its storages. The guests stay
/// stopped, and HA, onboot and jobs inactive, until `pvecm cfg activate`. Repeat the command after an interruption, or after
/// adding what a guest lacks: it restores only the guests that are missing. The exit status is 2 if any still is.
/// Requires quorum.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm recover /mnt/nas/restic --password-file vault.password --dry-run
  pvecm recover /mnt/nas/restic --password-file vault.password --storage local")]
pub(crate) struct Args {
    /// The storage's repository: /DIRECTORY, rest:URL or s3:URL
    repository: String,
    /// A file with the repository's password; without it, the password is read from the terminal
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// The user of the REST server, or the access key for S3
    #[arg(long, value_name = "NAME", requires = "access_secret_file")]
    username: Option<String>,
    /// A file with that user's password, or the secret key for S3
    #[arg(long, value_name = "FILE", requires = "username")]
    access_secret_file: Option<PathBuf>,
    /// Storage for the disks of each guest whose own storages no node has
    #[arg(long, value_name = "STORAGE")]
    storage: Option<String>,
    /// Use this saved config store instead of the newest; --dry-run lists them
    #[arg(long, value_name = "ID")]
    config: Option<String>,
    /// Show what would be restored
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let access_secret =
        args.access_secret_file.as_deref().map(|path| secret_file("access-secret-file", path));
    let mut source = RecoverySource {
        repository: args.repository,
        username: args.username.unwrap_or_default(),
        access_secret: access_secret.transpose()?.unwrap_or_default(),
        config_id: args.config.unwrap_or_default(),
        password: password(args.password_file.as_deref()).await?,
    };
    let mut service = RecoveryServiceClient::new(client.channel());
    if args.dry_run || !args.force {
        let request =
            client.slow_request(PlanRecoveryRequest { source: Some(source.clone()) }, SURVEY_TIMEOUT);
        let plan = service.plan_recovery(request).await?.into_inner();
        plan.warnings.iter().for_each(|warning| warn(printable(warning)));
        if args.dry_run {
            return print_plan(&plan, out);
        }
        confirm(format!("{}Restore this? (yes/no): ", plan_text(&plan))).await?;
        source.config_id = plan.config.unwrap_or_default().id;
    }
    let request = RecoverRequest { source: Some(source), storage: args.storage.unwrap_or_default() };
    let started = service.recover(client.slow_request(request, SURVEY_TIMEOUT)).await?;
    let id = started.into_inner().procedure_id;
    let RecoveryResult { guests } = procedure::follow_or_cancel(client, &id, procedure::print_event).await?;
    out.answer(&json!({ "guests": guests_json(&guests) }), || guests_text(&guests))?;
    if guests.iter().any(|guest| guest.outcome() == Outcome::Failed) {
        note(
            "repeat this command once the causes are corrected; --storage replaces a guest's missing storages",
        );
    }
    note("once the lost cluster's hosts are certainly off, run 'pvecm cfg activate'");
    Exit::Unfit
        .unless(guests.iter().all(|guest| matches!(guest.outcome(), Outcome::Restored | Outcome::Present)))
}

async fn password(file: Option<&Path>) -> Result<String, Error> {
    if let Some(path) = file {
        return secret_file("password-file", path);
    }
    let no_terminal = |error: std::io::Error| {
        Error::invalid(format!("the password requires --password-file or a terminal: {error}"))
    };
    blocking(move || rpassword::prompt_password("Password: ").map_err(no_terminal)).await
}

fn print_plan(plan: &PlanRecoveryResponse, out: &mut Output<'_>) -> Result<(), Error> {
    let document = json!({
        "config": plan.config.as_ref().map(config_json),
        "others": Vec::from_iter(plan.others.iter().map(config_json)),
        "restores_config": plan.restores_config,
        "replaced": plan.replaced,
        "guests": guests_json(&plan.guests),
    });
    let others = plan.others.iter().map(|other| format!("other:     {}\n", config_text(other)));
    out.answer(&document, || others.collect::<String>() + &plan_text(plan))
}

fn config_json(config: &SavedConfig) -> Value {
    json!({ "id": config.id, "cluster": config.cluster, "time": config.time_seconds })
}

fn config_text(config: &SavedConfig) -> String {
    let time = Timestamp::from_second(config.time_seconds).map(time::local).unwrap_or_default();
    format!("{} of '{}', saved {time}", printable(&config.id), printable(&config.cluster))
}

fn plan_text(plan: &PlanRecoveryResponse) -> String {
    let config = plan.config.as_ref().map(config_text).unwrap_or_default();
    let state = if plan.restores_config { "" } else { "; it is restored already, and is left as it is" };
    let replaced = plan.replaced.iter().map(|path| format!("replaces:  {}\n", printable(path)));
    format!("config:    {config}{state}\n{}{}", replaced.collect::<String>(), guests_text(&plan.guests))
}

fn state(guest: &RecoveredGuest) -> &'static str {
    match guest.outcome() {
        Outcome::Pending => "pending",
        Outcome::Restored => "restored",
        Outcome::Present => "present",
        Outcome::NoBackup => "no-backup",
        Outcome::Failed | Outcome::Unspecified => "failed",
    }
}

fn guests_json(guests: &[RecoveredGuest]) -> Vec<Value> {
    let object = |guest: &RecoveredGuest| {
        let RecoveredGuest { vmid, node, backup, detail, .. } = guest;
        json!({ "vmid": vmid, "state": state(guest), "node": node, "backup": backup, "detail": detail })
    };
    guests.iter().map(object).collect()
}

/// A table, and below it a line for each guest with a detail.
fn guests_text(guests: &[RecoveredGuest]) -> String {
    let cell = |text: &str| if text.is_empty() { "-".to_owned() } else { printable(text).into_owned() };
    let row = |guest: &RecoveredGuest| {
        vec![guest.vmid.to_string(), state(guest).to_owned(), cell(&guest.node), cell(&guest.backup)]
    };
    let detailed = guests.iter().filter(|guest| !guest.detail.is_empty());
    let details = detailed.map(|guest| format!("guest {}: {}\n", guest.vmid, printable(&guest.detail)));
    tabulate(&["VMID", "STATE", "NODE", "BACKUP"], guests.iter().map(row)) + &details.collect::<String>()
}

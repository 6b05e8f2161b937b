//! `pvecm cfg restore`: restores files from a backup. `pvecm cfg import` shares the options and the procedure.

use std::{
    fs::File,
    io::{self, Read},
    path::PathBuf,
    pin::pin,
};

use quorate_proto::cluster::v1::{
    ApplyRestoreRequest, BackupFormat, RestoreOptions, RestoreResult, procedure_event::Level,
    restore_service_client::RestoreServiceClient,
};
use tokio::sync::Notify;

use super::{backup::SNAPSHOT_TIMEOUT, plan::Plan, upload::Upload};
use crate::{
    ask::confirm,
    client::Client,
    error::Error,
    output::{Output, note, printable, remark, warn},
    procedure,
};

/// Restore files from a backup into the config store.
///
/// Files that are not in the backup are kept. corosync.conf is restored only on request, and locks never are. The changes are
/// applied in atomic transactions of up to 200 files; a concurrent write to a file makes its transaction fail. Ctrl-C stops
/// the restore after the current transaction; if this command is killed, the restore completes. Replaced content stays
/// available through `pvecm cfg history` and `pvecm cfg rollback`. Requires quorum.
///
/// Another cluster's HA resources, onboot flags and jobs stay inactive until `pvecm cfg activate`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm cfg restore /root/config.tar --dry-run
  pvecm cfg restore /root/config.tar --prefix nodes/hp1/qemu-server
  pvecm cfg restore /root/config.tar --force")]
pub(crate) struct Args {
    /// Archive to restore; - for standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    pub(super) options: Options,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let data: Box<dyn Read + Send> = if args.file.as_os_str() == "-" {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(&args.file).map_err(Error::unreadable(&args.file))?)
    };
    let upload = Upload { path: args.file, format: BackupFormat::Archive, data, wal: None };
    args.options.restore(upload, client, out).await
}

/// Options of `pvecm cfg restore` and `pvecm cfg import`.
#[derive(Debug, clap::Args)]
pub(super) struct Options {
    /// Show the changes without applying them
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Restrict the changes to this path and its descendants
    #[arg(long, value_name = "PATH")]
    prefix: Option<String>,
    /// Include corosync.conf, which lists the cluster's members and addresses
    #[arg(long)]
    with_corosync_conf: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

impl Options {
    /// Uploads a backup, prints the plan, asks for confirmation and applies it.
    pub(super) async fn restore(
        self,
        upload: Upload,
        client: &Client,
        out: &mut Output<'_>,
    ) -> Result<(), Error> {
        let options = RestoreOptions {
            format: upload.format.into(),
            prefix: self.prefix,
            with_corosync_conf: self.with_corosync_conf,
            dry_run: self.dry_run,
        };
        let plan = upload.plan(options, client).await?;
        review(plan, Plan::text, self.dry_run, self.force, client, out).await
    }
}

/// Prints a plan with `text`, asks for confirmation unless `force` is set, and applies it.
pub(super) async fn review(
    plan: Plan,
    text: fn(&Plan) -> String,
    dry_run: bool,
    force: bool,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    plan.warnings.iter().for_each(|warning| warn(printable(warning)));
    out.answer(&plan, || text(&plan))?;
    if dry_run || (plan.changes.is_empty() && plan.conflicts.is_empty()) {
        return Ok(());
    }
    if !plan.conflicts.is_empty() {
        return Err(Error::Conflicts(plan.conflicts));
    }
    if !force {
        confirm(format!("Apply these {} changes? (yes/no): ", plan.changes.len())).await?;
    }
    let result = apply(plan.id, client).await?;
    remark("done", &format!("the config store is at version {}", result.version));
    if !plan.held.is_empty() {
        let next = "once the guests are off in the other cluster, run 'pvecm cfg activate'";
        note(format!("{} setting(s) that start guests or jobs are held; {next}", plan.held.len()));
    }
    crate::pvecm::user::warn_of_restrictions(&client.with_new_deadline()).await;
    Ok(())
}

/// Starts the restore and waits for it. `--timeout`, if given, limits the wait for each transaction.
async fn apply(plan_id: String, client: &Client) -> Result<RestoreResult, Error> {
    let request = client.slow_request(ApplyRestoreRequest { plan_id }, SNAPSHOT_TIMEOUT);
    let response = RestoreServiceClient::new(client.channel()).apply_restore(request).await;
    let id = response?.into_inner().procedure_id;
    let progress = Notify::new();
    let mut result = pin!(procedure::follow_or_cancel(client, &id, |event| match event.level() {
        Level::Step => progress.notify_one(),
        _ => procedure::print_event(event),
    }));
    let Some(timeout) = client.timeout() else { return result.await };
    loop {
        tokio::select! {
            result = &mut result => return result,
            () = progress.notified() => {}
            () = tokio::time::sleep(timeout) => {
                let message = format!("the restore made no progress within --timeout; procedure {id} continues");
                return Err(Error::timed_out(message));
            }
        }
    }
}

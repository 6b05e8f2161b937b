//! `pvesr`: the replication jobs. Source: pvesr(1); `log`, `verify`, `promote` and `--mode` are Quorate's own.

mod edit;
mod replica;
mod show;

use clap::{Parser, Subcommand};
use quorate_daemon::client::DaemonChannel;
use quorate_formats::replication::JobId;
use quorate_proto::guest::v1::replication_job_service_client::ReplicationJobServiceClient;

use crate::{client::Client, error::Error, global::Global, output::Output, program::Program};

/// Replicate the local disks of guests to another node, so that HA can restart them there.
///
/// A synchronous job copies every write of a VM before the VM sees it as complete. A scheduled job sends ZFS snapshots of a VM or a
/// container; a failover then loses the writes since its last run.
#[derive(Debug, Parser)]
#[command(
    name = "pvesr",
    version,
    disable_help_subcommand = true,
    max_term_width = 100,
    after_long_help = "\
Examples:
  pvesr create-local-job 100-0 hp2 --mode sync
  pvesr create-local-job 101-0 hp2 --schedule '*/5' --rate 50
  pvesr status --all
  pvesr verify 100-0
  pvesr delete 100-0

Exit status: 0 success, 255 any failure."
)]
pub(crate) struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the jobs of the cluster.
    List,
    Status(show::StatusArgs),
    /// Print the settings of a job as JSON.
    Read(JobArgs),
    CreateLocalJob(edit::CreateArgs),
    Update(edit::UpdateArgs),
    /// Resume a disabled job.
    Enable(JobArgs),
    /// Pause a job. HA does not use its replica until it is enabled again.
    Disable(JobArgs),
    Delete(edit::DeleteArgs),
    ScheduleNow(replica::RunArgs),
    /// Print the log of a job's last run, or the recent events of a synchronous job.
    Log(JobArgs),
    /// Compare a replica with the guest's disks. The guest keeps running.
    Verify(JobArgs),
    Promote(replica::PromoteArgs),
}

#[derive(Debug, clap::Args)]
struct JobArgs {
    /// Job ID: VMID-NUMBER, such as 100-0
    id: JobId,
}

fn service(client: &Client) -> ReplicationJobServiceClient<DaemonChannel> {
    ReplicationJobServiceClient::new(client.channel()).max_decoding_message_size(crate::pvesm::RESPONSE_MAX)
}

impl Program for Cli {
    fn global(&self) -> &Global {
        &self.global
    }

    fn may_change(&self) -> bool {
        !matches!(self.command, Command::List | Command::Status(_) | Command::Read(_) | Command::Log(_))
    }

    async fn call(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        match self.command {
            Command::List => show::list(client, out).await,
            Command::Status(args) => show::status(&args, client, out).await,
            Command::Read(job) => show::read(job.id, client, out).await,
            Command::CreateLocalJob(args) => edit::set(args.into(), client, out).await,
            Command::Update(args) => edit::set(args.try_into()?, client, out).await,
            Command::Enable(job) => edit::set(edit::switch(job.id, true), client, out).await,
            Command::Disable(job) => edit::set(edit::switch(job.id, false), client, out).await,
            Command::Delete(args) => edit::delete(&args, client, out).await,
            Command::ScheduleNow(args) => replica::run(&args, client, out).await,
            Command::Log(job) => replica::log(job.id, client, out).await,
            Command::Verify(job) => replica::verify(job.id, client, out).await,
            Command::Promote(args) => replica::promote(args, client, out).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use clap::CommandFactory as _;
    use quorate_proto::guest::v1::SetReplicationJobRequest;

    use super::*;

    /// The settings that a command line sends.
    fn entries(line: &str) -> Result<String, String> {
        let words = crate::program::normalised::<Cli>(line.split(' ').map(OsString::from));
        let cli = words.and_then(Cli::try_parse_from).map_err(|error| error.to_string())?;
        let request: SetReplicationJobRequest = match cli.command {
            Command::CreateLocalJob(args) => args.into(),
            Command::Update(args) => args.try_into().map_err(|error| format!("{error:?}"))?,
            other => panic!("{other:?}"),
        };
        Ok(request.entries.iter().map(|it| format!("{}={}", it.key, it.value)).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn the_lines_of_proxmox_ve_are_understood() {
        Cli::command().debug_assert();
        for (line, expected) in [
            ("pvesr create-local-job 100-0 hp2 --schedule */5 --rate 10", "target=hp2 schedule=*/5 rate=10"),
            ("pvesr cr 100-0 hp2 -disable --source hp1 --mode sync", "target=hp2 mode=sync disable=1"),
            ("pvesr update 100-0 --async-efi-tpm", "async-efi-tpm=1"),
            ("pvesr update 100-0 --async-efi-tpm 0", "async-efi-tpm="),
            ("pvesr update 100-0 --disable 0 --delete rate,comment", "disable= rate= comment="),
        ] {
            assert_eq!(entries(line).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn an_invalid_line_is_rejected_by_name() {
        for (line, expected) in [
            ("pvesr create-local-job 100 hp2", "expected VMID-NUMBER"),
            ("pvesr update 100-0 --rate 1 --delete rate", "cannot set and delete 'rate'"),
            ("pvesr update 100-0 --remove_job full", "use 'pvesr delete'"),
            ("pvesr run", "schedule-now"),
        ] {
            let error = entries(line).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}

//! Which command does what.

use quorate_proto::guest::v1::GuestType;

use super::{
    Cli, Command, clone, cloudinit, config, disk, follow, guest, list, migrate, pending, power,
    shared::MACHINE, showcmd, snapshot, terminal,
};
use crate::{client::Client, error::Error, global::Global, output::Output, program::Program};

impl Program for Cli {
    fn global(&self) -> &Global {
        &self.global
    }

    fn may_change(&self) -> bool {
        !matches!(
            self.command,
            Command::List(_)
                | Command::Status(_)
                | Command::Config(_)
                | Command::Pending(_)
                | Command::Wait(_)
                | Command::Showcmd(_)
        )
    }

    async fn call(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        match self.command {
            Command::List(_) => list::list(client, out).await,
            Command::Status(args) => list::status(MACHINE, &args, client, out).await,
            Command::Create(args) => config::create(&args, client, out).await,
            Command::Config(args) => config::show(MACHINE, args, client, out).await,
            Command::Pending(args) => pending::show(MACHINE, args.vmid, client, out).await,
            Command::Set(args) => config::change(MACHINE, args.vmid, &args.options, client, out).await,
            Command::Unlock(args) => config::unlock(MACHINE, args.vmid, client, out).await,
            Command::Destroy(args) => config::destroy(MACHINE, &args, false, client, out).await,
            Command::Start { args, paused } => power::start(MACHINE, args, paused, client, out).await,
            Command::Shutdown(args) => power::shutdown(MACHINE, &args, client, out).await,
            Command::Stop(args) => power::stop(MACHINE, &args, client, out).await,
            Command::Reboot(args) => power::reboot(GuestType::Unspecified, args.vmid, client, out).await,
            Command::Sendkey(args) => power::sendkey(&args, client, out).await,
            Command::Showcmd(args) => showcmd::showcmd(&args, client, out).await,
            Command::Cloudinit(args) => cloudinit::cloudinit(&args, client, out).await,
            Command::Guest(args) => guest::guest(&args, client, out).await,
            Command::Agent(args) => guest::cmd(&args, client, out).await,
            Command::Reset(args) => power::reset(&args, client, out).await,
            Command::Wait(args) => power::wait(&args, client, out).await,
            Command::Suspend(args) => power::suspend(&args, client, out).await,
            Command::Resume(args) => power::resume(&args, client, out).await,
            Command::Monitor(args) => power::monitor(&args, client, out).await,
            Command::Terminal(args) => terminal::terminal(&args, client, out).await,
            Command::Clone(args) => clone::clone(args, client, out).await,
            Command::Template(args) => clone::template(&args, client, out).await,
            Command::Disk(args) => disk::disk(args, client, out).await,
            Command::Importovf(args) => super::import::import_ovf(args, client, out).await,
            Command::Import(args) => super::import::import(args, client, out).await,
            Command::Importdisk(args) => disk::import(args, client, out).await,
            Command::MoveDisk(args) => disk::move_disk(args, client, out).await,
            Command::Rescan(args) => super::rescan::rescan(MACHINE, &args, client, out).await,
            Command::Resize(args) => disk::resize(args, client, out).await,
            Command::Unlink(args) => super::unlink::unlink(args, client, out).await,
            Command::Snapshot(args) => snapshot::create(args, client, out).await,
            Command::ListSnapshots(args) => snapshot::list(MACHINE, args.vmid, client, out).await,
            Command::DeleteSnapshot(args) => snapshot::delete(MACHINE, args, client, out).await,
            Command::Rollback(args) => snapshot::rollback(MACHINE, args, client, out).await,
            Command::Migrate(args) => migrate::carry_out(args.into(), client, out).await,
            Command::Migrations => migrate::migrations(client, out).await,
            Command::MigrateWatch(args) => follow::follow(client, args.vmid, None, out).await,
            Command::MigrateCancel(args) => migrate::cancel(&args, client, out).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser as _};

    use super::*;

    #[test]
    fn the_definitions_are_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn any_key_of_a_configuration_may_be_given() {
        let line = ["qm", "create", "100", "--memory", "512", "--args", "-device x", "--start"];
        assert!(Cli::try_parse_from(line).is_ok());
        assert!(Cli::try_parse_from(["qm", "create"]).is_err());
        assert!(Cli::try_parse_from(["qm", "monitor", "100", "info", "status"]).is_ok());
    }
}

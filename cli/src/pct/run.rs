//! Which command does what.

use super::{Cli, Command, attach, commands, file_systems, files, new, volumes};
use crate::{
    client::Client,
    error::Error,
    global::Global,
    output::Output,
    program::Program,
    qm::{config, list, pending, power, shared::CONTAINER, snapshot},
};

impl Program for Cli {
    fn global(&self) -> &Global {
        &self.global
    }

    fn may_change(&self) -> bool {
        !matches!(
            self.command,
            Command::List
                | Command::Status(_)
                | Command::Config(_)
                | Command::Pending(_)
                | Command::ListSnapshots(_)
                | Command::Pull(_)
                | Command::Df(_)
        )
    }

    async fn call(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        match self.command {
            Command::List => commands::list(client, out).await,
            Command::Status(args) => list::status(CONTAINER, &args, client, out).await,
            Command::Create(args) => new::create(args, client, out).await,
            Command::Restore(args) => new::restore(args, client, out).await,
            Command::Clone(args) => new::clone(args, client, out).await,
            Command::Pending(args) => pending::show(CONTAINER, args.vmid, client, out).await,
            Command::Config(args) => config::show(CONTAINER, args, client, out).await,
            Command::Set(args) => config::change(CONTAINER, args.vmid, &args.options, client, out).await,
            Command::Template(args) => {
                config::change(CONTAINER, args.vmid, &["--template=1".to_owned()], client, out).await
            }
            Command::Unlock(args) => config::unlock(CONTAINER, args.vmid, client, out).await,
            Command::Destroy { args, force } => config::destroy(CONTAINER, &args, force, client, out).await,
            Command::Start(args) => power::start(CONTAINER, args, false, client, out).await,
            Command::Shutdown(args) => power::shutdown(CONTAINER, &args, client, out).await,
            Command::Stop(args) => power::stop(CONTAINER, &args, client, out).await,
            Command::Reboot(args) => power::reboot(CONTAINER, args.vmid, client, out).await,
            Command::Enter(args) => attach::open(args.vmid, false, client, out).await,
            Command::Exec(args) => attach::exec(args, client, out).await,
            Command::Console(args) => attach::open(args.vmid, true, client, out).await,
            Command::Push(args) => files::push(args, client).await,
            Command::Pull(args) => files::pull(args, client).await,
            Command::Mount(args) => file_systems::mount(&args, client, out).await,
            Command::Unmount(args) => file_systems::unmount(&args, client, out).await,
            Command::Df(args) => file_systems::df(&args, client, out).await,
            Command::Fstrim(args) => file_systems::fstrim(&args, client, out).await,
            Command::Fsck(args) => file_systems::fsck(&args, client, out).await,
            Command::Rescan(args) => crate::qm::rescan::rescan(CONTAINER, &args, client, out).await,
            Command::Resize(args) => volumes::resize(args, client, out).await,
            Command::MoveVolume(args) => volumes::move_volume(args, client, out).await,
            Command::Snapshot(args) => volumes::snapshot(args, client, out).await,
            Command::ListSnapshots(args) => snapshot::list(CONTAINER, args.vmid, client, out).await,
            Command::DeleteSnapshot(args) => snapshot::delete(CONTAINER, args, client, out).await,
            Command::Rollback(args) => snapshot::rollback(CONTAINER, args, client, out).await,
            Command::Migrate(args) => commands::migrate(args, client, out).await,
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
    fn the_lines_of_the_original_are_understood() {
        for line in [
            "pct create 101 local:vztmpl/debian-12.tar.zst --hostname web1 --rootfs local:8 --start",
            "pct migrate 101 hp2 --restart --target-storage fast",
            "pct exec 101 -- ls -l /",
            "pct exec 101 ls -l /",
            "pct push 101 a /etc/a --user www-data --perms 640",
            "pct restore 102 local:backup/a.tar.zst --storage fast --unique",
            "pct clone 101 102 --hostname web2 --full",
            "pct resize 101 rootfs +2G",
            "pct set 101 --memory 1024 --delete net0",
            "pct shutdown 101 --timeout 2m --forceStop",
        ] {
            assert!(Cli::try_parse_from(line.split(' ')).is_ok(), "{line}");
        }
    }
}

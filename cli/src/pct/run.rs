//! Which command does what.

use super::{Cli, Command, commands};
use crate::{client::Client, error::Error, exit::Exit, global::Global, output::Output, program::Program};

impl Program for Cli {
    fn global(&self) -> &Global {
        &self.global
    }

    fn may_change(&self) -> bool {
        !matches!(self.command, Command::List(_) | Command::Status(_) | Command::Config(_))
    }

    async fn call(self, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
        match self.command {
            Command::List(_) => commands::list(client, out).await,
            Command::Status(args) => commands::status(&args, client, out).await,
            Command::Create(args) => commands::create(args, client, out).await,
            Command::Config(args) => commands::config(&args, client, out).await,
            Command::Set(args) => commands::set(&args, client, out).await,
            Command::Unlock(args) => commands::unlock(&args, client, out).await,
            Command::Destroy(args) => commands::destroy(&args, client, out).await,
            Command::Start(args) => commands::start(args, client, out).await,
            Command::Shutdown(args) => commands::shutdown(&args, client, out).await,
            Command::Stop(args) => commands::stop(&args, client, out).await,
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
            "pct set 101 --memory 1024 --delete net0",
            "pct shutdown 101 --timeout 2m --forceStop",
        ] {
            assert!(Cli::try_parse_from(line.split(' ')).is_ok(), "{line}");
        }
    }
}

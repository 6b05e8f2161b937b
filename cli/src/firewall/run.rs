//! Which command does what.

use super::{Cli, Command, simulate, status};
use crate::{client::Client, error::Error, global::Global, output::Output, program::Program};

impl Program for Cli {
    fn global(&self) -> &Global {
        &self.global
    }

    fn may_change(&self) -> bool {
        matches!(self.command, Command::Start | Command::Stop | Command::Restart)
    }

    async fn call(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        match self.command {
            Command::Status => status::status(client, out).await,
            Command::Compile => status::compile(client, out).await,
            Command::Start | Command::Restart => status::start(client, out).await,
            Command::Stop => status::stop(client).await,
            Command::Localnet => status::localnet(client, out).await,
            Command::Simulate(args) => simulate::run(args, client, out).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_definitions_are_consistent() {
        Cli::command().debug_assert();
    }
}

//! Which command does what.

use super::{Cli, Command, commands, groups, resources, rules, status};
use crate::{client::Client, error::Error, global::Global, output::Output, program::Program};

impl Program for Cli {
    fn global(&self) -> &Global {
        &self.global
    }

    fn may_change(&self) -> bool {
        match &self.command {
            Command::Status(_) | Command::Config | Command::Groupconfig => false,
            Command::Rules(args) => args.may_change(),
            _ => true,
        }
    }

    async fn call(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        match self.command {
            Command::Status(args) => status::status(&args, client, out).await,
            Command::Config => resources::config(client, out).await,
            Command::Add(args) => resources::add(args, client).await,
            Command::Set(args) => resources::set(args, client).await,
            Command::Remove(args) => resources::remove(args, client).await,
            Command::Groupconfig => groups::config(client, out).await,
            Command::Groupadd(args) | Command::Groupset(args) => groups::set(args, client).await,
            Command::Groupremove(args) => groups::remove(args, client).await,
            Command::Rules(args) => rules::run(args, client, out).await,
            Command::Migrate(args) => commands::migrate(args, client).await,
            Command::Relocate(args) => commands::relocate(args, client).await,
            Command::Crm(args) => commands::crm(args, client).await,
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
    fn commands_are_spelt_as_the_original_has_them() {
        for line in [
            "ha-manager add vm:100 --state started --group web --max_restart 2 --max_relocate 1",
            "ha-manager set 100 --delete group,comment",
            "ha-manager groupadd web --nodes hp1:2,hp2 --restricted 1",
            "ha-manager rules add node-affinity home --resources vm:100,ct:101 --nodes hp1:2 --strict 1",
            "ha-manager rules set resource-affinity apart --affinity negative --delete comment --disable",
            "ha-manager rules config --type node-affinity --resource vm:100",
            "ha-manager remove vm:100 --purge 0",
            "ha-manager crm-command migrate vm:100 hp2",
            "ha-manager crm-command node-maintenance enable hp1",
        ] {
            assert!(Cli::try_parse_from(line.split(' ')).is_ok(), "{line}");
        }
    }
}

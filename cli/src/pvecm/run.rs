//! Dispatches the commands of `pvecm`.

use super::{
    Cli, Command, add, adopt, apiver, capacity, cfg, completion, create, delnode, doctor, evacuate, expected,
    explain, floating_address, groups, guests, health, help, keygen, link, log, maintenance, man, netcheck,
    nodes, notification, procedure, pull, qdevice, readdress, rebalance, recover, rename, rolling_update,
    separate, shutdown, status, token, updatecerts, user, web,
};
use crate::{client::Client, error::Error, exit::Exit, global::Global, output::Output, program::Program};

impl Program for Cli {
    fn global(&self) -> &Global {
        &self.global
    }

    fn failure(&self) -> Exit {
        match &self.command {
            Command::Status(_) | Command::Nodes(_) | Command::Expected(_) => Exit::EngineFailed,
            _ => Exit::Failed,
        }
    }

    fn may_change(&self) -> bool {
        match &self.command {
            Command::Create(_)
            | Command::Add(_)
            | Command::Adopt(_)
            | Command::Updatecerts(_)
            | Command::Expected(_)
            | Command::Rename(_)
            | Command::Readdress(_)
            | Command::Delnode(_) => true,
            Command::Health(action) => action.may_change(),
            Command::Token(action) => action.may_change(),
            Command::Separate(args) => !args.dry_run,
            Command::User(action) => action.may_change(),
            Command::Recover(args) => !args.dry_run,
            Command::Evacuate(args) => !args.dry_run,
            Command::Pull(args) => !args.check,
            Command::Shutdown(args) => !args.dry_run,
            Command::Maintenance(action) => action.may_change(),
            Command::Rebalance(args) => args.apply || args.cancel,
            Command::Qdevice(action) => action.may_change(),
            Command::Link(action) => action.may_change(),
            Command::FloatingAddress(action) => action.may_change(),
            Command::Notification(action) => action.may_change(),
            Command::Procedure(action) => action.may_change(),
            Command::RollingUpdate(action) => action.may_change(),
            Command::Cfg(action) => action.may_change(),
            _ => false,
        }
    }

    fn run_locally(&self, out: &mut Output<'_>) -> Option<Result<(), Error>> {
        Some(match &self.command {
            Command::Apiver(args) => apiver::run(args, out),
            Command::Keygen(args) => keygen::run(args),
            Command::Completion(args) => completion::run(args, out),
            Command::Man(args) => man::run(args, out),
            Command::Help(args) => help::run(args, out),
            Command::Netcheck(args) => netcheck::run(args, out),
            Command::Doctor(doctor::Args { proxmox: Some(path), .. }) => doctor::proxmox::run(path, out),
            _ => return None,
        })
    }

    async fn call(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        match self.command {
            Command::Create(args) => create::run(args, client, out).await,
            Command::Add(args) => add::run(args, client, out).await,
            Command::Adopt(args) => adopt::run(&args, client, out).await,
            Command::Status(args) => status::run(&args, client, out).await,
            Command::Nodes(args) => nodes::run(&args, client, out).await,
            Command::Expected(args) => expected::run(&args, client, out).await,
            Command::Delnode(args) => delnode::run(args, client, out).await,
            Command::Separate(args) => separate::run(args, client, out).await,
            Command::Rename(args) => rename::run(args, client, out).await,
            Command::Readdress(args) => readdress::run(args, client, out).await,
            Command::Recover(args) => recover::run(args, client, out).await,
            Command::Evacuate(args) => evacuate::run(args, client, out).await,
            Command::Pull(args) => pull::run(args, client, out).await,
            Command::Shutdown(args) => shutdown::run(args, client, out).await,
            Command::Explain(args) => explain::run(&args, client, out).await,
            Command::Capacity(args) => capacity::run(args, client, out).await,
            Command::Maintenance(action) => maintenance::run(action, client, out).await,
            Command::Rebalance(args) => rebalance::run(&args, client, out).await,
            Command::Doctor(args) => doctor::run(&args, client, out).await,
            Command::Health(action) => health::run(&action, client, out).await,
            Command::Token(action) => token::run(action, client, out).await,
            Command::Web(args) => web::run(&args, client, out).await,
            Command::User(action) => user::run(action, client, out).await,
            Command::Qdevice(action) => qdevice::run(action, client, out).await,
            Command::Link(action) => link::run(action, client, out).await,
            Command::FloatingAddress(action) => floating_address::run(action, client, out).await,
            Command::Notification(action) => notification::run(action, client, out).await,
            Command::Procedure(action) => procedure::run(action, client, out).await,
            Command::RollingUpdate(action) => rolling_update::run(action, client, out).await,
            Command::Cfg(action) => cfg::run(action, client, out).await,
            Command::Groups(args) => groups::run(&args, client, out).await,
            Command::Guests(args) => guests::run(&args, client, out).await,
            Command::Log(args) => log::run(args, client, out).await,
            Command::Updatecerts(args) => updatecerts::run(&args, client, out).await,
            Command::Keygen(_)
            | Command::Apiver(_)
            | Command::Completion(_)
            | Command::Man(_)
            | Command::Help(_)
            | Command::Netcheck(_) => {
                unreachable!("`run_locally` has run it")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use clap::{CommandFactory as _, Parser as _};

    use super::*;
    use crate::{
        program::{normalised, parse},
        usage,
    };

    fn name(line: &str) -> String {
        parse::<Cli>(&normalised::<Cli>(line.split(' ').map(OsString::from)).unwrap()).unwrap().0
    }

    fn parsed(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(normalised::<Cli>(line.split(' ').map(OsString::from))?)
    }

    #[test]
    fn the_definitions_are_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_spellings_of_older_versions_are_understood() {
        for line in [
            "pvecm create tweak -votes 1 -nodeid 1",
            "pvecm create tweak -ring0_addr 10.10.10.1 -ring1_addr 10.10.20.1 -bindnet0_addr 10.10.10.1 \
             -bindnet1_addr 10.10.20.1 -rrp_mode passive",
            "pvecm create lab --link0 address=10.0.0.1,priority=20 --link1 10.1.0.1",
            "pvecm add hp1 -ring0_addr 10.0.0.2 --force 1",
            "pvecm add hp1 --use_ssh --force --fingerprint 00",
            "pvecm delnode hp4 --force 0",
            "pvecm expected 1",
            "pvecm e 1",
            "pvecm updatecerts -F",
            "pvecm qdevice setup 127.0.0.9 -f --insecure --dry-run",
            "pvecm expected --yes 1",
            "pvecm expected 1 --yes 1",
            "pvecm separate --force 1",
            "pvecm create lab --dry-run 1",
            "pvecm status --output-format json",
            "pvecm status --output_format json",
        ] {
            parsed(line).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }

    #[test]
    fn a_boolean_of_zero_switches_a_flag_off() {
        let Command::Add(args) = parsed("pvecm add hp1 --force 0").unwrap().command else {
            panic!("not add")
        };
        assert!(!args.force);
        let Command::Add(args) = parsed("pvecm add --force hp1").unwrap().command else { panic!("not add") };
        assert!(args.force);
        assert_eq!(args.address, "hp1");
    }

    #[test]
    fn wrong_usage_ends_with_255_and_asking_for_help_with_0() {
        assert_eq!(usage::exit(&parsed("pvecm create").unwrap_err()), Exit::Failed);
        assert_eq!(usage::exit(&parsed("pvecm frobnicate").unwrap_err()), Exit::Failed);
        assert_eq!(usage::exit(&parsed("pvecm status --help").unwrap_err()), Exit::Success);
        assert_eq!(usage::exit(&parsed("pvecm -version").unwrap_err()), Exit::Success);
    }

    #[test]
    fn a_trace_has_the_name_of_the_command_as_it_is_typed() {
        for line in [
            "pvecm status",
            "pvecm token list",
            "pvecm cfg status",
            "pvecm cfg ls",
            "pvecm cfg watch",
            "pvecm log",
            "pvecm qdevice status",
            "pvecm link list",
            "pvecm link status",
            "pvecm procedure list",
            "pvecm groups",
            "pvecm guests",
            "pvecm doctor",
        ] {
            assert_eq!(name(line), line);
            assert!(!parsed(line).unwrap().may_change(), "{line}");
        }
        for line in [
            "pvecm create lab",
            "pvecm token create",
            "pvecm qdevice setup 10.0.0.9",
            "pvecm qdevice remove",
            "pvecm link add hp1=10.0.0.1",
            "pvecm link set 0 hp1=10.0.0.1",
            "pvecm link remove 1",
            "pvecm procedure cancel 1",
            "pvecm cfg put a",
            "pvecm evacuate hp4",
            "pvecm separate --yes",
            "pvecm rename big2",
            "pvecm readdress 10.0.0.9",
            "pvecm cfg mkdir a",
            "pvecm cfg rm a",
        ] {
            assert!(line.starts_with(&name(line)), "{line}");
            assert!(parsed(line).unwrap().may_change(), "{line}");
        }
    }

    #[test]
    fn status_nodes_and_expected_fail_with_1_and_the_others_with_255() {
        let failure = |line: &str| parsed(line).unwrap().failure().code();
        assert_eq!(failure("pvecm status"), 1);
        assert_eq!(failure("pvecm nodes"), 1);
        assert_eq!(failure("pvecm expected 1"), 1);
        assert_eq!(failure("pvecm create lab"), 255);
        assert_eq!(failure("pvecm cfg status"), 255);
    }
}

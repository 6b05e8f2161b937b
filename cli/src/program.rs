//! From the arguments of a process to its exit status: the same for all programs but `pvecm`, which understands more spellings.

use std::{
    ffi::OsString,
    io::{self, Write as _},
    process::ExitCode,
};

use clap::Parser;

use crate::{
    client::{self, Client},
    error::Error,
    exit::Exit,
    global::Global,
    output::Output,
    usage,
};

/// A program whose commands are calls to the daemons.
pub(crate) trait Program: Parser {
    /// The options of every command.
    fn global(&self) -> &Global;

    /// Whether the command may change something.
    fn may_change(&self) -> bool {
        true
    }

    /// Does what the command says.
    async fn call(self, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error>;
}

/// Runs a program with these arguments, its name first.
pub(crate) fn main<P: Program>(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    let (name, program) = match parse::<P>(&arguments) {
        Ok(parsed) => parsed,
        Err(error) => return usage::complain(&P::command(), &arguments, &error).into(),
    };
    let (global, changes) = (program.global().clone(), program.may_change());
    let mut stdout = io::stdout().lock();
    let mut out = Output::new(global.output, &mut stdout);
    match client::block_on(&global, &name, async |client| program.call(client, &mut out).await) {
        Ok(exit) => exit.into(),
        Err(error) if error.is_broken_pipe() => Exit::Success.into(),
        Err(error) => {
            let report = if changes { error.report_of_change() } else { error.report() };
            let _ = writeln!(io::stderr().lock(), "{report}");
            Exit::Failed.into()
        }
    }
}

/// The program, and the command as the user knows it: the name of its trace.
fn parse<P: Program>(arguments: &[OsString]) -> Result<(String, P), clap::Error> {
    let command = P::command();
    let mut name = command.get_name().to_owned();
    let matches = command.try_get_matches_from(arguments)?;
    if let Some(command) = matches.subcommand_name() {
        name = format!("{name} {command}");
    }
    Ok((name, P::from_arg_matches(&matches)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{firewall, ha, qm};

    fn named<P: Program>(line: &str) -> (String, bool) {
        let (name, program) = parse::<P>(&line.split(' ').map(OsString::from).collect::<Vec<_>>()).unwrap();
        (name, program.may_change())
    }

    #[test]
    fn a_trace_is_named_as_the_command_was_typed() {
        assert_eq!(named::<qm::Cli>("qm listsnapshot 100"), ("qm listsnapshot".to_owned(), true));
        assert_eq!(named::<qm::Cli>("/usr/sbin/qm -o json list"), ("qm list".to_owned(), false));
        assert_eq!(named::<ha::Cli>("ha-manager crm-command migrate vm:100 hp2").0, "ha-manager crm-command");
        assert_eq!(
            named::<firewall::Cli>("pve-firewall compile"),
            ("pve-firewall compile".to_owned(), false)
        );
    }
}

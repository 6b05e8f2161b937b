//! How nodes reach each other, and how they are kept from it.

mod loopback;
pub(crate) mod netns;

use std::{io, process::Command};

use quorate_program::Program;

use crate::{
    Error, Groups, Mode,
    plan::{NodePlan, Plan},
};

/// Makes what the nodes need before they start.
pub(crate) fn create(plan: &Plan) -> Result<(), Error> {
    match plan.mode {
        Mode::Loopback => Ok(()),
        Mode::Netns => netns::create(plan),
    }
}

/// Takes away all that [`create`] and [`partition`] made; what is gone already is no error.
pub(crate) fn remove(plan: &Plan) -> Result<(), Error> {
    match plan.mode {
        Mode::Loopback => loopback::remove(plan),
        Mode::Netns => netns::remove(plan),
    }
}

/// Keeps the groups apart in one network. An earlier partition of it is replaced.
pub(crate) fn partition(plan: &Plan, network: u8, groups: &Groups) -> Result<(), Error> {
    let groups = groups.of(&plan.nodes)?;
    match plan.mode {
        Mode::Loopback => loopback::partition(plan, network, groups),
        Mode::Netns => netns::partition(plan, network, groups),
    }
}

/// Lets all nodes reach each other again.
pub(crate) fn heal(plan: &Plan) -> Result<(), Error> {
    match plan.mode {
        Mode::Loopback => loopback::remove(plan),
        Mode::Netns => netns::heal(plan),
    }
}

/// A command that runs where the node is.
pub(crate) fn command(plan: &Plan, node: &NodePlan, program: &str) -> Command {
    match plan.mode {
        Mode::Loopback => Command::new(program),
        Mode::Netns => netns::command(plan, node, program),
    }
}

fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// Runs a program to its end, with text on its standard input.
fn run(program: &str, arguments: &[&str], input: &str, hint: &'static str) -> Result<(), Error> {
    let missing =
        |error| Error::Program { program: program.to_owned(), hint, source: io::Error::other(error) };
    // A Ctrl-C in the terminal is for the playground, which ends in order.
    let call = Program::in_callers_locale(Command::new(program)).args(arguments).input(input).detached();
    let output = call.output_blocking().map_err(missing)?;
    if output.status.success() {
        return Ok(());
    }
    let command = format!("{program} {}", arguments.join(" "));
    Err(Error::Command { command, output: output.stderr.trim().to_owned() })
}

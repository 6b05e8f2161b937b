//! Why a command line cannot be read: every value that is refused at once, where clap stops at the first.

use std::{
    error::Error as _,
    ffi::OsString,
    io::{self, Write as _},
};

use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::{error::Error, exit::Exit};

/// Prints what is wrong with the arguments, or the help that was asked for, and says how to end.
pub(crate) fn complain(command: &clap::Command, arguments: &[OsString], error: &clap::Error) -> Exit {
    let problems = refused(command, arguments.to_vec());
    if problems.is_empty() {
        return print(error);
    }
    let mut report = Error::Parameters(problems).report();
    report.details.push(format!("next: {} --help", typed(command, arguments)));
    let _ = writeln!(io::stderr().lock(), "{report}");
    exit(error)
}

/// Prints help to standard output and an error to standard error, and says how to end.
pub(crate) fn print(error: &clap::Error) -> Exit {
    let _ = error.print();
    exit(error)
}

/// Asking for help is no failure.
pub(crate) fn exit(error: &clap::Error) -> Exit {
    if error.use_stderr() { Exit::Failed } else { Exit::Success }
}

/// Every value that the definitions refuse, with the reason, in the order of the line.
fn refused(command: &clap::Command, mut arguments: Vec<OsString>) -> Vec<String> {
    let mut problems = Vec::new();
    let mut lacks_word = false;
    while let Err(error) = command.clone().try_get_matches_from(&arguments) {
        let Some(invalid) = InvalidValue::of(&error) else { break };
        // Without a word before it, a word would be taken for another argument than it is.
        if lacks_word && !invalid.is_option() {
            break;
        }
        problems.push(invalid.problem(&error));
        lacks_word |= !invalid.is_option();
        if !invalid.remove_from(&mut arguments) {
            break;
        }
    }
    problems
}

/// The command as it was typed, without its options and values: `pvecm token create`.
fn typed(command: &clap::Command, arguments: &[OsString]) -> String {
    let (mut name, mut command) = (command.get_name().to_owned(), command);
    for argument in arguments.iter().skip(1) {
        if let Some(below) = command.find_subcommand(argument) {
            name = format!("{name} {}", below.get_name());
            command = below;
        }
    }
    name
}

/// A value that clap rejected, and its argument.
struct InvalidValue {
    /// As clap shows it: `--votes <N>`, `--force[=<0|1>]`, `<ADDRESS>`.
    argument: String,
    value: String,
}

impl InvalidValue {
    fn of(error: &clap::Error) -> Option<Self> {
        if !matches!(error.kind(), ErrorKind::ValueValidation | ErrorKind::InvalidValue) {
            return None;
        }
        let text = |kind| match error.get(kind) {
            Some(ContextValue::String(text)) => Some(text.clone()),
            _ => None,
        };
        Some(Self { argument: text(ContextKind::InvalidArg)?, value: text(ContextKind::InvalidValue)? })
    }

    fn is_option(&self) -> bool {
        self.argument.starts_with('-')
    }

    /// The option with its dashes, or the name of the word.
    fn name(&self) -> &str {
        let end = if self.is_option() { &[' ', '=', '['][..] } else { &['>', ']'][..] };
        let name = self.argument.trim_start_matches(['<', '[']);
        name.split(end).next().unwrap_or(name)
    }

    /// One sentence that starts with the argument's name.
    fn problem(&self, error: &clap::Error) -> String {
        let (name, value) = (self.name().trim_start_matches('-').to_lowercase(), &self.value);
        if value.is_empty() {
            return format!("{name}: a value is required");
        }
        if name == "vmid" && value.starts_with(char::is_alphabetic) {
            return format!(
                "{name}: invalid value '{value}': expected the guest's number, which 'pvecm guests' lists"
            );
        }
        match (error.source(), error.get(ContextKind::ValidValue)) {
            (Some(source), _) if source.to_string().contains(value) => format!("{name}: {source}"),
            (Some(source), _) => format!("{name}: '{value}': {source}"),
            (None, Some(ContextValue::Strings(valid))) if !valid.is_empty() => {
                format!("{name}: invalid value '{value}': expected one of {}", valid.join(", "))
            }
            (None, _) => format!("{name}: invalid value '{value}'"),
        }
    }

    /// Takes the value out of the line, with its option; `false` if it is not there, or may be another's.
    fn remove_from(&self, arguments: &mut Vec<OsString>) -> bool {
        let text: Vec<_> = arguments.iter().map(|argument| argument.to_string_lossy()).collect();
        let is_value = |place: usize| text.get(place).is_some_and(|text| *text == self.value);
        let attached = format!("{}={}", self.name(), self.value);
        let range = if !self.is_option() {
            let place = (1..text.len()).find(|&place| is_value(place));
            place.filter(|&place| !text[place - 1].starts_with('-')).map(|place| place..place + 1)
        } else if let Some(place) = text.iter().position(|text| *text == attached) {
            Some(place..place + 1)
        } else {
            let is_name = |text: &str| text == self.name() || (text.len() == 2 && text.starts_with('-'));
            let place = (1..text.len()).find(|&place| is_name(&text[place]) && is_value(place + 1));
            place.map(|place| place..place + 2)
        };
        drop(text);
        let Some(range) = range else { return false };
        arguments.drain(range);
        true
    }
}

#[cfg(test)]
mod tests {
    use clap::{Arg, Command, value_parser};
    use proptest::prelude::*;

    use super::*;

    fn command() -> Command {
        let add = Command::new("add")
            .arg(Arg::new("count").value_name("COUNT").required(true).value_parser(value_parser!(u8)))
            .arg(Arg::new("name"))
            .arg(Arg::new("votes").long("votes").value_parser(crate::number::count))
            .arg(Arg::new("output").short('o').long("output").value_parser(["text", "json"]))
            .arg(
                Arg::new("force")
                    .long("force")
                    .num_args(0..=1)
                    .require_equals(true)
                    .value_parser(value_parser!(bool)),
            );
        Command::new("pvecm").subcommand(add)
    }

    fn problems(line: &str) -> Vec<String> {
        refused(&command(), line.split(' ').map(OsString::from).collect())
    }

    #[test]
    fn every_bad_value_is_told_in_one_go() {
        assert_eq!(
            problems("pvecm add --votes x 300 -o yaml --force=2"),
            [
                "votes: invalid value 'x': expected an integer from 0 to 4294967295",
                "count: 300 is not in 0..=255",
                "output: invalid value 'yaml': expected one of text, json",
                "force: invalid value '2': expected one of true, false",
            ]
        );
        assert_eq!(
            problems("pvecm add 1 --votes=-"),
            ["votes: invalid value '-': expected an integer from 0 to 4294967295"]
        );
    }

    #[test]
    fn a_line_without_a_bad_value_is_for_clap_to_explain() {
        for line in
            ["pvecm", "pvecm add", "pvecm add 1", "pvecm add --help", "pvecm add 1 --frob", "pvecm frob"]
        {
            assert!(problems(line).is_empty(), "{line}");
        }
    }

    #[test]
    fn a_word_that_moves_up_is_not_held_against_the_argument_before_it() {
        assert_eq!(problems("pvecm add 300 lab"), ["count: 300 is not in 0..=255"]);
    }

    #[test]
    fn help_is_offered_for_the_command_that_was_typed() {
        let typed = |line: &str| typed(&command(), &line.split(' ').map(OsString::from).collect::<Vec<_>>());
        assert_eq!(typed("/usr/bin/pvecm -o x add 1"), "pvecm add");
        assert_eq!(typed("pvecm"), "pvecm");
    }

    proptest! {
        #[test]
        fn no_line_is_read_for_ever(
            words in prop::collection::vec(
                prop::sample::select(vec!["--votes", "x", "--votes=y", "-o", "300", "1", "--", "-", "--force=3", ""]),
                0..9,
            )
        ) {
            let line = ["pvecm", "add"].into_iter().chain(words);
            refused(&command(), line.map(OsString::from).collect());
        }
    }
}

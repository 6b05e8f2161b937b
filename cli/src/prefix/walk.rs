//! Rewrites a command line, word by word.

use std::{collections::VecDeque, ffi::OsString};

use clap::{Arg, Command, error::ErrorKind};
use quorate_formats::{
    settings::{CONTAINER, VM, Values},
    syntax::property::boolean,
};

use super::{
    Form, Gap, definition, gap, is_written_in_full, names, option, options, output_option, split, subcommand,
    subcommands, takes_next,
};
use crate::args::is_option;

/// The ID of the argument that takes `--KEY VALUE` pairs.
const KEYS: &str = "options";

/// The rewritten arguments, the program's name first, and the warnings about those that were dropped. `program` must be
/// [built](Command::build).
///
/// # Errors
/// A prefix is ambiguous, or a name is not supported.
pub(crate) fn expand(
    program: &Command,
    arguments: impl IntoIterator<Item = OsString>,
) -> Result<(Vec<OsString>, Vec<String>), clap::Error> {
    let mut rest: VecDeque<OsString> = arguments.into_iter().collect();
    let (line, path) = (rest.pop_front().into_iter().collect(), program.get_name().to_owned());
    let mut walk =
        Walk { command: program, path, line, rest, words: 0, among_keys: false, warnings: Vec::new() };
    while let Some(argument) = walk.rest.pop_front() {
        if argument == "--" || walk.passes_rest() {
            walk.line.push(argument);
            walk.line.extend(walk.rest.drain(..));
        } else if is_option(&argument) {
            walk.option(argument)?;
        } else {
            walk.word(argument)?;
        }
    }
    Ok((walk.line, walk.warnings))
}

struct Walk<'a> {
    command: &'a Command,
    /// The names of the program and its subcommands so far.
    path: String,
    line: Vec<OsString>,
    rest: VecDeque<OsString>,
    /// The plain words since the command's name.
    words: usize,
    /// The trailing arguments have begun, after which clap reads no options of its own.
    among_keys: bool,
    warnings: Vec<String>,
}

impl Walk<'_> {
    fn peek(&self) -> Option<&str> {
        self.rest.front()?.to_str()
    }

    /// Whether the remaining words belong to another program, as after `pct exec 101 ls`.
    fn passes_rest(&self) -> bool {
        let is_foreign = |one: &Arg| one.is_trailing_var_arg_set() && one.get_id() != KEYS;
        self.command
            .get_positionals()
            .position(is_foreign)
            .is_some_and(|place| self.among_keys || self.words > place)
    }

    fn word(&mut self, argument: OsString) -> Result<(), clap::Error> {
        let Some(text) = argument.to_str().filter(|text| self.words == 0 && !text.is_empty()) else {
            self.words += 1;
            self.line.push(argument);
            return Ok(());
        };
        let mut name = subcommand(self.command, &self.path, text)?.unwrap_or(text);
        if let Some((gap, _)) = gap(&self.path, name) {
            gap.report(&self.path, name)?;
        }
        // pvecm has a command of that name.
        if name == "help" && self.path != "pvecm" && names(subcommands(), &self.path).contains(&name) {
            self.rest.retain(|word| !is_option(word) && word.to_str().and_then(boolean).is_none());
            self.rest.push_back("--help".into());
            return Ok(());
        }
        if (self.path.as_str(), name) == ("pct", "create") && self.asks_for_restore() {
            name = "restore";
        }
        match self.command.find_subcommand(name) {
            Some(below) => (self.command, self.path) = (below, format!("{} {}", self.path, below.get_name())),
            None => self.words += 1,
        }
        self.line.push(name.into());
        Ok(())
    }

    /// Whether the options of `pct create` include `--restore 1`.
    fn asks_for_restore(&self) -> bool {
        let mut words = self.rest.iter().filter_map(|word| word.to_str());
        while let Some(word) = words.find(|word| word.starts_with('-')) {
            let full = option("pct create", word).ok().flatten().unwrap_or_default();
            match split(&full) {
                ("restore", attached) => {
                    return attached.strip_prefix('=').or(words.next()).and_then(boolean) != Some(false);
                }
                (name, "") if CONTAINER.knows(name) && !is_boolean_key(name) => _ = words.next(),
                _ => {}
            }
        }
        false
    }

    fn option(&mut self, argument: OsString) -> Result<(), clap::Error> {
        let text = argument.to_str().unwrap_or_default();
        let is_ours = !self.among_keys
            && is_written_in_full(self.command, text, self.rest.front().map(OsString::as_os_str));
        let full = if is_ours {
            None
        } else {
            option(&self.path, text)?.or_else(|| output_option(text).filter(|_| !self.among_keys))
        };
        let text = full.as_deref().unwrap_or(text);
        if let Some((gap, form)) = gap(&self.path, text).filter(|_| !is_ours) {
            return self.skip(gap, form, text);
        }
        let definition = definition(self.command, text).filter(|_| !self.among_keys);
        self.among_keys |=
            definition.is_none() && self.command.get_positionals().any(Arg::is_trailing_var_arg_set);
        let (name, has_word) = (split(text).0, self.rest.front().is_some_and(|next| !is_option(next)));
        let (flag, has_value) = match definition {
            _ if text.contains('=') => (None, false),
            Some(option) => (self.take_boolean(option), takes_next(option) && has_word),
            None if !self.among_keys => (None, false),
            None if matches!(name, "start" | "skiplock" | "dryrun") => (None, false),
            None if name == "password" => (None, !self.peek().is_some_and(|next| next.starts_with("--"))),
            // The value of any other key may begin with a dash: `--args -S`.
            None => ((!has_word && !self.passes_rest() && is_boolean_key(name)).then_some(true), true),
        };
        match flag {
            Some(is_on) => self.line.push(format!("{text}={}", u8::from(is_on)).into()),
            None => {
                self.line.push(full.map_or(argument, OsString::from));
                self.line.extend(if has_value { self.rest.pop_front() } else { None });
            }
        }
        Ok(())
    }

    /// The value of a boolean option, where [`crate::args`] or clap would misread the next word.
    fn take_boolean(&mut self, option: &Arg) -> Option<bool> {
        let (next, possible) = (self.peek()?, option.get_possible_values());
        let is_digit = matches!(next, "0" | "1");
        let is_meant = if takes_next(option) {
            let takes_digits_only = possible.iter().map(|one| one.get_name()).eq(["0", "1"]);
            let is_boolean = takes_digits_only
                || option.get_value_names().is_some_and(|names| names.iter().any(|name| name == "0|1"));
            if is_boolean
                && option.get_num_args()?.min_values() == 0
                && next.parse().is_ok_and(|vmid: u32| vmid >= 100)
            {
                return Some(true);
            }
            takes_digits_only && !is_digit
        } else {
            // Only digits: `qm guest exec 100 --pass-stdin true` runs a program.
            let takes_list = |one: &Arg| one.get_num_args().is_some_and(|count| count.max_values() > 1);
            is_digit
                && self.command.get_positionals().any(takes_list)
                && names(options(), &self.path).contains(&option.get_long()?)
        };
        let value = boolean(next).filter(|_| is_meant)?;
        self.rest.pop_front();
        Some(value)
    }

    /// Drops an option that is not implemented, with its value.
    fn skip(&mut self, gap: &Gap, form: Form, text: &str) -> Result<(), clap::Error> {
        let (name, attached) = split(text);
        let is_value =
            |next: &str| if form == Form::Value { !next.starts_with("--") } else { boolean(next).is_some() };
        let value = match attached.strip_prefix('=') {
            None if self.peek().is_some_and(is_value) => {
                self.rest.pop_front().and_then(|next| next.into_string().ok())
            }
            attached => attached.map(str::to_owned),
        };
        let invalid = |expected: &str| {
            clap::Error::raw(ErrorKind::InvalidValue, format!("--{name} requires {expected}\n"))
        };
        let written = match (form, value.as_deref().map_or(Some(true), boolean)) {
            (Form::Flag(_), None) => return Err(invalid("0 or 1")),
            (Form::Flag(usual), Some(is_on)) if is_on == usual => return Ok(()),
            (Form::Flag(true), _) => format!("--{name} 0"),
            (Form::Value, _) if value.is_none() && gap.is_harmless => return Err(invalid("a value")),
            _ => format!("--{name}"),
        };
        self.warnings.push(gap.report(&self.path, &written)?);
        Ok(())
    }
}

/// Whether an option among `--KEY VALUE` means 1 without a value.
fn is_boolean_key(name: &str) -> bool {
    let row = VM.first_row(name).or_else(|| CONTAINER.first_row(name));
    matches!(name, "force" | "trust-archive" | "unique")
        || row.is_some_and(|row| matches!(row.values, Values::Boolean | Values::True | Values::False))
}

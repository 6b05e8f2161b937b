//! Expands abbreviated commands and options (`pvecm e 1`, `updatecerts -f`) before the command line is parsed.
//!
//! A prefix is resolved among Proxmox VE's names only, so a command or option that Quorate adds never changes its meaning. A
//! name that is written in full always wins. Options match in any case, commands in lower case.

mod proxmox;
#[cfg(test)]
mod tests;

use std::ffi::{OsStr, OsString};

use clap::{Arg, Command, error::ErrorKind};

use crate::args::is_option;

/// The options among `--KEY VALUE` whose value may be omitted.
const FLAGS_AMONG_KEYS: [&str; 2] = ["--start", "--skiplock"];

/// The arguments, the program's name first, with every unique prefix expanded. `program` must be [built](Command::build).
///
/// # Errors
/// A prefix is ambiguous; the error lists the candidates.
pub(crate) fn expand(
    program: &Command,
    arguments: impl IntoIterator<Item = OsString>,
) -> Result<Vec<OsString>, clap::Error> {
    let mut arguments = arguments.into_iter().peekable();
    let mut line: Vec<OsString> = arguments.next().into_iter().collect();
    let (mut command, mut path) = (program, program.get_name().to_owned());
    let mut words = 0;
    // Whether `--KEY VALUE` pairs have begun, after which clap reads no options of its own.
    let mut among_keys = false;
    while let Some(argument) = arguments.next() {
        let text = argument.to_str().unwrap_or_default();
        if text == "--" {
            line.push(argument);
            line.extend(arguments);
            break;
        }
        if !is_option(&argument) {
            let is_command = words == 0 && !text.is_empty();
            let full = if is_command { subcommand(command, &path, text)? } else { None };
            match command.find_subcommand(full.unwrap_or(text)).filter(|_| is_command) {
                Some(below) => (command, path) = (below, format!("{path} {}", below.get_name())),
                None => words += 1,
            }
            line.push(full.map_or_else(|| argument.clone(), OsString::from));
            continue;
        }
        let next = arguments.peek().map(OsString::as_os_str);
        let is_ours = !among_keys && is_written_in_full(command, text, next);
        let full = if is_ours { None } else { option(&path, text)? };
        let text = full.as_deref().unwrap_or(text);
        let definition = definition(command, text).filter(|_| !among_keys);
        among_keys |= definition.is_none() && command.get_positionals().any(Arg::is_trailing_var_arg_set);
        // The value of a key may begin with a dash: `--args -S`.
        let has_value = match definition {
            _ if text.contains('=') => false,
            Some(option) => takes_next(option) && next.is_some_and(|next| !is_option(next)),
            None => among_keys && !FLAGS_AMONG_KEYS.contains(&text),
        };
        line.push(full.map_or(argument, OsString::from));
        line.extend(arguments.next_if(|_| has_value));
    }
    Ok(line)
}

fn takes_next(option: &Arg) -> bool {
    option.get_action().takes_values() && !option.is_require_equals_set()
}

/// Splits `--name=value` into `name` and `=value`.
fn split(option: &str) -> (&str, &str) {
    let bare = option.strip_prefix("--").or_else(|| option.strip_prefix('-')).unwrap_or(option);
    bare.split_at(bare.find('=').unwrap_or(bare.len()))
}

/// The definition of an option that is written in full, or as its short form.
fn definition<'a>(command: &'a Command, text: &str) -> Option<&'a Arg> {
    let name = split(text).0.replace('_', "-");
    command.get_arguments().find(|option| {
        let mut longs = option.get_all_aliases().unwrap_or_default().into_iter().chain(option.get_long());
        let is_short =
            !text.starts_with("--") && option.get_short().is_some_and(|short| name.chars().eq([short]));
        is_short || longs.any(|long| long.replace('_', "-") == name)
    })
}

/// Whether this is one of our options. `-o` is the output format only before a format: `qm migrate 100 hp2 -o` is `--online`.
fn is_written_in_full(command: &Command, text: &str, next: Option<&OsStr>) -> bool {
    let Some(option) = definition(command, text) else { return false };
    let (name, attached) = split(text);
    if name.len() > 1 || !takes_next(option) {
        return true;
    }
    let value = attached.strip_prefix('=').or(next.and_then(OsStr::to_str)).unwrap_or_default();
    let possible = option.get_possible_values();
    possible.is_empty() || possible.iter().any(|one| one.matches(value, false))
}

fn names(table: &'static [(&str, &str)], path: &str) -> Vec<&'static str> {
    table.iter().filter(|(command, _)| *command == path).flat_map(|(_, names)| names.split(' ')).collect()
}

/// The Proxmox subcommand that a word abbreviates.
fn subcommand(command: &Command, path: &str, word: &str) -> Result<Option<&'static str>, clap::Error> {
    let mut found = names(proxmox::SUBCOMMANDS, path);
    if command.find_subcommand(word).is_some() || found.contains(&word) {
        return Ok(None);
    }
    found.retain(|name| name.starts_with(word));
    match found[..] {
        [] | [_] => Ok(found.pop()),
        _ => Err(ambiguous(ErrorKind::InvalidSubcommand, &format!("command '{word}'"), &found)),
    }
}

/// The Proxmox option that `text` abbreviates, as `--name` or `--name=value`.
fn option(path: &str, text: &str) -> Result<Option<String>, clap::Error> {
    let comparable = |name: &str| name.to_ascii_lowercase().replace('_', "-");
    let (written, attached) = split(text);
    let prefix = comparable(written);
    if prefix.is_empty() {
        return Ok(None);
    }
    let mut found = names(proxmox::OPTIONS, path);
    let stem = prefix.trim_end_matches(|letter: char| letter.is_ascii_digit());
    if stem != prefix && found.iter().any(|name| name.strip_suffix('#') == Some(stem)) {
        return Ok(Some(format!("--{prefix}{attached}")));
    }
    let exact = found.iter().copied().find(|name| comparable(name) == prefix);
    found.retain(|name| exact.map_or_else(|| comparable(name).starts_with(&prefix), |exact| exact == *name));
    match found[..] {
        [] => Ok(None),
        [name] if !name.ends_with('#') => Ok(Some(format!("--{name}{attached}"))),
        _ => Err(ambiguous(ErrorKind::UnknownArgument, &format!("option '{written}'"), &found)),
    }
}

fn ambiguous(kind: ErrorKind, what: &str, candidates: &[&str]) -> clap::Error {
    let candidates = candidates.join(", ").replace('#', "N");
    clap::Error::raw(kind, format!("{what} is ambiguous; it could be {candidates}\n"))
}

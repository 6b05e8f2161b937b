//! Applies the [tables](manual) of Proxmox VE's commands before a command line is parsed: expands abbreviations (`pvecm e 1`,
//! `updatecerts -f`), binds booleans to their options, and drops or rejects what Quorate does not implement.
//!
//! A prefix is resolved among Proxmox VE's names only, so a command or option that Quorate adds never changes its meaning. A
//! name that is written in full always wins. Options match in any case, commands in lower case.

mod archive;
#[cfg(test)]
mod coverage;
mod guests;
mod manual;
mod proxmox;
mod storage;
mod walk;

use std::ffi::OsStr;

use clap::{Arg, Command, error::ErrorKind};

use self::manual::{Form, Gap, Manual};
pub(crate) use self::walk::expand;
use crate::output::OutputOptions;

const MANUALS: &[Manual] = &[proxmox::MANUAL, guests::MANUAL, storage::MANUAL, archive::MANUAL];

/// A command, and names that it has.
type Row = (&'static str, &'static str);

fn subcommands() -> impl Iterator<Item = Row> {
    MANUALS.iter().flat_map(|manual| manual.subcommands).copied()
}

fn options() -> impl Iterator<Item = Row> {
    MANUALS.iter().flat_map(|manual| manual.options).copied()
}

/// The gap that has this subcommand, or this option with its dashes.
fn gap(path: &str, text: &str) -> Option<(&'static Gap, Form)> {
    let is_meant = |(name, form): &(&str, Form)| match form {
        Form::Subcommand => *name == text,
        _ => text.starts_with('-') && comparable(name) == comparable(split(text).0),
    };
    let gaps = MANUALS.iter().flat_map(|manual| manual.gaps);
    gaps.filter(|gap| gap.commands.split('|').any(|command| command == path))
        .find_map(|gap| Some((gap, gap.names().find(is_meant)?.1)))
}

fn comparable(name: &str) -> String {
    name.to_ascii_lowercase().replace('_', "-")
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

fn names(table: impl Iterator<Item = Row>, path: &str) -> Vec<&'static str> {
    table.filter(|(command, _)| *command == path).flat_map(|(_, names)| names.split(' ')).collect()
}

/// The Proxmox subcommand that a word abbreviates.
fn subcommand(command: &Command, path: &str, word: &str) -> Result<Option<&'static str>, clap::Error> {
    let mut found = names(subcommands(), path);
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
    let (written, attached) = split(text);
    let prefix = comparable(written);
    if prefix.is_empty() {
        return Ok(None);
    }
    let mut found = names(options(), path);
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

/// The output option that `text` abbreviates. Every command has them, so its own names take precedence.
fn output_option(text: &str) -> Option<String> {
    let (written, attached) = split(text);
    let mut found = OutputOptions::NAMES.into_iter().filter(|name| name.starts_with(&comparable(written)));
    let name = found.next().filter(|_| written.len() > 1 && found.next().is_none())?;
    Some(format!("--{name}{attached}"))
}

fn ambiguous(kind: ErrorKind, what: &str, candidates: &[&str]) -> clap::Error {
    let candidates = candidates.join(", ").replace('#', "N");
    clap::Error::raw(kind, format!("{what} is ambiguous; it could be {candidates}\n"))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use clap::CommandFactory as _;

    use super::*;
    use crate::{archive, firewall, ha, pct, pvecm, pvesm, qm};

    fn program(name: &str) -> Command {
        let with_subcommands = [
            pvecm::Cli::command(),
            qm::Cli::command(),
            pct::Cli::command(),
            pvesm::Cli::command(),
            crate::pveum::Cli::command(),
            crate::pvenode::Cli::command(),
            crate::pveam::Cli::command(),
            crate::pvesr::Cli::command(),
            ha::Cli::command(),
            firewall::Cli::command(),
        ];
        let mut all = with_subcommands.into_iter().chain(archive::commands());
        let mut program = all.find(|program| program.get_name() == name).unwrap();
        program.build();
        program
    }

    fn expanded_by(program: &Command, line: &str) -> Result<String, String> {
        let (words, _) =
            expand(program, line.split(' ').map(OsString::from)).map_err(|error| error.to_string())?;
        Ok(words.join(OsStr::new(" ")).into_string().unwrap())
    }

    pub(super) fn program_of(line: &str) -> Command {
        program(line.split(' ').next().unwrap())
    }

    /// Each prefix that only one of the names has, with that name.
    fn unique_prefixes(names: &[&'static str]) -> Vec<(&'static str, &'static str)> {
        let plain = names.iter().copied().filter(|name| !name.ends_with('#'));
        let all = plain.flat_map(|name| (1..=name.len()).map(move |length| (&name[..length], name)));
        let spellings: Vec<String> = names.iter().map(|name| comparable(name)).collect();
        let is_unique =
            |prefix: String| spellings.iter().filter(|name| name.starts_with(&prefix)).count() == 1;
        all.filter(|(prefix, _)| is_unique(comparable(prefix))).collect()
    }

    #[test]
    fn every_unique_prefix_of_a_proxmox_command_means_that_command() {
        for (path, _) in subcommands() {
            let program = program_of(path);
            for (prefix, name) in unique_prefixes(&names(subcommands(), path)) {
                let full = format!("{path} {name}");
                let is_replaced = name == "help" || gap(path, name).is_some();
                let expected = if is_replaced { expanded_by(&program, &full) } else { Ok(full) };
                assert_eq!(expanded_by(&program, &format!("{path} {prefix}")), expected);
            }
        }
    }

    #[test]
    fn every_unique_prefix_of_a_proxmox_option_means_that_option() {
        let mut kept = Vec::new();
        for (path, _) in options() {
            let program = program_of(path);
            for (prefix, name) in unique_prefixes(&names(options(), path)) {
                for line in [format!("{path} -{prefix}"), format!("{path} --{prefix}")] {
                    let expanded = expanded_by(&program, &line);
                    if prefix != name
                        && expanded != expanded_by(&program, &format!("{path} --{name}"))
                        && !kept.contains(&line)
                    {
                        assert_eq!(expanded.as_ref(), Ok(&line));
                        kept.push(line);
                    }
                }
            }
        }
        // Released options of our own. `-v` and `-p` are the short forms of the same options.
        kept.retain(|line| !line.ends_with(" -v") && line != "pve-firewall simulate -p");
        let root = ["pct create -root", "pct create --root", "pct set -root", "pct set --root"];
        let others = ["pct restore -root", "pct restore --root", "pct clone -h"];
        let last = ["pvesm set -share", "pvesm set --share", "qmrestore -h"];
        assert_eq!(kept, [&root[..], &others[..], &last[..]].concat());
    }

    #[test]
    fn abbreviations_are_expanded_wherever_they_stand() {
        for (line, expected) in [
            ("pvecm --root n -o json e 1", "pvecm --root n -o json expected 1"),
            ("pvecm updatecerts -F", "pvecm updatecerts --force"),
            ("pvecm q s s -f=0 --n 10.0.0.0/8", "pvecm qdevice setup s --force=0 --network 10.0.0.0/8"),
            ("pvecm create lab -LINK1 a -v 2", "pvecm create lab --link1 a --votes 2"),
            ("qm mig 100 hp2 -o -o json", "qm migrate 100 hp2 --online -o json"),
            (
                "pvenode t li -err --outp yaml --noh",
                "pvenode task list --errors --output-format yaml --noheader",
            ),
            ("qm shu 100 -f", "qm shutdown 100 --forceStop"),
            (
                "qm cr 100 -mem 512 -start -args -cor --cor=2",
                "qm create 100 --memory 512 --start --args -cor --cores=2",
            ),
            ("pct set 101 -mem 64 -root local:8", "pct set 101 --memory 64 --rootfs local:8"),
            ("qm clone --full 100 101", "qm clone --full=1 100 101"),
            ("qm snapshot 100 s --vmstate yes", "qm snapshot 100 s --vmstate=1"),
            ("qm set 100 --onboot -prot 0 --kvm", "qm set 100 --onboot=1 --protection 0 --kvm=1"),
            ("qm guest exec 100 --pass-stdin 0 -- cat", "qm guest exec 100 --pass-stdin=0 -- cat"),
            ("qm stop --keepActive 100 -overrule 1", "qm stop 100"),
            ("qm suspend 100 --todisk 0", "qm suspend 100"),
            ("pct create 101 a -force -rest 1", "pct restore 101 a --force=1"),
            ("pct create 101 a --restore 0", "pct create 101 a"),
            ("pct create 101 a --description --restore", "pct create 101 a --description --restore"),
            ("pct help start --verbose 1", "pct start --help"),
            ("ha-manager cr n e e", "ha-manager crm-command node-maintenance enable e"),
        ] {
            assert_eq!(expanded_by(&program_of(line), line).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn our_own_names_and_all_values_are_left_alone() {
        for line in [
            "pvecm cfg s",
            "pvecm doc",
            "pvecm man",
            "pvecm create -- -v",
            "qm migrations",
            "pct exec 101 ls -k --keep-env",
            "qm guest exec 100 --pass-stdin true -t",
            "qm create 100 --description --ha-managed",
            "qm resi",
            "qm monitor 100 info -v",
            "qm migrate 100 hp2 -ojson",
            "qm snapshot 100 s --description d",
        ] {
            assert_eq!(expanded_by(&program_of(line), line).as_deref(), Ok(line));
        }
    }

    #[test]
    fn a_prefix_that_is_ambiguous_in_proxmox_is_rejected_even_if_we_have_only_one_of_the_names() {
        for (line, candidates) in [
            ("pct d 101", "delsnapshot, destroy, df"),
            ("pvecm ad hp1", "add, addnode"),
            ("pvecm add hp1 -f", "fingerprint, force"),
            ("qm set 100 --ne virtio", "netN"),
        ] {
            let error = expanded_by(&program_of(line), line).unwrap_err();
            assert!(error.contains(&format!("is ambiguous; it could be {candidates}\n")), "{error}");
        }
    }
}

//! Every documented name of the guest and storage tools is implemented, ignored with a warning, or rejected by name.

use std::{ffi::OsString, fs};

use clap::Command;
use quorate_formats::settings::{CONTAINER, VM};

use super::{Form, MANUALS, definition, expand, gap, options, subcommands, tests::program_of};

const PROGRAMS: [&str; 7] = ["qm", "pct", "vzdump", "qmrestore", "pvesm", "pvesr", "pveam"];
/// The options that commands take out of their `--KEY VALUE` pairs.
const AMONG_KEYS: [(&str, &str); 7] = [
    ("qm create", "archive bwlimit force live-restore pool start storage unique"),
    ("qm import", "dryrun format storage"),
    ("qm importovf", "dryrun format"),
    ("qm set", "delete digest force revert skiplock"),
    ("pct create", "password pool ssh-public-keys start storage"),
    ("pct restore", "force pool start storage unique"),
    ("pct set", "delete digest revert"),
];
const HEAD: &str = "# Unsupported commands and options

<!-- Generated from cli/src/prefix: UPDATE_DOCS=1 cargo nextest run -p quorate-cli coverage -->

`qm`, `pct`, `vzdump`, `qmrestore`, `pvesm`, `pvesr` and `pveam` implement the documented commands and options of Proxmox VE 9, except these.
An ignored option draws a warning; a rejected one fails the command before it changes anything. A boolean is listed with the value that
is affected. [Settings](settings.md) lists the configuration keys.

| command | name | treatment | effect or remedy |
|---|---|---|---|
";

fn command(path: &str) -> Command {
    let below = |command: Command, name: &str| command.find_subcommand(name).expect(path).clone();
    path.split(' ').skip(1).fold(program_of(path), below)
}

#[test]
fn every_documented_name_is_either_implemented_or_a_gap() {
    let is_covered = |(path, _): &(&str, &str)| PROGRAMS.contains(&path.split(' ').next().unwrap());
    let mut wrong = Vec::new();
    for (path, names) in subcommands().filter(is_covered) {
        let command = command(path);
        for name in names.split(' ').filter(|name| *name != "help") {
            if command.find_subcommand(name).is_some() == gap(path, name).is_some() {
                wrong.push(format!("{path} {name}"));
            }
        }
    }
    for (path, names) in options().filter(is_covered) {
        let (command, schema) = (command(path), if path.starts_with("qm") { &VM } else { &CONTAINER });
        for name in names.replace('#', "0").split(' ') {
            let is_key = |(of, others): &(&str, &str)| {
                *of == path && (schema.knows(name) || others.split(' ').any(|one| one == name))
            };
            let option = format!("--{name}");
            if (definition(&command, &option).is_some() || AMONG_KEYS.iter().any(is_key))
                == gap(path, &option).is_some()
            {
                wrong.push(format!("{path} {option}"));
            }
        }
    }
    assert_eq!(wrong, [""; 0]);
}

#[test]
fn every_gap_is_reported_by_name_and_is_in_the_reference() {
    let mut page = HEAD.to_owned();
    for gap in MANUALS.iter().flat_map(|manual| manual.gaps) {
        let written = |(name, form): (&str, Form)| match form {
            Form::Subcommand => name.to_owned(),
            Form::Value => format!("--{name} VALUE"),
            Form::Flag(usual) => format!("--{name} {}", u8::from(!usual)),
        };
        // That one selects another command.
        let uses: Vec<String> = gap.names().map(written).filter(|one| one != "--restore 1").collect();
        for path in gap.commands.split('|') {
            let program = program_of(path);
            for one in &uses {
                let message = match expand(&program, format!("{path} {one}").split(' ').map(OsString::from)) {
                    Ok((line, warnings)) if gap.is_harmless && line.len() == path.split(' ').count() => {
                        warnings.concat()
                    }
                    Err(error) if !gap.is_harmless => error.to_string(),
                    other => panic!("{path} {one}: {other:?}"),
                };
                let name = format!("'{path} {}", one.split(' ').next().unwrap());
                assert!(message.contains(&name) && message.contains(gap.note), "{name}: {message}");
            }
        }
        let (commands, uses) = (gap.commands.replace('|', "`, `"), uses.join("`, `").replace(" VALUE", ""));
        let treatment = if gap.is_harmless { "ignored" } else { "rejected" };
        page += &format!("| `{commands}` | `{uses}` | {treatment} | {} |\n", gap.note.replace('|', "\\|"));
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/unsupported-options.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(path, &page).unwrap();
    }
    assert!(fs::read_to_string(path).unwrap() == page, "{path} is stale; run this test with UPDATE_DOCS=1");
}

//! Prefixes, against the definitions of all programs.

use clap::CommandFactory as _;

use super::*;
use crate::{archive, firewall, ha, pct, pvecm, qm};

fn program(name: &str) -> Command {
    let with_subcommands = [
        pvecm::Cli::command(),
        qm::Cli::command(),
        pct::Cli::command(),
        ha::Cli::command(),
        firewall::Cli::command(),
    ];
    let mut all = with_subcommands.into_iter().chain(archive::commands());
    let mut program = all.find(|program| program.get_name() == name).unwrap();
    program.build();
    program
}

fn expanded_by(program: &Command, line: &str) -> Result<String, String> {
    let words = expand(program, line.split(' ').map(OsString::from)).map_err(|error| error.to_string())?;
    Ok(words.join(OsStr::new(" ")).into_string().unwrap())
}

fn program_of(line: &str) -> Command {
    program(line.split(' ').next().unwrap())
}

/// Each prefix that only one of the names has, with that name.
fn unique_prefixes(names: &[&'static str]) -> Vec<(&'static str, &'static str)> {
    let plain = names.iter().copied().filter(|name| !name.ends_with('#'));
    let all = plain.flat_map(|name| (1..=name.len()).map(move |length| (&name[..length], name)));
    all.filter(|(prefix, _)| names.iter().filter(|name| name.starts_with(prefix)).count() == 1).collect()
}

#[test]
fn every_unique_prefix_of_a_proxmox_command_means_that_command() {
    for (path, _) in proxmox::SUBCOMMANDS {
        let program = program_of(path);
        for (prefix, name) in unique_prefixes(&names(proxmox::SUBCOMMANDS, path)) {
            assert_eq!(expanded_by(&program, &format!("{path} {prefix}")), Ok(format!("{path} {name}")));
        }
    }
}

#[test]
fn every_unique_prefix_of_a_proxmox_option_means_that_option() {
    let mut kept = Vec::new();
    for (path, _) in proxmox::OPTIONS {
        let program = program_of(path);
        for (prefix, name) in unique_prefixes(&names(proxmox::OPTIONS, path)) {
            for line in [format!("{path} -{prefix}"), format!("{path} --{prefix}")] {
                let expanded = expanded_by(&program, &line).unwrap();
                if prefix != name && expanded != format!("{path} --{name}") && !kept.contains(&line) {
                    assert_eq!(expanded, line);
                    kept.push(line);
                }
            }
        }
    }
    // Released options of our own. `-v` and `-p` are the short forms of the same options.
    kept.retain(|line| !line.ends_with(" -v") && line != "pve-firewall simulate -p");
    let root = ["pct create -root", "pct create --root", "pct set -root", "pct set --root"];
    assert_eq!(kept, [&root[..], &["qmrestore -h"]].concat());
}

#[test]
fn abbreviations_are_expanded_wherever_they_stand() {
    for (line, expected) in [
        ("pvecm --root n -o json e 1", "pvecm --root n -o json expected 1"),
        ("pvecm updatecerts -F", "pvecm updatecerts --force"),
        ("pvecm q s s -f=0 --n 10.0.0.0/8", "pvecm qdevice setup s --force=0 --network 10.0.0.0/8"),
        ("pvecm create lab -LINK1 a -v 2", "pvecm create lab --link1 a --votes 2"),
        ("qm mig 100 hp2 -o -o json", "qm migrate 100 hp2 --online -o json"),
        ("qm shu 100 -f", "qm shutdown 100 --forceStop"),
        (
            "qm cr 100 -mem 512 -start -args -cor --cor=2",
            "qm create 100 --memory 512 --start --args -cor --cores=2",
        ),
        ("pct set 101 -mem 64 -root local:8", "pct set 101 --memory 64 --rootfs local:8"),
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

//! Properties of all schemas: no input causes a panic or superlinear time, and `limits.cfg` is read as in the first release.

#![allow(clippy::unwrap_used, reason = "a helper of tests fails them by panicking")]

use std::time::Duration;

use nix::time::ClockId;
use proptest::prelude::*;
use quorate_formats::{
    cidr::Cidr,
    credentials::{domains, shadow, tfa},
    datacenter::DatacenterConfig,
    guest::{Lease, VmConfig, config, references, session, settings},
    ha::{Groups, LocalLease, Resources, groups},
    limits::{Limits, LimitsError},
    paths::{self, GuestPath},
    settings::DATACENTER,
    storage::StorageConfig,
    syntax::{property, section, text},
    users::UserConfig,
    version,
};
use quorate_types::{GuestKind, Vmid};

use crate::syntax::seeded;

/// Gives a text to every reader, and to the writer where it is accepted.
fn read_as_everything(file: &str) {
    let (bytes, vmid) = (file.as_bytes(), Vmid::try_from(100).unwrap());
    if let Ok(config) = VmConfig::parse(bytes) {
        assert_eq!(
            VmConfig::parse(config.to_string().as_bytes()).unwrap().pending_keys(),
            config.pending_keys()
        );
        for kind in GuestKind::ALL {
            let _ = settings::of_next_start(kind, &config);
        }
        let _ = session::check_clone(vmid, &config);
    }
    let _ = (references::in_file(bytes), config::without_lock(file), config::current_entries(file).count());
    if let Ok(storages) = StorageConfig::parse(bytes) {
        assert!(storages.all().iter().all(|storage| storages.get(&storage.name).is_some()));
    }
    if let Ok(mut sections) = section::parse(file) {
        sections.iter_mut().for_each(|section| section.set("a", ""));
        section::remove_node(&mut sections, "a");
        assert_eq!(section::parse(&sections.to_string()).unwrap().len(), sections.len());
        assert_eq!(sections.remove_matching(|_| true), !section::parse(file).unwrap().is_empty());
        let _ = (Resources::parse(file).unwrap().all(), Groups::parse(file).unwrap().get("a"));
    }
    let datacenter = DatacenterConfig::parse(file);
    let _ = (datacenter.migration(), datacenter.migration_bwlimit(), datacenter.shutdown_policy());
    let mut users = UserConfig::parse(bytes);
    users.remove("a@pve");
    assert!(!users.has_user("a@pve"));
    let _ =
        (DATACENTER.check_lines(file), Limits::parse(bytes), Lease::parse(bytes), LocalLease::parse(file));
    let _ = (file.parse::<Cidr>(), GuestPath::parse(file), groups::nodes(file), property::size(file));
    let _ = (shadow::with_hash(file, "a", None), shadow::hash_of(file, "a"), shadow::check(file));
    let _ = (tfa::users_with_factor(bytes), domains::requires_factor(bytes, "pve"));
    let _ = (text::percent_decode(file), version::too_old(file, file));
}

/// The CPU time for reading a file, which does not depend on the host's load.
fn cost(file: &str) -> Duration {
    let now = || Duration::from(ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap());
    let start = now();
    read_as_everything(file);
    now() - start
}

#[test]
fn large_files_are_read_in_linear_time() {
    for (head, item) in [
        ("", "#\n\nvm: sN\n"),
        ("vm: a\n", "\t#\n\ta N\n"),
        ("migration: ", "kN=1,"),
        ("", "kN: 1\n"),
        ("", "acl:1:/N:a@pve,b@pve:X:\n"),
    ] {
        let file = |count: u32| {
            (0..count)
                .fold(head.to_owned(), |file, number| file + &item.replace('N', &format!("{number:04}")))
        };
        let (small, large) = (cost(&file(250)), cost(&file(8000)));
        // 32 times the input: linear work grows by 32, quadratic work by 1024.
        assert!(large < small * 160, "{small:?} and {large:?} for {item:?}");
    }
}

#[test]
fn a_guest_path_is_parsed_as_it_was_built() {
    for kind in GuestKind::ALL {
        let guest = GuestPath { node: "n1", kind, vmid: Vmid::try_from(100).unwrap() };
        assert_eq!(GuestPath::parse(&paths::guest_config(guest.node, kind, guest.vmid)), Some(guest));
    }
    for other in
        ["nodes//lxc/100.conf", "nodes/a/lxc/99.conf", "nodes/a/b/lxc/100.conf", "nodes/a/lxc/100.conf/x"]
    {
        assert_eq!(GuestPath::parse(other), None, "{other}");
    }
}

/// The reader of release 709f926, as the oracle. The error is the line number and whether `file` is too large.
fn limits_of_first_release(text: &str) -> Result<[usize; 3], (usize, bool)> {
    let bytes = |text: &str| {
        let (digits, shift) = match text.as_bytes().last()? {
            b'K' => (&text[..text.len() - 1], 10),
            b'M' => (&text[..text.len() - 1], 20),
            b'G' => (&text[..text.len() - 1], 30),
            _ => (text, 0),
        };
        digits.parse::<usize>().ok()?.checked_mul(1 << shift)
    };
    let mut limits = [1 << 20, 128 << 20, 262_144];
    for (index, text) in text.lines().map(str::trim).enumerate() {
        if text.is_empty() || text.starts_with('#') {
            continue;
        }
        let bad = (index + 1, false);
        let (key, value) = text.split_once(':').ok_or(bad)?;
        match key.trim_end() {
            "file" => limits[0] = bytes(value.trim()).ok_or(bad)?,
            "total" => limits[1] = bytes(value.trim()).ok_or(bad)?,
            "entries" => limits[2] = value.trim().parse().map_err(|_| bad)?,
            _ => return Err(bad),
        }
        if limits[0] > 4 << 20 {
            return Err((index + 1, true));
        }
    }
    Ok(limits)
}

#[test]
fn limits_cfg_is_read_exactly_as_by_the_first_release() {
    let starts = ["", " ", "\u{feff}", "\u{a0}", "#", "\n\n", "file: 5M\n", "total: 1\r\n", "file:1\r"];
    let keys = ["file:", "file \t: ", "total:\u{a0}", "entries: ", "File: ", "new: ", ":", "file ", ""];
    let values =
        ["", "0", "+4M", "4194305", "4096K", "4k", "4 M", "1G", "99999999999G", "-1", "1,", "1 # a", "1:1"];
    for start in starts {
        for text in keys.iter().flat_map(|key| values.map(|value| format!("{start}{key}{value} \r\n"))) {
            let read = match Limits::parse(text.as_bytes()) {
                Ok(limits) => {
                    assert_eq!(Limits::parse(limits.print().as_bytes()), Ok(limits));
                    Ok([limits.file, limits.total, limits.entries])
                }
                Err(LimitsError::Line { line, .. }) => Err((line, false)),
                Err(LimitsError::File { line }) => Err((line, true)),
                Err(LimitsError::Text | LimitsError::LineEnds) => Err((0, false)),
            };
            assert_eq!(read, limits_of_first_release(&text), "{text:?}");
        }
    }
    assert_eq!(Limits::parse(&[b'#'; 4096]), Ok(Limits::default()));
    for bad in [&[b'#'; 4097][..], b"#\xff"] {
        assert_eq!(Limits::parse(bad), Err(LimitsError::Text));
    }
}

/// Pieces of all formats, so that random files get past the first line.
#[rustfmt::skip]
const TOKENS: &[&str] = &[
    "\n", "\n", "\n", "\r\n", "\r", "\n\t", " ", ":", ": ", ",", "=", ";", "#", "%", "/", "[", "]", "\u{feff}", "\u{a0}", "é", "\0", "a", "1", "100",
    "vm: 100", "group: a", "dir: a", "nodes ", "[PENDING]", "[a]", "delete: ", "scsi0: ", "net0: ", "rootfs: ", "memory: ", "virtio",
    "local:100/a.raw", "migration: ", "network=10.0.0.0/8", "bwlimit: default=", "user:a@pve:", "acl:1:/:a@pve:", "file: ", "4M",
];

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..seeded() })]

    #[test]
    fn no_file_causes_a_panic(tokens in prop::collection::vec(prop::sample::select(TOKENS), 0..14)) {
        read_as_everything(&tokens.concat());
    }
}

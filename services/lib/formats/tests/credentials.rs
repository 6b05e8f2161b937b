//! The files of password hashes and second factors.

use std::collections::BTreeSet;

use proptest::prelude::*;
use quorate_formats::credentials::{
    shadow::{check, hash_of, with_hash},
    tfa::users_with_factor,
};

use crate::syntax::seeded;

#[test]
fn a_line_is_replaced_and_others_stay() {
    let shadow = "alice:$5$a$b:\nbob:$5$c$d:\n";
    assert_eq!(hash_of(shadow, "alice"), Some("$5$a$b"));
    assert_eq!(hash_of(shadow, "ali"), None);
    let changed = with_hash(shadow, "alice", Some("$y$x"));
    assert_eq!(changed, "bob:$5$c$d:\nalice:$y$x:\n");
    assert_eq!(with_hash(&changed, "alice", None), "bob:$5$c$d:\n");
}

#[test]
fn a_line_that_grants_nothing_is_reported_without_its_hash() {
    for shadow in ["a:H:\n", "a:H", "a:H: \r\n", "a:H:\r", "\t a:H:\n", "# note\n\na:H::\n"] {
        assert_eq!((hash_of(shadow, "a"), check(shadow)), (Some("H"), Vec::new()), "{shadow:?}");
    }
    for shadow in
        ["\u{feff}a:H:\n", "a :H:\n", "a: H:\n", " a:H\n", "a:H:x:\n", "b:H:\ra:H:\n", "a:H:\rb:H:\r"]
    {
        assert_eq!(hash_of(shadow, "a"), None, "{shadow:?}");
        let found = check(shadow)[0].to_string();
        assert_eq!(found, "line 1: ignored: expected 'NAME:HASH:', without blanks or a byte order mark");
    }
    assert!(check("a:H:\na:I:\n")[0].to_string().starts_with("line 2: repeated"));
}

/// The hash that the first release verified.
fn of_first_release<'a>(shadow: &'a str, user: &str) -> Option<&'a str> {
    let found =
        shadow.lines().filter_map(|line| line.trim_end().split_once(':')).find(|(name, _)| *name == user);
    let hash = found?.1.trim_end_matches(':');
    (!hash.is_empty() && hash.chars().all(|letter| letter.is_ascii_alphabetic())).then_some(hash)
}

/// Proxmox VE trims each line, requires a final colon and no blanks, and takes the last line of a user.
fn of_proxmox<'a>(shadow: &'a str, user: &str) -> Option<&'a str> {
    let lines = shadow.split('\n').map(str::trim_ascii).filter(|line| !line.contains(char::is_whitespace));
    let mut own = lines.filter_map(|line| line.strip_prefix(user)?.strip_prefix(':')?.strip_suffix(':'));
    own.rfind(|rest| !rest.is_empty())?.split(':').next()
}

const SHADOW: &str = "([ \u{feff}]?[ab] ?: ?[HIJ]?(:|:|::|:x:|) ?(\n|\n|\r\n|\r)){0,4}";

proptest! {
    #![proptest_config(ProptestConfig { cases: 1024, ..seeded() })]

    #[test]
    fn nobody_loses_a_login_and_nobody_gains_one_that_proxmox_ve_denies(shadow in SHADOW) {
        let hash = hash_of(&shadow, "a");
        match of_first_release(&shadow, "a") {
            Some(before) => prop_assert_eq!(hash, Some(before)),
            None => prop_assert!(hash.is_none() || hash == of_proxmox(&shadow, "a")),
        }
    }

    #[test]
    fn a_hash_is_read_as_it_was_written(shadow in SHADOW, hash in "[$./a-z0-9]{1,8}") {
        let changed = with_hash(&shadow, "a", Some(&hash));
        prop_assert_eq!(hash_of(&changed, "a"), Some(hash.as_str()));
        let removed = with_hash(&changed, "a", None);
        prop_assert_eq!(hash_of(&removed, "a"), None);
        // Each edit repairs CR line ends and a leading byte order mark, also for Proxmox VE.
        if shadow.contains('\n') && !shadow.starts_with('\u{feff}') && !changed.starts_with('\u{feff}') {
            prop_assert_eq!(hash_of(&removed, "b"), hash_of(&shadow, "b"));
        }
    }

    #[test]
    fn every_user_of_an_old_tfa_cfg_has_a_factor(
        users in prop::collection::btree_set("[a-c]{1,2}@pve", 0..4),
        end in " ?(\n|\r\n|\r)",
    ) {
        let records: Vec<String> = users.iter().map(|user| format!(" {user}:oath:e30={end}")).collect();
        let file = format!("\u{feff}# factors{end}{}", records.concat());
        prop_assert_eq!(users_with_factor(file.as_bytes()), Some(users));
    }
}

#[test]
fn a_record_behind_a_cr_makes_an_old_tfa_cfg_invalid() {
    for file in ["a@pve:oath:e30=\rb@pve:oath:e30=\n", "# note\rb@pve:oath:e30=\n"] {
        assert_eq!(users_with_factor(file.as_bytes()), None::<BTreeSet<String>>, "{file:?}");
    }
}

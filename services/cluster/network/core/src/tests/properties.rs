//! Properties of arbitrary files and edits.

use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

use super::*;
use crate::{Needs, check, diff, list, settings::SETTINGS, syntax::File};

const SPECIAL: &str =
    r"([ \t\r\n\\#%:./é\x{85}\x{a0}\x{feff}]|\$\{1\}|<%|\nup x|\nsource x|iface |auto |eth1|9){0,4}";
const SCRIPTS: &[&str] = &[
    "bridge vmbr2 bridge_ports=eth4 comments=x",
    "bridge vmbr3 cidr6=fd00:3::1/64 gateway6=fe80::1",
    "bond bond1 slaves=eth4 bond-primary=eth4",
    "vlan vlan7 vlan-raw-device=eth1 cidr=10.7.0.1/16",
    "vlan san vlan-raw-device=eth1 vlan-id=8 mtu=1400",
    "convert vmbr0",
    "delete vmbr0",
    "delete bond0",
    "delete eth0",
    "set bond0 bond_mode=balance-xor bond_xmit_hash_policy=layer3+4",
    "set eth0 cidr=192.0.2.12/25",
    "set eth0 cidr6=",
    "set eth1 autostart=0 mtu=9000",
    "set eth1 autostart=1 cidr6=fd00::1/64",
    "set vmbr0 method=dhcp cidr= gateway= cidr6=",
    "set vmbr1 cidr=10.3.0.1/24 bridge_vids=5,7-9",
];

/// A valid edit, often with special text in its comment, its name or a value.
pub(super) fn any_edit() -> impl Strategy<Value = Edit> {
    (select(SCRIPTS), 0..6, SPECIAL).prop_map(|(script, place, text)| {
        let mut edit = edits(script).remove(0);
        match place {
            0 => edit.name.push_str(&text),
            1 => edit.settings.values_mut().take(1).for_each(|value| value.push_str(&text)),
            2 | 3 => edit.settings.extend([("comments".to_owned(), format!("a{text}"))]),
            _ => {}
        }
        edit
    })
}

fn damaged_file() -> impl Strategy<Value = String> {
    let lines: Vec<_> =
        [FRESH, NODE].iter().flat_map(|text| text.split_inclusive('\n')).map(str::to_owned).collect();
    let insertion = prop_oneof![3 => select(lines), 1 => SPECIAL];
    (select(&[FRESH, NODE][..]), vec((0..26usize, insertion), 0..4)).prop_map(|(text, insertions)| {
        let mut lines: Vec<_> = text.split_inclusive('\n').collect();
        insertions.iter().for_each(|(index, text)| lines.insert(*index % (lines.len() + 1), text));
        lines.concat()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn any_text_is_read_without_loss(text in prop_oneof![damaged_file(), vec(SPECIAL, 0..9).prop_map(|it| it.concat())]) {
        prop_assert_eq!(&File::parse("", &text).text(), &text);
        let (old, new) = (parse(NODE), parse(&text));
        prop_assert_eq!(diff(&old, &new).is_empty(), text == NODE);
        prop_assert!(list(&old, &new, &host()).len() >= 8);
        for problem in check(&old, &new, &host(), &Needs::default()) {
            prop_assert!((1..=text.lines().count()).contains(&(problem.line as usize)), "{problem}");
        }
    }

    #[test]
    fn an_edit_sets_its_values_and_leaves_the_rest(text in damaged_file(), edits in vec(any_edit(), 1..8)) {
        let mut config = parse(&text);
        for edit in edits {
            let new = match config.edit(std::slice::from_ref(&edit), &host()) {
                Ok(new) => new,
                Err(error) => {
                    // The check of the result, which names no interface, must never be needed.
                    prop_assert!(error.message.starts_with("interface") || config.read_only_reason().is_some(), "{error}");
                    continue;
                }
            };
            let is_edited = |name: &str| name == edit.name || (edit.action == Action::Convert && name == "eth0");
            let others = |config: &Config| {
                let mut all = config.interfaces();
                all.retain(|it| !is_edited(&it.name));
                for it in &mut all {
                    // Whether a comment is a description depends on the stanza after it.
                    it.settings.remove("comments");
                    it.line = 0;
                }
                all
            };
            prop_assert_eq!(others(&new), others(&config));
            for mark in ["%", "${", "\\"] {
                prop_assert!(new.text().matches(mark).count() <= config.text().matches(mark).count());
            }
            for setting in SETTINGS {
                if let Some(value) = edit.settings.get(setting.key).filter(|value| !value.trim().is_empty()) {
                    prop_assert_eq!(Ok(setting.read(&new.definitions()[&*edit.name])), setting.parse(value));
                }
            }
            config = new;
        }
    }
}

//! The shared syntaxes: what is written is read back, and an edit keeps the rest of the file.

use proptest::{prelude::*, test_runner::RngSeed};
use quorate_formats::syntax::{
    key_value::{self, KeyValueFile},
    property::{self, Properties, PropertyError},
    record::{self, Record},
    section::{self, Section, SectionConfig},
    text,
};

/// The same cases in every run.
pub(crate) fn seeded() -> ProptestConfig {
    ProptestConfig {
        rng_seed: RngSeed::Fixed(22),
        cases: 128,
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

/// A file as an editor on Windows and a careless hand would leave it.
fn as_typed(text: &str) -> String {
    format!("\u{feff}{}", text.replace('\n', " \t\r\n"))
}

/// The sections without their comments and line numbers.
fn content(config: &SectionConfig) -> Vec<String> {
    config
        .iter()
        .map(|section| format!("{}: {} {:?}", section.kind, section.name, section.settings))
        .collect()
}

fn comments(text: &str) -> Vec<&str> {
    text.lines().map(str::trim).filter(|line| line.starts_with('#')).collect()
}

const SECTIONS: &str =
    "((vm|ct): ?10[0-2]\n(([ \t]{1,2}[a-c]( [a-c :#]{1,4})?|[\t ]?#[a-c ]{0,3}|)\n){0,5}){0,4}";

#[test]
fn a_section_config_is_rewritten_with_its_comments_and_unknown_keys() {
    let text = "# header\n\n# web\nvm: 100\n\t# why\n\tstate started\n#\tgroup a\n\tnew-thing 7\n\t# last\n\n\
                future: x\n\tcomment two words\n\n# end\n";
    let mut config = section::parse(text).unwrap();
    assert_eq!(config.to_string(), text);
    assert_eq!(config[0].entries().collect::<Vec<_>>(), [("state", "started"), ("new-thing", "7")]);

    config[0].set("state", "");
    assert_eq!(config.to_string(), text.replace("\tstate started\n", ""));
    assert!(config.remove_matching(|section| section.name == "100"));
    config.find_or_insert(|_| false, Section::new("vm", "101")).set("comment", "a\nvm: 102");
    assert_eq!(
        config.to_string(),
        "# header\n\nfuture: x\n\tcomment two words\n\n# end\n\nvm: 101\n\tcomment a vm: 102\n"
    );
}

#[test]
fn an_invalid_line_of_a_section_config_is_named() {
    let error = section::parse("vm: 100\nnonsense\n").unwrap_err();
    assert_eq!(error.to_string(), "line 2: 'nonsense' is neither 'TYPE: NAME' nor an indented setting");
    assert!(section::parse("\tstate started\n").is_err(), "a setting before the first header");
}

#[test]
fn a_removed_node_leaves_every_list_that_names_another() {
    let text =
        "dir: a\n\tnodes n1, n2\n\ngroup: b\n\tnodes n2:3;n22:1\n\ndir: c\n\tnodes n2\n\tcomment n1,n2\n";
    let mut config = section::parse(text).unwrap();
    assert!(section::remove_node(&mut config, "n2"));
    assert_eq!(config.to_string(), text.replace("n1, n2", "n1").replace("n2:3;", ""));
    assert!(!section::remove_node(&mut config, "n2"));
}

#[test]
fn the_default_key_of_a_property_string_may_be_omitted_once() {
    let properties = Properties::parse("size=32G,local:1", Some("file")).unwrap();
    assert_eq!(properties.to_string(), "file=local:1,size=32G");
    assert!(matches!(Properties::parse("a,b", Some("file")), Err(PropertyError::Duplicate { .. })));
    assert!(matches!(Properties::parse("a", None), Err(PropertyError::NoKey { .. })));
    assert!(matches!(Properties::parse("=a", Some("x")), Err(PropertyError::NoKey { .. })));
}

#[test]
fn a_boolean_has_several_spellings() {
    let properties = Properties::parse("a=1,b=OFF,c=7", None).unwrap();
    assert_eq!(properties.boolean("a", false), Ok(true));
    assert_eq!(properties.boolean("b", true), Ok(false));
    assert_eq!(properties.boolean("d", true), Ok(true));
    assert!(properties.boolean("c", true).is_err());
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn a_section_config_is_read_as_it_was_written(text in SECTIONS) {
        let config = section::parse(&text).unwrap();
        let printed = config.to_string();
        let again = section::parse(&printed).unwrap();
        prop_assert_eq!(content(&again), content(&config));
        prop_assert_eq!(&again.to_string(), &printed);
        prop_assert_eq!(comments(&printed), comments(&text));
        prop_assert_eq!(section::parse(&as_typed(&text)), Ok(config));
    }

    #[test]
    fn a_setting_is_read_as_it_was_set(text in SECTIONS, key in "[a-c]", value in "[a-c :#\t\r\n]{0,6}") {
        let mut config = section::parse(&text).unwrap();
        config.find_or_insert(|section| section.name == "100", Section::new("vm", "100")).set(&key, &value);
        let printed = config.to_string();
        let again = section::parse(&printed).unwrap();
        prop_assert_eq!(content(&again), content(&config));
        prop_assert_eq!(comments(&printed), comments(&text));
        let read = again.iter().rfind(|section| section.name == "100").unwrap().get(&key);
        prop_assert_eq!(read.unwrap_or_default(), text::single_line(&value));
    }

    #[test]
    fn a_key_value_edit_changes_only_its_key(
        text in "( ?(#|[a-c] ?:)?[a-c :]{0,4}\n){0,6}",
        value in "[a-c :#\r\n]{0,6}",
    ) {
        let mut file = KeyValueFile::parse(&text);
        prop_assert_eq!(&KeyValueFile::parse(&as_typed(&text)), &file);
        prop_assert_eq!(file.get("a"), key_value::get(&text, "a"));
        file.set("a", &value);
        let printed = file.to_string();
        let expected = text::single_line(&value);
        prop_assert_eq!(key_value::get(&printed, "a"), Some(expected.as_str()));
        prop_assert_eq!(&KeyValueFile::parse(&printed), &file);
        let mut original = KeyValueFile::parse(&text);
        original.remove("a");
        file.remove("a");
        prop_assert_eq!(file, original);
    }

    #[test]
    fn a_property_string_is_read_as_it_was_written(
        options in prop::collection::btree_map("[a-c]{1,2}", "[a-c:/=;]{1,4}", 0..5),
    ) {
        let typed: String = options.iter().rev().map(|(key, value)| format!(" {key} = {value} ,")).collect();
        let properties = Properties::parse(&typed, None).unwrap();
        prop_assert!(properties.iter().eq(options.iter().map(|(key, value)| (&**key, &**value))));
        prop_assert_eq!(Properties::parse(&properties.to_string(), None), Ok(properties));
    }

    #[test]
    fn replacing_a_value_by_itself_changes_nothing(text in "[aé=, \u{a0}]{0,12}") {
        prop_assert_eq!(&property::replace_values(&text, |part| Some(part.value.to_owned())), &text);
    }

    #[test]
    fn a_size_is_read_as_it_was_written(number in any::<u64>(), shift in 0..48_u32) {
        prop_assert_eq!(property::size(&property::print_size(number << shift)), Some(number << shift));
    }

    #[test]
    fn free_text_survives_in_a_record(comment in "[a%:4é\t\n ]{0,8}", other in prop::collection::vec(11_u8.., 0..8)) {
        let mut records = record::parse(&[b"x", &other[..], b"\n"].concat());
        records.push(Record::new(&["user", "", "1"]).with_field(1, &format!("<{}", text::percent_encode(&comment))));
        prop_assert_eq!(&record::parse(&record::print(&records)), &records);
        let line = records[1].text();
        prop_assert_eq!(text::percent_decode(record::fields(&line).nth(1).unwrap()), format!("<{comment}"));
    }
}

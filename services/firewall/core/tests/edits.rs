//! An edit changes only its own line, and is rejected if it adds an error or exceeds a limit.

use firewall_core::{
    edit::{
        Change, Document, Edit, EditError,
        Operation::{
            self, Add, CreateSection, Delete, DeleteSection, Move, PurgeSection, SetOptions, Update,
            UpdateSection,
        },
        SectionKind::{self, Aliases, Group, IpSet, Options, Rules},
    },
    file::{File, Kind, decode},
    keeper::CLUSTER_FILE,
};
use proptest::{prelude::*, test_runner::RngSeed};

use crate::support;

const GUEST: &str = "firewall/100.fw";
const FILE: &str = "# head\n[options]\nenable:0 # why\nfuture: 1\n[ALIASES]\nOffice 10.0.0.0/8\n\n[ipset Lan] # set\n10.1.1.1/32\n\
    [FUTURE]\nkept\n[RULES]\n# first\n  in  ssh(accept) --source office  #a#b\nnonsense\n[group web]\nIN DROP\n";

/// `target` is `NAME/SELECTOR`, and `fields` is `KEY=VALUE;...`.
fn edit(operation: Operation, kind: SectionKind, target: &str, fields: &str) -> Edit {
    let (name, key) = target.split_once('/').unwrap_or((target, ""));
    let fields = fields.split(';').filter_map(|field| field.split_once('='));
    let fields = fields.map(|(name, value)| (name.into(), value.into())).collect();
    Edit {
        operation,
        kind,
        name: name.into(),
        position: key.parse().ok(),
        key: key.into(),
        fields,
        digest: String::new(),
    }
}

fn change(path: &str, content: impl AsRef<[u8]>, edit: &Edit) -> Result<Change, EditError> {
    let before = Document::new(content.as_ref());
    let mut change = Change { path: path.into(), after: before.clone(), before };
    edit.apply(&mut change.after)?;
    change.check("", &support::facts(), false).map(|()| change)
}

#[test]
fn a_repeated_addition_is_rejected_unless_its_sender_has_seen_the_rule() {
    for position in ["/0", "/1", ""] {
        let mut add = edit(Add, Rules, position, "type=in;action=DROP;comment=c");
        let once = change(GUEST, "[RULES]\nIN ACCEPT\nOUT ACCEPT\n", &add).unwrap().after;
        assert!(matches!(change(GUEST, once.to_bytes(), &add), Err(EditError::Exists(_))), "{position}");
        add.digest = once.sections().iter().find(|section| section.kind == Rules).unwrap().digest();
        change(GUEST, once.to_bytes(), &add).unwrap();
    }
}

#[test]
fn other_lines_keep_their_bytes_in_every_encoding() {
    let rule = "  in  ssh(accept) --source office  #a#b\n";
    let (both, swapped) = (format!("{rule}nonsense\n"), format!("nonsense\n{rule}"));
    for (edit, old, new) in [
        (
            edit(Add, Rules, "/0", "type=out;action=DROP;proto=tcp;dport=1, 2;comment=[x]"),
            "# first",
            "OUT DROP -p tcp -dport 1,2 # [x]\n# first",
        ),
        (edit(Update, Rules, "/0", "enable=0;source="), rule, "|IN ssh(ACCEPT) #a#b\n"),
        (edit(Update, Rules, "/1", "text=IN DROP"), "nonsense", "IN DROP"),
        (edit(Move(9), Rules, "/0", ""), both.as_str(), swapped.as_str()),
        (edit(Delete, Rules, "/0", ""), rule, ""),
        (
            edit(SetOptions, Options, "", "enable=1;policy_in=REJECT;ebtables="),
            ":0 # why\nfuture: 1",
            ": 1 # why\nfuture: 1\npolicy_in: REJECT",
        ),
        (edit(Update, Aliases, "/OFFICE", "cidr=::1"), "10.0.0.0/8", "::1"),
        (edit(Update, IpSet, "lan/10.1.1.1", "nomatch=1"), "10.1.1.1", "!10.1.1.1"),
        (edit(UpdateSection, IpSet, "lan", "name=wan"), "ipset Lan", "IPSET wan"),
        (edit(PurgeSection, IpSet, "lan", ""), "\n[ipset Lan] # set\n10.1.1.1/32\n", ""),
        (edit(CreateSection, Group, "db", "comment=c"), "IN DROP\n", "IN DROP\n\n[GROUP db] # c\n"),
    ] {
        let expected = FILE.replace(old, new);
        for (start, end) in [(&b""[..], "\n"), (b"\xef\xbb\xbf", "\r\n"), (b"#\xe9", "\r")] {
            let encode = |text: &str| [start, text.replace('\n', end).as_bytes()].concat();
            let found = change(CLUSTER_FILE, encode(FILE.trim_end()), &edit).unwrap().after.to_bytes();
            assert!(found == encode(&expected), "{edit:?}: {:?}", decode(&found));
        }
        let wide: Vec<u8> = format!("\u{feff}{FILE}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(change(CLUSTER_FILE, wide, &edit).unwrap().after.to_bytes(), expected.as_bytes());
    }
}

#[test]
fn a_rejection_names_its_cause_and_its_field() {
    let rule = |fields: &str| edit(Add, Rules, "", &format!("type=in;action=DROP;{fields}"));
    for (edit, cause, blamed) in [
        (rule("dport=22"), "ports require", "proto"),
        (rule("proto=tcp;sport=70000;dport=22"), "70000", "sport"),
        (rule("source=office;dest=+none"), "unknown set", "dest"),
        (rule("source=::1 -log info"), "one word", "source"),
        (rule("comment=a\nIN ACCEPT"), "one line", "comment"),
        (rule("text=[OPTIONS]"), "a rule", "text"),
        (rule("port=1"), "unknown field", "port"),
        (edit(SetOptions, Options, "", "policy_in=NO"), "invalid value", "policy_in"),
        (edit(CreateSection, IpSet, "1st", ""), "invalid name", ""),
        (edit(CreateSection, IpSet, "LAN", ""), "already exists", ""),
        (edit(Add, IpSet, "lan", "cidr=10.1.1.1"), "already exists", ""),
        (edit(DeleteSection, Group, "web", ""), "not empty", ""),
        (edit(PurgeSection, Rules, "", ""), "does not apply", "kind"),
        (edit(Delete, Aliases, "/office", ""), "still used", ""),
        (edit(Delete, Rules, "/2", ""), "no rule at position 2", ""),
        (Edit { digest: "0".into(), ..rule("") }, "have changed", ""),
    ] {
        let error = change(CLUSTER_FILE, FILE, &edit).unwrap_err();
        assert!(error.to_string().contains(cause), "{edit:?}: {error}");
        let field = if let EditError::Invalid { field, .. } = error { field } else { None };
        assert_eq!(field.unwrap_or_default(), blamed, "{edit:?}");
    }
}

#[test]
fn a_disabled_rule_keeps_its_ip_set_in_use() {
    let (set, rule) = ("[IPSET lan]\n10.1.1.1\n", "[RULES]\n |IN DROP -source +lan\n");
    let in_use = |file: &str| Err(EditError::InUse { name: "lan".into(), file: file.into() });
    let purge = edit(PurgeSection, IpSet, "lan", "");
    for path in [CLUSTER_FILE, GUEST] {
        assert_eq!(change(path, format!("{set}{rule}"), &purge).map(drop), in_use(path));
    }
    let purged = change(CLUSTER_FILE, set, &purge).unwrap();
    assert_eq!(purged.check_others(&[(GUEST.into(), rule.into())], &support::facts()), in_use(GUEST));
}

#[test]
fn a_file_at_a_limit_can_shrink_but_not_grow() {
    // The guest has two NICs.
    for (lines, cause) in [
        ("IN DROP\n".repeat(1000), "2000 rules"),
        (format!("IN DROP\n#{}\n", "x".repeat(40_000)), "32 KiB"),
        ("x\n".repeat(100), "too many errors"),
    ] {
        let file = format!("[RULES]\n{lines}");
        let error = change(GUEST, &file, &edit(Add, Rules, "", "type=in;action=REJECT")).unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
        change(GUEST, &file, &edit(Delete, Rules, "/0", "")).unwrap();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(48), ..ProptestConfig::default() })]

    #[test]
    fn a_value_is_rejected_or_reads_back_as_one_field(
        name in "comment|source|iface",
        value in "(net0|::1)(| |#|\n|\r|\u{85}|\u{200b}|\\]|é| -log info|\\[OPTIONS\\]){0,2}",
    ) {
        let edit = edit(Add, Rules, "", &format!("type=in;action=DROP;enable=1;{name}={value}"));
        if let Ok(Change { after, .. }) = change(GUEST, "", &edit) {
            let mut expected = edit.fields;
            expected.insert(name, value.trim().to_owned());
            let entries = after.sections().into_iter().flat_map(|section| section.entries);
            prop_assert_eq!(entries.map(|entry| entry.fields).collect::<Vec<_>>(), [expected]);
            prop_assert_eq!(File::parse(Kind::Guest, "", &decode(&after.to_bytes())).rules.len(), 1);
        }
    }

    #[test]
    fn an_accepted_rule_is_one_more_rule_for_the_parser(
        text in "((\\[RULES\\]|\\[rules|\\[X\\]|\\[IPSET a\\]|IN DROP|#|x|\u{feff}|)(\n|\n|\r\n|\r| )){0,8}",
        position in 0..3,
    ) {
        let count = |text: &str| File::parse(Kind::Guest, "", text).rules.len();
        if let Ok(done) = change(GUEST, &text, &edit(Add, Rules, &format!("/{position}"), "type=out;action=DROP")) {
            prop_assert_eq!(count(&decode(&done.after.to_bytes())), count(&text) + 1);
        }
    }
}

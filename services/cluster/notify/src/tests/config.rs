//! Reading, matching, editing and templates.

use jiff::tz::TimeZone;
use proptest::{prelude::*, test_runner::RngSeed};
use quorate_proto::cluster::v1::SendNotificationRequest;

use super::*;
use crate::{
    config::Config,
    edit::{
        Action::{self, Create, Delete, Update},
        Edit,
    },
    template::{Escape, Secrets, render},
};

const PUBLIC: &str = "# ours\nsmtp: s\n\tserver a.invalid\n\tusername u\n\tfrom-address a@b.org\n\tmailto c@d.org\n\n\
    gotify: g\n\tserver https://a.invalid\n\nwebhook: w\n\turl https://{{ secrets.host }}/{{ secrets.key }}\n\n\
    matcher: m\n\ttarget s\n\ttarget g\n";
const PRIVATE: &str = "smtp: s\n\tpassword hunter2\n\ngotify: g\n\ttoken hunter2\n\ngotify: orphan\n\ttoken hunter2\n\n\
    webhook: w\n\tsecret name=host,value=YQ==\n\tsecret name=key,value=aHVudGVyMg==\n";

fn parse(public: &str) -> Config {
    Config::parse(sources(public, PRIVATE)).unwrap()
}

fn change(action: Action, entry: &str, text: &str) -> Edit {
    let (kind, name) = entry.split_once(' ').unwrap();
    Edit { action, kind: kind.into(), name: name.into(), settings: settings(text), sees_secrets: false }
}

#[test]
fn the_built_in_target_is_silent_until_root_has_an_address() {
    let fresh = parse("");
    assert!(fresh.findings().is_empty() && fresh.route(&sample(), &TimeZone::UTC).is_empty());
    let emails = [("root@pam".to_owned(), "a@b.org".to_owned())].into();
    let config = Config::parse(Sources { emails, ..Sources::default() }).unwrap();
    assert_eq!(config.route(&sample(), &TimeZone::UTC), ["mail-to-root"].into());

    let disabled =
        parse(&change(Update, "sendmail mail-to-root", "disable 1").apply(&config).unwrap().public);
    assert!(!disabled.entries["mail-to-root"].is_enabled());
    assert_eq!(change(Delete, "sendmail mail-to-root", "").apply(&disabled).unwrap().public, "");
}

#[test]
fn files_are_read_as_people_type_them() {
    for text in [
        PUBLIC.replace('\n', " \r\n"),
        format!("\u{feff}{}", PUBLIC.trim()),
        PUBLIC.replace('\t', "  "),
        PUBLIC.replace("\n\ttarget g", ", g"),
    ] {
        let config = parse(&text);
        assert_eq!(config.findings(), []);
        assert_eq!(config.route(&sample(), &TimeZone::UTC), ["g", "s"].into());
    }
}

#[test]
fn a_faulty_entry_is_reported_and_the_others_work() {
    for (extra, expected) in [
        ("\tmatch-severty info", "invalid key 'match-severty'"),
        ("\ttarget gone", "'gone' does not exist"),
        ("matcher: x\n\tmatch-severity warning\n\tmatch-severity error", "can never match"),
        ("matcher: x\n\tmatch-field exact:type=vzdump,system-mail", "the type 'system-mail'"),
        ("pager: p", "invalid type 'pager'"),
        ("matcher: x\nmatcher: x", "several sections"),
        ("gotify: x\n\ttoken hunter2", "belongs in priv/"),
        ("sendmail: x\n\tmailto-user bob@pve", "'bob@pve' has no valid address"),
    ] {
        let config = parse(&format!("{PUBLIC}{extra}"));
        let found = config.findings();
        assert!(found.len() == 1 && found[0].reason.contains(expected), "{found:?}");
        assert_eq!(config.route(&sample(), &TimeZone::UTC).len(), 2);
    }
    let error = Config::parse(sources("", "smtp: s\npassword hunter2")).err().unwrap();
    assert!(error.contains("line 2") && !error.contains("hunter2"), "{error}");
}

#[test]
fn rules_select_by_field_severity_and_local_time() {
    let zone = TimeZone::fixed(jiff::tz::offset(2));
    for (rules, expected) in [
        ("mode any", true),
        ("disable true", false),
        ("invert-match 1", false),
        ("match-field exact:type=vzdump,test", true),
        ("match-field type=tes", false),
        (r"match-field regex:hostname=^n\d$", true),
        ("match-field regex:job-id=.*", false),
        ("match-severity error, info", true),
        ("match-severity error|match-field type=test", false),
        ("match-severity error|match-field type=test|mode any", true),
        ("match-severity error|invert-match true", true),
        ("match-severity info|match-severity error|mode any", true),
        ("match-severity info,error|match-severity info", true),
        ("match-field type=a|match-field type=b|invert-match 1", true),
        ("match-calendar 8-13|match-calendar thu 12-24", true),
        ("match-calendar 12-24", true),
        ("match-calendar 8-12", false),
        ("match-calendar Mon-Fri 11:59-12:01", true),
        ("match-calendar fri..sun,wed 0-24", false),
    ] {
        let config = parse(&change(Update, "matcher m", rules).apply(&parse(PUBLIC)).unwrap().public);
        assert_eq!(config.route(&sample(), &zone).contains("s"), expected, "{rules}");
    }
}

#[test]
fn a_message_about_several_jobs_reaches_the_matcher_of_each() {
    let fields = [("job-id".to_owned(), "100-0,101-0".to_owned())].into();
    let notification = Notification { fields, ..sample() };
    for (job, expected) in [("100-0", true), ("101-0", true), ("102-0", false)] {
        let config = parse(&format!("{PUBLIC}\tmatch-field exact:job-id={job}\n"));
        assert_eq!(config.route(&notification, &TimeZone::UTC).contains("s"), expected, "{job}");
    }
}

#[test]
fn invalid_changes_are_rejected_without_repeating_a_secret() {
    for (action, entry, text, expected) in [
        (Create, "matcher s", "", "already exists"),
        (Create, "matcher a b", "", "invalid name"),
        (Create, "gotify orphan", "server http://b.invalid", "'token' is required"),
        (Create, "sendmail x", "mailto -oQ", "invalid mailto"),
        (Create, "sendmail x", "mailto /tmp/file", "invalid mailto"),
        (Create, "webhook x", "url ftp://hunter2", "invalid URL"),
        (Create, "webhook x", "url http://a/{{titel}}", "invalid variable 'titel'"),
        (Create, "webhook x", "url http://a/{{secrets.b}}", "'b' is not defined"),
        (Create, "webhook x", "url http://a/{{upper title}}", "invalid helper 'upper'"),
        (Create, "webhook x", "url http://a/hunter2{{", "syntax error"),
        (Create, "webhook x", "url http://a/{{> x}}", "partials"),
        (Create, "webhook x", "url http://a/{{json (json (json (json title)))}}", "too deeply"),
        (Create, "webhook x", "url http://a|secret name=a,value=hunter2!", "invalid secret"),
        (Update, "smtp s", "password hunter2\n\tx", "one line"),
        (Update, "smtp s", "password hunter2|port 0", "invalid port"),
        (Update, "smtp s", "author a|author b", "only one value"),
        (Update, "smtp s", "disable maybe", "0 or 1"),
        (Update, "smtp s", "url x", "invalid key"),
        (Update, "matcher s", "comment x", "does not exist"),
        (Update, "matcher m", "target m", "does not exist"),
        (Update, "matcher m", "match-calendar 22-6", "within one day"),
        (Update, "matcher m", "match-field regex:a=(", "invalid match-field"),
        (Update, "matcher m", "match-severity warning|match-severity error", "as in 'warning,error'"),
        (Update, "matcher m", "match-field type=a|match-field type=b", "'match-field' rules exclude"),
        (Update, "matcher m", "match-calendar 13-17|match-calendar 8-12", "'match-calendar' rules exclude"),
        (Update, "matcher m", "match-calendar sat 0-24|match-calendar sun 0-24", "can never match"),
        (Delete, "smtp s", "", "'m' uses it"),
        (Delete, "matcher default-matcher", "", "disable it"),
    ] {
        let error = change(action, entry, text).apply(&parse(PUBLIC)).err().expect(text);
        assert!(
            error.message().contains(expected) && !error.message().contains("hunter2"),
            "{text}: {error}"
        );
    }
}

#[test]
fn only_root_can_send_a_stored_secret_elsewhere() {
    let config = parse(PUBLIC);
    for (entry, text) in [
        ("smtp s", "server b.invalid"),
        ("smtp s", "mode insecure"),
        ("smtp s", "port 25"),
        ("gotify g", "server https://b.invalid"),
        ("webhook w", "body YQ=="),
        ("webhook w", "url http://b.invalid|secret name=host|secret name=key"),
        ("webhook w", "secret name=host,value=Yg==|secret name=key"),
    ] {
        let edit = change(Update, entry, text);
        assert!(edit.apply(&config).err().expect(text).message().contains("could disclose"), "{text}");
        assert!(Edit { sees_secrets: true, ..edit }.apply(&config).is_ok(), "{text}");
    }
    for (entry, text, stored) in [
        ("smtp s", "server b.invalid|password new", "password new"),
        ("smtp s", "server a.invalid|mode tls|port|mailto e@f.org", "password hunter2"),
        ("webhook w", "comment x|secret name=key|secret name=host", "aHVudGVyMg=="),
    ] {
        let new = change(Update, entry, text).apply(&config).unwrap();
        assert!(
            new.private.contains(stored) && !new.public.contains(stored) && new.public.starts_with("# ours")
        );
    }
    assert!(!change(Delete, "webhook w", "").apply(&config).unwrap().private.contains("secret"));
}

#[test]
fn a_long_message_keeps_its_start_and_its_end() {
    let request = SendNotificationRequest {
        title: "€".repeat(99),
        message: format!("ab{}yz", "€".repeat(20_000)),
        ..Default::default()
    };
    let Notification { title, message, .. } = Notification::new(&request, "n1", 0).unwrap();
    assert_eq!(title.len(), 255);
    assert!(message.len() < 33_000 && message.starts_with("ab") && message.ends_with("yz"));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(47), cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn any_text_stays_text_in_json_and_urls(message in "(?s).{0,30}") {
        let notification = Notification { message: message.clone(), ..sample() };
        let expand = |text, escape| render(text, escape, &notification, &Secrets::new()).unwrap();
        let json = expand(r#"["{{message}}", "{{escape message}}", {{json message}}]"#, Escape::Json);
        prop_assert_eq!(serde_json::from_str::<Vec<String>>(&json).unwrap(), [message.as_str(); 3]);
        let url = expand("{{message}}", Escape::Url);
        prop_assert!(!url.contains(['/', '?', '&', '#', ' ', '@']));
        prop_assert_eq!(percent_encoding::percent_decode_str(&url).decode_utf8_lossy(), message);
    }

    #[test]
    fn a_change_is_rejected_or_leaves_a_valid_file(
        key in "comment|match-field|match-calendar|match-severity|url|header",
        value in r"(http://a/|regex:a=|name=|mon )?([0-9:=,é\n -]|info|\{\{|\}\}|#if |title){0,6}",
    ) {
        let entry = if key.starts_with("match") { "matcher m" } else { "webhook w" };
        let edit = Edit { sees_secrets: true, ..change(Update, entry, &format!("{key} {value}")) };
        if let Ok(new) = edit.apply(&parse(PUBLIC)) {
            let config = Config::parse(new).unwrap();
            prop_assert_eq!((config.entries.len(), config.findings()), (6, vec![]));
        }
    }
}

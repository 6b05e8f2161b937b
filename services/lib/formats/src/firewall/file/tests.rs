//! Valid files, and the messages for invalid ones.

use proptest::prelude::*;

use super::*;

fn problems(kind: Kind, text: &str) -> Vec<String> {
    let problems = File::parse(kind, "x.fw", text).problems.list().into_iter();
    problems.map(|problem| problem.with_effect("").to_string()).collect()
}

#[test]
fn a_file_with_everything_is_read() {
    let text = "\
[OPTIONS]
enable: 1          # on
log_ratelimit: enable=1,rate=10/minute,burst=2
[aliases]
Office 192.0.2.0/24
[IPSET management]
office
!192.0.2.66
[group web]
IN HTTPS(ACCEPT)
[RULES]
GROUP web -i vmbr0
|IN DROP -p tcp -dport 22
OUT REJECT --dest +dc/management,2001:db8::1 --log warning
";
    let file = File::parse(Kind::Cluster, "firewall/cluster.fw", text);
    assert_eq!(file.problems.list(), []);
    let options = ClusterOptions::from(&file.options);
    assert!(options.enable && options.policy_in == Policy::Drop);
    assert_eq!(options.log_limit, Some(RateLimit { rate: "10/minute".into(), burst: 2 }));
    assert_eq!(file.ipsets["management"].except.len(), 1);
    assert_eq!((file.groups["web"].len(), file.rules.len()), (1, 3));
    assert!(!file.rules[1].content.is_enabled && file.rules[2].content.log.is_some());
}

#[test]
fn every_error_is_reported_with_its_line_and_a_remedy() {
    let text = "\
IN ACCEPT
[OPTIONS]
polcy_in: DROP
enable: maybe
enable: 1
enable: 0
[IPSET 1a]
10.0.0.1
[RULES]
IN HTPS(ACCEPT)
IN ACCEPT -dport 22
IN ALLOW
IN ACCEPT -source 10.0.0.300
UP ACCEPT
IN ACCEPT -p tcp -dport
[rules]
";
    let expected = [
        "x.fw:1: this line is outside any section; add a header above it, such as [RULES]",
        "x.fw:3: unknown option 'polcy_in'; this file allows enable, ebtables, policy_in, policy_out, \
         policy_forward, log_ratelimit",
        "x.fw:4: enable: invalid value 'maybe': expected 0 or 1",
        "x.fw:6: duplicate 'enable', first defined in line 5; remove one of them",
        "x.fw:7: invalid name '1a': expected a letter followed by letters, digits, '-' or '_', at most 64 characters",
        "x.fw:8: this line is in a section whose header is invalid",
        "x.fw:10: unknown macro 'HTPS'; did you mean HTTPS?",
        "x.fw:11: ports require a protocol with ports; add -p tcp or -p udp",
        "x.fw:12: invalid action 'ALLOW': expected ACCEPT, DROP, REJECT, or a macro such as SSH(ACCEPT)",
        "x.fw:13: invalid address '10.0.0.300': expected 10.0.0.1, 10.0.0.0/24, 10.0.0.1-10.0.0.9 or the IPv6 equivalent",
        "x.fw:14: invalid direction 'UP': expected IN, OUT, FORWARD or GROUP",
        "x.fw:15: -dport needs a value",
        "x.fw:16: duplicate '[rules]', first defined in line 9; remove one of them",
    ];
    assert_eq!(problems(Kind::Cluster, text), expected);
}

#[test]
fn each_file_has_its_own_sections_and_interfaces() {
    assert!(problems(Kind::Host, "[GROUP web]\n")[0].contains("this file allows [OPTIONS], [RULES]"));
    assert!(problems(Kind::Guest, "[RULES]\nIN ACCEPT -i vmbr0\n")[0].contains("net0 to net31"));
    assert!(problems(Kind::Guest, "[RULES]\nFORWARD DROP\n")[0].contains("cluster.fw"));
    assert!(problems(Kind::Guest, "[RULES]\nIN ACCEPT -i net3\n").is_empty());
}

#[test]
fn a_rate_limit_is_a_property_string() {
    let file = File::parse(Kind::Cluster, "x", "[OPTIONS]\nlog_ratelimit: 1, rate = 2/hour,\n");
    assert_eq!(
        ClusterOptions::from(&file.options).log_limit,
        Some(RateLimit { rate: "2/hour".into(), burst: 5 })
    );
    for value in ["", ",", "burst=0", "=1"] {
        assert_eq!(
            problems(Kind::Cluster, &format!("[OPTIONS]\nlog_ratelimit: {value}\n")).len(),
            1,
            "{value}"
        );
    }
}

#[test]
fn an_option_that_the_kernel_decides_names_its_setting() {
    let file = File::parse(Kind::Host, "x", "[OPTIONS]\nnf_conntrack_max: 262144\n");
    let [warning] = &file.problems.list()[..] else { panic!("{:?}", file.problems) };
    assert!(
        warning.is_warning && warning.line == 2 && warning.text.contains("net.netfilter.nf_conntrack_max")
    );
}

#[test]
fn a_file_reads_the_same_however_an_editor_saved_it() {
    let text = "[OPTIONS]\nenable: 1 # caf\u{e9}\n\n[RULES]\nIN SSH(ACCEPT)\nIN DROP\n";
    let crlf = text.replace('\n', "\r\n");
    let utf16 =
        |bytes: fn(u16) -> [u8; 2]| format!("\u{feff}{crlf}").encode_utf16().flat_map(bytes).collect();
    let saved: [Vec<u8>; 7] = [
        crlf.clone().into(),
        format!("\u{feff}{text}").into(),
        text.replace('\n', "\r").into(),
        text.replace(' ', "\u{a0}").replace('\n', " \t\n  ").into(),
        text.chars().map(|letter| u8::try_from(letter).unwrap()).collect(),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
    ];
    for bytes in saved {
        assert_eq!(
            File::parse(Kind::Guest, "x", &decode(&bytes)),
            File::parse(Kind::Guest, "x", text),
            "{bytes:?}"
        );
    }
}

#[test]
fn a_cr_inside_a_line_is_an_error_and_opens_nothing() {
    let error = |line| [format!("x.fw:{line}: {}", crate::syntax::text::BARE_CR)];
    for (line, rules) in [("IN DROP # a\rIN ACCEPT", 1), ("IN DROP\rIN ACCEPT", 1), ("#\rIN ACCEPT", 0)] {
        let text = format!("[RULES]\n{line}\n");
        assert_eq!(problems(Kind::Guest, &text), error(2), "{line:?}");
        assert_eq!(File::parse(Kind::Guest, "x.fw", &text).rules.len(), rules, "{line:?}");
    }
    let on = "[OPTIONS]\nenable: 1\n";
    for text in
        ["[OPTIONS]\renable: 1\r\n", "# a\r[OPTIONS]\renable: 1\r\n", "[OPTIONS]\nenable: 1 #\renable: 0\n"]
    {
        assert!(is_guest_enabled(on, text), "{text:?}");
    }
}

#[test]
fn an_unreadable_enable_line_enables_the_firewall() {
    let is_on = |text: &str| {
        is_guest_enabled("[OPTIONS]\nenable: 1\n", text) && is_guest_enabled(text, "[OPTIONS]\nenable: 1\n")
    };
    for line in [
        "enable: maybe",
        "enable:",
        "enable 1",
        "enable=1",
        "Enable: 1",
        "enabled: 1",
        "enabel: 1",
        "e{able: 1",
        "en:ble: 1",
        "en\u{e4}ble: 1",
        "[nable: 1",
        "enable: ]",
        "enable: \"1\"",
        "enable: 0\nenable: 1",
        "enable: 1\nenable: 0",
    ] {
        assert!(is_on(&format!("[OPTIONS]\n{line}\n")), "{line}");
    }
    for header in ["", "[OPTION]", "[OPTIONS", "OPTIONS]", "OPTIONS", "[RULES]", "[OPTIONS] x"] {
        assert!(is_on(&format!("{header}\nenable: 1\n")), "{header}");
    }
    assert!(is_on("[OPTIONS] enable: 1\n"));
    for text in [
        "",
        "[OPTIONS]\nenable=0\n",
        "[OPTIONS]\n#enable: 1\n",
        "[OPTIONS]\nenable: 0\nx: 1\n",
        "[RULES]\nIN x\n",
    ] {
        assert!(!is_on(text), "{text}");
    }
}

#[test]
fn a_write_may_keep_an_invalid_line_but_not_add_one() {
    let added =
        |path, written: &str| added_error(path, b"[RULES]\nIN x\n", written.as_bytes()).map(|it| it.line);
    for path in ["firewall/cluster.fw", "firewall/100.fw", "nodes/a/host.fw"] {
        assert_eq!(added(path, "[RULES]\nIN DROP -source later\nIN x\n"), None);
        assert_eq!(added(path, "[RULES]\nIN x\nIN DROP -p tcp -dprot 80\n"), Some(3));
    }
    assert_eq!(added("firewall/100.fw.new", "IN y\n"), None);
}

proptest! {
    #[test]
    fn no_text_makes_the_parser_panic(
        lines in prop::collection::vec(
            "\\[(OPTIONS|RULES|ALIASES|IPSET [a-z]|GROUP [a-z]|.{0,5})\\]|(IN|OUT|GROUP|.{0,4}) [A-Za-z()]{0,9}( -[a-z-]{1,9} [0-9a-z:/,+.-]{0,9}){0,3}|.{0,30}",
            0..12,
        )
    ) {
        let text = lines.join("\n");
        for kind in [Kind::Cluster, Kind::Host, Kind::Guest] {
            let _ = File::parse(kind, "x.fw", &text);
        }
    }
}

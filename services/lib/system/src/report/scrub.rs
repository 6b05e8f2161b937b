//! Removes credentials from free text. The daemons log none, but a message may quote a file, a URL or another program.

/// In lower case. The rest of a line is omitted after each.
const MARKS: [&str; 18] = [
    "password=",
    "password:",
    "password\":",
    "passwd=",
    "secret=",
    "secret:",
    "secret,",
    "secret\":",
    "token\":",
    ":key=",
    ",key=",
    "ticket=",
    "apitoken=",
    "cookie=",
    "authorization:",
    "bearer ",
    "private key-----",
    "args:",
];
/// The same for an error in a config file, which may quote any line. ` | ` precedes the line of a TOML error.
const QUOTE_MARKS: [&str; 8] =
    [".cfg:", ".conf:", ".fw:", ".toml:", "/config:", ": line ", "invalid value", " | "];

/// The text without what follows the name of a credential, with only the host of each URL, and without control characters.
#[must_use]
pub fn scrub(text: &str) -> String {
    let (mut clean, mut is_in_key) = (String::new(), false);
    for line in text.lines() {
        // A line of a key ends with base64, whatever the journal has put before it.
        let last = line.rsplit(' ').next().unwrap_or_default();
        let is_header = line.contains("Proc-Type:") || line.contains("DEK-Info:");
        if is_in_key && (is_header || last.chars().all(|c| c.is_ascii_alphanumeric() || "+/=".contains(c))) {
            continue;
        }
        let line: String = line.split_inclusive(' ').map(host_only).collect();
        let lower = line.to_ascii_lowercase();
        is_in_key = lower.contains("-----begin") && !lower.contains("-----end");
        let cut =
            MARKS.iter().chain(&QUOTE_MARKS).filter_map(|mark| Some(lower.find(mark)? + mark.len())).min();
        clean +=
            &line[..cut.unwrap_or(line.len())].replace(|c: char| c.is_control() && c != '\t', "\u{fffd}");
        clean += if cut.is_some() { "(omitted)\n" } else { "\n" };
    }
    clean
}

/// The path of a webhook and the query of a signed link are credentials too.
fn host_only(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
    let url = rest.trim_end_matches([' ', '"', '\'', ',', ':', ';', ')']);
    let (authority, path) = url.split_at(url.find(['/', '?', '#']).unwrap_or(url.len()));
    // With an `@` in the path, the authority may be the first part of a password.
    let host = if path.contains('@') { "" } else { authority.rsplit('@').next().unwrap_or_default() };
    format!("{scheme}://{host}{}{}", if path.is_empty() { "" } else { "/(omitted)" }, &rest[url.len()..])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_context_of_a_credential_is_kept() {
        assert_eq!(
            scrub("GET 'https://a:b@host:1/c?d' failed\ntoken: 1000"),
            "GET 'https://host:1/(omitted)' failed\ntoken: 1000\n"
        );
    }

    proptest! {
        #[test]
        fn a_quoted_credential_is_removed(before in "(?s).{0,20}", after in "(?s).{0,20}") {
            for quoted in [
                "https://me:hunter2@host",
                "https://me:hunter2/x@host",
                "https://host/a@hunter2",
                "storage.cfg: line 1: 'password hunter2' is not indented",
                "-o user=me,Password=hunter2",
                "3 | update_command = 'curl -u hunter2",
                "-----BEGIN PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n\nhunter2\nguestd[7]: hunter2=\n-----END PRIVATE KEY-----",
            ] {
                let text = scrub(&format!("{before} {quoted} {after}"));
                prop_assert!(!text.contains("hunter2"), "{}", text);
            }
        }
    }
}

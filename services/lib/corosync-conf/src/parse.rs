//! Text to tree: one line at a time, as corosync reads it.

use quorate_formats::syntax::text::{BOM, has_cr_line_ends, lf_lines};

use crate::{
    ConfError, Reason,
    read::Mistakes,
    tree::{Entry, Key, Section, Tree},
};

/// Sections inside each other that are accepted. Corosync's own go three deep.
const DEPTH_MAX: usize = 16;

/// Characters of a wrong line that a message shows.
const SHOWN_MAX: usize = 40;

/// What one line says.
enum Line<'a> {
    Blank,
    /// The name, with any colon after it.
    Open(&'a str),
    Close,
    Key(&'a str, &'a str),
}

/// `notes` receives the spellings that the tree does not keep.
pub(crate) fn parse(text: &str, notes: &mut Mistakes) -> Result<Tree, ConfError> {
    if has_cr_line_ends(text.as_bytes()) {
        return Err(ConfError::new(1, "", Reason::CrLineEnds));
    }
    if text.starts_with(BOM) {
        let remedy = "corosync rejects a byte order mark; save the file as UTF-8 without one";
        notes.tolerate(1, "", Reason::Spelling { remedy });
    }
    let text = text.trim_start_matches(BOM);
    let is_undecoded = |(text, _): &(&str, u32)| without_comment(text).contains(char::REPLACEMENT_CHARACTER);
    if let Some((_, line)) = lf_lines(text).zip(1..).find(is_undecoded) {
        let remedy = "bytes that are not UTF-8 count as blanks; retype the line";
        notes.tolerate(line, "", Reason::Spelling { remedy });
    }
    let as_utf16 = |error| if text.contains('\0') { ConfError::new(1, "", Reason::NulBytes) } else { error };
    read_lines(text).map_err(as_utf16)
}

fn read_lines(text: &str) -> Result<Tree, ConfError> {
    // The innermost open section is last; the root is always there.
    let mut open = vec![Section::default()];
    for (text, line) in lf_lines(text).zip(1..) {
        match read_line(text).map_err(|(key, reason)| ConfError::new(line, key, reason))? {
            Line::Blank => {}
            Line::Open(_) if open.len() > DEPTH_MAX => {
                return Err(ConfError::new(line, path(&open), Reason::TooDeep { max: DEPTH_MAX }));
            }
            Line::Open(written) => {
                let name = section_name(written);
                open.push(Section { name: name.to_owned(), line, entries: Vec::new() });
            }
            Line::Close => close(&mut open, line)?,
            Line::Key(key, value) => {
                let key = Key { key: key.to_owned(), value: value.to_owned(), line };
                innermost(&mut open).entries.push(Entry::Key(key));
            }
        }
    }
    if open.len() > 1 {
        return Err(ConfError::new(innermost(&mut open).line, path(&open), Reason::NeverClosed));
    }
    Ok(Tree { root: open.remove(0) })
}

fn innermost(open: &mut [Section]) -> &mut Section {
    open.last_mut().expect("the root is never closed")
}

fn close(open: &mut Vec<Section>, line: u32) -> Result<(), ConfError> {
    if open.len() == 1 {
        return Err(ConfError::new(line, "", Reason::UnexpectedClosing));
    }
    if let Some(closed) = open.pop() {
        innermost(open).entries.push(Entry::Section(closed));
    }
    Ok(())
}

fn path(open: &[Section]) -> String {
    let names: Vec<&str> = open.iter().skip(1).map(|section| section.name.as_str()).collect();
    names.join(".")
}

/// A brace that opens goes before a colon, a colon before a brace that closes: corosync's order.
fn read_line(line: &str) -> Result<Line<'_>, (&str, Reason)> {
    let line = trim(without_comment(line));
    if line.is_empty() {
        return Ok(Line::Blank);
    }
    if let Some((name, rest)) = line.split_once('{') {
        let name = trim(name);
        return match () {
            () if !rest.is_empty() => Err((name, Reason::AfterOpening)),
            () if !is_key(section_name(name)) => Err((name, Reason::SectionName)),
            () => Ok(Line::Open(name)),
        };
    }
    if let Some((key, value)) = line.split_once(':') {
        let (key, value) = (trim(key), trim(value));
        return match () {
            () if !is_key(key) => Err((key, Reason::KeyCharacters)),
            // `key:#..` would become a comment when it is written with a space.
            () if value.starts_with('#') => Ok(Line::Key(key, "")),
            () => Ok(Line::Key(key, value)),
        };
    }
    match line {
        "}" => Ok(Line::Close),
        _ if line.contains('}') => Err(("", Reason::BesideClosing)),
        _ => Err(("", Reason::NotALine { line: shown(line) })),
    }
}

/// White space, or a byte that was not UTF-8: corosync skips the no-break space of Latin-1.
fn is_blank(letter: char) -> bool {
    letter.is_whitespace() || letter == char::REPLACEMENT_CHARACTER
}

fn trim(text: &str) -> &str {
    text.trim_matches(is_blank)
}

/// corosync reads `totem: {` as `totem {`.
fn section_name(written: &str) -> &str {
    written.trim_end_matches(|letter| letter == ':' || is_blank(letter))
}

/// A comment starts at a `#` that starts the line or follows a space.
fn without_comment(line: &str) -> &str {
    let starts = |(at, _): &(usize, &str)| line[..*at].chars().next_back().is_none_or(is_blank);
    line.match_indices('#').find(starts).map_or(line, |(at, _)| &line[..at])
}

/// Whether this may stand before a colon or a brace: the characters that corosync's key store takes.
pub(crate) fn is_key(word: &str) -> bool {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.' | b'/');
    !word.is_empty() && word.bytes().all(allowed)
}

/// Whether this, written after a colon, is read back unchanged.
pub(crate) fn is_value(value: &str) -> bool {
    !value.is_empty()
        && trim(value) == value
        && !value.contains(['\n', '\r', '{'])
        && without_comment(&format!(" {value}")).len() == value.len() + 1
}

/// The beginning of a line as a message may hold it.
fn shown(line: &str) -> String {
    let mut letters = line.chars().map(|letter| if letter.is_control() { '?' } else { letter });
    let mut shown: String = letters.by_ref().take(SHOWN_MAX).collect();
    if letters.next().is_some() {
        shown.push_str("...");
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Tree, ConfError> {
        Tree::parse(text)
    }

    fn reason(text: &str) -> (u32, String, Reason) {
        let error = parse(text).unwrap_err();
        (error.line, error.key, error.reason)
    }

    #[test]
    fn values_run_to_the_end_of_the_line() {
        let tree = parse("# head\nlogging {\n\tlogfile :  /var/log/a b: c#1  \r\n # no\n}\n").unwrap();
        assert_eq!(tree.value("logging.logfile"), Some("/var/log/a b: c#1"));
        assert_eq!(tree.sections("logging")[0].line, 2);
        assert_eq!(tree.sections("logging")[0].key("logfile").unwrap().line, 3);
    }

    #[test]
    fn comments_may_follow_keys_and_braces() {
        let tree = parse("quorum { # votes\n two_node: 1 # two\n} # end\n").unwrap();
        assert_eq!(tree.value("quorum.two_node"), Some("1"));
    }

    #[test]
    fn a_key_may_lack_its_value_and_a_section_name_may_end_in_a_colon() {
        let tree = parse("a : {\n b:\n c:#1\n}\n").unwrap();
        assert_eq!((tree.value("a.b"), tree.value("a.c")), (Some(""), Some("")));
        assert_eq!(tree.print(), "a {\n  b:\n  c:\n}\n\n");
    }

    #[test]
    fn sections_may_repeat_and_nest() {
        let tree = parse("a {\n b {\n  c: 1\n }\n b {\n }\n}\nd: 2\n").unwrap();
        assert_eq!(tree.sections("a.b").len(), 2);
        assert_eq!(tree.value("d"), Some("2"));
    }

    #[test]
    fn each_wrong_line_is_named() {
        let owned = str::to_owned;
        assert_eq!(reason("a {\njunk\n}\n"), (2, owned(""), Reason::NotALine { line: owned("junk") }));
        let long = format!("\u{1b}{}", "x".repeat(100));
        let shown = format!("?{}...", "x".repeat(SHOWN_MAX - 1));
        assert_eq!(reason(&long), (1, owned(""), Reason::NotALine { line: shown }));
        assert_eq!(reason("a { b: 1 }\n"), (1, owned("a"), Reason::AfterOpening));
        assert_eq!(reason("{\n}\n"), (1, owned(""), Reason::SectionName));
        assert_eq!(reason("a b {\n}\n"), (1, owned("a b"), Reason::SectionName));
        assert_eq!(reason("a {\n} x\n"), (2, owned(""), Reason::BesideClosing));
        assert_eq!(reason("}\n"), (1, owned(""), Reason::UnexpectedClosing));
        assert_eq!(reason("a {\n b {\n }\n"), (1, owned("a"), Reason::NeverClosed));
        assert_eq!(reason("\u{fffd}\u{fffd}a\0 \0{\0\n\0"), (1, owned(""), Reason::NulBytes));
        assert_eq!(reason("a b: 1\n"), (1, owned("a b"), Reason::KeyCharacters));
        assert_eq!(reason(": 1\n"), (1, owned(""), Reason::KeyCharacters));
    }

    #[test]
    fn a_cr_never_ends_a_line() {
        for text in ["a {\r b: 1\r}\r", "# head\ra {\r}\r"] {
            assert_eq!(reason(text), (1, String::new(), Reason::CrLineEnds));
        }
        assert_eq!(parse("a {\n b: 1\r c: 2\n # d\r c: 3\n}\n").unwrap().value("a.c"), None);
    }

    #[test]
    fn endless_nesting_is_refused() {
        let (line, _, reason) = reason(&"a {\n".repeat(100_000));
        assert_eq!((line, reason), (17, Reason::TooDeep { max: DEPTH_MAX }));
    }
}

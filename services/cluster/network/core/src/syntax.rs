//! The lines and stanzas of one file. Concatenating the lines gives the file again.

use std::ops::Range;

const HOOKS: [&str; 6] = ["pre-up", "up", "post-up", "pre-down", "down", "post-down"];
/// Keywords that only one of ifupdown and ifupdown2 has, and that change the meaning of other lines.
const UNSUPPORTED: [&str; 5] = ["mapping", "rename", "no-auto-down", "no-scripts", "vlan"];
const BOM: char = '\u{feff}';

/// A line with its continuation lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Line {
    /// The original text, with its line end.
    pub(crate) raw: String,
    /// From 1; 0 for a line that an edit has just inserted.
    pub(crate) number: u32,
    /// The first word, with `-` for `_`. It is `#` for a comment, and empty for a blank line.
    pub(crate) key: String,
    /// The other words, separated by single spaces; or the text of a comment.
    pub(crate) value: String,
}

impl Line {
    pub(crate) fn new(raw: String, number: u32) -> Self {
        let text = raw.trim_start_matches(BOM).trim();
        let (key, value) = if let Some(comment) = text.strip_prefix('#') {
            ("#".to_owned(), comment.trim().to_owned())
        } else {
            // ifupdown2 reads every backslash as a space.
            let mut words =
                text.split(|c: char| c.is_whitespace() || c == '\\').filter(|word| !word.is_empty());
            (words.next().unwrap_or_default().replace('_', "-"), words.collect::<Vec<_>>().join(" "))
        };
        Self { raw, number, key, value }
    }

    pub(crate) fn words(&self) -> impl Iterator<Item = &str> {
        self.value.split_whitespace()
    }

    pub(crate) fn indent(&self) -> &str {
        &self.raw[..self.raw.len() - self.raw.trim_start_matches([' ', '\t']).len()]
    }

    pub(crate) fn is_blank(&self) -> bool {
        self.key.is_empty()
    }

    pub(crate) fn is_comment(&self) -> bool {
        self.key == "#"
    }

    /// Whether it is `auto` or `allow-CLASS`, which list interfaces.
    pub(crate) fn is_class(&self) -> bool {
        self.key == "auto" || self.key.split('-').next() == Some("allow")
    }

    pub(crate) fn is_source(&self) -> bool {
        matches!(&*self.key, "source" | "source-directory")
    }

    /// Whether it ends the stanza before it.
    fn is_keyword(&self) -> bool {
        self.key == "iface" || self.is_class() || self.is_source() || UNSUPPORTED.contains(&&*self.key)
    }

    pub(crate) fn is_option(&self) -> bool {
        !self.is_blank() && !self.is_comment() && !self.is_keyword()
    }

    pub(crate) fn is_hook(&self) -> bool {
        HOOKS.contains(&&*self.key)
    }

    /// Whether it is a hook that only adds or deletes one route or address, without any other syntax of the shell.
    pub(crate) fn is_ip_hook(&self) -> bool {
        let command = self.value.trim_end_matches("|| true").replace("${IFACE}", "x").replace("$IFACE", "x");
        let is_plain = command.chars().all(|c| c.is_ascii_alphanumeric() || " ./:_-".contains(c));
        let mut words = command
            .split(' ')
            .filter(|word| !["-4", "-6", "-A", "-f", "-family", "inet", "inet6"].contains(word));
        let path = words.next().unwrap_or_default();
        let program =
            ["/sbin/", "/bin/", "/usr/sbin/", "/usr/bin/"].iter().find_map(|it| path.strip_prefix(it));
        let has_object = match program.unwrap_or(path) {
            "route" => true,
            "ip" => matches!(words.next(), Some("route" | "ro" | "r" | "address" | "addr" | "a")),
            _ => false,
        };
        self.is_hook()
            && is_plain
            && has_object
            && matches!(words.next(), Some("add" | "replace" | "del" | "delete"))
    }

    /// The value, with the word `new` in place of `old`.
    pub(crate) fn renamed(&self, old: &str, new: &str) -> String {
        self.words().map(|word| if word == old { new } else { word }).collect::<Vec<_>>().join(" ")
    }

    /// A replacement for a line that may hold a credential, even if it is commented out.
    pub(crate) fn masked(&self) -> Option<String> {
        if self.is_comment() {
            let inner = Self::new(
                self.value.trim_start_matches(|c: char| c == '#' || c.is_whitespace()).to_owned(),
                0,
            );
            let is_indented = ["#\t", "#  ", " ", "\t"].iter().any(|start| self.raw.starts_with(start));
            // A comment such as "up to the core switch" is prose.
            let is_option = inner.is_option()
                && (is_indented
                    || ["pre-", "post-", "wpa-", "wireless-"].iter().any(|it| inner.key.starts_with(it)));
            return is_option.then(|| inner.masked()).flatten().map(|text| format!("#{text}"));
        }
        let is_secret = ["wpa", "key", "psk", "pass", "secret", "token"]
            .iter()
            .any(|word| self.key.split('-').any(|part| part.starts_with(word)));
        (self.is_hook() || is_secret).then(|| format!("{} (hidden)", self.key))
    }

    /// Why lines cannot safely be inserted or removed around this one.
    fn obstacle(&self, is_rendered: bool) -> Option<&'static str> {
        let is_template =
            |text: &str| text.contains("${") || text.contains("<%") || text.trim_start().starts_with('%');
        let is_odd = |c: char| c == BOM || (c.is_control() && c != '\t');
        let last = self.raw.lines().last().unwrap_or_default().trim();
        let is_continued = self.raw.lines().any(is_continued);
        let lists_names = self.key == "iface" || self.is_class();
        Some(if is_rendered && self.raw.lines().any(is_template) {
            "the file is a template; replace it with its output"
        } else if self.raw.lines().any(|text| text.contains(is_odd)) {
            "the line has a control character or a byte order mark; remove it"
        } else if !self.is_comment() && self.raw.contains(|c: char| c.is_whitespace() && !c.is_ascii()) {
            "the line has a non-ASCII space; replace it with a plain one"
        } else if self.raw.trim_start().starts_with('\\')
            || (is_continued && (self.is_comment() || last.is_empty() || last.ends_with('\\')))
        {
            "a backslash joins unrelated lines; remove it"
        } else if UNSUPPORTED.contains(&&*self.key) || (self.is_keyword() && !self.raw.contains(&self.key)) {
            "this keyword is not supported; use plain 'auto' and 'iface' lines"
        } else if self.is_keyword() && self.value.is_empty() {
            "the keyword lacks its argument; complete or remove the line"
        } else if lists_names
            && self.words().any(|word| word.contains(['[', '=', '/']) || ["all", "inherits"].contains(&word))
        {
            "ranges, patterns and inheritance are not supported; name each interface"
        } else {
            return None;
        })
    }
}

fn is_continued(text: &str) -> bool {
    text.trim_end().ends_with('\\')
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct File {
    pub(crate) path: String,
    pub(crate) lines: Vec<Line>,
}

impl File {
    pub(crate) fn parse(path: &str, text: &str) -> Self {
        let mut lines = Vec::new();
        let mut physical = (1..).zip(text.split_inclusive('\n'));
        while let Some((number, mut last)) = physical.next() {
            let mut raw = last.to_owned();
            while is_continued(last)
                && let Some((_, next)) = physical.next()
            {
                raw.push_str(next);
                last = next;
            }
            lines.push(Line::new(raw, number));
        }
        Self { path: path.to_owned(), lines }
    }

    pub(crate) fn text(&self) -> String {
        self.lines.iter().map(|line| &*line.raw).collect()
    }

    pub(crate) fn stanzas(&self) -> impl Iterator<Item = Stanza<'_>> {
        let headers = self.lines.iter().enumerate().filter(|(_, line)| line.key == "iface");
        headers.map(|(start, _)| Stanza { file: self, start })
    }

    /// The first line that makes the file unsafe to edit, and the cause.
    pub(crate) fn obstacle(&self) -> Option<(u32, &'static str)> {
        // ifupdown2 passes a file through Mako only if it contains a percent sign.
        let is_rendered = self.lines.iter().any(|line| line.raw.contains('%'));
        let mut in_stanza = false;
        self.lines.iter().find_map(|line| {
            if line.is_keyword() {
                in_stanza = line.key == "iface";
            }
            let orphan = "the line belongs to no 'iface' stanza; move or remove it";
            Some((
                line.number,
                line.obstacle(is_rendered).or((line.is_option() && !in_stanza).then_some(orphan))?,
            ))
        })
    }
}

/// An `iface` line with its options.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stanza<'a> {
    pub(crate) file: &'a File,
    /// The index of the `iface` line.
    pub(crate) start: usize,
}

impl<'a> Stanza<'a> {
    pub(crate) fn header(self) -> Entry<'a> {
        Entry { stanza: self, index: self.start, line: &self.file.lines[self.start] }
    }

    pub(crate) fn name(self) -> &'a str {
        self.header().line.words().next().unwrap_or_default()
    }

    /// `inet` or `inet6`. ifupdown2 also accepts a stanza without a family and a method.
    pub(crate) fn family(self) -> Option<&'a str> {
        self.header().line.words().nth(1)
    }

    pub(crate) fn method(self) -> Option<&'a str> {
        self.header().line.words().nth(2)
    }

    pub(crate) fn options(self) -> impl Iterator<Item = Entry<'a>> {
        let body = self
            .file
            .lines
            .iter()
            .enumerate()
            .skip(self.start + 1)
            .take_while(|(_, line)| !line.is_keyword());
        body.filter(|(_, line)| line.is_option()).map(move |(index, line)| Entry {
            stanza: self,
            index,
            line,
        })
    }

    /// The index after the last option.
    pub(crate) fn end(self) -> usize {
        self.options().last().map_or(self.start, |entry| entry.index) + 1
    }

    /// The description, as Proxmox VE stores it: unindented comments right after the options, unless they head the next stanza.
    pub(crate) fn comments(self) -> Range<usize> {
        let (start, lines) = (self.end(), &self.file.lines);
        let is_text = |line: &&Line| line.raw.starts_with('#') && line.masked().is_none();
        let end = start + lines[start..].iter().take_while(is_text).count();
        start..if lines.get(end).is_some_and(Line::is_keyword) { start } else { end }
    }
}

/// A line of a stanza.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Entry<'a> {
    pub(crate) stanza: Stanza<'a>,
    pub(crate) index: usize,
    pub(crate) line: &'a Line,
}

//! Reads a file line by line. An invalid line is reported, and never admits traffic that it may have been meant to block.

use std::collections::BTreeMap;

use super::{AddressWord, File, Kind, Line, Place, Problem, Reason, Rule, rule, substitute, text::content};
use crate::{
    firewall::address::Addresses,
    syntax::text::{has_bare_cr, lines},
};

/// The effect of most errors.
pub const SKIPPED: &str = "line skipped";
/// The effect of an error in a rule that may restrict traffic.
pub const DROPPED: &str = "all traffic that the rule may cover is dropped";
/// The effect of an error in an IP set.
pub const SET_INCOMPLETE: &str = "rules that block this set apply to all addresses";

/// The section that the next line belongs to.
enum Section {
    None,
    Options,
    Aliases,
    Rules,
    IpSet(String),
    Group(String),
    /// Its header is invalid.
    Unknown,
}

struct Reader<'a> {
    kind: Kind,
    file: &'a mut File,
    section: Section,
    /// First lines of sections and aliases.
    seen: BTreeMap<String, usize>,
}

/// Fills an empty file.
pub(super) fn read(kind: Kind, file: &mut File, text: &str) {
    let mut reader = Reader { kind, file, section: Section::None, seen: BTreeMap::new() };
    for (number, raw) in (1..).zip(lines(text)) {
        let line = content(raw);
        if has_bare_cr(raw) {
            reader.bare_cr(raw, number);
        }
        if line.is_empty() || has_bare_cr(line) {
            continue;
        }
        if is_header(line) {
            reader.header(line, number);
        } else if let Err(reason) = reader.add(line, number) {
            reader.skip(line, number, &reason);
        }
    }
}

/// Whether a line is a section header, even with one bracket missing: what follows must not join the section before it.
#[must_use]
pub fn is_header(line: &str) -> bool {
    line.starts_with('[') || line.ends_with(']')
}

impl Reader<'_> {
    /// Reports a line that an editor may show as several. The text behind a CR can only make the options more restrictive.
    fn bare_cr(&mut self, raw: &str, number: usize) {
        let (mut closed, mut is_dropped) = (BTreeMap::new(), false);
        let is_skipped = has_bare_cr(content(raw));
        for part in raw.split('\r').map(content).skip(usize::from(!is_skipped)) {
            closed.extend(self.file.options.fail_closed(part));
            is_dropped |= self.substitute(part, number);
            if is_skipped && is_header(part) {
                self.section = Section::Unknown;
            }
        }
        let skipped = match (is_dropped, is_skipped) {
            (true, _) => DROPPED,
            (false, true) => SKIPPED,
            (false, false) => "the text after it is read as a comment",
        };
        let closed = closed.iter().map(|(key, value)| format!("'{key}: {value}' applies"));
        let effects: Vec<String> = std::iter::once(skipped.to_owned()).chain(closed).collect();
        self.report(number, &Reason::BareCr, effects.join("; "));
    }

    fn report(&mut self, number: usize, reason: &Reason, effect: impl Into<String>) {
        let problem = self.file.problem(number, reason).with_effect(effect);
        self.file.problems.push(problem);
    }

    /// Adds the substitutes of an invalid line, and returns whether it has any. A rule below a wrong header counts for `[RULES]`.
    fn substitute(&mut self, line: &str, number: usize) -> bool {
        let own = if self.kind == Kind::Guest { Place::Guest } else { Place::Host };
        let (place, list) = match &self.section {
            Section::Group(name) => {
                (Place::Group, self.file.groups.get_mut(name).expect("its header was read"))
            }
            Section::Rules => (own, &mut self.file.rules),
            _ if substitute::direction(line).is_some() => (own, &mut self.file.rules),
            _ => return false,
        };
        let (rules, before) = (substitute::substitutes(place, line), list.len());
        list.extend(rules.into_iter().map(|content| Line { number, content }));
        list.len() > before
    }

    fn skip(&mut self, line: &str, number: usize, reason: &Reason) {
        let effect = if let Some((key, value)) = self.file.options.fail_closed(line) {
            format!("'{key}: {value}' applies")
        } else if self.substitute(line, number) {
            DROPPED.to_owned()
        } else if let Section::IpSet(name) = &self.section
            && substitute::direction(line).is_none()
        {
            let set = self.file.ipsets.get_mut(name).expect("its header was read");
            *if line.starts_with('!') {
                &mut set.has_invalid_exception
            } else {
                &mut set.has_invalid_member
            } = true;
            SET_INCOMPLETE.to_owned()
        } else {
            SKIPPED.to_owned()
        };
        self.report(number, reason, effect);
    }

    fn header(&mut self, line: &str, number: usize) {
        let lower = line.trim_start_matches('[').trim_end_matches(']').to_ascii_lowercase();
        let words: Vec<&str> = lower.split_whitespace().collect();
        self.section = match self.open(line, &words) {
            Ok(section) => section,
            Err(reason) => {
                self.section = Section::Unknown;
                // `[OPTIONS] enable: 1` has lost its line break, and `enable: ]` is no header at all.
                let rest = line.split_once(']').map_or("", |(_, rest)| rest.trim());
                let options = &mut self.file.options;
                let option = options.fail_closed(rest).or_else(|| options.fail_closed(line));
                let option = option.map(|(key, value)| format!("; '{key}: {value}' applies"));
                return self.report(
                    number,
                    &reason,
                    format!("section skipped{}", option.unwrap_or_default()),
                );
            }
        };
        let first = *self.seen.entry(words.join(" ")).or_insert(number);
        if !(line.starts_with('[') && line.ends_with(']')) {
            self.report(number, &Reason::Bracket(line.to_owned()), "read as a section header");
        } else if first != number {
            self.report(number, &Reason::Twice(line.to_owned(), first), "both sections apply");
        }
    }

    fn open(&mut self, line: &str, words: &[&str]) -> Result<Section, Reason> {
        match *words {
            ["options"] => Ok(Section::Options),
            ["rules"] => Ok(Section::Rules),
            ["aliases"] if self.kind != Kind::Host => Ok(Section::Aliases),
            ["ipset", name] if self.kind != Kind::Host => {
                let name = rule::name(name)?;
                self.file.ipsets.entry(name.clone()).or_default();
                Ok(Section::IpSet(name))
            }
            ["group", name] if self.kind == Kind::Cluster => {
                let name = rule::name(name)?;
                self.file.groups.entry(name.clone()).or_default();
                Ok(Section::Group(name))
            }
            _ => {
                let known = match self.kind {
                    Kind::Cluster => "[OPTIONS], [ALIASES], [IPSET name], [GROUP name], [RULES]",
                    Kind::Host => "[OPTIONS], [RULES]",
                    Kind::Guest => "[OPTIONS], [ALIASES], [IPSET name], [RULES]",
                };
                Err(Reason::Section(line.to_owned(), known))
            }
        }
    }

    fn add(&mut self, line: &str, number: usize) -> Result<(), Reason> {
        let file = &mut *self.file;
        let mut parse_rule = |place| {
            let (content, ignored) = Rule::parse(place, line)?;
            for text in ignored {
                file.problems.push(Problem::warning(&file.path, number, text));
            }
            Ok::<_, Reason>(Line { number, content })
        };
        match &self.section {
            Section::None => return Err(Reason::NoSection),
            Section::Unknown => return Err(Reason::InUnknownSection),
            Section::Options => file.options.add(line, number)?,
            Section::Aliases => {
                let (name, address) = line.split_once(char::is_whitespace).ok_or(Reason::NoAlias)?;
                let (key, address) = (rule::name(name)?, Addresses::parse(address.trim())?);
                let first = *self.seen.entry(format!("alias {key}")).or_insert(number);
                if first != number {
                    return Err(Reason::Twice(name.to_owned(), first));
                }
                file.aliases.insert(key, address);
            }
            Section::IpSet(name) => {
                let set = file.ipsets.get_mut(name).expect("its header was read");
                let (lines, word) = match line.strip_prefix('!') {
                    Some(word) => (&mut set.except, word.trim()),
                    None => (&mut set.members, line),
                };
                let content = AddressWord::parse(word)?;
                if let AddressWord::Set(_) = content {
                    return Err(Reason::SetInSet);
                }
                lines.push(Line { number, content });
            }
            Section::Group(name) => {
                let rule = parse_rule(Place::Group)?;
                file.groups.get_mut(name).expect("its header was read").push(rule);
            }
            Section::Rules => {
                let rule = parse_rule(if self.kind == Kind::Guest { Place::Guest } else { Place::Host })?;
                file.rules.push(rule);
            }
        }
        Ok(())
    }
}

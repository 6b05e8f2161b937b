//! Changes the lines of one interface, in the file's own style, and leaves all other lines as they are.

use crate::{
    definition::Definition,
    settings::{Family, V4},
    syntax::{Entry, File, Line, Stanza},
};

pub(crate) struct Rewriter<'a> {
    pub(crate) file: &'a mut File,
    pub(crate) name: &'a str,
}

fn indexes(entries: &[Entry<'_>]) -> Vec<usize> {
    entries.iter().map(|entry| entry.index).collect()
}

impl Rewriter<'_> {
    /// The current stanzas, without the `auto` lines.
    pub(crate) fn definition(&self) -> Definition<'_> {
        let stanzas = self.file.stanzas().filter(|stanza| stanza.name() == self.name).collect();
        Definition { name: self.name, stanzas, is_auto: false, is_hotplug: false }
    }

    fn insert(&mut self, index: usize, text: &str) {
        let lines = &mut self.file.lines;
        let end = if lines.first().is_some_and(|line| line.raw.ends_with("\r\n")) { "\r\n" } else { "\n" };
        if let Some(previous) = lines[..index].last_mut().filter(|line| !line.raw.ends_with('\n')) {
            previous.raw.push_str(end);
        }
        lines.insert(index, Line::new(format!("{text}{end}"), 0));
    }

    /// Keeps the indentation and the spelling of the key.
    fn set_value(&mut self, index: usize, value: &str) {
        let line = &self.file.lines[index];
        if line.value != value {
            let text = format!("{} {value}", &line.raw[..line.indent().len() + line.key.len()]);
            self.insert(index, &text);
            self.file.lines.remove(index + 1);
        }
    }

    pub(crate) fn remove(&mut self, mut indexes: Vec<usize>) {
        indexes.sort_unstable();
        for index in indexes.into_iter().rev() {
            self.file.lines.remove(index);
        }
    }

    /// Adds a stanza after the interface's last one, or at the end. Returns its index.
    pub(crate) fn add_stanza(&mut self, family_and_method: &str) -> usize {
        let last = self.definition().stanzas.last().map(|stanza| stanza.comments().end);
        let mut index = last.unwrap_or(self.file.lines.len());
        if self.file.lines[..index].last().is_some_and(|line| !line.is_blank()) {
            self.insert(index, "");
            index += 1;
        }
        self.insert(index, format!("iface {} {family_and_method}", self.name).trim_end());
        index
    }

    /// Appends an option to the stanza that begins at `start`.
    pub(crate) fn add_option(&mut self, start: usize, key: &str, value: &str) {
        let stanza = Stanza { file: self.file, start };
        let model =
            stanza.options().map(|entry| entry.line).chain(&self.file.lines).find(|line| line.is_option());
        let (index, text) = (stanza.end(), format!("{}{key} {value}", model.map_or("\t", Line::indent)));
        self.insert(index, &text);
    }

    /// Sets the option that has one of these keys, or removes it if the value is empty.
    pub(crate) fn set_option(&mut self, keys: &[&str], value: &str) {
        let mut found = indexes(&self.definition().entries(keys));
        match (value, found.is_empty()) {
            ("", _) => {}
            (_, true) => self.add_option(self.definition().header().index, keys[0], value),
            (_, false) => self.set_value(found.remove(0), value),
        }
        self.remove(found);
    }

    fn stanza_for(&mut self, family: Family) -> usize {
        let found = self.definition().stanza(family).map(|stanza| stanza.start);
        found.unwrap_or_else(|| self.add_stanza(&format!("{} static", family.name)))
    }

    /// Sets or removes the first `address` or `gateway` of a family.
    pub(crate) fn set_first(&mut self, key: &str, family: Family, value: &str) {
        match (indexes(&self.definition().of_family(key, family)).first(), value) {
            (Some(index), "") => self.remove(vec![*index]),
            (Some(index), _) => self.set_value(*index, value),
            (None, "") => {}
            (None, _) => {
                let start = self.stanza_for(family);
                self.add_option(start, key, value);
            }
        }
    }

    pub(crate) fn set_address(&mut self, family: Family, cidr: &str) {
        // ifupdown2 pairs addresses and netmasks by position, across stanzas, so none of the netmasks can stay.
        let definition = self.definition();
        let addresses: Vec<_> =
            definition.addresses().iter().map(|(net, entry)| (entry.index, net.to_string())).collect();
        let mut obsolete = definition.entries(&["netmask"]);
        if let Some(old) = definition.of_family("address", family).first() {
            obsolete.extend(old.qualifiers(&["broadcast", "network"]));
        }
        let obsolete = indexes(&obsolete);
        addresses.iter().for_each(|(index, net)| self.set_value(*index, net));
        self.remove(obsolete);
        self.set_first("address", family, cidr);
    }

    /// An `inet6 manual` stanza without content is removed.
    pub(crate) fn set_method(&mut self, family: Family, method: &str) {
        let definition = self.definition();
        let stanza = definition.stanza(family);
        if method != "dhcp" && stanza.is_none_or(|stanza| stanza.method().is_none()) {
            return;
        }
        let is_empty = stanza.is_some_and(|stanza| stanza.comments().end == stanza.start + 1);
        let is_needless = family.is_v6 && method == "manual" && is_empty && definition.stanza(V4).is_some();
        let start = self.stanza_for(family);
        if is_needless {
            self.remove_block(start, start + 1);
        } else {
            self.set_value(start, &format!("{} {} {method}", self.name, family.name));
        }
    }

    /// Makes every stanza `manual`.
    pub(crate) fn clear_methods(&mut self) {
        let header =
            |stanza: &Stanza<'_>| Some((stanza.start, format!("{} {} manual", self.name, stanza.family()?)));
        let headers: Vec<_> = self.definition().stanzas.iter().filter_map(header).collect();
        headers.iter().for_each(|(index, value)| self.set_value(*index, value));
    }

    pub(crate) fn set_comments(&mut self, text: &str) {
        self.remove(self.definition().stanzas.iter().flat_map(|stanza| stanza.comments()).collect());
        let index = self.definition().stanzas[0].end();
        if !text.is_empty() && self.file.lines.get(index).is_some_and(|line| !line.is_blank()) {
            self.insert(index, "");
        }
        text.lines().rev().for_each(|line| self.insert(index, &format!("#{line}")));
    }

    pub(crate) fn set_autostart(&mut self, is_on: bool) {
        self.unlist(|line| ["auto", "allow-auto", "allow-hotplug"].contains(&&*line.key));
        if is_on {
            self.insert(self.definition().header().index, &format!("auto {}", self.name));
        }
    }

    /// Removes the name from the selected lines.
    fn unlist(&mut self, selects: fn(&Line) -> bool) {
        for index in (0..self.file.lines.len()).rev() {
            let line = &self.file.lines[index];
            if selects(line) {
                match &*line.words().filter(|word| *word != self.name).collect::<Vec<_>>().join(" ") {
                    "" => self.remove_block(index, index + 1),
                    others => self.set_value(index, others),
                }
            }
        }
    }

    pub(crate) fn delete(&mut self) {
        self.unlist(Line::is_class);
        let blocks: Vec<_> =
            self.definition().stanzas.iter().map(|it| (it.start, it.comments().end)).collect();
        blocks.into_iter().rev().for_each(|(start, end)| self.remove_block(start, end));
    }

    /// Also removes a blank line that would be left over.
    fn remove_block(&mut self, start: usize, end: usize) {
        let lines = &mut self.file.lines;
        let is_spare =
            lines[..start].last().is_some_and(Line::is_blank) && lines.get(end).is_none_or(Line::is_blank);
        let heading = start - lines[..start].iter().rev().take_while(|line| line.is_comment()).count();
        // The block's heading stays, and must not become the description of the stanza before it.
        let needs_gap = heading < start
            && lines[..heading].last().is_some_and(|line| !line.is_blank())
            && lines.get(end).is_none_or(|line| line.is_blank() || line.is_comment());
        lines.drain(start - usize::from(is_spare)..end);
        if needs_gap {
            self.insert(heading, "");
        }
    }
}

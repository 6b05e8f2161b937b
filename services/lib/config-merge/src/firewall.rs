//! Merges the firewall files.
//!
//! Nothing that filters a host changes: the options, the nodes' files and the built-in names stay, and the cluster's rules arrive
//! disabled. A rule is copied only if each name in it has the same meaning on both sides.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use quorate_formats::{
    firewall::{
        CLUSTER_FILE, decode,
        file::{AddressWord, ClusterOptions, File, Kind, RuleKind, content, is_header},
    },
    syntax::text::lines,
};

use crate::{Files, Merge, listed};

const ALIASES: &str = "[ALIASES]";
const RULES: &str = "[RULES]";

/// A name in `cluster.fw`, in lower case. A definition refers only to names of an earlier variant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Name {
    Alias(String),
    Set(String),
    Group(String),
}

impl Name {
    fn parts(&self) -> (&'static str, &str) {
        match self {
            Self::Alias(name) => ("firewall alias", name),
            Self::Set(name) => ("IP set", name),
            Self::Group(name) => ("security group", name),
        }
    }

    /// Whether it exists without a definition, and decides who reaches the hosts.
    fn is_built_in(&self) -> bool {
        match self {
            Self::Alias(name) => name == "local_network",
            Self::Set(name) => name == "management" || name == "blacklist",
            Self::Group(_) => false,
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name) = self.parts();
        write!(f, "{kind} {name}")
    }
}

/// The lines of `cluster.fw`, with their comments. The definition of a set or a group begins with its header.
#[derive(Debug, Default)]
struct Sections<'a> {
    definitions: BTreeMap<Name, Vec<&'a str>>,
    rules: Vec<&'a str>,
}

impl<'a> Sections<'a> {
    fn of(text: &'a str) -> Self {
        let (mut sections, mut header) = (Self::default(), Vec::new());
        for line in lines(text).filter(|line| !content(line).is_empty()) {
            let opens = is_header(content(line));
            if opens {
                header = words(content(line).trim_start_matches('[').trim_end_matches(']'));
            }
            let name = match (header.first().map(String::as_str), header.get(1)) {
                (Some("ipset"), Some(name)) => Name::Set(name.clone()),
                (Some("group"), Some(name)) => Name::Group(name.clone()),
                (Some("aliases"), None) if !opens => {
                    Name::Alias(words(line).into_iter().next().unwrap_or_default())
                }
                (Some("rules"), None) if !opens => {
                    sections.rules.push(line);
                    continue;
                }
                _ => continue,
            };
            sections.definitions.entry(name).or_default().push(line);
        }
        sections
    }

    /// Whether a name has the same definition in both, apart from comments and blanks.
    fn agrees(&self, other: &Self, name: &Name) -> bool {
        let [one, other] = [self, other].map(|sections| {
            sections.definitions.get(name).map(|lines| lines.iter().copied().map(words).collect::<Vec<_>>())
        });
        one == other && (one.is_some() || name.is_built_in())
    }
}

fn words(line: &str) -> Vec<String> {
    content(line).split_whitespace().map(str::to_ascii_lowercase).collect()
}

/// The names of `cluster.fw` that a file refers to.
fn references(kind: Kind, file: &File) -> BTreeSet<Name> {
    let rules = || file.groups.values().flatten().chain(&file.rules).map(|line| &line.content);
    let members = file.ipsets.values().flat_map(|set| set.members.iter().chain(&set.except));
    let addresses = rules().flat_map(|rule| rule.source.iter().chain(&rule.destination));
    let is_clusters =
        |scope: Option<bool>, is_defined: bool| scope.unwrap_or(kind != Kind::Guest || !is_defined);
    let names = addresses.chain(members.map(|line| &line.content)).filter_map(|word| match word {
        AddressWord::Set(set) if is_clusters(set.is_clusters, file.ipsets.contains_key(&set.name)) => {
            Some(Name::Set(set.name.clone()))
        }
        AddressWord::Alias(alias)
            if is_clusters(alias.is_clusters, file.aliases.contains_key(&alias.name)) =>
        {
            Some(Name::Alias(alias.name.clone()))
        }
        _ => None,
    });
    let groups = rules().filter_map(|rule| match &rule.kind {
        RuleKind::Group(group) => Some(Name::Group(group.name.clone())),
        RuleKind::Plain { .. } => None,
    });
    names.chain(groups).collect()
}

/// The names that a text refers to, or its first error.
fn validate(kind: Kind, text: &str) -> Result<BTreeSet<Name>, String> {
    let file = File::parse(kind, "", text);
    let error = file.problems.list().into_iter().find(|problem| !problem.is_warning);
    error.map_or_else(|| Ok(references(kind, &file)), |problem| Err(problem.text))
}

fn validate_definition(name: &Name, lines: &[&str]) -> Result<BTreeSet<Name>, String> {
    let header = if matches!(name, Name::Alias(_)) { ALIASES } else { "" };
    validate(Kind::Cluster, &format!("{header}\n{}\n", lines.join("\n")))
}

/// The names that mean the same on both sides.
struct Common(BTreeSet<Name>);

impl Common {
    /// Visits the source's definitions, each after those that it refers to. `adopt` decides on one that differs here.
    fn of(
        theirs: &Sections<'_>,
        ours: &Sections<'_>,
        mut adopt: impl FnMut(&Name, &[&str], Result<(), String>) -> bool,
    ) -> Self {
        let built_in = ["management", "blacklist"].map(|name| Name::Set(name.to_owned()));
        let built_in = built_in.into_iter().chain([Name::Alias("local_network".to_owned())]);
        let is_undefined = |name: &Name| !theirs.definitions.contains_key(name) && theirs.agrees(ours, name);
        let mut common = Self(built_in.filter(is_undefined).collect());
        for (name, lines) in &theirs.definitions {
            let usable = validate_definition(name, lines).and_then(|names| common.require(&names));
            if (usable.is_ok() && theirs.agrees(ours, name)) || adopt(name, lines, usable) {
                common.0.insert(name.clone());
            }
        }
        common
    }

    fn require(&self, names: &BTreeSet<Name>) -> Result<(), String> {
        if names.is_subset(&self.0) {
            return Ok(());
        }
        Err(format!("it uses names that are missing or differ here: {}", listed(names.difference(&self.0))))
    }
}

fn read(files: &Files, path: &str) -> String {
    decode(crate::content(files, path))
}

/// The path of a guest's rules.
#[must_use]
pub fn guest_file(vmid: u32) -> String {
    format!("firewall/{vmid}.fw")
}

/// Checks that the source's rules for a guest would mean the same here.
///
/// # Errors
/// The first invalid line, or the names that differ, as part of a sentence.
pub fn check_guest(source: &Files, here: &Files, vmid: u32) -> Result<(), String> {
    let [theirs, ours] = [source, here].map(|files| read(files, CLUSTER_FILE));
    let common = Common::of(&Sections::of(&theirs), &Sections::of(&ours), |_, _, _| false);
    common.require(&validate(Kind::Guest, &read(source, &guest_file(vmid)))?)
}

pub(crate) fn merge(merge: &mut Merge<'_>) {
    let [their_text, our_text] = [merge.source, merge.here].map(|files| read(files, CLUSTER_FILE));
    let (theirs, ours) = (Sections::of(&their_text), Sections::of(&our_text));
    let files = merge.here.iter().filter_map(|(path, content)| Some((Kind::of(path)?, decode(content))));
    let used: BTreeSet<Name> =
        files.flat_map(|(kind, text)| references(kind, &File::parse(kind, "", &text))).collect();
    let (mut aliases, mut sections) = (Vec::<String>::new(), Vec::<String>::new());
    let common = Common::of(&theirs, &ours, |name, lines, usable| {
        let outcome = match name {
            _ if name.is_built_in() => Err("it decides who reaches the hosts; edit it by hand".to_owned()),
            _ if ours.definitions.contains_key(name) => Err("it has another meaning here".to_owned()),
            _ if used.contains(name) => Err("a rule here still names it; remove that first".to_owned()),
            _ => usable,
        };
        let ((kind, short), lines) = (name.parts(), lines.iter().map(|line| (*line).to_owned()));
        match (&outcome, name) {
            (Err(cause), _) => merge.leave_out(kind, short, cause),
            (Ok(()), Name::Alias(_)) => aliases.extend(lines),
            (Ok(()), _) => sections.extend([String::new()].into_iter().chain(lines)),
        }
        if outcome.is_ok() {
            merge.add(kind, short, "");
        }
        outcome.is_ok()
    });
    let rules = disabled_rules(merge, &theirs, &ours, &common);
    if [&aliases, &sections, &rules].iter().any(|added| !added.is_empty()) {
        let mut file: Vec<String> = lines(&our_text).map(str::to_owned).collect();
        extend_section(&mut file, ALIASES, aliases);
        extend_section(&mut file, RULES, rules);
        file.extend(sections);
        merge.write(CLUSTER_FILE, format!("{}\n", file.join("\n").trim_start()));
    }
    let [there, here] = [&their_text, &our_text]
        .map(|text| ClusterOptions::from(&File::parse(Kind::Cluster, "", text).options).enable);
    if there && !here {
        let cause = "they could block access to this cluster; enable the firewall before you pull a guest that has rules";
        merge.leave_out("options of", CLUSTER_FILE, cause);
    }
    add_files(merge, &common);
}

/// The source's rules for all hosts that are missing here, each disabled.
fn disabled_rules(
    merge: &mut Merge<'_>,
    theirs: &Sections<'_>,
    ours: &Sections<'_>,
    common: &Common,
) -> Vec<String> {
    let enabled = |line: &str| line.trim().trim_start_matches('|').trim_start().to_owned();
    let known: BTreeSet<Vec<String>> = ours.rules.iter().map(|line| words(&enabled(line))).collect();
    let mut rules = Vec::new();
    for rule in theirs.rules.iter().copied().map(enabled).filter(|rule| !known.contains(&words(rule))) {
        let usable = if is_header(content(&rule)) {
            Err("it is not a rule".to_owned())
        } else {
            validate(Kind::Cluster, &format!("{RULES}\n{rule}\n")).and_then(|names| common.require(&names))
        };
        match usable {
            Ok(()) => {
                merge.add("cluster rule", content(&rule), ", disabled");
                rules.push(format!("|{rule}"));
            }
            Err(cause) => merge.leave_out("cluster rule", content(&rule), cause),
        }
    }
    rules
}

/// Adds lines at the end of a section, which is created if it is missing.
fn extend_section(file: &mut Vec<String>, header: &str, added: Vec<String>) {
    if added.is_empty() {
        return;
    }
    let is_wanted = |line: &String| {
        let name = |line: &str| content(line).trim_matches(['[', ']', ' ', '\t']).to_ascii_lowercase();
        is_header(content(line)) && name(line) == name(header)
    };
    let start = file.iter().position(is_wanted).unwrap_or_else(|| {
        file.extend([String::new(), header.to_owned()]);
        file.len() - 1
    });
    let body = file[start + 1..].iter().take_while(|line| !is_header(content(line)));
    let last = (1..).zip(body).filter(|(_, line)| !content(line).is_empty()).last();
    let end = start + last.map_or(0, |(offset, _)| offset) + 1;
    file.splice(end..end, added);
}

/// Copies the files of the arriving guests, and names those of the nodes.
fn add_files(merge: &mut Merge<'_>, common: &Common) {
    let (source, here) = (merge.source, merge.here);
    for (path, content) in source.iter().filter(|(path, content)| here.get(*path) != Some(*content)) {
        if Kind::of(path) == Some(Kind::Host) && !content.is_empty() {
            merge.leave_out("file", path, "the rules of a node are not copied");
        }
    }
    for path in merge.arriving.keys().copied().map(guest_file).collect::<Vec<_>>() {
        let Some(content) = source.get(&path).filter(|content| here.get(&path) != Some(*content)) else {
            continue;
        };
        let outcome = if here.contains_key(&path) {
            Err("it exists here, and stays as it is".to_owned())
        } else {
            validate(Kind::Guest, &decode(content)).and_then(|names| common.require(&names))
        };
        match outcome {
            Ok(()) => {
                merge.write(&path, content.clone());
                merge.add("file", &path, "");
            }
            Err(cause) => merge.leave_out("file", &path, cause),
        }
    }
}

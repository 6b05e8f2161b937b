//! The main file with the files that it sources.

use crate::{
    check::Problem,
    definition::{Definitions, definitions},
    syntax::File,
};

/// The main file, the only one that edits change.
pub const PATH: &str = "/etc/network/interfaces";
/// The main file with the pending changes.
pub const PENDING_PATH: &str = "/etc/network/interfaces.new";
/// The size of the largest file that can be edited.
pub const FILE_BYTES_MAX: usize = 256 << 10;
pub(crate) const IFUPDOWN2_CONF: &str = "/etc/network/ifupdown2/ifupdown2.conf";
pub(crate) const MANY_AWARE_BRIDGES: &str = "multiple_vlan_aware_bridge_support=1";
const SOURCED_MAX: usize = 256;

/// Access to the host's files. Paths are absolute, without `..`.
pub trait Files {
    /// The names in a directory; empty if it is missing.
    ///
    /// # Errors
    /// Why it cannot be listed.
    fn list(&self, directory: &str) -> Result<Vec<String>, String>;

    /// The text of a file; `None` if it is missing or a directory.
    ///
    /// # Errors
    /// Why it cannot be read.
    fn read(&self, path: &str) -> Result<Option<String>, String>;
}

/// A network configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    text: String,
    pub(crate) main: File,
    sourced: Vec<(File, String)>,
    /// The first `source` line that could not be followed, or the failure to read the options of ifupdown2.
    unreadable: Option<Problem>,
    pub(crate) allows_many_aware_bridges: bool,
}

impl Config {
    /// Reads the text of the main file, and the files that it sources.
    #[must_use]
    pub fn parse(text: &str, files: &dyn Files) -> Self {
        let (options, failure) = match files.read(IFUPDOWN2_CONF) {
            Ok(options) => (options.unwrap_or_default(), None),
            Err(cause) => (String::new(), Some(format!("cannot read {IFUPDOWN2_CONF}: {cause}"))),
        };
        let main = File::parse(PATH, text);
        let mut config = Self {
            text: text.to_owned(),
            main: main.clone(),
            sourced: Vec::new(),
            unreadable: None,
            allows_many_aware_bridges: options
                .lines()
                .any(|line| line.replace(' ', "") == MANY_AWARE_BRIDGES),
        };
        config.unreadable =
            config.follow(&main, files).err().or(failure.map(|message| Problem::in_file(&main, 1, message)));
        config
    }

    fn follow(&mut self, file: &File, files: &dyn Files) -> Result<(), Problem> {
        for line in file.lines.iter().filter(|line| line.is_source()) {
            let Some(pattern) = line.words().next() else { continue };
            let failed = |message: String| Problem::in_file(file, line.number, message);
            let base = if pattern.starts_with('/') { String::new() } else { format!("{}/../", file.path) };
            let is_directory = line.key == "source-directory";
            let mut paths =
                expand(&format!("{base}{pattern}{}", if is_directory { "/*" } else { "" }), files)
                    .map_err(failed)?;
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-".contains(c);
            paths.retain(|path| !is_directory || path.trim_end_matches(is_plain).ends_with('/'));
            for path in paths {
                if [PATH, PENDING_PATH].contains(&&*path) {
                    return Err(failed(format!("the line sources {path}; narrow its pattern")));
                }
                if self.files().any(|known| known.path == path) {
                    continue;
                }
                if self.sourced.len() == SOURCED_MAX {
                    return Err(failed(format!("more than {SOURCED_MAX} files are sourced; merge some")));
                }
                if let Some(text) =
                    files.read(&path).map_err(|cause| failed(format!("cannot read {path}: {cause}")))?
                {
                    let sourced = File::parse(&path, &text);
                    self.sourced.push((sourced.clone(), text));
                    self.follow(&sourced, files)?;
                }
            }
        }
        Ok(())
    }

    /// The text of the main file.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// The path and the text of each sourced file.
    pub fn sourced(&self) -> impl Iterator<Item = (&str, &str)> {
        self.sourced.iter().map(|(file, text)| (&*file.path, &**text))
    }

    /// Why the configuration cannot be edited, with the line and the remedy.
    #[must_use]
    pub fn read_only_reason(&self) -> Option<String> {
        self.obstacle().map(|problem| problem.to_string())
    }

    pub(crate) fn obstacle(&self) -> Option<Problem> {
        if self.text.len() > FILE_BYTES_MAX {
            let message =
                format!("the file exceeds {} KiB; move parts of it to sourced files", FILE_BYTES_MAX >> 10);
            return Some(Problem::in_file(&self.main, 1, message));
        }
        let of_file =
            |file: &File| file.obstacle().map(|(line, cause)| Problem::in_file(file, line, cause.to_owned()));
        self.files().find_map(of_file).or_else(|| self.unreadable.clone())
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = &File> + Clone {
        std::iter::once(&self.main).chain(self.sourced.iter().map(|(file, _)| file))
    }

    pub(crate) fn definitions(&self) -> Definitions<'_> {
        definitions(self.files())
    }

    /// Replaces the main file with a text that has the same `source` lines.
    pub(crate) fn set_text(&mut self, text: String) {
        self.main = File::parse(PATH, &text);
        self.text = text;
    }
}

/// The paths that an absolute glob(7) pattern may stand for, sorted.
fn expand(pattern: &str, files: &dyn Files) -> Result<Vec<String>, String> {
    let mut paths = vec![String::new()];
    for part in pattern.split('/').filter(|part| !["", "."].contains(part)) {
        let step = |path: &String| {
            if part == ".." {
                return Ok(vec![path.rsplit_once('/').unwrap_or_default().0.to_owned()]);
            }
            let mut names = vec![part.to_owned()];
            if part.contains(['*', '?', '[']) {
                let directory = if path.is_empty() { "/" } else { path };
                names = files.list(directory).map_err(|cause| format!("cannot list {directory}: {cause}"))?;
                names.retain(|name| {
                    name.starts_with('.') == part.starts_with('.')
                        && is_match(part.as_bytes(), name.as_bytes())
                });
                names.sort();
            }
            Ok(names.iter().map(|name| format!("{path}/{name}")).collect())
        };
        paths = paths.iter().map(step).collect::<Result<Vec<Vec<String>>, String>>()?.concat();
    }
    Ok(paths)
}

fn is_match(pattern: &[u8], name: &[u8]) -> bool {
    match (pattern, name) {
        ([b'*', rest @ ..], _) => (0..=name.len()).any(|skipped| is_match(rest, &name[skipped..])),
        ([b'[', rest @ ..], [byte, name @ ..]) if rest.contains(&b']') => {
            let (set, rest) = rest.split_at(rest.iter().take_while(|byte| **byte != b']').count());
            let in_range =
                set.windows(3).any(|range| range[1] == b'-' && (range[0]..=range[2]).contains(byte));
            (in_range || set.contains(byte)) != set.starts_with(b"!") && is_match(&rest[1..], name)
        }
        ([first, rest @ ..], [byte, name @ ..]) => (first == byte || *first == b'?') && is_match(rest, name),
        _ => pattern.is_empty() && name.is_empty(),
    }
}

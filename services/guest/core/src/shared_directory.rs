//! `virtiofsN`: a directory of the host in a VM. Sources: qm(1), "Virtiofs" and "Resource Mapping"; virtiofsd's README.

use std::path::{Path, PathBuf};

use quorate_formats::{
    guest::{VmConfig, keys::KeyError},
    settings::excerpt,
    syntax::{property, section, text},
};

use crate::command_line::options_of;

/// The file that gives each directory's path on each node. Its sections have a name but no type.
pub const MAPPINGS: &str = "mapping/directory.cfg";

/// All keys that a VM can have.
pub fn keys() -> impl Iterator<Item = String> {
    (0..10).map(|index| format!("virtiofs{index}"))
}

/// The first such key of a VM.
#[must_use]
pub fn first_key(config: &VmConfig) -> Option<String> {
    keys().find(|key| config.get(key).is_some())
}

/// The socket between QEMU and virtiofsd, in the VM's run directory.
#[must_use]
pub fn socket(directory: &Path, key: &str) -> PathBuf {
    directory.join(key)
}

/// A `virtiofsN` line on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedDirectory {
    /// `virtiofsN`.
    pub key: String,
    /// The host's directory.
    pub path: PathBuf,
    /// The line's options, as arguments of virtiofsd.
    pub arguments: Vec<String>,
}

impl SharedDirectory {
    /// Looks the lines of a VM up in the content of [`MAPPINGS`].
    ///
    /// # Errors
    /// [`KeyError`] unless each has exactly one absolute path on this node.
    pub fn all(config: &VmConfig, mappings: &str, node: &str) -> Result<Vec<Self>, KeyError> {
        let of = |key: String| {
            let options = options_of(config, &key, "dirid");
            let id = options.get("dirid").unwrap_or_default();
            let Some(path) = mapped_path(mappings, id, node) else {
                let reason = format!(
                    "'{}' is not a shared directory of this node; /etc/pve/{MAPPINGS} needs that name on a line, and below it one \
                     indented 'map node={node},path=/DIRECTORY'",
                    excerpt(id)
                );
                return Err(KeyError::new(&key, reason));
            };
            let flags = [
                ("direct-io", "--allow-direct-io"),
                ("expose-xattr", "--xattr"),
                ("expose-acl", "--posix-acl"),
            ];
            let flags = flags.into_iter().filter(|(name, _)| options.boolean(name, false) == Ok(true));
            let cache = options.get("cache").map(|mode| format!("--cache={mode}"));
            Ok(Self {
                key,
                path: path.into(),
                arguments: flags.map(|(_, flag)| flag.to_owned()).chain(cache).collect(),
            })
        };
        keys().filter(|key| config.get(key).is_some()).map(of).collect()
    }
}

fn mapped_path<'a>(mappings: &'a str, id: &str, node: &str) -> Option<&'a str> {
    let (mut name, mut found) = (None, Vec::new());
    for line in text::lines(mappings).filter(|line| !line.trim().is_empty() && !line.starts_with('#')) {
        if !line.starts_with(char::is_whitespace) {
            name = Some(line.trim());
        } else if let ("map", value) = section::setting(line.trim())
            && name == Some(id)
            && property::find(value, "node") == Some(node)
        {
            found.push(value);
        }
    }
    // A further part is an unknown option, or the rest of a path with a comma.
    let [value] = found[..] else { return None };
    property::find(value, "path").filter(|path| path.starts_with('/') && property::parts(value).count() == 2)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_ambiguous_or_relative_path_is_not_shared() {
        for maps in ["path=a", "path=/a,b", "path=/a\n map node=n,path=/b"] {
            assert_eq!(mapped_path(&format!("x\n map node=n,{maps}\n"), "x", "n"), None, "{maps}");
        }
    }

    proptest! {
        #[test]
        fn only_the_entry_of_the_directory_and_the_node_counts(
            bom in "\u{feff}?", indent in "[ \t]{1,3}", end in " ?\r?\n(#x\n)?\n?", path in "/[a-z /]{0,9}[a-z]",
        ) {
            let map = |node: &str, path: &str| format!("{indent}map node={node},path={path}{end}");
            let file = format!("{bom}media{end}{}{}media2{end}{}", map("hp10", "/0"), map("hp1", &path), map("hp2", "/2"));
            prop_assert_eq!(mapped_path(&file, "media", "hp1"), Some(path.as_str()));
            prop_assert_eq!(mapped_path(&file, "media", "hp2"), None);
        }
    }
}

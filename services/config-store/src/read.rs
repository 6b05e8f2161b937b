//! Reading the tree: one file, or the entries of a directory in pages.

use bytes::Bytes;
use config_store_core::{ConfigPath, OperationError, Tree};
use quorate_proto::config::v1 as proto;

use crate::{access::Access, convert, error::Error};

/// A file and its content.
pub(crate) fn get(tree: &Tree, path: &ConfigPath) -> Result<(proto::Entry, Bytes), Error> {
    let inode = tree.resolve(path).map_err(Error::Entry)?;
    match tree.entry(inode) {
        Some(entry) if !entry.is_directory() => Ok((convert::entry(path, entry), entry.content().clone())),
        _ => Err(Error::Entry(OperationError::IsADirectory { path: path.clone() })),
    }
}

/// Up to `limit` entries of a directory (or all below it), by path, after the path `after`.
pub(crate) fn list(
    tree: &Tree,
    access: Access,
    path: &ConfigPath,
    recursive: bool,
    after: &str,
    limit: usize,
) -> Result<Vec<proto::Entry>, Error> {
    let inode = tree.resolve(path).map_err(Error::Entry)?;
    if tree.entry(inode).is_some_and(|entry| !entry.is_directory()) {
        return Err(Error::Entry(OperationError::NotADirectory { path: path.clone() }));
    }
    let mut page = Page { tree, access, recursive, limit, entries: Vec::new() };
    let (own, after) = (order(path.as_str()), order(after));
    if after.starts_with(&own) {
        page.collect(inode, path, &after[own.len()..]);
    } else if after < own {
        page.collect(inode, path, &[]);
    }
    Ok(page.entries)
}

struct Page<'a> {
    tree: &'a Tree,
    access: Access,
    recursive: bool,
    limit: usize,
    entries: Vec<proto::Entry>,
}

impl Page<'_> {
    /// Children by name, each directory before its entries: the order that page tokens refer to.
    /// `after` is the relative path of the last entry to skip.
    fn collect(&mut self, directory: u64, path: &ConfigPath, after: &[&str]) {
        let tree = self.tree;
        let first = after.first().copied().unwrap_or_default();
        for child in tree.children_from(directory, first) {
            if self.entries.len() == self.limit {
                return;
            }
            let Ok(child_path) = path.join(&child.head().name) else { continue };
            if !self.access.sees(&child_path) {
                continue;
            }
            let is_on_token_path = *child.head().name == *first;
            if !is_on_token_path {
                self.entries.push(convert::entry(&child_path, child));
            }
            if self.recursive && child.is_directory() {
                self.collect(child.inode(), &child_path, if is_on_token_path { &after[1..] } else { &[] });
            }
        }
    }
}

/// Compares paths name by name, so that `a/b` comes before `a-b`, as the walk does.
fn order(path: &str) -> Vec<&str> {
    path.split('/').filter(|name| !name.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use config_store_core::{Expect, Operation};

    use super::*;

    fn path(text: &str) -> ConfigPath {
        text.parse().expect("a path")
    }

    fn tree() -> Tree {
        let mut tree = Tree::new();
        for directory in ["a", "a-b", "a/sub"] {
            tree.apply(0, 1, &Operation::Mkdir { path: path(directory) }).expect("created");
        }
        for file in ["a/x", "a/sub/y", "z"] {
            let put =
                Operation::Put { path: path(file), expect: Expect::Any, content: Bytes::from_static(b"1") };
            tree.apply(0, 1, &put).expect("written");
        }
        tree
    }

    fn names(entries: &[proto::Entry]) -> Vec<&str> {
        entries.iter().map(|entry| entry.path.as_str()).collect()
    }

    #[test]
    fn a_directory_lists_its_direct_entries() {
        let entries = list(&tree(), Access::Full, &ConfigPath::root(), false, "", 100).expect("the root");
        assert_eq!(names(&entries), ["a", "a-b", "z"]);
    }

    #[test]
    fn pages_together_list_every_entry_once() {
        let tree = tree();
        let whole = list(&tree, Access::Full, &ConfigPath::root(), true, "", 100).expect("the root");
        let mut paged = Vec::new();
        let mut after = String::new();
        loop {
            let page = list(&tree, Access::Full, &ConfigPath::root(), true, &after, 2).expect("the root");
            let Some(last) = page.last() else { break };
            after.clone_from(&last.path);
            paged.extend(page);
        }
        assert_eq!(names(&paged), names(&whole));
        assert_eq!(names(&whole), ["a", "a/sub", "a/sub/y", "a/x", "a-b", "z"]);
    }

    #[test]
    fn reading_a_directory_and_listing_a_file_are_errors() {
        assert!(matches!(get(&tree(), &path("a")), Err(Error::Entry(OperationError::IsADirectory { .. }))));
        assert!(matches!(get(&tree(), &path("no")), Err(Error::Entry(OperationError::NotFound { .. }))));
        let listed = list(&tree(), Access::Full, &path("z"), false, "", 9);
        assert!(matches!(listed, Err(Error::Entry(OperationError::NotADirectory { .. }))));
    }

    #[test]
    fn a_page_begins_after_its_token_even_if_that_is_gone_or_elsewhere() {
        let tree = tree();
        for (directory, recursive) in
            [(ConfigPath::root(), true), (ConfigPath::root(), false), (path("a"), true)]
        {
            let whole = list(&tree, Access::Full, &directory, recursive, "", 100).expect("a directory");
            for after in ["0", "a", "a/gone/x", "a/sub", "a/sub/y", "a/x/below", "a-b", "m", "zz"] {
                let mut rest = names(&whole);
                rest.retain(|name| order(name) > order(after));
                let page = list(&tree, Access::Full, &directory, recursive, after, 100).expect("a directory");
                assert_eq!(names(&page), rest, "{directory} after {after}");
            }
        }
    }

    #[test]
    fn the_deepest_tree_is_created_and_listed() {
        let (mut tree, mut deepest) = (Tree::new(), ConfigPath::root());
        while let Ok(below) = deepest.join("d") {
            tree.apply(0, 1, &Operation::Mkdir { path: below.clone() }).expect("created");
            deepest = below;
        }
        let entries = list(&tree, Access::Full, &ConfigPath::root(), true, "", 10_000).expect("the root");
        assert_eq!(entries.len(), 2048);
        assert_eq!(entries[2047].path, deepest.as_str());
    }

    #[test]
    fn a_hundred_thousand_entries_of_one_directory_come_in_pages() {
        let mut tree = Tree::new();
        let created: Vec<String> = (0..100_000).map(|number| format!("{number:06}")).collect();
        for name in &created {
            tree.apply(0, 1, &Operation::Create { path: path(name) }).expect("created");
        }
        let mut after = "";
        for wanted in created.chunks(1000) {
            let page = list(&tree, Access::Full, &ConfigPath::root(), false, after, 1000).expect("the root");
            assert!(page.iter().map(|entry| &entry.path).eq(wanted), "after '{after}'");
            after = wanted[999].as_str();
        }
    }
}

//! Properties of guests, read from their configurations, as pmxcfs's local IPC returns them.

use std::collections::BTreeMap;

use config_store_core::Tree;
use quorate_formats::syntax::{key_value::Line, text};
use quorate_types::Vmid;

use crate::status::QueryError;

/// Maximum number of properties in one query.
const PROPERTIES_MAX: usize = 255;

/// A guest's VMID, and those of the requested properties that it has.
pub(crate) type GuestProperties = (u32, BTreeMap<String, String>);

/// The properties of one guest, or of all for 0. Guests that have none of them are left out.
pub(crate) fn properties(
    tree: &Tree,
    vmid: u32,
    names: &[String],
) -> Result<Vec<GuestProperties>, QueryError> {
    if (1..Vmid::MIN).contains(&vmid) {
        return Err(QueryError::VmidInvalid { vmid });
    }
    let wrong = names.iter().find(|name| !is_name(name));
    if wrong.is_some() || names.is_empty() || names.len() > PROPERTIES_MAX {
        return Err(QueryError::PropertyInvalid { name: wrong.cloned().unwrap_or_default() });
    }
    if vmid == 0 {
        let all = tree.guests().iter();
        return Ok(all.filter_map(|(vmid, inode)| guest_properties(tree, *vmid, *inode, names)).collect());
    }
    let inode = tree.guests().get(&vmid).ok_or(QueryError::GuestUnknown { vmid })?;
    Ok(guest_properties(tree, vmid, *inode, names).into_iter().collect())
}

fn is_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_lowercase()) && !name.contains([':', '\n', '\0'])
}

fn guest_properties(tree: &Tree, vmid: u32, inode: u64, names: &[String]) -> Option<GuestProperties> {
    let properties = read(tree.entry(inode)?.content(), names);
    (!properties.is_empty()).then_some((vmid, properties))
}

/// The requested properties of the current configuration, without those of snapshots. The last line of a repeated key wins.
fn read(config: &[u8], names: &[String]) -> BTreeMap<String, String> {
    let config = String::from_utf8_lossy(config);
    // Not `current_entries`, which omits the raw `lxc.*` keys and empty values that pmxcfs returns.
    let current = text::lines(&config).take_while(|line| !line.trim_start().starts_with('['));
    let entries = current.filter_map(|line| Line::parse(line).entry());
    let wanted = entries.filter(|(key, _)| names.iter().any(|name| name == key));
    wanted.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use config_store_core::{ConfigPath, Expect, Operation};

    use super::*;

    fn tree(guests: &[(&str, &'static str)]) -> Tree {
        let mut tree = Tree::new();
        let path = |text: &str| text.parse::<ConfigPath>().expect("a path");
        for directory in ["nodes", "nodes/n1", "nodes/n1/qemu-server", "nodes/n1/lxc"] {
            tree.apply(0, 1, &Operation::Mkdir { path: path(directory) }).expect("created");
        }
        for (file, content) in guests {
            let path = path(&format!("nodes/n1/{file}"));
            let content = Bytes::from_static(content.as_bytes());
            tree.apply(0, 1, &Operation::Put { path, expect: Expect::Any, content }).expect("written");
        }
        tree
    }

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    fn expected(properties: &[(&str, &str)]) -> BTreeMap<String, String> {
        properties.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn the_last_line_of_the_current_section_counts() {
        let config = "#lock: comment\nlock: create\nname:  web \t\r\nlock: migrate\nlocks: no\n[snap]\nlock: snapshot\n";
        let tree = tree(&[("qemu-server/100.conf", config), ("lxc/101.conf", "memory: 1\n")]);
        let guest_properties = properties(&tree, 0, &names(&["lock", "name"])).expect("allowed");
        assert_eq!(guest_properties, [(100, expected(&[("lock", "migrate"), ("name", "web")]))]);
        assert_eq!(properties(&tree, 101, &names(&["lock"])).expect("allowed"), []);
    }

    #[test]
    fn raw_lxc_keys_empty_values_and_colons_in_values_are_returned() {
        let config = "lxc.apparmor.profile: unconfined\ntags:\nrootfs: local:101/vm-101-disk-0.raw\n";
        let tree = tree(&[("lxc/101.conf", config)]);
        let guest_properties =
            properties(&tree, 101, &names(&["lxc.apparmor.profile", "tags", "rootfs"])).expect("allowed");
        let all =
            [("lxc.apparmor.profile", "unconfined"), ("tags", ""), ("rootfs", "local:101/vm-101-disk-0.raw")];
        assert_eq!(guest_properties, [(101, expected(&all))]);
    }

    #[test]
    fn invalid_queries_are_rejected() {
        let tree = tree(&[]);
        let query = |vmid, names_: &[&str]| properties(&tree, vmid, &names(names_)).expect_err("rejected");
        for vmid in [1, 99] {
            assert!(matches!(query(vmid, &["lock"]), QueryError::VmidInvalid { .. }));
        }
        assert!(matches!(query(100, &["lock"]), QueryError::GuestUnknown { vmid: 100 }));
        for name in ["", "Lock", "1", "a:b", "a\nb"] {
            assert!(matches!(query(0, &[name]), QueryError::PropertyInvalid { .. }), "{name}");
        }
        assert!(matches!(query(0, &[]), QueryError::PropertyInvalid { .. }));
    }
}

//! Whether the network's rules are this node's to change.
//!
//! Many nodes may live on one machine, below roots of their own: on playgrounds and in tests. They share its network unless each has a
//! namespace, and then the rules of one would be those of all, and of the machine.

use std::{
    fs,
    path::{Path, PathBuf},
};

use quorate_daemon::Root;

/// Why this node filters nothing; `None` if it may.
pub(crate) fn forbidden(root: &Root) -> Option<String> {
    if root.as_path() == Path::new("/") {
        return None;
    }
    match (of("self"), machines()) {
        (Some(own), Some(machines)) if own != machines => None,
        _ => Some(format!(
            "this node runs with root {} and shares the host's network namespace, so no rules are installed; for a playground, \
             use 'playground up --netns'",
            root.as_path().display()
        )),
    }
}

/// The network of a process.
fn of(process: &str) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{process}/ns/net")).ok()
}

/// That of the machine or container: where its first process is. One that shows nothing to others leaves the kernel's own, the
/// second on a machine.
fn machines() -> Option<PathBuf> {
    let is_kernels = || fs::read_to_string("/proc/2/comm").is_ok_and(|name| name == "kthreadd\n");
    of("1").or_else(|| is_kernels().then(|| of("2")).flatten())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_shares_the_machines_network_leaves_its_rules_alone() {
        // Who runs the tests in a namespace of its own may filter there.
        let is_apart = machines().is_some() && machines() != of("self");
        assert_eq!(forbidden(&Root::new("/tmp/n1")).is_none(), is_apart);
        assert_eq!(forbidden(&Root::default()), None);
    }
}

//! `priv/authorized_keys` and `priv/known_hosts`. After a merge each of a node's keys appears once, and its outdated ones are
//! removed. Other lines are kept, except for duplicates. Source: sshd(8), formats of both files.

use std::collections::BTreeSet;

/// The keys that may log in as root.
pub const AUTHORIZED_KEYS: &str = "priv/authorized_keys";
/// The nodes' host keys.
pub const KNOWN_HOSTS: &str = "priv/known_hosts";
/// Both files. Source: pmxcfs(8).
pub const KEY_FILES: [&str; 2] = [AUTHORIZED_KEYS, KNOWN_HOSTS];

/// Merges `own`, the contents of this node's `.pub` files, and the keys of `more`, another `authorized_keys` file.
#[must_use]
pub fn authorized(present: &str, node: &str, own: &[String], more: &str) -> String {
    let own: Vec<&str> = own.iter().map(|key| key.trim()).filter(|key| blob(key).is_some()).collect();
    let is_own = |line: &str| own.iter().any(|key| blob(key) == blob(line));
    let owner = format!("root@{node}");
    let is_stale = |line: &str| {
        let of_node = line.split_ascii_whitespace().next_back() == Some(owner.as_str());
        !own.is_empty() && of_node && blob(line).is_some() && !is_own(line)
    };
    let mut seen = BTreeSet::new();
    let lines = present.lines().filter(|line| !is_stale(line)).chain(own.iter().copied());
    let more = more.lines().filter(|line| blob(line).is_some());
    join(lines.chain(more).filter(|line| blob(line).is_none_or(|blob| seen.insert(blob.to_owned()))))
}

/// Merges this node's host keys under `hosts`, its name and addresses.
#[must_use]
pub fn known(present: &str, hosts: &[String], own: &[String]) -> String {
    if hosts.is_empty() || own.is_empty() {
        return join(present.lines());
    }
    let of_key = |key: &String| {
        let (kind, blob) = (key.split_ascii_whitespace().next()?, blob(key)?);
        Some(format!("{} {kind} {blob}", hosts.join(",")))
    };
    let wanted: Vec<String> = own.iter().filter_map(of_key).collect();
    let others = |line: &str| {
        if wanted.iter().any(|wanted| wanted == line) {
            return Some(line.to_owned());
        }
        let (names, rest) = line.split_once(' ').filter(|(names, _)| !names.starts_with(['#', '@', '|']))?;
        let left: Vec<&str> = names.split(',').filter(|name| !hosts.iter().any(|own| own == name)).collect();
        (!left.is_empty()).then(|| format!("{} {rest}", left.join(",")))
    };
    let is_free = |line: &str| line.is_empty() || line.starts_with(['#', '@', '|']) || !line.contains(' ');
    let kept =
        present.lines().filter_map(|line| if is_free(line) { Some(line.to_owned()) } else { others(line) });
    let mut seen = BTreeSet::new();
    let lines: Vec<String> = kept.chain(wanted.iter().cloned()).collect();
    join(lines.iter().map(String::as_str).filter(|line| is_free(line) || seen.insert((*line).to_owned())))
}

/// The lines of `own` whose keys are not in `shared`.
#[must_use]
pub fn missing<'a>(own: &'a str, shared: &str) -> Vec<&'a str> {
    own.lines().filter(|line| blob(line).is_some_and(|key| !shared.contains(key))).collect()
}

/// Removes a node's lines from either file: the remaining text and the number of removed lines, or `None` if it has none. A line
/// belongs to the node if its comment ends with the name (`root@n4`), or if its host list has the name or one of the addresses.
#[must_use]
pub fn without(text: &str, name: &str, addresses: &[String]) -> Option<(String, usize)> {
    let is_its = |line: &&str| {
        let host = |host: &str| host == name || addresses.iter().any(|address| address == host);
        let mut words = line.split_ascii_whitespace();
        let hosts = words.next().is_some_and(|hosts| !line.starts_with('#') && hosts.split(',').any(host));
        hosts
            || words
                .next_back()
                .and_then(|comment| comment.rsplit_once('@'))
                .is_some_and(|(_, at)| at == name)
    };
    let dropped = text.lines().filter(is_its).count();
    let rest = text.lines().filter(|line| !is_its(line)).map(|line| format!("{line}\n")).collect();
    (dropped > 0).then_some((rest, dropped))
}

/// Renames a node in either file: in the comment `root@OLD` and in host lists, by which [`without`] finds its lines.
#[must_use]
pub fn renamed(text: &str, old: &str, new: &str) -> String {
    let line = |line: &str| {
        let Some((hosts, rest)) = line.split_once(' ').filter(|_| blob(line).is_some()) else {
            return format!("{line}\n");
        };
        let hosts: Vec<&str> = hosts.split(',').map(|host| if host == old { new } else { host }).collect();
        match rest.strip_suffix(&format!(" root@{old}")) {
            Some(key) => format!("{} {key} root@{new}\n", hosts.join(",")),
            None => format!("{} {rest}\n", hosts.join(",")),
        }
    };
    text.lines().map(line).collect()
}

/// The base64 key of a line. It starts with `AAAA`, the high bytes of the length of the key type's name.
fn blob(line: &str) -> Option<&str> {
    let line = line.trim_start();
    let mut words = line.split_ascii_whitespace();
    words.find(|word| word.starts_with("AAAA")).filter(|_| !line.starts_with('#'))
}

fn join<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    lines.map(|line| format!("{line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn keys(keys: &[&str]) -> Vec<String> {
        keys.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_renamed_node_keeps_its_keys_and_others_are_untouched() {
        let others = "# n1 x\nssh-rsa AAAAc root@n11\nn11 ssh-rsa AAAAd\n";
        let text = |name| format!("ssh-rsa AAAAa root@{name}\n{name},10.0.0.1 ssh-rsa AAAAb\n{others}");
        assert_eq!(renamed(&text("n1"), "n1", "big"), text("big"));
    }

    #[test]
    fn a_nodes_key_is_there_once_and_the_one_it_had_before_is_not() {
        let present = "# all nodes\nssh-rsa AAAA1 root@hp1\nssh-rsa AAAA2 root@hp2\nssh-rsa AAAA1 again\n\
            from=\"10.0.0.0/8\" ssh-rsa AAAA3 admin\n";
        let own = keys(&["ssh-ed25519 AAAA9 root@hp2\n"]);
        let merged = authorized(present, "hp2", &own, "");
        assert_eq!(
            merged,
            "# all nodes\nssh-rsa AAAA1 root@hp1\nfrom=\"10.0.0.0/8\" ssh-rsa AAAA3 admin\nssh-ed25519 AAAA9 root@hp2\n"
        );
        assert_eq!(authorized(&merged, "hp2", &own, "ssh-rsa AAAA3 admin\n"), merged);
        assert_eq!(
            authorized("ssh-rsa AAAA2 root@hp2\n", "hp2", &[], "# x\nssh-rsa AAAA7 me"),
            "ssh-rsa AAAA2 root@hp2\nssh-rsa AAAA7 me\n"
        );
    }

    #[test]
    fn a_host_is_known_by_its_present_keys_only() {
        let (hosts, own) = (keys(&["hp2", "10.0.0.2"]), keys(&["ssh-ed25519 AAAA9 root@hp2"]));
        let present = "hp1,10.0.0.1 ssh-rsa AAAA1\nhp2 ssh-rsa AAAA2\n10.0.0.2,other ssh-rsa AAAA2\n|1|x= ssh-rsa AAAA5\n";
        let merged = known(present, &hosts, &own);
        assert_eq!(
            merged,
            "hp1,10.0.0.1 ssh-rsa AAAA1\nother ssh-rsa AAAA2\n|1|x= ssh-rsa AAAA5\nhp2,10.0.0.2 ssh-ed25519 AAAA9\n"
        );
        assert_eq!(known(&merged, &hosts, &own), merged);
    }

    #[test]
    fn the_lines_of_a_node_go_and_no_other() {
        let text = "# keys\nssh-rsa AAAA root@n4\nssh-rsa BBBB root@n40\nssh-rsa CCCC root@n1\n";
        let (rest, dropped) = without(text, "n4", &[]).unwrap();
        assert_eq!((rest.as_str(), dropped), ("# keys\nssh-rsa BBBB root@n40\nssh-rsa CCCC root@n1\n", 1));
        let hosts = "n4,10.0.0.4 ssh-rsa AAAA\n10.0.0.4 ssh-rsa AAAA\nn1 ssh-rsa CCCC\n";
        let (rest, dropped) = without(hosts, "n4", &["10.0.0.4".into()]).unwrap();
        assert_eq!((rest.as_str(), dropped), ("n1 ssh-rsa CCCC\n", 2));
        assert_eq!(without("ssh-rsa CCCC root@n1\n", "n4", &[]), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn no_text_makes_the_reader_panic(text in "\\PC{0,60}(\n\\PC{0,60}){0,3}", name in "[a-z0-9-]{1,8}") {
            let _ = without(&text, &name, &[]);
        }

        #[test]
        fn merging_again_changes_nothing_whatever_the_files_say(
            lines in prop::collection::vec("(hp[12](,hp2)?|#|@x|[a-z ]{0,6}) ?(ssh-rsa )?(AAAA[0-3])?( root@hp[12])?", 0..6),
        ) {
            let (present, own) = (lines.join("\n"), keys(&["ssh-rsa AAAA1 root@hp2"]));
            let once = authorized(&present, "hp2", &own, "");
            prop_assert_eq!(&authorized(&once, "hp2", &own, ""), &once);
            let hosts = keys(&["hp2"]);
            let once = known(&present, &hosts, &own);
            prop_assert_eq!(&known(&once, &hosts, &own), &once);
        }
    }
}

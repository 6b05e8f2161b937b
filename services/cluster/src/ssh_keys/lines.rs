//! Merges this node's keys into `priv/authorized_keys` and `priv/known_hosts`: each appears once, and its outdated ones are
//! removed. Other lines are kept, except for duplicates. Source: sshd(8), formats of both files.

use std::collections::BTreeSet;

/// Merges `own`, the contents of this node's `.pub` files, and the keys of `more`, another `authorized_keys` file.
pub(super) fn authorized(present: &str, node: &str, own: &[String], more: &str) -> String {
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
pub(super) fn known(present: &str, hosts: &[String], own: &[String]) -> String {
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
        Some(format!("{} {rest}", left.join(","))).filter(|_| !left.is_empty())
    };
    let is_free = |line: &str| line.is_empty() || line.starts_with(['#', '@', '|']) || !line.contains(' ');
    let kept =
        present.lines().filter_map(|line| if is_free(line) { Some(line.to_owned()) } else { others(line) });
    let mut seen = BTreeSet::new();
    let lines: Vec<String> = kept.chain(wanted.iter().cloned()).collect();
    join(lines.iter().map(String::as_str).filter(|line| is_free(line) || seen.insert((*line).to_owned())))
}

/// The lines of `own` whose keys are not in `shared`.
pub(super) fn missing<'a>(own: &'a str, shared: &str) -> Vec<&'a str> {
    own.lines().filter(|line| blob(line).is_some_and(|key| !shared.contains(key))).collect()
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

    proptest! {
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

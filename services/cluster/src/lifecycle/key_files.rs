//! Removes a node's lines from the SSH key files in the config store.

/// Files with one SSH key per line. Source: pmxcfs(8).
pub(super) const KEY_FILES: [&str; 2] = ["priv/authorized_keys", "priv/known_hosts"];

/// The remaining text and the number of removed lines; `None` if there is nothing to remove. A line belongs to the node if its
/// comment ends with the name (`root@n4`), or if its host list has the name or one of the addresses.
pub(super) fn without(text: &str, name: &str, addresses: &[String]) -> Option<(String, usize)> {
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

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
        #[test]
        fn no_text_makes_the_reader_panic(text in "\\PC{0,60}(\n\\PC{0,60}){0,3}", name in "[a-z0-9-]{1,8}") {
            let _ = without(&text, &name, &[]);
        }
    }
}

//! The host's IDs of a container's users and groups.

use quorate_formats::guest::{VmConfig, keys::KeyError};

const KEY: &str = "lxc.idmap";
/// The map of an unprivileged container without `lxc.idmap` lines. Source: pct(1).
pub(super) const DEFAULT: [&str; 2] = ["u 0 100000 65536", "g 0 100000 65536"];

/// A container's ID map.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IdMap {
    /// The ranges as `u:CONTAINER:HOST:COUNT` or `g:...`, the form of lxc-usernsexec(1). Empty for a privileged container.
    pub ranges: Vec<String>,
    /// The host's ID of the container's root user.
    pub root_uid: u32,
    /// The host's ID of the container's root group.
    pub root_gid: u32,
}

impl IdMap {
    /// The map of a config: its `lxc.idmap` lines, or else the default for `unprivileged`.
    ///
    /// # Errors
    /// [`KeyError`] for an invalid line, and for a map without root.
    pub fn of(config: &VmConfig) -> Result<Self, KeyError> {
        let mut lines: Vec<&str> =
            config.lxc_lines().filter(|(key, _)| *key == KEY).map(|(_, line)| line).collect();
        if lines.is_empty() && config.flag("unprivileged") {
            lines = DEFAULT.into();
        }
        // An empty value clears the lines before it.
        let lines = lines.rsplit(|line| line.is_empty()).next().unwrap_or_default();
        let (mut ranges, mut uid, mut gid) = (Vec::new(), None, None);
        for line in lines {
            let (kind, [first, host, count]) =
                range(line).ok_or_else(|| KeyError::new(KEY, "expected 'u|g CONTAINER-ID HOST-ID COUNT'"))?;
            ranges.push(format!("{kind}:{first}:{host}:{count}"));
            if first == 0 {
                *(if kind == "u" { &mut uid } else { &mut gid }) = Some(host);
            }
        }
        match uid.zip(gid) {
            Some((root_uid, root_gid)) => Ok(Self { ranges, root_uid, root_gid }),
            None if ranges.is_empty() => Ok(Self::default()),
            None => Err(KeyError::new(KEY, "the lines must map user 0 and group 0")),
        }
    }

    /// The host's ID of a user (`u`) or a group (`g`) of the container.
    pub(super) fn host_id(&self, kind: &str, id: u32) -> Option<u32> {
        let within = |text: &String| {
            let (_, [first, host, count]) = range(&text.replace(':', " ")).filter(|(of, _)| *of == kind)?;
            host.checked_add(id.checked_sub(first).filter(|offset| *offset < count)?)
        };
        if self.ranges.is_empty() { Some(id) } else { self.ranges.iter().find_map(within) }
    }
}

fn range(line: &str) -> Option<(&str, [u32; 3])> {
    let [kind @ ("u" | "g"), first, host, count] = line.split_whitespace().collect::<Vec<_>>()[..] else {
        return None;
    };
    Some((kind, [first.parse().ok()?, host.parse().ok()?, count.parse().ok()?]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(text: &str) -> Result<IdMap, KeyError> {
        IdMap::of(&VmConfig::parse(text.as_bytes()).unwrap())
    }

    #[test]
    fn raw_lines_replace_the_default_map() {
        assert_eq!(of(""), Ok(IdMap::default()));
        assert_eq!(of("unprivileged: 1\n").unwrap().ranges, ["u:0:100000:65536", "g:0:100000:65536"]);
        let own = of(
            "unprivileged: 1\nlxc.idmap: u 0 200000 1000\nlxc.idmap: g 0 300000 9\nlxc.idmap: u 1000 1000 1\n",
        );
        assert_eq!(own.map(|map| (map.root_uid, map.root_gid, map.ranges.len())), Ok((200_000, 300_000, 3)));
        for bad in ["lxc.idmap: u 0 200000 1000\n", "lxc.idmap: x 0 1 1\n", "lxc.idmap: u 0 -1 1\n"] {
            assert_eq!(of(bad).unwrap_err().key, KEY, "{bad}");
        }
    }
}

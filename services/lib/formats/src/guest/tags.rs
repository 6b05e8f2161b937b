//! A guest's `tags`, and the policy for them in `datacenter.cfg`. Source: datacenter.cfg(5).

use std::collections::BTreeSet;

use crate::{
    datacenter::DatacenterConfig,
    syntax::{property, text},
};

/// Whether this is a valid tag.
#[must_use]
pub fn is_tag(tag: &str) -> bool {
    tag.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '_')
        && tag.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-+.".contains(&byte))
}

/// The tags of a list in lower case, as the policy compares them.
#[must_use]
pub fn normalized(list: &str) -> BTreeSet<String> {
    text::list(list).map(str::to_ascii_lowercase).collect()
}

/// Whether a user without `Sys.Modify` on `/` may add a tag to a guest or remove it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permitted {
    /// Allowed with the privilege to configure the guest.
    Always,
    /// Allowed only if the user can also see a guest that has the tag.
    IfInUse,
    /// Denied.
    Never,
}

/// `registered-tags` and `user-tag-access`.
#[derive(Debug, Clone)]
pub struct Policy {
    registered: BTreeSet<String>,
    listed: BTreeSet<String>,
    others: Permitted,
}

impl Policy {
    /// Reads the policy. An invalid `user-tag-access` counts as `user-allow=none`.
    #[must_use]
    pub fn of(config: &DatacenterConfig) -> Self {
        let access = config.get("user-tag-access").unwrap_or_default();
        let is_valid =
            property::parts(access).all(|part| matches!(part.key, Some("user-allow" | "user-allow-list")));
        let list = property::find(access, "user-allow-list").unwrap_or_default();
        let (list, others) = match property::find(access, "user-allow") {
            None | Some("free") if is_valid => ("", Permitted::Always),
            Some("existing") if is_valid => (list, Permitted::IfInUse),
            Some("list") if is_valid => (list, Permitted::Never),
            _ => ("", Permitted::Never),
        };
        Self {
            registered: normalized(config.get("registered-tags").unwrap_or_default()),
            listed: normalized(list),
            others,
        }
    }

    /// The tags of `user-allow-list` that users may set.
    pub fn listed(&self) -> impl Iterator<Item = &str> {
        self.listed.difference(&self.registered).map(String::as_str)
    }

    /// The rule for a [`normalized`] tag.
    #[must_use]
    pub fn permits(&self, tag: &str) -> Permitted {
        match (self.registered.contains(tag), self.listed.contains(tag)) {
            (true, _) => Permitted::Never,
            (false, true) => Permitted::Always,
            (false, false) => self.others,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Permitted::{Always, IfInUse, Never},
        *,
    };

    #[test]
    fn a_registered_tag_overrides_every_mode_and_a_typo_permits_nothing() {
        for (access, expected) in [
            ("", [Never, Always, Always]),
            ("user-allow=list,user-allow-list=prod;Web", [Never, Always, Never]),
            ("user-allow=existing,user-allow-list=web", [Never, Always, IfInUse]),
            ("user-allow=none,user-allow-list=web", [Never; 3]),
            ("user-allow=lsit", [Never; 3]),
            ("none", [Never; 3]),
        ] {
            let file = format!("\u{feff}registered-tags: PROD; a\r\nuser-tag-access: {access}\r\n");
            let policy = Policy::of(&DatacenterConfig::parse(&file));
            assert_eq!(["prod", "web", "other"].map(|tag| policy.permits(tag)), expected, "{access}");
        }
    }
}

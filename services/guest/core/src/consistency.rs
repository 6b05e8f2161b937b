//! Rejects a change of a VM's settings with which the VM could not start, or could not be set up by cloud-init.
//!
//! A rule applies only if the change gives one of its keys another value. So a fault that is already stored blocks neither an
//! unrelated change, nor a client that sends the whole configuration again.

use quorate_formats::{
    guest::{VmConfig, keys::KeyError},
    settings::excerpt,
};

use crate::command_line::{check_balloon, check_huge_pages, options_of, pluggable, topology};

/// The layouts that QEMU has. Source: its directory `pc-bios/keymaps`.
const KEYMAPS: &str = "ar bepo cz da de de-ch en-gb en-us es et fi fo fr fr-be fr-ca fr-ch hr hu is it ja lt lv mk nl no pl \
                       pt pt-br ru sl sv th tr";

type Check = fn(&VmConfig) -> Result<(), KeyError>;

/// Each rule with the keys that it reads.
const RULES: [(&[&str], Check); 5] = [
    (&["memory", "balloon"], check_balloon),
    (&["cores", "sockets", "smp", "vcpus"], |config| topology(config).map(drop)),
    (&["hugepages", "numa"], check_huge_pages),
    (&["keyboard"], check_keyboard),
    (&["ciuser"], check_user),
];

/// The settings of a VM's next start, before and after a change.
#[derive(Debug)]
pub struct Change {
    before: VmConfig,
    after: VmConfig,
}

impl Change {
    /// Compares two configurations, each with its pending changes applied. That of a new VM was empty before.
    #[must_use]
    pub fn new(before: &VmConfig, after: &VmConfig) -> Self {
        let [before, after] = [before, after].map(|config| {
            let mut next = config.clone();
            next.apply_pending();
            next
        });
        Self { before, after }
    }

    /// Applies the rules that need no facts about the node.
    ///
    /// # Errors
    /// [`KeyError`].
    pub fn check(&self) -> Result<(), KeyError> {
        let is_changed = |key: &&str| self.before.get(key) != self.after.get(key);
        let mut concerned = RULES.iter().filter(|(keys, _)| keys.iter().any(is_changed));
        concerned.try_for_each(|(_, check)| check(&self.after))?;
        // This rule reads numbered keys, so its results are compared instead.
        match pluggable::check_hot_plug(&self.after) {
            fault if fault == pluggable::check_hot_plug(&self.before) => Ok(()),
            result => result,
        }
    }

    /// The CPU type, if the change sets another one. Only the node's QEMU can tell whether it exists.
    #[must_use]
    pub fn new_cpu_type(&self) -> Option<String> {
        let of = |config| options_of(config, "cpu", "cputype").get("cputype").map(str::to_owned);
        of(&self.after).filter(|name| Some(name) != of(&self.before).as_ref())
    }
}

fn check_keyboard(config: &VmConfig) -> Result<(), KeyError> {
    match config.get("keyboard").filter(|layout| KEYMAPS.split(' ').all(|known| known != *layout)) {
        Some(layout) => {
            let expected = KEYMAPS.replace(' ', ", ");
            Err(KeyError::new(
                "keyboard",
                format!("unknown layout '{}'; expected one of {expected}", excerpt(layout)),
            ))
        }
        None => Ok(()),
    }
}

/// The colon separates the fields of `/etc/passwd`, and Windows forbids it too.
fn check_user(config: &VmConfig) -> Result<(), KeyError> {
    match config.get("ciuser") {
        Some(user) if user.contains(':') => {
            Err(KeyError::new("ciuser", "a user name cannot contain ':'; set the password with cipassword"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(before: &str, after: &str) -> Change {
        let [before, after] = [before, after].map(|text| VmConfig::parse(text.as_bytes()).unwrap());
        Change::new(&before, &after)
    }

    fn rejected_key(before: &str, after: &str) -> String {
        change(before, after).check().err().map(|error| error.key).unwrap_or_default()
    }

    #[test]
    fn a_change_cannot_add_a_fault_but_can_keep_or_repair_one() {
        for (valid, invalid, key) in [
            ("memory: 64\nballoon: 64\n", "memory: 64\nballoon: 65\n", "balloon"),
            ("memory: 64\nballoon: 64\n", "memory: 32\nballoon: 64\n", "balloon"),
            ("memory: 1024\nballoon: 1024\n", "balloon: 1024\n", "balloon"),
            ("cores: 2\nsockets: 2\nvcpus: 4\n", "cores: 2\nvcpus: 4\n", "vcpus"),
            ("cores: 2\nvcpus: 2\n", "cores: 2\nvcpus: 2\n[PENDING]\ncores: 1\n", "vcpus"),
            ("cores: 512\n", "cores: 512\nsockets: 512\n", "cores"),
            ("hugepages: 2\nnuma: 1\n", "hugepages: 2\nnuma: 0\n", "hugepages"),
            ("hotplug: memory\n", "hotplug: memory\nnuma0: cpus=0,memory=512\n", "hotplug"),
            ("keyboard: pt\n", "keyboard: us\n", "keyboard"),
            ("ciuser: first.last\n", "ciuser: admin:secret\n", "ciuser"),
        ] {
            assert_eq!([rejected_key(valid, invalid), rejected_key("", invalid)], [key; 2], "{invalid}");
            for (before, after) in [("", valid), (invalid, valid), (invalid, &format!("name: a\n{invalid}"))]
            {
                assert_eq!(rejected_key(before, after), "", "{before} to {after}");
            }
        }
    }

    #[test]
    fn a_pending_change_counts_as_made() {
        let pending = "cores: 1\n[PENDING]\ncores: 4\n";
        assert_eq!(rejected_key(pending, &format!("{pending}vcpus: 3\n")), "");
    }

    #[test]
    fn only_another_cpu_type_is_looked_up() {
        assert_eq!(change("cpu: Old\n", "cpu: cputype=Old,hidden=1\n").new_cpu_type(), None);
        assert_eq!(change("cpu: Old\n", "").new_cpu_type(), None);
        assert_eq!(change("cpu: Old\n", "cpu: New,hidden=1\n").new_cpu_type().as_deref(), Some("New"));
    }
}

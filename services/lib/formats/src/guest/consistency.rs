//! Rejects a change of a VM's settings with which the VM could not start, or could not be set up by cloud-init.
//!
//! A rule applies only if the change gives one of its keys another value. So a fault that is already stored blocks neither an
//! unrelated change, nor a client that sends the whole configuration again.

use super::{
    VmConfig,
    keys::{self, KeyError},
    values::hot_plugs,
};
use crate::{settings::excerpt, syntax::property};

/// Memory of a VM without `memory`, in MiB.
pub const MEMORY_DEFAULT: u64 = 512;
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
        match check_hot_plug(&self.after) {
            fault if fault == check_hot_plug(&self.before) => Ok(()),
            result => result,
        }
    }

    /// The CPU type, if the change sets another one. Only the node's QEMU can tell whether it exists.
    #[must_use]
    pub fn new_cpu_type(&self) -> Option<String> {
        let of = |config: &VmConfig| {
            let options = property::Properties::parse(config.get("cpu")?, Some("cputype")).ok()?;
            options.get("cputype").map(str::to_owned)
        };
        of(&self.after).filter(|name| Some(name) != of(&self.before).as_ref())
    }
}

/// The memory of a VM, in MiB.
#[must_use]
pub fn memory_mib(config: &VmConfig) -> u64 {
    config.get("memory").and_then(|value| keys::memory_text(value).parse().ok()).unwrap_or(MEMORY_DEFAULT)
}

/// Validates `balloon` against `memory`.
///
/// # Errors
/// [`KeyError`].
pub fn check_balloon(config: &VmConfig) -> Result<(), KeyError> {
    let mib = memory_mib(config);
    if config.number("balloon", 0) > mib {
        let reason =
            format!("it is more than the VM's memory ({mib} MiB); lower this minimum or raise the memory");
        return Err(KeyError::new("balloon", reason));
    }
    Ok(())
}

/// Validates `hugepages` against `numa`.
///
/// # Errors
/// [`KeyError`].
pub fn check_huge_pages(config: &VmConfig) -> Result<(), KeyError> {
    if config.get("hugepages").is_some() && !config.flag("numa") {
        return Err(KeyError::new("hugepages", "it needs 'numa: 1'"));
    }
    Ok(())
}

/// The validated numbers of sockets, of cores per socket, and of CPUs that are online.
///
/// # Errors
/// [`KeyError`].
pub fn topology(config: &VmConfig) -> Result<(u64, u64, u64), KeyError> {
    let (cores, sockets) = (config.number("cores", 1), config.number("sockets", config.number("smp", 1)));
    let all = cores.saturating_mul(sockets);
    if !(1..=4096).contains(&all) {
        let key = if sockets == 0 { "sockets" } else { "cores" };
        return Err(KeyError::new(key, format!("sockets times cores is {all}; expected 1 to 4096")));
    }
    let online = config.number("vcpus", all);
    if online > all {
        let reason = format!("{online} is more than sockets times cores ({all}); lower it or add cores");
        return Err(KeyError::new("vcpus", reason));
    }
    Ok((sockets, cores, online))
}

/// The setting that rules out the hot plug of `cpu` or `memory`, if there is one.
#[must_use]
pub fn hot_plug_conflict(config: &VmConfig, feature: &str) -> Option<String> {
    if config.get("acpi").is_some() && !config.flag("acpi") {
        return Some("'acpi: 0'".to_owned());
    }
    // Each of them gives the memory back ends of a size or a kind that a DIMM would not follow.
    let node = (0..8).map(|index| format!("numa{index}")).find(|key| config.get(key).is_some());
    let pages = config.get("hugepages").map(|_| "hugepages".to_owned());
    let directory = config.values().map(|(key, _)| key.to_owned()).find(|key| key.starts_with("virtiofs"));
    node.or(pages).or(directory).filter(|_| feature == "memory")
}

/// Rejects a feature of `hotplug` that another setting rules out.
///
/// # Errors
/// [`KeyError`].
pub fn check_hot_plug(config: &VmConfig) -> Result<(), KeyError> {
    let listed = ["cpu", "memory"].into_iter().filter(|feature| hot_plugs(config.get("hotplug"), feature));
    for feature in listed {
        if let Some(setting) = hot_plug_conflict(config, feature) {
            let reason = format!("'{feature}' does not work with {setting}; remove one of them");
            return Err(KeyError::new("hotplug", reason));
        }
    }
    Ok(())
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

//! Finds the device file of the configured watchdog. Source: Linux, `Documentation/ABI/testing/sysfs-class-watchdog`.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use quorate_daemon::node::WatchdogDevice;

use super::WatchdogError;

/// The directory in which the kernel lists its watchdogs.
pub(super) const CLASS: &str = "/sys/class/watchdog";

/// The device file of `device`, among the watchdogs in `class`.
pub(super) fn path(device: &WatchdogDevice, class: &Path) -> Result<PathBuf, WatchdogError> {
    match device {
        WatchdogDevice::Identity(identity) => find(identity, class)
            .map_err(|reason| WatchdogError::NotSelected { identity: identity.clone(), reason }),
        WatchdogDevice::Path(path) => {
            if path == Path::new("/dev/watchdog")
                && let Ok(all) = identities(class)
                && all.len() > 1
            {
                tracing::warn!(
                    watchdogs = describe(&all),
                    "/dev/watchdog is whichever watchdog was loaded first; select one by its identity in node.toml"
                );
            }
            Ok(path.clone())
        }
    }
}

fn find(identity: &str, class: &Path) -> Result<PathBuf, String> {
    let all = identities(class).map_err(|error| format!("cannot read {}: {error}", class.display()))?;
    let mut matching = all.iter().filter(|(_, found)| *found == identity);
    let remedy = match (matching.next(), matching.next()) {
        (Some((path, _)), None) => return Ok(path.clone()),
        (Some(_), Some(_)) => "set 'watchdog' in node.toml to one of these paths",
        (None, _) => "load its kernel module, or correct 'watchdog' in node.toml",
    };
    Err(format!("this host has {}; {remedy}", describe(&all)))
}

/// The identity of each device file.
fn identities(class: &Path) -> io::Result<BTreeMap<PathBuf, String>> {
    let mut all = BTreeMap::new();
    if class.try_exists()? {
        for entry in fs::read_dir(class)? {
            let entry = entry?;
            let identity = fs::read_to_string(entry.path().join("identity"))?;
            all.insert(Path::new("/dev").join(entry.file_name()), identity.trim().to_owned());
        }
    }
    Ok(all)
}

fn describe(all: &BTreeMap<PathBuf, String>) -> String {
    let each: Vec<_> =
        all.iter().map(|(path, identity)| format!("'{identity}' at {}", path.display())).collect();
    if each.is_empty() { "none".to_owned() } else { each.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watchdog_is_found_by_its_identity_and_no_other_takes_its_place() {
        let sys = tempfile::tempdir().unwrap();
        let class = sys.path().join("watchdog");
        let load = |name: &str, identity: &str| {
            fs::create_dir_all(class.join(name)).unwrap();
            fs::write(class.join(name).join("identity"), format!("{identity}\n")).unwrap();
        };
        let softdog = || path(&WatchdogDevice::Identity("Software Watchdog".into()), &class);
        let error = || softdog().unwrap_err().to_string();

        assert!(error().contains("has none; load"), "{}", error());
        load("watchdog0", "iTCO_wdt");
        assert!(error().contains("has 'iTCO_wdt' at /dev/watchdog0; load"), "{}", error());
        load("watchdog1", "Software Watchdog");
        assert_eq!(softdog().unwrap(), Path::new("/dev/watchdog1"));
        load("watchdog2", "Software Watchdog");
        assert!(error().ends_with("one of these paths"), "{}", error());
    }
}

//! The password of the host's root account, which lets a node join as in Proxmox VE. PAM is not consulted.
//!
//! Source: shadow(5).

use std::fs;

use quorate_daemon::Root;

use super::passwords;

const SECONDS_PER_DAY: u64 = 24 * 3600;

/// Verifies root's password against `etc/shadow` below `root`; `now` is in Unix seconds. Every outcome takes one hash.
///
/// # Errors
/// The cause, for this node's log only.
pub(super) fn verify(root: &Root, password: &str, now: u64) -> Result<(), String> {
    let path = root.as_path().join("etc/shadow");
    let shadow = fs::read(&path).map_err(|error| format!("cannot read {}: {error}", path.display()));
    let hash = shadow.and_then(|shadow| hash_of_root(&String::from_utf8_lossy(&shadow), now));
    let is_valid = passwords::verify(password, hash.as_deref().ok());
    hash?;
    if is_valid && !password.is_empty() { Ok(()) } else { Err("wrong password".to_owned()) }
}

/// Whether an account's password was locked with `passwd --lock`. An account that has no password is not locked.
pub(super) fn is_locked(root: &Root, name: &str) -> bool {
    let shadow = fs::read(root.as_path().join("etc/shadow")).unwrap_or_default();
    let locked = format!("{name}:!$");
    String::from_utf8_lossy(&shadow).lines().any(|line| line.starts_with(&locked))
}

fn hash_of_root(shadow: &str, now: u64) -> Result<String, String> {
    let record = shadow.lines().find_map(|line| line.strip_prefix("root:"));
    let mut fields = record.ok_or("the shadow file has no account root")?.split(':');
    let hash = fields.next().unwrap_or_default();
    let [changed, _, max_age, _, inactivity, expiry] =
        std::array::from_fn(|_| fields.next().and_then(|days| days.parse::<u32>().ok()).map(u64::from));
    // A change on day 0 means that the password must be changed at the next login.
    let inactive_after = || Some(changed.filter(|day| *day > 0)? + max_age? + inactivity?);
    let today = now / SECONDS_PER_DAY;
    if expiry.is_some_and(|day| day <= today) || inactive_after().is_some_and(|day| day < today) {
        Err("the account root or its password has expired".to_owned())
    } else if !hash.starts_with('$') {
        Err("root has no password, or it is locked".to_owned())
    } else if !passwords::is_affordable(hash) {
        Err("root's password hash is neither yescrypt nor SHA-crypt, or is too expensive".to_owned())
    } else {
        Ok(hash.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_password_of_an_unlocked_and_unexpired_root_is_accepted() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let now = 100 * SECONDS_PER_DAY;
        assert!(verify(&root, "secret", now).unwrap_err().starts_with("cannot read"));
        fs::create_dir(directory.path().join("etc")).unwrap();
        let hash = passwords::hash("secret").unwrap();
        for (shadow, password, outcome) in [
            (format!("bin:*:::::::\nroot:{hash}:1:0:99999:7::101:\n"), "secret", "ok"),
            (format!("root:{hash}:1:0:99999:7:::\n"), "Secret", "wrong password"),
            (format!("root:{hash}:1:0:99999:7::100:\n"), "secret", "expired"),
            (format!("root:{hash}:1:0:90:7:8::\n"), "secret", "expired"),
            (format!("root:{hash}:1:0:90:7:9::\n"), "secret", "ok"),
            (format!("root:!{hash}:1:0:99999:7:::\n"), "secret", "locked"),
            (format!("rooted:{hash}:1:0:99999:7:::\n"), "secret", "no account"),
            ("root::1:0:99999:7:::\n".to_owned(), "", "no password"),
            ("root:$1$a$b:1:0:99999:7:::\n".to_owned(), "nobody has this password", "neither"),
        ] {
            fs::write(directory.path().join("etc/shadow"), &shadow).unwrap();
            let found = verify(&root, password, now).err().unwrap_or_else(|| "ok".to_owned());
            assert!(found.contains(outcome), "{shadow}: {found}");
        }
    }
}

//! The state of an account in a directory. Runs in a worker. A lockout after wrong passwords does not count, because anybody can
//! cause one.
//!
//! Sources: MS-ADTS 2.2.16 (`userAccountControl`); MS-ADA1 2.1 (`accountExpires`); slapo-ppolicy(5) (`pwdAccountLockedTime`).

use ldap3::{Scope, SearchEntry, ldap_escape};

use super::{
    Failure, Kind, Realm, Standing,
    directory::{naming_context, values},
    ldap,
};

/// The attributes that lock an account in Active Directory, OpenLDAP and 389 Directory Server.
const ATTRIBUTES: [&str; 4] =
    ["userAccountControl", "accountExpires", "pwdAccountLockedTime", "nsAccountLock"];
/// The bit of a disabled account in `userAccountControl`.
const ACCOUNT_DISABLE: u64 = 2;
/// Seconds from 1601 to 1970. Active Directory counts time from 1601, in units of 100 ns.
const SECONDS_BEFORE_UNIX: u64 = 11_644_473_600;
/// The `pwdAccountLockedTime` of an account that an administrator has locked.
const LOCKED_PERMANENTLY: &str = "000001010000Z";

fn is_locked(entry: &SearchEntry, now: u64) -> bool {
    let [control, expiry, locked_time, lock] =
        ATTRIBUTES.map(|name| values(entry, name).first().map_or("", String::as_str));
    control.parse().is_ok_and(|flags: u64| flags & ACCOUNT_DISABLE != 0)
        || expiry.parse().is_ok_and(|time: u64| time != 0 && time / 10_000_000 <= now + SECONDS_BEFORE_UNIX)
        || locked_time == LOCKED_PERMANENTLY
        || lock.eq_ignore_ascii_case("true")
}

pub(super) async fn standing(realm: &Realm, name: &str) -> Result<Standing, Failure> {
    let is_ad = realm.kind == Kind::Ad;
    // Active Directory allows no anonymous search, and a name with a domain can belong to another one of the forest.
    if is_ad && (realm.get("bind_dn").is_none() || name.contains('@')) {
        return Ok(Standing::Unverified);
    }
    let (mut ldap, name) = (ldap::connect(realm).await?, ldap_escape(name));
    // As for a login, which in Active Directory does not depend on `base_dn`.
    let (base, filter) = if is_ad {
        let principal = format!("{name}@{}", realm.text("domain"));
        (
            naming_context(&mut ldap).await?,
            format!("(|(sAMAccountName={name})(userPrincipalName={principal}))"),
        )
    } else {
        (realm.text("base_dn").to_owned(), format!("({}={name})", realm.text("user_attr")))
    };
    let (found, _) = ldap.search(&base, Scope::Subtree, &filter, ATTRIBUTES).await?.success()?;
    let now = quorate_daemon::clock::now();
    let is_active = found.into_iter().any(|entry| !is_locked(&SearchEntry::construct(entry), now));
    Ok(if is_active { Standing::Active } else { Standing::Locked })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_administrators_lock_and_an_expiry_lock_an_account() {
        for (attribute, value, expected) in [
            ("userAccountControl", "512", false),
            ("userAccountControl", "514", true),
            ("accountExpires", "0", false),
            ("accountExpires", "9223372036854775807", false),
            ("accountExpires", "116444737000000000", true),
            ("accountExpires", "116444737010000000", false),
            ("pwdAccountLockedTime", "20260101000000Z", false),
            ("pwdAccountLockedTime", LOCKED_PERMANENTLY, true),
            ("nsaccountlock", "TRUE", true),
            ("nsAccountLock", "false", false),
        ] {
            let attrs = [(attribute.to_owned(), vec![value.to_owned()])].into();
            let entry = SearchEntry { dn: String::new(), attrs, bin_attrs: Default::default() };
            assert_eq!(is_locked(&entry, 100), expected, "{attribute}: {value}");
        }
    }
}

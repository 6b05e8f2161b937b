//! Lists the users and groups of a directory. Runs in a worker. An incomplete result is an error, since a synchronization would
//! remove what it lacks.
//!
//! Sources: RFC 2696 (paging); RFC 4514, 2.4 (escapes in a DN); MS-ADTS 3.1.1.3.1.3.3 (range retrieval).

use std::collections::{BTreeMap, BTreeSet};

use ldap3::{
    Ldap, Scope, SearchEntry,
    adapters::{Adapter, EntriesOnly, PagedResults},
    ldap_escape,
};
use quorate_formats::{
    syntax::{property, text},
    users::is_plain,
};
use serde::{Deserialize, Serialize};

use super::{Failure, Realm, ldap};

/// The fields of a [`Profile`], with their default attributes.
pub(super) const FIELDS: [(&str, &str); 4] =
    [("firstname", "givenName"), ("lastname", "sn"), ("email", "mail"), ("comment", "description")];
const USER_CLASSES: &str = "inetOrgPerson,posixAccount,person,user";
const GROUP_CLASSES: &str = "groupOfNames,group,univentionGroup,ipausergroup";
const PAGE: i32 = 200;
/// Maximum number of users, and of groups, in one listing.
const ENTRIES_MAX: usize = 10_000;
const ANY: &str = "(objectClass=*)";

/// A user's first name, last name, e-mail address and comment.
pub(crate) type Profile = [Option<String>; 4];

/// The entries of a directory, by their names there.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Listing {
    pub(crate) users: BTreeMap<String, Profile>,
    /// Each group's direct members among the users.
    pub(crate) groups: BTreeMap<String, BTreeSet<String>>,
    pub(crate) warnings: Vec<String>,
}

/// A filter with its outer parentheses, which are optional in `domains.cfg`.
pub(super) fn enclosed(filter: &str) -> String {
    if filter.starts_with('(') { filter.to_owned() } else { format!("({filter})") }
}

fn filter(classes: &str, extra: Option<&str>) -> String {
    let classes: String =
        text::list(classes).map(|class| format!("(objectClass={})", ldap_escape(class))).collect();
    format!("(&(|{classes}){})", extra.map(enclosed).unwrap_or_default())
}

pub(super) fn values<'a>(entry: &'a SearchEntry, attribute: &str) -> &'a [String] {
    entry
        .attrs
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(attribute))
        .map_or(&[], |(_, values)| values)
}

async fn search(
    ldap: &mut Ldap,
    base: &str,
    filter: &str,
    attributes: Vec<&str>,
) -> Result<Vec<SearchEntry>, Failure> {
    let adapters: Vec<Box<dyn Adapter<_, _>>> =
        vec![Box::new(EntriesOnly::new()), Box::new(PagedResults::new(PAGE))];
    let mut stream = ldap.streaming_search_with(adapters, base, Scope::Subtree, filter, attributes).await?;
    let mut entries = Vec::new();
    while let Some(entry) = stream.next().await? {
        if entries.len() == ENTRIES_MAX {
            return Err(Failure::Unavailable(format!(
                "more than {ENTRIES_MAX} entries match; set 'filter' or 'group_filter'"
            )));
        }
        entries.push(SearchEntry::construct(entry));
    }
    stream
        .finish()
        .await
        .success()
        .map_err(|error| Failure::Unavailable(format!("cannot search '{base}': {error}")))?;
    Ok(entries)
}

async fn read(ldap: &mut Ldap, name: &str, attribute: &str) -> Result<SearchEntry, Failure> {
    let (mut found, _) = ldap.search(name, Scope::Base, ANY, [attribute]).await?.success()?;
    found
        .pop()
        .map(SearchEntry::construct)
        .ok_or_else(|| Failure::Unavailable(format!("cannot read {attribute} of '{name}'")))
}

/// The DNs of a group's members. Active Directory returns a long list in parts, as `member;range=FIRST-LAST`.
async fn members(ldap: &mut Ldap, mut group: SearchEntry) -> Result<Vec<String>, Failure> {
    let mut members = [values(&group, "member"), values(&group, "uniqueMember")].concat();
    while let Some((range, part)) = group.attrs.iter().find(|(name, _)| name.starts_with("member;range=")) {
        members.extend_from_slice(part);
        let Some(last) = range.rsplit('-').next().and_then(|last| last.parse::<u32>().ok()) else { break };
        group = read(ldap, &group.dn, &format!("member;range={}-*", u64::from(last) + 1)).await?;
    }
    Ok(members)
}

/// The first value of a DN, without its escapes, such as `\,` or `\2C` for a comma.
fn first_value(dn: &str) -> Option<String> {
    let (mut rest, mut value) = (dn.split_once('=')?.1.as_bytes(), Vec::new());
    loop {
        let digit = |index: usize| char::from(*rest.get(index)?).to_digit(16);
        let (byte, length) = match (rest, digit(1).zip(digit(2))) {
            ([] | [b',', ..], _) => return String::from_utf8(value).ok(),
            ([b'\\', ..], Some((high, low))) => ((high * 16 + low) as u8, 3),
            ([b'\\', byte, ..], None) => (*byte, 2),
            ([byte, ..], _) => (*byte, 1),
        };
        value.push(byte);
        rest = &rest[length..];
    }
}

/// The entries by name. A repeated name is an error: otherwise, permission to add an entry would allow extending another one.
/// That does not apply to a name that is not usable, since a synchronization skips it.
fn by_name(
    entries: Vec<SearchEntry>,
    attribute: Option<&str>,
    is_usable: fn(&str) -> bool,
    warnings: &mut Vec<String>,
) -> Result<BTreeMap<String, SearchEntry>, Failure> {
    let mut named = BTreeMap::new();
    for entry in entries {
        let name = match attribute {
            Some(attribute) => values(&entry, attribute).first().cloned(),
            None => first_value(&entry.dn),
        };
        let Some(name) = name else {
            warnings.push(format!("skipped {:?}: it has no {}", entry.dn, attribute.unwrap_or("name")));
            continue;
        };
        if let Some(other) = named.insert(name.clone(), entry).filter(|_| is_usable(&name)) {
            let (first, second) = (other.dn, &named[&name].dn);
            return Err(Failure::Unavailable(format!(
                "{first:?} and {second:?} have the same name; exclude one with a filter"
            )));
        }
    }
    Ok(named)
}

/// Whether a user of this name could log in, be it one that `user.cfg` lists already.
fn can_be_user(name: &str) -> bool {
    !name.contains(|c: char| c.is_whitespace() || c == ':')
}

/// The root of an Active Directory domain.
pub(super) async fn naming_context(ldap: &mut Ldap) -> Result<String, Failure> {
    const CONTEXT: &str = "defaultNamingContext";
    let base = values(&read(ldap, "", CONTEXT).await?, CONTEXT).first().cloned();
    base.ok_or_else(|| Failure::unavailable("the server has no default naming context; set 'base_dn'"))
}

pub(super) async fn list(realm: &Realm, with_groups: bool) -> Result<Listing, Failure> {
    realm.check().map_err(Failure::Unavailable)?;
    let (mut ldap, mut listing) = (ldap::connect(realm).await?, Listing::default());
    let base = match realm.get("base_dn") {
        Some(base) => base.to_owned(),
        None => naming_context(&mut ldap).await?,
    };
    let naming = realm.get("user_attr").unwrap_or("sAMAccountName");
    let fields = FIELDS
        .map(|(field, default)| property::find(realm.text("sync_attributes"), field).unwrap_or(default));
    let wanted = filter(realm.get("user_classes").unwrap_or(USER_CLASSES), realm.get("filter"));
    let users = search(&mut ldap, &base, &wanted, [&fields[..], &[naming]].concat()).await?;
    let mut names = BTreeMap::new();
    for (name, entry) in by_name(users, Some(naming), can_be_user, &mut listing.warnings)? {
        names.insert(entry.dn.to_ascii_lowercase(), name.clone());
        listing.users.insert(name, fields.map(|attribute| values(&entry, attribute).first().cloned()));
    }
    if !with_groups {
        return Ok(listing);
    }
    let naming = realm.get("group_name_attr");
    let attributes = ["member", "uniqueMember", "memberUid"].into_iter().chain(naming).collect();
    let wanted = filter(realm.get("group_classes").unwrap_or(GROUP_CLASSES), realm.get("group_filter"));
    let groups = search(&mut ldap, realm.get("group_dn").unwrap_or(&base), &wanted, attributes).await?;
    for (name, entry) in by_name(groups, naming, is_plain, &mut listing.warnings)? {
        let mut users: BTreeSet<String> = values(&entry, "memberUid")
            .iter()
            .filter(|name| listing.users.contains_key(*name))
            .cloned()
            .collect();
        users.extend(
            members(&mut ldap, entry)
                .await?
                .iter()
                .filter_map(|dn| names.get(&dn.to_ascii_lowercase()).cloned()),
        );
        listing.groups.insert(name, users);
    }
    Ok(listing)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn groups(names: &[&str]) -> Result<Vec<String>, Failure> {
        let entry =
            |name| SearchEntry { dn: format!("CN={name},DC=org"), attrs: [].into(), bin_attrs: [].into() };
        Ok(by_name(names.iter().map(entry).collect(), None, is_plain, &mut Vec::new())?.into_keys().collect())
    }

    #[test]
    fn an_escaped_comma_is_part_of_a_groups_name() {
        let names = groups(&[r"Sales\, East", r"Sales\2c West", r"a\\", r"\C3\A4", "ops,OU=a"]);
        assert_eq!(names.unwrap(), ["Sales, East", "Sales, West", r"a\", "ops", "ä"]);
    }

    #[test]
    fn a_repeated_name_fails_the_listing_only_if_it_would_be_copied() {
        assert_eq!(groups(&["All Staff,OU=a", "All Staff,OU=b"]).unwrap(), ["All Staff"]);
        assert!(groups(&["ops,OU=a", r"op\73,OU=b"]).unwrap_err().to_string().contains("the same name"));
    }
}

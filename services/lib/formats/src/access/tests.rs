//! The rules of the evaluation, and edits as the evaluation sees them.

use proptest::prelude::*;

use super::*;
use crate::users::{TokenChange, UserChange};

const BASE: &str = "user:al@pve:1:0::::::\ntoken:al@pve!own:0:1::\ntoken:al@pve!full:0:0::\ngroup:ops:al@pve::\n\
                    group:dev:bo@pve,al@pve::\npool:a::::\npool:a/b::100:fast:\nrole:Mine:VM.Migrate,VM.Monitor:\n";

/// The file with these ACL lines, written without `acl:`. The result must not depend on how the file was typed.
fn permissions(id: &str, acl: &str) -> Permissions {
    let clean = acl.split_whitespace().fold(BASE.to_owned(), |file, line| format!("{file}acl:{line}:\n"));
    let typed = format!("\u{feff}{}", clean.replace('\n', " \r\n\t").replace(':', " : "));
    let [clean, typed] = [clean, typed].map(|text| AccessControl::parse(text.as_bytes()).permissions(id));
    assert_eq!(clean, typed);
    clean
}

fn roles(names: &str) -> Privileges {
    let defined = AccessControl::parse(BASE.as_bytes()).roles;
    names.split_whitespace().fold(Privileges::NONE, |all, name| all | defined[name])
}

#[test]
fn the_built_in_roles_have_the_privileges_of_their_area() {
    assert!(Privilege::ALL.iter().all(|one| Privilege::from_name(one.name()) == Some(*one)));
    assert_eq!(roles("PVEDatastoreUser").names(), ["Datastore.AllocateSpace", "Datastore.Audit"]);
    assert_eq!(roles("PVESysAdmin").names(), ["Sys.Audit", "Sys.Console", "Sys.Syslog"]);
    assert_eq!(roles("PVEUserAdmin").names(), ["Group.Allocate", "Realm.AllocateUser", "User.Modify"]);
    assert_eq!(
        (Privileges::ALL - roles("PVEAdmin")).names().join(" "),
        "Mapping.Modify Permissions.Modify Realm.Allocate Sys.AccessNetwork Sys.Incoming Sys.Modify Sys.PowerMgmt"
    );
    let redefined = AccessControl::parse(b"role:PVEAuditor:VM.Audit,Sys.Modify:\n");
    assert_eq!(redefined.roles["PVEAuditor"].names(), ["VM.Audit"]);
}

#[test]
fn the_roles_on_a_path_follow_the_rules_of_inheritance() {
    for (acl, path, expected) in [
        ("", "/", ""),
        ("1:/:al@pve:PVEAdmin", "/vms/200", "PVEAdmin"),
        ("0:/:al@pve:PVEAdmin", "/", "PVEAdmin"),
        ("0:/:al@pve:PVEAdmin", "/vms", ""),
        ("1:/vms/20:al@pve:PVEAdmin", "/vms/200", ""),
        ("1:vms//200/:al@pve:Mine", "/vms/200", "Mine"),
        ("1:/:al@pve:PVEAdmin 1:/vms:@ops:Mine", "/vms/200", "Mine"),
        ("1:/:al@pve:PVEAdmin 1:/vms:al@pve:Undefined", "/vms/200", ""),
        ("1:/:@ops:Mine 1:/:@dev:PVEAuditor", "/vms", "Mine PVEAuditor"),
        ("1:/:@ops:NoAccess 1:/:al@pve:Mine", "/vms", "Mine"),
        ("1:/:@ops:NoAccess 1:/:@dev:Mine", "/vms", ""),
        ("1:/:@ops:Mine 0:/:al@pve:PVEAdmin", "/vms", "Mine"),
        ("1:/:al@pve:NoAccess 1:/vms/200:al@pve:Mine", "/vms/200", "Mine"),
        ("0:/pool/a/b:al@pve:Mine 1:/vms:al@pve:PVEAuditor", "/vms/100", "Mine PVEAuditor"),
        ("1:/pool/a:al@pve:Mine", "/storage/fast", "Mine"),
        ("0:/pool/a:al@pve:Mine", "/vms/100", ""),
        ("1:/pool/a:al@pve:Mine", "/vms/200", ""),
        ("1:/pool/a:al@pve:NoAccess 1:/vms/100:al@pve:Mine", "/vms/100", ""),
        ("1:/pool/a:al@pve:Mine 1:/vms/100:al@pve:NoAccess", "/vms/100", ""),
    ] {
        assert_eq!(permissions("al@pve", acl).on(path), roles(expected), "{acl} on {path}");
    }
}

#[test]
fn a_token_never_has_more_than_its_user() {
    let acl = "1:/:@ops:PVEVMUser 1:/pool/a:al@pve!own,al@pve!full,al@pve!gone:PVEAuditor";
    assert_eq!(permissions("al@pve!own", acl).on("/vms/100"), roles("PVEVMUser") & Privileges::AUDIT);
    assert_eq!(permissions("al@pve!own", acl).on("/vms/200"), Privileges::NONE);
    assert_eq!(permissions("al@pve!full", acl).on("/vms/100"), roles("PVEVMUser"));
    for unknown in ["al@pve!gone", "bo@pve", "root@pam!gone"] {
        assert_eq!(permissions(unknown, acl).anywhere(), Privileges::NONE, "{unknown}");
    }
    assert_eq!(permissions(ROOT, "1:/:root@pam:NoAccess").everywhere(), Privileges::ALL);
    assert_eq!(permissions(ROOT, "").capped().on("/vms"), Privileges::AUDIT);
}

#[test]
fn an_invalid_line_is_blamed_on_those_whom_it_names() {
    for line in [
        "acl:yes:/vms:al@pve:NoAccess:",
        "acl:1:/vms:al:NoAccess:",
        "acl:/vms:@dev:NoAccess:",
        "pool:a::::acl:1:/:al@pve:X:",
    ] {
        let access = AccessControl::parse(format!("{BASE}{line}\n").as_bytes());
        assert_eq!((access.invalid_line("al@pve"), access.invalid_line("cy@pve")), (Some(9), None), "{line}");
    }
}

#[test]
fn edits_are_undone_without_a_trace_and_text_stays_text() {
    let mut config = UserConfig::parse(BASE.as_bytes());
    let (text, names) = ("a:b\nacl:1:/:x@pve:Administrator: ü%41", |name: &str| vec![name.to_owned()]);
    config.put_user(
        "cy@pve",
        &UserChange { comment: Some(text.into()), has_keys: Some(true), ..Default::default() },
    );
    config.put_token("cy@pve!t", &TokenChange { comment: Some(text.into()), ..Default::default() });
    config.put_group("new", Some(text));
    config.set_member("ops", "cy@pve", true);
    config.put_pool("p", Some(text));
    config.put_role("R", &names("VM.Audit"), false);
    config.grant("/pool/p", &["cy@pve!t".into(), "@ops".into()], &names("R"), true);
    config.grant("/vms/100", &names("@new"), &names("Mine"), true);
    assert!(config.add_to_pool("p", 100) && !config.add_to_pool("missing", 100));

    let access = AccessControl::parse(&config.print());
    let comments =
        [&access.users["cy@pve"].comment, &access.groups["new"].comment, &access.pools["p"].comment];
    assert_eq!(comments, [text; 3]);
    assert!(access.permissions("cy@pve!t").has("/vms/100", Privilege::VmAudit));
    assert!(access.pools["a/b"].guests.is_empty());

    assert!(config.remove_guest(100) && !config.remove_guest(100));
    config.add_to_pool("a/b", 100);
    config.remove("cy@pve");
    config.remove_group("new");
    config.remove_pool("p");
    config.remove_role("R");
    assert_eq!(String::from_utf8(config.print()).unwrap(), BASE);
}

#[test]
fn names_and_paths_are_validated() {
    let access = AccessControl::parse(b"user:bo@example.org:1:0::::::\n");
    assert_eq!(access.resolve("al@example.org").unwrap(), "al@example.org@pve");
    assert_eq!(access.resolve("bo@example.org").unwrap(), "bo@example.org");
    assert!(["/", "/vms/100", "/pool/a/b/c", "/sdn/zones/localnetwork/vmbr0"].into_iter().all(is_acl_path));
    assert!(
        !["/vm/100", "/vms/0100", "/vms/a", "/pool/a/b/c/d", "/nodes/a:b", "/access/x"]
            .into_iter()
            .any(is_acl_path)
    );
}

const ACL: &str = "([01]:(/|/vms|/vms/100|/pool/a)(,/storage)?:(al@pve|@ops|al@pve!own)(,@dev)?:(NoAccess|Mine|PVEAdmin)(,PVEAuditor)? ){0,6}";

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: proptest::test_runner::RngSeed::Fixed(27), ..ProptestConfig::default() })]
    #[test]
    fn the_summaries_bound_every_path(acl in ACL) {
        let (user, token) = (permissions("al@pve", &acl), permissions("al@pve!own", &acl));
        prop_assert_eq!(token.excess(&Permissions::none(), &user), None);
        for path in ["/", "/vms", "/vms/100", "/vms/200", "/storage/fast", "/pool/a/b", "/nodes/a"] {
            for one in [&user, &token] {
                prop_assert!(one.on(path).contains_all(one.everywhere()) && one.anywhere().contains_all(one.on(path)));
            }
        }
    }

    #[test]
    fn a_revocation_removes_exactly_its_entry(acl in ACL) {
        let entries = |config: &UserConfig| {
            let mut entries = BTreeSet::new();
            for line in AccessControl::of(config).acl() {
                for (path, subject) in line.paths.iter().flat_map(|path| line.subjects.iter().map(move |one| (path, one))) {
                    entries.extend(line.roles.iter().map(|role| format!("{path} {subject} {role} {}", line.propagates)));
                }
            }
            entries
        };
        let file = acl.split_whitespace().fold(String::new(), |file, line| format!("{file}acl:{line}\r\n"));
        let mut config = UserConfig::parse(file.as_bytes());
        let mut expected = entries(&config);
        expected.retain(|entry| !entry.starts_with("/storage @dev PVEAuditor"));
        config.revoke("/storage", &["@dev".into()], &["PVEAuditor".into()]);
        prop_assert_eq!(entries(&config), expected);
    }
}

#[test]
fn a_listed_name_from_a_directory_resolves_and_an_invalid_line_restricts_it() {
    for user in ["jörg@corp", "o'neil@corp"] {
        assert!(AccessControl::default().resolve(user).is_err(), "{user}");
        let access = AccessControl::parse(format!("user:{user}:1:\nacl:/:{user}:NoAccess:\n").as_bytes());
        assert_eq!((access.resolve(user).unwrap().as_str(), access.invalid_line(user)), (user, Some(2)));
    }
}

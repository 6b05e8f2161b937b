//! Finds the invalid line that a write would add to a file of `/etc/pve`.
//!
//! Invalid lines that the file already has may stay, so that they block no other change and can be repaired one at a time.

use std::collections::BTreeSet;

use quorate_types::{GuestKind, Reason};

use crate::{
    datacenter, firewall,
    guest::{VmConfig, consistency::Change},
    ha::{resources, rules},
    paths::{DATACENTER_CFG, GuestPath, HA_GROUPS, HA_RESOURCES, HA_RULES, USER_CFG},
    syntax::{
        record::{self, Record},
        section::{self, Section},
    },
    users,
};

/// A line that the reader of its file cannot use.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct InvalidLine {
    /// The reason of the rejection, which depends on the file.
    pub reason: Reason,
    /// The path, the line number and the cause.
    pub message: String,
}

/// The first invalid line of `written` that `stored` lacks. `None` also for a file whose lines are not validated.
#[must_use]
pub fn added(path: &str, stored: &[u8], written: &[u8]) -> Option<InvalidLine> {
    let (reason, fault): (_, fn(&Record) -> Option<String>) = match path {
        USER_CFG => (Reason::UserCfgInvalid, users::fault),
        DATACENTER_CFG => (Reason::DatacenterCfgInvalid, |line| datacenter::fault(&line.text())),
        _ => {
            let message = firewall::added_error(path, stored, written)?.to_string();
            return Some(InvalidLine { reason: Reason::FirewallEditInvalid, message });
        }
    };
    let known: BTreeSet<String> = record::parse(stored).iter().map(Record::text).collect();
    (1..).zip(record::parse(written)).filter(|(_, line)| !known.contains(&line.text())).find_map(
        |(number, line)| Some(InvalidLine { reason, message: format!("{path}:{number}: {}", fault(&line)?) }),
    )
}

/// Like [`added`], for the web UI's editor. It also covers the files that root may store in any state, as through the mount.
#[must_use]
pub fn added_in_editor(path: &str, stored: &[u8], written: &[u8]) -> Option<InvalidLine> {
    if GuestPath::parse(path).is_some_and(|guest| guest.kind == GuestKind::Vm) {
        let change =
            Change::new(&VmConfig::parse(stored).unwrap_or_default(), &VmConfig::parse(written).ok()?);
        let fault = change.check().err()?;
        return Some(InvalidLine { reason: Reason::KeyInvalid, message: format!("{path}: {fault}") });
    }
    let fault: fn(&Section) -> Option<String> = match path {
        HA_RESOURCES => resources::fault,
        HA_RULES => |rule| rules::validate(rule).err(),
        HA_GROUPS => |group| {
            let is_valid = group.kind == "group" && group.get("nodes").is_some();
            (!is_valid).then(|| "expected 'group: NAME', with the setting 'nodes'".to_owned())
        },
        _ => return added(path, stored, written),
    };
    let invalid = |message| Some(InvalidLine { reason: Reason::HaSettingInvalid, message });
    let sections = match section::parse(&String::from_utf8_lossy(written)) {
        Ok(sections) => sections,
        Err(error) => return invalid(format!("{path}: {error}")),
    };
    let stored = section::parse(&String::from_utf8_lossy(stored)).unwrap_or_default();
    let known: BTreeSet<_> = stored.iter().map(|one| (&one.kind, &one.name, &one.settings)).collect();
    let mut new = sections.iter().filter(|one| !known.contains(&(&one.kind, &one.name, &one.settings)));
    invalid(new.find_map(|one| Some(format!("{path}:{}: {}", one.line(), fault(one)?)))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_editor_cannot_add_a_fault_to_the_files_of_ha_or_of_a_vm() {
        let rule = "node-affinity: near\n\tresources vm:100\n";
        for (path, valid, invalid, cause) in [
            (HA_RESOURCES, "vm: 100\n\tstate started\n", "vm: 100\n\tstate startd\n", "startd"),
            (HA_RESOURCES, "ct: 101\n", "lxc: 101\n", "expected 'vm: VMID'"),
            (HA_GROUPS, "group: a\n\tnodes hp1\n", "group: a\n\tnode hp1\n", "'nodes'"),
            (HA_RULES, &format!("{rule}\tnodes hp1\n"), rule, "ha/rules.cfg:1: "),
            ("nodes/hp1/qemu-server/100.conf", "cores: 2\nvcpus: 2\n", "cores: 1\nvcpus: 2\n", "vcpus"),
        ] {
            let saved =
                |stored: &str, written: &str| added_in_editor(path, stored.as_bytes(), written.as_bytes());
            let message = saved(valid, invalid).unwrap().message;
            assert!(message.contains(cause), "{message}");
            assert_eq!([saved("", valid), saved(invalid, &format!("# note\n{invalid}"))], [None, None]);
        }
        assert!(added_in_editor(HA_RULES, b"", b"garbage\n").unwrap().message.contains("line 1"));
    }

    fn rejection(path: &str, stored: &str, written: &str) -> String {
        added(path, stored.as_bytes(), written.as_bytes()).map(|line| line.message).unwrap_or_default()
    }

    #[test]
    fn a_new_invalid_line_is_named_and_a_stored_one_may_stay() {
        for (path, valid, invalid, cause) in [
            (USER_CFG, "user:al@pve:1:0::::::", "acl:1:/vms/100:admin@pve", "expected 'acl:PROPAGATE:PATHS:"),
            (USER_CFG, "# note", "token:al@pve!ci:soon:1::", "expected 'token:"),
            (USER_CFG, "", "usr:al@pve:1:0::::::", "beginning with user, token, group, role, pool or acl"),
            (
                DATACENTER_CFG,
                "keyboard: de",
                "ha: shutdown_policy=migrat",
                "invalid value 'shutdown_policy=migrat'",
            ),
            (DATACENTER_CFG, "# note", "migraton: secure", "unknown key; did you mean 'migration'?"),
            (DATACENTER_CFG, "", "migration: network=10.1.2.0/24", "needs the type in front"),
            (DATACENTER_CFG, "", "keyboard de", "expected 'key: value'"),
            ("firewall/100.fw", "[RULES]", "IN ALLOW -p tcp", ""),
        ] {
            let file = format!("{valid}\n{invalid}\n");
            let message = rejection(path, valid, &file);
            assert!(
                message.starts_with(&format!("{path}:2: ")) && message.contains(cause),
                "{invalid}: {message}"
            );
            assert!(!message.contains("ignored"), "a rejected line is not ignored: {message}");
            assert_eq!(rejection(path, &file, &format!("# more\r\n{valid}\r\n{invalid}\r\n")), "");
            assert_eq!(rejection(&format!("{path}.new"), "", &file), "");
        }
    }

    #[test]
    fn valid_lines_are_accepted_even_if_they_have_no_effect() {
        let options = "keyboard: de\nmax_workers: 2\nfencing: hardware\nmac_prefix: 02:aa\nha: lease=10\nnext-id: lower=100,upper=107\n\
            bwlimit: default=1,migration=9216\nreplication: network=10.1.2.0/24\ncatalog_mirror: http://127.0.0.1:1\n\
            crs: ha=static,ha-auto-rebalance=1,ha-auto-rebalance-hold-duration=0\nhttp_proxy: http://127.0.0.1:1\n\
            placement: memory-overcommit=200,require-failover-capacity=1\n";
        assert_eq!(rejection(DATACENTER_CFG, "", options), "");
        let users = "user:di@pve:1:0:::::x:\ntoken:di@pve!ci:0:1::\ngroup:ops:di@pve::\nrole:Look:VM.Audit:\n\
            pool:web::100::\nacl:1:/:di@pve,@ops:Administrator:\n";
        assert_eq!(rejection(USER_CFG, "", users), "");
    }
}

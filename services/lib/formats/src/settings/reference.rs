//! Renders the support table as `docs/reference/settings.md`.

use std::fmt::Write as _;

use super::{
    Access, CONTAINER, COROSYNC, DATA, DATACENTER, FIREWALL_CLUSTER, FIREWALL_GUEST, FIREWALL_HOST, KEYS_MAX,
    LIMITS, OPTIONS_MAX, Policy, Row, SECOND_FACTORS, Schema, TFA, UNREAD, USERS, VM, Values,
    files::SECTION_FILES, summary,
};

const INTRODUCTION: &str = "\
# Settings

<!-- Generated from services/lib/formats/src/settings: UPDATE_DOCS=1 cargo nextest run -p quorate-formats -->

Quorate reads the files of Proxmox VE and implements part of their settings. Each setting is in one of three classes:

| class | in a guest's configuration | in `pvecm doctor` |
|---|---|---|
| implemented | takes effect | |
| ignored | `create`, `set` and `start` print a warning; a start also logs it | the warning `SETTING_IGNORED` |
| rejected | `create` and `set` fail with `KEY_INVALID`, a start with `CONFIG_MALFORMED` | the finding `SETTING_UNSUPPORTED` |

A setting is rejected if ignoring it would change isolation, durability, firmware or devices. The note of a rejected guest
setting states what would happen if it were ignored. For the cluster-wide files it states what happens.
Rejected sections of `ha/resources.cfg` and `ha/rules.cfg` are the finding `HA_CONFIG_NOT_IN_FORCE`.

## Guests with a rejected setting

Remove the setting with `qm set` or `pct set`, for example `qm set 100 --delete ivshmem`, or edit the file. Until then:

- The guest does not start, whether by command, by `onboot` or by HA. HA gives up after its usual attempts and shows the reason.
- If it already runs, it keeps running without the setting. It can be migrated and backed up, also in stop mode, and HA restarts
  and recovers it until it is stopped on request. Each such restart writes an error to the cluster log, and to the log of the
  backup. It applies pending changes, except rejected ones, which stay pending.
- At such a restart, a NIC with a rejected option other than `rate`, such as a misspelled `tag`, starts with its link down, so that it
  cannot join the wrong network, and the cluster log says so. Correct the NIC, then stop and start the VM. A live migration
  neither connects nor disconnects a NIC.
- A stop-mode backup fails before the shutdown if the VM has an invalid value.
- A rollback that would start it fails before anything is changed. Clone and restore keep the setting.

`qm start` hands a VM under HA to the HA manager and prints no warnings. `pvecm doctor` and the cluster log have them.

## Reading the tables

The first row that matches a key and its value applies. `0 or 1` includes `yes`, `on`, `true` and `no`, `off`, `false`.

Lines end with LF or CRLF. A file with only CR line ends is read like one with LF, and `pvecm doctor` warns, because Proxmox VE
reads it as one line. Such a `corosync.conf` or `limits.cfg` cannot be written, such a `priv/shadow.cfg` or
`priv/token.cfg` grants nothing, and a web login cannot write such a guest config, `storage.cfg` or `datacenter.cfg`.
In a file with LF, a CR inside a line never starts a new line: `pvecm doctor` reports it, and a guest with one in a setting does
not start.

In the cluster-wide files:

- CRLF, a byte order mark, blanks around keys and values, and a trailing comma change nothing. `nodes` and `content` lists split at
  commas, semicolons and blanks. An edit keeps comments and unknown keys.
- Of a repeated key, the last line applies in `datacenter.cfg` and the first in a section of `storage.cfg` or `ha/*.cfg`, as in
  Proxmox VE. `pvecm doctor` warns about the others. A storage with two different values of `path`, `shared` or `is_mountpoint` is offline.
- Of a repeated HA section the last applies. A repeated storage makes `storage.cfg` invalid.
- `limits.cfg` is stricter: an unknown key or a byte order mark is rejected when the file is written.

In the configuration of a guest:

- The first row of a key states its default, who may set it, the [privilege](security.md#settings) that a change needs, and when a
  change to a running guest applies. `live` means at once where QEMU allows it, and otherwise at the next start.
- The default applies while the key is missing. A value marked \"new guests\" is written into a guest that is created without the
  key, through any interface. A node whose CPU lacks `x86-64-v2-AES` writes `x86-64-v2`, or else no `cpu`. Clones and restores keep
  the values of their source.
- `create` and `set` also reject unknown keys, and keys that the daemons maintain.
- A setting that needs another one, such as `efidisk0` without `bios: ovmf`, is ignored. Settings that contradict each other or the
  node, such as an `mtu` above the bridge's, fail the start.
- A device key with an invalid index, such as `net32`, is rejected. So is a malformed line that begins with a known key, such as
  `Bios=ovmf`, and a malformed section header. Other malformed lines are ignored. The same applies
  under `[PENDING]`. Of a repeated key the last line applies.
- A container's `lxc.*` lines are passed to LXC, which validates them.
- The limits are {KEYS_MAX} keys, and {OPTIONS_MAX} options for each key.
";

const FIREWALL: &str = "
## Firewall options

A rejected line is skipped and reported, and the rest of the file applies: see [the firewall](../guide/firewall.md).
`pvecm doctor` reports it as `FIREWALL_FILE_INVALID`, and an ignored option as `FIREWALL_WARNING`. The files in
`sdn/firewall` are not read, and draw that warning too.
";

const COROSYNC_CONF: &str = "
## corosync.conf

A file with an invalid value of an implemented key is rejected as a whole; [corosync.conf](corosync-conf.md) lists the
values. An ignored key is the warning `COROSYNC_CONF_WARNING`. So is an unknown key, in any section, and the warning names the
likely spelling.

| section | key | value | class | note |
|---|---|---|---|---|
";

const ACCESS: &str = "
## user.cfg and priv/tfa.cfg

What is rejected here [denies the login](security.md) of the users that it concerns. `pvecm doctor` reports them as
`LOGIN_RESTRICTED`, and invalid lines as `USER_CFG_INVALID`. An invalid `priv/tfa.cfg` denies every user.
";

/// The reference page, in Markdown.
#[must_use]
pub fn reference_page() -> String {
    let mut page = INTRODUCTION
        .replace("{KEYS_MAX}", &KEYS_MAX.to_string())
        .replace("{OPTIONS_MAX}", &OPTIONS_MAX.to_string());
    for (title, schema) in [
        ("VMs", &VM),
        ("Containers", &CONTAINER),
        ("datacenter.cfg", &DATACENTER),
        ("nodes/NODE/config", &super::NODE),
        ("limits.cfg", &LIMITS),
    ] {
        let _ = writeln!(page, "\n## {title}");
        keys(&mut page, "key", schema);
    }
    for file in SECTION_FILES {
        let _ = writeln!(page, "\n## {}\n\n| section type | class | note |\n|---|---|---|", file.path);
        for row in file.types {
            let _ = writeln!(page, "| {} | {} | {} |", names(row), row.support, row.note);
        }
        page.push_str("| others | rejected | |\n");
        if !file.keys.rows.is_empty() {
            keys(&mut page, "key", &file.keys);
        }
    }
    page.push_str(ACCESS);
    for (noun, schema) in [("record", &USERS), ("tfa.cfg key", &TFA), ("factor", &SECOND_FACTORS)] {
        keys(&mut page, noun, schema);
    }
    page.push_str(COROSYNC_CONF);
    for section in COROSYNC {
        for row @ Row { values, support, note, .. } in section.keys.rows {
            let _ = writeln!(page, "| `{}` | {} | {values} | {support} | {note} |", section.path, names(row));
        }
    }
    page.push_str(FIREWALL);
    for (file, schema) in
        [("cluster.fw", &FIREWALL_CLUSTER), ("host.fw", &FIREWALL_HOST), ("VMID.fw", &FIREWALL_GUEST)]
    {
        let _ = writeln!(page, "\n### {file}");
        keys(&mut page, "option", schema);
    }
    page.push_str("\n## Files without settings\n\n| file | holds |\n|---|---|\n");
    for files in DATA {
        let _ = writeln!(page, "| `{}` | {} |", files.paths.replace(' ', "`, `"), files.note);
    }
    for file in crate::state_files::ALL {
        let _ = writeln!(page, "| `{}` | {} |", file.path, file.note);
    }
    page.push_str("\n## Files that are not read\n\n| file | class | note |\n|---|---|---|\n");
    for file in UNREAD {
        let _ = writeln!(page, "| `{}` | {} | {} |", file.path, file.support, file.note);
    }
    page
}

/// The table of a schema, followed by those of its property strings.
fn keys(page: &mut String, noun: &str, schema: &Schema) {
    let has_policies = schema.settings().next().is_some();
    let has_access = schema.rows.iter().any(|row| row.policy.access.allows_users());
    let more = match (has_policies, has_access) {
        (true, _) => " default | set by | privilege | applies |",
        (false, true) => " set by |",
        (false, false) => "",
    };
    let _ = writeln!(
        page,
        "\n| {noun} | value | class | note |{more}\n|{}",
        "---|".repeat(4 + more.matches('|').count())
    );
    for row in schema.rows {
        let _ = match row.values {
            Values::Options { .. } => {
                write!(page, "| {} | {} | see below | |", names(row), summary::values(row))
            }
            _ => {
                write!(page, "| {} | {} | {} | {} |", names(row), summary::values(row), row.support, row.note)
            }
        };
        if has_policies {
            page.push_str(&policy_cells(row.policy));
        } else if has_access {
            let _ = write!(page, " {} |", row.policy.access);
        }
        page.push('\n');
    }
    let _ =
        writeln!(page, "\nUnknown {noun}s are {}. Invalid values are {}.", schema.unknown, schema.invalid);
    for row in schema.rows {
        let Values::Options { default, schema } = row.values else { continue };
        let _ = writeln!(page, "\n### Options of {}", names(row));
        if let Some(default) = default {
            let _ = writeln!(page, "\n`{default}=` may be omitted.");
        }
        keys(page, "option", schema);
    }
}

fn policy_cells(policy: Policy) -> String {
    let Policy { access, privileges, applies, .. } = policy;
    if privileges.is_empty() || access == Access::Daemon {
        return " |".repeat(4);
    }
    let privileges: Vec<_> = privileges.iter().map(|privilege| format!("`{privilege}`")).collect();
    let system = if policy.needs_sys_modify { " and `Sys.Modify`" } else { "" };
    let initial = policy.initial.map(|value| format!("new guests: {value}"));
    let defaults: Vec<_> = policy.default.into_iter().chain(initial.as_deref()).collect();
    format!(" {} | {access} | {}{system} | {applies} |", defaults.join("; "), privileges.join(" or "))
}

fn names(row: &Row) -> String {
    let names = row.patterns().map(|(stem, count)| match count {
        Some(count) => format!("`{stem}0` to `{stem}{}`", count - 1),
        None => format!("`{stem}`"),
    });
    names.collect::<Vec<_>>().join(", ")
}

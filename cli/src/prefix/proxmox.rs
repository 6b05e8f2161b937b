//! The documented commands and options of `pvecm`, `ha-manager`, `pveum`, `pvenode` and `pve-firewall`.

use super::manual::Manual;

pub(super) const MANUAL: Manual = Manual { subcommands: SUBCOMMANDS, options: OPTIONS, gaps: &[] };

const SUBCOMMANDS: &[(&str, &str)] = &[
    (
        "pvecm",
        "add addnode apiver create delnode expected help keygen mtunnel nodes qdevice status updatecerts",
    ),
    ("pvecm qdevice", "remove setup"),
    (
        "ha-manager",
        "add config crm-command groupadd groupconfig groupremove groupset help remove rules set status",
    ),
    ("ha-manager crm-command", "migrate node-maintenance relocate stop"),
    ("ha-manager crm-command node-maintenance", "disable enable"),
    ("ha-manager rules", "add config list remove set"),
    ("pveum", "acl group help passwd pool realm role ticket user"),
    ("pveum acl", "delete list modify"),
    ("pveum group", "add delete list modify"),
    ("pveum pool", "add delete list modify"),
    ("pveum realm", "add delete list modify sync"),
    ("pveum role", "add delete list modify"),
    ("pveum user", "add delete list modify permissions tfa token"),
    ("pveum user tfa", "delete list unlock"),
    ("pveum user token", "add delete list modify permissions"),
    ("pvenode", "acme cert config help migrateall startall stopall task wakeonlan"),
    ("pvenode acme", "account cert plugin"),
    ("pvenode acme account", "deactivate info list register update"),
    ("pvenode acme cert", "order renew revoke"),
    ("pvenode acme plugin", "add config list remove set"),
    ("pvenode cert", "delete info set"),
    ("pvenode config", "get set"),
    ("pvenode task", "list log status"),
    ("pve-firewall", "compile help localnet restart simulate start status stop"),
];

const OPTIONS: &[(&str, &str)] = &[
    ("pvecm add", "fingerprint force link# nodeid use_ssh votes"),
    ("pvecm create", "link# nodeid token-coefficient votes"),
    ("pvecm help", "extra-args verbose"),
    ("pvecm qdevice setup", "force network"),
    ("pvecm updatecerts", "force silent unmerge-known-hosts"),
    ("ha-manager add", "comment failback group max_relocate max_restart state type"),
    ("ha-manager config", "type"),
    ("ha-manager groupadd", "comment nodes nofailback restricted type"),
    ("ha-manager groupset", "comment delete digest nodes nofailback restricted"),
    ("ha-manager remove", "purge"),
    ("ha-manager rules add", "affinity comment disable nodes resources strict"),
    ("ha-manager rules config", "resource type"),
    ("ha-manager rules set", "affinity comment delete digest disable nodes resources strict"),
    ("ha-manager set", "comment delete digest failback group max_relocate max_restart state"),
    ("ha-manager status", "verbose"),
    ("pve-firewall simulate", "dest dport from protocol source sport to verbose"),
    ("pve-firewall start", "debug"),
    ("pvenode task list", "errors limit since source start statusfilter typefilter until userfilter vmid"),
    ("pveum acl delete", ACL_KEYS),
    ("pveum acl modify", ACL_KEYS),
    ("pveum acldel", ACL_KEYS),
    ("pveum aclmod", ACL_KEYS),
    ("pveum pool modify", "allow-move comment delete storage vms"),
    ("pveum role add", "privs"),
    ("pveum role modify", "append privs"),
    ("pveum roleadd", "privs"),
    ("pveum rolemod", "append privs"),
    ("pveum user add", USER_KEYS),
    ("pveum user add", "password"),
    ("pveum user list", "enabled full"),
    ("pveum user modify", USER_KEYS),
    ("pveum user modify", "append"),
    ("pveum user token add", "comment expire privsep"),
    ("pveum user token modify", "comment expire privsep"),
    ("pveum useradd", USER_KEYS),
    ("pveum useradd", "password"),
    ("pveum usermod", USER_KEYS),
    ("pveum usermod", "append"),
];

const ACL_KEYS: &str = "groups propagate roles tokens users";

const USER_KEYS: &str = "comment email enable expire firstname groups keys lastname";

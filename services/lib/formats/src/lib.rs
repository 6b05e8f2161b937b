//! The file formats that Quorate's services share. No I/O.
//!
//! Each syntax has one reader and one writer in [`syntax`]; the schemas build on them. Readers accept what Proxmox VE accepts, and
//! also CRLF or CR line ends, a byte order mark and stray blanks. A rewrite keeps comments and unknown keys. Time is linear in the
//! input.
//!
//! | module | contents |
//! |---|---|
//! | [`syntax`] | section config, property string, key-value file, colon records |
//! | [`paths`] | paths in `/etc/pve` |
//! | [`state_files`] | the table of the files that hold the daemons' own state |
//! | [`guest`] | `qemu-server/VMID.conf`, `lxc/VMID.conf`, guest leases |
//! | [`storage`] | `storage.cfg` |
//! | [`content`] | the names of ISO images, templates, snippets and archives on a storage |
//! | [`jobs`] | `jobs.cfg`, calendar events, the state of backup jobs |
//! | [`datacenter`] | `datacenter.cfg` |
//! | [`node_options`] | `nodes/NODE/config` |
//! | [`acme`] | a node's ACME domains, `priv/acme/plugins.cfg` |
//! | [`users`], [`access`] | `user.cfg`; privileges, roles and their evaluation |
//! | [`credentials`] | `priv/shadow.cfg`, `priv/tfa.cfg`, `priv/token.cfg`, `domains.cfg` |
//! | [`ssh_keys`] | `priv/authorized_keys`, `priv/known_hosts` |
//! | [`resolv_conf`] | the host's `/etc/resolv.conf` |
//! | [`cpu`] | the host's `/proc/cpuinfo` |
//! | [`limits`] | `limits.cfg` |
//! | [`firewall`] | `firewall/*.fw`, `nodes/NODE/host.fw` |
//! | [`ha`] | `ha/*`, `lrm_status`, the node's HA lease |
//! | [`floating_address`] | `floating-address.json` |
//! | [`migration`], [`migration_network`] | `migrations/VMID.json`; a node's address for migrations |
//! | [`replication`] | `replication.cfg`, and the records of its jobs |
//! | [`settings`] | which keys of these files are implemented, ignored or rejected |
//! | [`invalid_lines`] | the lines that a write may not add to `user.cfg`, `datacenter.cfg` or a firewall file |
//! | [`cidr`], [`version`] | networks; versions of Quorate, QEMU and machine types |

pub mod access;
pub mod acme;
pub mod cidr;
pub mod content;
pub mod cpu;
pub mod credentials;
pub mod datacenter;
pub mod firewall;
pub mod floating_address;
pub mod guest;
pub mod ha;
pub mod invalid_lines;
pub mod jobs;
pub mod limits;
pub mod migration;
pub mod migration_network;
pub mod node_options;
pub mod paths;
pub mod replication;
pub mod resolv_conf;
pub mod settings;
pub mod ssh_keys;
pub mod state_files;
pub mod storage;
pub mod syntax;
pub mod users;
pub mod version;

//! The syntaxes of the files in `/etc/pve` and of the kernel's mount tables, independent of any key.
//!
//! | module | example | used by |
//! |---|---|---|
//! | [`section`] | `dir: local`, then indented `path /var/lib/vz` | `storage.cfg`, `jobs.cfg`, `ha/*.cfg` |
//! | [`key_value`] | `migration: secure` | `datacenter.cfg`, `limits.cfg`, guest configs, leases |
//! | [`property`] | `local:100/disk.raw,size=32G` | values in all of these |
//! | [`record`] | `user:alice@pve:1:0:::::` | `user.cfg`, `priv/shadow.cfg` |
//! | [`mounts`] | `61 28 0:45 / /etc/pve rw - fuse quorate rw` | `mountinfo`, fstab |
//! | [`text`] | `a,b;c d`, `on call%3A nights` | lines, lists and free text |

pub mod key_value;
pub mod mounts;
pub mod property;
pub mod record;
pub mod section;
pub mod text;

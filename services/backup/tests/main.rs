//! The worker beside its real counterparts: QEMU's NBD server and client, stock restic, and rclone's REST and S3 servers.

mod containers;
mod disks;
mod faults;
mod fixture;
mod locks;
mod servers;
mod support;

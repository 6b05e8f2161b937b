//! Scheduled replication: ZFS snapshots of VMs and containers, sent incrementally to a job's target or for a migration.

//! Synchronous replication: the driver of [`replication_core`] on the primary, and the export on the replica.

//! The jobs in `replication.cfg`: creating, changing and deleting them together with their records, and their status.

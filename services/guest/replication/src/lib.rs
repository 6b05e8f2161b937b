//! Replicas of a guest's local disks on other nodes.

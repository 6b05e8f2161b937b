//! The cluster's health checks and their findings.

//! The backup worker.

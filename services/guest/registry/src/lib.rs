//! The configurations, locks and leases of a node's guests, and their only writer.

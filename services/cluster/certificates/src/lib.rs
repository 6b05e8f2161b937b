//! The certificates of a node's API, and their ACME orders.

//! The host's network configuration and its trials.

//! Tests of the rolling update.

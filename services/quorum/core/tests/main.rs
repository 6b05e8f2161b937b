//! The integration tests of `quorum-core`, linked into one executable.

mod arbitrary_inputs;
mod safety;
mod support;
mod truth_tables;

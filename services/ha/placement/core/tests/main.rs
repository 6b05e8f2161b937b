//! The planner through its public API.

mod build;
mod decisions;
mod properties;
mod protection;
mod replicas;
mod rules;

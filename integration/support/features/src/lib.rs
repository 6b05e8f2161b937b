//! No code, only dependencies.
//!
//! Cargo enables the features that the selected packages ask for, so `cargo test -p X` would compile tokio, tonic and
//! everything above them again for each X. This crate asks for all features that the workspace uses, and every package has
//! it as a dev-dependency. A style test names the dependency to add when the two diverge.

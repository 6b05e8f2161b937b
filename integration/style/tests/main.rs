//! The integration tests of `style-tests`, linked into one executable.

mod build;
mod cli_modules;
mod guestd_layers;
mod licences;
mod node_tests;
mod page;
mod reasons;
mod state_files;
mod style;

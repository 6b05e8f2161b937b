//! The integration tests of `compat-tests`, linked into one executable.

mod client;
mod effects;
mod journal;
mod long_fencing;
mod long_hardware;
mod long_joins;
mod long_learners;
mod long_levels;
mod long_links;
mod long_nodes;
mod long_placement;
mod long_qdevice;
mod long_upgrade;
mod restart;
mod stored;
mod surface;

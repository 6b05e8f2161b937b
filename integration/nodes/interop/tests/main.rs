//! The integration tests of `interop-tests`, linked into one executable.

mod chaos;
mod formation;
mod groups;
mod link_metrics;
mod members;
mod moving;
mod network;
mod reload;
mod scale;
mod splits;
mod tools;
mod transports;
mod variants;
mod votes;

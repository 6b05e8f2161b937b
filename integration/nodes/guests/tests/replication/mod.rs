//! Disk replication between real nodes, each with its own `local` storage.

mod copies;
mod faults;
mod fixture;
mod ha;
mod kinds;
mod last_copy;
mod live;
mod memory;
mod migrations;
mod model;
mod operations;
mod protection;
mod synchronous;
mod votes;

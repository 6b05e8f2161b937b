//! The integration tests of `config-store-core`, linked into one executable.

mod acknowledgement;
mod blank;
mod crash_points;
mod demotion;
mod demotion_of_several;
mod forks;
mod hints;
mod learners;
mod levels;
mod locks;
mod memory;
mod model;
mod reduced;
mod seeds;
mod slow_ring;
mod status;
mod synchronisation;
mod touches;
mod transaction;
mod world;

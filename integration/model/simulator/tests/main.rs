//! The integration tests of `simulator`, linked into one executable.

mod features;
mod gray;
mod latency;
mod membership;
mod mutations;
mod order;
mod outages;
mod quorum;
mod replay;
mod scale;
mod services;
mod speed;
mod store;
mod token;

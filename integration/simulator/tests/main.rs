//! The integration tests of `simulator`, linked into one executable.

mod features;
mod gray;
mod membership;
mod mutations;
mod order;
mod quorum;
mod replay;
mod scale;
mod services;
mod speed;
mod store;
mod token;

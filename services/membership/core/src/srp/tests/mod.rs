//! One ring, one transition at a time: the state before, one input, the state and outputs after.

#![allow(clippy::unwrap_used)]

mod bench;
mod bursting;
mod gathering;
mod lingering;
mod operation;
mod pacing;
mod readmitting;
mod recovering;
mod reserving;

//! Scenarios for the planners of a simulated cluster, and tables for the results.

mod results;
mod scenarios;
mod world;

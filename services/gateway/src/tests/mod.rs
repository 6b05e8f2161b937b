//! Whole gateways in one process, in front of pretended daemons.

mod accounts;
mod callers;
mod create;
mod door;
mod join;
mod limits;
mod newer_data;
mod refusals;
mod remove;
mod revocation;
mod separate;
mod tokens;
mod web;

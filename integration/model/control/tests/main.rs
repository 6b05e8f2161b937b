//! Real gatewayd and clusterd in one process, in front of fake ring, quorum and store daemons.

#![allow(clippy::unwrap_used)]

mod access;
mod accounts;
mod callers;
mod create;
mod elevation;
mod join;
mod limits;
mod newer_data;
mod privileges;
mod refusals;
mod remove;
mod revocation;
mod routing;
mod separate;
mod testing;
mod tokens;
mod ui;
mod web;

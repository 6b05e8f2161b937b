//! Notifications: matchers route each one to targets, and a queue on the node's disk retries its delivery.
//!
//! clusterd hosts the [`Notifier`], which needs neither quorum nor a running configd to deliver.
//!
//! | module | holds |
//! |---|---|
//! | `notification.rs` | a notification and its limits |
//! | `schema.rs`, `config.rs`, `edit.rs` | the keys of `notifications.cfg`, its reader, and changes to it; no I/O |
//! | `matcher.rs`, `template.rs` | match rules and webhook templates; no I/O |
//! | `target/` | sendmail, SMTP, Gotify and webhook |
//! | `queue.rs`, `spool.rs` | the bounded queue and its files |
//! | `store.rs` | reads and writes of the config store |
//! | `notifier.rs`, `service.rs` | the delivery loop and `NotificationService` |
//!
//! Source: "Notifications" in the Proxmox VE Administration Guide.

mod config;
mod edit;
mod matcher;
mod notification;
mod notifier;
mod queue;
mod schema;
mod service;
mod spool;
mod store;
mod target;
mod template;
#[cfg(test)]
mod tests;

pub use notifier::Notifier;

//! Guests that migrate under faults, and a judgement after each migration.
//!
//! Three nodes of a playground, each in a network namespace, have guests that count, write a journal to their disk and check their
//! memory, and one that is off. One after the other moves to another node, online and offline, with and without its disks,
//! encrypted and in clear, while a seed kills processes and nodes, cuts networks, and cancels. When all is mended each
//! guest must be whole in one place, with nothing left of the migration. What was planned and what was seen goes to a record with a
//! line for each migration, which can be judged again.
//!
//! | file | holds |
//! |---|---|
//! | `plan.rs` | what a seed wants: who moves, how, and what goes wrong when |
//! | `lab.rs` | the nodes, and the end of them |
//! | `guest.rs` | the guests: their images, what they print, what lies on their disks |
//! | `strike.rs` | doing faults, and undoing them |
//! | `migrate.rs` | one migration, followed state by state |
//! | `seen.rs` | what can be seen of a guest from outside, on all nodes |
//! | `judge.rs` | what must hold of it; knows nothing of processes |
//! | `run.rs` | from the first node to the verdict; the record |

pub mod guest;
pub mod judge;
pub mod lab;
pub mod migrate;
pub mod plan;
pub mod run;
pub mod seen;
pub mod strike;

//! The certificates of this node. `lifecycle::maintenance` reissues the node certificate; this module decides when.
//!
//! | module | holds |
//! |---|---|
//! | `fault` | why the node certificate must be reissued; no I/O |
//! | `authority` | loading the cluster CA, and replacing a lost one |
//! | `custom` | validating, storing and deleting custom certificates |
//! | `describe`, `service`, `report` | a certificate in the API; `CertificateService`; the findings |

pub(crate) mod authority;
mod custom;
mod describe;
pub(crate) mod fault;
mod report;
mod service;

pub use quorate_pki::custom::Slot;

pub use self::{
    custom::{Author, install, install_with, installed, remove, remove_with},
    report::findings,
    service::Service,
};

//! The certificates of a node's API. clusterd reissues the node certificate, and this crate decides when.
//!
//! | module | holds |
//! |---|---|
//! | `fault` | why the node certificate must be reissued; no I/O |
//! | `authority` | loading the cluster CA |
//! | `custom` | validating, storing and deleting custom certificates |
//! | `describe`, `service`, `report` | a certificate in the API; `CertificateService`; the findings |
//! | `acme/` | `AcmeService`, and the renewal of its certificates |

mod acme;
pub mod authority;
mod custom;
mod describe;
pub mod fault;
mod report;
mod service;

pub use self::{
    acme::{Acme, FloatingHolder},
    report::findings,
    service::Service,
};

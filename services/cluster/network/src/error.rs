//! The errors of this crate: an edit that is invalid, and a trial that cannot start.

use clusterd_base::{checks::NOTHING_CHANGED, error::Error};
use quorate_types::Reason;
use tonic::Code;

pub(crate) fn of_edit(error: network_core::Error) -> Error {
    let code = match error.reason {
        Reason::NetworkInterfaceExists => Code::AlreadyExists,
        Reason::NetworkInterfaceUnknown => Code::NotFound,
        Reason::NetworkReadOnly => Code::FailedPrecondition,
        _ => Code::InvalidArgument,
    };
    Error::new(code, error.reason, error.message)
}

pub(crate) fn not_ready(cause: impl std::fmt::Display) -> Error {
    let message = format!("cannot start a network trial: {cause}; {NOTHING_CHANGED}");
    Error::precondition(Reason::NetworkNotReady, message)
}

//! The errors of an order: settings that cannot be used, and a failure at the server or in a challenge.

use clusterd_base::error::Error;
use quorate_types::Reason;

/// The longest quotation of a server, in characters.
const MESSAGE_MAX: usize = 600;

pub(super) fn unusable(message: impl Into<String>) -> Error {
    Error::precondition(Reason::AcmeConfigInvalid, message)
}

pub(super) fn failed(message: impl Into<String>) -> Error {
    Error::precondition(Reason::AcmeFailed, message)
}

/// Quotes an error of the exchange with the server, on one line of bounded length.
pub(super) fn of_server(error: instant_acme::Error) -> Error {
    let text = error.to_string().replacen("API error", "the ACME server reports", 1);
    failed(text.replace(char::is_control, " ").chars().take(MESSAGE_MAX).collect::<String>())
}

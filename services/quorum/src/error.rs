//! The errors of quorumd, and the gRPC status of each.

use quorate_daemon::{status, telemetry::chain};
use quorate_types::Reason;
use quorum_core::ExpectedRejection;
use tonic::{Code, Status};

use crate::config::ConfigError;

/// Why a request was rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The core rejects these expected votes.
    #[error("the expected votes were not changed")]
    Rejected(#[from] ExpectedRejection),
    /// There is no ring through which the other nodes could be notified.
    #[error("the expected votes cannot be changed now: {reason}")]
    NoRing {
        /// Why there is none.
        reason: String,
    },
    /// The ring changed, or did not deliver in time: the others may or may not have been notified.
    #[error(
        "the outcome of changing the expected votes to {given} is unknown: the ring did not deliver in time"
    )]
    OutcomeUnknown {
        /// The requested expected votes.
        given: u32,
    },
    /// corosync.conf cannot be used; the active configuration is kept.
    #[error("corosync.conf is not applied, the previous one stays active")]
    Reload(#[from] ConfigError),
    /// The daemon stops.
    #[error("quorumd is stopping")]
    Stopping,
}

/// The one mapping to gRPC.
pub(crate) fn status(err: &Error) -> Status {
    let text = chain(err);
    match err {
        Error::Rejected(rejection) => rejection_status(*rejection, text),
        Error::NoRing { reason } => {
            status::error(Code::FailedPrecondition, Reason::NoRing, text, [("why", reason)])
        }
        Error::OutcomeUnknown { given } => {
            status::error(Code::Unknown, Reason::OutcomeUnknown, text, [("expected_votes", given)])
        }
        Error::Reload(ConfigError::Read { path, .. }) => {
            let path = path.display().to_string();
            status::error(Code::FailedPrecondition, Reason::ConfigurationUnreadable, text, [("path", path)])
        }
        Error::Reload(ConfigError::Malformed { path, errors }) => {
            let path = path.display().to_string();
            let lines: Vec<_> = errors.0.iter().map(|error| error.line.to_string()).collect();
            let metadata = [("path", path), ("lines", lines.join(","))];
            status::error(Code::InvalidArgument, Reason::ConfigurationMalformed, text, metadata)
        }
        Error::Reload(ConfigError::NotListed { name, .. }) => {
            status::error(Code::FailedPrecondition, Reason::NodeNotListed, text, [("name", name)])
        }
        Error::Stopping => Status::unavailable(text),
    }
}

fn rejection_status(rejection: ExpectedRejection, text: String) -> Status {
    match rejection {
        ExpectedRejection::Zero => {
            let numbers = [("expected_votes", 0)];
            status::error(Code::InvalidArgument, Reason::NoExpectedVotes, text, numbers)
        }
        ExpectedRejection::BelowPresent { expected, present } => {
            let numbers = [("expected_votes", expected), ("present_votes", present)];
            status::error(Code::InvalidArgument, Reason::TooFewExpectedVotes, text, numbers)
        }
        ExpectedRejection::QuorumWouldBeLost { expected, quorum, present } => {
            let numbers = [("expected_votes", expected), ("quorum", quorum), ("present_votes", present)];
            status::error(Code::InvalidArgument, Reason::TooManyExpectedVotes, text, numbers)
        }
        ExpectedRejection::NotSynchronised => {
            status::error(Code::FailedPrecondition, Reason::NoRing, text, [("why", rejection)])
        }
    }
}

#[cfg(test)]
mod tests {
    use corosync_conf::ClusterConf;

    use super::*;

    #[test]
    fn every_error_has_its_status_and_reason() {
        let path = std::path::PathBuf::from("corosync.conf");
        let errors = ClusterConf::parse("totem {\n").unwrap_err();
        let name = "hp1".parse().unwrap();
        let cases = [
            (ExpectedRejection::Zero.into(), Code::InvalidArgument, "NO_EXPECTED_VOTES"),
            (
                ExpectedRejection::BelowPresent { expected: 1, present: 2 }.into(),
                Code::InvalidArgument,
                "TOO_FEW_EXPECTED_VOTES",
            ),
            (
                ExpectedRejection::QuorumWouldBeLost { expected: 9, quorum: 5, present: 2 }.into(),
                Code::InvalidArgument,
                "TOO_MANY_EXPECTED_VOTES",
            ),
            (ExpectedRejection::NotSynchronised.into(), Code::FailedPrecondition, "NO_RING"),
            (Error::NoRing { reason: "x".to_owned() }, Code::FailedPrecondition, "NO_RING"),
            (Error::OutcomeUnknown { given: 2 }, Code::Unknown, "OUTCOME_UNKNOWN"),
            (
                ConfigError::Read { path: path.clone(), source: std::io::Error::other("x") }.into(),
                Code::FailedPrecondition,
                "CONFIGURATION_UNREADABLE",
            ),
            (
                ConfigError::Malformed { path: path.clone(), errors }.into(),
                Code::InvalidArgument,
                "CONFIGURATION_MALFORMED",
            ),
            (ConfigError::NotListed { path, name }.into(), Code::FailedPrecondition, "NODE_NOT_LISTED"),
        ];

        for (err, code, reason) in cases {
            let status = status(&err);
            assert_eq!(status.code(), code, "{err}");
            assert_eq!(status::reason(&status).map(|read| read.reason).as_deref(), Some(reason), "{err}");
        }
        assert_eq!(status(&Error::Stopping).code(), Code::Unavailable);
    }

    #[test]
    fn the_numbers_are_in_the_details() {
        let status = status(&ExpectedRejection::BelowPresent { expected: 1, present: 3 }.into());

        let reason = status::reason(&status).unwrap();
        assert_eq!((&*reason.metadata["expected_votes"], &*reason.metadata["present_votes"]), ("1", "3"));
    }
}

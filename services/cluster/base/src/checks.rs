//! Collects failed preconditions, so that an operation reports all of them at once.
//!
//! On the wire they are a `PreconditionFailure` with one violation each. The `ErrorInfo` has the reason of a single failed
//! check, or `PRECONDITIONS_FAILED` with the metadata `reasons` for several.

use std::collections::HashMap;

use quorate_daemon::status::DOMAIN;
use quorate_types::Reason;
use tonic_types::ErrorDetails;

use crate::error::{Error, Result};

/// The outcome of most rejected requests.
pub const NOTHING_CHANGED: &str = "nothing was changed";

/// One failed check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The code of a [`Reason`]; text, because another node may send one of a newer release.
    pub reason: String,
    /// The node, address or file concerned.
    pub subject: String,
    /// Cause and remedy.
    pub description: String,
    /// Machine-readable details.
    pub metadata: Vec<(&'static str, String)>,
}

impl Violation {
    /// Adds metadata.
    pub fn with(&mut self, key: &'static str, value: impl ToString) -> &mut Self {
        self.metadata.push((key, value.to_string()));
        self
    }
}

/// The checks that have failed so far.
#[derive(Debug, Default)]
pub struct Checks {
    failed: Vec<Violation>,
}

impl Checks {
    /// Records a failed check. The result takes its metadata, if it has any.
    pub fn fail(
        &mut self,
        reason: Reason,
        subject: impl ToString,
        description: impl Into<String>,
    ) -> &mut Violation {
        let (subject, description) = (subject.to_string(), description.into());
        self.failed.push_mut(Violation { reason: reason.into(), subject, description, metadata: Vec::new() })
    }

    /// Records the error of the node `by`, check by check if it lists any. `what` is stripped from its message.
    pub fn merge(&mut self, by: &str, what: &str, error: &Error) {
        let violations = error.violations();
        if violations.is_empty() {
            let message = error.message();
            let message = message.strip_prefix(what).map_or(message, |rest| rest.trim_start_matches(": "));
            self.failed.push(Violation {
                reason: error.reason_code().unwrap_or_else(|| Reason::Refused.into()),
                subject: by.to_owned(),
                description: message.trim_end_matches(&format!("; {NOTHING_CHANGED}")).to_owned(),
                metadata: Vec::new(),
            });
        }
        for violation in violations {
            // Some checks run on both nodes.
            if !self
                .failed
                .iter()
                .any(|known| known.reason == violation.reason && known.subject == violation.subject)
            {
                self.failed.push(violation);
            }
        }
    }

    /// Whether no check has failed.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.failed.is_empty()
    }

    /// Whether a check with this reason has failed.
    #[must_use]
    pub fn has(&self, reason: Reason) -> bool {
        self.failed.iter().any(|violation| reason.is(&violation.reason))
    }

    /// Ends the checks. `what` names the operation, such as `cannot create cluster 'demo'`.
    ///
    /// # Errors
    /// FAILED_PRECONDITION with all failed checks.
    pub fn finish(self, what: &str) -> Result<()> {
        let message = match &self.failed[..] {
            [] => return Ok(()),
            [one] => format!("{what}: {}; {NOTHING_CHANGED}", one.description),
            several => {
                let width = several.iter().map(|v| v.reason.len()).max().unwrap_or(0);
                let line = |v: &Violation| format!("\n  FAIL {:<width$}  {}", v.reason, v.description);
                let list: Vec<String> = several.iter().map(line).collect();
                format!("{what}: {} checks failed, {NOTHING_CHANGED}{}", several.len(), list.concat())
            }
        };
        Err(Error::preconditions(message, self.failed))
    }
}

/// The wire form of failed checks.
pub(crate) fn details(failed: Vec<Violation>) -> ErrorDetails {
    let mut metadata: HashMap<String, String> =
        failed.iter().flat_map(|v| &v.metadata).map(|(k, v)| ((*k).to_owned(), v.clone())).collect();
    let reason = match &failed[..] {
        [one] => {
            metadata.insert("subject".to_owned(), one.subject.clone());
            one.reason.clone()
        }
        several => {
            let reasons: Vec<&str> = several.iter().map(|v| &*v.reason).collect();
            metadata.insert("reasons".to_owned(), reasons.join(","));
            Reason::PreconditionsFailed.into()
        }
    };
    let mut details = ErrorDetails::with_error_info(reason, DOMAIN, metadata);
    for violation in failed {
        details.add_precondition_failure_violation(
            violation.reason,
            violation.subject,
            violation.description,
        );
    }
    details
}

#[cfg(test)]
mod tests {
    use tonic::{Code, Status};

    use super::*;

    /// The error as another node receives it.
    fn over_the_wire(error: Error) -> Error {
        Status::from(error).into()
    }

    #[test]
    fn one_failed_check_gives_the_error_its_reason_and_metadata() {
        let mut checks = Checks::default();
        let why = "node ID 2 is used by 'n3'";
        checks.fail(Reason::NodeIdTaken, 2, why).with("node", "n3");

        let error = over_the_wire(checks.finish("cannot admit node 'n2'").unwrap_err());

        assert_eq!(error.code(), Code::FailedPrecondition);
        assert_eq!(error.message(), "cannot admit node 'n2': node ID 2 is used by 'n3'; nothing was changed");
        assert_eq!((error.reason(), error.metadata("node")), (Some(Reason::NodeIdTaken), Some("n3".into())));
    }

    #[test]
    fn no_failed_check_is_no_error() {
        assert!(Checks::default().finish("cannot").is_ok());
    }

    #[test]
    fn several_failed_checks_are_all_listed() {
        let mut checks = Checks::default();
        checks.fail(Reason::NoSpace, "x", "a is wrong");
        checks.fail(Reason::LinkCount, "y", "b is wrong");

        let error = over_the_wire(checks.finish("cannot join").unwrap_err());

        assert!(error.is(Reason::PreconditionsFailed) && error.has_violation(Reason::LinkCount));
        assert_eq!(error.metadata("reasons").unwrap(), "NO_SPACE,LINK_COUNT");
        let list = "2 checks failed, nothing was changed\n  FAIL NO_SPACE    a is wrong\n  FAIL LINK_COUNT  b is wrong";
        assert!(error.message().ends_with(list), "{error}");
    }

    #[test]
    fn the_failed_checks_of_another_node_are_merged_without_duplicates() {
        let mut theirs = Checks::default();
        theirs.fail(Reason::LinkCount, "y", "b is wrong");
        theirs.fail(Reason::ClockSkew, "z", "c is wrong");
        let theirs = over_the_wire(theirs.finish("cannot admit").unwrap_err());
        let single = Error::new(Code::Unauthenticated, Reason::TokenUnknown, "it is used up");

        let mut checks = Checks::default();
        checks.fail(Reason::NoSpace, "x", "a is wrong");
        for error in [&theirs, &theirs, &single] {
            checks.merge("n1", "cannot join", error);
        }

        let reasons = checks.finish("cannot join").unwrap_err().metadata("reasons").unwrap();
        assert_eq!(reasons, "NO_SPACE,LINK_COUNT,CLOCK_SKEW,TOKEN_UNKNOWN");
    }
}

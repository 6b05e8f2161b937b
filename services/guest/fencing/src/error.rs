//! The reasons for which fencing prevents a start. A function that rejects nothing itself returns the registry's error.

use guestd_registry::error::{Class, VolumeError};
use quorate_daemon::telemetry::chain;
use quorate_types::{Reason, Vmid};
use tonic::Code;

/// Why a guest cannot be started or stopped now.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A failure of the registry or below it.
    #[error(transparent)]
    Registry(guestd_registry::Error),
    /// The HA agent would have to execute the request, but HA is disarmed.
    #[error(
        "cannot start or stop guest {0}: HA is disarmed, and its resources are frozen; run 'ha-manager crm-command \
         arm-ha', or 'ha-manager crm-command disarm-ha ignore' to operate them by hand"
    )]
    Disarmed(Vmid),
    /// The HA agent would not start the guest after its shutdown.
    #[error(
        "cannot reboot guest {0}, because it would not start again: had is not active on this node; see 'ha-manager status'"
    )]
    AgentInactive(Vmid),
    /// This member has a process of the guest.
    #[error("guest {0} still has a process on '{1}'; 'pvecm doctor' shows how to keep or stop it")]
    OtherInstance(Vmid, String),
    /// This member does not respond, and a renewal that a merge has discarded may keep the guest running there.
    #[error(
        "guest {0} may still run on '{1}', whose changes were undone and whose guestd does not \
         respond; start that guestd, or power the node off"
    )]
    SilentMember(Vmid, String),
    /// A storage has failed a step of a takeover. HA retries without counting a failed start.
    #[error("cannot {step}: {}; repair the storage, and start the guest again", chain(&**cause))]
    Blocked {
        /// The step, as a verb phrase.
        step: &'static str,
        /// The storage's error.
        cause: Box<VolumeError>,
    },
}

impl Error {
    /// Whether a later attempt may succeed. Fencing's own rejections depend on the cluster, and never on the request.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        !matches!(self, Self::Registry(error) if !error.is_retryable())
    }

    /// The gRPC code, the reason and the metadata that a client gets.
    #[must_use]
    pub fn classify(&self) -> Class {
        let guest = |vmid: &Vmid| ("vmid", vmid.to_string());
        let (reason, metadata) = match self {
            Self::Registry(error) => return error.classify(),
            Self::Disarmed(vmid) => (Reason::HaManaged, vec![guest(vmid)]),
            Self::AgentInactive(vmid) => (Reason::HaNoLease, vec![guest(vmid)]),
            Self::OtherInstance(vmid, node) | Self::SilentMember(vmid, node) => {
                (Reason::LeaseHeld, vec![guest(vmid), ("node", node.clone())])
            }
            Self::Blocked { cause, .. } => match &**cause {
                VolumeError::StorageUnusable { name, .. } | VolumeError::StorageHung { name, .. } => {
                    (Reason::StorageUnusable, vec![("storage", name.clone())])
                }
                _ => (Reason::StorageUnusable, Vec::new()),
            },
        };
        (Code::FailedPrecondition, reason, metadata)
    }
}

guestd_registry::wrap_errors!(Error);

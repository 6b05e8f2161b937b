//! Applies the pending limits of a running container.

use guest_core::{container::limits::KEYS, live::applied};
use guestd_container::limits;
use quorate_proto::guest::v1::SetConfigResponse;

use crate::{admit::Admitted, checks::capacity, error::Error};

/// Applies the limits among `keys`, and updates the response. A limit that is not pending is written too: after a crash, the
/// container may have a pending value that the user now reverts.
pub(super) async fn apply(
    guest: &mut Admitted<'_>,
    keys: &[&String],
    update: &mut SetConfigResponse,
) -> Result<(), Error> {
    let containers = &guest.guests().containers;
    let Some(container) = containers.get(guest.vmid()) else { return Ok(()) };
    for key in KEYS.into_iter().filter(|key| keys.iter().any(|one| one == key)) {
        guest.reload().await?;
        let next = applied(&guest.config, key);
        let is_pending = guest.config.pending_keys().iter().any(|one| one == key);
        let result =
            match capacity::check_added_memory(guest.guests(), guest.vmid(), &guest.config, &next).await {
                Ok(()) => limits::set(containers, &container, &next, key).await,
                rejected => rejected,
            };
        match result {
            Ok(()) if is_pending => {
                guest.config = next;
                guest.save().await?;
                guest.reload().await?;
                (update.pending, update.digest) = (guest.config.pending_keys(), guest.digest());
            }
            Err(reason) if is_pending => {
                update
                    .warnings
                    .push(format!("{key}: the running container has not taken the change: {reason}"));
            }
            _ => {}
        }
    }
    Ok(())
}

//! Reloads corosync.conf when a ring member requests it: `corosync-cfgtool -R` on any node.
//!
//! As in corosync, each node reads its own file. A change that cannot be applied at runtime is rejected as a whole; a
//! file that is invalid, missing or does not list this node leaves the ring unchanged.
//!
//! Source: corosync-cfgtool(8); corosync `cfg.c`, `message_handler_req_exec_cfg_reload_config`.

use tokio_util::sync::CancellationToken;

use crate::{config::ConfigSource, error::Error, handle::RingHandle};

/// Reads and applies corosync.conf on each reload request, until the daemon stops.
///
/// # Errors
/// [`Error::Stopped`] if the ring's thread has ended.
pub(crate) async fn follow(
    ring: RingHandle,
    source: ConfigSource,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    loop {
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return Ok(()),
            () = ring.reload_wanted() => {}
        }
        match reload(&ring, &source).await {
            Err(Error::Stopped) if shutdown.is_cancelled() => return Ok(()),
            Err(Error::Stopped) => return Err(Error::Stopped),
            Err(error) => {
                let why = quorate_daemon::telemetry::chain(&error);
                tracing::error!(error = why, "corosync.conf is not applied");
            }
            Ok(()) => {}
        }
    }
}

async fn reload(ring: &RingHandle, source: &ConfigSource) -> Result<(), Error> {
    let source = source.clone();
    // Names are resolved, which may take a while.
    let loaded = tokio::task::spawn_blocking(move || source.load()).await.map_err(|_| Error::Stopped)?;
    let loaded =
        loaded.map_err(|source| Error::Config { state: "the ring keeps its current settings", source })?;
    let Some(config) = loaded else {
        tracing::warn!("there is no corosync.conf; the ring keeps its current settings");
        return Ok(());
    };
    if !ring.configure_in_place(config).await? {
        tracing::warn!(
            "corosync.conf changes the node ID, cluster name, transport or address of this node, which requires a \
             restart; the ring keeps its current settings"
        );
    }
    Ok(())
}

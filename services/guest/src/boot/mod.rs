//! The guests at the host's boot and shutdown, and in a cluster shutdown.

pub(crate) mod hold;
pub(crate) mod host_shutdown;
pub(crate) mod onboot;

//! The kinds of source.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{
    Error, Result,
    esxi::Esxi,
    proxmox::Proxmox,
    source::Source,
    ssh::{Ssh, printable},
};

/// The software that runs the source's guests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Platform {
    Proxmox,
    Esxi,
}

impl Platform {
    pub(crate) async fn detect(ssh: &Ssh) -> Result<Self> {
        match ssh.run(&["uname", "-s"]).await?.trim() {
            "Linux" => Ok(Self::Proxmox),
            "VMkernel" => Ok(Self::Esxi),
            other => Err(Error::blocked(format!(
                "{} reports the system '{}', from which no guest can be pulled; check that its login shell prints nothing",
                ssh.host(),
                printable(other)
            ))),
        }
    }

    pub(crate) fn source(self, ssh: Ssh) -> Arc<dyn Source> {
        match self {
            Self::Proxmox => Arc::new(Proxmox(ssh)),
            Self::Esxi => Arc::new(Esxi(ssh)),
        }
    }
}

//! The state of Quorate's daemons, and of the host's services that they rely on.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_daemon::{
    Root,
    liveness::{Liveness, LivenessProbe},
};
use quorate_program::Program;
use quorate_proto::system::v1::HostService;

use crate::{Result, has_units};

/// The daemons of a node, with their descriptions.
pub(crate) const DAEMONS: [(&str, &str); 9] = [
    ("membershipd", "cluster membership (Totem ring)"),
    ("quorumd", "votes and quorum"),
    ("configd", "config store, /etc/pve"),
    ("filterd", "host and guest firewall"),
    ("guestd", "VMs and containers"),
    ("migrationd", "guest migration"),
    ("had", "high availability"),
    ("clusterd", "cluster life cycle and diagnostics"),
    ("gatewayd", "API gateway and web UI"),
];
/// Listed if they are installed.
const HOST_UNITS: &str =
    "chrony cron ksmtuned lxcfs postfix rsyslog smartmontools ssh systemd-journald systemd-timesyncd";
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn list(root: &Root) -> Result<Vec<HostService>> {
    let probed = join_all(DAEMONS.map(|(daemon, description)| probe(root, daemon, description))).await;
    if !has_units(root) {
        return Ok(probed);
    }
    let systemctl = Program::new("systemctl", "systemd")
        .args(["show", "--property=Id,Description,LoadState,ActiveState,SubState,UnitFileState"])
        .args(probed.iter().map(|daemon| &daemon.name))
        .args(HOST_UNITS.split(' '));
    Ok(systemctl.run().await?.split("\n\n").filter_map(|block| unit(block, &probed)).collect())
}

async fn probe(root: &Root, daemon: &str, description: &str) -> HostService {
    let (state, active_state) = match LivenessProbe::new(root, daemon).probe(PROBE_TIMEOUT).await {
        Liveness::Responsive => ("running", "active"),
        Liveness::Unresponsive => ("unresponsive", "active"),
        Liveness::NotListening => ("dead", "inactive"),
    };
    HostService {
        name: format!("quorate-{daemon}"),
        description: format!("Quorate: {description}"),
        state: state.into(),
        active_state: active_state.into(),
        unit_state: "unknown".into(),
    }
}

/// One unit of `systemctl show`. systemd reports a hung daemon as running until its watchdog expires.
fn unit(block: &str, probed: &[HostService]) -> Option<HostService> {
    let get = |key: &str| {
        block.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('=')).unwrap_or("unknown")
    };
    let name = get("Id").strip_suffix(".service")?;
    let daemon = probed.iter().find(|daemon| daemon.name == name);
    if get("LoadState") == "not-found" {
        return daemon.cloned();
    }
    let is_hung = get("SubState") == "running" && daemon.is_some_and(|daemon| daemon.state != "running");
    Some(HostService {
        name: name.into(),
        description: get("Description").into(),
        state: if is_hung { "unresponsive" } else { get("SubState") }.into(),
        active_state: get("ActiveState").into(),
        unit_state: get("UnitFileState").into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daemon_is_running_only_if_it_responds() {
        let probed =
            [HostService { name: "quorate-had".into(), state: "dead".into(), ..HostService::default() }];
        let state = |block: &str| unit(block, &probed).map(|unit| unit.state);
        assert_eq!(state("Id=quorate-had.service\nSubState=running").unwrap(), "unresponsive");
        assert_eq!(state("Id=quorate-had.service\nSubState=failed").unwrap(), "failed");
        assert_eq!(state("Id=ssh.service\nSubState=running").unwrap(), "running");
        assert_eq!(state("Id=ssh.service\nLoadState=not-found"), None);
    }
}

//! The task that applies [`guest_core::balloon`] to the running VMs.

use std::{sync::Arc, time::Duration};

use guest_core::balloon;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{hardware::Hardware, vm::Vm};
use crate::guests::Guests;

const INTERVAL: Duration = Duration::from_secs(10);
/// A QEMU that is busy or hung skips a round.
const QMP_TIMEOUT: Duration = Duration::from_secs(2);

/// Adjusts the balloons periodically, until shutdown.
pub(crate) async fn run(guests: Arc<Guests>, shutdown: CancellationToken) {
    let rounds = async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            adjust(&guests).await;
        }
    };
    shutdown.run_until_cancelled(rounds).await;
}

async fn adjust(guests: &Guests) {
    let (mut vms, mut sizes) = (Vec::new(), Vec::new());
    for vm in guests.vms().into_iter().filter(|vm| vm.status() == "running") {
        if let Some(bounds) = vm.hardware().as_ref().and_then(Hardware::balloon)
            && let Some(mib) = current_mib(&vm).await
        {
            sizes.push((bounds, mib));
            vms.push(vm);
        }
    }
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let mib = |name: &str| {
        let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        Some(line.split_whitespace().next()?.parse::<u64>().ok()? / 1024)
    };
    let (Some(total), Some(available)) = (mib("MemTotal:"), mib("MemAvailable:")) else { return };
    for (vm, target) in vms.iter().zip(balloon::targets(&sizes, total, available)) {
        if let Err(error) =
            vm.qmp.execute("balloon", json!({ "value": target << 20 }), false, QMP_TIMEOUT).await
        {
            tracing::debug!(vmid = vm.vmid.get(), %error, "cannot set the balloon");
        }
    }
}

async fn current_mib(vm: &Vm) -> Option<u64> {
    let response = vm.qmp.execute("query-balloon", Value::Null, false, QMP_TIMEOUT).await.ok()?;
    Some(response["actual"].as_u64()? >> 20)
}

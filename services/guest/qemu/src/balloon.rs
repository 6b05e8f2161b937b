//! The task that applies [`guest_core::balloon`] to the running VMs.

use std::{sync::Arc, time::Duration};

use guest_core::balloon;
use quorate_daemon::{host_memory::HostMemory, tick};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::{Vms, hardware::Hardware, vm::Vm};

const INTERVAL: Duration = Duration::from_secs(10);
/// A QEMU that is busy or hung skips a round.
const QMP_TIMEOUT: Duration = Duration::from_secs(2);

/// Adjusts the balloons periodically, until shutdown.
pub async fn run(running: Arc<Vms>, shutdown: CancellationToken) {
    let rounds = async {
        loop {
            tick(INTERVAL).await;
            adjust(&running).await;
        }
    };
    shutdown.run_until_cancelled(rounds).await;
}

async fn adjust(running: &Vms) {
    let (mut vms, mut sizes) = (Vec::new(), Vec::new());
    for vm in running.all().into_iter().filter(|vm| vm.status() == "running" && !vm.qmp.is_held()) {
        if let Some(bounds) = vm.hardware().as_ref().and_then(Hardware::balloon)
            && let Some(mib) = current_mib(&vm).await
        {
            sizes.push((bounds, mib));
            vms.push(vm);
        }
    }
    let Some(memory) = HostMemory::read() else { return };
    let (total, available) = (memory.total_bytes >> 20, memory.available_bytes >> 20);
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

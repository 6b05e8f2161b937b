//! A VM's part of a [start](super::start): the plan of its command line, and the launch of its QEMU.

use std::{sync::Arc, time::Duration};

use guest_core::command_line::{Disk, Running};
use guestd_fencing::RiskReport;
use guestd_qemu::{
    plan::{Plan, image},
    replication,
    vm::Vm,
};
use guestd_replication::{
    guard,
    vm::{Purpose, permit_launch},
};
use quorate_formats::guest::{VmConfig, cloud_init, drive, network, settings};
use quorate_types::{GuestKind, Vmid};
use serde_json::Value;

use super::start::{self, StartOptions};
use crate::{
    checks::{self, firewall},
    error::Error,
    guests::Guests,
    ops::{
        cloud_init::{cloud_init_data, future_cloud_init_image, generate_cloud_init, instance_id},
        configure::change::apply_supported_pending,
        supervisor,
    },
};

/// The parameters of a QEMU start.
pub(crate) struct LaunchOptions<'a> {
    /// The guest.
    pub(crate) vmid: Vmid,
    /// Its configuration.
    pub(crate) config: &'a VmConfig,
    /// The hardware of the memory that it is about to load, if any.
    pub(crate) resumed: Option<Running>,
    /// Whether QEMU is to run the guest, or to wait for a migration.
    pub(crate) purpose: Purpose<'a>,
    /// For an HA-managed VM: the lease epoch that its guard is bound to.
    pub(crate) guard_epoch: Option<u64>,
    /// The time that QEMU gets to start, if more than the default for `config`.
    pub(crate) timeout: Duration,
}

/// Turns a configuration into that of the next start.
pub(super) fn update_config(guests: &Guests, config: &mut VmConfig, options: &StartOptions) {
    if !options.keeps_pending {
        apply_supported_pending(GuestKind::Vm, config);
    }
    instance_id::pin(guests, config);
    cloud_init::pending::clear(config);
}

/// Starts QEMU, paused, with the block graph that replication permits. On failure, no process is left.
pub(crate) async fn launch(guests: &Arc<Guests>, options: LaunchOptions<'_>) -> Result<Arc<Vm>, Error> {
    let mut permit =
        Box::pin(permit_launch(&guests.replication, options.vmid, options.config, options.purpose)).await?;
    loop {
        match Box::pin(launch_qemu(guests, &options, permit.graph())).await {
            Ok(vm) => return Ok(permit.launched(&vm, options.config).await.map(|()| vm)?),
            Err(_) if permit.failed().await? => {}
            Err(error) => return Err(error),
        }
    }
}

/// Completes the start of a VM that was launched paused, and lets it run if `runs` is set.
pub(crate) async fn complete_start(vm: &Vm, runs: bool) -> Result<(), Error> {
    // This is stored before `cont`. After a crash, guestd kills a VM that is still starting, and resumes one that it had paused.
    if let Err(error) = vm.mark_started(runs) {
        vm.terminate().await?;
        return Err(error.into());
    }
    if runs {
        vm.execute("cont", Value::Null).await?;
        vm.set_paused_by_daemon(false)?;
        vm.query_status().await.map_err(Error::qmp(vm.vmid))?;
    }
    // The replication's driver leaves a starting VM alone, and would look again only after a second.
    vm.replication.changed.notify_one();
    Ok(())
}

async fn launch_qemu(
    guests: &Arc<Guests>,
    options: &LaunchOptions<'_>,
    graph: Option<replication::State>,
) -> Result<Arc<Vm>, Error> {
    let &LaunchOptions { vmid, config, purpose, guard_epoch, timeout, .. } = options;
    let incoming = purpose.migration_id().map(str::to_owned);
    let plan = plan(guests, vmid, config, options.resumed.clone(), incoming.is_some(), graph).await?;
    plan.check_writers(&guests.volumes).await?;
    firewall::check(guests, GuestKind::Vm, vmid, config).await?;
    if incoming.is_none() {
        generate_cloud_init(guests, vmid, config).await?;
    }
    let risks =
        if guard_epoch.is_some() { guests.fencing.examine_locks(config).await? } else { Default::default() };
    let report = RiskReport::new(&guests.fencing, vmid);
    report.wait(risks.values().next().cloned()).await?;
    let node = &guests.storages.node;
    let launched =
        guestd_qemu::launch::launch(node, &guests.vms, plan, config, incoming, guard_epoch, timeout);
    let vm = Arc::new(launched.await?);
    if guard_epoch.is_some() {
        guests.fencing.record_risks(vmid, &risks);
        guests.fencing.record_first_marks(vmid, config).await;
    }
    Box::pin(guests.backup_changes.launched(&vm, config, options.resumed.is_some())).await;
    supervisor::vm::supervise(guests, vm.clone());
    Ok(vm)
}

/// Plans a start, with the cloud-init image that it is about to generate.
async fn plan(
    guests: &Guests,
    vmid: Vmid,
    config: &VmConfig,
    resumed: Option<Running>,
    is_incoming: bool,
    replication: Option<replication::State>,
) -> Result<Plan, Error> {
    let nics = network::nics(config)?;
    let mut disks = Vec::new();
    let generated = cloud_init::drive(config, vmid).filter(|_| !is_incoming);
    if generated.is_some() {
        cloud_init_data(guests, vmid, config).await?;
    }
    for drive in drive::drives(config)? {
        if let Some((_, volume)) = generated.as_ref().filter(|(slot, _)| *slot == drive.slot) {
            let image = future_cloud_init_image(guests, vmid, config, volume).await;
            let image = Some(image.map_err(Error::about_key(&drive.slot.to_string()))?);
            disks.push(Disk { image, drive });
            continue;
        }
        disks.push(Disk { image: image(&guests.volumes, vmid, &drive).await?, drive });
    }
    Ok(Plan::new(&guests.volumes, vmid, config, disks, nics, (resumed, is_incoming), replication).await?)
}

/// The command line of a VM's next cold start.
pub(crate) async fn next_command_line(guests: &Guests, vmid: Vmid) -> Result<Vec<String>, Error> {
    let mut config = guests.load_vm_config(vmid).await?.config;
    checks::settings::check(vmid, GuestKind::Vm, &config)?;
    apply_supported_pending(GuestKind::Vm, &mut config);
    Ok(plan(guests, vmid, &config, None, false, None).await?.words())
}

/// Fails if the values, the disks or the devices of `next`, which has no pending changes, would keep a VM from starting.
pub(super) async fn check_plan(
    guests: &Guests,
    vmid: Vmid,
    next: &VmConfig,
    resumed: Option<Running>,
) -> Result<(), Error> {
    settings::check_runnable(next).map_err(Error::setting(vmid))?;
    guard::check_start(guests, vmid, next).await?;
    plan(guests, vmid, next, resumed, false, None).await.map(drop)
}

/// Fails if a VM whose configuration is `now` could not start after a rollback to `next`.
pub(crate) async fn check_rollback(
    guests: &Guests,
    vmid: Vmid,
    now: &VmConfig,
    next: &VmConfig,
    resumed: Option<Running>,
) -> Result<(), Error> {
    checks::settings::check(vmid, GuestKind::Vm, next)?;
    start::check_plan(guests, vmid, GuestKind::Vm, next, resumed).await?;
    // filterd has rules only for the NICs of the current configuration.
    let mut known = next.clone();
    for key in network::nics(next)?.iter().map(|nic| format!("net{}", nic.number)) {
        if now.get(&key) != next.get(&key) {
            known.remove(&key);
        }
    }
    firewall::check(guests, GuestKind::Vm, vmid, &known).await
}

#[cfg(test)]
mod tests {
    use std::fs;

    use guestd_qemu::isolation::{describe, nics_to_isolate};

    use super::*;
    use crate::{
        admit::Caller,
        ops::{migrate, power::stop},
        testing::{FakeStore, guests},
    };

    #[tokio::test]
    async fn a_restart_sets_the_link_down_in_qemu_logs_why_and_tells_a_migration_target() {
        if !test_support::skip::has_qemu() {
            return;
        }
        let configd = FakeStore::default();
        let (root, guests) = guests("hp1", &configd);
        let (vmid, trace) = (Vmid::try_from(100).unwrap(), root.path().join("trace"));
        let args = format!("-D {} -trace handle_qmp_command", trace.display());
        let text = format!("args: {args}\nmemory: 16\nnet0: virtio\nnet1: virtio,tga=20\n");
        configd.put("nodes/hp1/qemu-server/100.conf", text);
        let restart = StartOptions { was_running: true, paused: true, ..StartOptions::default() };

        start::start(&guests, vmid, restart).await.unwrap();
        let request = quorate_proto::guest::v1::BeginMigrationRequest {
            vmid: 100,
            migration_id: "m-1".into(),
            ..Default::default()
        };
        let begun = migrate::source::begin_migration(&guests, &request).await;
        stop::stop(&guests, vmid, Caller::user(true)).await.unwrap();

        let trace = fs::read_to_string(trace).unwrap();
        let commands =
            trace.lines().filter_map(|line| serde_json::from_str::<Value>(line.split_once("req: ")?.1).ok());
        let links: Vec<Value> =
            commands.filter(|one| one["execute"] == "set_link").map(|one| one["arguments"].clone()).collect();
        assert_eq!(links, [serde_json::json!({ "name": "net1", "up": false })], "{trace}");
        assert_eq!(nics_to_isolate(&VmConfig::parse(&begun.unwrap().config).unwrap(), true), [1]);
        assert!(!configd.text("nodes/hp1/qemu-server/100.conf").unwrap().contains("link_down"));
        let logged = async {
            while !configd.log().iter().any(|entry| entry.message == describe(vmid, 1)) {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(10), logged).await.expect("a cluster log entry");
    }
}

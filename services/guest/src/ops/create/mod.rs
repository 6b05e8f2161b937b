//! Creating and destroying a guest.

pub(crate) mod container;
mod destroy;
mod mounts;
#[cfg(test)]
mod reuse_tests;
mod vm;
pub(crate) mod vmid;

use std::sync::Arc;

use guest_core::command_line::cpu;
use guestd_qemu::host;
use guestd_registry::task::ProgressSink;
use quorate_client::Priority;
use quorate_formats::guest::settings::schema;
use quorate_proto::guest::v1 as api;
use quorate_types::{GuestKind, Vmid};
use tokio_util::sync::CancellationToken;

use self::vmid::with_vmid;
use crate::{
    admit::Reservation,
    checks::{access::Access, settings},
    error::{Error, RegistryError},
    guests::{Guests, Task},
    ops::{
        kind_of,
        power::start::{self, StartOptions},
        setup,
    },
};

pub(crate) use self::destroy::destroy;

/// A validated request.
enum Plan {
    Vm(Vec<api::ConfigEntry>),
    Container(Box<container::Plan>),
}

/// Creates a guest, and then starts it or runs its setup.
pub(crate) async fn create(
    guests: &Arc<Guests>,
    access: Access,
    mut request: api::CreateRequest,
) -> Result<api::CreateResponse, Error> {
    let kind = kind_of(request.r#type());
    let steps = take_setup(&mut request, kind)?;
    let abandoned = quorate_task::cancellation();
    let with = |vmid: Vmid| api::CreateRequest { vmid: vmid.get(), ..request.clone() };
    let (vmid, ()) =
        with_vmid(guests, request.vmid, |vmid| create_as(guests, access, with(vmid), &abandoned)).await?;
    // Before the start, whose failure keeps the guest.
    let inherited = vmid::inherited(guests, vmid).await;
    if request.start {
        start::start(guests, vmid, StartOptions::default()).await?;
    }
    let mut warnings = settings::warnings(guests, vmid).await?;
    warnings.extend(inherited);
    let mut status = guests.status(vmid).await?;
    if let Some(steps) = steps {
        let mut more = setup::run(guests, &guests.node, kind, vmid, steps).await?;
        more.retain(|warning| !warnings.contains(warning));
        warnings.extend(more);
        // HA may have chosen another node.
        status = guests.status(vmid).await.unwrap_or(status);
    }
    Ok(api::CreateResponse { status: Some(status), warnings })
}

/// Adds the keys that every new guest gets, unless the request has them. `cpu_flags` are those of the host.
fn add_initial_values(request: &mut api::CreateRequest, cpu_flags: &[String]) {
    for (key, value) in schema(kind_of(request.r#type())).initial_values() {
        let value = if key == "cpu" { cpu::level_for_host(value, cpu_flags) } else { Some(value) };
        if let Some(value) = value.filter(|_| request.entries.iter().all(|entry| entry.key != key)) {
            request.entries.push(api::ConfigEntry { key: key.to_owned(), value: value.to_owned() });
        }
    }
}

/// Checks the setup of a request and takes it out. Its settings stay, as part of the initial configuration.
fn take_setup(request: &mut api::CreateRequest, kind: GuestKind) -> Result<Option<api::GuestSetup>, Error> {
    let Some(mut steps) = request.setup.take() else { return Ok(None) };
    if request.start {
        return Err(Error::invalid("start", "with a setup, use setup.start"));
    }
    let has = |entries: &[api::ConfigEntry], key: &str| entries.iter().any(|entry| entry.key == key);
    setup::check(&steps, |key| {
        has(&request.entries, key) || (kind, key) == (GuestKind::Container, "rootfs")
    })?;
    request.entries.retain(|entry| !has(&steps.entries, &entry.key));
    request.entries.append(&mut steps.entries);
    Ok(Some(steps))
}

/// Creates a guest with the request's VMID, which is not 0. `abandoned` cancels the copying.
pub(crate) async fn create_as(
    guests: &Arc<Guests>,
    access: Access,
    mut request: api::CreateRequest,
    abandoned: &CancellationToken,
) -> Result<(), Error> {
    add_initial_values(&mut request, &host::cpu_flags());
    access.check_create(&request)?;
    let vmid = Vmid::try_from(request.vmid)?;
    access.check_vmid(guests, vmid).await?;
    access.check_volumes(guests, &request.entries).await?;
    let kind = kind_of(request.r#type());
    let (plan, origin) = match kind {
        GuestKind::Vm => (Plan::Vm(vm::plan(guests, &request.entries).await?), String::new()),
        GuestKind::Container => {
            let plan = container::plan(guests, vmid, &request).await?;
            let origin = format!(" from {}", plan.archive.display());
            (Plan::Container(Box::new(plan)), origin)
        }
    };
    check_not_busy(guests, kind, vmid)?;
    check_vmid_free(guests, vmid).await?;
    let task = Task::begin(guests, vmid, ProgressSink::new(|_| ())).map_err(|busy| match kind {
        GuestKind::Vm => Error::GuestExists { vmid: vmid.get(), node: guests.node.clone() },
        GuestKind::Container => busy,
    })?;
    task.cancel_with(abandoned);
    let created = async {
        let reservation = Reservation::new(guests, &task.operation, kind, false, &request.pool).await?;
        let config = match plan {
            Plan::Vm(entries) => vm::build(guests, &task, vmid, entries).await?,
            Plan::Container(plan) => {
                let built = container::build(guests, &task, &reservation, *plan).await;
                task.check_cancelled().and(built)?
            }
        };
        reservation.commit(&config, &[]).await
    };
    task.run(created).await?;
    guests.cluster_log(Priority::Info, format!("guest {vmid} was created{origin}")).await;
    Ok(())
}

/// For a new container, the reason of a busy VMID is `TASK_RUNNING`. For a new VM, it is that of [`check_vmid_free`].
pub(crate) fn check_not_busy(guests: &Guests, kind: GuestKind, vmid: Vmid) -> Result<(), Error> {
    if kind == GuestKind::Container && guests.tasks.is_busy(vmid) {
        return Err(RegistryError::TaskRunning(vmid.get()).into());
    }
    Ok(())
}

/// Rejects the VMID of an existing guest, without taking that guest's lock or its task.
pub(crate) async fn check_vmid_free(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    match guests.placement(vmid).await? {
        Some(placement) => Err(Error::GuestExists { vmid: vmid.get(), node: placement.node }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;
    use crate::testing::{FakeStore, guests};

    /// A request for container 100, whose template is stored below `root`.
    fn container_request(root: &Path) -> api::CreateRequest {
        let templates = root.join("var/lib/vz/template/cache");
        fs::create_dir_all(&templates).unwrap();
        fs::write(templates.join("a.tar"), [0; 1024]).unwrap();
        api::CreateRequest {
            vmid: 100,
            r#type: api::GuestType::Container.into(),
            template: "local:vztmpl/a.tar".to_owned(),
            ..Default::default()
        }
    }

    #[test]
    fn a_new_guest_gets_the_initial_values_that_its_request_lacks_and_its_host_can_run() {
        let completed = |kind: api::GuestType, given: &[(&str, &str)], flags: &str| {
            let entries =
                given.iter().map(|&(key, value)| api::ConfigEntry { key: key.into(), value: value.into() });
            let mut request =
                api::CreateRequest { r#type: kind.into(), entries: entries.collect(), ..Default::default() };
            add_initial_values(&mut request, &Vec::from_iter(flags.split_whitespace().map(str::to_owned)));
            Vec::from_iter(request.entries.iter().map(|entry| format!("{}={}", entry.key, entry.value)))
                .join(" ")
        };
        let (vm, container) = (api::GuestType::VirtualMachine, api::GuestType::Container);
        assert_eq!(completed(container, &[], ""), "unprivileged=1 rootfs=local:4");
        assert_eq!(completed(container, &[("unprivileged", "0")], ""), "unprivileged=0 rootfs=local:4");
        assert_eq!(completed(vm, &[("cpu", "host"), ("scsihw", "lsi")], ""), "cpu=host scsihw=lsi");
        for (flags, cpu) in [
            ("pni ssse3 sse4_1 sse4_2 popcnt aes avx", "cpu=x86-64-v2-AES "),
            ("pni ssse3 sse4_1 sse4_2 popcnt", "cpu=x86-64-v2 "),
            ("pni ssse3 aes", ""),
            // A host of another architecture emulates the CPU.
            ("", "cpu=x86-64-v2-AES "),
        ] {
            assert_eq!(completed(vm, &[], flags), format!("{cpu}scsihw=virtio-scsi-single"));
        }
    }

    #[tokio::test]
    async fn a_create_whose_caller_has_gone_leaves_nothing() {
        let configd = FakeStore::default();
        let (root, guests) = guests("hp1", &configd);
        let (vmid, abandoned) = (Vmid::try_from(100).unwrap(), CancellationToken::new());
        abandoned.cancel();
        let created = create_as(&guests, Access::Full, container_request(root.path()), &abandoned).await;
        assert!(matches!(created, Err(Error::Registry(RegistryError::Cancelled(100)))), "{created:?}");
        assert!(configd.text("nodes/hp1/lxc/100.conf").is_none());
        assert!(guests.volumes.volumes("local", Some(vmid)).await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn the_vmid_of_a_busy_guest_is_rejected_with_the_reason_of_each_kind() {
        let configd = FakeStore::default();
        configd.put("nodes/hp1/qemu-server/100.conf", "memory: 16\n");
        let (root, guests) = guests("hp1", &configd);
        let _busy = Task::begin(&guests, Vmid::try_from(100).unwrap(), ProgressSink::new(|_| ())).unwrap();
        let for_vm = api::CreateRequest { vmid: 100, ..Default::default() };
        let running = CancellationToken::new();
        let created = create_as(&guests, Access::Full, for_vm, &running).await;
        assert!(matches!(created, Err(Error::GuestExists { vmid: 100, .. })), "{created:?}");
        let created = create_as(&guests, Access::Full, container_request(root.path()), &running).await;
        assert!(matches!(created, Err(Error::Registry(RegistryError::TaskRunning(100)))), "{created:?}");
    }
}

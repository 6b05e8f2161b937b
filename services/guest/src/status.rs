//! What guests are doing, as the API tells it.

use guest_core::{Kind, VmConfig, Vmid, command_line, container, property};
use prost_types::Timestamp;
use quorate_proto::guest::v1::{GuestState, GuestStatus, GuestType};

use crate::{error::Error, guests::Guests, machine::Machine};

const MIB: u64 = 1 << 20;

impl Guests {
    /// What one guest of this node is doing.
    pub(crate) async fn status(&self, vmid: Vmid) -> Result<GuestStatus, Error> {
        match self.read_any(vmid).await {
            Ok(read) if read.kind == Kind::Container => Ok(self.compose_container(vmid, &read.config)),
            Ok(read) => Ok(self.compose(vmid, &read.config)),
            // A guest that is to come has a process here and its configuration elsewhere.
            Err(error) => match self.machine(vmid) {
                Some(_) => Ok(self.compose(vmid, &VmConfig::default())),
                None => Err(error),
            },
        }
    }

    /// What all guests of this node are doing, by number.
    pub(crate) async fn statuses(&self) -> Result<Vec<GuestStatus>, Error> {
        let mut vmids = self.own_vmids().await?;
        vmids.extend(self.running_vmids());
        vmids.sort_unstable();
        vmids.dedup();
        let mut statuses = Vec::new();
        for vmid in vmids {
            match self.status(vmid).await {
                Ok(status) => statuses.push(status),
                // It was removed or moved meanwhile.
                Err(Error::Unknown(_) | Error::Elsewhere { .. }) => {}
                Err(error @ Error::Tree(_)) => return Err(error),
                // One that cannot be read hides none of the others.
                Err(error) => statuses.push(self.unreadable(vmid, &error)),
            }
        }
        Ok(statuses)
    }

    /// What is known of a guest whose configuration cannot be read.
    pub(crate) fn unreadable(&self, vmid: Vmid, error: &Error) -> GuestStatus {
        GuestStatus {
            failure: quorate_daemon::telemetry::chain(error),
            ..self.compose(vmid, &VmConfig::default())
        }
    }

    /// The guests of both kinds whose configurations lie with this node.
    pub(crate) async fn own_vmids(&self) -> Result<Vec<Vmid>, Error> {
        let mut vmids = Vec::new();
        for kind in Kind::ALL {
            let names = self.tree.names(&format!("nodes/{}/{}", self.node, kind.folder())).await?;
            vmids.extend(names.iter().filter_map(|name| Vmid::of_file(name)));
        }
        Ok(vmids)
    }

    fn compose_container(&self, vmid: Vmid, config: &VmConfig) -> GuestStatus {
        let running = self.containers.get(vmid);
        let size = container::Root::of(config).ok().and_then(|root| property::size(root.option("size")?));
        let state = if running.is_some() { GuestState::Running } else { GuestState::Stopped };
        GuestStatus {
            vmid: vmid.get(),
            r#type: GuestType::Container.into(),
            name: config.get("hostname").map_or_else(|| format!("CT {vmid}"), str::to_owned),
            node: self.node.clone(),
            state: state.into(),
            pid: running.as_ref().map_or(0, |container| container.process.pid()),
            started: running.as_ref().map(|container| timestamp(container.started())),
            memory_mib: config.number("memory", container::MEMORY).min(u64::MAX / MIB),
            boot_disk_bytes: size.unwrap_or(0),
            lock: config.lock().unwrap_or_default().to_owned(),
            failure: if running.is_some() { String::new() } else { self.failure(vmid) },
            migration_id: config.get("migrationid").unwrap_or_default().to_owned(),
            ..GuestStatus::default()
        }
    }

    fn compose(&self, vmid: Vmid, config: &VmConfig) -> GuestStatus {
        let machine = self.machine(vmid);
        let facts = machine.as_ref().map(|machine| machine.facts()).unwrap_or_default();
        let drives = command_line::drives(config).unwrap_or_default();
        let first_disk = drives.iter().find(|drive| !drive.is_cdrom);
        let size = first_disk.and_then(|drive| property::size(drive.options.get("size")?));
        let hung = self.hung(vmid);
        let pid =
            machine.as_ref().map(|machine| machine.process.pid()).or(hung.as_ref().map(|hung| hung.pid()));
        let failure = match (&machine, &hung) {
            (Some(_), _) => String::new(),
            (None, Some(_)) => "its QEMU runs and does not answer; 'qm stop' ends it".to_owned(),
            (None, None) => self.failure(vmid),
        };
        let without_answer = if hung.is_some() { GuestState::Paused } else { GuestState::Stopped };
        let migration = facts.incoming.as_deref().or(config.get("migrationid")).unwrap_or_default();
        GuestStatus {
            vmid: vmid.get(),
            name: config.get("name").map_or_else(|| format!("VM {vmid}"), str::to_owned),
            node: self.node.clone(),
            state: machine.as_deref().map_or(without_answer, state).into(),
            qmp_status: machine.as_ref().map(|machine| machine.status()).unwrap_or_default(),
            pid: pid.unwrap_or_default(),
            started: machine.as_ref().map(|_| timestamp(facts.started)),
            memory_mib: command_line::memory_mib(config).min(u64::MAX / MIB),
            boot_disk_bytes: size.unwrap_or(0),
            lock: config.lock().unwrap_or_default().to_owned(),
            failure,
            migration_id: migration.to_owned(),
            guarded: machine.as_ref().is_some_and(|machine| machine.is_guarded())
                || hung.as_ref().is_some_and(|hung| hung.is_guarded()),
            r#type: GuestType::VirtualMachine.into(),
        }
    }
}

fn timestamp(seconds: u64) -> Timestamp {
    Timestamp { seconds: seconds.try_into().unwrap_or(i64::MAX), nanos: 0 }
}

fn state(machine: &Machine) -> GuestState {
    match machine.status().as_str() {
        "running" => GuestState::Running,
        "postmigrate" => GuestState::Postmigrate,
        _ if machine.facts().incoming.is_some() => GuestState::Incoming,
        _ => GuestState::Paused,
    }
}

//! What a migration needs of a node. Who owns a guest is decided by the replicated configuration alone, never by what a
//! process remembers.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use guest_core::{
    Kind, Lease, VmConfig, Vmid, VolumeId, command_line, lease,
    references::{self, Reference, Target},
};
use migration_core::{Record, State};
use quorate_proto::{
    config::v1::transact_operation::{Operation, Put, Rename},
    guest::v1::{
        BeginMigrationResponse, GuestState, GuestVolume, StartIncomingRequest, StartIncomingResponse,
    },
};
use serde_json::{Value, json};

use crate::{
    error::Error,
    guests::{Guests, Read, config_path},
    launch::{Launch, block_nodes, launch, now},
    lease as leases,
    life_cycle::check_lock,
    machine::{self, Machine},
    storage::is_shared,
    tree::is_version_mismatch,
};

/// The key under which a migration's id stands in the configuration.
pub(crate) const ID: &str = "migrationid";
/// The longest id.
const ID_MAX: usize = 64;

/// Refuses what is no migration's id.
pub(crate) fn check_id(id: &str) -> Result<(), Error> {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if (1..=ID_MAX).contains(&id.len()) && id.bytes().all(plain) {
        return Ok(());
    }
    let reason = format!("1 to {ID_MAX} characters of a-z, 0-9 and '-'");
    Err(Error::Field { field: "migration_id", reason })
}

fn mismatch(vmid: Vmid, reason: impl Into<String>) -> Error {
    Error::Migration { vmid: vmid.get(), reason: reason.into() }
}

fn changed_or(vmid: Vmid, status: tonic::Status) -> Error {
    let is_other = is_version_mismatch(&status);
    if is_other { mismatch(vmid, "its configuration was changed meanwhile") } else { status.into() }
}

fn check_config(vmid: Vmid, config: &VmConfig, id: &str) -> Result<(), Error> {
    match config.get(ID) {
        Some(found) if found == id => Ok(()),
        Some(found) => Err(mismatch(vmid, format!("its configuration names the migration '{found}'"))),
        None => Err(mismatch(vmid, "its configuration names no migration")),
    }
}

impl Guests {
    /// Locks a guest for a migration.
    pub(crate) async fn begin_migration(
        &self,
        vmid: Vmid,
        id: &str,
        for_ha: bool,
        restart: bool,
    ) -> Result<BeginMigrationResponse, Error> {
        check_id(id)?;
        self.check_ha(vmid, for_ha).await?;
        let _turn = self.turn(vmid).await;
        let mut read = self.read_any_newest(vmid).await?;
        if read.kind == Kind::Container {
            let mut begun = self.begin_with_container(vmid, id, restart, read).await?;
            let of_others = self.not_its_alone(vmid, &begun.volumes).await?;
            begun.obstacles.extend(of_others);
            return Ok(begun);
        }
        // A guest whose disks cannot be found is not locked.
        let volumes = self.guest_volumes(&read.config).await?;
        let unsupported = self.unsupported_volumes(&read.config).await?;
        // Whoever asks again, having missed the answer, is told the same.
        if read.config.get(ID) != Some(id) {
            check_lock(vmid, &read.config, false)?;
            read.config.set("lock", "migrate");
            read.config.set(ID, id);
            let text = read.config.to_string();
            self.write(vmid, &read, text).await?;
        }
        let machine = match self.machine(vmid) {
            Some(machine) => machine_type(&machine).await?,
            None => String::new(),
        };
        let mut obstacles = obstacles(&read.config);
        obstacles.extend(unsupported);
        obstacles.extend(self.not_its_alone(vmid, &volumes).await?);
        let status = self.status(vmid).await?;
        let is_online = matches!(status.state(), GuestState::Running | GuestState::Paused);
        obstacles.extend(self.incomplete_files(&volumes, is_online).await?);
        // A disk that is copied while its guest runs arrives as it is now.
        if self.machine(vmid).is_some()
            && read.config.snapshots().next().is_some()
            && volumes.iter().any(|v| !v.shared)
        {
            let lost = "it has snapshots on disks of this node, which would be lost; they move with it when it is off";
            obstacles.push(lost.to_owned());
        }
        Ok(BeginMigrationResponse {
            status: Some(status),
            config: read.config.to_string().into_bytes().into(),
            volumes,
            machine,
            obstacles,
        })
    }

    /// An obstacle for each volume that would be deleted here after its copy, and that another guest owns or names.
    async fn not_its_alone(&self, vmid: Vmid, volumes: &[GuestVolume]) -> Result<Vec<String>, Error> {
        let moved: Vec<&GuestVolume> =
            volumes.iter().filter(|volume| !volume.shared && !volume.read_only).collect();
        if moved.is_empty() {
            return Ok(Vec::new());
        }
        let users = self.users().await?;
        let (mut obstacles, mut files) = (Vec::new(), Vec::new());
        for GuestVolume { key, volume_id, .. } in moved {
            let volume: VolumeId = volume_id.parse()?;
            let whose =
                match (volume.owner().filter(|owner| *owner != vmid), users.check(&volume, Some(vmid))) {
                    (Some(owner), _) => format!("belongs to guest {owner}; remove it"),
                    (None, Err(Error::VolumeReferenced { reason, .. })) => reason,
                    (None, checked) => {
                        checked?;
                        files.push(volume);
                        continue;
                    }
                };
            obstacles.push(format!(
                "disk {key} ({volume}) {whose}, or use a shared storage: it would be deleted here"
            ));
        }
        match self.check_no_overlays(&files).await {
            Err(error @ Error::VolumeReferenced { .. }) => obstacles.push(error.to_string()),
            checked => checked?,
        }
        Ok(obstacles)
    }

    /// An obstacle for each volume that is only on this node and of a kind that cannot be copied.
    async fn unsupported_volumes(&self, config: &VmConfig) -> Result<Vec<String>, Error> {
        let storages = self.storage_config().await?;
        let stays = |one: &Reference| one.target == Target::Unsupported && !is_shared(&storages, one);
        let stay = references::all(config).into_iter().filter(stays);
        Ok(stay
            .map(|one| format!("{one} cannot be copied: only raw and qcow2 files can; remove it"))
            .collect())
    }

    /// An obstacle for each volume whose file would be copied although that is not the whole disk.
    async fn incomplete_files(&self, volumes: &[GuestVolume], is_online: bool) -> Result<Vec<String>, Error> {
        let mut obstacles = Vec::new();
        for volume in volumes.iter().filter(|volume| !volume.shared && !volume.read_only) {
            // A mirror reads through the whole backing chain.
            let is_mirrored = is_online && !volume.block_node.is_empty();
            let GuestVolume { key, volume_id, .. } = volume;
            match self.checked(&volume_id.parse()?).await {
                Ok(image) if image.has_backing_file && !is_mirrored => obstacles.push(format!(
                    "disk {key} ({volume_id}) needs its backing file, which is not copied; migrate the VM while it \
                     runs with that disk, or use a full clone"
                )),
                Ok(_) => {}
                Err(error @ Error::Tree(_)) => return Err(error),
                Err(error) => obstacles.push(format!("disk {key}: {error}")),
            }
        }
        Ok(obstacles)
    }

    async fn guest_volumes(&self, config: &VmConfig) -> Result<Vec<GuestVolume>, Error> {
        let mut volumes = Vec::new();
        for (volume, named) in named_volumes(config)? {
            let facts = self.volume(&volume).await?;
            volumes.push(GuestVolume {
                volume_id: facts.volume_id,
                virtual_bytes: facts.virtual_bytes,
                file_bytes: facts.file_bytes,
                allocated_bytes: facts.allocated_bytes,
                format: facts.format,
                shared: facts.shared || named.shared,
                ..named
            });
        }
        Ok(volumes)
    }

    /// Takes the lock back. A guest that is in no migration needs nothing.
    pub(crate) async fn end_migration(self: &Arc<Self>, vmid: Vmid, id: &str) -> Result<(), Error> {
        let _turn = self.turn(vmid).await;
        let mut read = self.read_any_newest(vmid).await?;
        if read.kind == Kind::Container {
            return self.settle_container(vmid, id, read).await;
        }
        if read.config.get(ID).is_none() && read.config.lock() != Some("migrate") {
            return Ok(());
        }
        check_config(vmid, &read.config, id)?;
        self.remove_lock(vmid, &mut read).await
    }

    /// Makes a migration void whose source, which has the guest, is not in the ring: without quorum it cannot commit any more,
    /// and when it is back it finds that the cluster has decided.
    pub(crate) async fn void_elsewhere(&self, vmid: Vmid, id: &str, owner: &str) -> Result<(), Error> {
        check_id(id)?;
        if leases::is_present(self, owner).await? {
            return Err(Error::OwnerPresent { vmid: vmid.get(), node: owner.to_owned() });
        }
        let kind = self.tree.place(vmid).await?.map_or(Kind::Machine, |place| Kind::of_index(&place.kind));
        let path = config_path(owner, kind, vmid);
        let file = self.tree.read_newest(&path).await?;
        let file = file.ok_or_else(|| mismatch(vmid, format!("node '{owner}' has it not any more")))?;
        let config = VmConfig::parse(&file.content);
        let mut config = config.map_err(|source| Error::Config { vmid: vmid.get(), source })?;
        check_config(vmid, &config, id)?;
        config.remove("lock");
        config.remove(ID);
        let written = self.tree.put(&path, config.to_string(), file.version).await;
        written.map(drop).map_err(|status| changed_or(vmid, status))
    }

    async fn remove_lock(&self, vmid: Vmid, read: &mut Read) -> Result<(), Error> {
        read.config.remove("lock");
        read.config.remove(ID);
        let text = read.config.to_string();
        self.write(vmid, read, text).await
    }

    /// Starts a QEMU that waits for another node's guest.
    pub(crate) async fn start_incoming(
        self: &Arc<Self>,
        request: StartIncomingRequest,
    ) -> Result<StartIncomingResponse, Error> {
        let vmid = Vmid::try_from(request.vmid)?;
        check_id(&request.migration_id)?;
        let _turn = self.turn(vmid).await;
        if self.machine(vmid).is_some() {
            return Err(Error::Running(vmid.get()));
        }
        let config = VmConfig::parse(&request.config);
        let mut config = config.map_err(|source| Error::Config { vmid: vmid.get(), source })?;
        check_config(vmid, &config, &request.migration_id)?;
        map_volumes(&mut config, &request.volumes)?;
        let machine = Some(request.machine).filter(|machine| !machine.is_empty());
        let guarded_in = self.ha(vmid).await?.guarded_in();
        let what =
            Launch { vmid, config: &config, machine, incoming: Some(request.migration_id), guarded_in };
        let machine = launch(self, what).await?;
        let running = guest_core::settings::of_next_start(Kind::Machine, &config.without_sections());
        self.log_findings(vmid, &running).await;
        Ok(StartIncomingResponse {
            pid: machine.process.pid(),
            block_nodes: block_nodes(&config)?,
            socket_directory: machine.directory.display().to_string(),
        })
    }

    /// Ends a waiting QEMU; says whether there was one, and its error output.
    pub(crate) async fn stop_incoming(&self, vmid: Vmid, id: &str) -> Result<(bool, String), Error> {
        if let Some(hung) = self.hung(vmid).filter(|hung| hung.facts.incoming.as_deref() == Some(id)) {
            hung.end().await?;
        }
        let _turn = self.turn(vmid).await;
        let Some(machine) = self.machine(vmid) else {
            // What it said stays until the next start.
            return Ok((false, machine::stderr(&self.directory(vmid))));
        };
        if machine.facts().incoming.as_deref() != Some(id) {
            return Err(mismatch(vmid, "its process on this node is another one"));
        }
        machine.end().await?;
        Ok((true, machine.stderr()))
    }

    /// Moves the configuration, and the lease with it, to another node.
    pub(crate) async fn commit(
        &self,
        vmid: Vmid,
        id: &str,
        target: &str,
        volumes: &HashMap<String, String>,
    ) -> Result<u64, Error> {
        let _turn = self.turn(vmid).await;
        let mut read = self.read_any_newest(vmid).await?;
        check_config(vmid, &read.config, id)?;
        map_volumes(&mut read.config, volumes)?;
        self.tree.make_directory(&format!("nodes/{target}/{}", read.kind.folder())).await?;
        let (from, to) = (self.file_of(read.kind, vmid), config_path(target, read.kind, vmid));
        let text = read.config.to_string();
        let write = Put { path: from.clone(), content: text.into(), expected_version: Some(read.version) };
        let rename = Rename { from, to, no_replace: true, ..Rename::default() };
        let mut operations = vec![Operation::Put(write), Operation::Rename(rename)];
        let path = lease::path(vmid);
        if let Some(file) = self.tree.read(&path).await? {
            let theirs = Lease { node: target.to_owned(), since: now() }.print();
            operations.push(Operation::Put(Put {
                path,
                content: theirs.into(),
                expected_version: Some(file.version),
            }));
        }
        operations.extend(self.proof(vmid, id).await?);
        let version = self.tree.transact(operations).await.map_err(|status| changed_or(vmid, status))?;
        self.changed(vmid);
        Ok(version)
    }

    /// The migration's record, which says with the commit that it took place: a configuration may also have come to the target by
    /// hand, and then the source's disks are the only ones.
    async fn proof(&self, vmid: Vmid, id: &str) -> Result<Option<Operation>, Error> {
        let path = Record::path(vmid.get());
        let Some(file) = self.tree.read(&path).await? else { return Ok(None) };
        let newer = |error: quorate_state::Newer| mismatch(vmid, error.to_string());
        let record =
            Record::of_guest(vmid.get(), &file.content).map_err(newer)?.filter(|record| record.id == id);
        Ok(record.map(|record| {
            let content = Record { state: State::Committed, ..record }.encode().into();
            Operation::Put(Put { path, content, expected_version: Some(file.version) })
        }))
    }

    /// Lets a guest go on that has arrived. One that has not, as its configuration was moved here by somebody else, ends: it
    /// has half a memory.
    pub(crate) async fn resume(
        self: &Arc<Self>,
        vmid: Vmid,
        id: &str,
        stay_paused: bool,
        keep_lock: bool,
    ) -> Result<(), Error> {
        let _turn = self.turn(vmid).await;
        let mut read = self.read_any_newest(vmid).await?;
        if read.kind == Kind::Container {
            return self.settle_container(vmid, id, read).await;
        }
        let machine = self.machine(vmid);
        let waits = machine.as_ref().and_then(|machine| machine.facts().incoming);
        let is_unlocked = read.config.get(ID).is_none();
        if is_unlocked && waits.is_none() {
            // Asked again after the answer was missed.
            return Ok(());
        }
        if !is_unlocked {
            check_config(vmid, &read.config, id)?;
        }
        if waits.as_ref().is_some_and(|waits| waits != id) {
            return Err(mismatch(vmid, "its process on this node is another one"));
        }
        match machine {
            Some(machine) if waits.is_some() && !self.is_guest(&machine, is_unlocked).await? => {
                tracing::warn!(vmid = vmid.get(), "what had been received is not the guest: it ends");
                machine.end().await?;
            }
            Some(machine) => {
                self.check_lease(vmid).await?;
                if !stay_paused {
                    machine.execute("cont", Value::Null).await?;
                }
                machine.arrived()?;
                machine.ask_status().await.map_err(Error::qmp(vmid))?;
                self.changed(vmid);
            }
            // It came with the configuration, and the process has died since.
            None => leases::give_back(self, vmid).await,
        }
        if keep_lock || is_unlocked { Ok(()) } else { self.remove_lock(vmid, &mut read).await }
    }

    /// Whether what waits here is the guest: all of it has arrived, and no other node has the lease, which came with a commit. If
    /// somebody has removed the lock, and with it the migration's name, only the lease says that it was committed.
    async fn is_guest(&self, machine: &Machine, is_unlocked: bool) -> Result<bool, Error> {
        if !has_arrived(machine).await? {
            return Ok(false);
        }
        let lease = self.tree.read(&lease::path(machine.vmid)).await?;
        let lease = lease.and_then(|file| Lease::parse(&file.content).ok());
        Ok(lease.map_or(!is_unlocked, |lease| lease.node == self.node))
    }

    async fn check_lease(&self, vmid: Vmid) -> Result<(), Error> {
        let path = lease::path(vmid);
        let file = self.tree.read(&path).await?;
        let held = file.as_ref().and_then(|file| Lease::parse(&file.content).ok());
        match held {
            Some(held) if held.node == self.node => Ok(()),
            Some(held) => Err(Error::LeaseHeld { vmid: vmid.get(), node: held.node }),
            None => {
                let ours = Lease { node: self.node.clone(), since: now() };
                let version = file.map_or(0, |file| file.version);
                Ok(self.tree.put(&path, ours.print(), version).await.map(drop)?)
            }
        }
    }

    /// Ends the process of a guest that has left; says whether there was one, and which volumes could not be deleted.
    pub(crate) async fn release_source(
        &self,
        vmid: Vmid,
        id: &str,
        nocheck: bool,
        volumes: &[String],
    ) -> Result<(bool, Vec<String>), Error> {
        check_id(id)?;
        if let Some(hung) = self.hung(vmid).filter(|hung| hung.facts.incoming.is_none())
            && (nocheck || !self.is_ours(vmid).await?)
        {
            hung.end().await?;
        }
        let _turn = self.turn(vmid).await;
        let machine = self.machine(vmid);
        let is_ours = !nocheck && self.is_ours(vmid).await?;
        if is_ours && !has_left(machine.as_deref()).await {
            return Err(mismatch(vmid, "this node still owns it"));
        }
        if let Some(machine) = &machine {
            if machine.facts().incoming.is_some() {
                return Err(mismatch(vmid, "its process on this node waits for a migration to this node"));
            }
            machine.end().await?;
        }
        let (mut moved, mut left) = (Vec::new(), Vec::new());
        // A guest that was given back to this node needs them.
        for volume in volumes.iter().filter(|_| !is_ours) {
            match volume.parse::<VolumeId>() {
                Ok(parsed) if !parsed.is_iso() => moved.push(parsed),
                _ => left.push(format!("{volume}: not a guest's volume")),
            }
        }
        left.extend(self.free_and_report(&moved).await.1);
        Ok((machine.is_some(), left))
    }
}

/// Whether a QEMU that was started to wait has all of the guest. `cont` would be remembered by one that has not, and let half a
/// guest run.
async fn has_arrived(machine: &Machine) -> Result<bool, Error> {
    machine.ask_status().await.map_err(Error::qmp(machine.vmid))?;
    Ok(machine.status() != "inmigrate")
}

/// Whether a process has sent its guest away: what is in it is older than the guest.
async fn has_left(machine: Option<&Machine>) -> bool {
    let Some(machine) = machine else { return false };
    machine.ask_status().await.is_ok() && machine.status() == "postmigrate"
}

/// The volumes of a machine, with what its configuration says of each.
fn named_volumes(config: &VmConfig) -> Result<Vec<(VolumeId, GuestVolume)>, Error> {
    let mut found: Vec<(VolumeId, GuestVolume)> = Vec::new();
    let mut positions: HashMap<VolumeId, usize> = HashMap::new();
    for drive in command_line::drives(config)? {
        let Some(volume) = drive.volume() else { continue };
        let open = GuestVolume {
            key: drive.slot.to_string(),
            block_node: drive.block_node(),
            shared: drive.is_shared,
            read_only: drive.is_read_only,
            ..GuestVolume::default()
        };
        positions.insert(volume.without_base(), found.len());
        found.push((volume.clone(), open));
    }
    // No process has the others open: UEFI and TPM state, and what is unused, pending or only in a snapshot.
    for reference in references::all(config) {
        let Some(volume) = reference.volume() else { continue };
        let (shared, read_only) = (reference.is_shared, reference.is_read_only);
        let position = *positions.entry(volume.without_base()).or_insert(found.len());
        match found.get_mut(position) {
            // `unusedN` has no options: a snapshot may still know that it is shared.
            Some((_, known)) if known.block_node.is_empty() => {
                known.shared |= shared;
                known.read_only &= read_only;
            }
            Some(_) => {}
            None => {
                let loose =
                    GuestVolume { key: reference.label(), shared, read_only, ..GuestVolume::default() };
                found.push((volume.clone(), loose));
            }
        }
    }
    Ok(found)
}

/// Gives volumes the names that they have on another node.
fn map_volumes(config: &mut VmConfig, names: &HashMap<String, String>) -> Result<(), Error> {
    let known: HashSet<String> = references::all(config).iter().filter_map(Reference::identity).collect();
    let mut new_names: HashMap<VolumeId, VolumeId> = HashMap::new();
    for (from, to) in names {
        let old = from.parse::<VolumeId>().ok().map(|old| old.without_base());
        let old = old.filter(|old| known.contains(&old.to_string()));
        new_names.insert(old.ok_or_else(|| Error::VolumeUnknown(from.clone()))?, to.parse()?);
    }
    references::rename(config, |volume| new_names.get(&volume.without_base()).cloned());
    Ok(())
}

/// The versioned machine type of a running QEMU.
pub(crate) async fn machine_type(machine: &Machine) -> Result<String, Error> {
    let answer = machine.execute("qom-get", json!({ "path": "/machine", "property": "type" })).await?;
    let name = answer.as_str().unwrap_or_default();
    Ok(name.strip_suffix("-machine").unwrap_or(name).to_owned())
}

/// Why a guest cannot move while it runs.
fn obstacles(config: &VmConfig) -> Vec<String> {
    let passed_on =
        |key: &str| ["hostpci", "usb", "parallel", "ivshmem"].iter().any(|name| key.starts_with(name));
    let devices = config.values().filter(|(key, _)| passed_on(key));
    devices.map(|(key, value)| format!("{key} ({value}) is a device of this node")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Configd, guests};

    #[test]
    fn volumes_get_the_names_of_the_other_node_and_settings_stay() {
        let text = "unused0: local:100/b.raw\nvirtio0: local:100/a.raw,cache=none,size=1G\n";
        let mut config = VmConfig::parse(text.as_bytes()).unwrap();
        let names = [("local:100/a.raw", "fast:100/c.raw"), ("local:100/b.raw", "fast:100/d.raw")];
        let names: HashMap<String, String> = names.map(|(from, to)| (from.to_owned(), to.to_owned())).into();
        map_volumes(&mut config, &names).unwrap();
        assert_eq!(
            config.to_string(),
            "unused0: fast:100/d.raw\nvirtio0: fast:100/c.raw,cache=none,size=1G\n"
        );
        assert!(map_volumes(&mut config, &names).is_err(), "a volume that the guest has not");
    }

    #[test]
    fn volumes_of_pending_changes_and_snapshots_go_with_the_guest() {
        let text = "efidisk0: local:100/e.raw,efitype=4m\nvirtio0: local:100/a.raw\n\n[PENDING]\nvirtio1: local:100/b.raw\n\n[old]\nvirtio2: local:100/c.raw\n";
        let mut config = VmConfig::parse(text.as_bytes()).unwrap();
        let found = named_volumes(&config).unwrap();
        let found: Vec<&str> = found.iter().map(|(_, named)| named.key.as_str()).collect();
        assert_eq!(found, ["virtio0", "efidisk0", "pending.virtio1", "old.virtio2"]);
        let names = ["a", "b", "c", "e"]
            .map(|name| (format!("local:100/{name}.raw"), format!("fast:100/{name}.raw")));
        map_volumes(&mut config, &names.into()).unwrap();
        assert_eq!(config.to_string(), text.replace("local", "fast"));
    }

    #[test]
    fn disks_that_no_process_has_open_are_still_shared_or_read_only() {
        let text = "unused0: local:100/a.raw\n\n[PENDING]\nvirtio1: local:100/b.raw,ro=1\n\n[old]\nvirtio0: local:100/a.raw,shared=1\n";
        let found = named_volumes(&VmConfig::parse(text.as_bytes()).unwrap()).unwrap();
        assert!(found.iter().all(|(_, named)| named.block_node.is_empty()));
        let found: Vec<_> =
            found.iter().map(|(_, named)| (named.key.as_str(), named.shared, named.read_only)).collect();
        assert_eq!(found, [("unused0", true, false), ("pending.virtio1", false, true)]);
    }

    #[test]
    fn a_migration_is_known_by_its_id() {
        let vmid = Vmid::try_from(100).unwrap();
        let config = VmConfig::parse(b"lock: migrate\nmigrationid: m-1\n").unwrap();
        assert!(check_config(vmid, &config, "m-1").is_ok());
        for (config, id) in [(&config, "m-2"), (&VmConfig::default(), "m-1")] {
            assert!(matches!(check_config(vmid, config, id), Err(Error::Migration { .. })));
        }
        for bad in ["", "M", "a b", &"a".repeat(65)] {
            assert!(check_id(bad).is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn the_record_says_in_the_same_step_that_the_guest_was_committed() {
        let configd = Configd::default();
        configd.put("nodes/hp1/qemu-server/100.conf", "memory: 16\nlock: migrate\nmigrationid: m-1\n");
        configd.put("priv/lease/100", "node: hp1\nsince: 1\n");
        let record = r#"{"id":"m-1","vmid":100,"source":"hp1","target":"hp2","state":"switching","online":true,"started":1}"#;
        configd.put("migrations/100.json", record);
        let (_root, guests) = guests("hp1", &configd);

        guests.commit(Vmid::try_from(100).unwrap(), "m-1", "hp2", &HashMap::new()).await.unwrap();

        let record = Record::parse(configd.text("migrations/100.json").unwrap().as_bytes()).unwrap();
        assert_eq!(record.state, State::Committed);
        assert!(configd.text("nodes/hp2/qemu-server/100.conf").is_some());
        assert!(configd.text("priv/lease/100").unwrap().starts_with("node: hp2\n"));
    }
}

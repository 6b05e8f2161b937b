//! Preflight: creates the record, locks the guest and checks both nodes. All obstacles are reported together.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use data_encoding::HEXLOWER;
use migration_core::{Disk, MigrationId, Plan, formats, host::Cpu};
use quorate_client::quorum;
use quorate_daemon::{client::deadline, clock, trace_context};
use quorate_formats::{
    cidr::Cidr,
    datacenter::{self, DatacenterConfig},
    guest::{VmConfig, cloud_init, network, volume::storage_of},
    migration::{Record, State},
    paths,
    storage::StorageConfig,
    syntax::property::{self, Properties},
    version,
};
use quorate_proto::{
    guest::v1::{
        BeginMigrationRequest, BeginMigrationResponse, GetHostRequest, GuestState, GuestType, GuestVolume,
        ListStoragesRequest, VolumeTransfer,
    },
    migration::v1::{IncomingVolume, InspectRequest, InspectResponse, MigrateRequest, MigrationType},
};
use quorate_types::{NodeName, Reason};
use tonic::Status;

use crate::{
    Node,
    error::{Error, Result, has_any_reason},
    local::{READ_TIMEOUT, STORAGE_TIMEOUT},
    peer_grpc, receive,
    records::{self, StoredRecord},
    source::snapshots,
};

/// Source: qm.conf, `migrate_downtime`.
const DEFAULT_DOWNTIME: Duration = Duration::from_millis(100);
/// The highest value to which the downtime limit is raised automatically.
const DOWNTIME_MAX: Duration = Duration::from_secs(2);

/// Source: `pct migrate`.
const DEFAULT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(180);

/// The result of a passed preflight: everything that the driver needs.
pub(crate) struct Preflight {
    pub(crate) plan: Plan,
    pub(crate) stored: StoredRecord,
    pub(crate) facts: BeginMigrationResponse,
    pub(crate) volumes: Vec<IncomingVolume>,
    pub(crate) network: String,
    pub(crate) kind: datacenter::MigrationType,
    /// Set for a running container, which is shut down and restarted on the target.
    pub(crate) shutdown_timeout: Option<Duration>,
    /// The target can update a copy, so the volumes of that container are copied before its shutdown.
    pub(crate) can_copy_ahead: bool,
    /// The HA agent has requested the migration.
    pub(crate) for_ha: bool,
    /// With `two_node`, the source stays quorate without the target.
    pub(crate) is_two_node: bool,
    /// How long the target may be busy zeroing its volumes.
    pub(crate) zeroing_time: Duration,
}

/// The request's options, with defaults from `datacenter.cfg`.
#[derive(Debug, PartialEq, Eq)]
struct Options {
    kind: datacenter::MigrationType,
    network: String,
    /// The datacenter's bandwidth limit in bytes per second.
    bwlimit: Option<u64>,
}

fn options(request: &MigrateRequest, datacenter_cfg: &str) -> Result<Options> {
    let config = DatacenterConfig::parse(datacenter_cfg);
    let defaults = config.migration().map_err(|error| Error::DatacenterConfig(error.to_string()))?;
    let kind = match request.migration_type() {
        MigrationType::Unspecified => defaults.kind,
        MigrationType::Secure => datacenter::MigrationType::Secure,
        MigrationType::Insecure => datacenter::MigrationType::Insecure,
    };
    let network = match request.migration_network.as_str() {
        "" => defaults.network,
        given => {
            Some(given.parse::<Cidr>().map_err(|error| Error::invalid_field("migration_network", error))?)
        }
    };
    let network = network.map(|network| network.to_string()).unwrap_or_default();
    Ok(Options { kind, network, bwlimit: config.migration_bwlimit() })
}

/// The bandwidth limit in bytes per second: the request's if given, otherwise the lowest of the datacenter's and those of
/// the source and target storages of the copied disks.
async fn bandwidth_limit(
    node: &Node,
    request: &MigrateRequest,
    volumes: &[IncomingVolume],
    datacenter_limit: Option<u64>,
) -> Result<Option<u64>> {
    if let Some(given) = request.bytes_per_second {
        return Ok(Some(given).filter(|given| *given > 0));
    }
    let query = deadline(ListStoragesRequest::default(), READ_TIMEOUT);
    let storages = node.local.storage().list_storages(query).await?.into_inner().storages;
    let is_used = |name: &str| {
        volumes.iter().any(|volume| volume.storage == name || storage_name(&volume.volume_id) == name)
    };
    let used = storages.iter().filter(|storage| is_used(&storage.name));
    let storage_limit = datacenter::migration_bwlimit(used.map(|storage| storage.bwlimit.as_str()));
    Ok(storage_limit.into_iter().chain(datacenter_limit).min())
}

/// The storage part of a volume ID. Text without one is returned whole.
fn storage_name(volume_id: &str) -> &str {
    storage_of(volume_id).unwrap_or(volume_id)
}

/// A unique ID, from the VMID, the time and a random suffix.
pub(crate) fn new_id(vmid: u32) -> MigrationId {
    let text = format!("m{vmid}-{:x}-{}", clock::now(), HEXLOWER.encode(&rand::random::<[u8; 4]>()));
    text.parse().expect("digits and small letters")
}

/// Creates the record, locks the guest and runs the checks. Record and lock are rolled back on failure. A
/// `dry_run` creates neither.
pub(crate) async fn run(
    node: &Node,
    request: &MigrateRequest,
    id: MigrationId,
    dry_run: bool,
) -> Result<Preflight> {
    let vmid = request.vmid;
    if request.target == node.name {
        return Err(Error::TargetIsSource { vmid, node: node.name.clone() });
    }
    let datacenter_cfg = node.local.store.get(paths::DATACENTER_CFG).await?;
    let options = options(request, &datacenter_cfg.map(|file| file.text()).unwrap_or_default())?;
    // `online` is determined under the lock; until then the guest may be started or stopped.
    let record = Record {
        id: id.to_string(),
        vmid,
        source: node.name.clone(),
        target: request.target.clone(),
        state: State::Preparing,
        online: false,
        paused: false,
        disks: Vec::new(),
        volumes: Default::default(),
        free_volumes: Vec::new(),
        started: clock::now(),
        traceparent: trace_context::current().unwrap_or_default(),
    };
    if dry_run {
        // Like the creation of a record, this needs quorum.
        if records::get_linearizable(&node.local.store, vmid).await?.is_some() {
            return Err(Error::AlreadyRunning(vmid));
        }
        return lock_and_check(node, request, StoredRecord::existing(record), options, true).await;
    }
    let stored = StoredRecord::create(&node.local.store, record).await?;
    let result = lock_and_check(node, request, stored.clone(), options, false).await;
    if result.is_err() {
        roll_back(node, stored).await;
    }
    result
}

/// Unlocks the guest, then deletes the record. The lock may exist even if the request for it failed.
pub(crate) async fn roll_back(node: &Node, stored: StoredRecord) {
    let vmid = stored.record.vmid;
    let unlocked = node.local.unlock(vmid, &stored.record.id).await;
    // The guest is locked by another operation, or is not on this node.
    let is_not_ours = |status: &Status| {
        use Reason::{ConfigMalformed, GuestElsewhere, GuestUnknown, MigrationMismatch};
        has_any_reason(status, &[MigrationMismatch, GuestElsewhere, GuestUnknown, ConfigMalformed])
    };
    if let Err(status) = unlocked.as_ref()
        && !is_not_ours(status)
    {
        // Keep the record, so that recovery retries the unlock.
        return tracing::warn!(
            vmid,
            error = status.message(),
            "cannot unlock the guest; recovery will retry"
        );
    }
    if let Err(error) = stored.delete(&node.local.store).await {
        tracing::warn!(
            vmid,
            error = error.message(),
            "cannot delete the migration record; recovery will retry"
        );
    }
}

async fn lock_and_check(
    node: &Node,
    request: &MigrateRequest,
    mut stored: StoredRecord,
    Options { kind, network, bwlimit }: Options,
    check_only: bool,
) -> Result<Preflight> {
    let vmid = request.vmid;
    let (migration_id, target) = (stored.record.id.clone(), request.target.clone());
    let lock = BeginMigrationRequest {
        vmid,
        migration_id,
        target,
        for_ha: request.for_ha,
        restart: request.restart,
        check_only,
        target_storage: request.target_storage.clone(),
    };
    let facts = node.local.support().begin_migration(deadline(lock, STORAGE_TIMEOUT)).await?.into_inner();
    let config = VmConfig::parse(&facts.config)
        .map_err(|error| Error::Internal(format!("invalid config of guest {vmid}: {error}")))?;
    let record = &mut stored.record;
    let runs = is_running(&facts);
    // A container is shut down first, so its migration is offline.
    record.online = runs && !is_container(&facts);
    let shutdown_timeout = (runs && is_container(&facts)).then(|| requested_shutdown_timeout(request));
    record.paused = state(&facts) == GuestState::Paused;
    let mut obstacles = check_source(request, record, &facts);
    // Both nodes need an address in the migration network.
    obstacles.extend(receive::address(node, &network).await.err());
    let local: Vec<&GuestVolume> =
        facts.volumes.iter().filter(|volume| !volume.shared && !volume.read_only).collect();
    let storages = node.local.storage_config().await?;
    let volumes: Vec<IncomingVolume> =
        local.iter().map(|volume| incoming_volume(volume, request, &storages)).collect();
    if config.snapshots().next().is_some() {
        let converted =
            local.iter().zip(&volumes).filter(|(from, to)| from.format == "qcow2" && to.format != "qcow2");
        let converted = converted.filter(|(from, _)| !cloud_init::is_volume(&from.volume_id));
        // guestd reports the disks that a running VM has open.
        let converted = converted.filter(|(from, _)| !record.online || from.block_node.is_empty());
        obstacles.extend(converted.map(|(_, IncomingVolume { key, volume_id, storage, .. })| {
            format!(
                "disk {key} ({volume_id}) would lose its snapshots on storage '{storage}', which has no qcow2; \
                 delete the snapshots, or choose a directory or share"
            )
        }));
    }
    let zeroing =
        |volume: &IncomingVolume| formats::zeroing_time(volume.virtual_bytes, storages.get(&volume.storage));
    let zeroing_time = volumes.iter().filter(|volume| !volume.provided).map(zeroing).sum();
    let inspection = check_target(node, request, &facts, &config, &volumes, &network).await;
    let mut is_temporary = inspection.as_ref().map_or(true, |inspection| inspection.temporary);
    let can_copy_ahead = inspection.as_ref().is_ok_and(|inspection| inspection.supports_write_modes);
    match inspection {
        Ok(inspection) => {
            obstacles.extend(inspection.obstacles);
            let (theirs, ours) = (inspection.software_version, env!("CARGO_PKG_VERSION"));
            let is_too_old = version::is_earlier_release(&theirs, ours) || lacks_hardware(&theirs, &config);
            is_temporary |= is_too_old;
            if record.online && is_too_old {
                obstacles.push(format!(
                    "node '{}' has Quorate {theirs}, but the guest runs under {ours}; upgrade it first",
                    request.target
                ));
            }
        }
        Err(error @ Error::PeerUnreachable { .. }) => obstacles.push(error.message()),
        Err(error) => obstacles.push(format!("node '{}': {}", request.target, error.message())),
    }
    if !obstacles.is_empty() {
        return Err(Error::Preflight { vmid, obstacles, is_temporary });
    }
    let freed = local.iter().filter(|volume| !volume.stays_as_replica);
    record.free_volumes = freed.map(|volume| volume.volume_id.clone()).collect();
    let local: Vec<&GuestVolume> = local.into_iter().filter(|volume| is_transferred(volume)).collect();
    // Volumes that QEMU has not opened are copied as files.
    let is_detached = |volume: &&&GuestVolume| record.online && volume.block_node.is_empty();
    let has_detached_volumes = local.iter().any(|volume| is_detached(&volume) && !volume.in_vm_state);
    record.disks =
        local.iter().filter(|volume| !is_detached(volume)).map(|volume| volume.key.clone()).collect();
    let limit = bandwidth_limit(node, request, &volumes, bwlimit).await?;
    let plan = Plan { has_detached_volumes, ..plan(request, record, &facts, &config, limit)? };
    let (for_ha, is_two_node) = (request.for_ha, quorum::is_two_node(&node.local.quorum().await?));
    Ok(Preflight {
        plan,
        stored,
        facts,
        volumes,
        network,
        kind,
        shutdown_timeout,
        can_copy_ahead,
        for_ha,
        is_two_node,
        zeroing_time,
    })
}

/// Whether a node of this version would build other hardware than the running VM has. Up to 0.2.1, it ignores the pluggable CPUs
/// and DIMMs.
fn lacks_hardware(version: &str, config: &VmConfig) -> bool {
    matches!(version, "0.2.0" | "0.2.1") && config.get("running-hotplug").is_some()
}

/// Whether any data of a local volume is sent. The target may have a current replica of it.
fn is_transferred(volume: &GuestVolume) -> bool {
    volume.transfer() != VolumeTransfer::None
}

/// Whether the target has yet to get the volumes that `facts` assume it to have as a replica.
fn moves_replica(request: &MigrateRequest, facts: &BeginMigrationResponse) -> bool {
    facts.replica_move.as_ref().is_some_and(|planned| planned.node != request.target)
}

fn state(facts: &BeginMigrationResponse) -> GuestState {
    facts.status.as_ref().map(|status| status.state()).unwrap_or_default()
}

fn is_running(facts: &BeginMigrationResponse) -> bool {
    matches!(state(facts), GuestState::Running | GuestState::Paused)
}

fn is_container(facts: &BeginMigrationResponse) -> bool {
    facts.status.as_ref().is_some_and(|status| status.r#type() == GuestType::Container)
}

fn requested_shutdown_timeout(request: &MigrateRequest) -> Duration {
    match request.shutdown_timeout_ms {
        0 => DEFAULT_SHUTDOWN_TIMEOUT,
        given => Duration::from_millis(given),
    }
}

/// The obstacles on the source node.
fn check_source(request: &MigrateRequest, record: &Record, facts: &BeginMigrationResponse) -> Vec<String> {
    let mut obstacles = facts.obstacles.clone();
    if matches!(state(facts), GuestState::Incoming | GuestState::Postmigrate) {
        let vmid = request.vmid;
        obstacles.push(format!(
            "guest {vmid} has a leftover process from another migration; stop it with 'qm stop {vmid}'"
        ));
    }
    if record.online && !request.online {
        obstacles.push(format!("guest {} is running; add --online for a live migration", request.vmid));
    }
    if record.online && !request.with_local_disks {
        let local = facts.volumes.iter().filter(|volume| !volume.shared && !volume.read_only);
        let local = local.filter(|volume| !cloud_init::is_volume(&volume.volume_id));
        let local = local.filter(|volume| !volume.stays_as_replica || moves_replica(request, facts));
        obstacles.extend(local.map(|volume| {
            let (key, id) = (&volume.key, &volume.volume_id);
            format!("disk {key} ({id}) is on local storage; add --with-local-disks to copy it")
        }));
    }
    obstacles
}

fn incoming_volume(
    volume: &GuestVolume,
    request: &MigrateRequest,
    storages: &StorageConfig,
) -> IncomingVolume {
    let own = storage_name(&volume.volume_id);
    let storage = if request.target_storage.is_empty() { own } else { &request.target_storage };
    let provided = volume.transfer() != VolumeTransfer::Unspecified;
    IncomingVolume {
        key: volume.key.clone(),
        volume_id: volume.volume_id.clone(),
        storage: storage.to_owned(),
        virtual_bytes: volume.virtual_bytes,
        format: formats::of_copy(&volume.format, storages.get(storage)).to_owned(),
        provided,
        is_replica: provided && volume.stays_as_replica,
    }
}

async fn check_target(
    node: &Node,
    request: &MigrateRequest,
    facts: &BeginMigrationResponse,
    config: &VmConfig,
    volumes: &[IncomingVolume],
    network: &str,
) -> Result<InspectResponse> {
    let mut storages: HashMap<String, u64> = HashMap::new();
    for volume in volumes {
        let needed = if volume.provided && !moves_replica(request, facts) { 0 } else { volume.virtual_bytes };
        *storages.entry(volume.storage.clone()).or_default() += needed;
    }
    for shared in facts.volumes.iter().filter(|volume| volume.shared) {
        storages.entry(storage_name(&shared.volume_id).to_owned()).or_default();
    }
    // A stopped guest needs no memory yet.
    let memory_mib =
        facts.status.as_ref().filter(|_| is_running(facts)).map_or(0, |status| status.memory_mib);
    let referenced = facts.volumes.iter().filter(|volume| volume.shared || volume.read_only);

    let kvm_refused = disables_kvm(config);
    let kvm = !facts.machine.is_empty() && !kvm_refused && has_kvm(node).await?;
    let cpu = if kvm && uses_host_cpu(config) { peer_grpc::host_cpu() } else { Cpu::default() };
    let query = InspectRequest {
        migration_network: network.to_owned(),
        storages,
        memory_mib,
        vmid: request.vmid,
        volumes: referenced.map(|volume| volume.volume_id.clone()).collect(),
        machine: facts.machine.clone(),
        kvm,
        kvm_refused,
        cpu_vendor: cpu.vendor,
        cpu_flags: cpu.flags,
        bridges: if is_running(facts) { bridges(config) } else { Vec::new() },
        container: is_container(facts),
        cpu_model: enforced_cpu(config).filter(|_| kvm).unwrap_or_default().to_owned(),
        huge_pages: huge_pages(config, &facts.machine).unwrap_or_default().to_owned(),
    };
    node.peers.require_member(&request.target).await?;
    if !node.local.is_member(&request.target).await? {
        let why = "it is offline or partitioned; 'pvecm status' lists the current members";
        return Err(Error::peer(&request.target, why));
    }
    let mut peer = node.peers.migration(&request.target).await?;
    match peer.inspect(deadline(query, STORAGE_TIMEOUT)).await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => Err(node.peers.diagnose(&request.target, status).await),
    }
}

/// Whether this node runs guests with KVM by default.
async fn has_kvm(node: &Node) -> Result<bool> {
    let request = deadline(GetHostRequest::default(), STORAGE_TIMEOUT);
    Ok(node.local.support().get_host(request).await?.into_inner().kvm)
}

fn disables_kvm(config: &VmConfig) -> bool {
    config.get("kvm").and_then(property::boolean) == Some(false)
}

/// Whether the guest's CPU model passes the host's CPU through under KVM.
fn uses_host_cpu(config: &VmConfig) -> bool {
    // `runningcpu` has a custom model resolved.
    let cpu = config.get("runningcpu").or(config.get("cpu")).unwrap_or_default();
    property::parts(cpu)
        .any(|part| matches!((part.key, part.value), (None | Some("cputype"), "host" | "max")))
}

/// The running QEMU's `-cpu` option, if a QEMU whose host lacks one of its features would refuse it.
fn enforced_cpu(config: &VmConfig) -> Option<&str> {
    config.get("runningcpu").filter(|cpu| property::find(cpu, "enforce") == Some("on"))
}

/// The `hugepages` setting, unless the VM has the hardware of release 0.1.0, which ignored it.
fn huge_pages<'a>(config: &'a VmConfig, machine: &str) -> Option<&'a str> {
    config.get("hugepages").filter(|_| machine.contains("+pve"))
}

/// The bridges of the NICs of a VM or container, without duplicates.
fn bridges(config: &VmConfig) -> Vec<String> {
    let nics = config.values().filter(|(key, _)| network::number_of(key).is_some());
    let bridge = |(_, value)| Properties::parse(value, Some("model")).ok()?.take("bridge");
    nics.filter_map(bridge).collect::<BTreeSet<_>>().into_iter().collect()
}

fn plan(
    request: &MigrateRequest,
    record: &Record,
    facts: &BeginMigrationResponse,
    config: &VmConfig,
    limit: Option<u64>,
) -> Result<Plan> {
    let mut plan = plan_from_record(record)?;
    for disk in &mut plan.disks {
        let volume = facts.volumes.iter().find(|volume| volume.key == disk.key);
        let own = volume.map(|volume| storage_name(&volume.volume_id)).unwrap_or_default();
        disk.source_node = volume.map(|volume| volume.block_node.clone()).unwrap_or_default();
        disk.storage =
            if request.target_storage.is_empty() { own } else { &request.target_storage }.to_owned();
        disk.is_sent = volume.is_some_and(snapshots::is_sent);
    }
    let downtime =
        migrate_setting(config, "migrate_downtime").map_or(DEFAULT_DOWNTIME, Duration::from_secs_f64);
    let configured = migrate_setting(config, "migrate_speed").map(|mib| (mib * f64::from(1 << 20)) as u64);
    let speed = [configured, limit].into_iter().flatten().filter(|speed| *speed > 0).min();
    let sends_snapshots = facts.volumes.iter().any(snapshots::is_sent);
    Ok(Plan { sends_snapshots, speed, downtime, downtime_max: downtime.max(DOWNTIME_MAX), ..plan })
}

/// The value of `migrate_downtime` or `migrate_speed`, if it is valid. QEMU allows a downtime of at most 2000 s.
fn migrate_setting(config: &VmConfig, key: &str) -> Option<f64> {
    let number: f64 = config.get(key)?.parse().ok()?;
    let max = if key == "migrate_downtime" { 2000.0 } else { f64::from(1 << 30) };
    (0.0..=max).contains(&number).then_some(number)
}

/// The plan as far as the record tells it, which is all that the recovery of an interrupted migration needs.
pub(crate) fn plan_from_record(record: &Record) -> Result<Plan> {
    let name = |text: &str| text.parse::<NodeName>().map_err(|error| Error::invalid_field("target", error));
    let disk = |key: &String| Disk {
        key: key.clone(),
        source_node: String::new(),
        target_node: String::new(),
        storage: String::new(),
        // The record does not tell, so the rollback also looks for the nodes of such a disk.
        is_sent: true,
    };
    Ok(Plan {
        id: record.id.parse::<MigrationId>().map_err(|error| Error::invalid_field("migration_id", error))?,
        vmid: record.vmid,
        source: name(&record.source)?,
        target: name(&record.target)?,
        online: record.online,
        paused: record.paused,
        disks: record.disks.iter().map(disk).collect(),
        has_detached_volumes: false,
        sends_snapshots: false,
        speed: None,
        downtime: DEFAULT_DOWNTIME,
        downtime_max: DOWNTIME_MAX,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> VmConfig {
        VmConfig::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn migration_settings_come_from_the_current_config_and_not_from_snapshots() {
        let setting = |text: &str, key: &str| migrate_setting(&config(text), key);
        let text = "memory: 64\nmigrate_downtime: 0.3\n[old]\nmigrate_speed: 7\n";
        assert_eq!(setting(text, "migrate_downtime"), Some(0.3));
        assert_eq!(setting(text, "migrate_speed"), None);
        assert_eq!(setting("\u{feff}migrate_speed: 7\n", "migrate_speed"), Some(7.0));
        assert_eq!(setting("migrate_speed: 2500\n", "migrate_speed"), Some(2500.0));
        assert_eq!(setting("migrate_downtime: NaN\n", "migrate_downtime"), None);
    }

    #[test]
    fn the_config_determines_what_the_target_must_provide() {
        let nics = "net0: virtio,bridge=a\nnet1: e1000\nnet2: e1000,bridge=a\n[old]\nnet3: virtio,bridge=b\n";
        assert_eq!(bridges(&config(nics)), ["a"]);
        assert_eq!(bridges(&config("net0: name=eth0,bridge=c,ip=dhcp\n")), ["c"]);
        let cpus = ["cpu: host,hidden=1\n", "cpu: cputype=max\n", "cpu: kvm64\n", ""];
        assert_eq!(cpus.map(|text| uses_host_cpu(&config(text))), [true, true, false, false]);
        let custom = config("cpu: custom-a\nrunningcpu: host,+aes\n");
        assert!(uses_host_cpu(&custom) && enforced_cpu(&custom).is_none());
        assert_eq!(enforced_cpu(&config("runningcpu: EPYC,enforce=on\n")), Some("EPYC,enforce=on"));
        assert!(disables_kvm(&config("kvm: Off\n")) && !disables_kvm(&config("")));
    }

    #[test]
    fn a_vm_that_runs_with_pluggable_hardware_needs_a_target_that_knows_it() {
        let pluggable = config("hotplug: cpu\nrunning-hotplug: cpus=2\n");
        assert!(lacks_hardware("0.2.1", &pluggable));
        assert!(!lacks_hardware(env!("CARGO_PKG_VERSION"), &pluggable));
        assert!(!lacks_hardware("0.2.1", &config("hotplug: cpu\n")));
    }

    #[test]
    fn the_last_duplicate_key_of_a_guest_config_wins() {
        let config = config(
            "cpu: kvm64\nkvm: 0\nnet0: virtio,bridge=a\nmigrate_speed: 1\n\
             cpu: host\nkvm: 1\nnet0: virtio,bridge=b\nmigrate_speed: 2\n",
        );
        assert!(uses_host_cpu(&config) && !disables_kvm(&config));
        assert_eq!(bridges(&config), ["b"]);
        assert_eq!(migrate_setting(&config, "migrate_speed"), Some(2.0));
    }

    #[test]
    fn datacenter_cfg_may_have_leading_blanks_and_its_last_duplicate_key_wins() {
        let expected = Options {
            kind: datacenter::MigrationType::Insecure,
            network: "10.1.2.0/24".to_owned(),
            bwlimit: Some(2048),
        };
        for text in [
            " migration: insecure,network=10.1.2.0/24\r\nbwlimit: default=2\n",
            "migration: secure\nbwlimit: default=1\nmigration: insecure,network=10.1.2.0/24\nbwlimit: default=2\n",
        ] {
            assert_eq!(options(&MigrateRequest::default(), text).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn migration_ids_are_valid_and_unique() {
        assert_ne!(new_id(999_999_999), new_id(999_999_999));
    }
}

//! Before a migration has its driver: the record, the lock, and everything that stands in the way, found on both nodes
//! and told at once.

use std::{
    collections::{BTreeSet, HashMap},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use migration_core::{
    Disk, MigrationId, Plan, Record, State, bandwidth,
    host::{self, Processor},
    network::{Kind, Settings, datacenter_setting},
};
use quorate_daemon::{client::deadline, status, trace_context};
use quorate_proto::{
    config::v1::GetRequest,
    guest::v1::{
        BeginMigrationRequest, BeginMigrationResponse, EndMigrationRequest, GetHostRequest, GuestState,
        GuestStatus, GuestType, GuestVolume, ListStoragesRequest,
    },
    migration::v1::{IncomingVolume, InspectRequest, InspectResponse, MigrateRequest, MigrationType},
};
use tonic::{Code, Status};

use crate::{
    Node,
    error::{self, reason},
    local::{READ, WRITE},
    peer_grpc, receive,
    records::Kept,
};

/// How long a guest may be stopped unless its configuration says otherwise. Source: qm.conf, `migrate_downtime`.
const DOWNTIME: Duration = Duration::from_millis(100);
/// The longest stop to which the limit is raised by itself.
const DOWNTIME_MAX: Duration = Duration::from_secs(2);

/// How long a container may take to shut down unless somebody says otherwise. Source: `pct migrate`.
const SHUTDOWN: Duration = Duration::from_secs(180);

/// All that the driver needs to know.
pub(crate) struct Begun {
    pub(crate) plan: Plan,
    pub(crate) kept: Kept,
    pub(crate) facts: BeginMigrationResponse,
    pub(crate) volumes: Vec<IncomingVolume>,
    pub(crate) network: String,
    pub(crate) kind: Kind,
    /// It is a container that runs, and has this long to shut down.
    pub(crate) shut_down: Option<Duration>,
}

/// What the request and `datacenter.cfg` say together.
struct Wanted {
    kind: Kind,
    network: String,
    /// `bwlimit` of `datacenter.cfg`.
    bwlimit: String,
}

async fn settings(node: &Node, request: &MigrateRequest) -> Result<Wanted, Status> {
    let get = GetRequest { path: "datacenter.cfg".to_owned(), linearizable: false };
    let file = match node.local.config().get(deadline(get, READ)).await {
        Ok(answer) => answer.into_inner().content,
        Err(status) if status.code() == Code::NotFound => Vec::new().into(),
        Err(status) => return Err(status),
    };
    let file = String::from_utf8_lossy(&file);
    let settings = Settings::of_datacenter(&file).map_err(|error| {
        status::error(
            Code::FailedPrecondition,
            "DATACENTER_CFG_INVALID",
            format!("datacenter.cfg: {error}"),
            [("file", "datacenter.cfg")],
        )
    })?;
    let kind = match request.migration_type() {
        MigrationType::Unspecified => settings.kind,
        MigrationType::Secure => Kind::Secure,
        MigrationType::Insecure => Kind::Insecure,
    };
    let network = match request.migration_network.as_str() {
        "" => settings.network.map(|network| network.to_string()).unwrap_or_default(),
        given => {
            let checked = given.parse::<migration_core::network::Cidr>();
            checked
                .map_err(|error| status::invalid_field("migration_network", error.to_string()))?
                .to_string()
        }
    };
    let bwlimit = datacenter_setting(&file, "bwlimit").unwrap_or_default().to_owned();
    Ok(Wanted { kind, network, bwlimit })
}

/// The most bytes per second for all that is sent: what the request says, else the least of what `datacenter.cfg` and
/// the storages of the copied disks say, on either side.
async fn limit(
    node: &Node,
    request: &MigrateRequest,
    volumes: &[IncomingVolume],
    datacenter: &str,
) -> Result<Option<u64>, Status> {
    if let Some(given) = request.bytes_per_second {
        return Ok(Some(given).filter(|given| *given > 0));
    }
    let ask = deadline(ListStoragesRequest {}, READ);
    let storages = node.local.storage().list_storages(ask).await?.into_inner().storages;
    let is_used = |name: &str| {
        volumes.iter().any(|volume| volume.storage == name || storage_name(&volume.volume_id) == name)
    };
    let used = storages.iter().filter(|storage| is_used(&storage.name));
    Ok(bandwidth::limit_of(used.map(|storage| storage.bwlimit.as_str()).chain([datacenter])))
}

/// The storage in a volume's id.
fn storage_name(volume_id: &str) -> &str {
    volume_id.split(':').next().unwrap_or_default()
}

/// An id that was never used: when, where, and chance.
pub(crate) fn new_id(vmid: u32) -> MigrationId {
    let text = format!("m{vmid}-{:x}-{:08x}", seconds(), rand::random::<u32>());
    text.parse().expect("digits and small letters")
}

fn seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map(|since| since.as_secs()).unwrap_or_default()
}

/// Makes the record and the lock, and checks. With anything in the way both are taken back.
///
/// `check`: takes them back in any case and gives the obstacles.
pub(crate) async fn begin(
    node: &Node,
    request: &MigrateRequest,
    id: MigrationId,
    check: bool,
) -> Result<Begun, Status> {
    let vmid = request.vmid;
    if request.target == node.name {
        let why = format!("guest {vmid} is on node '{}' already", node.name);
        return Err(status::error(Code::FailedPrecondition, "TARGET_IS_SOURCE", why, [("vmid", vmid)]));
    }
    let wanted = settings(node, request).await?;
    // Whether the guest runs counts once it is locked: until then anybody may start or stop it.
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
        started: seconds(),
        traceparent: trace_context::current().unwrap_or_default(),
    };
    let kept = match Kept::create(&node.local, record).await {
        Err(status) if matches!(status.code(), Code::Aborted | Code::AlreadyExists) => {
            return Err(error::busy(vmid));
        }
        written => written?,
    };
    let begun = lock_and_check(node, request, kept.clone(), id, wanted).await;
    if check || begun.is_err() {
        take_back(node, kept).await;
    }
    begun
}

/// Takes back the lock, which may be there although nobody has said so, and then the record.
pub(crate) async fn take_back(node: &Node, mut kept: Kept) {
    let (vmid, migration_id) = (kept.record.vmid, kept.record.id.clone());
    let end = EndMigrationRequest { vmid, migration_id, ..EndMigrationRequest::default() };
    let unlocked = node.local.support().end_migration(deadline(end, WRITE)).await;
    // It may be locked by somebody else, or be none of this node's.
    let is_free = |status: &Status| {
        ["MIGRATION_MISMATCH", "GUEST_ELSEWHERE", "GUEST_UNKNOWN", "CONFIG_MALFORMED"]
            .contains(&reason(status).as_str())
    };
    if let Err(status) = unlocked.as_ref()
        && !is_free(status)
    {
        // The record stays: whoever takes up what was left behind unlocks it.
        return tracing::warn!(vmid, error = status.message(), "cannot be unlocked yet");
    }
    if let Err(status) = kept.forget(&node.local).await {
        tracing::warn!(vmid, error = status.message(), "the record of a migration stays behind");
    }
}

async fn lock_and_check(
    node: &Node,
    request: &MigrateRequest,
    mut kept: Kept,
    id: MigrationId,
    Wanted { kind, network, bwlimit }: Wanted,
) -> Result<Begun, Status> {
    let vmid = request.vmid;
    let (migration_id, target) = (id.to_string(), request.target.clone());
    let lock = BeginMigrationRequest {
        vmid,
        migration_id,
        target,
        for_ha: request.for_ha,
        restart: request.restart,
    };
    let facts = node.local.support().begin_migration(deadline(lock, WRITE)).await?.into_inner();
    let record = &mut kept.record;
    let state = facts.status.as_ref().map(|status| status.state()).unwrap_or_default();
    let runs = matches!(state, GuestState::Running | GuestState::Paused);
    // A container is shut down before its files are copied: it moves as a machine that is off.
    record.online = runs && !is_container(&facts);
    let shut_down = (runs && is_container(&facts)).then(|| time_to_shut_down(request));
    record.paused = state == GuestState::Paused;
    let mut obstacles = here(request, record, &facts);
    // The network is one of both nodes, or it is mistaken.
    obstacles.extend(receive::address(node, &network).await.err());
    let local: Vec<&GuestVolume> =
        facts.volumes.iter().filter(|volume| !volume.shared && !volume.read_only).collect();
    let volumes: Vec<IncomingVolume> = local.iter().map(|volume| incoming_volume(volume, request)).collect();
    match inspect(node, request, &facts, &volumes, &network).await {
        Ok(there) => {
            obstacles.extend(there.obstacles);
            let (theirs, ours) = (there.software_version, env!("CARGO_PKG_VERSION"));
            if record.online && host::is_earlier_release(&theirs, ours) {
                obstacles.push(format!(
                    "node '{}' has Quorate {theirs}, the guest runs under {ours}; upgrade it first",
                    request.target
                ));
            }
        }
        Err(status) if reason(&status) == "PEER_UNREACHABLE" => obstacles.push(status.message().to_owned()),
        Err(status) => obstacles.push(format!("node '{}': {}", request.target, status.message())),
    }
    if !obstacles.is_empty() {
        return Err(error::preflight(vmid, &obstacles));
    }
    // What the running guest has not open is copied as files.
    let loose = |volume: &&&GuestVolume| record.online && volume.block_node.is_empty();
    let has_loose = local.iter().any(|volume| loose(&volume));
    record.disks = local.iter().filter(|volume| !loose(volume)).map(|volume| volume.key.clone()).collect();
    record.free_volumes = local.iter().map(|volume| volume.volume_id.clone()).collect();
    let limit = limit(node, request, &volumes, &bwlimit).await?;
    let plan = Plan { loose: has_loose, ..plan(node, request, record, id, &facts, limit)? };
    Ok(Begun { plan, kept, facts, volumes, network, kind, shut_down })
}

fn is_container(facts: &BeginMigrationResponse) -> bool {
    facts.status.as_ref().is_some_and(|status| status.r#type() == GuestType::Container)
}

fn time_to_shut_down(request: &MigrateRequest) -> Duration {
    match request.shutdown_timeout_ms {
        0 => SHUTDOWN,
        given => Duration::from_millis(given),
    }
}

/// What stands in the way on this node.
fn here(request: &MigrateRequest, record: &Record, facts: &BeginMigrationResponse) -> Vec<String> {
    let mut obstacles = facts.obstacles.clone();
    let state = facts.status.as_ref().map(|status| status.state()).unwrap_or_default();
    if matches!(state, GuestState::Incoming | GuestState::Postmigrate) {
        let vmid = request.vmid;
        obstacles.push(format!(
            "guest {vmid} has a process that is left from another migration; 'qm stop {vmid}' ends it"
        ));
    }
    if record.online && !request.online {
        obstacles.push(format!("guest {} runs; add --online to move it while it runs", request.vmid));
    }
    if record.online && !request.with_local_disks {
        let local = facts.volumes.iter().filter(|volume| !volume.shared && !volume.read_only);
        obstacles.extend(local.map(|volume| {
            let (key, id) = (&volume.key, &volume.volume_id);
            format!("disk {key} ({id}) is only on this node; add --with-local-disks to copy it")
        }));
    }
    obstacles
}

fn incoming_volume(volume: &GuestVolume, request: &MigrateRequest) -> IncomingVolume {
    let own = storage_name(&volume.volume_id);
    let storage = if request.target_storage.is_empty() { own } else { &request.target_storage };
    IncomingVolume {
        key: volume.key.clone(),
        volume_id: volume.volume_id.clone(),
        storage: storage.to_owned(),
        virtual_bytes: volume.virtual_bytes,
        format: volume.format.clone(),
    }
}

async fn inspect(
    node: &Node,
    request: &MigrateRequest,
    facts: &BeginMigrationResponse,
    volumes: &[IncomingVolume],
    network: &str,
) -> Result<InspectResponse, Status> {
    let mut storages: HashMap<String, u64> = HashMap::new();
    for volume in volumes {
        *storages.entry(volume.storage.clone()).or_default() += volume.virtual_bytes;
    }
    for shared in facts.volumes.iter().filter(|volume| volume.shared) {
        storages.entry(storage_name(&shared.volume_id).to_owned()).or_default();
    }
    // One that is off needs none yet.
    let runs = |status: &&GuestStatus| matches!(status.state(), GuestState::Running | GuestState::Paused);
    let memory_mib = facts.status.as_ref().filter(runs).map(|status| status.memory_mib).unwrap_or_default();
    let there = facts.volumes.iter().filter(|volume| volume.shared || volume.read_only);
    let config = String::from_utf8_lossy(&facts.config);
    let kvm_refused = refuses_kvm(&config);
    let kvm = !facts.machine.is_empty() && !kvm_refused && has_kvm(node).await?;
    let seen = if kvm && sees_processor(&config) { peer_grpc::processor() } else { Processor::default() };
    let is_on = facts.status.as_ref().is_some_and(|status| runs(&status));
    let ask = InspectRequest {
        migration_network: network.to_owned(),
        storages,
        memory_mib,
        vmid: request.vmid,
        volumes: there.map(|volume| volume.volume_id.clone()).collect(),
        machine: facts.machine.clone(),
        kvm,
        kvm_refused,
        cpu_vendor: seen.vendor,
        cpu_flags: seen.flags,
        bridges: if is_on { bridges(&config) } else { Vec::new() },
        container: is_container(facts),
    };
    node.peers.member(&request.target).await?;
    if !node.local.is_present(&request.target).await? {
        let why = "it is not in the ring: it is off, or cut off; 'pvecm status' shows who is there";
        return Err(error::peer(&request.target, why));
    }
    let mut peer = node.peers.migration(&request.target).await?;
    Ok(peer.inspect(deadline(ask, WRITE)).await?.into_inner())
}

/// Whether guests run with KVM on this node, unless their configuration says otherwise.
async fn has_kvm(node: &Node) -> Result<bool, Status> {
    Ok(node.local.support().get_host(deadline(GetHostRequest {}, READ)).await?.into_inner().kvm)
}

fn refuses_kvm(config: &str) -> bool {
    let text = text_value(config, "kvm").unwrap_or_default().to_ascii_lowercase();
    matches!(text.as_str(), "0" | "no" | "off" | "false")
}

/// Whether KVM shows the guest its node's processor as it is.
fn sees_processor(config: &str) -> bool {
    let mut settings = text_value(config, "cpu").unwrap_or_default().split(',');
    settings.any(|setting| matches!(setting.trim().trim_start_matches("cputype="), "host" | "max"))
}

/// The bridges of the cards of a machine or container, each once.
fn bridges(config: &str) -> Vec<String> {
    let cards = current(config).filter(|(key, _)| key.starts_with("net"));
    let settings = cards.flat_map(|(_, value)| value.split(','));
    let names: BTreeSet<&str> =
        settings.filter_map(|setting| setting.trim().strip_prefix("bridge=")).collect();
    names.into_iter().map(str::to_owned).collect()
}

fn plan(
    node: &Node,
    request: &MigrateRequest,
    record: &Record,
    id: MigrationId,
    facts: &BeginMigrationResponse,
    limit: Option<u64>,
) -> Result<Plan, Status> {
    let name = |text: &str| {
        text.parse()
            .map_err(|error: quorate_types::NameError| status::invalid_field("target", error.to_string()))
    };
    let disk = |key: &String| {
        let volume = facts.volumes.iter().find(|volume| &volume.key == key);
        let source_node = volume.map(|volume| volume.block_node.clone()).unwrap_or_default();
        let own = volume.map(|volume| storage_name(&volume.volume_id)).unwrap_or_default();
        let storage = if request.target_storage.is_empty() { own } else { &request.target_storage };
        Disk { key: key.clone(), source_node, target_node: String::new(), storage: storage.to_owned() }
    };
    let config = String::from_utf8_lossy(&facts.config).into_owned();
    let downtime = value(&config, "migrate_downtime").map_or(DOWNTIME, Duration::from_secs_f64);
    let configured = value(&config, "migrate_speed").map(|mib| (mib * f64::from(1 << 20)) as u64);
    let speed = [configured, limit].into_iter().flatten().filter(|speed| *speed > 0).min();
    Ok(Plan {
        id,
        vmid: request.vmid,
        source: name(&node.name)?,
        target: name(&request.target)?,
        online: record.online,
        paused: record.paused,
        disks: record.disks.iter().map(disk).collect(),
        loose: false,
        speed,
        downtime,
        downtime_max: downtime.max(DOWNTIME_MAX),
    })
}

/// A number of the current configuration: between 0 and 2000, as qm.conf has it.
fn value(config: &str, key: &str) -> Option<f64> {
    let number: f64 = text_value(config, key)?.parse().ok()?;
    (0.0..=2000.0).contains(&number).then_some(number)
}

/// A value of the current configuration.
fn text_value<'a>(config: &'a str, key: &str) -> Option<&'a str> {
    current(config).find(|(found, _)| *found == key).map(|(_, value)| value)
}

/// Keys and values of the current configuration, which ends where that of the first snapshot begins.
fn current(config: &str) -> impl Iterator<Item = (&str, &str)> {
    let lines = config.trim_start_matches('\u{feff}').lines().take_while(|line| !line.starts_with('['));
    lines.filter_map(|line| line.split_once(':')).map(|(key, value)| (key.trim(), value.trim()))
}

/// The plan of a migration that a daemon before this one left.
pub(crate) fn plan_of(record: &Record) -> Option<Plan> {
    let disk = |key: &String| Disk {
        key: key.clone(),
        source_node: String::new(),
        target_node: String::new(),
        storage: String::new(),
    };
    Some(Plan {
        id: record.id.parse().ok()?,
        vmid: record.vmid,
        source: record.source.parse().ok()?,
        target: record.target.parse().ok()?,
        online: record.online,
        paused: record.paused,
        disks: record.disks.iter().map(disk).collect(),
        loose: false,
        speed: None,
        downtime: DOWNTIME,
        downtime_max: DOWNTIME_MAX,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_come_from_the_current_part_of_the_configuration() {
        let config = "memory: 64\nmigrate_downtime: 0.3\n[old]\nmigrate_speed: 7\n";
        assert_eq!(value(config, "migrate_downtime"), Some(0.3));
        assert_eq!(value(config, "migrate_speed"), None);
        assert_eq!(value("\u{feff}migrate_speed: 7\n", "migrate_speed"), Some(7.0));
        assert_eq!(value("migrate_downtime: NaN\n", "migrate_downtime"), None);
    }

    #[test]
    fn the_configuration_says_what_a_guest_needs_of_a_node() {
        let cards =
            "net0: virtio,bridge=a\nnet1: e1000\nnet2: e1000,bridge=a\n[old]\nnet3: virtio,bridge=b\n";
        assert_eq!(bridges(cards), ["a"]);
        assert!(sees_processor("cpu: host,hidden=1\n") && sees_processor("cpu: cputype=max\n"));
        assert!(!sees_processor("cpu: kvm64\n") && !sees_processor(""));
        assert!(refuses_kvm("kvm: Off\n") && !refuses_kvm(""));
    }

    #[test]
    fn an_id_of_a_migration_is_one_that_guestd_takes() {
        assert_ne!(new_id(999_999_999), new_id(999_999_999));
    }
}

//! `CheckPull` and `ReadPullConfig`, which only read.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::{StreamExt as _, stream};
use guestd_registry::{Registry, ResponseStream};
use pull_core::Phase;
use quorate_formats::{paths::GuestPath, settings::Finding};
use quorate_proto::guest::v1::{
    CheckPullRequest, CheckPullResponse, ReadPullConfigRequest, ReadPullConfigResponse,
};
use quorate_types::{GuestKind, Vmid};
use tonic::Status;

use crate::{
    Error, Result,
    assess::{self, Sides},
    esxi::Esxi,
    node_check,
    platform::Platform,
    record, requests,
    source::{Options, Source},
    source_files::{self, Files},
    ssh::{Ssh, printable},
};

/// The bytes per second at which a source is assumed to read and hash a disk after the shutdown.
const COMPARE_RATE: u64 = 300_000_000;
/// The same for a copy of a stopped guest: the payload of a 1 Gbit/s link.
const COPY_RATE: u64 = 110_000_000;
/// The guests that are examined at a time. Each takes a few logins, and sshd admits ten at once.
const CONCURRENCY: usize = 4;

struct Check {
    registry: Arc<Registry>,
    source: Arc<dyn Source>,
    options: Options,
    /// The files of the source and of this cluster, if the source is Proxmox VE.
    files: Option<(Files, Files)>,
    /// The request names the guests, so one on another node of the source has an obstacle.
    has_names: bool,
    /// The VMID here of each guest whose pull has begun.
    pulled: BTreeMap<String, Vmid>,
}

/// `CheckPull`.
pub(crate) async fn run(
    registry: &Arc<Registry>,
    request: CheckPullRequest,
) -> Result<ResponseStream<CheckPullResponse>> {
    let (ssh, mut names) = (Ssh::new(&request.source.unwrap_or_default())?, request.guests);
    let options = requests::options(request.options, request.target_vmid, &names)?;
    let (platform, has_names) = (Platform::detect(&ssh).await?, !names.is_empty());
    let records = record::all(registry).await?;
    let files = match platform {
        Platform::Proxmox => {
            Some((source_files::read(&ssh).await?, source_files::here(&registry.store).await?))
        }
        Platform::Esxi => None,
    };
    if let Some((source, _)) = files.as_ref().filter(|_| !has_names) {
        let mut vmids: Vec<Vmid> =
            source.keys().filter_map(|path| Some(GuestPath::parse(path)?.vmid)).collect();
        vmids.sort_unstable();
        // A guest that has arrived leaves a stub behind.
        let has_arrived = |name: &str| {
            requests::find(&records, &ssh, name).is_some_and(|stored| stored.record.phase == Phase::Done)
        };
        names = vmids.iter().map(Vmid::to_string).filter(|name| !has_arrived(name)).collect();
    } else if !has_names {
        names = Esxi(ssh.clone()).names().await?;
    } else {
        requests::check_names(&names)?;
    }
    let pulled = names
        .iter()
        .filter_map(|name| Some((name.clone(), requests::find(&records, &ssh, name)?.vmid)))
        .collect();
    let (registry, source) = (registry.clone(), platform.source(ssh));
    let check = Arc::new(Check { registry, source, options, files, has_names, pulled });
    let verdicts = stream::iter(names).map(move |name| {
        let check = check.clone();
        async move { check.guest(name).await.map_err(Status::from) }
    });
    Ok(Box::pin(verdicts.buffered(CONCURRENCY)))
}

/// `ReadPullConfig`.
pub(crate) async fn config(request: ReadPullConfigRequest) -> Result<ResponseStream<ReadPullConfigResponse>> {
    let ssh = Ssh::new(&request.source.unwrap_or_default())?;
    if Platform::detect(&ssh).await? != Platform::Proxmox {
        return Err(Error::blocked(format!(
            "{} is not a Proxmox VE node, so it has no configuration to merge",
            ssh.host()
        )));
    }
    let files = source_files::read_for_merge(&ssh).await?.into_iter();
    Ok(Box::pin(
        stream::iter(files)
            .map(|(path, content)| Ok(ReadPullConfigResponse { path, content: content.into() })),
    ))
}

impl Check {
    async fn guest(&self, name: String) -> Result<CheckPullResponse> {
        let mut verdict = CheckPullResponse { guest: printable(&name), ..CheckPullResponse::default() };
        if let Some(vmid) = self.pulled.get(&name) {
            verdict.obstacles.push(format!("it is being pulled, or has arrived, as guest {vmid}"));
            return Ok(verdict);
        }
        let mut vmid = name.parse::<Vmid>().ok().filter(|_| self.files.is_some());
        let (mut subject, mut is_elsewhere) = (None, false);
        if let (Some((source, here)), Some(vmid)) = (&self.files, vmid)
            && let Some(guest) =
                assess::guest(&Sides { source, here, node: &self.registry.node }, vmid, &self.options, &[])
        {
            is_elsewhere = source_files::login_node(source) != Some(guest.source_node.as_str());
            (verdict.name, verdict.node) = (guest.name.unwrap_or_default(), guest.source_node);
            verdict.obstacles = guest.obstacles.iter().map(Finding::to_string).collect();
            verdict.differences = guest.differences.iter().map(Finding::to_string).collect();
            verdict.needs = guest.needs.into_iter().filter(|need| !need.starts_with("bridge ")).collect();
            let copied = guest.volumes.iter().filter(|volume| volume.target.is_some());
            verdict.copied_bytes = copied.filter_map(|volume| volume.size).fold(0, u64::saturating_add);
            subject = Some((guest.kind, guest.config));
        }
        // The source itself knows the rest, as it would at the beginning of a pull.
        if verdict.obstacles.is_empty() && (self.has_names || !is_elsewhere) {
            match self.source.describe(&self.registry, &name, &self.options).await {
                Ok(guest) => {
                    verdict.running = Some(guest.origin.is_running);
                    verdict.copied_bytes =
                        guest.disks.iter().map(|disk| disk.bytes).fold(0, u64::saturating_add);
                    verdict.name = printable(
                        guest.config.get("name").or(guest.config.get("hostname")).unwrap_or_default(),
                    );
                    (verdict.differences, vmid, subject) =
                        (guest.notes, guest.vmid, Some((guest.kind, guest.config)));
                }
                Err(error @ (Error::Rejected { .. } | Error::Source { .. })) => {
                    verdict.obstacles.push(error.to_string())
                }
                Err(error) => return Err(error),
            }
        }
        if let Some((kind, config)) = subject {
            (if kind == GuestKind::Vm { "qemu" } else { "lxc" }).clone_into(&mut verdict.r#type);
            verdict.obstacles.extend(node_check::obstacles(kind, &config).await);
        }
        if let Some(vmid) = self.options.vmid.map(Vmid::try_from).transpose()?.or(vmid)
            && self.registry.placement(vmid).await?.is_some()
        {
            verdict.obstacles.push(requests::taken(vmid));
        }
        if verdict.obstacles.is_empty() && verdict.running != Some(false) {
            self.estimate(&mut verdict);
        }
        Ok(verdict)
    }

    fn estimate(&self, verdict: &mut CheckPullResponse) {
        let (rate, work) = match self.source.can_copy_running() {
            true => (COMPARE_RATE, "the source reads and compares the copied disks"),
            false => (COPY_RATE, "the disks are copied"),
        };
        verdict.downtime_ms = Some(verdict.copied_bytes.div_ceil(rate / 1000));
        verdict.downtime_basis = format!("{work} at {} MB/s", rate / 1_000_000);
    }
}

//! `qm list`, `qm status`: the state of VMs.

use quorate_proto::guest::v1::{self as api, GuestState, GuestStatus, GuestType};
use serde::Serialize;

use crate::{client::Client, error::Error, output::Output};

const GIB: f64 = 1_073_741_824.0;

/// List the VMs on this node.
///
/// Use `pvecm guests` to list the guests of the whole cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Accepted for compatibility
    #[arg(long, num_args = 0..=1, require_equals = true)]
    full: Option<Option<String>>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct StatusArgs {
    /// Guest ID
    vmid: u32,
    /// Show all details
    #[arg(long)]
    verbose: bool,
}

/// A VM or container, as `-o json` prints it.
#[derive(Debug, Serialize)]
pub(crate) struct GuestSummary {
    pub(crate) vmid: u32,
    pub(crate) name: String,
    node: String,
    pub(crate) status: String,
    qmpstatus: String,
    pid: u32,
    memory_mib: u64,
    boot_disk_bytes: u64,
    pub(crate) lock: String,
    failure: String,
    kvm_missing: bool,
}

impl From<GuestStatus> for GuestSummary {
    fn from(status: GuestStatus) -> Self {
        Self {
            status: word(&status).to_owned(),
            vmid: status.vmid,
            name: status.name,
            node: status.node,
            qmpstatus: status.qmp_status,
            pid: status.pid,
            memory_mib: status.memory_mib,
            boot_disk_bytes: status.boot_disk_bytes,
            lock: status.lock,
            failure: status.failure,
            kvm_missing: status.kvm_missing,
        }
    }
}

impl GuestSummary {
    /// The status that a response must contain.
    pub(crate) fn required(status: Option<GuestStatus>) -> Result<Self, Error> {
        status.map(Self::from).ok_or(Error::Incomplete("the status request"))
    }
}

/// The short word for a state.
pub(super) fn word(status: &GuestStatus) -> &str {
    match status.state() {
        GuestState::Stopped | GuestState::Unspecified => "stopped",
        GuestState::Running => "running",
        _ if status.qmp_status.is_empty() => "paused",
        _ => &status.qmp_status,
    }
}

pub(super) async fn list(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let guests = all(GuestType::VirtualMachine, client).await?;
    out.answer(&guests, || table(&guests))
}

/// The guests of this node that are of one type.
pub(crate) async fn all(kind: GuestType, client: &Client) -> Result<Vec<GuestSummary>, Error> {
    let request = client.request(api::ListRequest {});
    let guests = client.guests().list(request).await?.into_inner().guests;
    Ok(guests.into_iter().filter(|guest| guest.r#type() == kind).map(GuestSummary::from).collect())
}

/// The columns of Proxmox VE's `qm list`.
fn table(guests: &[GuestSummary]) -> String {
    if guests.is_empty() {
        return String::new();
    }
    let head = ["VMID", "NAME", "STATUS", "MEM(MB)", "BOOTDISK(GB)", "PID"].map(str::to_owned);
    let rows = guests.iter().map(|guest| {
        let disk = format!("{:.2}", guest.boot_disk_bytes as f64 / GIB);
        let (vmid, memory, pid) =
            (guest.vmid.to_string(), guest.memory_mib.to_string(), guest.pid.to_string());
        [vmid, guest.name.clone(), guest.status.clone(), memory, disk, pid]
    });
    let line = |[vmid, name, status, memory, disk, pid]: [String; 6]| {
        let line = format!("{vmid:>10} {name:<20} {status:<10} {memory:<10} {disk:>12} {pid:<10}");
        format!("{}\n", line.trim_end())
    };
    crate::output::header(head).into_iter().chain(rows).map(line).collect()
}

/// Tells what a guest does.
pub(crate) async fn status(
    kind: GuestType,
    args: &StatusArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let request = client.request(api::GetStatusRequest { vmid: args.vmid, r#type: kind.into() });
    let answer = client.guests().get_status(request).await?.into_inner();
    let guest = GuestSummary::required(answer.status)?;
    out.answer(&guest, || text(&guest, args.verbose))
}

fn text(guest: &GuestSummary, verbose: bool) -> String {
    let mut lines = vec![("status", guest.status.clone())];
    if verbose {
        lines.extend(guest.kvm_missing.then(|| ("kvm", "missing, so the CPU is emulated".to_owned())));
        lines.extend([
            ("lock", guest.lock.clone()),
            ("memory", format!("{} MiB", guest.memory_mib)),
            ("name", guest.name.clone()),
            ("node", guest.node.clone()),
            ("pid", guest.pid.to_string()),
            ("qmpstatus", guest.qmpstatus.clone()),
        ]);
    }
    lines.push(("failure", guest.failure.clone()));
    lines.retain(|(_, value)| !value.is_empty());
    lines.into_iter().map(|(key, value)| format!("{key}: {value}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guest(state: GuestState, qmp_status: &str) -> GuestSummary {
        let status = GuestStatus {
            vmid: 100,
            name: "web1".into(),
            memory_mib: 2048,
            boot_disk_bytes: 32 << 30,
            ..Default::default()
        };
        GuestSummary::from(GuestStatus { state: state.into(), qmp_status: qmp_status.into(), ..status })
    }

    #[test]
    fn the_table_has_the_columns_of_the_original() {
        let text = table(&[guest(GuestState::Stopped, "")]);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "      VMID NAME                 STATUS     MEM(MB)    BOOTDISK(GB) PID");
        assert_eq!(lines[1], "       100 web1                 stopped    2048              32.00 0");
        assert_eq!(table(&[]), "");
    }

    #[test]
    fn a_state_is_a_short_word_and_a_failure_is_told() {
        assert_eq!(text(&guest(GuestState::Running, "running"), false), "status: running\n");
        assert_eq!(text(&guest(GuestState::Paused, "prelaunch"), false), "status: prelaunch\n");
        let mut failed = guest(GuestState::Stopped, "");
        failed.failure = "QEMU ended unasked".into();
        assert_eq!(text(&failed, false), "status: stopped\nfailure: QEMU ended unasked\n");
    }
}

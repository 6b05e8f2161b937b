//! The packets that the firewall has logged: kernel messages with the prefix `quorate`, and for a guest `quorate VMID netN`.

use prost_types::Timestamp;
use quorate_daemon::{
    Root,
    client::{DEADLINE, daemon_channel, deadline},
};
use quorate_proto::{
    guest::v1::{GetStatusRequest, guest_service_client::GuestServiceClient},
    system::v1::{ReadFirewallLogRequest, ReadFirewallLogResponse, ReadJournalRequest},
};
use tokio::sync::Semaphore;

use super::{check, systemd};
use crate::{Error, Result, has_units};

const ENTRIES_MAX: usize = 5000;

/// Guests' users can start searches, so these run one at a time and apart from the administrators' calls.
static SEARCHES: Semaphore = Semaphore::const_new(1);

pub(crate) async fn read(root: &Root, request: ReadFirewallLogRequest) -> Result<ReadFirewallLogResponse> {
    let ReadFirewallLogRequest { vmid, since, until } = request;
    let mut request = ReadJournalRequest { since, until, ..ReadJournalRequest::default() };
    check(&request)?;
    if !has_units(root) {
        let text =
            "the firewall's log needs a node that runs under systemd; read it with 'dmesg | grep quorate'";
        return Err(Error::Failed(text.into()));
    }
    let mut pattern = "--grep=^quorate ".to_owned();
    if vmid != 0 {
        // Earlier entries may be those of another user's guest with the same VMID.
        let start =
            started(root, vmid).await?.filter(|start| until.is_none_or(|end| start.seconds <= end.seconds));
        let Some(start) = start else { return Ok(ReadFirewallLogResponse::default()) };
        request.since = since.filter(|since| since.seconds > start.seconds).or(Some(start));
        pattern += &format!("{vmid} net");
    }
    let _turn = SEARCHES.acquire().await;
    let mut log = systemd::read(&request, ENTRIES_MAX, &[&pattern, "_TRANSPORT=kernel"]).await?;
    let truncated = log.truncated || log.entries.len() > ENTRIES_MAX;
    log.entries.truncate(ENTRIES_MAX);
    log.entries.reverse();
    Ok(ReadFirewallLogResponse { entries: log.entries, truncated })
}

/// When a guest started on this node; `None` if it is stopped.
async fn started(root: &Root, vmid: u32) -> Result<Option<Timestamp>> {
    let request = deadline(GetStatusRequest { vmid, ..GetStatusRequest::default() }, DEADLINE);
    let response = GuestServiceClient::new(daemon_channel(root, "guestd")).get_status(request).await;
    let response = response.map_err(|status| Error::Failed(status.message().to_owned()))?;
    Ok(response.into_inner().status.and_then(|status| status.started))
}

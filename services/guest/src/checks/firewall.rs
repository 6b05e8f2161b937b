//! Keeps a guest from starting unless its firewall rules are in the kernel.
//!
//! The rules match interfaces by name, so they are installed before the interfaces exist and apply from the first packet. A guest
//! without an enabled firewall needs neither filterd nor nft.

use std::time::Duration;

use quorate_client::Transaction;
use quorate_daemon::client::{daemon_channel, deadline};
use quorate_formats::{
    firewall,
    guest::{VmConfig, network},
    syntax::property::Properties,
};
use quorate_proto::firewall::v1::{CheckGuestRequest, firewall_service_client::FirewallServiceClient};
use quorate_types::{GuestKind, Vmid};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use crate::{error::Error, guests::Guests};

/// Deadline of one call: longer than filterd allows nft to run.
const CALL_TIMEOUT: Duration = Duration::from_secs(40);
/// How long an unavailable filterd is retried, which covers its restart.
const RETRY_FOR: Duration = Duration::from_secs(5);
/// Pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Succeeds if the guest needs no filter, or if filterd confirms that it is installed.
pub(crate) async fn check(
    guests: &Guests,
    kind: GuestKind,
    vmid: Vmid,
    config: &VmConfig,
) -> Result<(), Error> {
    let nic = |(key, value): (&str, &str)| {
        let (number, options) = (network::number_of(key)?, Properties::parse(value, Some("model")).ok()?);
        options.boolean("firewall", false).unwrap_or(true).then(|| (number, options.get("bridge").is_some()))
    };
    let nics: Vec<(u32, bool)> = config.values().filter_map(nic).collect();
    if nics.is_empty() || !is_enabled(guests, vmid).await? {
        return Ok(());
    }
    let rejected = |reason: &str| Error::FirewallNotInstalled { vmid: vmid.get(), reason: reason.to_owned() };
    if let Some((number, _)) = nics.iter().find(|(_, has_bridge)| !has_bridge) {
        let remedy = "only NICs on a bridge are filtered; add bridge= or remove firewall=1";
        return Err(rejected(&format!("net{number} has no bridge, and {remedy}")));
    }
    let interface = |(number, _): &(u32, bool)| match kind {
        GuestKind::Vm => network::tap_name(vmid, *number),
        GuestKind::Container => network::veth_name(vmid, *number),
    };
    let request = CheckGuestRequest { vmid: vmid.get(), interfaces: nics.iter().map(interface).collect() };
    query_filterd(guests, request).await.map_err(|status| match status.code() {
        Code::FailedPrecondition => rejected(status.message()),
        _ => rejected(&format!(
            "filterd did not confirm the rules ({}); start or restart filterd",
            status.message()
        )),
    })
}

/// The content of a guest's firewall file.
pub(crate) async fn rules(guests: &Guests, vmid: Vmid) -> Result<Option<Vec<u8>>, Error> {
    Ok(guests.store.get(&path(vmid)).await?.map(|file| file.content.to_vec()))
}

/// Adds the write of a guest's firewall file, unless it has one.
pub(crate) async fn install_rules(
    guests: &Guests,
    vmid: Vmid,
    content: &[u8],
    transaction: &mut Transaction,
) -> Result<(), Error> {
    if guests.store.get_linearizable(&path(vmid)).await?.is_none() {
        guests.store.ensure_dir("firewall").await?;
        transaction.put(path(vmid), firewall::decode(content), Some(0));
    }
    Ok(())
}

/// Adds the deletion of a guest's firewall file, which the next guest with that VMID must not inherit.
pub(crate) async fn delete_rules(
    guests: &Guests,
    vmid: Vmid,
    transaction: &mut Transaction,
) -> Result<(), Error> {
    if let Some(file) = guests.store.get_linearizable(&path(vmid)).await? {
        transaction.delete(path(vmid), Some(file.version));
    }
    Ok(())
}

/// The config store path of a guest's firewall file.
pub(crate) fn path(vmid: Vmid) -> String {
    format!("firewall/{vmid}.fw")
}

/// Whether the files enable the guest's firewall.
async fn is_enabled(guests: &Guests, vmid: Vmid) -> Result<bool, Error> {
    let Some(own) = guests.store.get(&path(vmid)).await? else { return Ok(false) };
    let Some(cluster) = guests.store.get(firewall::CLUSTER_FILE).await? else { return Ok(false) };
    Ok(firewall::is_guest_enabled(&firewall::decode(&cluster.content), &firewall::decode(&own.content)))
}

async fn query_filterd(guests: &Guests, request: CheckGuestRequest) -> Result<(), Status> {
    let mut filterd = FirewallServiceClient::new(daemon_channel(&guests.root, "filterd"));
    let until = Instant::now() + RETRY_FOR;
    loop {
        match filterd.check_guest(deadline(request.clone(), CALL_TIMEOUT)).await {
            Err(status) if status.code() == Code::Unavailable && Instant::now() < until => {
                sleep(RETRY_INTERVAL).await
            }
            response => return response.map(drop),
        }
    }
}

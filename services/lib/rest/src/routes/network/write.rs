//! Edits of the pending configuration, and its trial.

use std::{collections::BTreeMap, time::Duration};

use quorate_proto::cluster::v1::{
    ApplyNetworkRequest, EditNetworkRequest, NetworkEdit, RevertNetworkRequest, network_edit::Action,
    network_service_client::NetworkServiceClient,
};
use quorate_types::Reason;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::{Context, Error, Param, Result};

/// The parameter that accepts a network interruption for the running guests.
pub(super) const ACCEPT: &str = "accept-interruption";
/// How long a call waits for the end of a trial.
const TRIAL_WAIT: Duration = Duration::from_secs(90);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Values by key; an empty one removes its setting.
type Settings = BTreeMap<String, String>;

pub(super) fn kind() -> Param {
    Param::string("type").describe("bridge, bond, vlan or eth.")
}

/// The settings. clusterd validates their values.
pub(super) fn params() -> impl Iterator<Item = Param> {
    let texts = "address address6 netmask cidr cidr6 gateway gateway6 comments bridge_ports bridge_vids slaves \
                 bond_mode bond-primary bond_xmit_hash_policy vlan-raw-device";
    let integers = ["mtu", "netmask6", "vlan-id"].map(Param::integer);
    let booleans = ["autostart", "bridge_vlan_aware"].map(Param::boolean);
    texts.split(' ').map(Param::string).chain(integers).chain(booleans)
}

pub(super) async fn create(c: Context) -> Result<Value> {
    let mut settings = settings(&c)?;
    // Ansible expresses `autostart: false` by omitting it.
    settings.entry("autostart".into()).or_insert_with(|| "0".into());
    edit(&c, Action::Create, settings).await
}

pub(super) async fn update(c: Context) -> Result<Value> {
    edit(&c, Action::Update, settings(&c)?).await
}

pub(super) async fn delete(c: Context) -> Result<Value> {
    edit(&c, Action::Delete, Settings::new()).await
}

pub(super) async fn revert(c: Context) -> Result<Value> {
    after_trial(|| async {
        NetworkServiceClient::new(c.channel()).revert_network(RevertNetworkRequest {}).await?;
        Ok(Value::Null)
    })
    .await
}

pub(super) async fn apply(c: Context) -> Result<Value> {
    let request = ApplyNetworkRequest { accept_interruption: c.flag(ACCEPT), ..Default::default() };
    after_trial(|| c.task(c.channel(), "quorate.cluster.v1.NetworkService/ApplyNetwork", &request)).await
}

/// The parameters, with `delete` as empty values, and each address with its netmask as `cidr`.
fn settings(c: &Context) -> Result<Settings> {
    let given = c.given().filter(|(key, _)| !["iface", "type", "delete"].contains(key));
    let mut settings: Settings = given.map(|(key, value)| (key.to_owned(), value)).collect();
    for key in c.list("delete") {
        // A value wins over its deletion.
        settings.entry(key).or_default();
    }
    for [address_key, netmask_key, cidr_key] in
        [["address", "netmask", "cidr"], ["address6", "netmask6", "cidr6"]]
    {
        let (address, netmask) = (settings.remove(address_key), settings.remove(netmask_key));
        if address.is_none() && netmask.is_none() {
            continue;
        }
        let cidr = settings.entry(cidr_key.into()).or_default();
        match (address.as_deref(), netmask.as_deref().unwrap_or_default()) {
            (Some(""), "") => {}
            _ if !cidr.is_empty() => {
                let message = format!("conflicts with {address_key} and {netmask_key}");
                return Err(Error::param(cidr_key, message));
            }
            (None | Some(""), _) => {
                return Err(Error::param(address_key, format!("required with {netmask_key}")));
            }
            (_, "") => return Err(Error::param(netmask_key, format!("required with {address_key}"))),
            (Some(address), netmask) => *cidr = format!("{address}/{netmask}"),
        }
    }
    Ok(settings)
}

async fn edit(c: &Context, action: Action, settings: Settings) -> Result<Value> {
    let settings = settings.into_iter().collect();
    let edit = NetworkEdit { action: action.into(), name: c.text("iface"), r#type: c.text("type"), settings };
    let request = EditNetworkRequest { edits: vec![edit], digest: String::new() };
    let edited = after_trial(|| async {
        NetworkServiceClient::new(c.channel()).edit_network(request.clone()).await?;
        Ok(Value::Null)
    });
    edited.await.map_err(|error| match error.reason() {
        Some(Reason::NetworkInterfaceUnknown) => super::unknown_interface(),
        Some(Reason::NetworkInterfaceExists) => Error::param("iface", "interface already exists"),
        _ => error,
    })
}

/// Repeats a call while a trial blocks it. Ansible does not wait for its task, and Terraform changes interfaces in parallel.
async fn after_trial<F: Future<Output = Result<Value>>>(call: impl Fn() -> F) -> Result<Value> {
    let deadline = Instant::now() + TRIAL_WAIT;
    loop {
        match call().await {
            Err(error) if error.reason() == Some(Reason::ProcedureRunning) && Instant::now() < deadline => {}
            result => return result,
        }
        sleep(RETRY_INTERVAL).await;
    }
}

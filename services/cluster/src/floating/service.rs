//! `FloatingAddressService`.

use std::net::{IpAddr, SocketAddr};

use futures_util::future::join_all;
use quorate_daemon::{client::deadline, interfaces};
use quorate_formats::floating_address::{self as format, Fields, FloatingAddress, PATH};
use quorate_proto::{
    cluster::v1::{
        self as api, floating_address_service_client::FloatingAddressServiceClient,
        floating_address_service_server::FloatingAddressService,
    },
    quorum::v1::quorum_node::State,
};
use quorate_types::Reason;
use tonic::{Code, Request, Response, Status};

use super::{Floating, host, neighbours, report};
use crate::{
    LocalNode,
    caller::Caller,
    checks::NOTHING_CHANGED,
    corosync,
    daemons::READ,
    error::{Context as _, Error, Result},
    lifecycle::address,
};

const SET: &str = "cannot set the floating address";
/// Probes for an address before it is set.
const PROBES: u32 = 3;

fn validate(address: Option<api::FloatingAddress>) -> Result<FloatingAddress> {
    let api::FloatingAddress { ipv4, ipv6, interface, dns_names } = address.unwrap_or_default();
    FloatingAddress::new(&Fields { ipv4, ipv6, interface, dns_names }).map_err(|error| {
        Error::new(Code::InvalidArgument, Reason::FloatingAddressInvalid, format!("{SET}: {error}"))
    })
}

fn in_use(why: &str) -> Error {
    let message = format!("{SET}: {why}; choose an unused address; {NOTHING_CHANGED}");
    Error::precondition(Reason::FloatingAddressInUse, message)
}

/// The version of the file, 0 if there is none. A damaged file may be replaced, but not one from a newer release.
async fn replaceable_version(node: &LocalNode, what: &str) -> Result<u64> {
    let Some(file) = node.store.get(PATH).await.context(what)? else { return Ok(0) };
    match FloatingAddress::parse(&file.content) {
        Err(format::Error::Newer(newer)) => {
            Err(Error::precondition(Reason::StateFormatNewer, format!("{what}: {newer}")))
        }
        _ => Ok(file.version),
    }
}

/// Why this node could not hold the address; empty if it could.
async fn check(floating: &Floating, setting: FloatingAddress) -> Result<String> {
    let node = floating.node.clone();
    // The holder answers for these.
    let current = floating.setting.borrow().as_ref().map(FloatingAddress::ips).unwrap_or_default();
    let check = move || {
        let own = interfaces::configured().map_err(Error::internal)?;
        if let Some(it) = own.iter().find(|it| setting.ips().contains(&it.address)) {
            let why = format!("{} is the address of node '{}' on {}", it.address, node.name, it.interface);
            return Err(in_use(&why).with("node", &node.name));
        }
        let placements = match host::place(&node, &setting) {
            Ok(placements) => placements,
            Err(obstacle) => return Ok(obstacle),
        };
        for placement in placements.iter().filter(|it| !current.contains(&it.ip)) {
            match neighbours::probe(placement, PROBES) {
                Ok(None) => {}
                Ok(Some(answer)) => return Err(in_use(&format!("{answer} of node '{}'", node.name))),
                Err(error) => return Ok(format!("it cannot probe on {}: {error}", placement.interface)),
            }
        }
        Ok(String::new())
    };
    clusterd_base::blocking(check).await?
}

async fn check_at(floating: &Floating, name: &str, setting: &FloatingAddress) -> Result<String> {
    if name == floating.node.name.as_str() {
        return check(floating, setting.clone()).await;
    }
    let request =
        deadline(api::CheckFloatingAddressRequest { address: Some(report::message(setting)) }, READ);
    let mut client = FloatingAddressServiceClient::new(floating.node.peer(name).await?);
    Ok(client.check_floating_address(request).await?.into_inner().obstacle)
}

/// Stores the setting, and returns the warnings.
async fn set(floating: &Floating, caller: &Caller, setting: &FloatingAddress) -> Result<Vec<String>> {
    let node = &floating.node;
    let conf = corosync::read(node, SET).await?.conf;
    let votes = node.require_quorum(SET).await?;
    let version = replaceable_version(node, SET).await?;
    let is_online = |name: &str| votes.nodes.iter().any(|it| it.name == name && it.state() == State::Member);
    let checks = conf.nodes.iter().map(|member| async move {
        let name = member.name.as_str();
        // Known for offline nodes too.
        let gateway = node.gateway_of(name).await.and_then(|text| text.parse::<SocketAddr>().ok());
        let links = join_all(member.addresses.values().map(|link| address::of_name(link))).await.concat();
        let mut own = links.into_iter().chain(gateway.map(|gateway| gateway.ip()));
        if let Some(ip) = own.find(|ip: &IpAddr| setting.ips().contains(ip)) {
            return Err(in_use(&format!("{ip} is the address of node '{name}'")).with("node", name));
        }
        let obstacle = match is_online(name).then(|| check_at(floating, name, setting)) {
            None => "it is offline, and was not checked".to_owned(),
            Some(checked) => match checked.await {
                Ok(obstacle) => obstacle,
                Err(error) if error.is(Reason::FloatingAddressInUse) => return Err(error),
                Err(error) => format!("it could not be checked: {}", error.message()),
            },
        };
        Ok((name, obstacle, gateway.map(|gateway| gateway.port())))
    });
    let mut checked = join_all(checks).await;
    // The other nodes' probes find a node's address too, but cannot name its owner.
    checked.sort_by_key(|result| !result.as_ref().is_err_and(|error| error.metadata("node").is_some()));
    let checked = checked.into_iter().collect::<Result<Vec<_>>>()?;
    let hindered = checked.iter().filter(|(_, obstacle, _)| !obstacle.is_empty());
    if hindered.clone().count() == checked.len() {
        let causes: Vec<String> = hindered.map(|(name, obstacle, _)| format!("{name}: {obstacle}")).collect();
        let message = format!(
            "{SET}: no node can hold {setting} ({}); choose an address in the nodes' subnet, or name an interface; {NOTHING_CHANGED}",
            causes.join(", ")
        );
        return Err(Error::precondition(Reason::FloatingAddressNoInterface, message));
    }
    let mut warnings: Vec<String> = hindered
        .map(|(name, obstacle, _)| format!("node '{name}' cannot hold the address now: {obstacle}"))
        .collect();
    if checked.iter().any(|(_, _, port)| port.is_some_and(|port| port != node.gateway_port)) {
        warnings.push(
            "the nodes' gateway_port settings differ, so the port changes when the address moves".to_owned(),
        );
    }
    if quorate_client::quorum::is_two_node(&votes) {
        warnings.push(report::TWO_NODE.to_owned());
    }
    node.store.put(PATH, setting.print(), Some(version)).await.context(SET)?;
    node.log(caller, &format!("set the floating address {setting}")).await;
    Ok(warnings)
}

async fn remove(node: &LocalNode, caller: &Caller) -> Result<bool> {
    let what = "cannot remove the floating address";
    let version = replaceable_version(node, what).await?;
    let removed = version != 0 && node.store.delete(PATH, Some(version)).await.context(what)?;
    if removed {
        node.log(caller, "removed the floating address").await;
    }
    Ok(removed)
}

#[quorate_service_macro::service]
impl FloatingAddressService for Floating {
    async fn get_floating_address(
        &self,
        _: Request<api::GetFloatingAddressRequest>,
    ) -> Result<Response<api::GetFloatingAddressResponse>, Status> {
        Ok(Response::new(report::status(self).await?))
    }

    async fn set_floating_address(
        &self,
        request: Request<api::SetFloatingAddressRequest>,
    ) -> Result<Response<api::SetFloatingAddressResponse>, Status> {
        let caller = Caller::of(&request);
        let setting = validate(request.into_inner().address)?;
        let warnings = set(self, &caller, &setting).await?;
        Ok(Response::new(api::SetFloatingAddressResponse {
            address: Some(report::message(&setting)),
            warnings,
        }))
    }

    async fn remove_floating_address(
        &self,
        request: Request<api::RemoveFloatingAddressRequest>,
    ) -> Result<Response<api::RemoveFloatingAddressResponse>, Status> {
        let removed = remove(&self.node, &Caller::of(&request)).await?;
        Ok(Response::new(api::RemoveFloatingAddressResponse { removed }))
    }

    async fn check_floating_address(
        &self,
        request: Request<api::CheckFloatingAddressRequest>,
    ) -> Result<Response<api::CheckFloatingAddressResponse>, Status> {
        let obstacle = check(self, validate(request.into_inner().address)?).await?;
        Ok(Response::new(api::CheckFloatingAddressResponse { obstacle }))
    }
}

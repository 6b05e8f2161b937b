//! `FirewallService`: converts messages and calls the driver.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use firewall_core::{
    Problem,
    file::{Policy, decode},
    keeper::CLUSTER_FILE,
    macros,
    ruleset::{Packet, Place},
    service::{self, ICMPV6, TCP},
    validate::validate,
};
use quorate_client::ConfigStore;
use quorate_proto::firewall::v1::{self as api, firewall_service_server::FirewallService, place};
use tonic::{Request, Response, Status};

use crate::{
    driver::{FirewallState, Handle, RequestKind, View},
    editor::Editor,
    error::Error,
    gate,
};

/// An address that no rule names by chance. Source: RFC 5737, RFC 3849.
const UNRELATED: (Ipv4Addr, Ipv6Addr) =
    (Ipv4Addr::new(203, 0, 113, 1), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));
/// An ephemeral source port.
const SOURCE_PORT: u16 = 50_000;
/// The size of the largest file in the config store.
const CONTENT_MAX: usize = 1 << 20;

/// The service.
pub(crate) struct Service {
    driver: Handle,
    store: ConfigStore,
    editor: Editor,
}

impl Service {
    pub(crate) fn new(driver: Handle, store: ConfigStore) -> Self {
        Self { editor: Editor::new(driver.clone(), store.clone()), driver, store }
    }
}

pub(crate) fn problems(problems: &[Problem]) -> Vec<api::Problem> {
    let convert = |problem: &Problem| api::Problem {
        file: problem.file.clone(),
        line: u32::try_from(problem.line).unwrap_or(u32::MAX),
        text: problem.message(),
        warning: problem.is_warning,
    };
    problems.iter().map(convert).collect()
}

fn status(view: &View) -> api::GetStatusResponse {
    let (state, reason) = match &view.firewall {
        FirewallState::Disabled => (api::State::Disabled, ""),
        FirewallState::Enabled => (api::State::Enabled, ""),
        FirewallState::Stopped => (api::State::Stopped, ""),
        FirewallState::Failed(reason) => (api::State::Failed, reason.as_str()),
    };
    let mut guests: Vec<u32> = view.compiled.rules.nics.iter().map(|nic| nic.vmid).collect();
    guests.dedup();
    api::GetStatusResponse {
        state: state.into(),
        reason: reason.to_owned(),
        problems: problems(&view.compiled.problems),
        changed: view.changed.map(Into::into),
        guests: u32::try_from(guests.len()).unwrap_or(u32::MAX),
    }
}

const fn action(policy: Policy) -> api::Action {
    match policy {
        Policy::Accept => api::Action::Accept,
        Policy::Drop => api::Action::Drop,
        Policy::Reject => api::Action::Reject,
    }
}

/// The packet that a request describes.
fn packet(request: &api::SimulateRequest) -> Result<Packet, Error> {
    let wrong = |field| move |reason: String| Error::Field { field, reason };
    let address = |field, text: &str| match text {
        "" => Ok(None),
        text => {
            text.parse::<IpAddr>().map(Some).map_err(|_| wrong(field)(format!("invalid IP address '{text}'")))
        }
    };
    let (source, destination) =
        (address("source", &request.source)?, address("destination", &request.destination)?);
    let protocol = match request.protocol.as_str() {
        "" => TCP,
        name => service::protocol(name).map_err(|error| wrong("protocol")(error.to_string()))?,
    };
    let is_v6 =
        protocol == ICMPV6 || [source, destination].into_iter().flatten().any(|address| address.is_ipv6());
    if [source, destination].into_iter().flatten().any(|address| address.is_ipv6() != is_v6) {
        return Err(wrong("destination")("both addresses must be IPv4, or both IPv6".to_owned()));
    }
    let port = |field, port: u32| {
        u16::try_from(port)
            .map_err(|_| wrong(field)(format!("invalid port {port}: expected a number up to 65535")))
    };
    let unrelated: IpAddr = if is_v6 { UNRELATED.1.into() } else { UNRELATED.0.into() };
    Ok(Packet {
        source: source.unwrap_or(unrelated),
        destination: destination.unwrap_or(unrelated),
        protocol,
        source_port: match request.source_port {
            0 => SOURCE_PORT,
            given => port("source_port", given)?,
        },
        port: port("port", request.port)?,
        interface: request.interface.clone(),
    })
}

fn end(field: &'static str, place: Option<api::Place>) -> Result<Place, Error> {
    match place.and_then(|place| place.place) {
        Some(place::Place::Outside(_)) => Ok(Place::Outside),
        Some(place::Place::Node(_)) => Ok(Place::Host),
        Some(place::Place::Guest(guest)) => Ok(Place::Guest { vmid: guest.vmid, nic: guest.card }),
        None => Err(Error::Field { field, reason: "required: outside, this node or a guest".to_owned() }),
    }
}

#[tonic::async_trait]
impl FirewallService for Service {
    async fn get_status(
        &self,
        request: Request<api::GetStatusRequest>,
    ) -> Result<Response<api::GetStatusResponse>, Status> {
        let kind = if request.get_ref().cached { RequestKind::Cached } else { RequestKind::Status };
        Ok(Response::new(status(&self.driver.request(kind).await?)))
    }

    async fn compile(
        &self,
        _request: Request<api::CompileRequest>,
    ) -> Result<Response<api::CompileResponse>, Status> {
        let view = self.driver.request(RequestKind::Status).await?;
        let problems = problems(&view.compiled.problems);
        Ok(Response::new(api::CompileResponse { ruleset: view.nft.text, problems }))
    }

    async fn validate(
        &self,
        request: Request<api::ValidateRequest>,
    ) -> Result<Response<api::ValidateResponse>, Status> {
        let api::ValidateRequest { path, content } = request.into_inner();
        if content.len() > CONTENT_MAX {
            return Err(Error::Field { field: "content", reason: "the limit is 1 MiB".to_owned() }.into());
        }
        let facts = self.driver.request(RequestKind::Status).await?.facts.ok_or(Error::Stale)?;
        let cluster = self.store.get(CLUSTER_FILE).await.map_err(|_| Error::Stale)?;
        let cluster = cluster.map(|file| decode(&file.content)).unwrap_or_default();
        let found = tokio::task::spawn_blocking(move || validate(&path, &decode(&content), &cluster, &facts));
        let found = found.await.map_err(|error| Status::internal(format!("cannot validate: {error}")))?;
        let found = found.ok_or_else(Error::path)?;
        Ok(Response::new(api::ValidateResponse {
            problems: problems(&found.problems),
            macros: macros::names().map(str::to_owned).collect(),
            cluster_enabled: found.is_enabled,
        }))
    }

    async fn get_rules(
        &self,
        request: Request<api::GetRulesRequest>,
    ) -> Result<Response<api::GetRulesResponse>, Status> {
        self.editor.get(request.into_inner().path).await.map(Response::new)
    }

    async fn edit_rules(
        &self,
        request: Request<api::EditRulesRequest>,
    ) -> Result<Response<api::EditRulesResponse>, Status> {
        self.editor.edit(request.into_inner()).await?;
        Ok(Response::new(api::EditRulesResponse {}))
    }

    async fn list_security_groups(
        &self,
        _request: Request<api::ListSecurityGroupsRequest>,
    ) -> Result<Response<api::ListSecurityGroupsResponse>, Status> {
        Ok(Response::new(api::ListSecurityGroupsResponse { groups: self.editor.groups().await? }))
    }

    async fn simulate(
        &self,
        request: Request<api::SimulateRequest>,
    ) -> Result<Response<api::SimulateResponse>, Status> {
        let request = request.into_inner();
        let packet = packet(&request)?;
        let (from, to) = (end("from", request.from)?, end("to", request.to)?);
        let view = self.driver.request(RequestKind::Status).await?;
        let steps = view.compiled.rules.simulate(from, to, &packet);
        let last = steps.last().map_or(Policy::Accept, |last| last.action);
        let step = |step: firewall_core::ruleset::Step| api::simulate_response::Step {
            list: step.list,
            action: action(step.action).into(),
            origin: step.origin,
        };
        let steps = steps.into_iter().map(step).collect();
        Ok(Response::new(api::SimulateResponse { action: action(last).into(), steps }))
    }

    async fn get_network(
        &self,
        _request: Request<api::GetNetworkRequest>,
    ) -> Result<Response<api::GetNetworkResponse>, Status> {
        let view = self.driver.request(RequestKind::Status).await?;
        let members = view.facts.into_iter().flat_map(|facts| facts.members.clone());
        let member = |member: firewall_core::facts::Member| api::get_network_response::Member {
            name: member.name,
            addresses: member.addresses.iter().map(ToString::to_string).collect(),
        };
        let seen = view.network;
        Ok(Response::new(api::GetNetworkResponse {
            node: seen.node,
            address: seen.address,
            detected_network: seen.detected,
            local_network: view.compiled.local_network.to_string(),
            members: members.map(member).collect(),
        }))
    }

    async fn check_guest(
        &self,
        request: Request<api::CheckGuestRequest>,
    ) -> Result<Response<api::CheckGuestResponse>, Status> {
        let api::CheckGuestRequest { vmid, interfaces } = request.into_inner();
        gate::check(&self.driver.request(RequestKind::Verify).await?, vmid, &interfaces)?;
        Ok(Response::new(api::CheckGuestResponse {}))
    }

    async fn start(
        &self,
        _request: Request<api::StartRequest>,
    ) -> Result<Response<api::StartResponse>, Status> {
        let view = self.driver.request(RequestKind::Start).await?;
        Ok(Response::new(api::StartResponse { status: Some(status(&view)) }))
    }

    async fn stop(&self, _request: Request<api::StopRequest>) -> Result<Response<api::StopResponse>, Status> {
        self.driver.request(RequestKind::Stop).await?;
        Ok(Response::new(api::StopResponse {}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packet_that_is_not_described_is_tcp_from_nobody() {
        let made = packet(&api::SimulateRequest { port: 22, ..Default::default() }).unwrap();
        assert_eq!((made.protocol, made.port, made.source), (TCP, 22, UNRELATED.0.into()));
        let six = api::SimulateRequest { source: "fd00::1".into(), ..Default::default() };
        assert!(packet(&six).unwrap().destination.is_ipv6());
    }

    #[test]
    fn what_is_no_packet_names_the_field() {
        let request = api::SimulateRequest::default();
        for (field, wrong) in [
            ("source", api::SimulateRequest { source: "hp1".into(), ..request.clone() }),
            ("protocol", api::SimulateRequest { protocol: "tpc".into(), ..request.clone() }),
            ("port", api::SimulateRequest { port: 70_000, ..request.clone() }),
        ] {
            let status = Status::from(packet(&wrong).unwrap_err());
            assert!(status.message().starts_with(field), "{}", status.message());
        }
    }
}

//! One health service for the whole node.
//!
//! A check of a named service goes to the daemon that serves it; the empty name is SERVING when all core daemons are. A
//! daemon that does not respond is NOT_SERVING. Watches survive the restart of a daemon.

use std::{pin::Pin, time::Duration};

use futures_util::{
    Stream, StreamExt as _,
    future::join_all,
    stream::{self, BoxStream},
};
use quorate_client::{Event, Watch};
use quorate_daemon::client::{DaemonChannel, deadline};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
    health_client::HealthClient, health_server::Health,
};

use super::daemons::{CORE_DAEMONS, Daemons, daemon_of};

/// The gateway's own service.
const OWN: &str = "quorate.gateway.v1.AccessService";
/// Deadline of a daemon's health check.
const CHECK: Duration = Duration::from_secs(2);

/// The health of this node's services.
#[derive(Clone)]
pub struct NodeHealth {
    daemons: Daemons,
    shutdown: CancellationToken,
}

impl NodeHealth {
    /// Reports on these daemons. The gateway itself is SERVING until `shutdown`.
    #[must_use]
    pub fn new(daemons: Daemons, shutdown: CancellationToken) -> Self {
        Self { daemons, shutdown }
    }

    /// Checks one service of a daemon, or all of them (the empty name).
    async fn query(&self, daemon: &str, service: &str) -> Result<ServingStatus, Status> {
        let mut client = HealthClient::new(self.daemons.channel(daemon));
        let request = HealthCheckRequest { service: service.to_owned() };
        Ok(client.check(deadline(request, CHECK)).await?.into_inner().status())
    }

    fn own(&self) -> ServingStatus {
        serving(!self.shutdown.is_cancelled())
    }

    async fn all(&self) -> ServingStatus {
        let responses = join_all(CORE_DAEMONS.map(|daemon| self.query(daemon, ""))).await;
        let all = responses.into_iter().all(|response| response.is_ok_and(|s| s == ServingStatus::Serving));
        serving(all && self.own() == ServingStatus::Serving)
    }

    fn watch_all(&self) -> BoxStream<'static, ServingStatus> {
        let watches = CORE_DAEMONS.iter().enumerate().map(|(at, daemon)| {
            follow(self.daemons.channel(daemon), "").map(move |status| (at, status)).boxed()
        });
        let mut known = [None; CORE_DAEMONS.len()];
        let merged = stream::select_all(watches).filter_map(move |(at, status)| {
            known[at] = Some(status);
            let complete = known.iter().all(Option::is_some);
            let all = known.iter().all(|status| *status == Some(ServingStatus::Serving));
            std::future::ready(complete.then_some(serving(all)))
        });
        changes(merged).boxed()
    }
}

/// A watch whose status never changes.
fn constant(status: ServingStatus) -> BoxStream<'static, ServingStatus> {
    stream::iter([status]).chain(stream::pending()).boxed()
}

fn serving(serving: bool) -> ServingStatus {
    if serving { ServingStatus::Serving } else { ServingStatus::NotServing }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

/// Drops consecutive duplicates.
fn changes(statuses: impl Stream<Item = ServingStatus>) -> impl Stream<Item = ServingStatus> {
    let mut last = None;
    statuses.filter(move |status| std::future::ready(last.replace(*status) != Some(*status)))
}

/// The status changes of one service. It is NOT_SERVING while the watch is disconnected.
fn follow(channel: DaemonChannel, service: &str) -> impl Stream<Item = ServingStatus> + use<> {
    let request = HealthCheckRequest { service: service.to_owned() };
    let watch = Watch::new(move || {
        let (mut client, request) = (HealthClient::new(channel.clone()), request.clone());
        // Only opening the stream has a deadline.
        async move {
            let opened = tokio::time::timeout(CHECK, client.watch(request)).await;
            opened.unwrap_or_else(|_| Err(Status::deadline_exceeded("the health watch did not open in time")))
        }
    });
    changes(stream::unfold(watch, |mut watch| async move {
        loop {
            match watch.next().await {
                Event::Connected => {}
                Event::Message(message) => return Some((message.status(), watch)),
                Event::Disconnected(_) => return Some((ServingStatus::NotServing, watch)),
            }
        }
    }))
}

#[tonic::async_trait]
impl Health for NodeHealth {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let service = request.into_inner().service;
        let status = match (service.as_str(), daemon_of(&service)) {
            ("", _) => self.all().await,
            (OWN, _) => self.own(),
            (_, Some(daemon)) => match self.query(daemon, &service).await {
                Err(status) if status.code() == Code::NotFound => return Err(status),
                result => result.unwrap_or(ServingStatus::NotServing),
            },
            _ => return Err(Status::not_found(format!("unknown service '{service}'"))),
        };
        Ok(Response::new(response(status)))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let service = request.into_inner().service;
        let statuses = match (service.as_str(), daemon_of(&service)) {
            ("", _) => self.watch_all(),
            (OWN, _) => constant(self.own()),
            (_, Some(daemon)) => follow(self.daemons.channel(daemon), &service).boxed(),
            _ => constant(ServingStatus::ServiceUnknown),
        };
        let last = stream::once(std::future::ready(ServingStatus::NotServing));
        let until_shutdown = statuses.take_until(self.shutdown.clone().cancelled_owned()).chain(last);
        Ok(Response::new(Box::pin(changes(until_shutdown).map(|status| Ok(response(status))))))
    }
}

//! `SystemService`.

use std::sync::Arc;

use quorate_daemon::{Root, findings::Finding};
use quorate_proto::system::v1::{self as api, system_service_server::SystemService};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use crate::{
    Error,
    disks::{self, monitor::Monitor, smart},
    etc::{self, dns, hosts, time},
    journal,
    packages::Packages,
    report, services,
};

/// Calls that run at once in each group; further ones wait.
const CALLS_MAX: usize = 2;

type Reply<T> = Result<Response<T>, Status>;

/// The operating system of one node.
#[derive(Clone)]
pub struct System {
    root: Root,
    node: String,
    disks: Monitor,
    packages: Packages,
    /// Separate from `other_calls`, so that a hung disk does not block the journal.
    disk_calls: Arc<Semaphore>,
    other_calls: Arc<Semaphore>,
}

impl System {
    /// The system of the named node below `root`. Needs a runtime, in which it starts the first scan of the disks.
    #[must_use]
    pub fn new(root: &Root, node: &str) -> Self {
        let disks = Monitor::default();
        disks.findings(root, node);
        Self {
            root: root.clone(),
            node: node.to_owned(),
            disks,
            packages: Packages::default(),
            disk_calls: Arc::new(Semaphore::new(CALLS_MAX)),
            other_calls: Arc::new(Semaphore::new(CALLS_MAX)),
        }
    }

    /// The findings of the last scan of the disks. Needs a runtime, in which it starts the next scan when that is due.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        self.disks.findings(&self.root, &self.node)
    }

    /// Starts the SMART queries that are due, for a later call of [`Self::findings`].
    pub fn poll_disks(&self) {
        self.disks.poll(&self.root, &self.node);
    }
}

#[tonic::async_trait]
impl SystemService for System {
    async fn list_services(&self, _: Request<api::ListServicesRequest>) -> Reply<api::ListServicesResponse> {
        let _turn = self.other_calls.acquire().await;
        Ok(Response::new(api::ListServicesResponse { services: services::list(&self.root).await? }))
    }

    async fn read_journal(
        &self,
        request: Request<api::ReadJournalRequest>,
    ) -> Reply<api::ReadJournalResponse> {
        let _turn = self.other_calls.acquire().await;
        Ok(Response::new(journal::read(&self.root, request.into_inner()).await?))
    }

    async fn read_firewall_log(
        &self,
        request: Request<api::ReadFirewallLogRequest>,
    ) -> Reply<api::ReadFirewallLogResponse> {
        Ok(Response::new(journal::firewall::read(&self.root, request.into_inner()).await?))
    }

    async fn list_disks(&self, request: Request<api::ListDisksRequest>) -> Reply<api::ListDisksResponse> {
        let _turn = self.disk_calls.acquire().await;
        let disks = self.disks.scan(&self.root, request.into_inner()).await?;
        Ok(Response::new(api::ListDisksResponse { disks }))
    }

    async fn get_smart(&self, request: Request<api::GetSmartRequest>) -> Reply<api::GetSmartResponse> {
        let _turn = self.disk_calls.acquire().await;
        let path = request.into_inner().disk;
        let disks =
            disks::list(&self.root, api::ListDisksRequest { skip_smart: true, include_partitions: false })
                .await?;
        let paths: Vec<_> = disks.into_iter().map(|disk| disk.path).collect();
        if !paths.contains(&path) {
            return Err(Error::Invalid(
                "disk",
                format!("expected a disk of this node: {}", paths.join(", ")),
            )
            .into());
        }
        Ok(Response::new(api::GetSmartResponse { smart: Some(smart::query(&self.root, &path).await) }))
    }

    async fn list_package_updates(
        &self,
        _: Request<api::ListPackageUpdatesRequest>,
    ) -> Reply<api::ListPackageUpdatesResponse> {
        Ok(Response::new(self.packages.updates(&self.root).await?))
    }

    async fn list_package_versions(
        &self,
        _: Request<api::ListPackageVersionsRequest>,
    ) -> Reply<api::ListPackageVersionsResponse> {
        Ok(Response::new(api::ListPackageVersionsResponse { packages: crate::packages::installed().await? }))
    }

    async fn list_package_repositories(
        &self,
        _: Request<api::ListPackageRepositoriesRequest>,
    ) -> Reply<api::ListPackageRepositoriesResponse> {
        Ok(Response::new(api::ListPackageRepositoriesResponse {
            repositories: crate::repositories::list(&self.root).await?,
        }))
    }

    async fn get_time(&self, _: Request<api::GetTimeRequest>) -> Reply<api::GetTimeResponse> {
        Ok(Response::new(etc::access(&self.root, time::get).await?))
    }

    async fn set_time_zone(
        &self,
        request: Request<api::SetTimeZoneRequest>,
    ) -> Reply<api::SetTimeZoneResponse> {
        etc::change(&self.root, request, time::set).await?;
        Ok(Response::new(api::SetTimeZoneResponse {}))
    }

    async fn get_dns(&self, _: Request<api::GetDnsRequest>) -> Reply<api::GetDnsResponse> {
        Ok(Response::new(etc::access(&self.root, dns::get).await?))
    }

    async fn set_dns(&self, request: Request<api::SetDnsRequest>) -> Reply<api::SetDnsResponse> {
        etc::change(&self.root, request, dns::set).await?;
        Ok(Response::new(api::SetDnsResponse {}))
    }

    async fn get_hosts(&self, _: Request<api::GetHostsRequest>) -> Reply<api::GetHostsResponse> {
        Ok(Response::new(etc::access(&self.root, hosts::get).await?))
    }

    async fn set_hosts(&self, request: Request<api::SetHostsRequest>) -> Reply<api::SetHostsResponse> {
        etc::change(&self.root, request, hosts::set).await?;
        Ok(Response::new(api::SetHostsResponse {}))
    }

    async fn get_report(&self, _: Request<api::GetReportRequest>) -> Reply<api::GetReportResponse> {
        let _turn = self.disk_calls.acquire().await;
        Ok(Response::new(api::GetReportResponse { text: report::text(&self.root).await }))
    }
}

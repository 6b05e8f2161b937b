//! MigrationSupportService.

use guestd_qemu::host::{kvm_flag, probe_cpu, qemu_version};
use guestd_registry::owner;
use guestd_replication::migration::clean_up_snapshots;
use quorate_proto::guest::v1::{
    self as api, GetHostResponse, migration_support_service_server::MigrationSupportService,
};
use quorate_types::Vmid;
use tonic::{Request, Response, Status, Streaming};

use super::{ResponseStream, Service, follow_stream, qmp_stream, run_to_completion};
use crate::{
    guests::Guests,
    ops::migrate::{self, source::release_source},
};

#[quorate_service_macro::service]
impl MigrationSupportService for Service {
    async fn get_host(
        &self,
        request: Request<api::GetHostRequest>,
    ) -> Result<Response<api::GetHostResponse>, Status> {
        Ok(Response::new(describe_host(&self.guests, &request.get_ref().cpu).await))
    }

    async fn begin_migration(
        &self,
        request: Request<api::BeginMigrationRequest>,
    ) -> Result<Response<api::BeginMigrationResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        run_to_completion(async move { migrate::source::begin_migration(&guests, &request).await }).await
    }

    async fn end_migration(
        &self,
        request: Request<api::EndMigrationRequest>,
    ) -> Result<Response<api::EndMigrationResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        run_to_completion(async move {
            let vmid = Vmid::try_from(request.vmid)?;
            if !request.owner.is_empty() && request.owner != guests.node {
                migrate::target::abort_for_offline_source(&guests, &request).await?;
                return Ok(api::EndMigrationResponse::default());
            }
            migrate::source::end_migration(&guests, vmid, &request.migration_id).await?;
            clean_up_snapshots(&guests.replication, vmid);
            Ok(api::EndMigrationResponse { status: Some(guests.status(vmid).await?) })
        })
        .await
    }

    async fn start_incoming(
        &self,
        request: Request<api::StartIncomingRequest>,
    ) -> Result<Response<api::StartIncomingResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        run_to_completion(async move { migrate::target::start_incoming(&guests, request).await }).await
    }

    async fn stop_incoming(
        &self,
        request: Request<api::StopIncomingRequest>,
    ) -> Result<Response<api::StopIncomingResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        run_to_completion(async move { migrate::target::stop_incoming(&guests, &request).await }).await
    }

    async fn commit(
        &self,
        request: Request<api::CommitRequest>,
    ) -> Result<Response<api::CommitResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        run_to_completion(async move { migrate::source::commit(&guests, &request).await }).await
    }

    async fn get_owner(
        &self,
        request: Request<api::GetOwnerRequest>,
    ) -> Result<Response<api::GetOwnerResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        run_to_completion(async move { Ok(owner::owner(&guests, Vmid::try_from(request.vmid)?).await?) })
            .await
    }

    async fn resume(
        &self,
        request: Request<api::ResumeRequest>,
    ) -> Result<Response<api::ResumeResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        run_to_completion(async move {
            let vmid = Vmid::try_from(request.vmid)?;
            migrate::target::resume(&guests, vmid, &request).await?;
            clean_up_snapshots(&guests.replication, vmid);
            Ok(api::ResumeResponse { status: Some(guests.status(vmid).await?) })
        })
        .await
    }

    async fn release_source(
        &self,
        request: Request<api::ReleaseSourceRequest>,
    ) -> Result<Response<api::ReleaseSourceResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        run_to_completion(async move { release_source(&guests, &request).await }).await
    }

    type QmpStream = ResponseStream<api::QmpResponse>;

    async fn qmp(
        &self,
        request: Request<Streaming<api::QmpRequest>>,
    ) -> Result<Response<Self::QmpStream>, Status> {
        Ok(Response::new(qmp_stream::open(self.guests.clone(), request.into_inner()).await?))
    }

    type FollowVolumeStream = ResponseStream<api::FollowVolumeResponse>;

    async fn follow_volume(
        &self,
        request: Request<Streaming<api::FollowVolumeRequest>>,
    ) -> Result<Response<Self::FollowVolumeStream>, Status> {
        Ok(Response::new(follow_stream::open(self.clone(), request.into_inner()).await?))
    }
}

/// The host's software and guests. If `cpu` is not empty, also QEMU's error for that value of `-cpu`.
async fn describe_host(guests: &Guests, cpu: &str) -> GetHostResponse {
    GetHostResponse {
        qemu_version: qemu_version().await.unwrap_or_default(),
        kvm: kvm_flag().is_some(),
        processes: guests.running_vmids().into_iter().map(Vmid::get).collect(),
        lxc_version: guestd_container::launch::lxc_version().await.unwrap_or_default(),
        cpu_problem: if cpu.is_empty() { String::new() } else { probe_cpu(cpu).await.unwrap_or_default() },
    }
}

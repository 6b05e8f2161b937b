//! ContainerService.

use quorate_proto::guest::v1::{self as api, container_service_server::ContainerService};
use quorate_types::{GuestKind, Vmid};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{ResponseStream, Service, stream_task, vmid};
use crate::{
    checks::access::Access,
    guests::Task,
    ops::{
        clone::clone_container,
        console::{self, container::container_interfaces},
        disk::{file_systems, mount},
        restore,
    },
};

/// Chunks of output that a slow reader may be behind; then the command blocks.
const CHANNEL_CAPACITY: usize = 16;

#[quorate_service_macro::service]
impl ContainerService for Service {
    type AttachStream = ResponseStream<api::AttachResponse>;

    async fn attach(
        &self,
        request: Request<Streaming<api::AttachRequest>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let mut requests = request.into_inner();
        let first = requests.message().await?;
        let first =
            first.ok_or_else(|| quorate_daemon::status::invalid_field("vmid", "a VMID is required"))?;
        let (session, shutdown) =
            (console::container::attach(&self.guests, &first).await?, self.shutdown.clone());
        let (responses, stream) = mpsc::channel(CHANNEL_CAPACITY);
        tokio::spawn(async move {
            if shutdown.run_until_cancelled(session.relay(first, requests, &responses)).await.is_none() {
                let _ = responses.try_send(Err(Status::unavailable("guestd is stopping")));
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    type CloneContainerStream = ResponseStream<api::CloneContainerResponse>;

    async fn clone_container(
        &self,
        request: Request<api::CloneContainerRequest>,
    ) -> Result<Response<Self::CloneContainerStream>, Status> {
        let access = Access::of(&request);
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let event = |event| api::CloneContainerResponse { event: Some(event), vmid: 0 };
        Ok(stream_task(event, move |progress| async move {
            let vmid = clone_container(&guests, &progress, request, access).await?;
            Ok(api::CloneContainerResponse { event: None, vmid: vmid.get() })
        }))
    }

    type RestoreContainerStream = ResponseStream<api::RestoreContainerResponse>;

    async fn restore_container(
        &self,
        request: Request<api::RestoreContainerRequest>,
    ) -> Result<Response<Self::RestoreContainerStream>, Status> {
        let access = Access::of(&request);
        let (guests, request) = (self.guests.clone(), restore::container_request(request.into_inner()));
        let event = |event| api::RestoreContainerResponse { event: Some(event), vmid: 0 };
        Ok(stream_task(event, move |progress| async move {
            let task = Task::begin(&guests, Vmid::try_from(request.vmid)?, progress)?;
            restore::restore(&guests, &task, GuestKind::Container, &request, access, None).await?;
            Ok(api::RestoreContainerResponse { event: None, vmid: request.vmid })
        }))
    }

    async fn mount_container(
        &self,
        request: Request<api::MountContainerRequest>,
    ) -> Result<Response<api::MountContainerResponse>, Status> {
        super::run_to_completion(mount::mount(self.guests.clone(), request.into_inner())).await
    }

    async fn unmount_container(
        &self,
        request: Request<api::UnmountContainerRequest>,
    ) -> Result<Response<api::UnmountContainerResponse>, Status> {
        super::run_to_completion(mount::unmount(self.guests.clone(), request.into_inner())).await
    }

    async fn list_file_systems(
        &self,
        request: Request<api::ListFileSystemsRequest>,
    ) -> Result<Response<api::ListFileSystemsResponse>, Status> {
        super::run_to_completion(file_systems::list(self.guests.clone(), request.into_inner())).await
    }

    async fn trim_file_systems(
        &self,
        request: Request<api::TrimFileSystemsRequest>,
    ) -> Result<Response<api::TrimFileSystemsResponse>, Status> {
        super::run_to_completion(file_systems::trim(self.guests.clone(), request.into_inner())).await
    }

    async fn check_file_system(
        &self,
        request: Request<api::CheckFileSystemRequest>,
    ) -> Result<Response<api::CheckFileSystemResponse>, Status> {
        super::run_to_completion(file_systems::check(self.guests.clone(), request.into_inner())).await
    }

    async fn list_interfaces(
        &self,
        request: Request<api::ListInterfacesRequest>,
    ) -> Result<Response<api::ListInterfacesResponse>, Status> {
        let vmid = vmid(request.get_ref().vmid)?;
        Ok(Response::new(api::ListInterfacesResponse {
            interfaces: container_interfaces(&self.guests, vmid).await?,
        }))
    }

    async fn list_templates(
        &self,
        request: Request<api::ListTemplatesRequest>,
    ) -> Result<Response<api::ListTemplatesResponse>, Status> {
        let templates = self.guests.storages.container_templates(&request.get_ref().storage).await?;
        Ok(Response::new(api::ListTemplatesResponse { templates }))
    }
}

//! GuestService.

use std::{sync::Arc, time::Duration};

use quorate_daemon::status;
use quorate_formats::guest::{VolumeId, cloud_init::pending};
use quorate_proto::guest::v1::{self as api, guest_service_server::GuestService, monitor_request::Command};
use quorate_types::{GuestKind, Reason, Vmid};
use tokio::sync::{broadcast::error::RecvError, mpsc};
use tokio_stream::{StreamExt as _, wrappers::ReceiverStream};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming};

use super::{ResponseStream, backup::stream_task, run_to_completion};
use crate::{
    access::Access,
    bulk::Bulk,
    config_change::{ConfigUpdate, apply_pending},
    error::Error,
    guests::Guests,
    life_cycle::{StartOptions, check_lock},
    qemu::{agent, monitor, plan},
};

/// How long a guest has to switch itself off if the caller says nothing.
const DEFAULT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
/// Answers that a slow reader may be behind.
const CHANNEL_CAPACITY: usize = 16;

/// Serves guests.
pub(crate) struct Service {
    guests: Arc<Guests>,
    shutdown: CancellationToken,
}

impl Service {
    pub(crate) fn new(guests: Arc<Guests>, shutdown: CancellationToken) -> Self {
        Self { guests, shutdown }
    }

    /// The guest of a request, if it is of the type that the caller means.
    async fn guest(&self, number: u32, wanted: api::GuestType) -> Result<Vmid, Status> {
        let vmid = vmid(number)?;
        let wanted = match wanted {
            api::GuestType::Unspecified => return Ok(vmid),
            api::GuestType::VirtualMachine => GuestKind::Vm,
            api::GuestType::Container => GuestKind::Container,
        };
        match self.guests.load_config(vmid).await {
            Ok(loaded) if loaded.kind != wanted => {
                Err(Error::WrongGuestType { vmid: number, is: loaded.kind }.into())
            }
            // Whatever else is wrong is told by what was asked for.
            _ => Ok(vmid),
        }
    }
}

fn vmid(number: u32) -> Result<Vmid, Status> {
    Ok(Vmid::try_from(number).map_err(Error::from)?)
}

fn shutdown_timeout(milliseconds: u64) -> Duration {
    if milliseconds == 0 { DEFAULT_SHUTDOWN_TIMEOUT } else { Duration::from_millis(milliseconds) }
}

#[tonic::async_trait]
impl GuestService for Service {
    async fn list(&self, _: Request<api::ListRequest>) -> Result<Response<api::ListResponse>, Status> {
        Ok(Response::new(api::ListResponse { guests: self.guests.statuses().await? }))
    }

    async fn get_config(
        &self,
        request: Request<api::GetConfigRequest>,
    ) -> Result<Response<api::GetConfigResponse>, Status> {
        let (access, request) = (Access::of(&request), request.into_inner());
        let vmid = self.guest(request.vmid, request.r#type()).await?;
        Ok(Response::new(self.guests.view_config(vmid, &request, access).await?))
    }

    async fn create(
        &self,
        request: Request<api::CreateRequest>,
    ) -> Result<Response<api::CreateResponse>, Status> {
        let access = Access::of(&request);
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let abandoned = quorate_task::cancellation();
        run_to_completion(async move {
            let with = |vmid: Vmid| api::CreateRequest { vmid: vmid.get(), ..request.clone() };
            let (vmid, ()) = guests
                .with_vmid(request.vmid, |vmid| create(&guests, access, with(vmid), &abandoned))
                .await?;
            if request.start {
                guests.start(vmid, StartOptions::default()).await?;
            }
            let warnings = guests.warnings(vmid).await?;
            Ok(api::CreateResponse { status: Some(guests.status(vmid).await?), warnings })
        })
        .await
    }

    async fn set_config(
        &self,
        request: Request<api::SetConfigRequest>,
    ) -> Result<Response<api::SetConfigResponse>, Status> {
        let (access, guests, mut request) = (Access::of(&request), self.guests.clone(), request.into_inner());
        let vmid = self.guest(request.vmid, request.r#type()).await?;
        guests.drop_repeated_mounts(vmid, &mut request.entries).await?;
        access.check_set(&guests, &request).await?;
        let abandoned = quorate_task::cancellation();
        run_to_completion(async move { set_config(&guests, vmid, request, &abandoned).await }).await
    }

    async fn start(
        &self,
        request: Request<api::StartRequest>,
    ) -> Result<Response<api::StartResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = self.guest(request.vmid, request.r#type()).await?;
        run_to_completion(async move {
            let api::StartRequest { skip_lock, paused, node_is_off, for_ha, hand_to_ha, .. } = request;
            let options = StartOptions { skip_lock, paused, node_is_off, for_ha, ..StartOptions::default() };
            match guests.start(vmid, options).await {
                Err(Error::HaManaged(_)) if hand_to_ha => {
                    guests.start_through_ha(vmid, skip_lock).await?;
                    // HA may have chosen another node.
                    return Ok(api::StartResponse {
                        status: guests.status(vmid).await.ok(),
                        warnings: Vec::new(),
                    });
                }
                started => started?,
            }
            let warnings = guests.warnings(vmid).await?;
            Ok(api::StartResponse { status: Some(guests.status(vmid).await?), warnings })
        })
        .await
    }

    async fn shutdown(
        &self,
        request: Request<api::ShutdownRequest>,
    ) -> Result<Response<api::ShutdownResponse>, Status> {
        let request = request.into_inner();
        let timeout = shutdown_timeout(request.timeout_ms);
        let vmid = self.guest(request.vmid, request.r#type()).await?;
        let api::ShutdownRequest { force_stop, skip_lock, for_ha, hand_to_ha, .. } = request;
        let forced = match self.guests.shut_down(vmid, timeout, force_stop, skip_lock, for_ha).await {
            Err(Error::HaManaged(_)) if hand_to_ha => {
                self.guests.stop_through_ha(vmid, timeout, force_stop, skip_lock).await?
            }
            forced => forced?,
        };
        Ok(Response::new(api::ShutdownResponse { forced }))
    }

    async fn stop(&self, request: Request<api::StopRequest>) -> Result<Response<api::StopResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = self.guest(request.vmid, request.r#type()).await?;
        run_to_completion(async move {
            let was_running = match guests.stop(vmid, request.skip_lock, request.for_ha).await {
                Err(Error::HaManaged(_)) if request.hand_to_ha => {
                    let was_running = guests.is_running(vmid);
                    guests.stop_through_ha(vmid, Duration::ZERO, true, request.skip_lock).await?;
                    was_running
                }
                was_running => was_running?,
            };
            Ok(api::StopResponse { was_running })
        })
        .await
    }

    async fn reset(
        &self,
        request: Request<api::ResetRequest>,
    ) -> Result<Response<api::ResetResponse>, Status> {
        let request = request.into_inner();
        self.guests.reset(vmid(request.vmid)?, request.skip_lock).await?;
        Ok(Response::new(api::ResetResponse {}))
    }

    async fn reboot(
        &self,
        request: Request<api::RebootRequest>,
    ) -> Result<Response<api::RebootResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = vmid(request.vmid)?;
        run_to_completion(async move {
            let timeout = shutdown_timeout(request.timeout_ms);
            match request.r#type() {
                api::GuestType::Container => guests.reboot_container(vmid, timeout).await?,
                _ => guests.reboot(vmid, timeout).await?,
            }
            Ok(api::RebootResponse { warnings: guests.warnings(vmid).await? })
        })
        .await
    }

    async fn destroy(
        &self,
        request: Request<api::DestroyRequest>,
    ) -> Result<Response<api::DestroyResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = self.guest(request.vmid, request.r#type()).await?;
        run_to_completion(async move {
            if request.force && guests.is_running(vmid) {
                guests.stop_for_destroy(vmid, request.skip_lock, request.purge).await?;
            }
            let freed =
                guests.destroy(vmid, request.unreferenced_disks, request.skip_lock, request.purge).await?;
            Ok(api::DestroyResponse { freed })
        })
        .await
    }

    async fn convert_to_template(
        &self,
        request: Request<api::ConvertToTemplateRequest>,
    ) -> Result<Response<api::ConvertToTemplateResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = self.guest(request.vmid, request.r#type()).await?;
        run_to_completion(async move {
            if request.r#type() == api::GuestType::Container {
                let entry = api::ConfigEntry { key: "template".to_owned(), value: "1".to_owned() };
                guests.set_config(vmid, &[entry], &[], "", false).await?;
            } else {
                guests.make_template(vmid).await?;
            }
            Ok(api::ConvertToTemplateResponse {})
        })
        .await
    }

    async fn suspend_guest(
        &self,
        request: Request<api::SuspendGuestRequest>,
    ) -> Result<Response<api::SuspendGuestResponse>, Status> {
        let request = request.into_inner();
        self.guests.set_paused(vmid(request.vmid)?, true, request.skip_lock).await?;
        Ok(Response::new(api::SuspendGuestResponse {}))
    }

    async fn resume_guest(
        &self,
        request: Request<api::ResumeGuestRequest>,
    ) -> Result<Response<api::ResumeGuestResponse>, Status> {
        let request = request.into_inner();
        self.guests.set_paused(vmid(request.vmid)?, false, request.skip_lock).await?;
        Ok(Response::new(api::ResumeGuestResponse {}))
    }

    async fn resize_disk(
        &self,
        request: Request<api::ResizeDiskRequest>,
    ) -> Result<Response<api::ResizeDiskResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = vmid(request.vmid)?;
        run_to_completion(async move {
            if request.r#type() == api::GuestType::Container {
                return Ok(api::ResizeDiskResponse {
                    virtual_bytes: guests.resize_container(vmid, &request).await?,
                });
            }
            let api::ResizeDiskRequest { disk, size, digest, skip_lock, .. } = request;
            let virtual_bytes = guests.resize(vmid, &disk, &size, &digest, skip_lock).await?;
            Ok(api::ResizeDiskResponse { virtual_bytes })
        })
        .await
    }

    async fn create_snapshot(
        &self,
        request: Request<api::CreateSnapshotRequest>,
    ) -> Result<Response<api::CreateSnapshotResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = vmid(request.vmid)?;
        run_to_completion(async move {
            match request.r#type() {
                api::GuestType::Container if request.with_memory => {
                    let reason = "the memory of a container cannot be saved".to_owned();
                    return Err(Error::InvalidField { field: "with_memory", reason });
                }
                api::GuestType::Container => {
                    guests.snapshot_container(vmid, &request.name, &request.description).await?
                }
                _ => guests.snapshot(vmid, &request.name, &request.description, request.with_memory).await?,
            }
            Ok(api::CreateSnapshotResponse {})
        })
        .await
    }

    async fn list_snapshots(
        &self,
        request: Request<api::ListSnapshotsRequest>,
    ) -> Result<Response<api::ListSnapshotsResponse>, Status> {
        let request = request.into_inner();
        let wanted = match request.r#type() {
            api::GuestType::Unspecified => api::GuestType::VirtualMachine,
            given => given,
        };
        let (snapshots, current_parent) =
            self.guests.snapshots(self.guest(request.vmid, wanted).await?).await?;
        Ok(Response::new(api::ListSnapshotsResponse { snapshots, current_parent }))
    }

    async fn delete_snapshot(
        &self,
        request: Request<api::DeleteSnapshotRequest>,
    ) -> Result<Response<api::DeleteSnapshotResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = vmid(request.vmid)?;
        run_to_completion(async move {
            match request.r#type() {
                api::GuestType::Container => {
                    guests.delete_container_snapshot(vmid, &request.name, request.force).await?
                }
                _ => guests.delete_snapshot(vmid, &request.name, request.force).await?,
            }
            Ok(api::DeleteSnapshotResponse {})
        })
        .await
    }

    async fn rollback_snapshot(
        &self,
        request: Request<api::RollbackSnapshotRequest>,
    ) -> Result<Response<api::RollbackSnapshotResponse>, Status> {
        Access::of(&request).check_rollback(&self.guests, request.get_ref()).await?;
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = vmid(request.vmid)?;
        run_to_completion(async move {
            match request.r#type() {
                api::GuestType::Container => {
                    guests.roll_back_container(vmid, &request.name, request.start).await?
                }
                _ => guests.roll_back(vmid, &request.name, request.start).await?,
            }
            Ok(api::RollbackSnapshotResponse { status: Some(guests.status(vmid).await?) })
        })
        .await
    }

    async fn unlock(
        &self,
        request: Request<api::UnlockRequest>,
    ) -> Result<Response<api::UnlockResponse>, Status> {
        let request = request.into_inner();
        let lock = self.guests.unlock(self.guest(request.vmid, request.r#type()).await?).await?;
        Ok(Response::new(api::UnlockResponse { lock }))
    }

    async fn get_status(
        &self,
        request: Request<api::GetStatusRequest>,
    ) -> Result<Response<api::GetStatusResponse>, Status> {
        let request = request.into_inner();
        let status = self.guests.status(self.guest(request.vmid, request.r#type()).await?).await?;
        Ok(Response::new(api::GetStatusResponse { status: Some(status) }))
    }

    type WatchStream = ResponseStream<api::WatchResponse>;

    async fn watch(
        &self,
        request: Request<api::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let only = match request.into_inner().vmid {
            0 => None,
            number => Some(vmid(number)?),
        };
        let (responses, stream) = mpsc::channel(CHANNEL_CAPACITY);
        let (guests, shutdown) = (self.guests.clone(), self.shutdown.clone());
        tokio::spawn(async move {
            let ended = tokio::select! {
                ended = stream_statuses(&guests, only, &responses) => ended,
                () = shutdown.cancelled() => Err(Status::unavailable("guestd is stopping")),
            };
            if let Err(status) = ended {
                let _ = responses.send(Err(status)).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn monitor(
        &self,
        request: Request<api::MonitorRequest>,
    ) -> Result<Response<api::MonitorResponse>, Status> {
        let request = request.into_inner();
        let vmid = vmid(request.vmid)?;
        self.guests.load_vm_config(vmid).await?;
        let vm = self.guests.running_vm(vmid)?;
        let output = match request.command {
            Some(Command::Human(line)) => monitor::human_monitor(&vm, &line).await?,
            Some(Command::Qmp(command)) => monitor::qmp_monitor(&vm, &command).await?,
            None => return Err(quorate_daemon::status::invalid_field("command", "a command is required")),
        };
        Ok(Response::new(api::MonitorResponse { output }))
    }

    async fn dump_cloud_init(
        &self,
        request: Request<api::DumpCloudInitRequest>,
    ) -> Result<Response<api::DumpCloudInitResponse>, Status> {
        let vmid = vmid(request.get_ref().vmid)?;
        let mut config = self.guests.load_vm_config(vmid).await?.config;
        apply_pending(&mut config);
        let data = self.guests.cloud_init_data(vmid, &config).await?;
        Ok(Response::new(api::DumpCloudInitResponse {
            user_data: data.user.into(),
            network_data: data.network.into(),
            meta_data: data.meta.into(),
            vendor_data: data.vendor.into(),
        }))
    }

    async fn list_cloud_init_keys(
        &self,
        request: Request<api::ListCloudInitKeysRequest>,
    ) -> Result<Response<api::ListCloudInitKeysResponse>, Status> {
        let config = self.guests.load_vm_config(vmid(request.get_ref().vmid)?).await?.config;
        let keys =
            pending::entries(&config).into_iter().map(|pending::Entry { key, current, next, is_changed }| {
                api::CloudInitKey { key, current, next, changed: is_changed }
            });
        Ok(Response::new(api::ListCloudInitKeysResponse { keys: keys.collect() }))
    }

    async fn update_cloud_init(
        &self,
        request: Request<api::UpdateCloudInitRequest>,
    ) -> Result<Response<api::UpdateCloudInitResponse>, Status> {
        let (guests, vmid) = (self.guests.clone(), vmid(request.get_ref().vmid)?);
        run_to_completion(async move {
            guests.update_cloud_init(vmid).await.map(|()| api::UpdateCloudInitResponse {})
        })
        .await
    }

    async fn get_command_line(
        &self,
        request: Request<api::GetCommandLineRequest>,
    ) -> Result<Response<api::GetCommandLineResponse>, Status> {
        let words = plan::next_command_line(&self.guests, vmid(request.get_ref().vmid)?).await?;
        Ok(Response::new(api::GetCommandLineResponse { words }))
    }

    async fn call_agent(
        &self,
        request: Request<api::CallAgentRequest>,
    ) -> Result<Response<api::CallAgentResponse>, Status> {
        let request = request.into_inner();
        let vmid = vmid(request.vmid)?;
        let arguments = match request.arguments.as_str() {
            "" => serde_json::Map::new(),
            text => serde_json::from_str(text)
                .map_err(|_| quorate_daemon::status::invalid_field("arguments", "expected a JSON object"))?,
        };
        self.guests.load_vm_config(vmid).await?;
        let vm = self.guests.running_vm(vmid)?;
        let result = agent::call(&vm, &request.command, arguments.into()).await?;
        Ok(Response::new(api::CallAgentResponse { result: result.to_string() }))
    }

    async fn send_key(
        &self,
        request: Request<api::SendKeyRequest>,
    ) -> Result<Response<api::SendKeyResponse>, Status> {
        let request = request.into_inner();
        let vmid = vmid(request.vmid)?;
        check_lock(vmid, &self.guests.load_vm_config(vmid).await?.config, request.skip_lock)?;
        let vm = self.guests.running_vm(vmid)?;
        monitor::send_key(&vm, &request.key).await?;
        Ok(Response::new(api::SendKeyResponse {}))
    }

    async fn get_mobility(
        &self,
        request: Request<api::GetMobilityRequest>,
    ) -> Result<Response<api::GetMobilityResponse>, Status> {
        let request = request.into_inner();
        Ok(Response::new(self.guests.mobility(self.guest(request.vmid, request.r#type()).await?).await?))
    }

    type StartAllStream = ResponseStream<api::StartAllResponse>;

    async fn start_all(
        &self,
        request: Request<api::StartAllRequest>,
    ) -> Result<Response<Self::StartAllStream>, Status> {
        let (guests, request, cancelled) =
            (self.guests.clone(), request.into_inner(), quorate_task::cancellation());
        let event = |event| api::StartAllResponse { message: line_of(event) };
        Ok(stream_task(event, move |progress| {
            Box::pin(async move {
                Bulk::new(guests, progress, cancelled).start(&request).await?;
                Ok(api::StartAllResponse { message: "finished starting guests".to_owned() })
            })
        }))
    }

    type StopAllStream = ResponseStream<api::StopAllResponse>;

    async fn stop_all(
        &self,
        request: Request<api::StopAllRequest>,
    ) -> Result<Response<Self::StopAllStream>, Status> {
        let (guests, request, cancelled) =
            (self.guests.clone(), request.into_inner(), quorate_task::cancellation());
        let event = |event| api::StopAllResponse { message: line_of(event) };
        Ok(stream_task(event, move |progress| {
            Box::pin(async move {
                Bulk::new(guests, progress, cancelled).stop(&request).await?;
                Ok(api::StopAllResponse { message: "finished stopping guests".to_owned() })
            })
        }))
    }

    type ConsoleStream = ResponseStream<api::ConsoleResponse>;

    async fn console(
        &self,
        request: Request<Streaming<api::ConsoleRequest>>,
    ) -> Result<Response<Self::ConsoleStream>, Status> {
        let access = Access::of(&request);
        let requests = request.into_inner().map(|request| {
            let api::ConsoleRequest { vmid, data } = request?;
            Ok::<_, Status>(api::OpenConsoleRequest {
                vmid,
                data,
                console: api::Console::Serial0.into(),
                size: None,
            })
        });
        let consoles = super::console::Service::new(self.guests.clone(), self.shutdown.clone());
        let responses = consoles.open(access, Box::pin(requests)).await.map_err(|error| {
            if !status::has_reason(&error, Reason::ConsoleMissing) {
                return error;
            }
            status::invalid_field(
                "vmid",
                "the guest has no serial port; add one with 'qm set ID --serial0 socket'",
            )
        })?;
        // This stream ends without an error when the VM stops or moves.
        let responses = responses.filter_map(|response| match response {
            Ok(api::OpenConsoleResponse { data }) => Some(Ok(api::ConsoleResponse { data })),
            Err(error) if error.code() == Code::FailedPrecondition => None,
            Err(error) => Some(Err(error)),
        });
        Ok(Response::new(Box::pin(responses)))
    }
}

fn line_of(event: api::TaskEvent) -> String {
    if let Some(api::task_event::Event::Message(line)) = event.event { line } else { String::new() }
}

/// Changes a configuration, with the imports and the deletions of volumes that the request asks for.
async fn set_config(
    guests: &Arc<Guests>,
    vmid: Vmid,
    request: api::SetConfigRequest,
    abandoned: &CancellationToken,
) -> Result<api::SetConfigResponse, Error> {
    let deletion = request.volume_deletion();
    let api::SetConfigRequest { mut entries, mut delete, revert, digest, skip_lock, delete_volumes, .. } =
        request;
    let names = |volumes: Vec<VolumeId>| -> Vec<String> { volumes.iter().map(ToString::to_string).collect() };
    if delete_volumes {
        if !entries.is_empty() || !revert.is_empty() {
            let reason = "expected none with delete_volumes".to_owned();
            return Err(Error::InvalidField {
                field: if entries.is_empty() { "revert" } else { "entries" },
                reason,
            });
        }
        let (digest, volumes) = guests.delete_unused(vmid, &delete, &digest, skip_lock).await?;
        return Ok(api::SetConfigResponse { digest, deleted_volumes: names(volumes), ..Default::default() });
    }
    let doomed = guests.volumes_to_delete(vmid, &mut delete, deletion).await?;
    let imports = guests.stage_imports(vmid, &mut entries, &digest, skip_lock, abandoned).await?;
    let changed = guests.change_config(vmid, &entries, &delete, &revert, &digest, skip_lock).await;
    imports.finish(changed.is_ok()).await;
    let ConfigUpdate { pending, digest, mut warnings } = changed?;
    let (digest, volumes) =
        guests.delete_detached(vmid, &doomed, skip_lock).await?.unwrap_or((digest, Vec::new()));
    for kept in doomed.iter().filter(|volume| !volumes.contains(volume)) {
        warnings.push(format!(
            "{kept} was not deleted: it is in use until the next start, and then kept as unused"
        ));
    }
    Ok(api::SetConfigResponse { pending, digest, warnings, deleted_volumes: names(volumes) })
}

/// Creates a guest of either type.
async fn create(
    guests: &Arc<Guests>,
    access: Access,
    request: api::CreateRequest,
    abandoned: &CancellationToken,
) -> Result<(), Error> {
    access.check_create(&request)?;
    let vmid = Vmid::try_from(request.vmid)?;
    access.check_vmid(guests, vmid).await?;
    access.check_volumes(guests, &request.entries).await?;
    if request.r#type() == api::GuestType::Container {
        guests.create_container(vmid, &request, abandoned).await
    } else {
        guests.create(vmid, &request.entries, &request.pool, abandoned).await
    }
}

/// Sends all states, then each that changes, until nobody listens.
async fn stream_statuses(
    guests: &Guests,
    only: Option<Vmid>,
    responses: &mpsc::Sender<Result<api::WatchResponse, Status>>,
) -> Result<(), Status> {
    let mut changes = guests.changes.subscribe();
    loop {
        let wanted = |status: &api::GuestStatus| only.is_none_or(|vmid| vmid.get() == status.vmid);
        for status in guests.statuses().await?.into_iter().filter(wanted) {
            let response = api::WatchResponse { status: Some(status), initial_done: false };
            if responses.send(Ok(response)).await.is_err() {
                return Ok(());
            }
        }
        if responses.send(Ok(api::WatchResponse { status: None, initial_done: true })).await.is_err() {
            return Ok(());
        }
        loop {
            let vmid = tokio::select! {
                changed = changes.recv() => match changed {
                    Ok(vmid) => vmid,
                    // Too far behind: all of it again.
                    Err(RecvError::Lagged(_)) => break,
                    Err(RecvError::Closed) => return Ok(()),
                },
                () = responses.closed() => return Ok(()),
            };
            if only.is_some_and(|only| only != vmid) {
                continue;
            }
            let status = match guests.status(vmid).await {
                Ok(status) => status,
                Err(Error::GuestUnknown(_) | Error::OnOtherNode { .. }) => {
                    api::GuestStatus { vmid: vmid.get(), node: guests.node.clone(), ..Default::default() }
                }
                Err(error) if error.is_retryable() => return Err(error.into()),
                Err(error) => guests.unreadable(vmid, &error),
            };
            if responses
                .send(Ok(api::WatchResponse { status: Some(status), initial_done: false }))
                .await
                .is_err()
            {
                return Ok(());
            }
        }
    }
}

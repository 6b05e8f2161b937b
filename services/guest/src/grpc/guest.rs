//! GuestService.

use std::sync::Arc;

use guestd_qemu::{agent, monitor, vm::Vm};
use guestd_registry::LoadedConfig;
use quorate_daemon::{caller::OWNER_OFFLINE_HEADER, status};
use quorate_formats::guest::cloud_init::pending;
use quorate_proto::guest::v1::{self as api, guest_service_server::GuestService, monitor_request::Command};
use quorate_types::{GuestKind, Reason, Vmid};
use tokio::sync::{broadcast::error::RecvError, mpsc};
use tokio_stream::{StreamExt as _, wrappers::ReceiverStream};
use tonic::{Code, Request, Response, Status, Streaming};

use super::{ResponseStream, Service, optional_vmid, run_to_completion, stream_task, vmid};
use crate::{
    admit::{self, Caller, Intent},
    checks::access::Access,
    error::{Error, RegistryError},
    guests::Guests,
    ops::{
        cloud_init::{cloud_init_data, update_cloud_init},
        configure::{self, change::apply_pending, view::view},
        create,
        disk::{rescan, resize::resize},
        migrate::mobility,
        power::{self, bulk::Bulk, control, vm::next_command_line},
        recover, snapshot, wanted_kind,
    },
};

/// Answers that a slow reader may be behind.
const CHANNEL_CAPACITY: usize = 16;

impl Service {
    /// The running VM of a request that is admitted without the guest lock.
    async fn running_vm(&self, vmid: Vmid, intent: Intent, caller: Caller) -> Result<Arc<Vm>, Error> {
        admit::check(&self.guests, (vmid, GuestKind::Vm), intent, caller).await?;
        Ok(self.guests.running_vm(vmid)?)
    }

    /// The guest of a request, if it is of the type that the caller means.
    async fn guest(&self, number: u32, wanted: api::GuestType) -> Result<Vmid, Status> {
        let vmid = vmid(number)?;
        // The operation itself reports a configuration that cannot be read.
        if let Some(kind) = wanted_kind(wanted)
            && let Ok(loaded) = self.guests.load_config(vmid).await
        {
            loaded.require(kind)?;
        }
        Ok(vmid)
    }

    /// The guest of a request, if `is_wanted` and its owner is offline.
    async fn offline(
        &self,
        is_wanted: bool,
        vmid: Vmid,
        wanted: api::GuestType,
    ) -> Result<Option<LoadedConfig>, Error> {
        let guest = if is_wanted { recover::offline_guest(&self.guests, vmid).await? } else { None };
        Ok(guest.map(|guest| guest.require(wanted_kind(wanted))).transpose()?)
    }
}

/// Whether the gateway has sent a request here in place of the guest's offline owner.
fn is_redirected<T>(request: &Request<T>) -> bool {
    request.metadata().contains_key(OWNER_OFFLINE_HEADER)
}

#[quorate_service_macro::service]
impl GuestService for Service {
    async fn list(&self, _: Request<api::ListRequest>) -> Result<Response<api::ListResponse>, Status> {
        Ok(Response::new(api::ListResponse { guests: self.guests.statuses().await? }))
    }

    async fn get_features(
        &self,
        _: Request<api::GetFeaturesRequest>,
    ) -> Result<Response<api::GetFeaturesResponse>, Status> {
        Ok(Response::new(api::GetFeaturesResponse {
            setup: true,
            clone_migration: true,
            trust_archive: true,
        }))
    }

    async fn get_config(
        &self,
        request: Request<api::GetConfigRequest>,
    ) -> Result<Response<api::GetConfigResponse>, Status> {
        let is_redirected = is_redirected(&request);
        let (access, request) = (Access::of(&request), request.into_inner());
        let vmid = self.guest(request.vmid, request.r#type()).await?;
        let loaded = match self.offline(is_redirected, vmid, request.r#type()).await? {
            Some(loaded) => loaded,
            None => self.guests.load_config(vmid).await?,
        };
        Ok(Response::new(view(loaded, &request, access)?))
    }

    async fn create(
        &self,
        request: Request<api::CreateRequest>,
    ) -> Result<Response<api::CreateResponse>, Status> {
        let access = Access::of(&request);
        let (guests, request) = (self.guests.clone(), request.into_inner());
        run_to_completion(async move { create::create(&guests, access, request).await }).await
    }

    async fn set_config(
        &self,
        request: Request<api::SetConfigRequest>,
    ) -> Result<Response<api::SetConfigResponse>, Status> {
        let is_redirected = is_redirected(&request);
        let (access, guests, mut request) = (Access::of(&request), self.guests.clone(), request.into_inner());
        let vmid = self.guest(request.vmid, request.r#type()).await?;
        if let Some(guest) = self.offline(is_redirected, vmid, request.r#type()).await? {
            return Ok(Response::new(recover::set_offline_config(&guests, &guest, &request, access).await?));
        }
        configure::change::drop_repeated_mounts(&guests, vmid, &mut request.entries).await?;
        access.check_set(&guests, &mut request).await?;
        let abandoned = quorate_task::cancellation();
        run_to_completion(async move {
            crate::ops::disk::borrowed::set_config_releasing(&guests, access, vmid, request, &abandoned).await
        })
        .await
    }

    async fn start(
        &self,
        request: Request<api::StartRequest>,
    ) -> Result<Response<api::StartResponse>, Status> {
        let is_redirected = is_redirected(&request);
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = self.guest(request.vmid, request.r#type()).await?;
        let offline =
            self.offline(is_redirected || !request.node_is_off.is_empty(), vmid, request.r#type()).await?;
        if let Some(guest) = offline.filter(|guest| guest.node != request.node_is_off) {
            return Err(recover::unreachable(&guest, "start").into());
        }
        run_to_completion(async move { power::start(&guests, vmid, request).await }).await
    }

    async fn shutdown(
        &self,
        request: Request<api::ShutdownRequest>,
    ) -> Result<Response<api::ShutdownResponse>, Status> {
        let request = request.into_inner();
        let vmid = self.guest(request.vmid, request.r#type()).await?;
        Ok(Response::new(power::shut_down(&self.guests, vmid, request).await?))
    }

    async fn stop(&self, request: Request<api::StopRequest>) -> Result<Response<api::StopResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = self.guest(request.vmid, request.r#type()).await?;
        run_to_completion(async move { power::stop(&guests, vmid, request).await }).await
    }

    async fn reset(
        &self,
        request: Request<api::ResetRequest>,
    ) -> Result<Response<api::ResetResponse>, Status> {
        let request = request.into_inner();
        control::reset(&self.guests, vmid(request.vmid)?, Caller::user(request.skip_lock)).await?;
        Ok(Response::new(api::ResetResponse {}))
    }

    async fn reboot(
        &self,
        request: Request<api::RebootRequest>,
    ) -> Result<Response<api::RebootResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = vmid(request.vmid)?;
        run_to_completion(async move { power::reboot(&guests, vmid, request).await }).await
    }

    async fn destroy(
        &self,
        request: Request<api::DestroyRequest>,
    ) -> Result<Response<api::DestroyResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = self.guest(request.vmid, request.r#type()).await?;
        run_to_completion(async move { create::destroy(&guests, vmid, request).await }).await
    }

    async fn convert_to_template(
        &self,
        request: Request<api::ConvertToTemplateRequest>,
    ) -> Result<Response<api::ConvertToTemplateResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = self.guest(request.vmid, request.r#type()).await?;
        run_to_completion(async move { configure::convert_to_template(&guests, vmid, request).await }).await
    }

    async fn suspend_guest(
        &self,
        request: Request<api::SuspendGuestRequest>,
    ) -> Result<Response<api::SuspendGuestResponse>, Status> {
        let request = request.into_inner();
        control::set_paused(&self.guests, vmid(request.vmid)?, true, Caller::user(request.skip_lock)).await?;
        Ok(Response::new(api::SuspendGuestResponse {}))
    }

    async fn resume_guest(
        &self,
        request: Request<api::ResumeGuestRequest>,
    ) -> Result<Response<api::ResumeGuestResponse>, Status> {
        let request = request.into_inner();
        control::set_paused(&self.guests, vmid(request.vmid)?, false, Caller::user(request.skip_lock))
            .await?;
        Ok(Response::new(api::ResumeGuestResponse {}))
    }

    async fn rescan_volumes(
        &self,
        request: Request<api::RescanVolumesRequest>,
    ) -> Result<Response<api::RescanVolumesResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        if request.vmid != 0 {
            self.guest(request.vmid, request.r#type()).await?;
        }
        run_to_completion(async move { rescan::rescan(&guests, &request).await }).await
    }

    async fn resize_disk(
        &self,
        request: Request<api::ResizeDiskRequest>,
    ) -> Result<Response<api::ResizeDiskResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = vmid(request.vmid)?;
        run_to_completion(async move {
            Ok(api::ResizeDiskResponse { virtual_bytes: resize(&guests, vmid, &request).await? })
        })
        .await
    }

    async fn create_snapshot(
        &self,
        request: Request<api::CreateSnapshotRequest>,
    ) -> Result<Response<api::CreateSnapshotResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = vmid(request.vmid)?;
        run_to_completion(async move { snapshot::create(&guests, vmid, request).await }).await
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
            snapshot::sections::snapshots(&self.guests, self.guest(request.vmid, wanted).await?).await?;
        Ok(Response::new(api::ListSnapshotsResponse { snapshots, current_parent }))
    }

    async fn delete_snapshot(
        &self,
        request: Request<api::DeleteSnapshotRequest>,
    ) -> Result<Response<api::DeleteSnapshotResponse>, Status> {
        let access = Access::of(&request);
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = vmid(request.vmid)?;
        run_to_completion(async move { snapshot::delete(&guests, vmid, request, access).await }).await
    }

    async fn rollback_snapshot(
        &self,
        request: Request<api::RollbackSnapshotRequest>,
    ) -> Result<Response<api::RollbackSnapshotResponse>, Status> {
        Access::of(&request).check_rollback(&self.guests, request.get_ref()).await?;
        let (guests, request) = (self.guests.clone(), request.into_inner());
        let vmid = vmid(request.vmid)?;
        run_to_completion(async move { snapshot::roll_back(&guests, vmid, request).await }).await
    }

    async fn unlock(
        &self,
        request: Request<api::UnlockRequest>,
    ) -> Result<Response<api::UnlockResponse>, Status> {
        let request = request.into_inner();
        let lock = configure::change::unlock(&self.guests, self.guest(request.vmid, request.r#type()).await?)
            .await?;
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
        let only = optional_vmid(request.into_inner().vmid)?;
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
        let vm = self.running_vm(vmid, Intent::Observe, Caller::USER).await?;
        if let Some(command) = &request.command {
            guestd_replication::guard::check_monitor(&self.guests, vmid, command).await?;
            // Such a command can change a disk behind its bitmap.
            if guestd_replication::guard::is_graph_command(command) {
                self.guests.backup_changes.forget(vmid).await;
            }
        }
        let output = match request.command {
            Some(Command::Human(line)) => monitor::human_monitor(&vm, &line).await.map_err(Error::from)?,
            Some(Command::Qmp(command)) => monitor::qmp_monitor(&vm, &command).await.map_err(Error::from)?,
            None => return Err(status::invalid_field("command", "a command is required")),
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
        let caller = quorate_daemon::caller::of(&request);
        if !quorate_daemon::caller::sees_private(&request) {
            config.remove(quorate_formats::guest::cloud_init::PASSWORD);
        }
        crate::checks::privileges::hide_snippets(&self.guests, &caller, vmid, &mut config).await?;
        let data = cloud_init_data(&self.guests, vmid, &config).await?;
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
            update_cloud_init(&guests, vmid).await.map(|()| api::UpdateCloudInitResponse {})
        })
        .await
    }

    async fn get_command_line(
        &self,
        request: Request<api::GetCommandLineRequest>,
    ) -> Result<Response<api::GetCommandLineResponse>, Status> {
        let words = next_command_line(&self.guests, vmid(request.get_ref().vmid)?).await?;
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
                .map_err(|_| status::invalid_field("arguments", "expected a JSON object"))?,
        };
        let vm = self.running_vm(vmid, Intent::Observe, Caller::USER).await?;
        let result = agent::call(&vm, &request.command, arguments.into()).await.map_err(Error::from)?;
        Ok(Response::new(api::CallAgentResponse { result: result.to_string() }))
    }

    async fn send_key(
        &self,
        request: Request<api::SendKeyRequest>,
    ) -> Result<Response<api::SendKeyResponse>, Status> {
        let request = request.into_inner();
        let vmid = vmid(request.vmid)?;
        let vm = self.running_vm(vmid, Intent::Control, Caller::user(request.skip_lock)).await?;
        monitor::send_key(&vm, &request.key).await.map_err(Error::from)?;
        Ok(Response::new(api::SendKeyResponse {}))
    }

    async fn get_mobility(
        &self,
        request: Request<api::GetMobilityRequest>,
    ) -> Result<Response<api::GetMobilityResponse>, Status> {
        let request = request.into_inner();
        let vmid = self.guest(request.vmid, request.r#type()).await?;
        Ok(Response::new(mobility::mobility(&self.guests, vmid).await?))
    }

    type StartAllStream = ResponseStream<api::StartAllResponse>;

    async fn start_all(
        &self,
        request: Request<api::StartAllRequest>,
    ) -> Result<Response<Self::StartAllStream>, Status> {
        let (guests, request, cancelled) =
            (self.guests.clone(), request.into_inner(), quorate_task::cancellation());
        let event = |event| api::StartAllResponse { message: line_of(event) };
        Ok(stream_task(event, move |progress| async move {
            Bulk::new(guests, progress, cancelled).start(&request).await?;
            Ok(api::StartAllResponse { message: "finished starting guests".to_owned() })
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
        Ok(stream_task(event, move |progress| async move {
            Bulk::new(guests, progress, cancelled).stop(&request).await?;
            Ok(api::StopAllResponse { message: "finished stopping guests".to_owned() })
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
        let responses = self.open(access, Box::pin(requests)).await.map_err(|error| {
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

/// Sends all states, then each that changes, until nobody listens.
async fn stream_statuses(
    guests: &Guests,
    only: Option<Vmid>,
    responses: &mpsc::Sender<Result<api::WatchResponse, Status>>,
) -> Result<(), Status> {
    let mut changes = guests.changes.subscribe();
    let send = async |status, initial_done| {
        responses.send(Ok(api::WatchResponse { status, initial_done })).await.is_ok()
    };
    loop {
        let wanted = |status: &api::GuestStatus| only.is_none_or(|vmid| vmid.get() == status.vmid);
        for status in guests.statuses().await?.into_iter().filter(wanted) {
            if !send(Some(status), false).await {
                return Ok(());
            }
        }
        if !send(None, true).await {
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
                Err(Error::Registry(RegistryError::GuestUnknown(_) | RegistryError::OnOtherNode { .. })) => {
                    api::GuestStatus { vmid: vmid.get(), node: guests.node.clone(), ..Default::default() }
                }
                Err(error) if error.is_retryable() => return Err(error.into()),
                Err(error) => guests.unreadable(vmid, &error),
            };
            if !send(Some(status), false).await {
                return Ok(());
            }
        }
    }
}

//! `StatusService`: converts requests and responses. Everything is served from memory.

use config_store_core::status::{LogDraft, LogEntry};
use quorate_proto::config::v1::{
    self as proto, AppendLogRequest, AppendLogResponse, FetchRequest, FetchResponse, GetGeneratedRequest,
    GetGeneratedResponse, GetGuestPropertiesRequest, GetGuestPropertiesResponse, Guest, GuestProperties,
    ListGuestsRequest, ListGuestsResponse, PublishRequest, PublishResponse, ReadLogRequest, ReadLogResponse,
    SetDebugRequest, SetDebugResponse, VerifyTokenRequest, VerifyTokenResponse,
    status_service_server::StatusService,
};
use tonic::{Request, Response, Status as GrpcStatus};

use super::{QueryError, Status};
use crate::{
    generated::{Generated as _, GeneratedFile, LOG_ENTRIES},
    guests, token_file,
    view::View,
};

/// The service. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Grpc {
    status: Status,
    view: View,
}

impl Grpc {
    pub(crate) fn new(status: Status, view: View) -> Self {
        Self { status, view }
    }
}

fn log_entry(entry: LogEntry) -> proto::LogEntry {
    proto::LogEntry {
        uid: entry.uid,
        time: Some(prost_types::Timestamp { seconds: entry.time.into(), nanos: 0 }),
        node: entry.node,
        user: entry.ident,
        tag: entry.tag,
        pid: entry.pid,
        priority: entry.priority.into(),
        message: entry.message,
    }
}

type RpcResult<T> = Result<Response<T>, GrpcStatus>;

#[tonic::async_trait]
impl StatusService for Grpc {
    async fn publish(&self, request: Request<PublishRequest>) -> RpcResult<PublishResponse> {
        let request = request.into_inner();
        self.status.publish(&request.key, request.value)?;
        Ok(Response::new(PublishResponse {}))
    }

    async fn fetch(&self, request: Request<FetchRequest>) -> RpcResult<FetchResponse> {
        let request = request.into_inner();
        let value = self.status.fetch(&request.key, &request.node)?;
        Ok(Response::new(FetchResponse { value }))
    }

    async fn append_log(&self, request: Request<AppendLogRequest>) -> RpcResult<AppendLogResponse> {
        let AppendLogRequest { user, tag, pid, priority, message } = request.into_inner();
        self.status.log(LogDraft { ident: user, tag, pid, priority, message })?;
        Ok(Response::new(AppendLogResponse {}))
    }

    async fn read_log(&self, request: Request<ReadLogRequest>) -> RpcResult<ReadLogResponse> {
        let request = request.into_inner();
        let max = match request.max {
            0 => LOG_ENTRIES,
            max => max as usize,
        };
        let entries = self.status.entries(max, &request.user).into_iter().map(log_entry).collect();
        Ok(Response::new(ReadLogResponse { entries }))
    }

    async fn list_guests(&self, request: Request<ListGuestsRequest>) -> RpcResult<ListGuestsResponse> {
        let (version, guests) = match request.into_inner().vmid {
            0 => self.status.guests(..),
            vmid => self.status.guests(vmid..=vmid),
        };
        let guests = guests.into_iter().map(|line| Guest {
            vmid: line.vmid,
            node: line.node,
            r#type: line.kind,
            version: line.version,
        });
        Ok(Response::new(ListGuestsResponse { version, guests: guests.collect() }))
    }

    async fn get_guest_properties(
        &self,
        request: Request<GetGuestPropertiesRequest>,
    ) -> RpcResult<GetGuestPropertiesResponse> {
        let request = request.into_inner();
        let found = guests::properties(&self.view.tree(), request.vmid, &request.properties)?;
        let guests = found
            .into_iter()
            .map(|(vmid, properties)| GuestProperties { vmid, properties: properties.into_iter().collect() });
        Ok(Response::new(GetGuestPropertiesResponse { guests: guests.collect() }))
    }

    async fn get_next_vmid(
        &self,
        request: Request<proto::GetNextVmidRequest>,
    ) -> RpcResult<proto::GetNextVmidResponse> {
        let used = self.status.guests(..).1.into_iter().map(|line| line.vmid).collect();
        let vmid = super::next_vmid::find(&self.view.tree(), &used, request.into_inner().vmid)?;
        Ok(Response::new(proto::GetNextVmidResponse { vmid }))
    }

    async fn verify_token(&self, request: Request<VerifyTokenRequest>) -> RpcResult<VerifyTokenResponse> {
        let request = request.into_inner();
        token_file::verify(&self.view.tree(), &request.user_id, &request.secret)?;
        Ok(Response::new(VerifyTokenResponse {}))
    }

    async fn set_debug(&self, request: Request<SetDebugRequest>) -> RpcResult<SetDebugResponse> {
        self.status.set_debug(request.into_inner().enabled);
        Ok(Response::new(SetDebugResponse {}))
    }

    async fn get_generated(&self, request: Request<GetGeneratedRequest>) -> RpcResult<GetGeneratedResponse> {
        let name = request.into_inner().name;
        let file = GeneratedFile::named(&name).ok_or(QueryError::FileUnknown { name })?;
        Ok(Response::new(GetGeneratedResponse { content: self.status.content(file) }))
    }
}

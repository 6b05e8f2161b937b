//! The fake configd's `HistoryService`: only the backup that a join makes.

use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use quorate_client::fake::Backend;
use quorate_proto::config::v1::{
    self as api, EntryKind,
    backup_response::{Header, Item, Part},
    history_service_server::HistoryService,
};
use tonic::{Request, Response, Status};

type Reply<T> = Result<Response<T>, Status>;

pub(super) struct FakeHistory<B>(pub(super) B);

fn unimplemented<T>() -> Reply<T> {
    Err(Status::unimplemented("not faked"))
}

#[tonic::async_trait]
impl<B: Backend> HistoryService for FakeHistory<B> {
    type BackupStream = BoxStream<'static, Result<api::BackupResponse, Status>>;
    type GetConflictStream = BoxStream<'static, Result<api::GetConflictResponse, Status>>;

    async fn backup(&self, _: Request<api::BackupRequest>) -> Reply<Self::BackupStream> {
        let store = self.0.store();
        let paths = store.paths();
        let header = Part::Header(Header { entries: paths.len() as u64, ..Header::default() });
        let items = paths.into_iter().map(move |path| {
            let content = store.content(&path);
            let kind = if content.is_some() { EntryKind::File } else { EntryKind::Directory };
            let entry = api::Entry { path, kind: kind.into(), ..api::Entry::default() };
            Part::Item(Item { entry: Some(entry), content: content.unwrap_or_default(), ..Item::default() })
        });
        let parts =
            std::iter::once(header).chain(items).map(|part| Ok(api::BackupResponse { part: Some(part) }));
        Ok(Response::new(stream::iter(parts).boxed()))
    }

    async fn list_versions(&self, _: Request<api::ListVersionsRequest>) -> Reply<api::ListVersionsResponse> {
        unimplemented()
    }

    async fn get_version(&self, _: Request<api::GetVersionRequest>) -> Reply<api::GetVersionResponse> {
        unimplemented()
    }

    async fn list_conflicts(
        &self,
        _: Request<api::ListConflictsRequest>,
    ) -> Reply<api::ListConflictsResponse> {
        unimplemented()
    }

    async fn get_conflict(&self, _: Request<api::GetConflictRequest>) -> Reply<Self::GetConflictStream> {
        unimplemented()
    }

    async fn restore_conflict(
        &self,
        _: Request<api::RestoreConflictRequest>,
    ) -> Reply<api::RestoreConflictResponse> {
        unimplemented()
    }

    async fn dismiss_conflict(
        &self,
        _: Request<api::DismissConflictRequest>,
    ) -> Reply<api::DismissConflictResponse> {
        unimplemented()
    }

    async fn drop_conflict(&self, _: Request<api::DropConflictRequest>) -> Reply<api::DropConflictResponse> {
        unimplemented()
    }
}

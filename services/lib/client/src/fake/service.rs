//! The gRPC services of the fake configd.

use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use quorate_daemon::{Server, status};
use quorate_proto::config::v1::{
    self as api, Change,
    change::Kind,
    config_service_server::{ConfigService, ConfigServiceServer},
    get_status_response::State,
    status_service_server::{StatusService, StatusServiceServer},
    transact_operation::{Delete, Mkdir, Operation, Put, Rename},
};
use quorate_types::Reason;
use tonic::{Code, Request, Response, Status};

use super::{
    Backend,
    state::{is_below, parent},
};

type Reply<T> = Result<Response<T>, Status>;

/// `ConfigService` and `StatusService` of one node.
#[derive(Clone)]
pub struct FakeConfigd<B>(pub B);

impl<B: Backend> FakeConfigd<B> {
    /// Adds both services to a server.
    pub fn add_to(self, server: Server) -> Server {
        server.service(ConfigServiceServer::new(self.clone())).service(StatusServiceServer::new(self))
    }

    fn require_quorum(&self) -> Result<(), Status> {
        if self.0.status().state() == State::ReadOnly {
            return Err(status::plain(Code::FailedPrecondition, Reason::NotQuorate, "no quorum"));
        }
        Ok(())
    }

    fn write(&self, directory: &str, operations: Vec<Operation>) -> Result<Vec<Change>, Status> {
        self.require_quorum()?;
        let changes = self.0.store().commit(directory, operations)?;
        self.0.written();
        Ok(changes)
    }
}

fn last_entry(mut changes: Vec<Change>) -> Option<api::Entry> {
    changes.pop()?.entry
}

fn is_watched(change: &Change, prefixes: &[String]) -> bool {
    let matches = |path: &str| prefixes.iter().any(|prefix| path == prefix || is_below(path, prefix));
    change.kind() == Kind::Reloaded
        || change.entry.as_ref().is_some_and(|entry| matches(&entry.path))
        || matches(&change.old_path)
}

fn guest(entry: &api::Entry) -> Option<api::Guest> {
    let ["nodes", node, directory, name] = entry.path.split('/').collect::<Vec<_>>()[..] else { return None };
    let kind = match directory {
        "qemu-server" => "qemu",
        "lxc" => "lxc",
        _ => return None,
    };
    let vmid = name.strip_suffix(".conf")?.parse().ok()?;
    Some(api::Guest { vmid, node: node.to_owned(), r#type: kind.to_owned(), version: entry.version })
}

fn unimplemented<T>() -> Reply<T> {
    Err(Status::unimplemented("not implemented by the fake configd"))
}

#[tonic::async_trait]
impl<B: Backend> ConfigService for FakeConfigd<B> {
    async fn get(&self, request: Request<api::GetRequest>) -> Reply<api::GetResponse> {
        let api::GetRequest { path, linearizable } = request.into_inner();
        if linearizable {
            self.require_quorum()?;
        }
        let store = self.0.store();
        let inner = store.lock();
        inner.state.reject_directory(&path)?;
        let inode = inner.state.inode(&path)?;
        let content = inode.content.clone().unwrap_or_default();
        Ok(Response::new(api::GetResponse { entry: Some(inode.entry(&path)), content }))
    }

    async fn put(&self, request: Request<api::PutRequest>) -> Reply<api::PutResponse> {
        let api::PutRequest { path, content, expected_version, make_parents, .. } = request.into_inner();
        let directory = if make_parents { parent(&path) } else { "" };
        let put = Operation::Put(Put { path: path.clone(), content, expected_version });
        Ok(Response::new(api::PutResponse { entry: last_entry(self.write(directory, vec![put])?) }))
    }

    async fn list(&self, request: Request<api::ListRequest>) -> Reply<api::ListResponse> {
        let api::ListRequest { path: directory, recursive, page_size, page_token, linearizable } =
            request.into_inner();
        if linearizable {
            self.require_quorum()?;
        }
        let store = self.0.store();
        let inner = store.lock();
        inner.state.require_directory(&directory)?;
        let limit = if page_size == 0 { 1000 } else { page_size.min(10_000) as usize };
        let limit = limit.min(inner.page_size.unwrap_or(limit));
        let is_listed =
            |path: &str| if recursive { is_below(path, &directory) } else { parent(path) == directory };
        let mut rest = inner.state.inodes.iter().filter(|(path, _)| **path > page_token && is_listed(path));
        let entries: Vec<_> = rest.by_ref().take(limit).map(|(path, inode)| inode.entry(path)).collect();
        let next_page_token =
            rest.next().and(entries.last()).map(|last| last.path.clone()).unwrap_or_default();
        Ok(Response::new(api::ListResponse { entries, next_page_token }))
    }

    async fn mkdir(&self, request: Request<api::MkdirRequest>) -> Reply<api::MkdirResponse> {
        let api::MkdirRequest { path, parents, .. } = request.into_inner();
        if parents {
            self.write(&path, Vec::new())?;
        } else {
            self.write("", vec![Operation::Mkdir(Mkdir { path: path.clone() })])?;
        }
        let store = self.0.store();
        let inner = store.lock();
        inner.state.require_directory(&path)?;
        Ok(Response::new(api::MkdirResponse { entry: Some(inner.state.inode(&path)?.entry(&path)) }))
    }

    async fn rename(&self, request: Request<api::RenameRequest>) -> Reply<api::RenameResponse> {
        let api::RenameRequest { from, to, .. } = request.into_inner();
        let rename = Operation::Rename(Rename { from, to, ..Rename::default() });
        Ok(Response::new(api::RenameResponse { entry: last_entry(self.write("", vec![rename])?) }))
    }

    async fn delete(&self, request: Request<api::DeleteRequest>) -> Reply<api::DeleteResponse> {
        let api::DeleteRequest { path, expected_version, .. } = request.into_inner();
        self.write("", vec![Operation::Delete(Delete { path, expected_version })])?;
        Ok(Response::new(api::DeleteResponse { version: self.0.store().version() }))
    }

    async fn transact(&self, request: Request<api::TransactRequest>) -> Reply<api::TransactResponse> {
        let operations = request.into_inner().operations.into_iter().filter_map(|item| item.operation);
        let changes = self.write("", operations.collect())?;
        Ok(Response::new(api::TransactResponse { version: self.0.store().version(), changes }))
    }

    type WatchStream = BoxStream<'static, Result<api::WatchResponse, Status>>;

    async fn watch(&self, request: Request<api::WatchRequest>) -> Reply<Self::WatchStream> {
        let api::WatchRequest { prefix, after_version, more_prefixes: mut prefixes, .. } =
            request.into_inner();
        prefixes.push(prefix);
        let store = self.0.store();
        let (mut sent, oldest, disconnect) = {
            let inner = store.lock();
            (after_version.unwrap_or(inner.state.version), inner.compacted, inner.watchers.clone())
        };
        if sent < oldest {
            let message = format!("version {sent} has been compacted");
            return Err(status::error(Code::OutOfRange, Reason::Compacted, message, [("oldest", oldest)]));
        }
        let mut versions = store.subscribe();
        versions.mark_changed();
        let wakeups = stream::unfold(versions, |mut versions| async move {
            versions.changed().await.ok().map(|()| ((), versions))
        });
        let responses = wakeups.take_until(disconnect.cancelled_owned()).map(move |()| {
            let inner = store.lock();
            let changes =
                inner.changes.iter().filter(|change| change.version > sent && is_watched(change, &prefixes));
            let changes = changes.cloned().collect();
            sent = inner.state.version;
            Ok(api::WatchResponse { changes, version: sent, history: 0 })
        });
        Ok(Response::new(responses.boxed()))
    }

    async fn get_status(&self, _: Request<api::GetStatusRequest>) -> Reply<api::GetStatusResponse> {
        Ok(Response::new(self.0.status()))
    }

    async fn reload(&self, request: Request<api::ReloadRequest>) -> Reply<api::ReloadResponse> {
        Ok(Response::new(api::ReloadResponse {
            backup_path: self.0.reload(request.into_inner().discard_tree),
        }))
    }

    async fn touch(&self, _: Request<api::TouchRequest>) -> Reply<api::TouchResponse> {
        unimplemented()
    }
}

#[tonic::async_trait]
impl<B: Backend> StatusService for FakeConfigd<B> {
    async fn list_guests(&self, _: Request<api::ListGuestsRequest>) -> Reply<api::ListGuestsResponse> {
        let store = self.0.store();
        let mut inner = store.lock();
        let guests =
            inner.state.inodes.iter().filter_map(|(path, inode)| guest(&inode.entry(path))).collect();
        let (version, hook) = (inner.state.version, inner.after_list_guests.take());
        drop(inner);
        if let Some(hook) = hook {
            hook(&store);
        }
        Ok(Response::new(api::ListGuestsResponse { version, guests }))
    }

    async fn append_log(&self, request: Request<api::AppendLogRequest>) -> Reply<api::AppendLogResponse> {
        self.0.store().lock().log.push(request.into_inner());
        Ok(Response::new(api::AppendLogResponse {}))
    }

    async fn publish(&self, _: Request<api::PublishRequest>) -> Reply<api::PublishResponse> {
        unimplemented()
    }

    async fn fetch(&self, _: Request<api::FetchRequest>) -> Reply<api::FetchResponse> {
        Err(Status::not_found("the fake configd has no status keys"))
    }

    async fn read_log(&self, _: Request<api::ReadLogRequest>) -> Reply<api::ReadLogResponse> {
        unimplemented()
    }

    async fn get_guest_properties(
        &self,
        _: Request<api::GetGuestPropertiesRequest>,
    ) -> Reply<api::GetGuestPropertiesResponse> {
        unimplemented()
    }

    async fn get_next_vmid(&self, _: Request<api::GetNextVmidRequest>) -> Reply<api::GetNextVmidResponse> {
        unimplemented()
    }

    async fn verify_token(&self, _: Request<api::VerifyTokenRequest>) -> Reply<api::VerifyTokenResponse> {
        unimplemented()
    }

    async fn get_generated(&self, _: Request<api::GetGeneratedRequest>) -> Reply<api::GetGeneratedResponse> {
        unimplemented()
    }

    async fn set_debug(&self, _: Request<api::SetDebugRequest>) -> Reply<api::SetDebugResponse> {
        unimplemented()
    }
}

//! For tests: guests of a node whose configd is pretended, with a tree in memory behind a real socket.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use futures_util::Stream;
use quorate_daemon::{Daemon, NodeConfig, Root, Server, status};
use quorate_proto::config::v1::{
    self as api, config_service_server as config, get_status_response::State, status_service_server as nodes,
    transact_operation::Operation,
};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status};

use crate::guests::Guests;

/// Each with its version.
pub(crate) type Files = BTreeMap<String, (Bytes, u64)>;
type Answer<T> = Result<Response<T>, Status>;
type Change = Box<dyn FnOnce(&mut Files) + Send>;

/// A tree that is never without quorum.
#[derive(Clone, Default)]
pub(crate) struct Configd(Arc<Mutex<Tree>>);

#[derive(Default)]
struct Tree {
    files: Files,
    version: u64,
    after_the_next_list: Option<Change>,
}

/// The guests of a node, which has this configd as long as the directory is there.
pub(crate) fn guests(node: &str, configd: &Configd) -> (TempDir, Arc<Guests>) {
    let directory = tempfile::tempdir().expect("a directory");
    let daemon = |name| {
        let node = NodeConfig::named(node.parse().expect("a good name"));
        Daemon::new(name, Root::new(directory.path()), node)
    };
    let server = Server::new(&daemon("configd"))
        .service(config::ConfigServiceServer::new(configd.clone()))
        .service(nodes::StatusServiceServer::new(configd.clone()));
    let server = server.bind(&daemon("configd").socket()).expect("a socket");
    tokio::spawn(server.serve(CancellationToken::new()));
    let guests = Arc::new(Guests::new(&daemon(crate::NAME)));
    (directory, guests)
}

impl Configd {
    fn tree(&self) -> MutexGuard<'_, Tree> {
        self.0.lock().expect("no test panics with it")
    }

    /// Writes a file.
    pub(crate) fn put(&self, path: &str, content: impl AsRef<[u8]>) {
        let mut tree = self.tree();
        tree.version += 1;
        let file = (Bytes::copy_from_slice(content.as_ref()), tree.version);
        tree.files.insert(path.to_owned(), file);
    }

    /// Moves a file.
    pub(crate) fn rename(&self, from: &str, to: &str) {
        let mut tree = self.tree();
        let file = tree.files.remove(from).expect("it is there");
        tree.files.insert(to.to_owned(), file);
    }

    /// What a file says; `None` if there is none.
    pub(crate) fn text(&self, path: &str) -> Option<String> {
        let (content, _) = self.tree().files.get(path)?.clone();
        Some(String::from_utf8_lossy(&content).into_owned())
    }

    /// Changes the tree just after somebody was told where guests are.
    pub(crate) fn after_the_next_list(&self, change: impl FnOnce(&mut Files) + Send + 'static) {
        self.tree().after_the_next_list = Some(Box::new(change));
    }
}

impl Tree {
    fn expect(&self, path: &str, version: Option<u64>) -> Result<(), Status> {
        let present = self.files.get(path).map_or(0, |(_, version)| *version);
        if version.is_none_or(|version| version == present) {
            return Ok(());
        }
        Err(status::error(Code::Aborted, "VERSION_MISMATCH", format!("{path} was changed"), [("path", path)]))
    }

    fn perform(&mut self, operation: Operation) -> Result<(), Status> {
        match operation {
            Operation::Put(put) => {
                self.expect(&put.path, put.expected_version)?;
                self.files.insert(put.path, (put.content, self.version));
            }
            Operation::Rename(rename) => {
                let file = self.files.remove(&rename.from).ok_or_else(|| Status::not_found(rename.from))?;
                self.files.insert(rename.to, (file.0, self.version));
            }
            Operation::Delete(delete) => {
                self.expect(&delete.path, delete.expected_version)?;
                self.files.remove(&delete.path);
            }
            Operation::Check(check) => self.expect(&check.path, check.expected_version)?,
            Operation::Mkdir(_) => {}
        }
        Ok(())
    }

    fn transact(&mut self, operations: impl IntoIterator<Item = Operation>) -> Result<u64, Status> {
        let before = self.files.clone();
        self.version += 1;
        for operation in operations {
            if let Err(status) = self.perform(operation) {
                self.files = before;
                return Err(status);
            }
        }
        Ok(self.version)
    }
}

fn entry(path: &str, version: u64) -> api::Entry {
    api::Entry { path: path.to_owned(), version, ..api::Entry::default() }
}

fn not_pretended<T>() -> Answer<T> {
    Err(Status::unimplemented("not pretended"))
}

#[tonic::async_trait]
impl config::ConfigService for Configd {
    async fn get(&self, request: Request<api::GetRequest>) -> Answer<api::GetResponse> {
        let path = request.into_inner().path;
        let tree = self.tree();
        let (content, version) = tree.files.get(&path).ok_or_else(|| Status::not_found(path.clone()))?;
        let entry = Some(entry(&path, *version));
        Ok(Response::new(api::GetResponse { entry, content: content.clone() }))
    }

    async fn put(&self, request: Request<api::PutRequest>) -> Answer<api::PutResponse> {
        let api::PutRequest { path, content, expected_version, .. } = request.into_inner();
        let put = api::transact_operation::Put { path: path.clone(), content, expected_version };
        let version = self.tree().transact([Operation::Put(put)])?;
        Ok(Response::new(api::PutResponse { entry: Some(entry(&path, version)) }))
    }

    async fn list(&self, request: Request<api::ListRequest>) -> Answer<api::ListResponse> {
        let below = format!("{}/", request.into_inner().path);
        let tree = self.tree();
        let files = tree.files.iter().filter(|(path, _)| path.starts_with(&below));
        let entries: Vec<_> = files.map(|(path, (_, version))| entry(path, *version)).collect();
        if entries.is_empty() {
            return Err(Status::not_found(below));
        }
        Ok(Response::new(api::ListResponse { entries, ..api::ListResponse::default() }))
    }

    async fn touch(&self, _: Request<api::TouchRequest>) -> Answer<api::TouchResponse> {
        not_pretended()
    }

    async fn mkdir(&self, _: Request<api::MkdirRequest>) -> Answer<api::MkdirResponse> {
        Ok(Response::new(api::MkdirResponse::default()))
    }

    async fn rename(&self, _: Request<api::RenameRequest>) -> Answer<api::RenameResponse> {
        not_pretended()
    }

    async fn delete(&self, request: Request<api::DeleteRequest>) -> Answer<api::DeleteResponse> {
        let api::DeleteRequest { path, expected_version, .. } = request.into_inner();
        let delete = api::transact_operation::Delete { path, expected_version };
        let version = self.tree().transact([Operation::Delete(delete)])?;
        Ok(Response::new(api::DeleteResponse { version }))
    }

    async fn transact(&self, request: Request<api::TransactRequest>) -> Answer<api::TransactResponse> {
        let operations = request.into_inner().operations.into_iter().filter_map(|one| one.operation);
        let version = self.tree().transact(operations)?;
        Ok(Response::new(api::TransactResponse { version, ..api::TransactResponse::default() }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<api::WatchResponse, Status>> + Send>>;

    async fn watch(&self, _: Request<api::WatchRequest>) -> Answer<Self::WatchStream> {
        not_pretended()
    }

    async fn get_status(&self, _: Request<api::GetStatusRequest>) -> Answer<api::GetStatusResponse> {
        let state = State::Synchronised.into();
        Ok(Response::new(api::GetStatusResponse { state, ..api::GetStatusResponse::default() }))
    }

    async fn reload(&self, _: Request<api::ReloadRequest>) -> Answer<api::ReloadResponse> {
        not_pretended()
    }
}

#[tonic::async_trait]
impl nodes::StatusService for Configd {
    async fn list_guests(&self, _: Request<api::ListGuestsRequest>) -> Answer<api::ListGuestsResponse> {
        let mut tree = self.tree();
        let guest = |path: &String| {
            let [_, node, "qemu-server", name] = path.split('/').collect::<Vec<_>>()[..] else { return None };
            let vmid = name.strip_suffix(".conf")?.parse().ok()?;
            Some(api::Guest { vmid, node: node.to_owned(), r#type: "qemu".to_owned(), version: 0 })
        };
        let guests = tree.files.keys().filter_map(guest).collect();
        if let Some(change) = tree.after_the_next_list.take() {
            change(&mut tree.files);
        }
        Ok(Response::new(api::ListGuestsResponse { version: 0, guests }))
    }

    async fn append_log(&self, _: Request<api::AppendLogRequest>) -> Answer<api::AppendLogResponse> {
        Ok(Response::new(api::AppendLogResponse {}))
    }

    async fn publish(&self, _: Request<api::PublishRequest>) -> Answer<api::PublishResponse> {
        not_pretended()
    }

    async fn fetch(&self, _: Request<api::FetchRequest>) -> Answer<api::FetchResponse> {
        not_pretended()
    }

    async fn read_log(&self, _: Request<api::ReadLogRequest>) -> Answer<api::ReadLogResponse> {
        not_pretended()
    }

    async fn get_guest_properties(
        &self,
        _: Request<api::GetGuestPropertiesRequest>,
    ) -> Answer<api::GetGuestPropertiesResponse> {
        not_pretended()
    }

    async fn verify_token(&self, _: Request<api::VerifyTokenRequest>) -> Answer<api::VerifyTokenResponse> {
        not_pretended()
    }

    async fn set_debug(&self, _: Request<api::SetDebugRequest>) -> Answer<api::SetDebugResponse> {
        not_pretended()
    }

    async fn get_generated(&self, _: Request<api::GetGeneratedRequest>) -> Answer<api::GetGeneratedResponse> {
        not_pretended()
    }
}

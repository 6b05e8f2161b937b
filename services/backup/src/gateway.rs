//! The REST server on loopback through which stock restic reaches one repository, with credentials for one run.
//!
//! restic thus needs no access to the storage and never learns its password, so it can run as a container's root. Its key
//! file and its locks exist only in memory: the worker holds the real lock. If the worker dies, restic can change nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    net::Ipv4Addr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use backup_format::{
    Id,
    blob::Blob,
    config,
    crypto::random,
    document, index,
    key_file::{Kdf, KeyFile},
    snapshot::{self, Snapshot},
};
use bytes::Bytes;
use data_encoding::BASE64;
use http::{Method, Request, Response, StatusCode, header, request::Parts};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::{Mutex, RwLock};
use quorate_backup::{Error, ErrorKind};
use serde_json::json;
use tokio::{
    net::TcpListener,
    task::{AbortHandle, JoinSet, spawn_blocking},
};

use crate::{
    Result,
    backend::{Kind, Span},
    job::{cancelled, now},
    lock::{Held, Lock},
    parallel::RUNTIME,
    repository::{PACK_REMEDY, Repository, is_loss},
};

/// The largest file; a pack with the largest tree fits.
const FILE_MAX: u64 = 1 << 30;
/// The most keys, locks and snapshots in memory.
const IMAGINARY_MAX: usize = 64;
const CONNECTIONS_MAX: usize = 256;

/// The changes that restic may make.
#[derive(Clone, Copy)]
pub(crate) enum Access<'a> {
    /// None.
    Read,
    /// It may add files under this shared lock.
    Append(&'a Lock),
    /// It may also remove files under this exclusive lock.
    Remove(&'a Lock),
}

/// The snapshots that restic sees.
#[derive(Clone, Copy)]
pub(crate) enum View {
    /// The repository's.
    Real,
    /// At most one, with this directory at its top. The snapshots that restic writes stay in memory.
    Only(Option<Id>),
}

pub(crate) struct Gateway {
    /// The value for `RESTIC_REPOSITORY`, which contains credentials.
    pub(crate) address: String,
    /// The value for `RESTIC_PASSWORD`.
    pub(crate) password: String,
    /// The secret in the address.
    pub(crate) token: String,
    /// The snapshot of [`View::Only`].
    pub(crate) shown: Option<Id>,
    shared: Arc<Shared>,
    server: AbortHandle,
}

struct Shared {
    /// It is taken at the end, which waits for the requests in progress, so that none outlasts the lock.
    link: RwLock<Option<Link>>,
    /// The hash of the expected header, so that the time of a comparison reveals nothing.
    authorization: Id,
    imaginary: Mutex<BTreeMap<(Kind, Id), Bytes>>,
    /// The index files that have an imaginary substitute.
    replaced: Mutex<BTreeSet<Id>>,
    failure: Mutex<Option<Error>>,
    stored_bytes: AtomicU64,
}

struct Link {
    repository: Repository,
    lock: Option<Arc<Held>>,
    may_remove: bool,
    has_real_snapshots: bool,
}

impl Gateway {
    pub(crate) fn start(repository: &Repository, access: Access, view: View) -> Result<Self> {
        let [token, password] = [(); 2].map(|()| Id(random()).to_string());
        let kdf = Kdf::for_random_password();
        let user = kdf.derive(&password).expect("our own parameters are valid");
        let mut files = vec![(Kind::Key, KeyFile::encode(&kdf, &user, &repository.key, now()))];
        if let View::Only(Some(tree)) = view {
            let snapshot = Snapshot { time: now(), tree, ..Snapshot::default() };
            files.push((
                Kind::Snapshot,
                document::encode(&repository.key, &snapshot.encode(&repository.name)),
            ));
        }
        let shown = files.get(1).map(|(_, file)| Id::of(file));
        let (lock, may_remove) = match access {
            Access::Read => (None, false),
            Access::Append(lock) => (Some(lock.held()), false),
            Access::Remove(lock) => (Some(lock.held()), true),
        };
        let link = Link {
            repository: repository.clone(),
            lock,
            may_remove,
            has_real_snapshots: matches!(view, View::Real),
        };
        let shared = Arc::new(Shared {
            link: RwLock::new(Some(link)),
            authorization: Id::of(
                format!("Basic {}", BASE64.encode(format!("restic:{token}").as_bytes())).as_bytes(),
            ),
            imaginary: Mutex::new(
                files.into_iter().map(|(kind, file)| ((kind, Id::of(&file)), file.into())).collect(),
            ),
            replaced: Mutex::default(),
            failure: Mutex::default(),
            stored_bytes: AtomicU64::default(),
        });
        let failed = |error| ErrorKind::Host.error(format!("cannot listen on 127.0.0.1 for restic: {error}"));
        let listener = RUNTIME.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).map_err(failed)?;
        let address = format!("rest:http://restic:{token}@{}/", listener.local_addr().map_err(failed)?);
        let server = RUNTIME.spawn(accept(listener, shared.clone())).abort_handle();
        Ok(Self { address, password, token, shown, shared, server })
    }

    /// Shows restic an index without the selected blobs of these packs. A prune must never see such an index.
    pub(crate) fn hide_blobs(
        &self,
        repository: &Repository,
        packs: &BTreeSet<Id>,
        is_hidden: impl Fn(&Blob) -> bool,
    ) -> Result<()> {
        if packs.is_empty() {
            return Ok(());
        }
        for (id, _) in repository.backend.list(&repository.name, Kind::Index)? {
            let mut listed = repository.document(Kind::Index, id, index::BYTES_MAX, index::parse)?;
            if !listed.iter().any(|pack| packs.contains(&pack.id)) {
                continue;
            }
            for pack in listed.iter_mut().filter(|pack| packs.contains(&pack.id)) {
                pack.blobs.retain(|blob| !is_hidden(blob));
            }
            listed.retain(|pack| !pack.blobs.is_empty());
            let file = document::encode(&repository.key, &index::encode(listed));
            self.shared.imaginary.lock().insert((Kind::Index, Id::of(&file)), file.into());
            self.shared.replaced.lock().insert(id);
        }
        Ok(())
    }

    /// The first fault of the target. restic would repeat the request for up to 15 minutes.
    pub(crate) fn failure(&self) -> Option<Error> {
        self.shared.failure.lock().clone()
    }

    pub(crate) fn stored_bytes(&self) -> u64 {
        self.shared.stored_bytes.load(Ordering::Relaxed)
    }

    /// The top directory of the snapshot that restic has written to memory.
    pub(crate) fn written_tree(&self, repository: &Repository) -> Option<Id> {
        let files = self.shared.imaginary.lock();
        let (_, file) =
            files.iter().find(|((kind, id), _)| *kind == Kind::Snapshot && Some(*id) != self.shown)?;
        snapshot::tree_of(&document::decode(&repository.key, file, snapshot::BYTES_MAX).ok()?).ok()
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.server.abort();
        self.shared.link.write().take();
    }
}

async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        if connections.len() < CONNECTIONS_MAX {
            let _ = stream.set_nodelay(true);
            let shared = shared.clone();
            let service = service_fn(move |request| respond(shared.clone(), request));
            connections.spawn(
                http1::Builder::new()
                    .timer(TokioTimer::new())
                    .serve_connection(TokioIo::new(stream), service),
            );
        }
    }
}

type Reply = Response<Full<Bytes>>;

fn reply(status: StatusCode, body: Bytes) -> Reply {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    response
}

async fn respond(shared: Arc<Shared>, request: Request<Incoming>) -> Result<Reply, Infallible> {
    let (head, body) = request.into_parts();
    if head.headers.get(header::AUTHORIZATION).map(|value| Id::of(value.as_bytes()))
        != Some(shared.authorization)
    {
        return Ok(reply(StatusCode::UNAUTHORIZED, Bytes::new()));
    }
    let Ok(body) = Limited::new(body, FILE_MAX as usize).collect().await else {
        return Ok(reply(StatusCode::BAD_REQUEST, Bytes::new()));
    };
    let response = spawn_blocking(move || {
        let link = shared.link.read();
        let result =
            link.as_ref().ok_or_else(cancelled).and_then(|link| shared.handle(link, &head, body.to_bytes()));
        result.map_err(|error| {
            shared.failure.lock().get_or_insert(error);
        })
    });
    Ok(response
        .await
        .ok()
        .and_then(Result::ok)
        .unwrap_or_else(|| reply(StatusCode::INTERNAL_SERVER_ERROR, Bytes::new())))
}

impl Shared {
    fn handle(&self, link: &Link, head: &Parts, body: Bytes) -> Result<Reply> {
        let (repository, empty) = (&link.repository, |status| Ok(reply(status, Bytes::new())));
        let path = head.uri.path().trim_start_matches('/');
        let (directory, name) = path.split_once('/').unwrap_or((path, ""));
        let Some(kind) = Kind::LISTED.into_iter().chain([Kind::Config]).find(|kind| kind.name() == directory)
        else {
            return empty(StatusCode::NOT_FOUND);
        };
        let is_imaginary =
            matches!(kind, Kind::Key | Kind::Lock) || kind == Kind::Snapshot && !link.has_real_snapshots;
        if name.is_empty() && kind != Kind::Config {
            let mut files =
                if is_imaginary { Vec::new() } else { repository.backend.list(&repository.name, kind)? };
            files.retain(|(id, _)| !self.replaced.lock().contains(id));
            for ((_, id), file) in self.imaginary.lock().iter().filter(|((other, _), _)| *other == kind) {
                files.push((*id, file.len() as u64));
            }
            let items: Vec<_> =
                files.into_iter().map(|(id, size)| json!({ "name": id, "size": size })).collect();
            let mut response = reply(StatusCode::OK, json!(items).to_string().into());
            let version = header::HeaderValue::from_static("application/vnd.x.restic.rest.v2");
            response.headers_mut().insert(header::CONTENT_TYPE, version);
            return Ok(response);
        }
        let Some(id) = name.parse().ok().or((kind == Kind::Config).then(Id::default)) else {
            return empty(StatusCode::NOT_FOUND);
        };
        let (file, imaginary) = (repository.file(kind, id), self.imaginary.lock().get(&(kind, id)).cloned());
        let denied =
            || ErrorKind::Host.error(format!("restic has tried to change {file} without the right to do so"));
        match head.method {
            Method::POST if kind == Kind::Config || Id::of(&body) != id => return Err(denied()),
            Method::POST if is_imaginary => {
                let mut files = self.imaginary.lock();
                let count = files.keys().filter(|(other, _)| *other != Kind::Index).count();
                if count >= IMAGINARY_MAX || body.len() as u64 > snapshot::BYTES_MAX {
                    return Err(denied());
                }
                files.insert((kind, id), body);
            }
            Method::DELETE if is_imaginary => drop(self.imaginary.lock().remove(&(kind, id))),
            Method::POST => {
                link.lock.as_ref().ok_or_else(denied)?.confirm()?;
                self.stored_bytes.fetch_add(body.len() as u64, Ordering::Relaxed);
                repository.backend.save(file, body)?;
            }
            Method::DELETE => {
                link.lock
                    .as_ref()
                    .filter(|_| link.may_remove && kind != Kind::Config)
                    .ok_or_else(denied)?
                    .confirm()?;
                match repository.backend.remove(file) {
                    Err(error) if error.kind == ErrorKind::NotFound => {}
                    result => result?,
                }
            }
            _ if is_imaginary && imaginary.is_none() => return empty(StatusCode::NOT_FOUND),
            Method::HEAD => {
                let size = match imaginary
                    .map_or_else(|| repository.backend.size(file), |it| Ok(it.len() as u64))
                {
                    Err(error) if error.kind == ErrorKind::NotFound => return empty(StatusCode::NOT_FOUND),
                    result => result?,
                };
                let mut response = reply(StatusCode::OK, Bytes::new());
                response.headers_mut().insert(header::CONTENT_LENGTH, size.into());
                return Ok(response);
            }
            Method::GET => {
                let (offset, length) = range(head);
                let limit = if kind == Kind::Config { config::BYTES_MAX } else { FILE_MAX };
                let content = match (imaginary, length) {
                    (None, Some(length)) => repository.backend.load(file, Span::Range { offset, length }),
                    (imaginary, length) => imaginary
                        .map_or_else(|| repository.backend.load(file, Span::Whole { limit }), Ok)
                        .map(|whole| {
                            let rest = whole.slice(whole.len().min(offset as usize)..);
                            rest.slice(..length.map_or(rest.len(), |length| rest.len().min(length as usize)))
                        }),
                };
                let content = content.map_err(|error| match is_loss(&error) {
                    true if kind == Kind::Pack => ErrorKind::Damaged.error(format!("{error}; {PACK_REMEDY}")),
                    _ => error,
                })?;
                let is_partial = offset > 0 || length.is_some();
                return Ok(reply(
                    if is_partial { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK },
                    content,
                ));
            }
            _ => return empty(StatusCode::METHOD_NOT_ALLOWED),
        }
        empty(StatusCode::OK)
    }
}

/// The offset and the length in `Range: bytes=FIRST-[LAST]`.
fn range(head: &Parts) -> (u64, Option<u64>) {
    let text = head.headers.get(header::RANGE).and_then(|value| value.to_str().ok()?.strip_prefix("bytes="));
    let (first, last) = text.and_then(|text| text.split_once('-')).unwrap_or_default();
    let number = |text: &str| text.parse::<u64>().ok().map(|number| number.min(FILE_MAX));
    let offset = number(first).unwrap_or(0);
    (offset, number(last).map(|last| (last + 1).saturating_sub(offset)))
}

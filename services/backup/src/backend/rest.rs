//! The client of restic's REST protocol, version 2. Source: `doc/REST_backend.rst` of restic.

use std::{
    fmt::Display,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use backup_format::Id;
use bytes::Bytes;
use data_encoding::BASE64;
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt as _;
use hyper::body::Body;
use quorate_backup::{ErrorKind, Secret, Target};
use quorate_http::{Client, Session};
use serde::Deserialize;
use tokio::time::timeout;

use super::{Backend, File, Kind, Span, failure, rclone::Rclone};
use crate::{Job, Result, parallel::RUNTIME};

/// The time for the first response, after which a server counts as dead.
const FIRST_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for any other request. Three uploads of a pack at once need 3 Mbit/s.
const TIMEOUT: Duration = Duration::from_secs(300);
/// For so long, the requests to a server that has worked are repeated, which bridges its restart.
const RETRY_PERIOD: Duration = Duration::from_secs(30);
/// The longest listing; that of 32 TiB in packs of 16 MiB fits.
const LISTING_MAX: u64 = 256 << 20;
/// The longest body that is only an explanation.
const MESSAGE_MAX: u64 = 64 << 10;

pub(super) struct Rest {
    link: Link,
    base: String,
    place: String,
    job: Job,
    has_worked: AtomicBool,
}

enum Link {
    Server { session: Session, authorization: Option<String> },
    Rclone(Rclone),
}

/// A request that can be repeated.
struct Call {
    method: Method,
    path: String,
    /// The object for messages.
    name: String,
    span: Span,
    body: Bytes,
}

impl Call {
    fn new(method: Method, path: String) -> Self {
        Self {
            method,
            name: path.clone(),
            path,
            span: Span::Whole { limit: MESSAGE_MAX },
            body: Bytes::new(),
        }
    }

    fn of(method: Method, file: File) -> Self {
        let path = if file.kind == Kind::Pack {
            format!("{}/data/{}", file.repository, file.id)
        } else {
            file.to_string()
        };
        Self { name: file.to_string(), ..Self::new(method, path) }
    }
}

impl Rest {
    pub(super) fn server(url: &str, target: &Target, job: &Job) -> Result<Self> {
        let invalid = |cause: &dyn Display| ErrorKind::Invalid.error(format!("{}: {cause}", target.place));
        let client =
            Client::new(target.proxy.as_ref().map(|proxy| &proxy.0[..])).map_err(|it| invalid(&it))?;
        let uri = url.parse().map_err(|error| invalid(&error))?;
        let session = RUNTIME.block_on(client.session(&uri, TIMEOUT)).map_err(|error| invalid(&error))?;
        let authorization = (target.login.as_ref()).map(|(user, Secret(password))| {
            format!("Basic {}", BASE64.encode(format!("{user}:{password}").as_bytes()))
        });
        Ok(Self::new(Link::Server { session, authorization }, url, target, job))
    }

    pub(super) fn rclone(target: &Target, job: &Job) -> Result<Self> {
        Ok(Self::new(Link::Rclone(Rclone::start(target)?), "http://localhost", target, job))
    }

    fn new(link: Link, base: &str, target: &Target, job: &Job) -> Self {
        let (base, place) = (base.to_owned(), target.place.to_string());
        Self { link, base, place, job: job.clone(), has_worked: AtomicBool::new(false) }
    }

    fn call(&self, call: &Call) -> Result<(HeaderMap, Bytes)> {
        let (mut failed, mut pause) = (None, Duration::from_millis(100));
        loop {
            let has_worked = self.has_worked.load(Ordering::Relaxed);
            let (kind, cause) = match self.attempt(call, has_worked) {
                Ok(response) => {
                    self.has_worked.store(true, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(error) => error,
            };
            let is_late = failed.get_or_insert_with(Instant::now).elapsed() > RETRY_PERIOD;
            let is_gone = matches!(&self.link, Link::Rclone(rclone) if rclone.has_ended());
            if kind != ErrorKind::Unreachable || !has_worked || is_late || is_gone {
                return Err(failure(kind, &self.place, &call.name, &cause));
            }
            self.job.pause(pause)?;
            pause *= 2;
        }
    }

    fn attempt(&self, call: &Call, has_worked: bool) -> Result<(HeaderMap, Bytes), (ErrorKind, String)> {
        let limit = if has_worked { TIMEOUT } else { FIRST_TIMEOUT };
        let mut request = Request::builder().method(&call.method).uri(format!("{}/{}", self.base, call.path));
        request = request.header(header::ACCEPT, "application/vnd.x.restic.rest.v2");
        if call.method == Method::POST {
            request = request.header(header::CONTENT_LENGTH, call.body.len());
        }
        if let Link::Server { authorization: Some(authorization), .. } = &self.link {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let bytes = match call.span {
            Span::Whole { limit } => limit,
            Span::Range { offset, length } => {
                request =
                    request.header(header::RANGE, format!("bytes={offset}-{}", offset + length.max(1) - 1));
                length
            }
        };
        let request =
            request.body(call.body.clone()).map_err(|error| (ErrorKind::Invalid, error.to_string()))?;
        let mark = if let Link::Rclone(rclone) = &self.link { Some((rclone, rclone.mark())) } else { None };
        let exchange = async {
            match &self.link {
                Link::Server { session, .. } => {
                    receive(session.send(request).await.map_err(broken)?, bytes).await
                }
                Link::Rclone(rclone) => receive(rclone.send(request).await.map_err(broken)?, bytes).await,
            }
        };
        let result = RUNTIME.block_on(async { timeout(limit, exchange).await });
        let result =
            result.unwrap_or_else(|_| Err(broken(format!("no response within {} s", limit.as_secs()))));
        match (result, call.span) {
            (Ok((_, body)), Span::Range { length, .. }) if body.len() as u64 != length => {
                Err((ErrorKind::Damaged, "it is truncated".to_owned()))
            }
            (Err(error), _) => {
                Err(mark.and_then(|(rclone, mark)| rclone.fault_since(mark, has_worked)).unwrap_or(error))
            }
            (result, _) => result,
        }
    }
}

fn broken(cause: impl Display) -> (ErrorKind, String) {
    (ErrorKind::Unreachable, cause.to_string())
}

async fn receive<B>(response: Response<B>, limit: u64) -> Result<(HeaderMap, Bytes), (ErrorKind, String)>
where
    B: Body<Data = Bytes, Error: Display> + Unpin,
{
    let (head, mut body) = response.into_parts();
    let status = format!("status {}", head.status);
    match head.status {
        StatusCode::OK | StatusCode::PARTIAL_CONTENT => {}
        StatusCode::NOT_FOUND => return Err((ErrorKind::NotFound, status)),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => return Err((ErrorKind::Denied, status)),
        // rest-server responds with the second one at its quota.
        StatusCode::INSUFFICIENT_STORAGE | StatusCode::PAYLOAD_TOO_LARGE => {
            return Err((ErrorKind::Full, status));
        }
        StatusCode::RANGE_NOT_SATISFIABLE => return Err((ErrorKind::Damaged, "it is truncated".to_owned())),
        StatusCode::INTERNAL_SERVER_ERROR => {
            return Err(broken(format!("{status}, as from a server that is full")));
        }
        _ => return Err(broken(status)),
    }
    let mut content = Vec::with_capacity(body.size_hint().lower().min(limit) as usize);
    while let Some(frame) = body.frame().await {
        let data = frame.map_err(broken)?.into_data().unwrap_or_default();
        if (content.len() + data.len()) as u64 > limit {
            return Err((ErrorKind::Damaged, "it is too large".to_owned()));
        }
        content.extend_from_slice(&data);
    }
    Ok((head.headers, content.into()))
}

impl Backend for Rest {
    fn create(&self, repository: &str) -> Result<()> {
        self.call(&Call::new(Method::POST, format!("{repository}/?create=true"))).map(drop)
    }

    fn list(&self, repository: &str, kind: Kind) -> Result<Vec<(Id, u64)>> {
        #[derive(Deserialize)]
        struct Item {
            name: String,
            size: u64,
        }
        let call = Call::new(Method::GET, format!("{repository}/{}/", kind.name()));
        let call = Call { span: Span::Whole { limit: LISTING_MAX }, ..call };
        let body = match self.call(&call) {
            Err(error) if error.kind == ErrorKind::NotFound => return Ok(Vec::new()),
            result => result?.1,
        };
        let items: Option<Vec<Item>> = serde_json::from_slice(&body).map_err(|_| {
            failure(
                ErrorKind::Unreachable,
                &self.place,
                &call.name,
                &"the response is not that of a REST server",
            )
        })?;
        Ok(items
            .into_iter()
            .flatten()
            .filter_map(|item| Some((item.name.parse().ok()?, item.size)))
            .collect())
    }

    fn size(&self, file: File) -> Result<u64> {
        let call = Call::of(Method::HEAD, file);
        let size =
            self.call(&call)?.0.get(header::CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
        size.ok_or_else(|| {
            failure(ErrorKind::Unreachable, &self.place, &call.name, &"the response has no size")
        })
    }

    fn load(&self, file: File, span: Span) -> Result<Bytes> {
        Ok(self.call(&Call { span, ..Call::of(Method::GET, file) })?.1)
    }

    fn save(&self, file: File, body: Bytes) -> Result<()> {
        let bytes = body.len() as u64;
        match self.call(&Call { body, ..Call::of(Method::POST, file) }) {
            // A server rejects an existing file, which an attempt whose response was lost has stored.
            Err(error) if error.kind == ErrorKind::Denied && self.size(file) == Ok(bytes) => Ok(()),
            result => result.map(drop),
        }
    }

    fn remove(&self, file: File) -> Result<()> {
        self.call(&Call::of(Method::DELETE, file)).map(drop)
    }
}

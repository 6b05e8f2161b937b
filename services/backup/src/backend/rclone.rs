//! An `rclone serve restic` of our own, in front of S3. It speaks HTTP/2 on its standard streams, so no other process can reach it, and it
//! ends with the worker.

use std::{
    env, fs,
    os::{
        fd::OwnedFd,
        unix::{fs::FileExt as _, net::UnixStream},
    },
    process::Child,
    time::Duration,
};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use quorate_backup::{ErrorKind, Place, Secret, Target};
use quorate_program::Program;

use crate::{Result, parallel::RUNTIME};

/// The variables that rclone inherits. Others could select a proxy or credentials.
const INHERITED: [&str; 4] = ["PATH", "HOME", "SSL_CERT_FILE", "SSL_CERT_DIR"];
/// Its cache would hide the changes of other nodes.
const OPTIONS: [&str; 7] = [
    "serve",
    "restic",
    "--stdio",
    "--cache-objects=false",
    "--low-level-retries=2",
    "--contimeout=10s",
    "--ask-password=false",
];
/// The end of the log that is searched for a cause.
const TAIL_BYTES: u64 = 16 << 10;
/// The words in rclone's log that identify a fault, in lower case.
const FAULTS: [(&str, ErrorKind); 10] = [
    ("no space left", ErrorKind::Full),
    ("quota", ErrorKind::Full),
    ("storagefull", ErrorKind::Full),
    ("code: 507", ErrorKind::Full),
    ("accessdenied", ErrorKind::Denied),
    ("invalidaccesskeyid", ErrorKind::Denied),
    ("signaturedoesnotmatch", ErrorKind::Denied),
    ("code: 403", ErrorKind::Denied),
    ("code: 401", ErrorKind::Denied),
    ("permission denied", ErrorKind::Denied),
];

pub(super) struct Rclone {
    child: Child,
    sender: http2::SendRequest<Full<Bytes>>,
    log: fs::File,
    /// The secrets that a message must not repeat.
    secrets: Vec<String>,
}

impl Rclone {
    pub(super) fn start(target: &Target) -> Result<Self> {
        let mut command = Program::new("rclone", "rclone").args(OPTIONS).into_command();
        command.env_clear().envs(INHERITED.iter().filter_map(|name| Some((name, env::var_os(name)?))));
        if let Some(Secret(proxy)) = &target.proxy {
            command.env("HTTP_PROXY", proxy).env("HTTPS_PROXY", proxy);
        }
        match (&target.place, &target.login) {
            (Place::S3 { endpoint, path }, Some((key, Secret(secret)))) => {
                command.arg(format!(":s3:{path}")).envs([
                    ("RCLONE_CONFIG", "/dev/null"),
                    ("RCLONE_S3_PROVIDER", "Other"),
                    ("RCLONE_S3_ENDPOINT", endpoint),
                    ("RCLONE_S3_REGION", region(endpoint)),
                    ("RCLONE_S3_ACCESS_KEY_ID", key),
                    ("RCLONE_S3_SECRET_ACCESS_KEY", secret),
                    ("AWS_EC2_METADATA_DISABLED", "true"),
                ])
            }
            (place, _) => {
                return Err(ErrorKind::Invalid.error(format!("{place} needs an access key and a secret key")));
            }
        };
        let secrets = target.login.iter().map(|login| &login.1).chain(&target.proxy);
        let secrets = secrets.map(|secret| secret.0.clone()).filter(|secret| !secret.is_empty()).collect();
        let start = async move {
            let ((ours, theirs), log) = (UnixStream::pair()?, tempfile::tempfile()?);
            command
                .stdin(OwnedFd::from(theirs.try_clone()?))
                .stdout(OwnedFd::from(theirs))
                .stderr(log.try_clone()?);
            ours.set_nonblocking(true)?;
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder
                .initial_stream_window_size(8 << 20)
                .initial_connection_window_size(32 << 20)
                .max_frame_size(1 << 20);
            let stream = TokioIo::new(tokio::net::UnixStream::from_std(ours)?);
            let (sender, connection) = builder.handshake(stream).await.map_err(std::io::Error::other)?;
            let child = command.spawn()?;
            tokio::spawn(connection);
            Ok(Self { child, sender, log, secrets })
        };
        RUNTIME.block_on(start).map_err(|error: std::io::Error| {
            ErrorKind::Host.error(format!(
                "cannot run rclone for {}: {error}; is the package rclone installed?",
                target.place
            ))
        })
    }

    pub(super) async fn send(&self, request: Request<Bytes>) -> hyper::Result<Response<Incoming>> {
        self.sender.clone().send_request(request.map(Full::new)).await
    }

    pub(super) fn has_ended(&self) -> bool {
        self.sender.is_closed()
    }

    /// The end of the log.
    pub(super) fn mark(&self) -> u64 {
        self.log.metadata().map_or(0, |metadata| metadata.len())
    }

    /// The last fault in the log after a mark. rclone responds with status 404 or 500 whatever the cause.
    pub(super) fn fault_since(&self, mark: u64, has_worked: bool) -> Option<(ErrorKind, String)> {
        let (end, has_ended) = (self.mark(), self.has_ended());
        let start = if has_ended { 0 } else { mark }.max(end.saturating_sub(TAIL_BYTES));
        let mut tail = vec![0; end.saturating_sub(start) as usize];
        self.log.read_exact_at(&mut tail, start).ok()?;
        let tail = String::from_utf8_lossy(&tail);
        // A message can have several lines.
        let message = match tail.rsplit_once("ERROR : ") {
            Some((_, message)) => message,
            None => tail.lines().last().filter(|_| has_ended)?,
        };
        let message =
            self.secrets.iter().fold(message.to_owned(), |text, secret| text.replace(secret, "(secret)"));
        let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
        let lower = message.to_lowercase();
        if lower.contains("directory not found") || lower.contains("object not found") {
            return None;
        }
        // rclone 1.60 logs only this type for any error response to a listing.
        if message.contains("&s3err.RequestFailure") {
            let kind = if has_worked { ErrorKind::Unreachable } else { ErrorKind::Denied };
            return Some((kind, "the S3 server rejects the request".to_owned()));
        }
        let kind =
            FAULTS.iter().find(|(words, _)| lower.contains(words)).map_or(ErrorKind::Unreachable, |it| it.1);
        Some((kind, format!("rclone: {message:.400}")))
    }
}

impl Drop for Rclone {
    fn drop(&mut self) {
        let _ = self.child.kill();
        // A process that waits for a dead device does not exit.
        RUNTIME.block_on(async {
            for _ in 0..500 {
                if !matches!(self.child.try_wait(), Ok(None)) {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        });
    }
}

/// The region in an endpoint such as `https://s3.eu-west-1.amazonaws.com`, which is part of every signature.
fn region(endpoint: &str) -> &str {
    let host = endpoint.split_once("://").map_or(endpoint, |(_, host)| host);
    match host.split('.').collect::<Vec<_>>()[..] {
        ["s3", region, "amazonaws" | "backblazeb2" | "wasabisys" | "scw", _] => region,
        _ => "",
    }
}

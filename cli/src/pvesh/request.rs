//! Calls a route, and follows the task that it starts.

use std::{
    io::{self, Write as _},
    path::Path,
};

use quorate_daemon::NodeConfig;
use quorate_proto::task::v1::{LogLine, StopTaskRequest, TaskState, WatchTaskRequest};
use quorate_rest::{Backend, Error, Method, Result, Upload, call, routes_at};
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};

use super::arguments::Parameters;
use crate::{
    client::Client,
    output::printable,
    task::{tasks, watch},
};

/// The result of a call. If that is a task, it has succeeded.
pub(super) async fn send(
    client: &Client,
    method: &Method,
    path: &str,
    mut parameters: Parameters,
    shows_log: bool,
) -> Result<Value> {
    let node = NodeConfig::load(&client.root()).map_err(|error| Error::failed(error.to_string()))?.name;
    let backend = Backend::local(node.as_str(), client.channel());
    let is_upload = routes_at(path).iter().any(|route| route.method == *method && route.is_upload);
    let upload = if is_upload { Some(open(&mut parameters).await?) } else { None };
    let data = call(backend.clone(), method, path, parameters, upload).await?.data;
    if let Some(upid) = data.as_str().filter(|text| *method != Method::GET && text.starts_with("UPID:")) {
        let mut interrupts =
            signal(SignalKind::interrupt()).map_err(|error| Error::failed(error.to_string()))?;
        let cancel = async {
            interrupts.recv().await;
            tasks(client).stop_task(StopTaskRequest { upid: upid.into() }).await?;
            interrupts.recv().await;
            Err::<bool, _>(Error::failed("interrupted; the task is still being cancelled"))
        };
        let has_succeeded = tokio::select! {
            ended = follow(client, upid, shows_log) => ended?,
            interrupted = cancel => interrupted?,
        };
        if !has_succeeded {
            // The route has the exit status in the words that scripts match.
            let path = format!("/nodes/localhost/tasks/{upid}/status");
            let status = call(backend, &Method::GET, &path, Vec::new(), None).await?.data;
            return Err(Error::failed(status["exitstatus"].as_str().unwrap_or("the task failed")));
        }
    }
    Ok(data)
}

/// Opens the file `tmpfilename`, or else `filename`. It is stored under the last component of `filename`.
async fn open(parameters: &mut Parameters) -> Result<Upload> {
    let mut take =
        |name: &str| parameters.iter().position(|(key, _)| key == name).map(|at| parameters.remove(at).1);
    let filename =
        take("filename").ok_or_else(|| Error::param("filename", "the file to upload is required"))?;
    let path = take("tmpfilename").unwrap_or(filename.clone());
    let file = tokio::fs::File::open(&path).await;
    let file = file.map_err(|error| Error::param("filename", format!("cannot read {path}: {error}")))?;
    let name = Path::new(&filename).file_name().unwrap_or_default();
    Ok(Upload::from_file(name.to_string_lossy().into_owned(), file))
}

/// Waits for the end of a task, and returns whether it succeeded.
async fn follow(client: &Client, upid: &str, shows_log: bool) -> Result<bool> {
    let print = |line: &LogLine| {
        if shows_log {
            // A closed pipe must not abandon the task.
            let _ = writeln!(io::stdout().lock(), "{}", printable(&line.text));
        }
        Ok::<_, Error>(())
    };
    let task = watch(client, WatchTaskRequest { upid: upid.into(), start: 0 }, true, print).await;
    let task =
        task.map_err(|error| error.headline("lost contact with the task; check 'pvenode task list'"))?;
    Ok(task.state() == TaskState::Succeeded)
}

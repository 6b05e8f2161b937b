//! The commands of the QEMU guest agent. Source: QEMU, `docs/interop/qemu-ga-ref`.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_proto::guest::v1::CallAgentRequest;
use serde_json::{Value, json};

use super::{VM, guests};
use crate::{
    Context, Error, Param, Result, Route,
    reply::{flag, object},
};

/// The most bytes of a file in one reply. In base64, they fit into one reply of the agent.
const READ_BYTES_MAX: usize = 2 << 20;
/// Agent commands without arguments that only read, without their prefix `guest-`.
const QUERIES: [&str; 11] = [
    "info",
    "get-fsinfo",
    "get-host-name",
    "get-memory-block-info",
    "get-memory-blocks",
    "get-osinfo",
    "get-time",
    "get-timezone",
    "get-users",
    "get-vcpus",
    "network-get-interfaces",
];
/// Those that are called with POST.
const ACTIONS: [&str; 9] = [
    "ping",
    "fsfreeze-freeze",
    "fsfreeze-status",
    "fsfreeze-thaw",
    "fstrim",
    "shutdown",
    "suspend-disk",
    "suspend-hybrid",
    "suspend-ram",
];

pub(super) fn routes() -> Vec<Route> {
    let file = || Param::string("file").required().describe("The path in the guest.");
    let path = |command: &str| VM.path(&format!("/agent/{command}"));
    let summary = |command: &str| format!("Send guest-{command} to the guest agent.");
    let mut routes = vec![
        Route::post(path("exec"), "Start a program through the guest agent.", exec).params([
            Param::array("command").required().describe("The program and its arguments."),
            Param::string("input-data").describe("Its standard input."),
        ]),
        Route::get(path("exec-status"), "Get the state and the output of a program.", exec_status)
            .params([Param::integer("pid").required()]),
        Route::get(path("file-read"), "Read a file in the guest.", read_file).params([
            file(),
            Param::integer("offset").min(0).describe("Bytes to skip."),
            Param::integer("count").min(1).describe("Bytes to read; a reply has at most 2 MiB of them."),
            Param::boolean("decode").describe("With 0, the content is in base64. Default: 1."),
        ]),
        Route::post(path("file-write"), "Replace the content of a file in the guest.", write_file).params([
            file(),
            Param::string("content").required(),
            Param::boolean("encode").describe("With 0, the content is in base64. Default: 1."),
        ]),
        Route::post(path("set-user-password"), "Set the password of a user in the guest.", set_password)
            .params([
                Param::string("username").required(),
                Param::string("password").required().describe("From 5 to 1,024 bytes."),
                Param::boolean("crypted").describe("The password is a hash of crypt(3)."),
            ]),
        Route::post(VM.path("/agent"), "Send a command without arguments to the guest agent.", named)
            .params([Param::choice("command", &[&QUERIES[..], &ACTIONS[..]].concat()).required()]),
    ];
    routes.extend(
        QUERIES.map(|command| Route::get(path(command), summary(command), move |c| simple(c, command))),
    );
    routes.extend(
        ACTIONS.map(|command| Route::post(path(command), summary(command), move |c| simple(c, command))),
    );
    routes
}

async fn call_agent(c: &Context, command: &str, arguments: Value) -> Result<Value> {
    let request = CallAgentRequest {
        vmid: c.vmid(),
        command: format!("guest-{command}"),
        arguments: arguments.to_string(),
    };
    let result = guests(c).call_agent(request).await?.into_inner().result;
    serde_json::from_str(&result).map_err(|_| malformed())
}

async fn simple(c: Context, command: &str) -> Result<Value> {
    let result = call_agent(&c, command, json!({})).await?;
    Ok(json!({ "result": result }))
}

async fn exec(c: Context) -> Result<Value> {
    let words = c.list("command");
    let (program, rest) = words.split_first().ok_or_else(|| Error::param("command", "expected a program"))?;
    let input = c.str("input-data").map(|text| STANDARD.encode(text));
    let arguments =
        object(json!({ "path": program, "arg": rest, "input-data": input, "capture-output": true }));
    let started = call_agent(&c, "exec", arguments).await?;
    Ok(json!({ "pid": started["pid"].as_i64() }))
}

async fn exec_status(c: Context) -> Result<Value> {
    let arguments = json!({ "pid": c.int("pid") });
    let status = call_agent(&c, "exec-status", arguments).await?;
    let text =
        |key: &str| Some(String::from_utf8_lossy(&STANDARD.decode(status[key].as_str()?).ok()?).into_owned());
    let is = |key: &str| status[key].as_bool().map(flag);
    Ok(object(json!({
        "exited": is("exited").unwrap_or(0),
        "exitcode": status["exitcode"].as_i64(),
        "signal": status["signal"].as_i64(),
        "out-data": text("out-data"),
        "err-data": text("err-data"),
        "out-truncated": is("out-truncated"),
        "err-truncated": is("err-truncated"),
    })))
}

async fn named(c: Context) -> Result<Value> {
    let command = c.text("command");
    simple(c, &command).await
}

fn malformed() -> Error {
    Error::failed("the reply of the guest agent is malformed")
}

/// Opens `file` at `offset`, runs one command on it and closes it, even if the client disconnects.
async fn on_file(
    c: Context,
    mode: &'static str,
    command: &'static str,
    mut arguments: Value,
) -> Result<Value> {
    let work = async move {
        let opened = call_agent(&c, "file-open", json!({ "path": c.text("file"), "mode": mode })).await?;
        let handle = opened.as_i64().ok_or_else(malformed)?;
        arguments["handle"] = handle.into();
        let run = async {
            if let Some(offset) = c.int("offset").filter(|offset| *offset > 0) {
                call_agent(&c, "file-seek", json!({ "handle": handle, "offset": offset, "whence": "set" }))
                    .await?;
            }
            call_agent(&c, command, arguments).await
        };
        let result = run.await;
        // The close flushes, so it reports a full disk.
        let closed = call_agent(&c, "file-close", json!({ "handle": handle })).await;
        result.and_then(|reply| closed.map(|_| reply))
    };
    let work = tracing::Instrument::in_current_span(work);
    tokio::spawn(work).await.map_err(|error| Error::failed(error.to_string()))?
}

async fn read_file(c: Context) -> Result<Value> {
    let count = c.uint::<usize>("count")?.unwrap_or(READ_BYTES_MAX).min(READ_BYTES_MAX);
    // One more byte shows whether the file continues.
    let reply = on_file(c.clone(), "rb", "file-read", json!({ "count": count + 1 })).await?;
    let mut bytes =
        STANDARD.decode(reply["buf-b64"].as_str().unwrap_or_default()).map_err(|_| malformed())?;
    let truncated = (bytes.len() > count).then_some(1);
    bytes.truncate(count);
    let content = match c.bool("decode") {
        Some(false) => STANDARD.encode(&bytes),
        _ => String::from_utf8_lossy(&bytes).into_owned(),
    };
    Ok(object(json!({ "content": content, "bytes-read": bytes.len(), "truncated": truncated })))
}

async fn write_file(c: Context) -> Result<Value> {
    let mut bytes = c.text("content").into_bytes();
    // Opening the file empties it, so the content is validated first.
    if c.bool("encode") == Some(false) {
        bytes.retain(|byte| !byte.is_ascii_whitespace());
        bytes =
            STANDARD.decode(&bytes).map_err(|_| Error::param("content", "expected base64 with encode=0"))?;
    }
    let reply = on_file(c, "wb", "file-write", json!({ "buf-b64": STANDARD.encode(&bytes) })).await?;
    if reply["count"] != bytes.len() {
        return Err(Error::failed("the guest agent wrote only a part of the file"));
    }
    Ok(Value::Null)
}

async fn set_password(c: Context) -> Result<Value> {
    let password = c.text("password");
    if !(5..=1024).contains(&password.len()) {
        return Err(Error::param("password", "expected 5 to 1,024 bytes"));
    }
    let arguments = json!({ "username": c.text("username"), "password": STANDARD.encode(password), "crypted": c.flag("crypted") });
    let result = call_agent(&c, "set-user-password", arguments).await?;
    Ok(json!({ "result": result }))
}

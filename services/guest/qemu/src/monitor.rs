//! `qm monitor` and `SendKey`: passes HMP and QMP commands and key presses to a running VM.

use guestd_volumes::Error as VolumeError;
use serde_json::{Value, json};

use crate::{error::Error, qmp, vm::Vm};

/// The longest key combination.
const KEY_BYTES_MAX: usize = 128;

/// Runs an HMP command line.
pub async fn human_monitor(vm: &Vm, line: &str) -> Result<String, Error> {
    let output = vm.execute("human-monitor-command", json!({ "command-line": line })).await?;
    Ok(output.as_str().unwrap_or_default().to_owned())
}

/// Presses keys together: QEMU's key names or hexadecimal codes, joined by `-`.
pub async fn send_key(vm: &Vm, keys: &str) -> Result<(), Error> {
    let invalid = |reason: String| Error::from(VolumeError::InvalidField { field: "key", reason });
    if keys.len() > KEY_BYTES_MAX {
        return Err(invalid(format!("expected at most {KEY_BYTES_MAX} bytes, such as ctrl-alt-delete")));
    }
    let key = |name: &str| match name.strip_prefix("0x").and_then(|hex| u8::from_str_radix(hex, 16).ok()) {
        Some(code) => json!({ "type": "number", "data": code }),
        None => json!({ "type": "qcode", "data": if name == "<" { "less" } else { name } }),
    };
    let keys: Vec<Value> = keys.trim().split('-').map(key).collect();
    match vm.execute("send-key", json!({ "keys": keys })).await {
        Err(Error::Qmp { source: qmp::QmpError::Rejected { source, .. }, .. }) => {
            Err(invalid(source.description))
        }
        sent => sent.map(drop),
    }
}

/// Runs a QMP command given as JSON.
pub async fn qmp_monitor(vm: &Vm, text: &str) -> Result<String, Error> {
    let invalid =
        |reason: &str| Error::from(VolumeError::InvalidField { field: "qmp", reason: reason.to_owned() });
    let command: Value = serde_json::from_str(text).map_err(|_| invalid("invalid JSON"))?;
    // `exec-oob` uses the second socket, so it works while another command hangs.
    let (name, oob) = match (command["execute"].as_str(), command["exec-oob"].as_str()) {
        (Some(name), _) => (name, false),
        (None, Some(name)) => (name, true),
        (None, None) => return Err(invalid("expected an object with 'execute'")),
    };
    let connection = if oob { &vm.oob } else { &vm.qmp };
    let response = connection.execute(name, command["arguments"].clone(), oob, qmp::COMMAND_TIMEOUT).await;
    match response {
        Ok(value) => Ok(value.to_string()),
        Err(qmp::QmpError::Rejected { source, .. }) => Err(Error::MonitorRejected(source.description)),
        Err(source) => Err(Error::qmp(vm.vmid)(source)),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use guestd_host::process::Process;
    use quorate_formats::guest::runtime::RuntimeFiles;
    use quorate_types::Vmid;
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::UnixListener,
    };

    use super::*;
    use crate::vm::RunState;

    /// A control socket of a QEMU that hangs in all commands but these.
    fn fake_qmp_socket(socket: &std::path::Path, known: &'static [&str]) {
        let listener = UnixListener::bind(socket).unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let (reader, mut writer) = stream.split();
            let greeting = json!({ "QMP": { "version": {}, "capabilities": ["oob"] } });
            writer.write_all(format!("{greeting}\n").as_bytes()).await.unwrap();
            let mut lines = BufReader::new(reader).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                let request: Value = serde_json::from_str(&line).unwrap();
                let name = request["execute"].as_str().or(request["exec-oob"].as_str()).unwrap();
                if known.contains(&name) {
                    let response = json!({ "return": { "status": "running" }, "id": request["id"] });
                    writer.write_all(format!("{response}\n").as_bytes()).await.unwrap();
                }
            }
        });
    }

    #[tokio::test]
    async fn a_command_out_of_band_gets_through_to_a_qemu_that_hangs_in_another_one() {
        let directory = tempfile::tempdir().unwrap();
        let files = RuntimeFiles(directory.path());
        fake_qmp_socket(&files.qmp(), &["qmp_capabilities", "query-status"]);
        fake_qmp_socket(&files.oob(), &["qmp_capabilities", "yank"]);
        std::fs::write(files.pid(), std::process::id().to_string()).unwrap();
        let process = Process::from_pid_file(&files.pid(), &std::env::args().next().unwrap()).unwrap();
        let vmid = Vmid::try_from(100).unwrap();
        let vm = Vm::attach(vmid, directory.path().to_owned(), process, RunState::default());
        let vm = vm.await.unwrap();

        let yank = qmp_monitor(&vm, r#"{"exec-oob": "yank", "arguments": {"instances": []}}"#);
        let output = tokio::time::timeout(Duration::from_secs(10), yank).await;

        assert!(output.expect("it does not wait for the other one").unwrap().contains("status"));
    }
}

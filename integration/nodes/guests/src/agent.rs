//! A client of the QEMU guest agent. Protocol: QEMU's `docs/interop/qemu-ga-ref`.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use playground::Node;
use rustix::process::{Pid, setpriority_process};
use serde_json::{Value, json};
use test_support::wait::poll;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::UnixStream,
    time::timeout,
};

/// Deadline of a request or a script. It covers a whole boot under emulation on a loaded host.
pub const DEADLINE: Duration = Duration::from_secs(900);

/// Gives a VM about one core beside the daemons of other tests. With a small share, an emulated Linux spends its time on timer
/// interrupts and boots many times slower. The scheduler does this by itself only with autogroups, which a CPU cgroup turns off.
fn raise_priority(directory: &Path) {
    let pid = fs::read_to_string(directory.join("pid")).expect("QEMU has written its PID");
    for thread in fs::read_dir(format!("/proc/{}/task", pid.trim())).expect("QEMU runs").flatten() {
        let thread = thread.file_name().to_string_lossy().parse().ok().and_then(Pid::from_raw);
        // This needs root, and the thread may have exited.
        _ = setpriority_process(Some(thread.expect("a thread ID")), -10);
    }
}

/// A connection to the agent of a VM with `agent: 1`. QEMU serves one at a time, so drop it before guestd needs the agent.
#[derive(Debug)]
pub struct Agent {
    stream: BufReader<UnixStream>,
    /// The VM's runtime directory.
    directory: PathBuf,
}

impl Agent {
    /// Connects to a running VM and waits until its agent responds.
    pub async fn connect(node: &Node, vmid: &str) -> Self {
        let directory = node.root().run_dir().join("guests").join(vmid);
        raise_priority(&directory);
        let socket = directory.join("qga.sock");
        let stream = UnixStream::connect(&socket).await;
        let stream = stream.unwrap_or_else(|error| panic!("cannot connect to {}: {error}", socket.display()));
        let mut agent = Self { stream: BufReader::new(stream), directory };
        // QEMU leaves the request in the socket until the agent opens its port.
        agent.call("guest-ping", json!({})).await;
        agent
    }

    /// Runs a command of the agent, which must succeed, and returns its result.
    pub async fn call(&mut self, command: &str, arguments: Value) -> Value {
        let id: u32 = rand::random();
        let request = json!({ "execute": command, "arguments": arguments, "id": id });
        match timeout(DEADLINE, self.exchange(&request)).await {
            Ok(Ok(mut response)) if response.get("return").is_some() => response["return"].take(),
            Ok(Ok(response)) => self.fail(&format!("{request} failed: {response}")),
            Ok(Err(error)) => self.fail(&format!("{request} failed: {error}")),
            Err(_) => self.fail(&format!("no response to {request} within {DEADLINE:?}")),
        }
    }

    async fn exchange(&mut self, request: &Value) -> std::io::Result<Value> {
        self.stream.write_all(format!("{request}\n").as_bytes()).await?;
        loop {
            let mut line = Vec::new();
            if self.stream.read_until(b'\n', &mut line).await? == 0 {
                return Err(std::io::ErrorKind::UnexpectedEof.into());
            }
            // The port can still hold responses to an earlier connection.
            let response: Value = serde_json::from_slice(&line).unwrap_or_default();
            if response["id"] == request["id"] {
                return Ok(response);
            }
        }
    }

    /// Runs a script as root with `sh -eu`, which must succeed, and returns its standard output, trimmed.
    pub async fn sh(&mut self, script: &str) -> String {
        let arguments = json!({ "path": "/bin/sh", "arg": ["-euc", script], "capture-output": true });
        let process = self.call("guest-exec", arguments).await;
        let exited = poll("the script to exit", DEADLINE, async || {
            let status = self.call("guest-exec-status", json!({ "pid": process["pid"] })).await;
            if status["exited"] == true {
                return Ok(status);
            }
            // Each request takes CPU time from the script in an emulated guest.
            tokio::time::sleep(Duration::from_millis(100)).await;
            Err(status)
        });
        let Ok(status) = exited.await else {
            self.fail(&format!("still running after {DEADLINE:?}: {script}"))
        };
        let [stdout, stderr] = ["out-data", "err-data"].map(|key| {
            let bytes =
                STANDARD.decode(status[key].as_str().unwrap_or_default()).expect("the agent sends base64");
            String::from_utf8_lossy(&bytes).trim().to_owned()
        });
        if status["exitcode"] != 0 {
            let (code, signal) = (&status["exitcode"], &status["signal"]);
            self.fail(&format!("{script}\nexit code {code}, signal {signal}\n{stdout}\n{stderr}"));
        }
        stdout
    }

    fn fail(&self, message: &str) -> ! {
        let console = fs::read(self.directory.join("serial.log")).unwrap_or_default();
        panic!("guest agent: {message}\nconsole:\n{}", String::from_utf8_lossy(&console));
    }
}

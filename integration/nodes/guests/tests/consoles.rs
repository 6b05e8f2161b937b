//! A web session's view of a container's console, for the tests of containers. `integration/clients/python` tests the consoles of VMs.

use std::time::Duration;

use playground::Node;
use quorate_daemon::{
    caller::{ACCESS_HEADER, PUBLIC},
    client::socket_channel,
    status,
};
use quorate_proto::guest::v1::{
    Console, OpenConsoleRequest, OpenConsoleResponse, TerminalSize,
    console_service_client::ConsoleServiceClient,
};
use tokio::{sync::mpsc, time::timeout};
use tonic::{Request, Status, Streaming, codegen::tokio_stream::wrappers::ReceiverStream};

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Terminal {
    input: mpsc::Sender<OpenConsoleRequest>,
    output: Streaming<OpenConsoleResponse>,
}

fn reason(error: &Status) -> String {
    status::reason(error).map_or_else(|| error.to_string(), |info| info.reason)
}

impl Terminal {
    /// Opens the console as gatewayd does for a session; the error is the reason code.
    pub(crate) async fn open(node: &Node, vmid: u32) -> Result<Self, String> {
        let (input, requests) = mpsc::channel(1);
        let first = OpenConsoleRequest { vmid, console: Console::Container.into(), ..Default::default() };
        input.send(first).await.expect("the receiver exists");
        let mut request = Request::new(ReceiverStream::new(requests));
        request.metadata_mut().insert(ACCESS_HEADER, PUBLIC.parse().expect("it is ASCII"));
        let mut consoles = ConsoleServiceClient::new(socket_channel(node.root().socket("guestd")));
        let output = consoles.open_console(request).await.map_err(|error| reason(&error))?.into_inner();
        Ok(Self { input, output })
    }

    pub(crate) async fn resize(&self, rows: u32, columns: u32) {
        let request = OpenConsoleRequest { size: Some(TerminalSize { rows, columns }), ..Default::default() };
        self.input.send(request).await.expect("the console is open");
    }

    /// Types `text`, and waits for `expected` in the output.
    pub(crate) async fn exchange(&mut self, text: &'static str, expected: &str) {
        let request = OpenConsoleRequest { data: text.into(), ..Default::default() };
        self.input.send(request).await.expect("the console is open");
        let mut seen = String::new();
        while !seen.contains(expected) {
            match timeout(TIMEOUT, self.output.message()).await {
                Ok(Ok(Some(response))) => seen.push_str(&String::from_utf8_lossy(&response.data)),
                other => panic!("expected {expected:?} after {seen:?}: {other:?}"),
            }
        }
    }

    /// The reason code with which the stream ends.
    pub(crate) async fn end(mut self) -> Option<String> {
        loop {
            match timeout(TIMEOUT, self.output.message()).await.expect("the stream ends") {
                Ok(Some(_)) => {}
                other => return other.err().as_ref().map(reason),
            }
        }
    }
}

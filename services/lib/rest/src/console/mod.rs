//! Relays a WebSocket to `ConsoleService.OpenConsole`.
//!
//! | file | holds |
//! |---|---|
//! | `client.rs` | the WebSocket as a byte stream: timeouts and close codes |
//! | `rfb.rs` | the handshakes of a display, with the client and with QEMU |
//! | `terminal.rs` | the login and the input frames of a terminal |

mod client;
mod rfb;
mod terminal;

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::guest::v1::{
    Console, OpenConsoleRequest, OpenConsoleResponse, console_service_client::ConsoleServiceClient,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use self::client::{Client, End};
use crate::{Channel, server::upgrade::Socket};

/// The time for the client to authenticate and for the console to open.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// Messages that wait for a slow guest; then the client is no longer read.
const INPUT_CAPACITY: usize = 2;

/// A console whose ticket is verified.
pub(crate) struct Session {
    /// The channel, with the client's credentials.
    pub(crate) channel: Channel,
    pub(crate) vmid: u32,
    pub(crate) console: Console,
    pub(crate) user: String,
    pub(crate) ticket: String,
    pub(crate) password: String,
}

/// The gRPC stream.
struct Guest {
    input: mpsc::Sender<OpenConsoleRequest>,
    output: Streaming<OpenConsoleResponse>,
}

impl Guest {
    async fn send(&mut self, data: Bytes) {
        // The output reports why the stream has ended.
        let _ = self.input.send(OpenConsoleRequest { data, ..OpenConsoleRequest::default() }).await;
    }
}

impl Session {
    /// Runs until either side closes, and tells the client why.
    pub(crate) async fn serve(self, socket: Socket) {
        let mut client = Client::new(socket);
        let end = match tokio::time::timeout(HANDSHAKE_TIMEOUT, self.connect(&mut client)).await {
            Ok(Ok(guest)) => relay(&mut client, guest, self.console == Console::Display).await,
            Ok(Err(end)) => end,
            Err(_) => End::Violation("the handshake timed out"),
        };
        client.close(end).await;
    }

    async fn connect(&self, client: &mut Client) -> Result<Guest, End> {
        if self.console == Console::Display {
            rfb::authenticate(client, &self.password).await?;
            let mut guest = self.open().await?;
            rfb::connect(&mut guest).await?;
            client.output.send(Bytes::from_static(rfb::SUCCESS)).await?;
            return Ok(guest);
        }
        terminal::authenticate(&mut client.input, &self.user, &self.ticket).await?;
        let guest = self.open().await?;
        client.output.send(Bytes::from_static(b"OK")).await?;
        Ok(guest)
    }

    async fn open(&self) -> Result<Guest, End> {
        let (input, requests) = mpsc::channel(INPUT_CAPACITY);
        let first =
            OpenConsoleRequest { vmid: self.vmid, console: self.console.into(), ..Default::default() };
        let _ = input.try_send(first);
        let mut consoles = ConsoleServiceClient::new(self.channel.clone());
        let output = consoles.open_console(ReceiverStream::new(requests)).await?.into_inner();
        Ok(Guest { input, output })
    }
}

/// Copies both directions independently, until one of them ends.
async fn relay(client: &mut Client, Guest { input, mut output }: Guest, is_display: bool) -> End {
    let Client { input: from_client, output: to_client } = client;
    let receive = async {
        loop {
            let buffer = &mut from_client.buffer;
            let request = if is_display {
                let data = buffer.split().freeze();
                (!data.is_empty()).then(|| OpenConsoleRequest { data, ..OpenConsoleRequest::default() })
            } else {
                terminal::parse(buffer).map_err(End::Violation)?
            };
            match request {
                Some(request) => drop(input.send(request).await),
                None => from_client.receive().await?,
            }
        }
    };
    let send = async {
        let mut pings = tokio::time::interval(PING_INTERVAL);
        loop {
            tokio::select! {
                message = output.message() => to_client.send(message?.ok_or(End::Closed)?.data).await?,
                _ = pings.tick() => to_client.ping().await?,
            }
        }
    };
    let Err::<std::convert::Infallible, End>(end) = tokio::select! {
        ended = receive => ended,
        ended = send => ended,
    };
    end
}

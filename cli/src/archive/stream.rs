//! `vzdump --stdout`, and restores from standard input.

use std::{
    fs::File,
    io::{self, IsTerminal as _, Read as _},
    os::fd::AsFd as _,
};

use quorate_proto::guest::v1::{
    self as api, archive_service_client::ArchiveServiceClient, task_event::Event,
};
use tokio::{io::AsyncWriteExt as _, sync::mpsc};
use tokio_stream::{StreamExt as _, wrappers::ReceiverStream};

use super::{follow, follow::warning};
use crate::{
    client::Client,
    error::Error,
    output::{Output, remark, warn},
};

/// The name of standard input as an archive.
pub(crate) const STDIN: &str = "-";
const CHUNK_BYTES: usize = 256 << 10;
/// The chunks that are read ahead.
const CAPACITY: usize = 4;

fn idle_timeout_ms(client: &Client) -> u64 {
    client.timeout().map_or(0, crate::time::millis)
}

/// Writes a guest's archive to standard output, and its log to standard error.
pub(super) async fn dump(
    client: &Client,
    request: api::DumpGuestRequest,
    is_quiet: bool,
) -> Result<(), Error> {
    if io::stdout().is_terminal() {
        let problem = "--stdout: standard output is a terminal; redirect it, and run ssh without -t";
        return Err(Error::invalid(problem));
    }
    // Unlike that of other output, a broken pipe is a failure.
    let failed = |error: io::Error| Error::Transfer {
        from: "the archive".to_owned(),
        to: "standard output".to_owned(),
        reason: error.to_string(),
    };
    let mut stdout =
        tokio::fs::File::from(File::from(io::stdout().as_fd().try_clone_to_owned().map_err(failed)?));
    let request =
        api::DumpGuestRequest { streamed: true, idle_timeout_ms: idle_timeout_ms(client), ..request };
    let mut responses = ArchiveServiceClient::new(client.channel()).dump_guest(request).await?.into_inner();
    while let Some(response) = responses.message().await? {
        stdout.write_all(&response.data).await.map_err(failed)?;
        if let Some(Event::Message(message)) = response.event.and_then(|event| event.event) {
            match warning(&message) {
                Some(text) => warn(text),
                None if is_quiet => {}
                None => remark("INFO", &message),
            }
        }
        if response.archive.is_some() {
            stdout.flush().await.map_err(failed)?;
            let is_file = stdout.metadata().await.map_err(failed)?.is_file();
            return if is_file { stdout.sync_all().await.map_err(failed) } else { Ok(()) };
        }
    }
    Err(Error::Incomplete("the backup"))
}

/// Restores a guest from standard input.
pub(crate) async fn restore(
    client: &Client,
    kind: api::GuestType,
    options: api::RestoreRequest,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    if io::stdin().is_terminal() {
        return Err(Error::invalid("standard input is a terminal; pipe the archive into it"));
    }
    let (vmid, (sender, mut chunks)) = (options.vmid, mpsc::channel(CAPACITY));
    std::thread::spawn(move || {
        // The node then finds the archive truncated.
        read_stdin(&sender)
            .inspect_err(|error| remark("error", &format!("cannot read standard input: {error}")))
    });
    // The task begins with the first bytes, as the source may first wait for a password or a lock.
    let first = api::RestoreStreamRequest {
        options: Some(api::RestoreRequest { archive: String::new(), ..options }),
        r#type: kind.into(),
        idle_timeout_ms: idle_timeout_ms(client),
        ..chunks.recv().await.unwrap_or_default()
    };
    let messages = tokio_stream::once(first).chain(ReceiverStream::new(chunks));
    let responses = ArchiveServiceClient::new(client.channel()).restore_stream(messages).await?.into_inner();
    let read = |response: api::RestoreStreamResponse| (response.event, (response.vmid != 0).then_some(()));
    // This restore does not outlive the command.
    let result = follow(client, vmid, responses, read, out).await;
    result.map_err(|error| if error.is_broken_pipe() { Error::Incomplete("the restore") } else { error })
}

fn read_stdin(chunks: &mpsc::Sender<api::RestoreStreamRequest>) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let data = match io::stdin().read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => bytes::Bytes::copy_from_slice(&buffer[..read?]),
        };
        if data.is_empty()
            || chunks.blocking_send(api::RestoreStreamRequest { data, ..Default::default() }).is_err()
        {
            return Ok(());
        }
    }
}

//! Starts the worker and reads its messages.

use std::{marker::PhantomData, path::PathBuf, process::Stdio, time::Duration};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, ChildStdin, ChildStdout, Command},
    time::timeout,
};

use crate::{Error, ErrorKind, Event, Message, Operation, Request, Target};

/// The name under which `quorate-daemons` acts as the worker.
pub const PROGRAM: &str = "quorate-backup";
/// The longest message; a listing of 100,000 backups fits.
const LINE_MAX: u64 = 128 << 20;
/// How long [`Running::cancel`] waits. The worker gives up its cleanup earlier.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);

/// The executable of the worker.
#[derive(Debug, Clone)]
pub struct Worker {
    executable: PathBuf,
}

impl Default for Worker {
    /// The executable of this process, which must be `quorate-daemons`. It has the caller's version even after an upgrade.
    fn default() -> Self {
        Self::at("/proc/self/exe")
    }
}

impl Worker {
    /// The worker in this copy of `quorate-daemons`.
    pub fn at(executable: impl Into<PathBuf>) -> Self {
        Self { executable: executable.into() }
    }

    /// Runs an operation to its end. Dropping the future cancels it.
    ///
    /// # Errors
    /// The operation's.
    pub async fn run<O: Operation>(
        &self,
        target: &Target,
        operation: O,
        on_event: impl FnMut(Event),
    ) -> Result<O::Output, Error> {
        self.start(target, operation).await?.finish(on_event).await
    }

    /// Starts an operation.
    ///
    /// # Errors
    /// If the worker cannot be started.
    pub async fn start<O: Operation>(&self, target: &Target, operation: O) -> Result<Running<O>, Error> {
        let request = Request { target: target.clone(), operation: operation.into() };
        let mut line = serde_json::to_vec(&request).map_err(failed)?;
        line.push(b'\n');
        let mut command = Command::new(&self.executable);
        command.arg0(PROGRAM).process_group(0).env_remove("NOTIFY_SOCKET");
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map_err(failed)?;
        let (mut input, output) = child.stdin.take().zip(child.stdout.take()).expect("both are piped");
        input.write_all(&line).await.map_err(failed)?;
        let output = BufReader::new(output);
        Ok(Running { child, input, output, line: Vec::new(), result: None, _operation: PhantomData })
    }
}

/// A running operation. Dropping it cancels the operation without waiting for its end.
#[derive(Debug)]
pub struct Running<O> {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    line: Vec<u8>,
    result: Option<Result<serde_json::Value, Error>>,
    _operation: PhantomData<fn() -> O>,
}

impl<O: Operation> Running<O> {
    /// The worker's process ID, which is also that of its process group.
    #[must_use]
    pub fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// The next event, or `None` when the result is there. This is cancel safe.
    pub async fn event(&mut self) -> Option<Event> {
        if self.result.is_some() {
            return None;
        }
        let room = LINE_MAX.saturating_sub(self.line.len() as u64);
        let read = (&mut self.output).take(room).read_until(b'\n', &mut self.line).await;
        self.result = Some(match (read, serde_json::from_slice(&std::mem::take(&mut self.line))) {
            (Ok(_), Ok(Message::Event(event))) => return Some(event),
            (Ok(_), Ok(Message::Done(result))) => result,
            (Ok(_), Err(_)) => Err(failed("it has ended without a result; see the system log")),
            (Err(error), _) => Err(failed(error)),
        });
        None
    }

    /// Waits for the result.
    ///
    /// # Errors
    /// The operation's.
    pub async fn finish(mut self, mut on_event: impl FnMut(Event)) -> Result<O::Output, Error> {
        while let Some(event) = self.event().await {
            on_event(event);
        }
        serde_json::from_value(self.result.take().expect("the events end with the result")?).map_err(failed)
    }

    /// Cancels the operation, and waits until it no longer uses the caller's exports and directories.
    pub async fn cancel(mut self) {
        let end = async {
            let _ = self.input.write_all(b"\n").await;
            while self.event().await.is_some() {}
        };
        let _ = timeout(CANCEL_TIMEOUT, end).await;
        // The worker has not been reaped, so its number is still that of its group.
        if let Some(group) = self.child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _ = kill_process_group(group, Signal::KILL);
        }
        let _ = timeout(CANCEL_TIMEOUT, self.child.wait()).await;
    }
}

fn failed(cause: impl std::fmt::Display) -> Error {
    ErrorKind::Host.error(format!("the backup worker failed: {cause}"))
}

//! `qm terminal`: the first serial port of a machine, as if a terminal hung on it.

use std::io::{self, Read as _, Write as _};

use quorate_proto::guest::v1::ConsoleRequest;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    client::Client,
    error::Error,
    output::{Output, note},
};

/// Ctrl-O, as in the original.
const ESCAPE: u8 = 0x0f;
/// What is typed ahead.
const AHEAD: usize = 16;

/// Connect to the first serial port of a VM. Press Ctrl-O to exit.
///
/// The VM needs a serial port (`qm set VMID --serial0 socket`) and a guest OS that uses it.
#[derive(Debug, clap::Args)]
pub(crate) struct TerminalArgs {
    /// VM ID
    vmid: u32,
    /// The port; only the first is supported
    #[arg(long = "iface", value_name = "PORT", value_parser = ["serial0"])]
    _iface: Option<String>,
}

/// The previous settings of a terminal that now passes every key on. Dropping this restores them.
pub(crate) struct Raw(Termios);

impl Raw {
    /// `None` if standard input is no terminal.
    pub(crate) fn begin() -> io::Result<Option<Self>> {
        let Ok(before) = tcgetattr(io::stdin()) else { return Ok(None) };
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Drain, &raw)?;
        Ok(Some(Self(before)))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        let _ = tcsetattr(io::stdin(), OptionalActions::Drain, &self.0);
    }
}

pub(super) async fn terminal(
    args: &TerminalArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let vmid = args.vmid;
    let (typed, keys) = mpsc::channel(AHEAD);
    let first = ConsoleRequest { vmid, data: Default::default() };
    // The first word says whose port it is.
    typed.send(first).await.map_err(|_| Error::Incomplete("the console session"))?;
    let mut answers = client.guests().console(ReceiverStream::new(keys)).await?.into_inner();
    let raw = Raw::begin()?;
    if raw.is_some() {
        note("press Ctrl-O to exit\r");
    }
    let (end, ended) = tokio::sync::oneshot::channel();
    // Nobody waits for a key that is never pressed: the process ends without this thread.
    std::thread::spawn(move || {
        pass_on(&typed);
        let _ = end.send(());
    });
    let printed = async {
        while let Some(answer) = answers.message().await? {
            out.raw(&answer.data)?;
        }
        Ok::<_, Error>(())
    };
    tokio::select! {
        printed = printed => printed?,
        _ = ended => {}
    }
    drop(raw);
    let _ = writeln!(io::stderr());
    Ok(())
}

/// Passes on what is typed, until Ctrl-O or the end.
fn pass_on(typed: &mpsc::Sender<ConsoleRequest>) {
    let mut buffer = [0; 256];
    while let Ok(read @ 1..) = io::stdin().lock().read(&mut buffer) {
        let keys = &buffer[..read];
        let end = keys.iter().position(|key| *key == ESCAPE);
        let data = keys[..end.unwrap_or(read)].to_vec().into();
        if typed.blocking_send(ConsoleRequest { vmid: 0, data }).is_err() || end.is_some() {
            return;
        }
    }
}

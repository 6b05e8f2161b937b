//! A second monitor of the QEMUs that guestd starts. It only listens: so Quorate's migrations are timed by the same events of
//! QEMU as those without it, and not by its own word.

use std::{path::Path, time::Duration};

use anyhow::Context as _;
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::{UnixListener, UnixStream},
    sync::watch,
};

use crate::qemu::{PATIENCE, timestamp};

/// When each of them happened last, since 1970.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Times {
    pub(super) begun: Duration,
    pub(super) stopped: Duration,
    /// The target has all memory.
    pub(super) arrived: Duration,
    pub(super) resumed: Duration,
}

pub(super) struct Witness(watch::Receiver<Times>);

impl Witness {
    /// Hears every QEMU that is started with `-qmp unix:SOCKET`.
    pub(super) fn listen(socket: &Path) -> anyhow::Result<Self> {
        let listener = UnixListener::bind(socket).context("is this playground a fresh one?")?;
        let (times, seen) = watch::channel(Times::default());
        tokio::spawn(async move {
            while let Ok((qemu, _)) = listener.accept().await {
                tokio::spawn(hear(qemu, times.clone()));
            }
        });
        Ok(Self(seen))
    }

    /// The times of the migration that was asked for at `asked`, since 1970.
    pub(super) async fn migration(&self, asked: Duration) -> anyhow::Result<Times> {
        let mut seen = self.0.clone();
        let whole = seen
            .wait_for(|times| [asked, times.begun, times.stopped, times.arrived, times.resumed].is_sorted());
        Ok(*tokio::time::timeout(PATIENCE, whole).await.context("QEMU has told of no migration")??)
    }
}

async fn hear(mut qemu: UnixStream, times: watch::Sender<Times>) -> anyhow::Result<()> {
    qemu.write_all(b"{\"execute\": \"qmp_capabilities\"}\n").await?;
    let mut lines = BufReader::new(qemu).lines();
    let mut completed = Duration::ZERO;
    while let Some(line) = lines.next_line().await? {
        let said: Value = serde_json::from_str(&line)?;
        let at = timestamp(&said);
        times.send_modify(|times| match said["event"].as_str() {
            // The target says so when it listens, the source after that.
            Some("MIGRATION") if said["data"]["status"] == "setup" => times.begun = times.begun.max(at),
            Some("STOP") => times.stopped = at,
            Some("MIGRATION") if said["data"]["status"] == "completed" => completed = at,
            Some("RESUME") => (times.arrived, times.resumed) = (completed, at),
            _ => {}
        });
    }
    Ok(())
}

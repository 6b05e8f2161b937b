//! Debian publishes no system container, so mmdebstrap(1) builds one from its packages, which apt verifies.
//!
//! The build has its own PID and mount namespaces, and writes to a tmpfs in them. However it ends, the kernel frees its processes,
//! mounts and files, so guestd never deletes a tree.

use std::{process::ExitStatus, sync::Arc};

use quorate_daemon::host_memory::HostMemory;
use quorate_proto::guest::v1::{DownloadContentResponse, NewFile};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader},
    process::Command,
    time::{Duration, sleep},
};

use super::{fetch, images::DEBIAN_SERVER};
use crate::{
    Contents, Error,
    content::{
        download::{CANCELLED, Report, drain, spawn_piped},
        incoming::Incoming,
        servers::Servers,
    },
};

/// The arguments of setpriv(1) before the script. With `slave`, the build does not keep a volume mounted that the host unmounts.
const LAUNCH: &str =
    "--pdeathsig KILL nice unshare --kill-child --pid --mount-proc --propagation slave --uts --ipc sh -c";
/// The size of the tmpfs.
const SPACE_MIB: u64 = 768;
/// The memory for it and for the processes.
const MEMORY_MIB: u64 = SPACE_MIB + 256;
const TIMEOUT_MINUTES: u64 = 60;
/// The most bytes of messages.
const MESSAGES_MAX: u64 = 4 << 20;

/// Builds and stores the template of a suite, unless `cancelled` completes first. The response has no checksum, as none is published.
pub(super) async fn store(
    contents: &Arc<Contents>,
    servers: &Servers,
    suite: &str,
    new: &NewFile,
    report: Report<'_>,
    cancelled: impl Future<Output = ()>,
) -> Result<DownloadContentResponse, Error> {
    let (mut incoming, _) = Incoming::begin(contents, new, &|_| Ok(())).await?;
    let (shortage, gone) = (incoming.watch_space(), incoming.failed(CANCELLED));
    let late = incoming.failed(format!("the build took more than {TIMEOUT_MINUTES} minutes"));
    let built = tokio::select! {
        built = build(contents, servers, suite, &mut incoming, report) => built,
        () = cancelled => Err(gone),
        () = sleep(Duration::from_secs(TIMEOUT_MINUTES * 60)) => Err(late),
        shortage = shortage => Err(shortage),
    };
    let (content, checksum) = incoming.finish(built.map(|()| String::new())).await?;
    let bytes = content.size_bytes;
    Ok(DownloadContentResponse { done_bytes: bytes, total_bytes: bytes, content: Some(content), checksum })
}

async fn build(
    contents: &Contents,
    servers: &Servers,
    suite: &str,
    incoming: &mut Incoming,
    report: Report<'_>,
) -> Result<(), Error> {
    // This reports an unreachable server sooner and more clearly than apt.
    fetch(contents, servers, &format!("{DEBIAN_SERVER}/debian/dists/{suite}/InRelease")).await?;
    if let Some(available) = HostMemory::read().map(|memory| memory.available_bytes >> 20)
        && available < MEMORY_MIB
    {
        return Err(incoming.failed(format!(
            "the build needs {MEMORY_MIB} MiB of memory, but only {available} MiB are available; stop a guest, or use another node"
        )));
    }
    quorate_task::log(format!("building {} from the signed packages on {DEBIAN_SERVER}", incoming.id()));
    report(0, 0);
    // The URLs may hold passwords, so they are not arguments.
    let url = servers.url(DEBIAN_SERVER)?;
    let mut command = Command::new("setpriv");
    command.args(LAUNCH.split(' ')).arg(include_str!("debian.sh")).current_dir("/").env_clear();
    command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("SPACE_MIB", SPACE_MIB.to_string());
    command.env("SUITE", suite).env("SERVER", &url);
    if let Some(proxy) = servers.fetch(&url).proxy {
        // apt needs the scheme.
        let proxy = if proxy.contains("://") { proxy.to_owned() } else { format!("http://{proxy}") };
        command.env("http_proxy", &proxy).env("https_proxy", &proxy);
    }
    let (mut child, _, archive, messages) =
        spawn_piped(&mut command).map_err(|error| incoming.failed(format!("cannot run setpriv: {error}")))?;
    let copy = async {
        drain(archive, incoming).await?;
        child.wait().await.map_err(|error| incoming.failed(error.to_string()))
    };
    let (exit, cause): (ExitStatus, _) =
        tokio::try_join!(copy, async { Ok::<_, Error>(log(messages).await) })?;
    if exit.success() {
        return Ok(());
    }
    Err(incoming.failed(format!("the build failed ({exit}; see the task log): {cause}")))
}

/// Copies messages to the task log. Returns the first error, or else the last line.
async fn log(messages: impl AsyncRead + Unpin) -> String {
    let mut lines = BufReader::new(messages.take(MESSAGES_MAX)).split(b'\n');
    let (mut error, mut last) = (None, String::new());
    while let Ok(Some(line)) = lines.next_segment().await {
        let line = String::from_utf8_lossy(&line);
        let words: Vec<&str> = line.split_whitespace().map(without_credentials).collect();
        last = words.join(" ").chars().filter(|letter| !letter.is_control()).take(300).collect();
        quorate_task::log(&last);
        error = error.or_else(|| last.strip_prefix("E: ").map(str::to_owned));
    }
    error.unwrap_or(last)
}

fn without_credentials(word: &str) -> &str {
    word.rsplit_once('@').filter(|(start, _)| start.contains("://")).map_or(word, |(_, rest)| rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_cause_is_the_first_error_without_passwords() {
        let messages =
            "I: running\nE: Failed to fetch http://me:secret@nas/a.deb  Hash Sum mismatch\r\nE: failed\n";
        assert_eq!(log(messages.as_bytes()).await, "Failed to fetch nas/a.deb Hash Sum mismatch");
        assert_eq!(log(&b"I: running\ntar: write error\n"[..]).await, "tar: write error");
    }
}

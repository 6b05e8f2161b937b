//! One virtiofsd beside QEMU for each [shared directory](guest_core::shared_directory). It outlives guestd, and exits with QEMU.

use std::{fs, path::Path, process::Stdio, time::Duration};

use guest_core::shared_directory::{self, MAPPINGS, SharedDirectory};
use guestd_host::{process::Process, scope::NewScope};
use guestd_volumes::{Error as VolumeError, Storages};
use quorate_formats::guest::VmConfig;
use quorate_program::is_installed;
use quorate_types::Vmid;

use crate::{error::Error, launch::START_TIMEOUT};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long virtiofsd may take to finish its last writes, and then to die.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

fn find_program() -> Result<&'static str, String> {
    let found = ["/usr/libexec/virtiofsd", "virtiofsd"].into_iter().find(|name| is_installed(name));
    found.ok_or_else(|| "virtiofsd is missing; install the package virtiofsd".to_owned())
}

/// The argument by which a virtiofsd is recognized.
fn mark(socket: &Path) -> String {
    format!("--socket-path={}", socket.display())
}

/// The directories of a VM. Fails, naming the key, unless this node can share them.
pub(crate) async fn plan(
    storages: &Storages,
    vmid: Vmid,
    settings: &VmConfig,
) -> Result<Vec<SharedDirectory>, Error> {
    let Some(first) = shared_directory::first_key(settings) else { return Ok(Vec::new()) };
    let file = storages.node.store.get(MAPPINGS).await.map_err(VolumeError::from)?;
    let all = SharedDirectory::all(
        settings,
        &file.map(|file| file.text()).unwrap_or_default(),
        &storages.node.name,
    );
    let all = all.map_err(Error::setting(vmid))?;
    for one in &all {
        let path = one.path.clone();
        let checked = storages.place(&one.path).await.io(move || Ok(check(&path))).await?;
        checked.map_err(Error::host_lacks(vmid, &one.key))?;
    }
    find_program().map_err(Error::host_lacks(vmid, &first))?;
    Ok(all)
}

/// A guest that shares a parent directory could have replaced this one with a link.
fn check(path: &Path) -> Result<(), String> {
    let shown = path.display();
    match fs::canonicalize(path) {
        Ok(real) if real != path => Err(format!("{shown} contains a symbolic link or '..'; map its target")),
        Ok(real) if real.is_dir() => Ok(()),
        Ok(_) => Err(format!("{shown} is not a directory")),
        Err(error) => Err(format!("cannot access {shown}: {error}")),
    }
}

/// Starts a virtiofsd, and waits for its socket.
pub(crate) async fn start(
    shared: &SharedDirectory,
    scope: &NewScope,
    directory: &Path,
) -> Result<(), String> {
    let socket = shared_directory::socket(directory, &shared.key);
    let (log, failed) =
        (socket.with_extension("log"), |error: std::io::Error| format!("cannot run virtiofsd: {error}"));
    let mut command = scope.command(find_program()?);
    command.arg(mark(&socket)).arg("--shared-dir").arg(&shared.path).args(&shared.arguments);
    // With syslog, the errors that a guest provokes cannot fill `/run`.
    command.args(["--announce-submounts", "--modcaps=-mknod", "--log-level=error"]);
    command.args(Path::new("/dev/log").exists().then_some("--syslog"));
    command.current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);
    let mut child = command.stderr(fs::File::create(&log).map_err(failed)?).spawn().map_err(failed)?;
    let listens = async {
        while !socket.exists() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        _ = child.wait() => {
            return Err(format!("virtiofsd has exited; see the journal. {}", fs::read_to_string(log).unwrap_or_default().trim()));
        }
        listens = tokio::time::timeout(START_TIMEOUT, listens) => if listens.is_err() {
            let _ = child.start_kill();
            return Err(format!("virtiofsd did not start within {} s", START_TIMEOUT.as_secs()));
        }
    }
    tokio::spawn(async move { child.wait().await });
    Ok(())
}

/// Waits for the virtiofsds of a QEMU that has exited, and kills those to which it has never connected.
pub(crate) async fn stop(directory: &Path) {
    let deadline = tokio::time::Instant::now() + STOP_TIMEOUT;
    for key in shared_directory::keys() {
        let socket = shared_directory::socket(directory, &key);
        let Some(process) = Process::from_pid_file(&socket.with_extension("pid"), &mark(&socket)) else {
            continue;
        };
        if tokio::time::timeout_at(deadline, process.exited()).await.is_err()
            && (process.kill().is_err()
                || tokio::time::timeout(STOP_TIMEOUT, process.exited()).await.is_err())
        {
            tracing::error!(pid = process.pid(), "virtiofsd does not exit");
        }
    }
}

//! Connections to the consoles of running guests, and what a web session may reach through them.

pub(crate) mod container;

use std::{path::PathBuf, sync::Arc, time::Duration};

use guestd_container::{
    Container,
    attach::{Mode, Terminal},
};
use guestd_host::console::{Reader, Writer};
use guestd_qemu::vm::Vm;
use quorate_formats::guest::runtime::RuntimeFiles;
use quorate_proto::guest::v1::Console;
use quorate_types::Vmid;
use serde_json::json;
use tokio::{net::UnixStream, sync::OwnedSemaphorePermit};
use tokio_util::sync::CancellationToken;

use self::container::find_terminal;
use crate::{
    admit::{self, Caller, Intent},
    checks::access::Access,
    error::{Error, RegistryError},
    guests::Guests,
};

/// Longest time from the end of a console to the cleanup of a guest that has exited.
const CLEANUP: Duration = Duration::from_secs(3);

/// A console that exists and that the caller may open.
pub(crate) enum Target {
    /// A socket of QEMU, and the number of its serial port if it is one.
    Socket(Arc<Vm>, PathBuf, Option<u32>),
    /// A terminal of a container.
    Terminal(Arc<Container>, Mode),
}

/// An open console.
pub(crate) struct Connection {
    /// Its output.
    pub(crate) reader: Reader,
    /// Its input.
    pub(crate) writer: Writer,
    /// The terminal, for a container.
    pub(crate) terminal: Option<Terminal>,
    /// Cancelled when the guest no longer runs on this node.
    pub(crate) ended: CancellationToken,
    _slots: Vec<OwnedSemaphorePermit>,
}

/// The name of a console in messages.
pub(crate) const fn name(console: Console) -> &'static str {
    match console {
        Console::Display => "display",
        Console::Serial0 => "serial port serial0",
        Console::Serial1 => "serial port serial1",
        Console::Serial2 => "serial port serial2",
        Console::Serial3 => "serial port serial3",
        Console::Container | Console::Unspecified => "console",
    }
}

/// Looks up a console. It needs no quorum.
pub(crate) async fn find_console(
    guests: &Guests,
    vmid: Vmid,
    console: Console,
    access: Access,
) -> Result<Target, Error> {
    let port = match console {
        Console::Unspecified => {
            let reason = "expected the display, a serial port or the container's console".to_owned();
            return Err(Error::invalid("console", reason));
        }
        Console::Container => return find_terminal(guests, vmid, access).await,
        Console::Display => None,
        Console::Serial0 => Some(0),
        Console::Serial1 => Some(1),
        Console::Serial2 => Some(2),
        Console::Serial3 => Some(3),
    };
    // The target of a migration does not own the VM yet. A VM that runs here needs no config store.
    if guests.vm(vmid).is_none_or(|vm| vm.run_state().incoming.is_some()) {
        guests.load_vm_config(vmid).await?;
    }
    admit::check_early(guests, vmid, Intent::Observe, Caller::USER).await?;
    let vm = guests.running_vm(vmid)?;
    let (path, remedy) = match port {
        Some(port) => (RuntimeFiles(&vm.directory).serial(port), "add the port and restart the VM"),
        None => (vm.directory.join("vnc.sock"), "use a serial port, or change 'vga' and restart the VM"),
    };
    if !path.exists() {
        return Err(Error::ConsoleMissing { vmid: vmid.get(), console: name(console), remedy });
    }
    if port.is_none() && access == Access::Session {
        // Ctrl-Alt-2 switches to a virtual console, on which `args` may have put the monitor or a host device.
        let devices = vm.execute("query-chardev", json!({})).await?;
        if devices.as_array().is_none_or(|all| all.iter().any(|device| device["filename"] == "vc")) {
            access
                .require_root("console", "the display has a virtual console, which may be QEMU's monitor")?;
        }
    }
    Ok(Target::Socket(vm, path, port))
}

/// Why a console has closed: an error if its guest has stopped or moved.
pub(crate) async fn console_outcome(
    guests: &Guests,
    vmid: Vmid,
    ended: &CancellationToken,
) -> Result<(), Error> {
    if tokio::time::timeout(CLEANUP, ended.cancelled()).await.is_err() {
        return Ok(());
    }
    match guests.load_config(vmid).await {
        Err(moved @ RegistryError::OnOtherNode { .. }) => Err(moved.into()),
        _ => Err(RegistryError::NotRunning(vmid.get()).into()),
    }
}

impl Target {
    /// Connects to the console.
    pub(crate) async fn open(self) -> Result<Connection, Error> {
        match self {
            Self::Socket(vm, path, port) => {
                let _slots = vm.consoles.take(vm.vmid, port).await?;
                let socket = UnixStream::connect(&path).await.map_err(Error::file(path))?;
                let (reader, writer) = socket.into_split();
                let (reader, writer) = (Box::new(reader), Box::new(writer));
                Ok(Connection { reader, writer, terminal: None, ended: vm.cleaned_up.clone(), _slots })
            }
            Self::Terminal(container, mode) => {
                let _slots = container.consoles.take(container.vmid, None).await?;
                let (reader, writer, terminal) = container.open_terminal(mode)?;
                let ended = container.cleaned_up.clone();
                Ok(Connection { reader, writer, terminal: Some(terminal), ended, _slots })
            }
        }
    }
}

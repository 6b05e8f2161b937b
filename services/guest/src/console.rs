//! Connections to the consoles of running guests, and what a web session may reach through them.

use std::{path::PathBuf, sync::Arc, time::Duration};

use quorate_formats::guest::runtime::RuntimeFiles;
use quorate_proto::guest::v1::Console;
use quorate_types::Vmid;
use serde_json::json;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::UnixStream,
    sync::{OwnedSemaphorePermit, Semaphore},
};
use tokio_util::sync::CancellationToken;

use crate::{
    access::Access,
    container::{
        Container,
        attach::{Mode, Terminal},
    },
    error::Error,
    guests::Guests,
    qemu::vm::Vm,
};

/// Open consoles of one guest.
pub(crate) const OPEN_MAX: usize = 16;
/// How long a client waits for the previous client of a serial port, which may be disconnecting.
const HANDOVER: Duration = Duration::from_secs(1);
/// Longest time from the end of a console to the cleanup of a guest that has exited.
const CLEANUP: Duration = Duration::from_secs(3);

/// The output of a console or a command.
pub(crate) type Reader = Box<dyn AsyncRead + Send + Unpin>;
/// The input of a console or a command.
pub(crate) type Writer = Box<dyn AsyncWrite + Send + Unpin>;

/// Limits the clients of one guest's consoles.
#[derive(Debug)]
pub(crate) struct Slots {
    all: Arc<Semaphore>,
    /// QEMU serves one client on each serial port.
    serial: [Arc<Semaphore>; 4],
}

impl Default for Slots {
    fn default() -> Self {
        let slots = |count| Arc::new(Semaphore::new(count));
        Self { all: slots(OPEN_MAX), serial: [1; 4].map(slots) }
    }
}

impl Slots {
    async fn take(&self, vmid: Vmid, port: Option<u32>) -> Result<Vec<OwnedSemaphorePermit>, Error> {
        let any = self.all.clone().try_acquire_owned().map_err(|_| Error::TooManyConsoles(vmid.get()))?;
        let Some(port) = port else { return Ok(vec![any]) };
        match tokio::time::timeout(HANDOVER, self.serial[port as usize].clone().acquire_owned()).await {
            Ok(Ok(port)) => Ok(vec![any, port]),
            _ => Err(Error::ConsoleInUse(vmid.get())),
        }
    }
}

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

impl Guests {
    /// Looks up a console. It needs no quorum.
    pub(crate) async fn find_console(
        &self,
        vmid: Vmid,
        console: Console,
        access: Access,
    ) -> Result<Target, Error> {
        let port = match console {
            Console::Unspecified => {
                let reason = "expected the display, a serial port or the container's console".to_owned();
                return Err(Error::InvalidField { field: "console", reason });
            }
            Console::Container => return self.find_terminal(vmid, access).await,
            Console::Display => None,
            Console::Serial0 => Some(0),
            Console::Serial1 => Some(1),
            Console::Serial2 => Some(2),
            Console::Serial3 => Some(3),
        };
        // The target of a migration does not own the VM yet. A VM that runs here needs no config store.
        if self.vm(vmid).is_none_or(|vm| vm.run_state().incoming.is_some()) {
            self.load_vm_config(vmid).await?;
        }
        let vm = self.running_vm(vmid)?;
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
                access.require_root(
                    "console",
                    "the display has a virtual console, which may be QEMU's monitor",
                )?;
            }
        }
        Ok(Target::Socket(vm, path, port))
    }

    /// Why a console has closed: an error if its guest has stopped or moved.
    pub(crate) async fn console_outcome(&self, vmid: Vmid, ended: &CancellationToken) -> Result<(), Error> {
        if tokio::time::timeout(CLEANUP, ended.cancelled()).await.is_err() {
            return Ok(());
        }
        match self.load_config(vmid).await {
            Err(moved @ Error::OnOtherNode { .. }) => Err(moved),
            _ => Err(Error::NotRunning(vmid.get())),
        }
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

//! Start, shutdown, stop, reset, monitor.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use guest_core::{Kind, VmConfig, Vmid, settings::Finding};
use serde_json::{Value, json};
use tokio::sync::OwnedMutexGuard;

use crate::{
    config_change::apply_supported_pending,
    error::Error,
    guests::Guests,
    launch::{Launch, launch},
    lease,
    machine::Machine,
    migration, settings,
    tree::INFO,
};

/// How a guest is to be started.
#[derive(Debug, Clone, Default)]
pub(crate) struct Start {
    /// Although it is locked.
    pub(crate) skip_lock: bool,
    /// Do not run it yet.
    pub(crate) paused: bool,
    /// The node of which the operator says that it is off; empty if none.
    pub(crate) node_is_off: String,
    /// The agent of high availability asks.
    pub(crate) for_ha: bool,
    /// It was stopped only for a backup or a migration, so rejected settings do not keep it down.
    pub(crate) was_running: bool,
    /// The machine type, instead of the configuration's.
    pub(crate) machine: Option<String>,
}

/// Refuses a locked guest.
pub(crate) fn check_lock(vmid: Vmid, config: &VmConfig, skip: bool) -> Result<(), Error> {
    match config.lock().filter(|_| !skip) {
        Some(lock) => Err(Error::Locked { vmid: vmid.get(), lock: lock.to_owned() }),
        None => Ok(()),
    }
}

impl Guests {
    /// Starts a guest.
    pub(crate) async fn start(self: &Arc<Self>, vmid: Vmid, how: Start) -> Result<(), Error> {
        let _turn = self.turn(vmid).await;
        self.start_in_turn(vmid, how).await
    }

    /// The same for whoever has the turn.
    pub(crate) async fn start_in_turn(self: &Arc<Self>, vmid: Vmid, how: Start) -> Result<(), Error> {
        let began = Instant::now();
        if self.runs(vmid) {
            return Err(Error::Running(vmid.get()));
        }
        let ha = self.check_ha(vmid, how.for_ha).await;
        // The caller would pass the request on to HA and never see the rejection.
        if let Err(Error::HaManaged(_)) = &ha
            && let Ok(read) = self.read_any(vmid).await
        {
            settings::check(vmid, read.kind, &read.config)?;
        }
        let ha = ha?;
        let mut read = self.read_any_newest(vmid).await?;
        check_lock(vmid, &read.config, how.skip_lock)?;
        self.check_startable(vmid, &read.config).await?;
        let findings = self.check_settings(vmid, read.kind, &read.config, &how).await?;
        if read.kind == Kind::Container {
            let pid = self.start_container(vmid, read, &how, ha).await?;
            self.started(vmid, pid, began, findings);
            return Ok(());
        }
        // Its disks are being copied: with them changing, the copy would be worth nothing.
        if let Some(lock) = read.config.lock().filter(|_| read.config.get(migration::ID).is_some()) {
            return Err(Error::Locked { vmid: vmid.get(), lock: lock.to_owned() });
        }
        let changed = apply_supported_pending(&mut read.config).then(|| read.config.to_string());
        lease::take(self, vmid, &read, changed, &how.node_is_off, ha).await?;
        let (config, guarded_in) = (&read.config, ha.guarded_in());
        let what = Launch { vmid, config, machine: how.machine, incoming: None, guarded_in };
        let machine = match launch(self, what).await {
            Ok(machine) => machine,
            Err(error) => {
                lease::give_back(self, vmid).await;
                return Err(error);
            }
        };
        // Written down first: the next guestd ends what is still starting, and lets go what stands still for this one.
        if let Err(error) = machine.has_started(!how.paused) {
            machine.end().await?;
            return Err(error);
        }
        if !how.paused {
            machine.execute("cont", Value::Null).await?;
            machine.stands_still_for_us(false)?;
            machine.ask_status().await.map_err(Error::qmp(vmid))?;
        }
        self.started(vmid, machine.process.pid(), began, findings);
        Ok(())
    }

    fn started(self: &Arc<Self>, vmid: Vmid, pid: u32, began: Instant, findings: Vec<Finding>) {
        self.metrics.started(began.elapsed());
        tracing::info!(vmid = vmid.get(), pid, took = ?began.elapsed(), "started");
        let guests = self.clone();
        // Nobody waits for the log.
        tokio::spawn(async move {
            guests.tree.log(INFO, format!("guest {vmid} was started")).await;
            guests.log_findings(vmid, &findings).await;
        });
    }

    /// Asks a guest to switch itself off; says whether it had to be ended.
    pub(crate) async fn shut_down(
        &self,
        vmid: Vmid,
        within: Duration,
        force: bool,
        skip_lock: bool,
        for_ha: bool,
    ) -> Result<bool, Error> {
        self.check_ha(vmid, for_ha).await?;
        let turn = self.turn(vmid).await;
        check_lock(vmid, &self.read_any(vmid).await?.config, skip_lock)?;
        self.switch_off(vmid, turn, within, force).await
    }

    /// The same without any question, for whoever has the turn: it is given back as soon as the guest was asked.
    pub(crate) async fn switch_off(
        &self,
        vmid: Vmid,
        turn: OwnedMutexGuard<()>,
        within: Duration,
        force: bool,
    ) -> Result<bool, Error> {
        if let Some(container) = self.containers.get(vmid) {
            container.ask_to_shut_down(within).await?;
            drop(turn);
            return container.shut_down(within, force).await;
        }
        let Some(machine) = self.machine(vmid) else { return Ok(false) };
        machine.execute("system_powerdown", Value::Null).await?;
        drop(turn);
        if tokio::time::timeout(within, machine.gone.cancelled()).await.is_ok() {
            return Ok(false);
        }
        if !force {
            return Err(Error::ShutdownTimeout { vmid: vmid.get(), within });
        }
        machine.end().await?;
        Ok(true)
    }

    /// Ends a guest at once; says whether it ran. Works without quorum.
    pub(crate) async fn stop(&self, vmid: Vmid, skip_lock: bool, for_ha: bool) -> Result<bool, Error> {
        self.check_ha(vmid, for_ha).await?;
        let hung = self.hung(vmid);
        if let Some(hung) = &hung {
            self.check_stop(vmid, skip_lock, for_ha).await?;
            hung.end().await?;
        }
        let _turn = self.turn(vmid).await;
        self.check_stop(vmid, skip_lock, for_ha).await?;
        if let Some(container) = self.containers.get(vmid) {
            container.end().await?;
            return Ok(true);
        }
        let Some(machine) = self.machine(vmid) else { return Ok(hung.is_some()) };
        machine.end().await?;
        Ok(true)
    }

    async fn check_stop(&self, vmid: Vmid, skip_lock: bool, for_ha: bool) -> Result<(), Error> {
        // Its agent also ends what has lost its right to be here: the configuration may be another node's by now.
        if for_ha {
            return Ok(());
        }
        match self.read_any(vmid).await {
            Ok(read) => check_lock(vmid, &read.config, skip_lock),
            // What waits here for a guest that another node has is nobody's.
            Err(Error::Elsewhere { .. }) if skip_lock || self.waits(vmid) => Ok(()),
            // It is read for its lock alone.
            Err(Error::Config { .. }) if skip_lock => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn waits(&self, vmid: Vmid) -> bool {
        let hung = self.hung(vmid).is_some_and(|hung| hung.facts.incoming.is_some());
        hung || self.machine(vmid).is_some_and(|machine| machine.facts().incoming.is_some())
    }

    /// Presses the reset button.
    pub(crate) async fn reset(&self, vmid: Vmid, skip_lock: bool) -> Result<(), Error> {
        let _turn = self.turn(vmid).await;
        check_lock(vmid, &self.read(vmid).await?.config, skip_lock)?;
        self.running(vmid)?.execute("system_reset", Value::Null).await.map(drop)
    }
}

/// A line for QEMU's human monitor.
pub(crate) async fn human_monitor(machine: &Machine, line: &str) -> Result<String, Error> {
    let output = machine.execute("human-monitor-command", json!({ "command-line": line })).await?;
    Ok(output.as_str().unwrap_or_default().to_owned())
}

/// A command of QMP, as JSON.
pub(crate) async fn qmp_monitor(machine: &Machine, text: &str) -> Result<String, Error> {
    let bad = |reason: &str| Error::Field { field: "qmp", reason: reason.to_owned() };
    let command: Value = serde_json::from_str(text).map_err(|_| bad("it is no JSON"))?;
    // As QEMU has it: out of band it gets through while another command hangs.
    let (name, oob) = match (command["execute"].as_str(), command["exec-oob"].as_str()) {
        (Some(name), _) => (name, false),
        (None, Some(name)) => (name, true),
        (None, None) => return Err(bad("an object with 'execute' is expected")),
    };
    let connection = if oob { &machine.oob } else { &machine.qmp };
    let answer = connection.execute(name, command["arguments"].clone(), oob, crate::qmp::PATIENCE).await;
    match answer {
        Ok(value) => Ok(value.to_string()),
        Err(crate::qmp::QmpError::Refused { source, .. }) => Err(Error::MonitorRefused(source.description)),
        Err(source) => Err(Error::qmp(machine.vmid)(source)),
    }
}

#[cfg(test)]
mod tests {
    use guest_core::command_line::Files;
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::UnixListener,
    };

    use super::*;
    use crate::{machine::Facts, process::Process};

    /// A control socket of a QEMU that hangs in all commands but these.
    fn answers(socket: &std::path::Path, known: &'static [&str]) {
        let listener = UnixListener::bind(socket).unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let (reader, mut writer) = stream.split();
            let greeting = json!({ "QMP": { "version": {}, "capabilities": ["oob"] } });
            writer.write_all(format!("{greeting}\n").as_bytes()).await.unwrap();
            let mut lines = BufReader::new(reader).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                let asked: Value = serde_json::from_str(&line).unwrap();
                let name = asked["execute"].as_str().or(asked["exec-oob"].as_str()).unwrap();
                if known.contains(&name) {
                    let answer = json!({ "return": { "status": "running" }, "id": asked["id"] });
                    writer.write_all(format!("{answer}\n").as_bytes()).await.unwrap();
                }
            }
        });
    }

    #[tokio::test]
    async fn a_command_out_of_band_gets_through_to_a_qemu_that_hangs_in_another_one() {
        let directory = tempfile::tempdir().unwrap();
        let files = Files(directory.path());
        answers(&files.qmp(), &["qmp_capabilities", "query-status"]);
        answers(&files.oob(), &["qmp_capabilities", "yank"]);
        std::fs::write(files.pid(), std::process::id().to_string()).unwrap();
        let process = Process::of_file(&files.pid(), &std::env::args().next().unwrap()).unwrap();
        let vmid = Vmid::try_from(100).unwrap();
        let machine = Machine::attach(vmid, directory.path().to_owned(), process, Facts::default());
        let machine = machine.await.unwrap();

        let yank = qmp_monitor(&machine, r#"{"exec-oob": "yank", "arguments": {"instances": []}}"#);
        let said = tokio::time::timeout(Duration::from_secs(10), yank).await;

        assert!(said.expect("it does not wait for the other one").unwrap().contains("status"));
    }
}

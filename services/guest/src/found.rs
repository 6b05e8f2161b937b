//! Finding again what an earlier guestd has started.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use guest_core::{Vmid, command_line::Files};
use quorate_state::{Format, Newer};

use crate::{
    disks::moment,
    error::Error,
    guests::{Guests, clear},
    launch::START,
    lease,
    machine::{self, Facts, Machine},
    process::{self, Process},
};

/// Pause between attempts to reach a QEMU that runs and does not answer.
const AGAIN: Duration = Duration::from_secs(1);
/// Pause between two looks for what is being started.
const SOON: Duration = Duration::from_millis(20);

/// A process that runs and does not answer.
#[derive(Debug)]
pub(crate) struct Hung {
    vmid: Vmid,
    directory: PathBuf,
    process: Process,
    /// What is remembered of it.
    pub(crate) facts: Facts,
}

impl Hung {
    /// Whether a guard stands beside it, and does not stand still.
    pub(crate) fn is_guarded(&self) -> bool {
        crate::guard::find(&self.directory).as_ref().is_some_and(Process::is_awake)
    }

    /// Its number.
    pub(crate) fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Kills it, and waits for its end.
    ///
    /// # Errors
    /// [`Error::File`] if it cannot be killed.
    pub(crate) async fn end(&self) -> Result<(), Error> {
        let pid = self.process.pid();
        tracing::warn!(vmid = self.vmid.get(), pid, "QEMU does not answer and is killed");
        self.process.kill().map_err(Error::file(format!("/proc/{pid}")))?;
        self.process.ended().await;
        Ok(())
    }
}

/// Rejects the task and run files of a newer guestd, before anything acts on them.
pub(crate) fn check_formats(guests: &Guests) -> Result<(), Newer> {
    for entry in fs::read_dir(guests.run_dir()).into_iter().flatten().flatten() {
        for name in [machine::FACTS, crate::container::FACTS] {
            Format::V1.check_file(&entry.path().join(name))?;
        }
    }
    guests.tasks.check_formats()
}

/// Finds the processes that an earlier guestd has started. One that does not answer is tried again for ever: it runs.
pub(crate) async fn find_again(guests: &Arc<Guests>) {
    for entry in fs::read_dir(guests.run_dir()).into_iter().flatten().flatten() {
        let Some(vmid) = entry.file_name().to_str().and_then(|name| name.parse::<Vmid>().ok()) else {
            continue;
        };
        let directory = entry.path();
        started(&directory).await;
        if !attach(guests, vmid, &directory).await
            && let Some(process) = process_in(&directory)
        {
            let facts = machine::load(&directory);
            let hung = Arc::new(Hung { vmid, directory, process, facts });
            guests.set_hung(vmid, Some(hung.clone()));
            tokio::spawn(keep_attaching(guests.clone(), hung));
        }
    }
}

fn process_in(directory: &Path) -> Option<Process> {
    let files = Files(directory);
    Process::of_file(&files.pid(), &files.mark())
}

/// Whether a process has written down its number.
fn has_number(directory: &Path) -> bool {
    fs::read_to_string(Files(directory).pid()).is_ok_and(|text| text.ends_with('\n'))
}

/// Waits for a QEMU that was being started when the daemon before this one died: soon it has written down its number.
async fn started(directory: &Path) {
    let mark = Files(directory).mark();
    let written = async {
        while !has_number(directory) && process::is_running(&mark) {
            tokio::time::sleep(SOON).await;
        }
    };
    if tokio::time::timeout(START, written).await.is_err() {
        tracing::error!(path = %directory.display(), "a QEMU runs that does not say its number");
    }
}

/// Removes the sockets of migrations. A QEMU that ends in good order takes its number with it and leaves them; whatever else lies
/// there may be a container's.
fn clear_tunnels(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with("mig-") {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// False if there is a process that does not answer.
async fn attach(guests: &Arc<Guests>, vmid: Vmid, directory: &Path) -> bool {
    let Some(process) = process_in(directory) else {
        if has_number(directory) {
            if machine::load(directory).incoming.is_none() {
                let said = machine::stderr(directory).lines().last().map(|line| format!(": {line}"));
                let said = said.unwrap_or_default();
                guests.set_failure(vmid, Some(format!("QEMU ended while guestd was not running{said}")));
            }
            clear(directory);
        } else {
            clear_tunnels(directory);
        }
        return true;
    };
    let pid = process.pid();
    let facts = machine::load(directory);
    if facts.starting {
        tracing::warn!(
            vmid = vmid.get(),
            pid,
            "its start was interrupted: it ends before anything has run in it"
        );
        match process.kill() {
            Ok(()) => process.ended().await,
            Err(error) => tracing::error!(vmid = vmid.get(), pid, %error, "cannot be killed"),
        }
        if facts.incoming.is_none() {
            lease::give_back(guests, vmid).await;
        }
        clear(directory);
        return true;
    }
    match Machine::attach(vmid, directory.to_owned(), process, facts).await {
        Ok(machine) => {
            tracing::info!(vmid = vmid.get(), pid, "found again");
            let machine = Arc::new(machine);
            guests.follow(machine.clone());
            if let Err(error) = moment::release(&machine).await {
                let error = quorate_daemon::telemetry::chain(&error);
                tracing::error!(vmid = vmid.get(), error, "what a backup left in QEMU cannot be removed");
            }
            true
        }
        Err(error) => {
            let error = quorate_daemon::telemetry::chain(&error);
            tracing::error!(vmid = vmid.get(), pid, error, "runs and does not answer");
            false
        }
    }
}

/// Until it answers or is dead.
async fn keep_attaching(guests: Arc<Guests>, hung: Arc<Hung>) {
    let vmid = hung.vmid;
    // Nothing may be started meanwhile.
    let _turn = guests.turn(vmid).await;
    let answers = async {
        loop {
            tokio::time::sleep(AGAIN).await;
            if attach(&guests, vmid, &hung.directory).await {
                return;
            }
        }
    };
    tokio::select! {
        () = answers => {}
        () = hung.process.ended() => {}
    }
    if guests.machine(vmid).is_none() {
        tracing::warn!(vmid = vmid.get(), "what did not answer is dead");
        if hung.facts.incoming.is_none() {
            lease::give_back(&guests, vmid).await;
        }
        clear(&hung.directory);
        guests.changed(vmid);
    }
    guests.set_hung(vmid, None);
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command, Stdio};

    use super::*;
    use crate::testing::{Configd, guests};

    /// A process that is taken for the guest's QEMU and has no control socket.
    fn hangs(guests: &Guests, vmid: Vmid) -> Child {
        let directory = guests.directory(vmid);
        fs::create_dir_all(&directory).unwrap();
        let files = Files(&directory);
        let mut command = Command::new("tail");
        command.args(["-f", "/dev/null", &files.mark()]).stdout(Stdio::null()).stderr(Stdio::null());
        let mut child = command.spawn().expect("tail is everywhere");
        // A child has its command line a moment after it was started.
        while !process::is_running(&files.mark()) {
            assert!(child.try_wait().unwrap().is_none(), "it runs");
        }
        child
    }

    fn write_number(guests: &Guests, vmid: Vmid, child: &Child) {
        fs::write(Files(&guests.directory(vmid)).pid(), format!("{}\n", child.id())).unwrap();
    }

    #[tokio::test]
    async fn a_guest_whose_process_hangs_since_before_this_daemon_was_started_can_be_stopped() {
        let configd = Configd::default();
        configd.put("nodes/hp1/qemu-server/100.conf", "memory: 16\n");
        configd.put("priv/lease/100", "node: hp1\nsince: 1\n");
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let mut child = hangs(&guests, vmid);
        write_number(&guests, vmid, &child);
        find_again(&guests).await;

        let stopped = tokio::time::timeout(Duration::from_secs(20), guests.stop(vmid, false, false)).await;

        let stopped = stopped.map_err(|_| child.kill());
        child.wait().unwrap();
        assert!(stopped.expect("it waits for no answer").unwrap());
        assert_eq!(configd.text("priv/lease/100"), None, "it may start elsewhere");
        assert!(!Files(&guests.directory(vmid)).pid().exists());
    }

    #[tokio::test]
    async fn sockets_of_a_migration_are_removed_if_their_qemu_has_ended_meanwhile() {
        let (_root, guests) = guests("hp1", &Configd::default());
        let directory = guests.directory(Vmid::try_from(100).unwrap());
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("mig-memory"), "").unwrap();

        find_again(&guests).await;

        assert!(!directory.join("mig-memory").exists());
    }

    #[tokio::test]
    async fn a_process_that_was_being_started_when_the_daemon_before_this_one_died_is_found() {
        let (_root, guests) = guests("hp1", &Configd::default());
        let vmid = Vmid::try_from(100).unwrap();
        let mut child = hangs(&guests, vmid);

        // It writes down its number only when somebody waits for that.
        tokio::join!(find_again(&guests), async { write_number(&guests, vmid, &child) });

        let found = guests.hung(vmid).is_some();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(found);
    }
}

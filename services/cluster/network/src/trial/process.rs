//! The process of a trial: activates the new configuration, and then saves it or rolls back.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::Path,
    time::Duration,
};

use network_core::{Config, PATH};
use quorate_daemon::{
    atomic_file::{self, AtomicWrite},
    clock::since_boot,
    network_interlock::{Side, announce, announced},
};
use tokio::time::{sleep, timeout};

use super::{
    Outcome, POLL_INTERVAL, Plan, Renewal, Trial, Verdict, WINDOW,
    reload::reload,
    repair::{self, Change},
};
use crate::{
    below,
    kernel::{Snapshot, ip},
    pending,
};

/// The limits for ifreload in a rollback. A repair follows each attempt, so the first bounds the outage.
const ROLLBACK_TIMEOUTS: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(30)];

struct Process<'a> {
    trial: &'a Trial,
    old: Config,
    new: Config,
    before: Snapshot,
    warnings: Vec<String>,
}

pub(super) async fn run(trial: &Trial) -> io::Result<()> {
    if !trial.exists() {
        return Ok(());
    }
    let lock = File::options().create(true).append(true).open(trial.directory.join("lock"))?;
    lock.lock()?;
    fs::write(trial.directory.join("lock"), std::process::id().to_string())?;
    let (is_repeated, has_ended) = (trial.has("before"), trial.has("outcome"));
    let Some(plan) = trial.read::<Plan>("plan").filter(|_| !has_ended) else { return Ok(()) };
    // This announcement holds the starts of guests even if clusterd dies. A rollback proceeds even if it cannot be made.
    let announcement = announce(&trial.root, Side::Trial, &format!("{}-process", trial.id));
    let (old, new) = (pending::parse(&trial.root, &plan.old), pending::parse(&trial.root, &plan.new));
    let before = if is_repeated {
        trial.read("before").ok_or_else(|| "its files are damaged".to_owned())
    } else if let Err(error) = &announcement {
        Err(format!("cannot hold the starts of guests: {error}"))
    } else if let Some(cause) = old.read_only_reason().or_else(|| new.read_only_reason()) {
        // Without a sourced file, the reload would disconnect the guests of its bridges.
        Err(cause)
    } else {
        begin(trial).await
    };
    let before = match before {
        Ok(before) => before,
        Err(cause) if is_repeated => return Err(io::Error::other(cause)),
        Err(cause) => return trial.write("outcome", &Outcome::failed(cause)),
    };
    let mut process = Process { trial, old, new, before, warnings: Vec::new() };
    let result = if is_repeated {
        Err("the trial's process was killed".to_owned())
    } else {
        process.attempt(plan.deadline).await
    };
    let was_saved = trial.read::<Verdict>("verdict").is_some_and(|verdict| verdict.failure.is_none())
        && pending::holds(&trial.root, PATH, &plan.new).unwrap_or_else(|cause| {
            process.warnings.push(cause);
            false
        });
    let mut failure = result.err();
    process.warnings.extend(failure.take_if(|_| was_saved));
    let rollback_failure = if failure.is_some() { process.roll_back().await.err() } else { None };
    let mut warnings = process.warnings;
    warnings.sort();
    warnings.dedup();
    trial.write("outcome", &Outcome { failure, rollback_failure, warnings })
}

/// Records the state to return to.
async fn begin(trial: &Trial) -> Result<Snapshot, String> {
    if trial.root.as_path() != Path::new("/") && !is_in_named_namespace() {
        return Err("the node runs below --root and shares its host's network".to_owned());
    }
    if let Some(Verdict { failure: Some(cause) }) = trial.read("verdict") {
        return Err(cause);
    }
    let trials =
        announced(&trial.root, Side::Trial).map_err(|error| format!("cannot list the trials: {error}"))?;
    if !trials.contains(&trial.id) {
        // A guest may have started before this process was announced.
        return Err("clusterd stopped before the activation".to_owned());
    }
    let before = Snapshot::take().await?;
    trial.write("before", &before).map_err(|error| format!("cannot record the network's state: {error}"))?;
    Ok(before)
}

/// Whether `ip netns add` has created this network namespace, as for a playground.
fn is_in_named_namespace() -> bool {
    let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let mut named = fs::read_dir("/run/netns").into_iter().flatten().flatten();
    identity(Path::new("/proc/self/ns/net"))
        .is_some_and(|own| named.any(|file| identity(&file.path()) == Some(own)))
}

impl Process<'_> {
    async fn attempt(&mut self, deadline: Duration) -> Result<(), String> {
        let trial = self.trial;
        let verdict = async {
            while since_boot() < deadline {
                if let Some(Verdict { failure }) = trial.read("verdict") {
                    return failure.map_or(Ok(()), Err);
                }
                let now = since_boot();
                if trial.read::<Renewal>("renewal").is_none_or(|renewal| now >= renewal.until) {
                    return Err("clusterd did not renew the trial in time".to_owned());
                }
                sleep(POLL_INTERVAL).await;
            }
            Err("clusterd did not end the trial in time".to_owned())
        };
        tokio::select! {
            Err(cause) = self.activate() => return Err(cause),
            verdict = verdict => verdict?,
        }
        if !pending::holds(&trial.root, PATH, self.old.text())? {
            return Err(format!("{PATH} was edited during the trial"));
        }
        self.save().map_err(|error| format!("cannot write {PATH}: {error}"))
    }

    async fn activate(&mut self) -> Result<(), String> {
        let change = Change::new(&self.old, &self.new);
        // ifupdown2 removes only what it has recorded, which excludes the work of ifupdown and interfaces without `auto`.
        if change.removes_interfaces() || !below(&self.trial.root, "run/network/ifstatelock").exists() {
            // An error of this reload is ignored, because the change may be the fix for the old file.
            let _ =
                timeout(WINDOW / 2, reload(self.trial, &self.old, &self.old, &self.before, &mut Vec::new()))
                    .await;
            super::reload::kill(self.trial);
        }
        execute(change.obstacles(&Snapshot::take().await?), &mut self.warnings).await;
        reload(self.trial, &self.old, &self.new, &self.before, &mut self.warnings).await?;
        let now = Snapshot::take().await?;
        execute(repair::side_effects(&self.before, &now), &mut self.warnings).await;
        change.check(&self.before, &now)?;
        execute(change.neighbour_flush(&now), &mut self.warnings).await;
        self.trial.write_bytes("active", b"").map(drop).map_err(|error| error.to_string())
    }

    fn save(&self) -> io::Result<()> {
        let path = fs::canonicalize(below(&self.trial.root, PATH))?;
        // The usual name of a temporary file would collide with the pending file.
        let temporary = path.with_file_name(".interfaces.saved");
        AtomicWrite::new()
            .exact_mode(fs::metadata(&path)?.permissions().mode() & 0o777)
            .write(&temporary, self.new.text())?;
        fs::rename(temporary, &path)?;
        atomic_file::sync_parent(path)
    }

    async fn roll_back(&mut self) -> Result<(), String> {
        let change = Change::new(&self.new, &self.old);
        super::reload::kill(self.trial);
        let now = self.snapshot().await.unwrap_or_default();
        for port in repair::stranded_ports(&self.before, &now, &change) {
            self.warnings.push(format!(
                "the guest port '{port}' depended on the change and was disconnected; reconnect its NIC"
            ));
            execute(vec![format!("link set dev {port} nomaster")], &mut self.warnings).await;
        }
        execute(change.obstacles(&now), &mut self.warnings).await;
        if self.trial.has("active") {
            // A guest port that has changed since the trial began was changed on purpose.
            if let Some(now) = self.snapshot().await {
                self.before.links.retain(|_, link| !link.is_guest_port());
                self.before.links.extend(now.links.into_iter().filter(|(_, link)| link.is_guest_port()));
            }
        } else {
            // An interrupted ifupdown2 has not recorded what it did.
            let _ = self.repair(&change).await;
        }
        let mut result = Ok(());
        for limit in ROLLBACK_TIMEOUTS {
            let reloaded =
                timeout(limit, reload(self.trial, &self.new, &self.old, &self.before, &mut self.warnings))
                    .await;
            let failure =
                reloaded.unwrap_or_else(|_| Err("ifreload did not finish in time".to_owned())).err();
            super::reload::kill(self.trial);
            result = self.repair(&change).await;
            if failure.is_none() && result.is_ok() {
                break;
            }
            self.warnings.extend(failure.map(|cause| format!("during the rollback, {cause}")));
        }
        result
    }

    /// The kernel's state, for a step that a rollback can go on without.
    async fn snapshot(&mut self) -> Option<Snapshot> {
        Snapshot::take()
            .await
            .map_err(|cause| self.warnings.push(format!("during the rollback, {cause}")))
            .ok()
    }

    /// Returns to the state before the trial. One step can undo another, as when an address takes its routes with it.
    async fn repair(&self, change: &Change) -> Result<(), String> {
        let mut failures = Vec::new();
        for _ in 0..3 {
            let now = Snapshot::take().await?;
            for name in change.without_ipv6(&self.before, &now) {
                // The error is ignored here, because restoring the link's addresses then fails and reports it.
                let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "0");
            }
            let commands =
                [change.restoration(&self.before, &now), repair::side_effects(&self.before, &now)].concat();
            failures = change.missing(&self.before, &now);
            if commands.is_empty() {
                break;
            }
            execute(commands, &mut failures).await;
        }
        execute(change.neighbour_flush(&self.before), &mut Vec::new()).await;
        if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    }
}

async fn execute(commands: Vec<String>, failures: &mut Vec<String>) {
    for command in commands {
        failures.extend(ip(&command).await.err());
    }
}

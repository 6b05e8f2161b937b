//! A model of guestd, migrationd and the guards: processes, guest leases, and the steps of `services/migration/core/README.md`.

use std::{rc::Rc, time::Duration};

use ha_core::{Edit, Sid, local_lease::Verdict};
use quorate_formats::{
    guest::{Lease, lease},
    migration::{Record, State},
    syntax::key_value,
};

use super::{
    host::{Program, Stop},
    layout::Guest,
    store::Mirror,
    task::{Node, Result, name},
    world::World,
};
use crate::{event::SimTime, mutation::Mutation};

/// The least remaining lease with which a guard is armed.
const LEASE_LEFT_MIN: Duration = Duration::from_secs(2);
/// The deadline of a call to a migration's target.
const TARGET_TIMEOUT: Duration = Duration::from_secs(15);
/// The error of a start before the shared storage has booted.
pub(super) const STORAGE_OFFLINE: &str = "the storage is offline";

/// A QEMU or a container.
#[derive(Debug, Clone)]
pub(super) struct GuestProcess {
    state: RunState,
    /// The lease epoch of its guard.
    pub(super) guard: Option<u64>,
    /// Its guard has frozen it.
    is_suspended: bool,
    /// When it began to run.
    pub(super) since: SimTime,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum RunState {
    Running,
    /// Paused on the source of a migration.
    Outgoing,
    /// Paused on the target of the migration with this ID.
    Incoming(String),
}

impl GuestProcess {
    pub(super) fn is_running(&self) -> bool {
        self.state == RunState::Running && !self.is_suspended
    }
}

/// Suspends, resumes and kills guests as the lease says, up to a second late.
pub(super) async fn guard(node: Node) {
    while !node.with(|world| world.mutates(Mutation::NoGuards)) {
        node.work(200, 1000).await;
        node.with(|world| {
            for (sid, process) in world.hosts[node.index].boot.guests.clone() {
                world.apply_verdict(node.index, sid, &process);
            }
        });
    }
}

impl World {
    fn apply_verdict(&mut self, node: usize, sid: Sid, process: &GuestProcess) {
        let (Some(epoch), lease) = (process.guard, &self.hosts[node].boot.lease) else { return };
        let verdict = lease.verdict(sid, epoch, self.clock(node));
        let is_suspended = verdict == Verdict::Suspend;
        let kills = match verdict {
            Verdict::Kill => true,
            Verdict::Suspend => {
                !self.layout.guest(sid.vmid()).is_suspendable || self.mutates(Mutation::KillOnExpiry)
            }
            Verdict::Run(_) | Verdict::Exempt => false,
        };
        if kills {
            self.kill_fenced(node, sid);
        } else if is_suspended != process.is_suspended {
            self.hosts[node].boot.guests.insert(sid, GuestProcess { is_suspended, ..process.clone() });
            let verb = if is_suspended { "suspended" } else { "continued" };
            self.step(format!("{sid} {verb} by its guard on {}", name(node)));
            if process.state == RunState::Running {
                self.observe_suspension(node, sid, is_suspended);
            }
        }
    }

    /// Kills a guest's process for fencing, if it has one.
    pub(super) fn kill_fenced(&mut self, node: usize, sid: Sid) {
        let Some(process) = self.hosts[node].boot.guests.remove(&sid) else { return };
        self.step(format!("{sid} killed by fencing on {}", name(node)));
        if process.state == RunState::Running {
            self.observe_kill(node, sid);
        }
    }
}

pub(super) fn start_daemon(node: &Node) {
    node.spawn(Program::Guestd, node.clone().sweep());
    node.spawn(Program::Guestd, node.clone().exit_on_request());
}

fn lease_text(node: usize) -> String {
    Lease { node: name(node), since: 1 }.print()
}

/// The ID of the migration that has locked a guest.
fn lock_of(mirror: &Mirror, guest: Guest) -> Option<&str> {
    key_value::get(mirror.text(&guest.config_path(mirror.owner(guest.sid)?)), "migrationid")
}

fn record_of(mirror: &Mirror, guest: Guest) -> Option<Record> {
    Record::parse(mirror.text(&Record::path(guest.sid.vmid())).as_bytes()).ok()
}

fn put_record(mirror: &Mirror, record: &Record) -> Edit {
    mirror.put(&Record::path(record.vmid), String::from_utf8_lossy(&record.encode()).into_owned())
}

impl Node {
    fn state(&self, guest: Guest) -> Option<RunState> {
        self.host(|host| host.boot.guests.get(&guest.sid).map(|process| process.state.clone()))
    }

    /// Reserves a guest for one operation, until the token is dropped.
    fn reserve(&self, guest: Guest) -> Result<Rc<()>> {
        self.host(|host| {
            let (token, known) = (Rc::new(()), host.boot.busy.entry(guest.sid).or_default());
            if known.strong_count() > 0 {
                return Err(format!("{} is busy", guest.sid));
            }
            *known = Rc::downgrade(&token);
            Ok(token)
        })
    }

    /// Creates a process. That of an HA guest needs a guard in the lease epoch in which its start began.
    fn create(&self, guest: Guest, epoch: u64, state: RunState) -> Result {
        let now = self.clock();
        self.host(|host| {
            if guest.is_ha && host.boot.lease.left_in(epoch, now) < LEASE_LEFT_MIN {
                return Err("the node has no HA lease".to_owned());
            }
            let process = GuestProcess {
                state,
                guard: guest.is_ha.then_some(epoch),
                is_suspended: false,
                since: SimTime::ZERO,
            };
            host.boot.guests.insert(guest.sid, process);
            Ok(())
        })
    }

    /// Lets a guest's process run, if it still exists and is not suspended.
    fn resume(&self, guest: Guest) {
        self.with(|world| {
            let since = world.now();
            if let Some(process) =
                world.hosts[self.index].boot.guests.get_mut(&guest.sid).filter(|it| !it.is_suspended)
            {
                (process.state, process.since) = (RunState::Running, since);
                world.observe_run(self.index, guest);
            }
        });
    }

    fn destroy(&self, guest: Guest) {
        if self.host(|host| host.boot.guests.remove(&guest.sid)).is_some() {
            self.note(&format!("the process of {} ends", guest.sid));
        }
    }

    /// The local replica, if it shows the guest on this node without a lock.
    fn own(&self, guest: Guest) -> Result<Rc<Mirror>> {
        let mirror = self.mirror();
        if mirror.owner(guest.sid) != Some(self.index) {
            return Err(format!("{} is on another node", guest.sid));
        }
        if lock_of(&mirror, guest).is_some() { Err(format!("{} is locked", guest.sid)) } else { Ok(mirror) }
    }

    pub(super) async fn start(&self, guest: Guest) -> Result {
        let (_token, mirror) = (self.reserve(guest)?, self.own(guest)?);
        self.launch(guest, &mirror).await
    }

    async fn launch(&self, guest: Guest, mirror: &Mirror) -> Result {
        let sid = guest.sid;
        if self.state(guest).is_some() || mirror.holder(sid).is_some_and(|holder| holder != self.index) {
            return Err(format!("{sid} is running"));
        }
        if !guest.is_pinned && self.with(|world| world.now() < world.storage_boots_at) {
            return Err(STORAGE_OFFLINE.to_owned());
        }
        let (epoch, path) = (self.host(|host| host.boot.lease.epoch), guest.config_path(self.index));
        let unchanged = Edit::Check { expected: mirror.version_of(&path), path };
        self.transact(vec![unchanged, mirror.put(&lease::path(sid.guest()), lease_text(self.index))]).await?;
        self.step(format!("{sid} lease acquired on {}", self.name())).await;
        self.work(300, 1500).await;
        self.create(guest, epoch, RunState::Outgoing)?;
        self.with(|world| world.observe_start(sid));
        self.resume(guest);
        self.step(format!("{sid} started on {}", self.name())).await;
        Ok(())
    }

    pub(super) async fn shut_down(&self, guest: Guest) -> Result {
        let _token = self.reserve(guest)?;
        self.work(300, 2000).await;
        self.destroy(guest);
        self.step(format!("{} shut down on {}", guest.sid, self.name())).await;
        _ = self.settle(guest).await;
        Ok(())
    }

    /// Migrates a running VM live, and any other guest offline; a container restarts.
    pub(super) async fn migrate(&self, guest: Guest, target: usize) -> Result {
        let _token = self.reserve(guest)?;
        let result = self.transfer(guest, target).await;
        // The outcome of a commit may be unknown. If it stays so, the sweep continues.
        let owner = self.settle(guest).await?;
        if owner == Some(target) { Ok(()) } else { result }
    }

    async fn transfer(&self, guest: Guest, target: usize) -> Result {
        let (sid, mirror, path) = (guest.sid, self.own(guest)?, guest.config_path(self.index));
        let step = |what: &str| {
            self.step(format!("{sid} migration from {} to {}: {what}", self.name(), name(target)))
        };
        let id = format!("m{}", self.with(World::next_id));
        let online = !sid.is_container() && self.state(guest).is_some();
        let locked = format!("{}lock: migrate\nmigrationid: {id}\n", guest.config());
        let mut record = Record {
            id: id.clone(),
            vmid: sid.vmid(),
            source: self.name(),
            target: name(target),
            state: State::Preparing,
            online,
            paused: false,
            disks: Vec::new(),
            volumes: [].into(),
            free_volumes: Vec::new(),
            started: 0,
            traceparent: String::new(),
        };
        self.transact(vec![put_record(&mirror, &record), mirror.put(&path, locked)]).await?;
        let mirror = Some(self.mirror())
            .filter(|mirror| lock_of(mirror, guest) == Some(&id))
            .ok_or("the lock is gone")?;
        self.with(|world| world.observe_migration(guest, self.index));
        step("locked").await;
        let receive = async move |node: Node| {
            let (_token, epoch) = (node.reserve(guest)?, node.host(|host| host.boot.lease.epoch));
            let mirror = node.latest().await?;
            if lock_of(&mirror, guest) != Some(&id) || node.state(guest).is_some() {
                return Err("the target rejects the migration".to_owned());
            }
            if online { node.create(guest, epoch, RunState::Incoming(id)) } else { Ok(()) }
        };
        self.call(target, Program::Guestd, TARGET_TIMEOUT, receive).await?;
        step("target ready").await;
        let mut edits = Vec::new();
        if online {
            self.work(500, 3000).await;
            let is_alive = async move |node: Node| {
                node.state(guest).map(drop).ok_or_else(|| "the target has died".to_owned())
            };
            self.call(target, Program::Guestd, TARGET_TIMEOUT, is_alive).await?;
            self.host(|host| {
                host.boot.guests.get_mut(&sid).map(|process| process.state = RunState::Outgoing)
            })
            .ok_or("the guest has died")?;
            step("paused").await;
            edits.push(mirror.put(&lease::path(sid.guest()), lease_text(target)));
        } else if self.state(guest).is_some() {
            self.work(300, 2000).await;
            self.destroy(guest);
            self.transact(vec![mirror.delete(&lease::path(sid.guest()))]).await?;
            step("shut down").await;
        }
        record.state = State::Committed;
        let unchanged = Edit::Check { path: path.clone(), expected: mirror.version_of(&path) };
        edits.extend([
            unchanged,
            put_record(&mirror, &record),
            Edit::Rename { from: path, to: guest.config_path(target) },
        ]);
        self.transact(edits).await?;
        step("commit acknowledged").await;
        let take_over = async move |node: Node| {
            let _token = node.reserve(guest)?;
            node.settle(guest).await
        };
        self.call(target, Program::Guestd, TARGET_TIMEOUT, take_over).await.map(drop)
    }

    /// Completes or rolls back whatever was begun for a reserved guest on this node, and returns its owner.
    async fn settle(&self, guest: Guest) -> Result<Option<usize>> {
        let (sid, mirror) = (guest.sid, self.latest().await?);
        let (owner, lock, holds) =
            (mirror.owner(sid), lock_of(&mirror, guest), mirror.holder(sid) == Some(self.index));
        let is_owner = owner == Some(self.index);
        match self.state(guest) {
            Some(RunState::Incoming(id)) if lock != Some(&id) => self.destroy(guest),
            Some(RunState::Incoming(_))
                if is_owner && self.host(|host| host.boot.guests[&sid].is_suspended) =>
            {
                return Err(format!("{sid} is suspended"));
            }
            Some(RunState::Incoming(_)) if is_owner => {
                self.resume(guest);
                self.step(format!("{sid} resumed on {}", self.name())).await;
            }
            Some(RunState::Outgoing) if !is_owner || !holds => self.destroy(guest),
            // A container restarts when its migration ends. For a VM, this stands for `onboot` or for its user.
            None if is_owner && lock.is_some() && !guest.is_ha => self.launch(guest, &mirror).await?,
            _ => {}
        }
        let mut edits = Vec::new();
        if is_owner && lock.is_some() {
            edits.push(mirror.put(&guest.config_path(self.index), guest.config()));
        }
        if record_of(&mirror, guest).is_some_and(|record| record.source == self.name()) {
            edits.push(mirror.delete(&Record::path(sid.vmid())));
        }
        if holds && self.state(guest).is_none() {
            edits.push(mirror.delete(&lease::path(sid.guest())));
        }
        if !edits.is_empty() {
            self.transact(edits).await?;
        }
        // Without the lock, no commit can follow.
        if self.state(guest) == Some(RunState::Outgoing) {
            self.resume(guest);
        }
        Ok(owner)
    }

    /// Recovers interrupted migrations, releases stale leases, and starts the `onboot` guests.
    async fn sweep(self) {
        loop {
            self.work(300, 1000).await;
            for guest in self.with(|world| world.layout.guests.clone()) {
                let (sid, mirror, state) = (guest.sid, self.mirror(), self.state(guest));
                if !self.with(|world| world.is_writable(self.index)) || mirror.owner(sid).is_none() {
                    break;
                }
                let is_owner = mirror.owner(sid) == Some(self.index);
                let is_open = state
                    .as_ref()
                    .map_or(mirror.holder(sid) == Some(self.index), |state| *state != RunState::Running)
                    || (is_owner && lock_of(&mirror, guest).is_some())
                    || record_of(&mirror, guest).is_some_and(|record| record.source == self.name());
                if is_open {
                    if let Ok(_token) = self.reserve(guest) {
                        _ = self.settle(guest).await;
                    }
                } else if !self.host(|host| host.boot.onboot_done.contains(&sid))
                    && (guest.is_ha || !is_owner || state.is_some() || self.start(guest).await.is_ok())
                {
                    self.host(|host| host.boot.onboot_done.insert(sid));
                }
            }
        }
    }

    async fn exit_on_request(self) {
        self.until(|world| {
            world.hosts[self.index].programs[Program::Guestd as usize].is_stopping.then_some(())
        })
        .await;
        if self.host(|host| host.boot.stop == Some(Stop::Reboot)) {
            self.work(300, 2000).await;
            self.host(|host| host.boot.guests.clear());
        }
        self.exit(Program::Guestd);
    }
}

//! Holds back the HA start of a guest whose writes could arrive after a takeover, until this node's lease covers that risk.
//!
//! The guest's status reports the risk before it has a process, and had treats it like a running guest: a takeover waits for the
//! node's watchdog, and without a watchdog the guest is exempt. The local lease shows either only after its renewal has committed,
//! so no manager takes over a volume to which this start can still write.

use std::time::Duration;

use guestd_container::Error;
use quorate_types::Vmid;
use tokio::time::{Instant, sleep};

use super::{has_watchdog, local_lease};
use crate::registry::Guests;

/// How long a start waits for the renewal. HA retries it afterwards.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A guest's start under HA. Keep it until the guest is registered, or its volumes are unmounted.
pub(crate) struct Admission<'a> {
    guests: &'a Guests,
    vmid: Vmid,
}

impl<'a> Admission<'a> {
    pub(crate) fn new(guests: &'a Guests, vmid: Vmid) -> Self {
        Self { guests, vmid }
    }

    /// Reports the `risk` of late writes, if there is one, and waits until the lease covers it.
    pub(crate) async fn wait(&self, risk: Option<String>) -> Result<(), Error> {
        let Some(cause) = risk else { return Ok(()) };
        let (guests, vmid) = (self.guests, self.vmid);
        guests.starting_risks.lock().insert(vmid, cause.clone());
        guests.notify_changed(vmid);
        let deadline = Instant::now() + TIMEOUT;
        while !self.is_covered() {
            if Instant::now() >= deadline {
                return Err(Error::NotExempt { vmid: vmid.get(), cause });
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Whether no node takes the guest over, or a takeover waits for this node's watchdog.
    fn is_covered(&self) -> bool {
        let (lease, sid) = (local_lease(self.guests), self.vmid.into());
        lease.exempt.contains(&sid) || has_watchdog(self.guests) && lease.watched.contains(&sid)
    }
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        if self.guests.starting_risks.lock().remove(&self.vmid).is_some() {
            self.guests.notify_changed(self.vmid);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, pin::pin};

    use futures_util::FutureExt as _;
    use quorate_formats::ha::{LocalLease, watchdog};
    use quorate_proto::guest::v1::MountProtection;

    use super::*;
    use crate::{
        ha::fence::mount_protection,
        testing::{FakeStore, guests},
    };

    #[tokio::test]
    async fn a_start_relies_on_a_watchdog_only_once_its_takeover_waits_for_that() {
        let (_root, guests) = guests("hp1", &FakeStore::default());
        let (vmid, run_dir) = (Vmid::try_from(100).unwrap(), guests.root.run_dir());
        let (admission, risk) = (Admission::new(&guests, vmid), "scsi0 is on NFS 3".to_owned());
        fs::write(run_dir.join(watchdog::SOCKET), "").unwrap();
        let mut admitted = pin!(admission.wait(Some(risk)));
        assert!(admitted.as_mut().now_or_never().is_none());

        let lease = LocalLease { epoch: 1, watched: [vmid.into()].into(), ..LocalLease::default() };
        fs::write(run_dir.join(LocalLease::FILE), lease.print()).unwrap();
        admitted.await.unwrap();
    }

    #[tokio::test]
    async fn only_a_start_that_a_takeover_could_damage_waits_for_its_exemption() {
        let (_root, guests) = guests("hp1", &FakeStore::default());
        let (vmid, run_dir) = (Vmid::try_from(100).unwrap(), guests.root.run_dir());
        for (case, risk, has_watchdog, waits) in [
            ("with locks", None, false, false),
            ("without locks", Some("rootfs is on NFS 3"), false, true),
            ("a watchdog", Some("rootfs is on NFS 3"), true, true),
        ] {
            let mut lease = LocalLease { epoch: 1, ..LocalLease::default() };
            fs::write(run_dir.join(LocalLease::FILE), lease.print()).unwrap();
            if has_watchdog {
                fs::write(run_dir.join(watchdog::SOCKET), "").unwrap();
            }
            {
                let admission = Admission::new(&guests, vmid);
                let mut admitted = pin!(admission.wait(risk.map(str::to_owned)));
                let early = admitted.as_mut().now_or_never();
                assert_eq!(early.is_none(), waits, "{case}");
                lease.exempt.insert(vmid.into());
                fs::write(run_dir.join(LocalLease::FILE), lease.print()).unwrap();
                match early {
                    Some(result) => result.unwrap(),
                    None => admitted.await.unwrap(),
                }
                assert_eq!(
                    mount_protection(&guests, vmid),
                    waits.then_some(MountProtection::Missing),
                    "{case}"
                );
            }
            assert_eq!(mount_protection(&guests, vmid), None, "{case}");
        }
    }
}

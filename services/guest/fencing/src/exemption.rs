//! Holds back the HA start of a guest whose writes could arrive after a takeover, until this node's lease covers that risk.
//!
//! The guest's status reports the risk before it has a process, and had treats it like a running guest: a takeover waits for the
//! node's watchdog, and without a watchdog the guest is exempt. The local lease shows either only after its renewal has committed,
//! so no manager takes over a volume to which this start can still write.

use std::time::Duration;

use guestd_container::Error;
use quorate_types::Vmid;
use tokio::time::{Instant, sleep};

use crate::Fencing;

/// How long a start waits for the renewal. HA retries it afterwards.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The report of a risk in a guest's status during its start under HA. Keep it until the guest is registered, or its volumes are unmounted.
pub struct RiskReport<'a> {
    fencing: &'a Fencing,
    vmid: Vmid,
}

impl<'a> RiskReport<'a> {
    /// Reports no risk yet.
    pub fn new(fencing: &'a Fencing, vmid: Vmid) -> Self {
        Self { fencing, vmid }
    }

    /// Reports the `risk` of late writes, if there is one, and waits until the lease covers it.
    pub async fn wait(&self, risk: Option<String>) -> Result<(), Error> {
        let Some(cause) = risk else { return Ok(()) };
        let (fencing, vmid) = (self.fencing, self.vmid);
        fencing.starting_risks.lock().insert(vmid, cause.clone());
        fencing.registry.notify_changed(vmid);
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
        let (lease, sid) = (self.fencing.local_lease(), self.vmid.into());
        lease.exempt.contains(&sid) || self.fencing.has_watchdog() && lease.watched.contains(&sid)
    }
}

impl Drop for RiskReport<'_> {
    fn drop(&mut self) {
        if self.fencing.starting_risks.lock().remove(&self.vmid).is_some() {
            self.fencing.registry.notify_changed(self.vmid);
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
        fence::mount_protection,
        testing::{FakeStore, fencing},
    };

    #[tokio::test]
    async fn a_start_relies_on_a_watchdog_only_once_its_takeover_waits_for_that() {
        let (_root, fencing) = fencing("hp1", &FakeStore::default());
        let (vmid, run_dir) = (Vmid::try_from(100).unwrap(), fencing.registry.root.run_dir());
        let (report, risk) = (RiskReport::new(&fencing, vmid), "scsi0 is on NFS 3".to_owned());
        fs::write(run_dir.join(watchdog::SOCKET), "").unwrap();
        let mut covered = pin!(report.wait(Some(risk)));
        assert!(covered.as_mut().now_or_never().is_none());

        let lease = LocalLease { epoch: 1, watched: [vmid.into()].into(), ..LocalLease::default() };
        fs::write(run_dir.join(LocalLease::FILE), lease.print()).unwrap();
        covered.await.unwrap();
    }

    #[tokio::test]
    async fn only_a_start_that_a_takeover_could_damage_waits_for_its_exemption() {
        let (_root, fencing) = fencing("hp1", &FakeStore::default());
        let (vmid, run_dir) = (Vmid::try_from(100).unwrap(), fencing.registry.root.run_dir());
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
                let report = RiskReport::new(&fencing, vmid);
                let mut covered = pin!(report.wait(risk.map(str::to_owned)));
                let early = covered.as_mut().now_or_never();
                assert_eq!(early.is_none(), waits, "{case}");
                lease.exempt.insert(vmid.into());
                fs::write(run_dir.join(LocalLease::FILE), lease.print()).unwrap();
                match early {
                    Some(result) => result.unwrap(),
                    None => covered.await.unwrap(),
                }
                assert_eq!(
                    mount_protection(&fencing, vmid),
                    waits.then_some(MountProtection::Missing),
                    "{case}"
                );
            }
            assert_eq!(mount_protection(&fencing, vmid), None, "{case}");
        }
    }
}

//! The cluster under test, and the checks that every fault must pass.

use std::{
    fmt, fs,
    time::{Duration, Instant, SystemTime},
};

use cluster_tests::{Lab, cli, networks, replicas, wait};
use guest_tests::{counted, create, ha, has_qemu, pid, status_is};
use playground::{Mode, Node, Setup};
use quorate_daemon::clock::since_boot;
use quorate_proto::{
    config::v1::get_status_response::State,
    membership::v1::{GetStatusRequest, membership_service_client::MembershipServiceClient},
};
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{
    clients::{Reader, Store, Writer, Writes},
    disk::SyncShim,
    fault::Fault,
};

/// The healthy nodes, and the HA guest of each.
const GUESTS: [(usize, &str); 2] = [(1, "100"), (2, "101")];
/// The number of the node that gets the faults.
pub(super) const SICK: usize = 3;
/// The number of the node that is off until it joins.
pub(super) const NEWCOMER: usize = 4;
/// How long a replica may take to be in sync after a fault. An unoptimized build may have to copy 1 GiB.
const RECOVERY: Duration = Duration::from_secs(400);
/// The failure detection time of three nodes on a LAN.
const LAN_DETECTION: Duration = Duration::from_millis(636);

/// Three nodes in network namespaces, with an HA guest on each of the first two.
pub(super) struct Cluster {
    lab: Lab,
    /// The QEMU processes of [`GUESTS`], and the epochs of their nodes' leases.
    processes: Vec<(i32, u64)>,
    /// The number of faults so far.
    faults: usize,
    _shim: SyncShim,
}

/// The measurements of one fault.
pub(super) struct Outcome {
    pub(super) fault: Fault,
    /// The writes of the healthy node that had the longest one.
    pub(super) writes: Writes,
    /// From the start of the fault until all replicas were in sync.
    took: Duration,
}

impl Cluster {
    /// Starts a cluster whose store holds `tree_mib` MiB. Returns `None` if this host cannot run it.
    pub(super) async fn start(tree_mib: u64) -> Option<Self> {
        if !has_qemu() || !networks::possible() {
            return None;
        }
        let shim = SyncShim::build();
        let setup =
            Setup { nodes: 4, mode: Mode::Netns, environment: shim.environment(), ..Setup::default() };
        let lab = Lab::stopped(&setup, &playground::bin_dir().expect("the test has a path")).await;
        let members = [1, 2, SICK].map(|number| lab.node(number));
        tokio::try_join!(members[0].start(), members[1].start(), members[2].start())
            .expect("the nodes start");
        cli::done(members[0], &["create", "lab"]).await;
        for node in &members[1..] {
            lab.join(node).await;
        }
        lab.settled(&members).await;
        fill(members[0], tree_mib).await;
        let [first, second] = GUESTS.map(|(number, vmid)| start_ha_guest(lab.node(number), vmid));
        let processes = <[_; 2]>::from(tokio::join!(first, second)).to_vec();
        Some(Self { lab, processes, faults: 0, _shim: shim })
    }

    pub(super) fn node(&self, number: usize) -> &Node {
        self.lab.node(number)
    }

    /// The ring's worst-case failure detection time, as `pvecm status` reports it once no delay extends it.
    pub(super) async fn failure_detection(&self) -> Duration {
        wait::until("the fast timers", async || {
            let status =
                MembershipServiceClient::new(self.node(1).gateway()).get_status(GetStatusRequest {}).await;
            let status = status.map_err(|status| status.to_string())?.into_inner();
            let detection = status.detection_worst_case.and_then(|time| Duration::try_from(time).ok());
            detection
                .filter(|time| status.fast_detection && *time <= LAN_DETECTION)
                .ok_or_else(|| format!("{detection:?}"))
        })
        .await
    }

    /// Stops the sick node, so that the next measurement does not include the detection of its failure.
    pub(super) async fn stop_sick_node(&self) {
        self.node(SICK).stop().await.expect("the daemons stop");
        self.lab.settled(&[self.node(1), self.node(2)]).await;
    }

    /// Runs a fault under writes on all three nodes, until all replicas are in sync again. Asserts that the guests kept their
    /// processes, that no acknowledged write was lost and that no read was stale. The caller checks the latency.
    pub(super) async fn suffer(&mut self, fault: Fault, duration: Duration) -> Outcome {
        self.faults += 1;
        let directory = format!("gray/{}", self.faults);
        let mut writers = [1, 2, SICK].map(|number| Writer::start(self.node(number), &directory));
        let reader = Reader::start(self.node(SICK), &writers[0]);
        writers[0].progress(1).await;

        let started = Instant::now();
        fault.inject(&self.lab, duration).await;
        // A node has to catch up while the others write.
        let recovered = self.node(if fault == Fault::Join { NEWCOMER } else { SICK });
        in_sync(recovered).await;
        let took = started.elapsed();
        for writer in &mut writers {
            writer.progress(3).await;
        }

        let [first, second, sick] = writers;
        let (first, second, sick, stale) =
            tokio::join!(first.stop(), second.stop(), sick.stop(), reader.stop());
        let worst = if first.longest > second.longest { &first } else { &second };
        let outcome = Outcome { fault, writes: worst.clone(), took };
        println!("{outcome}");
        assert!(stale.is_empty(), "{fault}: stale linearizable reads of {stale:?}");
        self.assert_guests_untouched(fault).await;
        // Equal checksums extend the check of one replica to all.
        let running: Vec<&Node> =
            self.lab.all().into_iter().filter(|node| node.pid("configd").is_some()).collect();
        self.lab.settled(&running).await;
        tokio::join!(
            first.assert_stored_on(recovered),
            second.assert_stored_on(recovered),
            sick.assert_stored_on(recovered)
        );
        if matches!(fault, Fault::SlowLink { .. }) {
            // The next fault's bound assumes the fast timers.
            self.failure_detection().await;
        }
        outcome
    }

    pub(super) async fn assert_guests_untouched(&self, fault: Fault) {
        for ((number, vmid), (process, epoch)) in GUESTS.into_iter().zip(&self.processes) {
            let node = self.node(number);
            assert_eq!(pid(node, vmid).await, *process, "{fault}: VM {vmid} on {} was killed", node.name());
            assert_eq!(lease_epoch(node).await, *epoch, "{fault}: the lease of {} has expired", node.name());
            counted(node, vmid, 1).await;
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Writes { acknowledged, longest, longest_ended, errors } = &self.writes;
        let ended = longest_ended.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
        let second = ended.unwrap_or_default().as_secs();
        write!(
            f,
            "{:<24} longest write {:>5} ms, until {:02}:{:02}:{:02} UTC; {} writes, {} retries; in sync after {:.1?}",
            self.fault.to_string(),
            longest.as_millis(),
            second / 3600 % 24,
            second / 60 % 60,
            second % 60,
            acknowledged.len(),
            errors.len(),
            self.took
        )?;
        errors.last().map_or(Ok(()), |error| write!(f, "; last error: {error}"))
    }
}

/// Writes incompressible files of 512 KiB.
pub(super) async fn fill(node: &Node, mib: u64) {
    cli::put(node, "limits.cfg", "total: 2G\n").await;
    let (mut store, mut random) = (Store::of(node), ChaCha8Rng::seed_from_u64(0));
    for number in 0..mib * 2 {
        let mut content = vec![0; 512 << 10];
        random.fill_bytes(&mut content);
        store.put(&format!("bulk/{number}"), content).await.expect("a healthy cluster accepts writes");
    }
}

/// Waits for a valid lease, and returns its epoch. That rises with the first renewal after an expiry, which the guest's process
/// would survive.
pub(super) async fn lease_epoch(node: &Node) -> u64 {
    wait::until(&format!("a valid lease on {}", node.name()), async || {
        let text = fs::read_to_string(node.root().run_dir().join("ha-lease")).expect("the node has a lease");
        let lease = quorate_formats::ha::LocalLease::parse(&text);
        if lease.left(since_boot()).is_zero() { Err(text) } else { Ok(lease.epoch) }
    })
    .await
}

/// Returns the QEMU process and the lease epoch, once the node's lease covers it.
pub(super) async fn start_ha_guest(node: &Node, vmid: &str) -> (i32, u64) {
    let resource = format!("vm:{vmid}");
    create(node, vmid, &[]).await;
    ha(node, &["add", &resource, "--replica", "none"]).await;
    status_is(node, vmid, "running").await;
    wait::until(&format!("the lease of {} covers {resource}", node.name()), async || {
        let lease = fs::read_to_string(node.root().run_dir().join("ha-lease")).unwrap_or_default();
        if lease.contains(&resource) { Ok(()) } else { Err(lease) }
    })
    .await;
    (pid(node, vmid).await, lease_epoch(node).await)
}

/// Waits until a node accepts a write and reports that its replica is in sync.
pub(super) async fn in_sync(node: &Node) {
    let mut store = Store::of(node);
    wait::within(&format!("{} to be in sync", node.name()), RECOVERY, async || {
        let status = replicas::status(node).await?;
        if status.state() != State::Synchronised {
            return Err(format!("{:?}: {}", status.state(), status.reason));
        }
        store.put("gray/probe", Vec::new()).await.map_err(|status| status.to_string())
    })
    .await;
}

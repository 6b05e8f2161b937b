//! The mirror against an in-memory configd.

use quorate_client::fake::FakeStore;
use quorate_daemon::Root;
use tokio_util::sync::DropGuard;

use super::*;

const CONFIG: &str = "nodes/hp2/qemu-server/100.conf";
const AGENT: &str = "nodes/hp1/lrm_status";

struct Lab {
    fake: FakeStore,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    agent_changes: watch::Receiver<()>,
    server: Option<DropGuard>,
    _mirror: DropGuard,
    _directory: tempfile::TempDir,
}

fn outputs() -> Outputs {
    Outputs {
        snapshots: watch::channel(Arc::default()).0,
        mirrored: watch::channel(0).0,
        agent_changes: watch::channel(()).0,
    }
}

impl Lab {
    /// A current mirror of a store with one managed guest and two others.
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (root, fake) = (Root::new(directory.path()), FakeStore::default());
        let server = Some(fake.serve(&root).drop_guard());
        fake.set_page_size(2);
        fake.put(HA_RESOURCES, "vm: 100\n");
        for path in
            [AGENT, CONFIG, "nodes/hp1/qemu-server/101.conf", "nodes/hp1/lxc/102.conf", "priv/lease/101"]
        {
            fake.put(path, "");
        }
        let outputs = outputs();
        let (snapshots, agent_changes) = (outputs.snapshots.subscribe(), outputs.agent_changes.subscribe());
        let stop = CancellationToken::new();
        tokio::spawn(run("hp2".to_owned(), Store::new(&root), outputs, stop.clone()));
        let mut lab = Self {
            fake,
            snapshots,
            agent_changes,
            server,
            _mirror: stop.drop_guard(),
            _directory: directory,
        };
        lab.has(&[HA_RESOURCES, AGENT, CONFIG]).await;
        lab
    }

    async fn until(&mut self, is_wanted: impl Fn(&Snapshot) -> bool) {
        let waiting = self.snapshots.wait_for(|snapshot| is_wanted(snapshot));
        let is_in_time = timeout(Duration::from_secs(20), waiting).await.is_ok();
        assert!(is_in_time, "{:?}", self.snapshots.borrow());
    }

    /// Waits until the mirror is current with exactly these files.
    async fn has(&mut self, paths: &[&str]) {
        let wanted: BTreeSet<&str> = paths.iter().copied().collect();
        self.until(|snapshot| {
            snapshot.is_current && snapshot.files.paths().collect::<BTreeSet<_>>() == wanted
        })
        .await;
    }
}

#[tokio::test]
async fn it_has_the_files_of_the_current_resources() {
    let mut lab = Lab::new().await;

    lab.fake.put("priv/lease/100", "");
    lab.fake.mkdir("ha/notes");
    lab.fake.rename(CONFIG, "nodes/hp1/qemu-server/100.conf");
    lab.fake.remove(AGENT);
    lab.has(&[HA_RESOURCES, "nodes/hp1/qemu-server/100.conf", "priv/lease/100"]).await;

    lab.fake.put(HA_RESOURCES, "vm: 101\n");
    lab.has(&[HA_RESOURCES, "nodes/hp1/qemu-server/101.conf", "priv/lease/101"]).await;

    lab.fake.remove(HA_RESOURCES);
    lab.has(&[]).await;
}

#[tokio::test]
async fn its_inventory_has_all_guests_also_after_a_gap_in_the_watch() {
    let mut lab = Lab::new().await;
    let has = |expected: &'static [(u32, &'static str, bool)]| {
        move |snapshot: &Snapshot| {
            let guests = snapshot.inventory.guests().map(|guest| (guest.vmid, guest.node, guest.is_running));
            guests.collect::<Vec<_>>() == expected
        }
    };

    lab.fake.put("priv/lease/102", "node: hp1\nsince: 1\n");
    lab.until(has(&[(100, "hp2", false), (101, "hp1", false), (102, "hp1", true)])).await;

    lab.fake.disconnect_watchers();
    lab.fake.rename("nodes/hp1/qemu-server/101.conf", "nodes/hp2/qemu-server/101.conf");
    lab.fake.remove("nodes/hp1/lxc/102.conf");
    lab.fake.compact();
    lab.until(has(&[(100, "hp2", false), (101, "hp2", false)])).await;

    lab.fake.remove(HA_RESOURCES);
    lab.has(&[AGENT]).await;
    assert_eq!(lab.snapshots.borrow().inventory.guests().count(), 2);
}

#[tokio::test]
async fn it_recovers_from_a_gap_in_the_watch_and_is_stale_without_one() {
    let mut lab = Lab::new().await;

    lab.fake.disconnect_watchers();
    lab.fake.remove(AGENT);
    lab.fake.compact();
    lab.has(&[HA_RESOURCES, CONFIG]).await;

    lab.server = None;
    lab.fake.disconnect_watchers();
    lab.until(|snapshot| !snapshot.is_current && snapshot.files.resources().len() == 1).await;
}

#[tokio::test]
async fn it_stays_current_and_advances_under_continuous_changes() {
    let mut lab = Lab::new().await;
    let mut versions = BTreeSet::new();
    let began = Instant::now();

    while versions.len() < 4 {
        lab.fake.put(AGENT, lab.fake.version().to_string());
        tokio::task::yield_now().await;
        let snapshot = lab.snapshots.borrow_and_update().clone();
        assert!(snapshot.is_current && began.elapsed() < Duration::from_secs(20), "{snapshot:?}");
        versions.insert(snapshot.files.version(AGENT));
    }
}

#[tokio::test]
async fn every_renewal_is_shown_but_a_heartbeat_does_not_wake_the_agent() {
    let mut lab = Lab::new().await;
    for (state, timestamp, wakes) in [("active", 1, true), ("active", 2, false), ("fenced", 2, true)] {
        let text = format!(r#"{{"state":"{state}","timestamp":{timestamp},"lifetime_ms":10000}}"#);
        lab.agent_changes.mark_unchanged();

        lab.fake.put(AGENT, text.clone());
        lab.until(|snapshot| snapshot.is_current && snapshot.files.text(AGENT) == text).await;

        assert_eq!(lab.agent_changes.has_changed().unwrap(), wakes, "{text}");
    }
}

#[tokio::test]
async fn a_merge_replaces_a_guest_lease_that_has_the_same_version() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let roots = directories.each_ref().map(|directory| Root::new(directory.path()));
    let mut mirror = Mirror::new("hp2".to_owned(), Store::new(&roots[0]), outputs());
    for (root, holder) in roots.iter().zip(["hp1", "hp2"]) {
        let fake = FakeStore::default();
        let _server = fake.serve(root).drop_guard();
        fake.put(HA_RESOURCES, "vm: 100\n");
        fake.put("priv/lease/100", format!("node: {holder}\nsince: 1\n"));
        mirror.store = Store::new(root);

        mirror.invalidate();
        mirror.read_changes().await.unwrap();

        assert_eq!(mirror.files.lease_holder("100".parse().unwrap()), Some(holder));
    }
}

#[tokio::test]
async fn an_empty_mirror_lists_the_store_at_the_next_renewal() {
    let directory = tempfile::tempdir().unwrap();
    let mut mirror = Mirror::new("hp2".to_owned(), Store::new(&Root::new(directory.path())), outputs());
    mirror.note_change(CONFIG.to_owned(), true, false);
    assert!(!mirror.needs_listing);
    mirror.note_change(AGENT.to_owned(), true, false);
    assert!(mirror.needs_listing);
}

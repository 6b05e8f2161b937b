//! A VM with a synchronous job. It writes a numbered block nine times a second, flushed, and prints each acknowledgement.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{done, printed, run, run_ok, status};
use playground::Node;
use quorate_formats::replication::sync::{Record, State};
use serde_json::Value;

/// The offset of the ring of numbered blocks, and its sectors: enough for a quarter of an hour.
pub(crate) const RING_OFFSET: u64 = 1 << 20;
const RING_SECTORS: u32 = 8192;

/// A running VM on node 1 with a current replica on node 2.
pub(crate) struct Replicated<'a> {
    pub(crate) primary: &'a Node,
    pub(crate) replica: &'a Node,
    pub(crate) vmid: &'a str,
}

impl<'a> Replicated<'a> {
    pub(crate) async fn start(lab: &'a Lab, vmid: &'a str) -> Self {
        let (primary, replica) = (lab.node(1), lab.node(2));
        create(primary, vmid, replica).await;
        done(primary, &["start", vmid]).await;
        wait_for(primary, vmid, State::Current).await;
        writes(primary, vmid).await;
        Self { primary, replica, vmid }
    }
}

/// Creates the stopped VM, without a job.
pub(crate) async fn create_vm(node: &Node, vmid: &str) {
    guest_tests::create(node, vmid, &[]).await;
    let drive = format!("local:{vmid}/vm-{vmid}-disk-0.raw,size=11M,cache=writethrough,aio=threads");
    done(node, &["set", vmid, "--virtio0", &drive]).await;
    // `p_dlba` and `p_dcnt` in `data/guest.S`.
    let parameters = [(RING_OFFSET / 512) as u32, RING_SECTORS].map(u32::to_le_bytes).concat();
    let image = fs::OpenOptions::new().write(true).open(disk(node, vmid)).expect("it has a disk");
    image.write_all_at(&parameters, 16).expect("it is writable");
    // `p_resume`: after a restart, it writes new blocks rather than the same ones again.
    image.write_all_at(&(RING_SECTORS / 2).to_le_bytes(), 36).expect("it is writable");
}

/// Creates the stopped VM with the job `VMID-0`.
pub(crate) async fn create(node: &Node, vmid: &str, target: &Node) {
    create_vm(node, vmid).await;
    run_ok(node, "pvesr", &["create-local-job", &format!("{vmid}-0"), target.name(), "--mode", "sync"]).await;
}

/// The record, in this node's replica of the config store; `None` if there is none.
pub(crate) async fn find_record(node: &Node, vmid: &str) -> Option<Record> {
    let path = format!("priv/quorate/replication/sync/{vmid}.json");
    let said = cli::pvecm(node, &["cfg", "get", &path]).await;
    (!said.out.is_empty()).then(|| Record::parse(&path, said.out.as_bytes()).expect("the record is valid"))
}

pub(crate) async fn record(node: &Node, vmid: &str) -> Record {
    find_record(node, vmid).await.expect("the guest has a record")
}

/// Waits for a state of the replica.
pub(crate) async fn wait_for(node: &Node, vmid: &str, state: State) -> Record {
    wait_for_record(node, vmid, &format!("the replica is {state}"), |record| record.state == state).await
}

/// Waits for a record.
pub(crate) async fn wait_for_record(
    node: &Node,
    vmid: &str,
    what: &str,
    is_wanted: impl Fn(&Record) -> bool,
) -> Record {
    wait::until(&format!("guest {vmid}: {what}"), async || {
        let record = record(node, vmid).await;
        if is_wanted(&record) { Ok(record) } else { Err(format!("{record:?}")) }
    })
    .await
}

/// Waits for a state of the only HA resource. That may take a takeover with a QDevice.
pub(crate) async fn service_shows(node: &Node, what: &str, is_wanted: impl Fn(&Value) -> bool) {
    wait::within(what, 2 * cluster_tests::PATIENCE, async || {
        let said = run(node, "ha-manager", &["status", "-o", "json"]).await;
        let status = serde_json::from_str::<Value>(&said.out);
        if status.is_ok_and(|it| is_wanted(&it["services"][0])) { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
}

/// The file of a node's copy.
pub(crate) fn disk(node: &Node, vmid: &str) -> PathBuf {
    node.root().as_path().join(format!("var/lib/vz/images/{vmid}/vm-{vmid}-disk-0.raw"))
}

/// The value of a field in each complete line that the VM has printed on a node since its start there.
fn field(node: &Node, vmid: &str, name: &str) -> Vec<u32> {
    let value =
        |word: &str| u32::from_str_radix(word.strip_prefix(name).filter(|hex| hex.len() == 8)?, 16).ok();
    printed(node, vmid).split_whitespace().filter_map(value).collect()
}

/// The numbers of the blocks whose write was acknowledged to the VM on this node.
pub(crate) fn acknowledged(node: &Node, vmid: &str) -> BTreeSet<u32> {
    field(node, vmid, "D=").into_iter().filter(|number| *number != 0).collect()
}

/// The numbers of the blocks in an image.
pub(crate) fn blocks(image: &Path) -> BTreeSet<u32> {
    let mut ring = vec![0; RING_SECTORS as usize * 512];
    let file = fs::File::open(image).expect("the copy exists");
    file.read_exact_at(&mut ring, RING_OFFSET).expect("the copy has the ring");
    let word = |bytes: &[u8]| u32::from_le_bytes(*bytes.first_chunk().expect("a sector has words"));
    ring.chunks(512).filter(|sector| word(sector) == !word(&sector[4..])).map(word).collect()
}

/// Waits until the VM has written three more blocks, and checks that it has never seen an I/O error.
pub(crate) async fn writes(node: &Node, vmid: &str) {
    let before = acknowledged(node, vmid).len();
    wait::until(&format!("guest {vmid} writes"), async || {
        let count = acknowledged(node, vmid).len();
        if count >= before + 3 { Ok(()) } else { Err(format!("{count} blocks")) }
    })
    .await;
    assert_eq!(field(node, vmid, "E=").into_iter().max(), Some(0), "guest {vmid} has seen an I/O error");
}

/// Checks that a node's copy has every block that was acknowledged to the VM on `ran_on`.
pub(crate) fn assert_has_acknowledged(ran_on: &Node, copy_on: &Node, vmid: &str) {
    let acknowledged = acknowledged(ran_on, vmid);
    let missing = &acknowledged - &blocks(&disk(copy_on, vmid));
    assert!(
        !acknowledged.is_empty() && missing.is_empty(),
        "{} lacks the blocks {missing:?}",
        copy_on.name()
    );
}

/// Checks that both copies are identical. A running VM is paused for that.
pub(crate) async fn assert_equal(primary: &Node, replica: &Node, vmid: &str) {
    let is_running = status(primary, vmid).await == "running";
    if is_running {
        done(primary, &["suspend", vmid]).await;
    }
    let [ours, theirs] = [primary, replica].map(|node| fs::read(disk(node, vmid)).expect("the copy exists"));
    if ours != theirs {
        let first = ours.iter().zip(&theirs).position(|(one, other)| one != other);
        panic!("the copies of {} and {} bytes differ at {first:?}", ours.len(), theirs.len());
    }
    if is_running {
        done(primary, &["resume", vmid]).await;
    }
}

/// The process that exports a node's copy.
pub(crate) fn export_pid(node: &Node, vmid: &str) -> Option<i32> {
    fs::read_to_string(node.root().replicas_run_dir().join(vmid).join("export.pid")).ok()?.trim().parse().ok()
}

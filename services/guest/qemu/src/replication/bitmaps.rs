//! The dirty bitmaps on each replicated disk's local node, named `replica-GENERATION-SERIAL`.
//!
//! A raw volume cannot store a bitmap, so after a clean stop each is kept in an empty qcow2 image.

use std::{fs::File, path::Path};

use quorate_program::Program;
use replication_core::primary::Bitmaps;
use serde_json::{Value, json};

use super::{Nodes, State, delete_node, failed, local_node, nodes, size};
use crate::{error::Error, vm::Vm};

const PREFIX: &str = "replica-";
/// The node of a qcow2 image, and the bitmap in it.
const SAVED: &str = "replica-saved";

/// The generation and the serial number of each of a disk's bitmaps, oldest first.
fn of_disk(nodes: &Nodes, key: &str) -> Vec<(u64, u64)> {
    let parse = |bitmap: &Value| {
        let (generation, serial) = bitmap["name"].as_str()?.strip_prefix(PREFIX)?.split_once('-')?;
        Some((generation.parse().ok()?, serial.parse().ok()?))
    };
    let bitmaps = nodes.get(&local_node(key)).and_then(|node| node["dirty-bitmaps"].as_array());
    let mut found: Vec<(u64, u64)> = bitmaps.into_iter().flatten().filter_map(parse).collect();
    found.sort_unstable();
    found
}

fn name((generation, serial): (u64, u64)) -> String {
    format!("{PREFIX}{generation}-{serial}")
}

fn action(kind: &str, key: &str, bitmap: (u64, u64)) -> Value {
    json!({ "type": format!("block-dirty-bitmap-{kind}"), "data": { "node": local_node(key), "name": name(bitmap) } })
}

/// A disk's bitmaps, as the sources of a merge.
pub(super) fn sources(nodes: &Nodes, key: &str) -> Vec<Value> {
    of_disk(nodes, key).into_iter().map(|one| json!({ "node": local_node(key), "name": name(one) })).collect()
}

/// `None` unless all disks have the same bitmaps, of one generation.
pub(super) fn summary(state: &State, nodes: &Nodes) -> Option<Bitmaps> {
    let mut all = state.disks.keys().map(|key| of_disk(nodes, key));
    let first = all.next()?;
    let generation = first.first()?.0;
    let is_uniform = all.all(|other| other == first) && first.iter().all(|(own, _)| *own == generation);
    is_uniform.then_some(Bitmaps { generation, is_rotating: first.len() > 1 })
}

/// Runs the actions for all disks in one `transaction`.
async fn change(vm: &Vm, actions: impl Fn(&str, &[(u64, u64)]) -> Vec<Value>) -> Result<(), Error> {
    let nodes = nodes(vm).await?;
    let all: Vec<Value> =
        vm.replication.keys().iter().flat_map(|key| actions(key, &of_disk(&nodes, key))).collect();
    vm.send("transaction", json!({ "actions": all })).await.map(drop)
}

/// Replaces all bitmaps by an empty one of this generation, or by none.
pub async fn replace(vm: &Vm, generation: Option<u64>) -> Result<(), Error> {
    change(vm, |key, old| {
        let serial = old.iter().map(|(_, serial)| serial + 1).max().unwrap_or(0);
        let added = generation.map(|generation| action("add", key, (generation, serial)));
        old.iter().map(|one| action("remove", key, *one)).chain(added).collect()
    })
    .await
}

/// Adds a newer bitmap.
pub async fn add(vm: &Vm) -> Result<(), Error> {
    change(vm, |key, old| {
        Vec::from_iter(old.last().map(|(generation, serial)| action("add", key, (*generation, serial + 1))))
    })
    .await
}

/// Removes all but the newest bitmap.
pub async fn drop_older(vm: &Vm) -> Result<(), Error> {
    change(vm, |key, old| old.iter().rev().skip(1).map(|one| action("remove", key, *one)).collect()).await
}

async fn open(vm: &Vm, node: &str, path: &Path, is_read_only: bool) -> Result<(), Error> {
    let file = json!({ "driver": "file", "filename": path });
    let image = json!({ "driver": "qcow2", "node-name": node, "read-only": is_read_only, "file": file });
    vm.send("blockdev-add", image).await.map(drop)
}

/// Stores the union of a paused disk's bitmaps in a new file. If QEMU fails to write it, it has no bitmap for [`load`].
pub async fn save(vm: &Vm, key: &str, path: &Path) -> Result<(), Error> {
    let nodes = nodes(vm).await?;
    if nodes.contains_key(SAVED) {
        delete_node(vm, SAVED).await?;
    }
    let (file, bytes) = (path.display().to_string(), size(vm, &nodes, key)?.to_string());
    let created = Program::new("qemu-img", "qemu-utils")
        .args(["create", "-q", "-f", "qcow2", &file, &bytes])
        .run()
        .await;
    created.map_err(|error| failed(vm, error))?;
    open(vm, SAVED, path, false).await?;
    let actions = json!([
        { "type": "block-dirty-bitmap-add", "data": { "node": SAVED, "name": SAVED, "persistent": true } },
        { "type": "block-dirty-bitmap-merge", "data": { "node": SAVED, "target": SAVED, "bitmaps": sources(&nodes, key) } },
    ]);
    let merged = vm.send("transaction", json!({ "actions": actions })).await;
    delete_node(vm, SAVED).await.and(merged)?;
    let path = path.to_owned();
    guestd_volumes::blocking(move || {
        File::open(&path).and_then(|file| file.sync_all()).map_err(Error::file(path))
    })
    .await
}

/// Gives a new VM the bitmaps that [`save`] has stored at `path(key)`: all of them, or none.
pub async fn load(vm: &Vm, generation: u64, path: impl Fn(&str) -> std::path::PathBuf) -> Result<(), Error> {
    let node = |key: &str| format!("{SAVED}-{key}");
    let loaded = async {
        for key in vm.replication.keys() {
            open(vm, &node(&key), &path(&key), true).await?;
        }
        change(vm, |key, _| {
            let source = json!([{ "node": node(key), "name": SAVED }]);
            let merge =
                json!({ "node": local_node(key), "target": name((generation, 0)), "bitmaps": source });
            vec![
                action("add", key, (generation, 0)),
                json!({ "type": "block-dirty-bitmap-merge", "data": merge }),
            ]
        })
        .await
    };
    let loaded = loaded.await;
    for name in nodes(vm).await?.keys().filter(|name| name.starts_with(SAVED)) {
        delete_node(vm, name).await?;
    }
    loaded
}

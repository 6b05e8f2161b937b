//! Fault-free scenarios that run one after another on one cluster.
//!
//! They form a single test, so sharing works with every test runner. Between two of them, VMs are stopped, and new files are
//! removed from the config store and from the storage `local`. Logs and tasks stay, so a scenario must not search those for a
//! text that an earlier one may have written. After a failure, or a change to one of the cluster's initial files, the next
//! scenario gets a new cluster.

use std::{collections::BTreeMap, env, fs, io, panic::AssertUnwindSafe, path::Path, time::Instant};

use futures_util::{FutureExt as _, future::LocalBoxFuture};
use playground::{Node, shell};
use quorate_proto::config::v1::{
    DeleteRequest, EntryKind, ListRequest, config_service_client::ConfigServiceClient,
};

use crate::{Lab, mount, wait};

/// A scenario's name and function.
pub type Scenario = (&'static str, fn(&Lab) -> LocalBoxFuture<'_, ()>);

/// The paths in the config store, each with its version if it is a file.
type Listing = BTreeMap<String, Option<u64>>;

/// Runs functions of the type `async fn(&Lab)` on a shared lab, and reports each by name: `scenarios!(Lab::cluster(2), [a, b])`.
/// `SCENARIO=TEXT` in the environment selects those whose names contain the text.
#[macro_export]
macro_rules! scenarios {
    ($lab:expr, [$($name:ident),+ $(,)?]) => {
        $crate::scenarios::run(async || $lab.await, &[$((stringify!($name), |lab| Box::pin($name(lab)))),+]).await
    };
}

/// The implementation of [`scenarios!`](crate::scenarios!).
pub async fn run(create: impl AsyncFn() -> Lab, scenarios: &[Scenario]) {
    let filter = env::var("SCENARIO").unwrap_or_default();
    let selected: Vec<_> = scenarios.iter().filter(|(name, _)| name.contains(&filter)).collect();
    assert!(!selected.is_empty(), "SCENARIO={filter} matches no scenario of this test");
    let (mut used, mut failed) = (None::<(Lab, Listing)>, Vec::new());
    for (name, scenario) in selected {
        let (mut lab, initial) = match used.take() {
            Some((lab, initial)) if reset(&lab, &initial).await => (lab, initial),
            unusable => {
                drop(unusable);
                println!("starting new nodes");
                let lab = create().await;
                let initial = listing(lab.node(1)).await;
                (lab, initial)
            }
        };
        println!("scenario {name} ...");
        let start = Instant::now();
        if AssertUnwindSafe(scenario(&lab)).catch_unwind().await.is_ok() {
            println!("scenario {name} ... ok ({:.1?})", start.elapsed());
            used = Some((lab, initial));
        } else {
            println!("scenario {name} ... FAILED");
            failed.push(*name);
            lab.keep();
        }
    }
    drop(used);
    assert!(failed.is_empty(), "failed scenarios (SCENARIO=NAME runs one alone): {}", failed.join(", "));
}

/// Undoes a scenario. Returns whether the config store is in its initial state.
async fn reset(lab: &Lab, initial: &Listing) -> bool {
    for node in lab.all() {
        for guest in fs::read_dir(node.root().run_dir().join("guests")).into_iter().flatten().flatten() {
            if guest.path().join("pid").exists() {
                let vmid = guest.file_name().to_string_lossy().into_owned();
                if shell::run_program(node, "qm", &["stop", &vmid], "").await.code != Some(0) {
                    return false;
                }
            }
            if guest.path().is_dir() {
                remove(&guest.path());
            }
        }
        for content in fs::read_dir(node.root().as_path().join("var/lib/vz")).into_iter().flatten().flatten()
        {
            remove(&content.path());
        }
    }
    let mut store = ConfigServiceClient::new(lab.node(1).gateway());
    let mut added = listing(lab.node(1)).await;
    added.retain(|path, _| !initial.contains_key(path));
    // In reverse order, a directory follows its entries.
    for path in added.keys().rev().cloned() {
        if store.delete(DeleteRequest { path, ..DeleteRequest::default() }).await.is_err() {
            return false;
        }
    }
    for node in lab.all() {
        if listing(node).await != *initial {
            return false;
        }
        // The kernel's cache of a mount is invalidated asynchronously.
        for path in added.keys() {
            mount::gone(&node.root().mount_point().join(path)).await;
        }
    }
    true
}

fn remove(directory: &Path) {
    if let Err(error) = fs::remove_dir_all(directory) {
        assert!(error.kind() == io::ErrorKind::NotFound, "cannot remove {}: {error}", directory.display());
    }
}

async fn listing(node: &Node) -> Listing {
    let mut store = ConfigServiceClient::new(node.gateway());
    let mut request = ListRequest { recursive: true, linearizable: true, ..ListRequest::default() };
    let mut listing = Listing::new();
    loop {
        let page = wait::until("a listing", async || store.list(request.clone()).await).await.into_inner();
        for entry in page.entries {
            let version = (entry.kind() == EntryKind::File).then_some(entry.version);
            listing.insert(entry.path, version);
        }
        if page.next_page_token.is_empty() {
            return listing;
        }
        request.page_token = page.next_page_token;
    }
}

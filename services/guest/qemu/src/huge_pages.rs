//! Grows the host's pools of huge pages for a VM, and shrinks them after it. Source: Linux,
//! `Documentation/admin-guide/mm/hugetlbpage.rst`.

use std::{
    fs,
    path::{Path, PathBuf},
};

use guest_core::command_line::HugePages;
use guestd_volumes::blocking;
use tokio::sync::{Mutex, MutexGuard};

/// The file in the run directory with a line `PAGES POOL` for each pool that was grown.
const RECORD: &str = "hugepages";

static POOLS: Mutex<()> = Mutex::const_new(());

fn pool(page_mib: u64, host_node: Option<u32>) -> PathBuf {
    let parent = match host_node {
        Some(node) => format!("/sys/devices/system/node/node{node}"),
        None => "/sys/kernel/mm".to_owned(),
    };
    format!("{parent}/hugepages/hugepages-{}kB", page_mib * 1024).into()
}

/// Whether the host has pages of 1 GiB.
pub(crate) fn has_gigantic() -> bool {
    pool(1024, None).exists()
}

/// Makes the pages available. Hold the guard until QEMU has taken them, or another start would count them as free.
pub(crate) async fn reserve(
    directory: &Path,
    needed: &[HugePages],
) -> Result<Option<MutexGuard<'static, ()>>, String> {
    if needed.is_empty() {
        return Ok(None);
    }
    let guard = POOLS.lock().await;
    let (record, needed) = (directory.join(RECORD), needed.to_vec());
    // The kernel may compact memory for seconds.
    blocking(move || {
        let mut grown = String::new();
        needed.iter().try_for_each(|need| {
            let pool = pool(need.page_mib, need.host_node);
            let (added, missing) = grow(&pool, need.count)?;
            grown.push_str(&format!("{added} {}\n", pool.display()));
            fs::write(&record, &grown).map_err(|error| format!("{}: {error}", record.display()))?;
            if missing == 0 {
                return Ok(());
            }
            Err(format!(
                "the host lacks {missing} of {} pages of {} MiB; free memory, or reserve the pages at boot",
                need.count, need.page_mib
            ))
        })
    })
    .await?;
    Ok(Some(guard))
}

fn read(pool: &Path, name: &str) -> Option<u64> {
    fs::read_to_string(pool.join(name)).ok()?.trim().parse().ok()
}

fn resize(pool: &Path, pages: u64) -> Result<(), String> {
    let path = pool.join("nr_hugepages");
    fs::write(&path, pages.to_string()).map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// Returns how many pages were added, and how many are still missing.
fn grow(pool: &Path, count: u64) -> Result<(u64, u64), String> {
    let total = || read(pool, "nr_hugepages").ok_or_else(|| format!("the host has no {}", pool.display()));
    let missing = || {
        let [free, reserved] = ["free_hugepages", "resv_hugepages"].map(|name| read(pool, name).unwrap_or(0));
        count.saturating_sub(free.saturating_sub(reserved))
    };
    let before = total()?;
    if missing() > 0 {
        resize(pool, before + missing())?;
    }
    Ok((total()?.saturating_sub(before), missing()))
}

/// Leaves the pages that were added for a VM in their pools.
pub(crate) fn keep(directory: &Path) {
    let _ = fs::remove_file(directory.join(RECORD));
}

/// Returns the pages that were added for a QEMU that has exited.
pub(crate) async fn release(directory: &Path) {
    let Ok(grown) = fs::read_to_string(directory.join(RECORD)) else { return };
    let _guard = POOLS.lock().await;
    keep(directory);
    for (added, pool) in grown.lines().filter_map(|line| line.split_once(' ')) {
        if let (Ok(added @ 1..), Some(total)) = (added.parse::<u64>(), read(pool.as_ref(), "nr_hugepages"))
            && let Err(reason) = resize(pool.as_ref(), total.saturating_sub(added))
        {
            tracing::warn!(reason, "cannot return huge pages to the host");
        }
    }
}

//! Changes of `jobs.cfg`, which the editor of backup jobs and the creation of a guest both make.

use guestd_registry::Registry;
use guestd_volumes::digest;
use quorate_client::{Contention, Priority};
use quorate_formats::{
    paths::JOBS_CFG,
    syntax::{section, text},
};
use quorate_types::Vmid;

use crate::error::Error;

/// Removes a VMID from the exclusions of these jobs.
pub(crate) async fn end_exclusions(guests: &Registry, vmid: Vmid, ids: &[String]) -> Result<(), Error> {
    let include = |content: &str| {
        let mut file = section::parse(content).map_err(Error::JobConfig)?;
        for job in file.iter_mut().filter(|job| ids.contains(&job.name)) {
            let Some(list) = job.get("exclude").map(str::to_owned) else { continue };
            let others: Vec<&str> =
                text::list(&list).filter(|item| item.parse::<u32>().ok() != Some(vmid.get())).collect();
            job.set("exclude", &others.join(","));
            // `exclude` alone also selects all other guests.
            if others.is_empty() {
                job.set("all", "1");
            }
        }
        Ok(file.to_string())
    };
    change_jobs(guests, "", include).await?;
    for id in ids {
        let message = format!("job '{id}' no longer excludes VMID {vmid}, which a new guest has taken");
        guests.cluster_log(Priority::Warning, message).await;
    }
    Ok(())
}

/// Replaces the text by compare-and-swap. An empty digest matches any text.
pub(crate) async fn change_jobs(
    guests: &Registry,
    expected_digest: &str,
    change: impl Fn(&str) -> Result<String, Error>,
) -> Result<(), Error> {
    let mut contention = Contention::default();
    loop {
        let file = guests.store.get_linearizable(JOBS_CFG).await?;
        let (content, version) = file.map(|file| (file.content, file.version)).unwrap_or_default();
        if !expected_digest.is_empty() && expected_digest != digest(&content) {
            return Err(Error::JobsChanged);
        }
        let text = change(&String::from_utf8_lossy(&content))?;
        match guests.store.put(JOBS_CFG, text, Some(version)).await {
            Ok(_) => return Ok(()),
            Err(error) if error.is_conflict() && contention.retry().await => {}
            Err(error) => return Err(error.into()),
        }
    }
}

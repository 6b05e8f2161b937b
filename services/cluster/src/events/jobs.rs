//! Reports this node's scheduled backups and snapshots from the job records in the config store.

use std::collections::{BTreeMap, BTreeSet};

use events_core::{
    TICK,
    results::{self, Settings},
};
use futures_util::FutureExt as _;
use quorate_client::{Error, Event};
use quorate_formats::{
    jobs::{
        self, Kind,
        record::{DIRECTORY, Record},
    },
    paths::JOBS_CFG,
};

use super::stored::{Results, Stored};
use crate::LocalNode;

struct Reporter<'a> {
    node: &'a LocalNode,
    stored: Stored<Results>,
    records: BTreeMap<u32, Record>,
    versions: BTreeMap<u32, u64>,
}

pub(super) async fn run(node: &LocalNode) {
    let stored = Stored::open(node, "jobs.json");
    let mut reporter = Reporter { node, stored, records: BTreeMap::new(), versions: BTreeMap::new() };
    let mut watch = node.store.watch([DIRECTORY]);
    loop {
        if !matches!(watch.next().await, Event::Message(it) if it.resync || !it.changes.is_empty()) {
            continue;
        }
        // One pass covers a burst of changes.
        while watch.next().now_or_never().is_some() {}
        // A replica that is being refilled lacks records, which would then count as new.
        while !node.store.is_writable().await || reporter.pass().await.is_err() {
            tokio::time::sleep(TICK).await;
        }
        tokio::time::sleep(TICK).await;
    }
}

impl Reporter<'_> {
    async fn pass(&mut self) -> Result<(), Error> {
        self.refresh().await?;
        let (store, name) = (&self.node.store, self.node.name.as_str());
        let existing = results::run_keys(name, &self.records);
        // The results from before the first start are not news.
        let mut reported =
            self.stored.value.as_ref().map_or(&existing, |stored| &stored.reported) & &existing;
        if reported != existing {
            let guests = store.guests().await?;
            let own: BTreeSet<u32> = guests.iter().filter(|it| it.node == name).map(|it| it.vmid).collect();
            let definitions = store.get(JOBS_CFG).await?.and_then(|file| jobs::parse(&file.content).ok());
            // The first line of a repeated key applies.
            let mut settings: BTreeMap<String, (Kind, Settings)> = definitions
                .into_iter()
                .flatten()
                .map(|job| (job.id, (job.kind, job.settings.into_iter().rev().collect())))
                .collect();
            let backups = settings.values_mut().filter(|(kind, _)| *kind == Kind::Backup);
            super::add_defaults(self.node, backups.map(|(_, settings)| settings).collect()).await;
            for report in results::of_jobs(name, &self.records, &own, &settings, &reported) {
                if let Some(message) = report.message {
                    super::send(self.node, message).await;
                }
                reported.extend(report.covers);
            }
        }
        self.stored.set(&Results { reported }).await;
        Ok(())
    }

    /// Reads the records that have changed. guestd reports a damaged one.
    async fn refresh(&mut self) -> Result<(), Error> {
        let mut versions = BTreeMap::new();
        for entry in self.node.store.list(DIRECTORY).await? {
            let Some(vmid) = Record::vmid_of(&entry.path) else { continue };
            versions.insert(vmid.get(), entry.version);
            if self.versions.get(&vmid.get()) != Some(&entry.version) {
                let file = self.node.store.get(&entry.path).await?;
                let record = file.and_then(|file| Record::parse(vmid, &file.content).ok());
                self.records.insert(vmid.get(), record.unwrap_or_default());
            }
        }
        self.records.retain(|vmid, _| versions.contains_key(vmid));
        self.versions = versions;
        Ok(())
    }
}

//! Checks the files of the config store against the support table: rejected settings are findings, ignored ones warnings.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use clusterd_base::{COROSYNC_CONF, error::Result, read_cache};
use corosync_conf::ClusterConf;
use futures_util::{StreamExt as _, stream};
use quorate_client::{ConfigStore, Counters, File};
use quorate_daemon::findings::{error, warning};
use quorate_formats::{guest::VmConfig, node_options, paths::GuestPath, settings as table};
use quorate_proto::{
    config::v1::{Entry, EntryKind},
    gateway::v1::Finding,
};
use quorate_types::{GuestKind, Reason};

use super::{
    evaluate::{NodeReport, finding, part_of},
    hardware::{Needs, VmNeeds},
    networks::{self, Nic},
};

/// Time for reading and checking all files.
const LIMIT: Duration = Duration::from_secs(8);
/// Files that are read concurrently.
const CONCURRENCY: usize = 8;
/// The most findings, and separately warnings, that are listed. The rest are counted.
const LISTED_MAX: usize = 500;
const REMOVE: &str = "remove or change the setting; docs/reference/settings.md lists what is supported";
const REMOVE_FROM_GUEST: &str = "remove or change the setting with 'qm set' or 'pct set'; until then the guest does not start, but keeps running if it runs";

/// The result of the check.
#[derive(Debug, Default, Clone)]
pub(super) struct Report {
    findings: Bounded,
    warnings: Bounded,
    /// The host requirements of the VMs.
    pub(super) hardware: Arc<Needs>,
    /// The networks that guests and migrations use.
    pub(super) networks: Arc<networks::Uses>,
}

#[derive(Debug, Default, Clone)]
struct Bounded {
    listed: Vec<Finding>,
    omitted: usize,
}

impl Bounded {
    fn push(&mut self, found: Finding) {
        if self.listed.len() < LISTED_MAX { self.listed.push(found) } else { self.omitted += 1 }
    }

    fn finish(mut self, id: Reason) -> Vec<Finding> {
        let reason = format!("{} more are not listed; the limit is {LISTED_MAX}", self.omitted);
        let severity = self.listed.last().map_or(0, |found| found.severity);
        self.listed
            .extend((self.omitted > 0).then(|| Finding { severity, ..finding(id, "", reason, REMOVE) }));
        self.listed
    }
}

/// Keeps the result of each file, and reads only those that may have changed.
#[derive(Default)]
pub(super) struct Scanner(tokio::sync::Mutex<Scan>);

#[derive(Default)]
struct Scan {
    /// Version and checksum of the config store before the last complete scan, unless that used the read cache.
    store: Option<(u64, String)>,
    /// The counters at that time. They tell which files have changed, because with HA the store's version changes constantly.
    counters: Counters,
    conf: String,
    migration_network: Option<network_core::IpNet>,
    /// The files of the cluster, and the nodes' options.
    shared: BTreeMap<String, Box<CheckedFile>>,
    guests: BTreeMap<String, Box<CheckedFile>>,
    /// The report on the fields above, until one of them changes.
    report: Option<Report>,
}

#[derive(Default)]
struct CheckedFile {
    /// The listed entry of a guest's file.
    entry: Option<Entry>,
    /// The content of a file that is not a guest's.
    source: Option<Box<File>>,
    found: Vec<table::Finding>,
    vm: Option<VmNeeds>,
    nics: Box<[Nic]>,
}

impl Scanner {
    /// Checks all files. `proposed` replaces the cluster's corosync.conf unless it is empty. If the scan fails, the earlier
    /// results stand, and the next scan continues it.
    pub(super) async fn examine(&self, store: &ConfigStore, proposed: &str, counters: &Counters) -> Report {
        let end = tokio::time::Instant::now() + LIMIT;
        let (mut scan, mut report) = (self.0.lock().await, Report::default());
        let failure = match tokio::time::timeout_at(end, scan.update(store, counters)).await {
            Ok(result) => result.err().map(|error| error.message().to_owned()),
            Err(_) => Some(format!("it takes more than {} s", LIMIT.as_secs())),
        };
        if failure.is_none() && proposed.is_empty() {
            let kept = scan.report.take().unwrap_or_else(|| scan.add_to(report, &scan.conf));
            return scan.report.insert(kept).clone();
        }
        if let Some(cause) = failure {
            let reason = format!("not all files were checked for unsupported settings: {cause}");
            report.warnings.push(warning(
                Reason::SettingsNotChecked,
                "",
                "check:settings",
                reason,
                "run 'pvecm doctor' again",
            ));
        }
        scan.add_to(report, if proposed.is_empty() { &scan.conf } else { proposed })
    }
}

impl Scan {
    fn add_to(&self, mut report: Report, conf: &str) -> Report {
        let (mut hardware, mut uses) = (Needs::default(), networks::Uses::default());
        report.add_conf(conf);
        uses.migration = self.migration_network;
        // The cluster's files come first, so that the limit does not cut them off.
        for (path, file) in self.shared.iter().chain(&self.guests) {
            if let Some((guest, needs)) = GuestPath::parse(path).zip(file.vm) {
                hardware.add(guest, needs);
            }
            uses.add(&file.nics);
            file.found.iter().for_each(|one| report.add(path, one));
        }
        Report { hardware: Arc::new(hardware), networks: Arc::new(uses), ..report }
    }

    async fn update(&mut self, store: &ConfigStore, counters: &Counters) -> Result<()> {
        // Cached files can be older than the status, so the status does not identify their version.
        let state = if read_cache::status().is_some() {
            None
        } else {
            let status = store.status().await?;
            Some((status.version, status.checksum))
        };
        // The counters are older than the status, so a change can show in them one scan later.
        let is_counted = |name: &str| counters.get(name) != self.counters.get(name);
        if state.is_some()
            && self.store == state
            && !is_counted("vmlist")
            && !table::checked_files().any(is_counted)
        {
            return Ok(());
        }
        self.update_shared(store, counters).await?;
        if !counters.is_unchanged(&self.counters, "vmlist") {
            self.update_guests(store).await?;
        }
        (self.store, self.counters) = (state, counters.clone());
        Ok(())
    }

    async fn update_shared(&mut self, store: &ConfigStore, counters: &Counters) -> Result<()> {
        let conf = read_cache::get(store, COROSYNC_CONF).await?.map(|file| file.text()).unwrap_or_default();
        let migration_network = clusterd_network::migration_network(store).await?;
        let mut wanted: BTreeSet<String> = table::checked_files().map(str::to_owned).collect();
        for node in read_cache::nodes(store).await? {
            if node.kind() == EntryKind::Directory {
                wanted.insert(node_options::path(node.path.trim_start_matches("nodes/")));
            }
        }
        if conf != self.conf || migration_network != self.migration_network || !self.shared.keys().eq(&wanted)
        {
            (self.conf, self.migration_network, self.report) = (conf, migration_network, None);
            self.shared.retain(|path, _| wanted.contains(path));
        }
        wanted.retain(|path| !self.shared.contains_key(path) || !counters.is_unchanged(&self.counters, path));
        let mut files =
            stream::iter(wanted).map(|path| read_shared(store, path, counters)).buffered(CONCURRENCY);
        while let Some(read) = files.next().await {
            let (path, source) = read?;
            if self.shared.get(&path).is_none_or(|file| file.source.as_deref() != source.as_ref()) {
                self.report = None;
                self.shared.extend(check_all(vec![(path, None, source)]).await?);
            }
        }
        Ok(())
    }

    async fn update_guests(&mut self, store: &ConfigStore) -> Result<()> {
        let mut wanted = BTreeMap::new();
        for entry in store.list_recursive("nodes").await? {
            if GuestPath::parse(&entry.path).is_some() {
                wanted.insert(entry.path.clone(), entry);
            }
        }
        self.report = None;
        self.guests.retain(|path, _| wanted.contains_key(path));
        wanted.retain(|path, entry| {
            self.guests.get(path).is_none_or(|file| file.entry.as_ref() != Some(&*entry))
        });
        let mut batches = stream::iter(wanted)
            .map(|(path, entry)| read_guest(store, path, entry))
            .buffered(CONCURRENCY)
            .ready_chunks(CONCURRENCY);
        while let Some(batch) = batches.next().await {
            let files = batch.into_iter().collect::<Result<Vec<_>>>()?;
            self.guests.extend(check_all(files).await?);
        }
        Ok(())
    }
}

impl Report {
    fn add_conf(&mut self, conf: &str) {
        // An invalid file is skipped here, because each node reports its errors.
        for text in ClusterConf::parse(conf).map(|conf| conf.warnings).unwrap_or_default() {
            let reason = format!("{COROSYNC_CONF}: {text}");
            self.warnings.push(warning(
                Reason::CorosyncConfWarning,
                "",
                &part_of("file:corosync.conf", &reason),
                reason,
                "correct or remove the key",
            ));
        }
        if let Some(found) =
            table::check_line_ends(COROSYNC_CONF, conf.as_bytes()).filter(table::Finding::is_rejected)
        {
            self.add(COROSYNC_CONF, &found);
        }
    }

    fn add(&mut self, path: &str, found: &table::Finding) {
        let node = GuestPath::parse(path).map(|guest| guest.node);
        let reason = if found.key == path { found.to_string() } else { format!("{path}: {found}") };
        let object = format!("file:{path}:{}", found.key);
        let remedy = if node.is_some() { REMOVE_FROM_GUEST } else { REMOVE };
        let node = node.unwrap_or_default();
        if found.is_rejected() {
            self.findings.push(error(Reason::SettingUnsupported, node, &object, reason, remedy));
        } else {
            self.warnings.push(warning(Reason::SettingIgnored, node, &object, reason, REMOVE));
        }
    }

    /// Adds the warnings of all firewalls, each once.
    pub(super) fn add_firewalls(&mut self, reports: &[NodeReport]) {
        let firewalls = reports.iter().filter_map(|node| node.facts()?.firewall.as_ref());
        let warnings = firewalls.flat_map(|error| &error.problems).filter(|problem| problem.warning);
        let distinct: BTreeSet<_> =
            warnings.map(|one| (one.file.as_str(), one.line, one.text.as_str())).collect();
        for (file, line, text) in distinct {
            let reason = super::policies::located(file, line, text);
            let found = warning(
                Reason::FirewallWarning,
                "",
                &format!("file:{file}:{line}"),
                reason,
                "see 'pve-firewall status'",
            );
            self.warnings.push(Finding { check: "firewall/".to_owned(), ..found });
        }
    }

    /// The findings and the warnings.
    pub(super) fn finish(self) -> Vec<Finding> {
        [self.findings.finish(Reason::SettingUnsupported), self.warnings.finish(Reason::SettingIgnored)]
            .concat()
    }
}

/// A path, its entry if it is a guest's, and the file if it exists.
type ReadFile = (String, Option<Entry>, Option<File>);

async fn read_shared(
    store: &ConfigStore,
    path: String,
    counters: &Counters,
) -> Result<(String, Option<File>)> {
    // A counter is valid only for a read that is newer than it.
    let file = match counters.get(&path) {
        Some(_) => store.get(&path).await?,
        None => read_cache::get(store, &path).await?,
    };
    Ok((path, file))
}

async fn read_guest(store: &ConfigStore, path: String, entry: Entry) -> Result<ReadFile> {
    let file = store.get(&path).await?;
    Ok((path, Some(entry), file))
}

async fn check_all(files: Vec<ReadFile>) -> Result<Vec<(String, Box<CheckedFile>)>> {
    clusterd_base::blocking(move || files.into_iter().map(check).collect()).await
}

fn check((path, entry, file): ReadFile) -> (String, Box<CheckedFile>) {
    let Some(file) = file else { return (path, Box::default()) };
    let found = table::check_file(&path, &file.content);
    let (mut vm, mut nics) = (None, Box::default());
    if let Some(guest) = GuestPath::parse(&path)
        && let Ok(config) = VmConfig::parse(&file.content)
    {
        vm = (guest.kind == GuestKind::Vm).then(|| VmNeeds::of(&config));
        nics = Nic::all(guest.vmid, &config);
    }
    let source = entry.is_none().then(|| Box::new(file));
    (path, Box::new(CheckedFile { entry, source, found, vm, nics }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_beyond_the_limit_are_counted() {
        let mut report = Report::default();
        let found = table::Finding::new("bios", table::Support::Rejected, "no");
        (0..LISTED_MAX + 7).for_each(|_| report.add("nodes/a/qemu-server/100.conf", &found));
        let (findings, warnings): (Vec<_>, Vec<_>) = report
            .finish()
            .into_iter()
            .partition(|found| found.severity() == quorate_daemon::findings::Severity::Error);
        assert_eq!((findings.len(), warnings.len(), findings[0].node.as_str()), (LISTED_MAX + 1, 0, "a"));
        assert!(findings[LISTED_MAX].reason.starts_with("7 more"));
    }
}

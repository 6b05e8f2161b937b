//! Checks the files of the config store against the support table: rejected settings are findings, ignored ones warnings.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use corosync_conf::ClusterConf;
use futures_util::{StreamExt as _, stream};
use quorate_client::{ConfigStore, Counters};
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
use crate::{
    corosync::COROSYNC_CONF,
    error::{Error, Result},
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
#[derive(Debug, Default)]
pub(super) struct Report {
    findings: Bounded,
    warnings: Bounded,
    /// The host requirements of the VMs.
    pub(super) hardware: Needs,
    /// The networks that guests and migrations use.
    pub(super) networks: networks::Uses,
}

#[derive(Debug, Default)]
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
    /// Version and checksum of the config store before the last complete scan.
    store: Option<(u64, String)>,
    /// The counters at that time. With HA, the store changes constantly.
    counters: Counters,
    conf: String,
    migration_network: Option<network_core::IpNet>,
    files: BTreeMap<String, CheckedFile>,
}

struct CheckedFile {
    /// `None` for all but the guests' files.
    entry: Option<Entry>,
    found: Vec<table::Finding>,
    vm: Option<VmNeeds>,
    nics: Vec<Nic>,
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
        report.add_conf(if proposed.is_empty() { &scan.conf } else { proposed });
        report.networks.migration = scan.migration_network;
        // The cluster's files first, so that the limit does not cut them off.
        let (shared, of_nodes): (Vec<_>, Vec<_>) =
            scan.files.iter().partition(|(_, file)| file.entry.is_none());
        for (path, file) in shared.into_iter().chain(of_nodes) {
            if let Some((guest, needs)) = GuestPath::parse(path).zip(file.vm) {
                report.hardware.add(guest, needs);
            }
            report.networks.add(&file.nics);
            file.found.iter().for_each(|one| report.add(path, one));
        }
        report
    }
}

impl Scan {
    async fn update(&mut self, store: &ConfigStore, counters: &Counters) -> Result<()> {
        let status = store.status().await?;
        let state = Some((status.version, status.checksum));
        let is_unchanged = |name: &str| counters.is_unchanged(&self.counters, name);
        // The counters are older than the status, so a change can show in them one scan later.
        let is_counted = |name: &str| counters.get(name) != self.counters.get(name);
        if self.store == state && !is_counted("vmlist") && !table::checked_files().any(is_counted) {
            return Ok(());
        }
        self.conf = store.get(COROSYNC_CONF).await?.map(|file| file.text()).unwrap_or_default();
        self.migration_network = networks::migration_network(store).await?;
        let mut wanted: BTreeMap<_, _> = table::checked_files().map(|path| (path.to_owned(), None)).collect();
        for node in store.list("nodes").await? {
            if node.kind() == EntryKind::Directory {
                wanted.insert(node_options::path(node.path.trim_start_matches("nodes/")), None);
            }
        }
        let has_same_guests = is_unchanged("vmlist");
        if !has_same_guests {
            for entry in store.list_recursive("nodes").await? {
                if GuestPath::parse(&entry.path).is_some() {
                    wanted.insert(entry.path.clone(), Some(entry));
                }
            }
        }
        self.files
            .retain(|path, file| (has_same_guests && file.entry.is_some()) || wanted.contains_key(path));
        wanted.retain(|path, entry| match self.files.get(path) {
            Some(file) if entry.is_some() => file.entry != *entry,
            Some(_) => !is_unchanged(path),
            None => true,
        });
        let mut files = stream::iter(wanted)
            .map(|(path, entry)| read_and_check(store, path, entry))
            .buffered(CONCURRENCY);
        while let Some(file) = files.next().await {
            self.files.extend([file?]);
        }
        (self.store, self.counters) = (state, counters.clone());
        Ok(())
    }
}

impl Report {
    fn add_conf(&mut self, conf: &str) {
        // Its errors are findings of the nodes.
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
        if found.is_rejected() {
            let remedy = if node.is_some() { REMOVE_FROM_GUEST } else { REMOVE };
            self.findings.push(error(
                Reason::SettingUnsupported,
                node.unwrap_or_default(),
                &object,
                reason,
                remedy,
            ));
        } else {
            self.warnings.push(warning(
                Reason::SettingIgnored,
                node.unwrap_or_default(),
                &object,
                reason,
                REMOVE,
            ));
        }
    }

    /// Adds the warnings of all firewalls, each once.
    pub(super) fn add_firewalls(&mut self, reports: &[NodeReport]) {
        let firewalls = reports.iter().filter_map(|node| node.answer.as_ref().ok()?.facts.firewall.as_ref());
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

async fn read_and_check(
    store: &ConfigStore,
    path: String,
    entry: Option<Entry>,
) -> Result<(String, CheckedFile)> {
    let Some(file) = store.get(&path).await? else {
        return Ok((path, CheckedFile { entry: None, found: Vec::new(), vm: None, nics: Vec::new() }));
    };
    let checked = tokio::task::spawn_blocking(move || {
        let found = table::check_file(&path, &file.content);
        let (mut vm, mut nics) = (None, Vec::new());
        if let Some(guest) = GuestPath::parse(&path)
            && let Ok(config) = VmConfig::parse(&file.content)
        {
            vm = (guest.kind == GuestKind::Vm).then(|| VmNeeds::of(&config));
            nics = Nic::all(guest.vmid, &config);
        }
        (path, CheckedFile { entry, found, vm, nics })
    });
    checked.await.map_err(|error| Error::internal(error.to_string()))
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

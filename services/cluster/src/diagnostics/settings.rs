//! Checks the files of the config store against the support table: rejected settings are findings, ignored ones warnings.

use std::{collections::BTreeSet, time::Duration};

use corosync_conf::ClusterConf;
use futures_util::{StreamExt as _, stream};
use quorate_client::ConfigStore;
use quorate_formats::{guest::VmConfig, paths::GuestPath, settings as table};
use quorate_proto::gateway::v1::Finding;
use quorate_types::{GuestKind, Reason};

use super::{
    evaluate::{NodeReport, finding},
    hardware::Needs,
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
    /// What the VMs among the files need of their nodes.
    pub(super) hardware: Needs,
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
        self.listed.extend((self.omitted > 0).then(|| finding(id, "", reason, REMOVE)));
        self.listed
    }
}

/// Checks all files. `proposed` replaces the cluster's corosync.conf unless it is empty.
pub(super) async fn examine(store: &ConfigStore, proposed: &str) -> Report {
    let mut report = Report::default();
    let reason = match tokio::time::timeout(LIMIT, report.add_tree(store, proposed)).await {
        Ok(Ok(())) => return report,
        Ok(Err(error)) => error.message().to_owned(),
        Err(_) => format!("it takes more than {} s", LIMIT.as_secs()),
    };
    let reason = format!("not all files were checked for unsupported settings: {reason}");
    report
        .warnings
        .listed
        .insert(0, finding(Reason::SettingsNotChecked, "", reason, "run 'pvecm doctor' again"));
    report
}

impl Report {
    async fn add_tree(&mut self, store: &ConfigStore, proposed: &str) -> Result<()> {
        let conf = match proposed {
            "" => store.get(COROSYNC_CONF).await?.map(|file| file.text()).unwrap_or_default(),
            proposed => proposed.to_owned(),
        };
        // Its errors are findings of the nodes.
        for warning in ClusterConf::parse(&conf).map(|conf| conf.warnings).unwrap_or_default() {
            let reason = format!("{COROSYNC_CONF}: {warning}");
            self.warnings.push(finding(Reason::CorosyncConfWarning, "", reason, "correct or remove the key"));
        }
        if let Some(found) =
            table::check_line_ends(COROSYNC_CONF, conf.as_bytes()).filter(table::Finding::is_rejected)
        {
            self.add(COROSYNC_CONF, &found);
        }
        let mut paths: Vec<String> = table::checked_files().map(str::to_owned).collect();
        let entries = store.list_recursive("nodes").await?;
        paths.extend(
            entries.into_iter().map(|entry| entry.path).filter(|path| {
                GuestPath::parse(path).is_some() || quorate_formats::node_options::is_path(path)
            }),
        );
        let mut files = stream::iter(paths).map(|path| read_and_check(store, path)).buffered(CONCURRENCY);
        while let Some(file) = files.next().await {
            let (path, found, vm) = file?;
            if let Some((guest, config)) = GuestPath::parse(&path).zip(vm) {
                self.hardware.add(guest, &config);
            }
            found.iter().for_each(|one| self.add(&path, one));
        }
        Ok(())
    }

    fn add(&mut self, path: &str, found: &table::Finding) {
        let node = GuestPath::parse(path).map(|guest| guest.node);
        let reason = if found.key == path { found.to_string() } else { format!("{path}: {found}") };
        if found.is_rejected() {
            let remedy = if node.is_some() { REMOVE_FROM_GUEST } else { REMOVE };
            self.findings.push(finding(Reason::SettingUnsupported, node.unwrap_or_default(), reason, remedy));
        } else {
            self.warnings.push(finding(Reason::SettingIgnored, node.unwrap_or_default(), reason, REMOVE));
        }
    }

    /// Adds the warnings of all firewalls, each once.
    pub(super) fn add_firewalls(&mut self, reports: &[NodeReport]) {
        let firewalls = reports.iter().filter_map(|node| node.answer.as_ref().ok()?.firewall.as_ref());
        let warnings = firewalls.flat_map(|error| &error.problems).filter(|problem| problem.warning);
        let distinct: BTreeSet<_> =
            warnings.map(|one| (one.file.as_str(), one.line, one.text.as_str())).collect();
        for (file, line, text) in distinct {
            let reason = super::policies::located(file, line, text);
            self.warnings.push(finding(Reason::FirewallWarning, "", reason, "see 'pve-firewall status'"));
        }
    }

    /// The findings and the warnings.
    pub(super) fn finish(self) -> (Vec<Finding>, Vec<Finding>) {
        (self.findings.finish(Reason::SettingUnsupported), self.warnings.finish(Reason::SettingIgnored))
    }
}

/// Returns the path, the findings, and the configuration if it is a VM's.
async fn read_and_check(
    store: &ConfigStore,
    path: String,
) -> Result<(String, Vec<table::Finding>, Option<VmConfig>)> {
    let Some(file) = store.get(&path).await? else { return Ok((path, Vec::new(), None)) };
    let checked = tokio::task::spawn_blocking(move || {
        let found = table::check_file(&path, &file.content);
        let vm = GuestPath::parse(&path).filter(|guest| guest.kind == GuestKind::Vm);
        let config = vm.and_then(|_| VmConfig::parse(&file.content).ok());
        (path, found, config)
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
        let (findings, warnings) = report.finish();
        assert_eq!((findings.len(), warnings.len(), findings[0].node.as_str()), (LISTED_MAX + 1, 0, "a"));
        assert!(findings[LISTED_MAX].reason.starts_with("7 more"));
    }
}

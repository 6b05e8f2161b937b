//! A node's report in the status store: the key `usage/0` describes the node, and `usage/1` and on its running guests.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::try_join_all;
use guestd_volumes::Error;
use prost::Message as _;
use prost_types::Timestamp;
use quorate_daemon::{
    client::{DEADLINE, deadline},
    clock::now,
};
use quorate_proto::{
    config::v1::{FetchRequest, PublishRequest},
    usage::v1::{GuestResource, GuestUsage, NodeResource, Report, guest_resource::State, node_resource},
};
use quorate_types::Vmid;
use tonic::{Code, Status};

use crate::{Monitor, host::Host};

/// Guests in one value, which holds at most 32 KiB.
const PAGE_GUESTS: usize = 256;
/// The most pages of a node that are read.
const PAGES_MAX: u32 = 256;
/// A report expires after this many seconds. The margin is for clock skew.
const LIFETIME: u64 = 120;

impl Monitor {
    /// The current state of a local guest that has a process, with the usage of its last sample.
    pub(crate) fn live_usage(&self, vmid: Vmid) -> Option<(State, GuestUsage)> {
        let (state, pid, started) = if let Some(vm) = self.vms.get(vmid) {
            if vm.stuck_on.get().is_some() {
                return None;
            }
            let state = if vm.status() == "running" { State::Running } else { State::Paused };
            (state, vm.process.pid(), vm.run_state().started)
        } else if let Some(container) = self.containers.get(vmid) {
            (State::Running, container.process.pid(), container.started())
        } else {
            (State::Paused, self.vms.hung(vmid)?.pid(), u64::MAX)
        };
        let sampled = self.usage.samples.lock().guests.get(&vmid).map(|sample| sample.usage);
        let usage = sampled.filter(|usage| usage.pid == pid).unwrap_or_default();
        Some((state, GuestUsage { pid, uptime_seconds: now().saturating_sub(started), ..usage }))
    }

    /// This node's report, in one piece.
    fn own_report(&self) -> Report {
        let guest = |vmid: Vmid| {
            let (state, usage) = self.live_usage(vmid)?;
            let cpus = self.usage.samples.lock().guests.get(&vmid).map_or(0, |sample| sample.guest.cpus);
            Some(GuestResource {
                vmid: vmid.get(),
                cpus,
                state: state.into(),
                usage: Some(usage),
                ..Default::default()
            })
        };
        let guests =
            self.running_vmids().into_iter().chain(self.vms.hung_vmids()).filter_map(guest).collect();
        let samples = self.usage.samples.lock();
        let node = NodeResource {
            state: node_resource::State::Online.into(),
            usage: Some(samples.node.usage.clone()),
            certificate_fingerprint: samples.fingerprint.clone(),
            ..NodeResource::default()
        };
        let time = Some(Timestamp { seconds: now() as i64, nanos: 0 });
        Report {
            time,
            guest_pages: 0,
            node: Some(node),
            storages: samples.storages.clone(),
            guests,
            host: None,
        }
    }

    /// A node's report, in one piece, from this node's memory; `None` if it has none or it has expired.
    pub(crate) async fn report_of(&self, node: &str) -> Result<Option<Report>, Error> {
        if node == self.node.name {
            return Ok(Some(self.own_report()));
        }
        let is_fresh =
            |report: &Report| report.time.is_some_and(|time| time.seconds >= (now() - LIFETIME) as i64);
        let Some(mut report) = self.fetch_page(node, 0).await?.filter(is_fresh) else { return Ok(None) };
        let pages: Vec<_> =
            (1..=report.guest_pages.min(PAGES_MAX)).map(|page| self.fetch_page(node, page)).collect();
        for page in try_join_all(pages).await? {
            // Without it, running guests would be listed as stopped.
            let Some(page) = page else { return Ok(None) };
            report.guests.extend(page.guests);
        }
        Ok(Some(report))
    }

    async fn fetch_page(&self, node: &str, page: u32) -> Result<Option<Report>, Error> {
        let request = FetchRequest { key: format!("usage/{page}"), node: node.to_owned() };
        match self.node.store.status_client().fetch(deadline(request, DEADLINE)).await {
            Ok(response) => Ok(Report::decode(response.into_inner().value).ok()),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(status.into()),
        }
    }
}

/// Assigns guests to pages. Pages are not published atomically, so a guest stays on its page while it runs, and pages are
/// never removed.
#[derive(Default)]
struct Pages(Vec<Vec<u32>>);

impl Pages {
    /// Splits a report into its pages, in the order of their numbers.
    fn split(&mut self, mut report: Report) -> Vec<Report> {
        let mut guests: BTreeMap<_, _> = report.guests.drain(..).map(|guest| (guest.vmid, guest)).collect();
        let mut pages: Vec<Vec<GuestResource>> =
            self.0.iter().map(|page| page.iter().filter_map(|vmid| guests.remove(vmid)).collect()).collect();
        for guest in guests.into_values() {
            match pages.iter_mut().find(|page| page.len() < PAGE_GUESTS) {
                Some(page) => page.push(guest),
                None => pages.push(vec![guest]),
            }
        }
        self.0 = pages.iter().map(|page| page.iter().map(|guest| guest.vmid).collect()).collect();
        report.guest_pages = pages.len() as u32;
        // The time keeps the value of a page without guests from being empty, which would delete its key.
        let time = report.time;
        let pages = pages.into_iter().map(|guests| Report { time, guests, ..Report::default() });
        std::iter::once(report).chain(pages).collect()
    }
}

/// Publishes after each sample, when a guest's state changes, and when configd restarts and so has lost the report.
pub(crate) async fn publish(monitor: &Arc<Monitor>) {
    let mut changes = monitor.registry.changes();
    let mut configd = monitor.node.store.watch(["corosync.conf"]);
    let (mut pages, mut published) = (Pages::default(), None);
    let mut host = Host::new(monitor.usage.guest_memory_mib);
    loop {
        let is_due = tokio::select! {
            () = monitor.usage.sampled.notified() => true,
            event = configd.next() => matches!(event, quorate_client::Event::Message(_)),
            _ = changes.recv() => false,
        };
        // One report covers all changes so far.
        changes = changes.resubscribe();
        let mut report = monitor.own_report();
        let states = Some(report.guests.iter().map(|guest| (guest.vmid, guest.state)).collect::<Vec<_>>());
        if is_due || states != published {
            let usage = monitor.usage.samples.lock().node.usage.clone();
            report.host = Some(host.facts(&usage, monitor.registry.is_booting()).await);
            let sent = send(monitor, pages.split(report)).await;
            if let Err(status) = &sent {
                tracing::debug!(reason = status.message(), "cannot publish the usage");
            }
            published = states.filter(|_| sent.is_ok());
        }
    }
}

/// Page 0 goes last, so that it names no page that is still missing.
async fn send(monitor: &Monitor, pages: Vec<Report>) -> Result<(), Status> {
    for (number, page) in pages.into_iter().enumerate().rev() {
        let request = PublishRequest { key: format!("usage/{number}"), value: page.encode_to_vec().into() };
        monitor.node.store.status_client().publish(deadline(request, DEADLINE)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(vmids: impl Iterator<Item = u32>) -> Report {
        let usage = GuestUsage {
            cpu: 0.5,
            memory_used_bytes: u64::MAX,
            disk_used_bytes: u64::MAX,
            network_in_bytes: u64::MAX,
            network_out_bytes: u64::MAX,
            disk_read_bytes: u64::MAX,
            disk_written_bytes: u64::MAX,
            uptime_seconds: u64::MAX,
            pid: u32::MAX,
        };
        let guest = |vmid| GuestResource { vmid, state: 2, usage: Some(usage), ..GuestResource::default() };
        Report { time: Some(Timestamp::default()), guests: vmids.map(guest).collect(), ..Report::default() }
    }

    #[test]
    fn pages_fit_the_status_store_and_keep_their_guests() {
        const FIRST: u32 = 999_999_000;
        let mut pages = Pages::default();
        let before = pages.split(report(FIRST..FIRST + 600));
        assert_eq!((before.len(), before[0].guest_pages), (4, 3));
        assert!(before.iter().all(|page| page.encoded_len() <= 32 * 1024));

        let after = pages.split(report((FIRST + 256..FIRST + 600).chain([100])));
        assert_eq!(after[1].guests.iter().map(|guest| guest.vmid).collect::<Vec<_>>(), [100]);
        assert_eq!(after[2..], before[2..]);
        assert!(pages.split(report(0..0)).iter().all(|page| page.encoded_len() > 0));
    }
}

//! Determines continuously whether this node can serve the floating address.

use std::{
    convert::Infallible,
    io::ErrorKind,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use floating_core::Fitness;
use quorate_client::Event;
use quorate_formats::{
    floating_address::FloatingAddress,
    ha::maintenance::{self, Maintenance},
};
use quorate_proto::gateway::v1::access_service_server::SERVICE_NAME;
use socket2::{Domain, Socket, Type};
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tonic_health::pb::health_check_response::ServingStatus;

use super::{
    Floating, Setting, certificate,
    host::{self, Placement},
    neighbours,
};

/// Interval of the checks that have no notification.
const INTERVAL: Duration = Duration::from_millis(400);
/// Interval and timeout of the queries to configd.
const STORE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the config store may be unwritable, as it is after each membership change, before the node yields.
const STORE_GRACE: Duration = Duration::from_secs(3);

/// The result of the checks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Assessment {
    pub(super) fitness: Fitness,
    /// Why the node is not fit.
    pub(super) reason: String,
    /// Empty if it is unfit.
    pub(super) placements: Vec<Placement>,
}

/// What the other daemons report.
#[derive(Debug, Clone, Copy, Default)]
struct Reported {
    gateway_is_up: bool,
    store_is_up: bool,
    /// `None` until the file was read.
    in_maintenance: Option<bool>,
}

/// Keeps `result` up to date. While `probes` is set, the checks include that no other host answers for the address.
pub(super) async fn assess(
    floating: &Floating,
    settings: watch::Receiver<Setting>,
    probes: watch::Receiver<bool>,
    result: &watch::Sender<Assessment>,
) -> Infallible {
    let node = &floating.node;
    let (reported, mut reports) = watch::channel(Reported::default());
    let maintenance = node.store.follow(maintenance::PATH, |file| {
        let state = Maintenance::parse(&file.map(|file| file.text()).unwrap_or_default());
        let is_enabled = state.is_ok_and(|state| state.enabled().any(|name| name == node.name.as_str()));
        reported.send_if_modified(|it| it.in_maintenance.replace(is_enabled) != Some(is_enabled));
    });
    // The stream reports an orderly stop at once, and fails within 3 s if the gateway hangs.
    let mut gateway = node.daemons.watch_health("gatewayd", SERVICE_NAME);
    let gateway = async {
        loop {
            let is_up =
                matches!(gateway.next().await, Event::Message(it) if it.status() == ServingStatus::Serving);
            reported.send_modify(|it| it.gateway_is_up = is_up);
        }
    };
    let store = async {
        let mut last_writable = None;
        loop {
            if timeout(STORE_INTERVAL, node.store.is_writable()).await.unwrap_or(false) {
                last_writable = Some(Instant::now());
            }
            let is_up = last_writable.is_some_and(|at| at.elapsed() < STORE_GRACE);
            reported.send_if_modified(|it| std::mem::replace(&mut it.store_is_up, is_up) != is_up);
            sleep(STORE_INTERVAL).await;
        }
    };
    let checks = async {
        loop {
            let (setting, reported) = (settings.borrow().clone(), *reports.borrow_and_update());
            if let (Some(setting), Some(in_maintenance)) = (setting, reported.in_maintenance) {
                let (floating, probes) = (floating.clone(), probes.clone());
                let checked = spawn_blocking(move || check(&floating, &setting, reported, &probes)).await;
                let (fitness, reason, placements) =
                    match checked.unwrap_or_else(|error| Err(error.to_string())) {
                        Ok(found) if in_maintenance => {
                            (Fitness::LastResort, "it is in maintenance".to_owned(), found)
                        }
                        Ok(found) if !reported.store_is_up => {
                            (Fitness::LastResort, "its config store is not in sync".to_owned(), found)
                        }
                        Ok(found) => (Fitness::Fit, String::new(), found),
                        Err(reason) => (Fitness::Unfit, reason, Vec::new()),
                    };
                result.send_replace(Assessment { fitness, reason, placements });
            }
            tokio::select! {
                () = sleep(INTERVAL) => {}
                _ = reports.changed() => {}
            }
        }
    };
    tokio::select! {
        never = maintenance => never,
        never = gateway => never,
        never = store => never,
        never = checks => never,
    }
}

fn check(
    floating: &Floating,
    setting: &FloatingAddress,
    reported: Reported,
    probes: &watch::Receiver<bool>,
) -> Result<Vec<Placement>, String> {
    let node = &floating.node;
    if !reported.gateway_is_up {
        return Err("its gatewayd does not respond".to_owned());
    }
    let placements = host::place(node, setting)?;
    if !certificate::covers(&node.identity.current(), setting) {
        let error = floating.renewal_error.borrow();
        let cause = if error.is_empty() { String::new() } else { format!(": {}", *error) };
        return Err(format!("its certificate does not cover the address yet{cause}"));
    }
    if let Some(at) =
        placements.iter().map(|it| SocketAddr::new(it.ip, node.gateway_port)).find(|at| !is_listening(*at))
    {
        return Err(format!("its gatewayd does not listen on {at}"));
    }
    if !*probes.borrow() {
        return Ok(placements);
    }
    // In parallel, so that a former holder's answer is forgotten before its lease ends. The lease is the guarantee, so a probe
    // that cannot be sent does not prevent a takeover; the announcements log the same error.
    let answer = std::thread::scope(|scope| {
        let threads: Vec<_> = placements.iter().map(|it| scope.spawn(|| neighbours::probe(it, 1))).collect();
        threads.into_iter().find_map(|probe| probe.join().ok()?.ok()?)
    });
    // The answer may be that of a member which has just taken the address.
    answer.filter(|_| *probes.borrow()).map_or(Ok(placements), Err)
}

/// With `SO_REUSEADDR`, a bind conflicts only with a listener. This works without having the address, and disturbs nobody.
fn is_listening(at: SocketAddr) -> bool {
    let bind = || {
        let socket = Socket::new(Domain::for_address(at), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        match at.ip() {
            IpAddr::V4(_) => socket.set_freebind_v4(true)?,
            IpAddr::V6(_) => socket.set_freebind_v6(true)?,
        }
        socket.bind(&at.into())
    };
    bind().is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

//! Listeners of the TLS port besides the one on the node's address: `gateway_listen` and the cluster's floating address.
//!
//! Each address has its own socket. A wildcard socket would also occupy the port on all of 127.0.0.0/8, where playgrounds run, and
//! a conflict on any one address would cut the node off from its cluster.
//!
//! The sockets use `IP_FREEBIND`, so the gateway accepts connections as soon as the host gets a listed or the floating address.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use nix::errno::Errno;
use quorate_client::ConfigStore;
use quorate_daemon::{gateway_listen, interfaces};
use quorate_formats::floating_address::{FloatingAddress, PATH};
use socket2::{Domain, Socket, Type};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{mpsc, watch},
    time::sleep,
};
use tokio_util::sync::{CancellationToken, DropGuard};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often the host's addresses are listed, if the setting selects all of them.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
const BACKLOG: i32 = 1024;

/// The result of an `accept`.
pub type Accepted = io::Result<(TcpStream, SocketAddr)>;

/// Follows the floating address and the host's addresses that `setting` selects, and forwards their connections.
///
/// `own` is bound already. An invalid floating address changes nothing.
pub async fn listen(
    store: &ConfigStore,
    own: SocketAddr,
    setting: &[IpAddr],
    connections: mpsc::Sender<Accepted>,
) -> Infallible {
    let (floating, mut changes) = watch::channel(Vec::new());
    let follow = store.follow(PATH, |file| {
        if let Ok(parsed) = file.map(|file| FloatingAddress::parse(&file.content)).transpose() {
            let new = parsed.map(|parsed| parsed.ips()).unwrap_or_default();
            floating.send_if_modified(|old| std::mem::replace(old, new) != *old);
        }
    });
    let serve = async {
        let mut host = host_addresses().await.unwrap_or_default();
        for address in
            setting.iter().filter(|ip| !ip.is_unspecified() && !ip.is_loopback() && !host.contains(ip))
        {
            tracing::warn!(%address, "'gateway_listen' in node.toml lists an address that this host does not have now");
        }
        let mut listeners = BTreeMap::new();
        loop {
            let wanted = wanted(own.ip(), setting, &host, &changes.borrow_and_update());
            listeners.retain(|ip, _| wanted.contains(ip));
            for ip in wanted {
                listeners
                    .entry(ip)
                    .or_insert_with(|| spawn(SocketAddr::new(ip, own.port()), connections.clone()));
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = quorate_daemon::tick(SCAN_INTERVAL), if setting.iter().any(IpAddr::is_unspecified) => {
                    host = host_addresses().await.unwrap_or(host);
                }
            }
        }
    };
    tokio::select! {
        never = follow => never,
        never = serve => never,
    }
}

/// The addresses that need a listener.
fn wanted(own: IpAddr, setting: &[IpAddr], host: &[IpAddr], floating: &[IpAddr]) -> BTreeSet<IpAddr> {
    let covers = |entry: &IpAddr, ip: &IpAddr| entry.is_unspecified() && entry.is_ipv4() == ip.is_ipv4();
    let selected = host
        .iter()
        .filter(|ip| gateway_listen::is_usable(**ip) && setting.iter().any(|entry| covers(entry, ip)));
    let listed = setting.iter().filter(|ip| !ip.is_unspecified());
    selected.chain(listed).chain(floating).copied().filter(|ip| *ip != own && !covers(&own, ip)).collect()
}

/// `None` after an error, which is logged. Runs on another thread, because a host may have thousands of interfaces.
async fn host_addresses() -> Option<Vec<IpAddr>> {
    match tokio::task::spawn_blocking(interfaces::configured).await.unwrap_or_else(|error| Err(error.into()))
    {
        Ok(all) => Some(all.into_iter().map(|configured| configured.address).collect()),
        Err(error) => {
            tracing::warn!(%error, "cannot list this host's addresses; keeping the current listeners");
            None
        }
    }
}

/// Listens until the guard is dropped. Established connections outlive it.
fn spawn(address: SocketAddr, connections: mpsc::Sender<Accepted>) -> DropGuard {
    let stop = CancellationToken::new();
    let guard = stop.clone().drop_guard();
    tokio::spawn(async move { stop.run_until_cancelled(serve(address, &connections)).await });
    guard
}

async fn serve(address: SocketAddr, connections: &mpsc::Sender<Accepted>) {
    let mut is_reported = false;
    let listener = loop {
        match bind(address) {
            Ok(listener) => break listener,
            // `::1` is a default, so a kernel without IPv6 is not an error.
            Err(error)
                if address.ip() == Ipv6Addr::LOCALHOST
                    && error.raw_os_error() == Some(Errno::EAFNOSUPPORT as i32) =>
            {
                return tracing::info!(%address, "not listening: the kernel has no IPv6");
            }
            Err(error) if !is_reported => {
                tracing::warn!(%error, %address, "cannot listen on an address of 'gateway_listen' or the floating address; retrying");
            }
            Err(_) => {}
        }
        is_reported = true;
        sleep(RETRY_INTERVAL).await;
    };
    tracing::info!(%address, "listening");
    while connections.send(listener.accept().await).await.is_ok() {}
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    socket.set_reuse_address(true)?;
    match address.ip() {
        IpAddr::V4(_) => socket.set_freebind_v4(true)?,
        IpAddr::V6(_) => socket.set_freebind_v6(true)?,
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ips(text: &str) -> Vec<IpAddr> {
        text.split_whitespace().map(|ip| ip.parse().unwrap()).collect()
    }

    #[test]
    fn the_setting_selects_by_family_and_always_leaves_the_floating_address() {
        let host = ips("10.0.0.1 10.1.0.1 127.0.0.1 ::1 fd00::1 fe80::1");
        for (setting, expected) in [
            ("", "10.0.0.9"),
            ("10.0.0.1 10.0.0.9 10.2.0.1", "10.0.0.9 10.2.0.1"),
            ("127.0.0.1 ::1", "10.0.0.9 127.0.0.1 ::1"),
            ("0.0.0.0", "10.0.0.9 10.1.0.1 127.0.0.1"),
            (":: 127.0.0.1", "10.0.0.9 127.0.0.1 ::1 fd00::1"),
            ("0.0.0.0 :: ::1", "10.0.0.9 10.1.0.1 127.0.0.1 ::1 fd00::1"),
        ] {
            let found = wanted(host[0], &ips(setting), &host, &ips("10.0.0.9"));
            assert_eq!(Vec::from_iter(found), ips(expected), "{setting}");
        }
    }
}

//! Listeners on the cluster's floating address.
//!
//! Every node binds them in advance (`IP_FREEBIND`), so its gateway answers from the moment at which clusterd adds the address.

use std::{
    convert::Infallible,
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use futures_util::future::join_all;
use quorate_client::ConfigStore;
use quorate_formats::floating_address::{FloatingAddress, PATH};
use socket2::{Domain, Socket, Type};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{mpsc, watch},
    time::sleep,
};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const BACKLOG: i32 = 1024;

/// The result of an `accept`.
pub type Accepted = io::Result<(TcpStream, SocketAddr)>;

/// Follows the setting, and passes on the connections to its addresses. An invalid setting changes nothing.
pub async fn listen(store: &ConfigStore, port: u16, connections: mpsc::Sender<Accepted>) -> Infallible {
    let (addresses, mut changes) = watch::channel(Vec::new());
    let follow = store.follow(PATH, |file| {
        if let Ok(setting) = file.map(|file| FloatingAddress::parse(&file.content)).transpose() {
            let new = setting.map(|setting| setting.ips()).unwrap_or_default();
            addresses.send_if_modified(|old| std::mem::replace(old, new) != *old);
        }
    });
    let serve = async {
        loop {
            let addresses = changes.borrow_and_update().clone();
            let all = addresses.iter().map(|ip| serve(SocketAddr::new(*ip, port), &connections));
            tokio::select! {
                _ = join_all(all), if !addresses.is_empty() => {}
                _ = changes.changed() => {}
            }
        }
    };
    tokio::select! {
        never = follow => never,
        never = serve => never,
    }
}

async fn serve(address: SocketAddr, connections: &mpsc::Sender<Accepted>) -> Infallible {
    let mut is_reported = false;
    loop {
        match bind(address) {
            Ok(listener) => loop {
                _ = connections.send(listener.accept().await).await;
            },
            Err(error) if !is_reported => {
                tracing::warn!(%error, %address, "cannot listen on the floating address")
            }
            Err(_) => {}
        }
        is_reported = true;
        sleep(RETRY_INTERVAL).await;
    }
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

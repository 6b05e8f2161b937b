//! The channel of a local program to the config store: straight to configd, which saves the gateway's hop.
//!
//! It behaves like a channel to the gateway. If configd cannot be reached, or the caller is neither root nor configd's user, it
//! connects to the gateway, which explains or rejects the call. If configd hangs or dies during a call, the error is the one that
//! the gateway would return.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use nix::unistd::geteuid;
use quorate_daemon::{
    Root,
    client::{DaemonChannel, STORE, Transport},
    local_stream::LocalStream,
};
use tonic::{Code, Status};

use crate::unavailable;

const CONFIGD: &str = "configd";
const GATEWAY: &str = "gatewayd";

/// A channel for the services of `quorate.config.v1` on this node. It cannot reach other nodes. Needs a runtime.
#[must_use]
pub fn store_channel(root: &Root) -> DaemonChannel {
    // Whether the latest connection goes to configd.
    let is_direct = Arc::new(AtomicBool::new(false));
    let shared = (root.clone(), is_direct.clone());
    let transport = Transport::dialing(move || {
        let (root, is_direct) = shared.clone();
        Box::pin(async move { dial(&root, &is_direct).await })
    });
    let (socket, direct) = (root.socket(STORE), is_direct.clone());
    let transport = transport.with_unary(move || {
        admitted(LocalStream::try_connect(&socket)).inspect(|_| direct.store(true, Ordering::Relaxed))
    });
    let root = root.clone();
    transport.traced().with_error_hook(move |status| match is_direct.load(Ordering::Relaxed) {
        true => as_from_gateway(&root, &status),
        false => status,
    })
}

async fn dial(root: &Root, is_direct: &AtomicBool) -> io::Result<LocalStream> {
    let direct = admitted(LocalStream::connect(root.socket(CONFIGD)).await);
    is_direct.store(direct.is_some(), Ordering::Relaxed);
    match direct {
        Some(stream) => Ok(stream),
        None => LocalStream::connect(root.socket(GATEWAY)).await,
    }
}

fn admitted(connected: io::Result<LocalStream>) -> Option<LocalStream> {
    connected.ok().filter(|stream| is_admitted(geteuid().as_raw(), stream.peer_uid()))
}

/// The gateway's rule for its Unix socket: root, or the user that runs the daemons.
fn is_admitted(caller: u32, daemon: Option<u32>) -> bool {
    caller == 0 || daemon == Some(caller)
}

fn as_from_gateway(root: &Root, failed: &Status) -> Status {
    match failed.code() {
        Code::DeadlineExceeded => unavailable::timeout_status(root, CONFIGD),
        _ => unavailable::status(root, CONFIGD, failed.message()),
    }
}

#[cfg(test)]
mod tests {
    use std::{error::Error as _, fs, time::Duration};

    use tokio::net::UnixListener;
    use tonic_types::StatusExt as _;

    use super::*;
    use crate::{ConfigStore, Timeouts, fake::FakeStore};

    fn root() -> (tempfile::TempDir, Root) {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        fs::create_dir_all(root.run_dir()).unwrap();
        (dir, root)
    }

    async fn failure(root: &Root, read: Duration) -> Status {
        let store = ConfigStore::new(store_channel(root)).with_timeouts(Timeouts { read, write: read });
        store.get("a").await.unwrap_err().status().clone()
    }

    fn reason(status: &Status) -> String {
        status.get_details_error_info().unwrap().reason
    }

    #[tokio::test]
    async fn configd_is_preferred_and_the_gateway_is_the_fallback() {
        let (_dir, root) = root();
        let [gateway, configd] = [FakeStore::default(), FakeStore::default()];
        gateway.put("a", "through the gateway");
        configd.put("a", "direct");
        let read = async || ConfigStore::new(store_channel(&root)).get("a").await.unwrap().unwrap().text();

        let _gateway = gateway.serve(&root).drop_guard();
        fs::rename(root.socket(CONFIGD), root.socket(GATEWAY)).unwrap();
        assert_eq!(read().await, "through the gateway");

        let _configd = configd.serve(&root).drop_guard();
        assert_eq!(read().await, "direct");
    }

    #[tokio::test]
    async fn without_either_daemon_the_error_is_that_of_the_connection() {
        let (_dir, root) = root();
        let mut client =
            quorate_proto::config::v1::config_service_client::ConfigServiceClient::new(store_channel(&root));
        let status = client.get(quorate_proto::config::v1::GetRequest::default()).await.unwrap_err();
        assert!(status.code() == Code::Unavailable && status.source().is_some(), "{status:?}");
    }

    #[tokio::test]
    async fn a_hung_configd_is_named() {
        let (_dir, root) = root();
        let _hung = UnixListener::bind(root.socket(CONFIGD)).unwrap();
        let status = failure(&root, Duration::from_secs(1)).await;
        assert_eq!((status.code(), reason(&status).as_str()), (Code::DeadlineExceeded, "DAEMON_TIMEOUT"));
        assert!(status.message().starts_with("configd did not respond in time"), "{status:?}");
    }

    #[tokio::test]
    async fn a_configd_that_dies_during_a_call_is_named() {
        let (_dir, root) = root();
        let listener = UnixListener::bind(root.socket(CONFIGD)).unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                stream.readable().await.unwrap();
            }
        });
        let status = failure(&root, Duration::from_secs(60)).await;
        assert_eq!((status.code(), reason(&status).as_str()), (Code::Unavailable, "DAEMON_UNAVAILABLE"));
        assert!(status.message().starts_with("configd is not responding"), "{status:?}");
    }

    #[test]
    fn only_root_and_the_daemons_user_bypass_the_gateway() {
        assert!(is_admitted(0, Some(1000)) && is_admitted(1000, Some(1000)));
        assert!(!is_admitted(1001, Some(1000)) && !is_admitted(1000, Some(0)) && !is_admitted(1000, None));
    }
}

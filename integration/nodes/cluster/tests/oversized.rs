//! An oversized name or message gets a quick error that names the limit, locally and through another node.

use std::time::{Duration, Instant};

use cluster_tests::{Lab, cli};
use quorate_daemon::client::{DaemonChannel, traced};
use quorate_proto::{
    config::v1::{GetRequest, PutRequest, config_service_client::ConfigServiceClient},
    gateway::v1::{SetUserRequest, access_service_client::AccessServiceClient},
    guest::v1::{ConfigEntry, CreateRequest, guest_service_client::GuestServiceClient},
};
use tonic::{Code, Status, transport::Endpoint};

const MIB: usize = 1 << 20;
/// Generous, for unoptimized daemons on a loaded machine.
const QUICK: Duration = Duration::from_secs(10);

async fn assert_rejected<T>(what: &str, limit: &str, call: impl Future<Output = Result<T, Status>>) {
    let start = Instant::now();
    let Err(status) = call.await else { panic!("{what} was accepted") };
    let (code, message) = (status.code(), status.message());
    println!("{what}: {code:?}: {message}");
    assert!(
        [Code::InvalidArgument, Code::OutOfRange, Code::ResourceExhausted].contains(&code),
        "{what}: {status:?}"
    );
    assert!(message.contains(limit), "{what}: '{limit}' is not in: {message}");
    assert!(start.elapsed() < QUICK, "{what} took {:?}", start.elapsed());
}

async fn send_oversized(channel: &DaemonChannel) {
    let mut files = ConfigServiceClient::new(channel.clone());
    let get = GetRequest { path: "p".repeat(200_000), ..GetRequest::default() };
    assert_rejected("a path of 200 KB", "4095", files.get(get)).await;
    for (bytes, limit) in [(2 * MIB, "1048576"), (20 * MIB, "the limit is")] {
        let put =
            PutRequest { path: "large".into(), content: vec![b'x'; bytes].into(), ..PutRequest::default() };
        assert_rejected("a large file", limit, files.put(put)).await;
    }

    let mut guests = GuestServiceClient::new(channel.clone());
    for (bytes, limit) in [(MIB, "253"), (5 * MIB, "4194304")] {
        let entries = vec![ConfigEntry { key: "name".into(), value: "n".repeat(bytes) }];
        let create = CreateRequest { vmid: 100, entries, ..CreateRequest::default() };
        assert_rejected("a long VM name", limit, guests.create(create)).await;
    }

    let user = SetUserRequest { name: "u".repeat(MIB), ..SetUserRequest::default() };
    assert_rejected("a long user name", "64", AccessServiceClient::new(channel.clone()).set_user(user)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_names_and_messages_are_rejected_with_their_limit() {
    let lab = Lab::cluster(2).await;
    let (near, far) = (lab.node(1), lab.node(2));
    // tonic's default settings accept 16 KiB of response headers.
    let socket = Endpoint::try_from(format!("unix://{}", near.root().socket("gatewayd").display())).unwrap();
    let local = traced(socket.connect().await.unwrap());

    send_oversized(&local).await;
    send_oversized(&local.at(&far.name().parse().unwrap())).await;

    let said = cli::pvecm(near, &["cfg", "get", &"p".repeat(100_000)]).await;
    assert!(said.err.starts_with("error[PATH_INVALID]") && said.err.len() < 4096, "{}", said.err);
}

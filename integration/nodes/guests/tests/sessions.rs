//! What a browser session may not do, whatever its role: let a guest reach into its node. The daemons are asked here as gatewayd asks them
//! for a session.

use cluster_tests::{Lab, cli};
use guest_tests::done;
use playground::Node;
use quorate_daemon::{
    caller::{ACCESS_HEADER, PUBLIC},
    client::{DaemonChannel, socket_channel},
    status,
};
use quorate_proto::{
    config::v1::{PutRequest, RenameRequest, config_service_client::ConfigServiceClient},
    guest::v1::{ConfigEntry, CreateRequest, SetConfigRequest, guest_service_client::GuestServiceClient},
};
use tonic::{Code, Request, Status};

const CONF: &str = "nodes/hp1/qemu-server/100.conf";

fn channel(node: &Node, daemon: &str) -> DaemonChannel {
    socket_channel(node.root().socket(daemon))
}

fn by_session<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(ACCESS_HEADER, PUBLIC.parse().expect("a word"));
    request
}

fn entries(entries: &[(&str, &str)]) -> Vec<ConfigEntry> {
    let entry = |(key, value): &(&str, &str)| ConfigEntry { key: (*key).into(), value: (*value).into() };
    entries.iter().map(entry).collect()
}

fn is_refused<T: std::fmt::Debug>(answer: Result<T, Status>) {
    let refused = answer.expect_err("no session may do that");
    let reason = status::reason(&refused).expect("a reason").reason;
    assert_eq!((refused.code(), reason.as_str()), (Code::PermissionDenied, "OPERATOR_ONLY"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_manages_guests_and_gives_qemu_no_arguments() {
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    let mut guests = GuestServiceClient::new(channel(node, "guestd"));
    let mut tree = ConfigServiceClient::new(channel(node, "configd"));
    let secret = ("args", "-fw_cfg name=opt/k,file=/etc/pve/priv/quorate/sessions");

    let create = |more: &[(&str, &str)]| CreateRequest {
        vmid: 100,
        entries: entries(&[&[("memory", "16")], more].concat()),
        start: false,
        ..CreateRequest::default()
    };
    is_refused(guests.create(by_session(create(&[secret]))).await);
    guests.create(by_session(create(&[]))).await.expect("a session makes guests");
    for line in [secret, ("hookscript", "local:snippets/x")] {
        let set = SetConfigRequest { vmid: 100, entries: entries(&[line]), ..SetConfigRequest::default() };
        is_refused(guests.set_config(by_session(set)).await);
    }

    // Nor by the file itself; what an operator wrote there stays, and is no obstacle.
    done(node, &["set", "100", "--args", "-no-shutdown"]).await;
    let put = |path: &str, text: &str| PutRequest {
        path: path.to_owned(),
        content: text.to_owned().into(),
        ..PutRequest::default()
    };
    is_refused(tree.put(by_session(put(CONF, "args: -drive file=/dev/sda\nmemory: 16\n"))).await);
    tree.put(by_session(put("notes", "args: -drive file=/dev/sda\n"))).await.expect("any other file");
    let rename = RenameRequest { from: "notes".into(), to: CONF.into(), ..RenameRequest::default() };
    is_refused(tree.rename(by_session(rename)).await);
    tree.put(by_session(put(CONF, "args: -no-shutdown\nmemory: 32\n"))).await.expect("it adds nothing");
    assert_eq!(cli::done(node, &["cfg", "get", CONF]).await, "args: -no-shutdown\nmemory: 32\n");
}

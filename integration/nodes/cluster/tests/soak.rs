//! Many calls of every method over one connection: none fails in transport, and no daemon grows.

#![allow(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

use std::{
    collections::BTreeMap,
    error::Error as _,
    fs,
    time::{Duration, SystemTime},
};

use bytes::{Buf as _, BufMut as _};
use cluster_tests::{Lab, PATIENCE, cli, wait};
use gatewayd::{
    auth::Caller,
    authz::{self, Rule},
    proxy::{
        daemons::{CORE_DAEMONS, OPTIONAL_DAEMONS},
        guest_routing,
    },
};
use playground::{Node, shell};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use quorate_daemon::{
    client::{DaemonChannel, traced},
    status,
};
use quorate_pki::{ca::Subject, identity::IdentityStore, peer, tls};
use quorate_proto::{
    config::v1::{WatchRequest, config_service_client::ConfigServiceClient},
    guest::v1::{self as guest, guest_service_client::GuestServiceClient},
};
use tonic::{
    Code, Request, Status, Streaming,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    transport::Endpoint,
};

/// Guests of the first node and of the second one.
const LOCAL_GUEST: u32 = 100;
const REMOTE_GUESTS: [u32; 2] = [200, 201];
/// Methods that the gateway serves besides those in Quorate's descriptors.
const STANDARD_METHODS: [(&str, &str); 4] = [
    ("grpc.health.v1.Health", "Check"),
    ("grpc.health.v1.Health", "Watch"),
    ("grpc.reflection.v1.ServerReflection", "ServerReflectionInfo"),
    ("grpc.reflection.v1alpha.ServerReflection", "ServerReflectionInfo"),
];
/// What a daemon may gain after the warm-up. A leak of one descriptor per round exceeds it, as does one of 4 KiB per round in the
/// long test.
const DESCRIPTOR_SLACK: usize = 8;
const MEMORY_SLACK_KIB: usize = 3 * 1024;

/// Sends bytes as they are and discards responses.
#[derive(Clone, Copy)]
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = ();
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = ();
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<()>, Status> {
        buffer.advance(buffer.remaining());
        Ok(Some(()))
    }
}

struct Method {
    service: String,
    name: String,
    rule: Rule,
    is_routed_by_guest: bool,
}

fn methods() -> Vec<Method> {
    let mut names: Vec<_> =
        STANDARD_METHODS.map(|(service, name)| (service.to_owned(), name.to_owned())).into();
    for file in FileDescriptorSet::decode(quorate_proto::DESCRIPTORS).unwrap().file {
        for service in &file.service {
            let full_name = format!("{}.{}", file.package(), service.name());
            names.extend(service.method.iter().map(|method| (full_name.clone(), method.name().to_owned())));
        }
    }
    let method = |(service, name): (String, String)| Method {
        rule: authz::method(&service, &name).unwrap().rule,
        is_routed_by_guest: guest_routing::applies_to((&service, &name), &Caller::Local { uid: 0 }),
        service,
        name,
    };
    names.into_iter().map(method).collect()
}

impl Method {
    /// Whether the handler runs: it only reads, or it leaves a stopped guest as it is. All other methods get a truncated request,
    /// which travels the whole route and is rejected by the daemon's decoder.
    fn is_executed(&self) -> bool {
        if self.is_routed_by_guest {
            return !["Start", "Destroy", "Backup", "CloneGuest", "ConvertToTemplate", "Console"]
                .contains(&self.name.as_str());
        }
        // These run the host's programs, or read logs that grow during the test.
        !["GetReport", "ListPackageUpdates", "ListPackageVersions", "ListPackageRepositories", "ReadJournal"]
            .contains(&self.name.as_str())
            && matches!(self.rule, Rule::Read | Rule::AnyAuthenticated)
    }

    fn request(&self, vmid: u32) -> Vec<u8> {
        let mut message = Vec::new();
        if self.is_routed_by_guest {
            prost::encoding::uint32::encode(1, &vmid, &mut message);
        }
        if !self.is_executed() {
            message.push(0xff);
        }
        message
    }

    /// Reads the response to its end; a watch is cancelled once it is open.
    async fn call(&self, channel: DaemonChannel, vmid: u32) -> Result<(), Status> {
        let mut client = Grpc::new(channel);
        client.ready().await.map_err(Status::from_error)?;
        let path = format!("/{}/{}", self.service, self.name).parse().unwrap();
        let mut response =
            client.server_streaming(Request::new(self.request(vmid)), path, Raw).await?.into_inner();
        while !self.name.starts_with("Watch") && response.message().await?.is_some() {}
        Ok(())
    }
}

/// Whether the call did not reach its service, or the response did not come back.
fn is_transport_error(status: &Status) -> bool {
    let reason = status::reason(status).map(|found| found.reason).unwrap_or_default();
    let is_misrouted =
        ["DAEMON_UNAVAILABLE", "NODE_UNREACHABLE", "GUEST_ELSEWHERE"].contains(&reason.as_str());
    status.source().is_some()
        || is_misrouted
        || match status.code() {
            Code::Internal => !status.message().contains("failed to decode"),
            Code::Unavailable => reason.is_empty(),
            code => [
                Code::Unknown,
                Code::Cancelled,
                Code::DeadlineExceeded,
                Code::ResourceExhausted,
                Code::Unimplemented,
            ]
            .contains(&code),
        }
}

/// One way from the client to a daemon.
struct Route {
    name: &'static str,
    channel: DaemonChannel,
    vmid: u32,
    carries: fn(&Method) -> bool,
    /// Whether the gateway reads the guest's ID from the request to choose the node.
    inspects_requests: bool,
}

impl Route {
    async fn round(&self, number: usize, methods: &[Method], is_full: bool) {
        let is_due = |method: &Method| is_full || self.inspects_requests && method.is_routed_by_guest;
        for method in methods.iter().filter(|method| (self.carries)(method) && is_due(method)) {
            let context = format!("round {number}, {}: {}/{}", self.name, method.service, method.name);
            let result = tokio::time::timeout(PATIENCE, method.call(self.channel.clone(), self.vmid)).await;
            if let Err(status) = result.unwrap_or_else(|_| panic!("{context}: no response")) {
                assert!(!is_transport_error(&status), "{context}: {status:?}");
                // The guests have no replication job.
                let lacks_job =
                    status::reason(&status).is_some_and(|it| it.reason == "REPLICATION_JOB_UNKNOWN");
                let must_succeed = method.is_routed_by_guest && method.name.starts_with("Get") && !lacks_job;
                assert!(!must_succeed, "{context}: {status:?}");
            }
        }
    }
}

/// A connection to the TLS port of `node` with the certificate of `from`.
async fn member_channel(from: &Node, node: &Node) -> DaemonChannel {
    let subject = Subject { name: from.name().parse().unwrap(), addresses: Vec::new() };
    let identity = IdentityStore::open(from.root().state_dir(gatewayd::NAME), &subject, SystemTime::now());
    let identity = identity.unwrap().current();
    let config = tls::client_config(identity.ca_fingerprint().unwrap(), Some(&identity)).unwrap();
    peer::connect(&peer::with_port(&node.address().to_string()), config, PATIENCE).await.unwrap()
}

#[derive(Debug, Clone, Copy)]
struct Usage {
    pid: i32,
    descriptors: usize,
    memory_kib: usize,
}

fn usage(lab: &Lab) -> BTreeMap<String, Usage> {
    let mut all = BTreeMap::new();
    for node in lab.all() {
        for daemon in CORE_DAEMONS.into_iter().chain(OPTIONAL_DAEMONS).chain([gatewayd::NAME]) {
            let pid = node.pid(daemon).unwrap_or_else(|| panic!("{daemon} is not running"));
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
            let memory = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
            let memory_kib = memory.trim_end_matches("kB").trim().parse().unwrap();
            let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count();
            all.insert(format!("{}/{daemon}", node.name()), Usage { pid, descriptors, memory_kib });
        }
    }
    all
}

async fn assert_flat(lab: &Lab, before: &BTreeMap<String, Usage>) {
    wait::until("memory and descriptors are as after the warm-up", async || {
        for (name, now) in usage(lab) {
            let before = before[&name];
            assert_eq!(now.pid, before.pid, "{name} restarted");
            if now.descriptors > before.descriptors + DESCRIPTOR_SLACK
                || now.memory_kib > before.memory_kib + MEMORY_SLACK_KIB
            {
                return Err(format!("{name} grew from {before:?} to {now:?}"));
            }
        }
        Ok(())
    })
    .await;
    for (name, now) in usage(lab) {
        println!("{name}: {:?} -> {now:?}", before[&name]);
    }
}

/// gatewayd caches the task history, which would otherwise grow to its limit of thousands after the warm-up.
fn prune_tasks(node: &Node) {
    for entry in fs::read_dir(node.root().state_dir("tasks").join("finished")).into_iter().flatten() {
        fs::remove_file(entry.unwrap().path()).unwrap();
    }
}

/// Drains a stream, and fails if it has ended.
async fn assert_open<T>(stream: &mut Streaming<T>) {
    while let Ok(message) = tokio::time::timeout(Duration::from_millis(5), stream.message()).await {
        assert!(message.expect("a stream that was open all along").is_some());
    }
}

/// Makes the calls that are routed by guest in each round, and all others in every `stride`th round.
async fn soak(rounds: usize, stride: usize) {
    let lab = Lab::cluster(2).await;
    let (near, far) = (lab.node(1), lab.node(2));
    for (node, vmid) in [(near, LOCAL_GUEST), (far, REMOTE_GUESTS[0]), (far, REMOTE_GUESTS[1])] {
        let said = shell::run_program(node, "qm", &["create", &vmid.to_string(), "--memory", "32"], "").await;
        assert_eq!(said.code, Some(0), "{}", said.err);
    }
    cli::put(near, "soak/file", "watched").await;
    lab.settled(&lab.all()).await;

    // A client with tonic's default settings, as a third party would write it.
    let socket =
        Endpoint::try_from(format!("unix://{}", near.root().socket(gatewayd::NAME).display())).unwrap();
    let local = traced(socket.connect().await.unwrap());
    let named = local.clone().at(&far.name().parse().unwrap());
    let routes = [
        Route {
            name: "local",
            inspects_requests: true,
            channel: local.clone(),
            vmid: LOCAL_GUEST,
            carries: |_| true,
        },
        Route {
            name: "by node name",
            inspects_requests: false,
            channel: named,
            vmid: REMOTE_GUESTS[0],
            carries: |_| true,
        },
        Route {
            name: "by guest",
            inspects_requests: true,
            channel: local,
            vmid: REMOTE_GUESTS[1],
            carries: |method| method.is_routed_by_guest,
        },
        Route {
            name: "as a member",
            inspects_requests: false,
            channel: member_channel(far, near).await,
            vmid: LOCAL_GUEST,
            carries: |method| method.rule == Rule::NodeCertificate,
        },
    ];
    // These end if any connection on their route is replaced, even between two calls.
    let mut watches = Vec::new();
    for route in &routes {
        let guest = guest::WatchRequest { vmid: route.vmid };
        let guest = GuestServiceClient::new(route.channel.clone()).watch(guest).await.unwrap();
        let files = WatchRequest { prefix: "soak".into(), ..WatchRequest::default() };
        let files = ConfigServiceClient::new(route.channel.clone()).watch(files).await.unwrap();
        watches.push((guest.into_inner(), files.into_inner()));
    }

    let methods = methods();
    assert!(methods.iter().filter(|method| method.is_routed_by_guest).count() >= 20);
    let mut warm = BTreeMap::new();
    for number in 0..rounds {
        if number == rounds / 5 {
            warm = usage(&lab);
        }
        let [a, b, c, d] =
            routes.each_ref().map(|route| route.round(number, &methods, number.is_multiple_of(stride)));
        tokio::join!(a, b, c, d);
        lab.all().into_iter().for_each(prune_tasks);
    }

    for (guest, files) in &mut watches {
        assert_open(guest).await;
        assert_open(files).await;
    }
    assert_flat(&lab, &warm).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_guest_method_survives_over_a_hundred_calls_on_one_connection() {
    soak(105, 35).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: about 300,000 calls"]
async fn long_every_method_survives_a_thousand_calls_on_one_connection() {
    soak(1000, 1).await;
}

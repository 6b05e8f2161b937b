//! The overhead of REST over gRPC for a status call.
//!
//! Both calls go to the TLS port with the same API token, each on a connection that stays open. They alternate, so that other
//! load on the host affects both.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use playground::{Node, Playground, shell};
use quorate_daemon::node::GATEWAY_PORT;
use quorate_pki::{peer, tls};
use quorate_proto::{
    gateway::v1::{GetClusterRequest, cluster_service_client::ClusterServiceClient},
    usage::v1::{GetGuestUsageRequest, usage_service_client::UsageServiceClient},
};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::report::Latencies;

const VMID: u32 = 100;
/// Calls of each kind that are not measured.
const WARM_UP: usize = 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn run(playground: &Playground, count: usize) -> anyhow::Result<()> {
    let node = playground.node("hp1")?;
    pvesh(node, &format!("create /nodes/hp1/qemu --vmid {VMID} --memory 32")).await?;
    pvesh(node, "create /access/users --userid bench@pve").await?;
    pvesh(node, "set /access/acl --path /vms --roles PVEAuditor --users bench@pve").await?;
    let token = pvesh(node, "create /access/users/bench@pve/token/t --privsep 0").await?;
    let authorization = format!("PVEAPIToken=bench@pve!t={}", token["value"].as_str().context("no secret")?);

    let cluster = ClusterServiceClient::new(node.gateway()).get_cluster(GetClusterRequest {}).await?;
    let config = tls::client_config(cluster.into_inner().ca_fingerprint.parse()?, None)?;
    let address = SocketAddr::new(node.address(), GATEWAY_PORT);
    let channel = peer::connect(&address.to_string(), config.clone(), CONNECT_TIMEOUT).await?;
    let mut client = UsageServiceClient::new(channel);
    let mut config = (*config).clone();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let mut stream =
        BufReader::new(TlsConnector::from(Arc::new(config)).connect(address.ip().into(), stream).await?);
    let get = format!(
        "GET /api2/json/nodes/hp1/qemu/{VMID}/status/current HTTP/1.1\r\nhost: hp1\r\nauthorization: {authorization}\r\n\r\n"
    );

    let (mut grpc, mut rest) = (Latencies::new(), Latencies::new());
    for round in 0..WARM_UP + count {
        let mut request = tonic::Request::new(GetGuestUsageRequest { vmid: VMID });
        request.metadata_mut().insert("authorization", authorization.parse()?);
        // As REST does, so that neither call looks up the guest's node.
        request.metadata_mut().insert("quorate-node", "hp1".parse()?);
        let begun = Instant::now();
        client.get_guest_usage(request).await.context("the gRPC call failed")?;
        let between = Instant::now();
        let status = exchange(&mut stream, &get).await.context("the REST call failed")?;
        if round >= WARM_UP {
            rest.record(between.elapsed());
            grpc.record(between - begun);
        }
        ensure!(status["data"]["vmid"] == VMID, "unexpected status: {status}");
    }
    println!("the status of a VM over TLS with an API token, {count} calls of each kind");
    for (name, latencies) in [("gRPC", &grpc), ("REST", &rest)] {
        println!("{name}: p50 {} us, p99 {} us", latencies.median(), latencies.at(0.99));
    }
    println!("REST adds {:.0} us", rest.median() as f64 - grpc.median() as f64);
    Ok(())
}

/// Sends an HTTP/1.1 request, and returns the JSON of its response.
async fn exchange(stream: &mut BufReader<TlsStream<TcpStream>>, request: &str) -> anyhow::Result<Value> {
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(stream.read_line(&mut head).await? > 0, "the connection was closed");
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).context("no length")?;
    let mut body = vec![0; length.parse()?];
    stream.read_exact(&mut body).await?;
    Ok(serde_json::from_slice(&body)?)
}

pub(crate) async fn pvesh(node: &Node, line: &str) -> anyhow::Result<Value> {
    let arguments: Vec<&str> = line.split(' ').chain(["--output-format", "json"]).collect();
    let output = shell::run_program(node, "pvesh", &arguments, "").await;
    ensure!(output.code == Some(0), "pvesh {line}: {}", output.err);
    Ok(serde_json::from_str(&output.out)?)
}

//! The time of one call that lists all resources, while a node is down.
//!
//! The guests are spread over three nodes, and none has a process. The benchmark publishes a report in which those of the
//! second node are running, so that the call also reads and returns usage.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, bail, ensure};
use playground::{Node, Playground, shell};
use prost::Message as _;
use quorate_client::{ConfigStore, Transaction};
use quorate_proto::{
    config::v1::PublishRequest,
    usage::v1::{
        GuestResource, GuestUsage, ListResourcesRequest, ListResourcesResponse, NodeResource, Report,
        guest_resource::State, node_resource, usage_service_client::UsageServiceClient,
    },
};

use crate::report::median;

const FIRST: u32 = 1000;
/// How long the cluster may take to notice that a node is down.
const PATIENCE: Duration = Duration::from_secs(120);

pub(crate) fn config(vmid: u32) -> String {
    format!(
        "agent: 1\nboot: order=scsi0\ncores: 4\nide2: none,media=cdrom\nmemory: 4096\nname: guest-{vmid}\n\
         net0: virtio=BC:24:11:00:00:01,bridge=vmbr0\nostype: l26\nscsi0: local:{vmid}/vm-{vmid}-disk-0.qcow2,size=32G\n\
         scsihw: virtio-scsi-single\nsockets: 1\ntags: web;production\n"
    )
}

pub(crate) async fn run(playground: &Playground, guests: u32, rounds: u32) -> anyhow::Result<()> {
    let (asked, reporting) = (playground.node("hp1")?, playground.node("hp2")?);
    let store = ConfigStore::new(asked.gateway());
    let vmids: Vec<u32> = (FIRST..FIRST + guests).collect();
    for number in 1..=3 {
        store.create_dir_all(&format!("nodes/hp{number}/qemu-server")).await?;
    }
    for batch in vmids.chunks(250) {
        let mut transaction = Transaction::default();
        for vmid in batch {
            transaction.put(format!("nodes/hp{}/qemu-server/{vmid}.conf", vmid % 3 + 1), config(*vmid), None);
        }
        store.transact(transaction).await?;
    }
    playground.node("hp3")?.kill(None).await?;
    let mut client = UsageServiceClient::new(asked.gateway()).max_decoding_message_size(usize::MAX);
    // The first call reads all configurations; later ones only those that changed.
    let begun = Instant::now();
    client.list_resources(ListResourcesRequest::default()).await?;
    let cold = begun.elapsed().as_millis();

    let running: Vec<u32> = vmids.iter().copied().filter(|vmid| vmid % 3 == 1).collect();
    let is_as_intended = |listed: &ListResourcesResponse| {
        listed.guests.iter().filter(|guest| guest.state() == State::Running).count() == running.len()
            && listed.nodes.iter().any(|node| node.state() == node_resource::State::Offline)
    };
    let (mut calls, mut commands, mut progress) = (Vec::new(), Vec::new(), Instant::now());
    while calls.len() < rounds as usize {
        if progress.elapsed() > PATIENCE {
            bail!("hp1 does not list hp3 as offline and the guests of hp2 as running");
        }
        // The node's guestd replaces the report every 10 s.
        publish(reporting, &running).await?;
        tokio::time::sleep(Duration::from_millis(100)).await;
        let begun = Instant::now();
        let listed = client.list_resources(ListResourcesRequest::default()).await?.into_inner();
        let took = begun.elapsed();
        ensure!(listed.guests.len() == vmids.len(), "{} of {guests} guests were listed", listed.guests.len());
        if is_as_intended(&listed) {
            calls.push(took.as_secs_f64() * 1000.0);
            progress = Instant::now();
            let arguments = ["get", "/cluster/resources", "--output-format", "json"];
            let output = shell::run_program(asked, "pvesh", &arguments, "").await;
            ensure!(output.code == Some(0), "pvesh: {}", output.err);
            commands.push(progress.elapsed().as_secs_f64() * 1000.0);
        }
    }
    let slowest = calls.iter().copied().fold(0.0, f64::max);
    println!("{guests} guests on three nodes, one of them down; medians of {rounds}");
    println!("ListResources: {:.0} ms, at most {slowest:.0} ms, the first call {cold} ms", median(calls));
    println!("pvesh get /cluster/resources: {:.0} ms", median(commands));
    Ok(())
}

/// The usage of a busy guest.
pub(crate) fn usage() -> GuestUsage {
    GuestUsage {
        cpu: 0.25,
        memory_used_bytes: 3 << 30,
        network_in_bytes: 1 << 36,
        network_out_bytes: 1 << 36,
        disk_read_bytes: 1 << 36,
        disk_written_bytes: 1 << 36,
        uptime_seconds: 1 << 20,
        ..GuestUsage::default()
    }
}

async fn publish(node: &Node, running: &[u32]) -> anyhow::Result<()> {
    let guest = |&vmid: &u32| GuestResource {
        vmid,
        state: State::Running.into(),
        usage: Some(usage()),
        ..Default::default()
    };
    let page = |vmids: &[u32]| Report { guests: vmids.iter().map(guest).collect(), ..Report::default() };
    let first = Report {
        time: Some(SystemTime::now().into()),
        guest_pages: running.chunks(256).len() as u32,
        node: Some(NodeResource { state: node_resource::State::Online.into(), ..NodeResource::default() }),
        ..Report::default()
    };
    let mut client = ConfigStore::local(node.root()).status_client();
    for (number, report) in std::iter::once(first).chain(running.chunks(256).map(page)).enumerate() {
        let request = PublishRequest { key: format!("usage/{number}"), value: report.encode_to_vec().into() };
        client.publish(request).await.context("cannot publish a report")?;
    }
    Ok(())
}

//! `bench`: measures a cluster that runs on the playground, through the same sockets as any client; and a ring of its own.
//!
//! Figures are latencies as one caller sees them, in microseconds: p50, p99 and the longest. Compare runs on the same
//! machine only.

mod backup;
mod compare;
mod counters;
mod crowd;
mod disks;
mod doctor;
mod etcd;
mod files;
mod guests;
mod idle;
mod migration;
mod multicast;
mod nbd;
mod placement;
mod pull;
mod qemu;
mod reads;
mod recovery;
mod replication;
mod report;
mod resources;
mod rest;
mod ring;
mod writes;

use std::{path::PathBuf, time::Duration};

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use playground::Playground;

#[derive(Parser)]
#[command(version, about = "Measures a cluster that runs on the playground")]
struct Args {
    /// Directory of the playground.
    #[arg(long, env = "QUORATE_PLAYGROUND", default_value = "/tmp/quorate")]
    dir: PathBuf,
    #[command(subcommand)]
    what: What,
}

#[derive(Subcommand)]
enum What {
    /// Durable writes: from the call to the acknowledgement of a majority of disks.
    Writes {
        /// Writes in all.
        #[arg(long, default_value_t = 2000)]
        count: usize,
        /// Callers at a time.
        #[arg(long, default_value_t = 1)]
        callers: usize,
        /// Bytes of each file.
        #[arg(long, default_value_t = 1024)]
        size: usize,
        /// Node that is called.
        #[arg(long, default_value = "hp1")]
        node: String,
    },
    /// Group messages: from sending until the sender's own message comes back in the total order.
    Multicast {
        /// Messages in all.
        #[arg(long, default_value_t = 5000)]
        count: usize,
        /// Messages under way at a time.
        #[arg(long, default_value_t = 1)]
        window: usize,
        /// Bytes of each message.
        #[arg(long, default_value_t = 64)]
        size: usize,
        /// Node of the sender; every other node has a receiver.
        #[arg(long, default_value = "hp1")]
        node: String,
    },
    /// Reads that ask the cluster for the newest state first.
    Reads {
        /// Reads in all.
        #[arg(long, default_value_t = 2000)]
        count: usize,
        /// Callers at a time.
        #[arg(long, default_value_t = 1)]
        callers: usize,
        /// Node that is called.
        #[arg(long, default_value = "hp1")]
        node: String,
    },
    /// The mount: replacing, reading and listing small files, and when another node shows them.
    Files {
        /// Files in all.
        #[arg(long, default_value_t = 1000)]
        count: usize,
        /// How often each is measured.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// Bytes of each file.
        #[arg(long, default_value_t = 1024)]
        size: usize,
        /// Node whose mount is used.
        #[arg(long, default_value = "hp1")]
        node: String,
        /// Directory of a second playground, such as one of an older release: both are measured in turns.
        #[arg(long, value_name = "DIR")]
        baseline: Option<PathBuf>,
    },
    /// The configuration store beside etcd (Debian's etcd-server), in turns: rates, and the context switches and packets of one operation.
    Compare {
        /// How often each is measured.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// For how long each time, in seconds.
        #[arg(long, default_value_t = 2.0)]
        seconds: f64,
    },
    /// A fresh cluster is filled: bytes to disk, memory, latency; then nodes are stopped, lose their disk, are killed.
    Recovery {
        /// Files in all.
        #[arg(long, default_value_t = 2000)]
        files: usize,
        /// Bytes of each file.
        #[arg(long, default_value_t = 1024)]
        size: usize,
        /// How often each time is measured.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
    },
    /// The time of a linked clone, and what `qm start` adds to QEMU's own start with the same command line.
    Guests {
        /// How often each is measured.
        #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u32).range(1..))]
        rounds: u32,
    },
    /// The time of one call that lists all guests. It fills a fresh cluster of three nodes, and kills one.
    Resources {
        /// Guests in all.
        #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
        guests: u32,
        /// How often it is measured.
        #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u32).range(1..))]
        rounds: u32,
    },
    /// The time of `pvecm doctor`. It kills one of three nodes in network namespaces, and fails if a run then takes over 2 s.
    Doctor {
        /// How often it is measured.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
        rounds: u32,
    },
    /// The placement engine's plans for a large cluster.
    Placement {
        /// Nodes in all.
        #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u32).range(6..=1000))]
        nodes: u32,
        /// Guests in all.
        #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
        guests: u32,
        /// How often each is measured.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
        rounds: u32,
    },
    /// The time of a snapshot and of a change in the web UI's stream of resources. It fills a fresh cluster of one node, and
    /// simulates the other nodes.
    Crowd {
        /// Guests in all.
        #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(100..=100_000))]
        guests: u32,
        /// Nodes in all.
        #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u32).range(2..=100))]
        nodes: u32,
        /// How often each is measured.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
        rounds: u32,
        /// Then print "ready", and keep simulating until the standard input is closed.
        #[arg(long)]
        hold: bool,
    },
    /// The status of a VM by REST beside its gRPC call. It needs a fresh cluster whose TLS port can be reached.
    Rest {
        /// Calls of each kind.
        #[arg(long, default_value_t = 1000)]
        count: usize,
    },
    /// A running guest moves between two nodes: by QEMU alone, through an ssh tunnel, and by Quorate.
    Migration {
        /// Migrations of each kind.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// Memory of the guest, in MiB.
        #[arg(long, default_value_t = 256)]
        memory: u64,
    },
    /// All VMs leave a node: by QEMU alone with multifd and TLS, and by maintenance. It needs a fresh cluster of three nodes.
    Drain {
        /// VMs in all.
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=100))]
        guests: u32,
        /// Memory of each, in MiB.
        #[arg(long, default_value_t = 64)]
        memory: u64,
    },
    /// A disk is copied between two storages: by `qemu-img convert`, and by `qm disk move`.
    Disks {
        /// Copies of each kind.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// Data on the disk, in MiB. It has as many holes.
        #[arg(long, default_value_t = 2048)]
        data: u64,
    },
    /// A VM is pulled from hp2 to hp1, which are two clusters: its first copy beside `ssh`, its downtime beside an offline copy.
    Pull {
        /// How often each is measured.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
        rounds: u8,
        /// Data on the disk, in MiB.
        #[arg(long, default_value_t = 2048)]
        data: u64,
    },
    /// A synchronously replicated disk beside an unreplicated one and a QEMU graph built by hand; its first copy beside a migration;
    /// the comparison after a crash beside reading both disks.
    Replication {
        /// How often each is measured.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// Data of the first copy, in MiB. It has as many holes.
        #[arg(long, default_value_t = 512)]
        data: u64,
        /// An empty directory on another file system, for the disks of the second node.
        #[arg(long)]
        second_disk: Option<PathBuf>,
    },
    /// Backups and a restore of a disk beside restic 0.18 or later, the worker's memory, and a listing. It needs a fresh cluster.
    Backup(backup::Load),
    /// Group messages and idle daemons beside corosync (Debian's), as root: a ring of three nodes of each, in network
    /// namespaces of their own, in turns. Medians and their ratios, as a table. It needs no playground.
    Ring {
        /// How often each is measured.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// How packets travel; knet with aes256 and sha256.
        #[arg(long, value_enum, default_value_t = ring::Transport::Knet)]
        transport: ring::Transport,
        /// Only the rows whose names contain this, such as "messages of 64 B" or "idle".
        #[arg(long, default_value = "", hide_default_value = true)]
        only: String,
    },
    /// CPU time and memory of every daemon while nobody calls.
    Idle {
        /// For how long, in seconds.
        #[arg(long, default_value_t = 10)]
        seconds: u64,
    },
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let playground = || Playground::open(&args.dir).context("is the playground up?");
    match args.what {
        What::Backup(load) => backup::run(&playground()?, &load).await,
        What::Ring { rounds, transport, only } => ring::run(rounds, transport, &only).await,
        What::Writes { count, callers, size, node } => {
            writes::run(&playground()?, &node, writes::Load { count, callers, size }).await
        }
        What::Multicast { count, window, size, node } => {
            multicast::run(
                &playground()?,
                &node,
                multicast::Load { count, window, size, pause: Duration::ZERO },
            )
            .await
        }
        What::Reads { count, callers, node } => reads::run(&playground()?, &node, count, callers).await,
        What::Files { count, rounds, size, node, baseline } => {
            let baseline = baseline.map(|dir| Playground::open(&dir)).transpose();
            let baseline = baseline.context("is the baseline's playground up?")?;
            files::run(&playground()?, baseline.as_ref(), &node, files::Load { count, rounds, size })
        }
        What::Compare { rounds, seconds } => {
            compare::run(
                &playground()?,
                rounds,
                Duration::try_from_secs_f64(seconds).context("invalid --seconds")?,
            )
            .await
        }
        What::Guests { rounds } => guests::run(&playground()?, rounds).await,
        What::Resources { guests, rounds } => resources::run(&playground()?, guests, rounds).await,
        What::Doctor { rounds } => doctor::run(&playground()?, rounds).await,
        What::Crowd { guests, nodes, rounds, hold } => {
            crowd::run(&playground()?, crowd::Crowd { guests, nodes }, rounds, hold).await
        }
        What::Placement { nodes, guests, rounds } => placement::run(nodes, guests, rounds),
        What::Rest { count } => rest::run(&playground()?, count).await,
        What::Migration { rounds, memory } => {
            migration::run(&playground()?, migration::Load { rounds, memory }).await
        }
        What::Drain { guests, memory } => migration::drain::run(&playground()?, guests, memory).await,
        What::Disks { rounds, data } => disks::run(&playground()?, rounds, data).await,
        What::Pull { rounds, data } => pull::run(&playground()?, rounds.into(), data).await,
        What::Replication { rounds, data, second_disk } => {
            replication::run(&playground()?, rounds, data, second_disk.as_deref()).await
        }
        What::Recovery { files, size, rounds } => {
            recovery::run(&playground()?, recovery::Load { files, size, rounds }).await
        }
        What::Idle { seconds } => idle::run(&playground()?, Duration::from_secs(seconds)).await,
    }
}

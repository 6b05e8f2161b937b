//! `pvecm netcheck`: validates the arguments, runs [`quorate_netcheck`] and prints its report. It replaces `omping`.
//!
//! Source: the two `omping` commands in the Cluster Manager chapter of the Proxmox VE 4 and 5 guide:
//! `-c 10000 -i 0.001 -F -q` and `-c 600 -i 1 -q`.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use quorate_netcheck::{Endpoints, Limits, Plan, Verdict};

use crate::{
    error::Error,
    exit::Exit,
    number::positive,
    output::{Output, columns},
    time::parse_duration,
};

/// Nodes in one check: one bit each in a hello.
const NODES_MAX: usize = 64;
/// Probes to one peer: a bit of memory each.
const COUNT_MAX: u32 = 10_000_000;
/// Probes and interval of a burst, and of a soak.
const BURST: (u32, Duration) = (10_000, Duration::from_millis(1));
const SOAK: (u32, Duration) = (600, Duration::from_secs(1));
/// Bytes of the headers of IP and UDP.
const OVERHEAD: [u32; 2] = [28, 48];

/// Test whether the network between the given addresses is suitable for a cluster.
///
/// Run the same command with the same addresses on all nodes. Each node finds its own address in the list, waits for the others,
/// and exchanges unicast and multicast probes with them. All nodes print the same table of loss, round-trip time, jitter, packet
/// rate, MTU and clock skew for each pair, followed by a verdict and the number of nodes that the network can support. No cluster
/// or daemon is required. Ctrl-C stops probing early.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm netcheck 10.0.0.1 10.0.0.2 10.0.0.3           10000 packets at 1 ms
  pvecm netcheck 10.0.0.1 10.0.0.2 10.0.0.3 --soak    600 packets at 1 s: detects IGMP snooping timeouts

Exit status: 0 if every pair passes by unicast, 2 if one does not, 255 if nothing could be measured.")]
pub(crate) struct Args {
    /// Addresses of all nodes, including this one
    #[arg(required = true, num_args = 2..=NODES_MAX, value_name = "ADDRESS")]
    addresses: Vec<IpAddr>,
    /// Local address to use if several of the addresses belong to this node
    #[arg(long, value_name = "ADDRESS")]
    local: Option<IpAddr>,
    /// UDP port, the same on all nodes
    #[arg(long, default_value_t = 4321, value_parser = clap::value_parser!(u16).range(1..), value_name = "PORT")]
    port: u16,
    /// Multicast group, the same on all nodes
    #[arg(long, default_value = "239.192.43.21", value_name = "ADDRESS")]
    group: Ipv4Addr,
    /// Number of probes per node [default: 10000; with --soak: 600]
    #[arg(long, value_parser = positive, value_name = "COUNT")]
    count: Option<u32>,
    /// Interval between probes to a node, at least 1ms [default: 1ms; with --soak: 1s]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    interval: Option<Duration>,
    /// Send one probe per second for ten minutes
    #[arg(long)]
    soak: bool,
    /// Maximum time to wait for the other nodes
    #[arg(long, value_parser = parse_duration, default_value = "2m", value_name = "DURATION")]
    wait: Duration,
    /// Packet loss in percent at which a pair fails
    #[arg(long, default_value_t = 1.0, value_name = "PERCENT")]
    loss_limit: f64,
    /// Round-trip time (average or 99th percentile) at which a pair fails
    #[arg(long, value_parser = parse_duration, default_value = "2ms", value_name = "DURATION")]
    rtt_limit: Duration,
}

pub(super) fn run(args: &Args, out: &mut Output<'_>) -> Result<(), Error> {
    let endpoints = args.endpoints()?;
    let plan = args.plan(&endpoints)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Error::Start(error.into()))?;
    let limits = Limits { loss_percent: args.loss_limit, rtt_ms: args.rtt_limit.as_secs_f64() * 1000.0 };
    let report =
        runtime.block_on(quorate_netcheck::run(&endpoints, plan, limits)).map_err(|source| Error::Probe {
            address: SocketAddr::new(endpoints.nodes[usize::from(endpoints.me)], endpoints.port),
            source,
        })?;
    out.answer(&report, || columns(&report.table()) + &report.summary())?;
    Exit::Unfit.unless(report.verdict == Verdict::Pass)
}

impl Args {
    /// Sorts the addresses and finds the local one. Reports all invalid arguments at once.
    fn endpoints(&self) -> Result<Endpoints, Error> {
        let mut nodes = self.addresses.clone();
        nodes.sort_unstable();
        let mut problems = Vec::new();
        if nodes.windows(2).any(|pair| pair[0] == pair[1]) {
            problems.push("addresses: an address is listed twice".to_owned());
        }
        if nodes.windows(2).any(|pair| pair[0].is_ipv4() != pair[1].is_ipv4()) {
            problems.push("addresses: IPv4 and IPv6 cannot be mixed".to_owned());
        }
        if !self.group.is_multicast() {
            problems.push(format!("group: {} is not a multicast address", self.group));
        }
        if !(self.loss_limit > 0.0 && self.loss_limit <= 100.0) {
            problems.push("loss-limit: must be greater than 0 and at most 100".to_owned());
        }
        let own: Vec<IpAddr> = match self.local {
            Some(local) => vec![local],
            None => nodes.iter().filter(|address| is_own(**address)).copied().collect(),
        };
        let place = match own[..] {
            [local] => nodes.binary_search(&local).ok().and_then(|place| u8::try_from(place).ok()),
            _ => None,
        };
        match (place, own.len()) {
            (Some(me), _) if problems.is_empty() => {
                let group = nodes[0].is_ipv4().then_some(self.group);
                return Ok(Endpoints { nodes, me, port: self.port, group });
            }
            (Some(_), _) => {}
            (None, 0) => problems.push("addresses: none of them is an address of this node".to_owned()),
            (None, 1) => problems.push("local: the address is not among the listed addresses".to_owned()),
            (None, _) => {
                problems.push("addresses: several belong to this node; select one with --local".to_owned())
            }
        }
        Err(Error::Parameters(problems))
    }

    fn plan(&self, endpoints: &Endpoints) -> Result<Plan, Error> {
        let (count, interval) = if self.soak { SOAK } else { BURST };
        let count = self.count.unwrap_or(count);
        if count > COUNT_MAX {
            return Err(Error::invalid(format!("count: must be at most {COUNT_MAX}")));
        }
        let nodes = u8::try_from(endpoints.nodes.len()).expect("clap has counted the addresses");
        Ok(Plan {
            run: run_id(endpoints),
            nodes,
            me: endpoints.me,
            count,
            interval: self.interval.unwrap_or(interval),
            wait: self.wait,
            multicast: endpoints.group.is_some(),
            overhead: OVERHEAD[usize::from(endpoints.nodes[0].is_ipv6())],
        })
    }
}

/// Whether this node has the address: then the kernel would speak to it from itself. To bind it proves nothing where
/// `net.ipv4.ip_nonlocal_bind` is set. Sends nothing.
fn is_own(address: IpAddr) -> bool {
    let any =
        if address.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let source = || -> io::Result<SocketAddr> {
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect((address, 9))?;
        socket.local_addr()
    };
    address.is_loopback() || source().is_ok_and(|source| source.ip() == address)
}

/// A hash of all that the nodes must agree on: FNV-1a over addresses, port and group.
fn run_id(endpoints: &Endpoints) -> u64 {
    let nodes = endpoints.nodes.iter().map(ToString::to_string);
    let text = nodes
        .chain([endpoints.port.to_string(), format!("{:?}", endpoints.group)])
        .collect::<Vec<_>>()
        .join(" ");
    text.bytes()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn args(line: &str) -> Args {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            args: Args,
        }
        Line::try_parse_from(line.split(' ')).unwrap().args
    }

    fn problem(line: &str) -> String {
        args(line).endpoints().unwrap_err().report().details.join("; ")
    }

    #[test]
    fn the_defaults_are_those_of_the_two_ompings() {
        let plan = |line: &str| {
            let args = args(line);
            args.plan(&args.endpoints().unwrap()).unwrap()
        };
        let burst = plan("netcheck 127.0.0.1 198.51.100.1");
        assert_eq!((burst.count, burst.interval), (10_000, Duration::from_millis(1)));
        let soak = plan("netcheck 127.0.0.1 198.51.100.1 --soak");
        assert_eq!(soak.interval * soak.count, Duration::from_secs(600));
    }

    #[test]
    fn a_node_finds_itself_and_the_order_of_the_addresses_does_not_matter() {
        let one = args("netcheck 198.51.100.1 127.0.0.1").endpoints().unwrap();
        let other = args("netcheck 127.0.0.1 198.51.100.1").endpoints().unwrap();
        assert_eq!((one.me, run_id(&one)), (other.me, run_id(&other)));
        assert_eq!(one.nodes[usize::from(one.me)], IpAddr::from([127, 0, 0, 1]));
        let third = args("netcheck 127.0.0.1 198.51.100.2").endpoints().unwrap();
        assert_ne!(run_id(&one), run_id(&third));
    }

    #[test]
    fn lists_that_make_no_sense_are_refused_with_the_reason() {
        assert!(problem("netcheck 198.51.100.1 198.51.100.2").contains("none of them"));
        assert!(problem("netcheck 127.0.0.1 127.0.0.2").contains("--local"));
        assert!(problem("netcheck 127.0.0.1 198.51.100.1 --local 198.51.100.9").contains("not among"));
        assert!(problem("netcheck 127.0.0.1 127.0.0.1 --local 127.0.0.1").contains("twice"));
        assert!(problem("netcheck 127.0.0.1 ::2 --group 10.0.0.1").contains("mixed"));
    }
}

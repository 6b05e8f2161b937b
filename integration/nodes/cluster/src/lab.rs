//! Nodes for one test, gone at its end.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use playground::{Mode, Node, Playground, Setup};
use test_support::host::Reservation;

use crate::{cli, networks, replicas, wait};

/// How long anything may take until a test gives up: generous, for a loaded machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// The nodes of one test. Dropping it kills them; their logs stay if the test fails, and are named.
///
/// Their rings have real-time priority if permitted, as on a real host. Otherwise other tests can delay the token beyond its timeout.
pub struct Lab {
    playground: Playground,
    keep: bool,
    _reservation: Reservation,
}

impl Lab {
    /// Starts nodes that are in no cluster.
    pub async fn nodes(count: u8) -> Self {
        Self::nodes_with(count, BTreeMap::new()).await
    }

    /// The same, with environment variables for all nodes and for the commands on them.
    pub async fn nodes_with(count: u8, environment: BTreeMap<String, String>) -> Self {
        Self::up(Setup { nodes: count, environment, ..Setup::default() }).await
    }

    /// Starts the nodes of any setup. They are in no cluster.
    pub async fn up(setup: Setup) -> Self {
        let reservation = Reservation::shared();
        Self::new(Playground::up(&directory(), &Setup { real_time: true, ..setup }).await, reservation)
    }

    /// Starts nodes whose rings have normal priority, for a test that has the host to itself and more nodes than it can keep
    /// idle. At real-time priority, their token would preempt the daemons whose messages it waits for.
    pub async fn crowd(count: u8) -> Self {
        let setup = Setup { nodes: count, real_time: false, ..Setup::default() };
        let reservation = Reservation::shared();
        Self::new(Playground::up(&directory(), &setup).await, reservation)
    }

    /// Sets up nodes that use the programs in `bin_dir`, and starts none of them.
    #[allow(clippy::unused_async, reason = "it is called like the other constructors")]
    pub async fn stopped(setup: &Setup, bin_dir: &Path) -> Self {
        let reservation = Reservation::shared();
        let setup = Setup { real_time: true, ..setup.clone() };
        Self::new(Playground::create(&directory(), &setup).map(|new| new.with_bin_dir(bin_dir)), reservation)
    }

    fn new(playground: Result<Playground, playground::Error>, reservation: Reservation) -> Self {
        let playground = playground.unwrap_or_else(|error| panic!("no playground: {error}"));
        let handle = playground.clone();
        reservation.on_timeout(move || tear_down(handle, true));
        Self { playground, keep: false, _reservation: reservation }
    }

    /// Keeps the nodes' logs and data at the end, as after a panic.
    pub fn keep(&mut self) {
        self.keep = true;
    }

    /// Starts nodes with these names, each in a network namespace of its own with an interface in each of these networks. They
    /// are in no cluster. Needs what [`crate::networks::possible`] looks for.
    pub async fn in_networks(names: &[&str], subnets: &[&str]) -> Self {
        let words = |words: &[&str]| words.iter().map(ToString::to_string).collect();
        let nodes = u8::try_from(names.len()).expect("few nodes");
        let (names, subnets) = (words(names), words(subnets));
        Self::up(Setup { nodes, names, subnets, mode: Mode::Netns, ..Setup::default() }).await
    }

    /// Starts nodes that are in no cluster, as separate as one machine allows: each in a network namespace of its own with two
    /// networks, as hosts with a network for the ring have. Where that is impossible they are on loopback, as [`Self::nodes`] are,
    /// which counts as [not tested](test_support::skip).
    pub async fn nodes_apart(count: u8) -> Self {
        if !networks::possible() {
            return Self::nodes(count).await;
        }
        let names: Vec<String> = (1..=count).map(|number| format!("hp{number}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        Self::in_networks(&names, &["192.168.30", "10.10.10"]).await
    }

    /// A cluster of such nodes.
    pub async fn cluster_apart(count: u8) -> Self {
        let lab = Self::nodes_apart(count).await;
        lab.form().await;
        lab
    }

    /// Starts nodes and makes a cluster of them: quorate, in sync, a vote each.
    pub async fn cluster(count: u8) -> Self {
        let lab = Self::nodes(count).await;
        lab.form().await;
        lab
    }

    /// The same with a ring that is not encrypted.
    pub async fn cluster_over(transport: &str, count: u8) -> Self {
        let lab = Self::nodes(count).await;
        lab.form_over(transport).await;
        lab
    }

    /// Makes a cluster of all nodes, through `pvecm` alone.
    pub async fn form(&self) {
        self.form_over("knet").await;
    }

    async fn form_over(&self, transport: &str) {
        let nodes = self.all();
        cli::done(nodes[0], &["create", "lab", "--transport", transport]).await;
        for node in &nodes[1..] {
            self.join(node).await;
        }
        self.settled(&nodes).await;
        // The last join has waited only for the first node to apply its corosync.conf.
        for node in &nodes[1..] {
            wait::until(&format!("the cluster's corosync.conf on {}", node.name()), async || {
                let stored = cli::pvecm(nodes[0], &["cfg", "get", "corosync.conf"]).await.out;
                let local =
                    fs::read_to_string(node.root().corosync_conf()).map_err(|error| error.to_string())?;
                if local == stored { Ok(()) } else { Err(local) }
            })
            .await;
        }
    }

    /// Makes a node a member, which must succeed.
    pub async fn join(&self, node: &Node) {
        let member = self.node(1);
        let token = cli::token(member).await;
        cli::done(node, &["add", &member.address().to_string(), "--token", &token]).await;
    }

    /// Waits until these nodes, and no others, are quorate with each other and have equal replicas.
    pub async fn settled(&self, nodes: &[&Node]) -> replicas::Replica {
        let members: Vec<u32> = nodes.iter().map(|node| self.number(node)).collect();
        wait::quorate_with(nodes, &members).await;
        replicas::same(nodes).await
    }

    /// The node of this number, from 1; in the cluster it has the same id.
    #[must_use]
    pub fn node(&self, number: usize) -> &Node {
        &self.playground.nodes()[number - 1]
    }

    /// The number of a node, from 1; nodes that joined in order have it as their id.
    fn number(&self, node: &Node) -> u32 {
        let index = self.playground.nodes().iter().position(|own| own.name() == node.name());
        u32::try_from(index.expect("a node of this lab") + 1).expect("few nodes")
    }

    /// All nodes.
    #[must_use]
    pub fn all(&self) -> Vec<&Node> {
        self.playground.nodes().iter().collect()
    }

    /// The playground below.
    #[must_use]
    pub fn playground(&self) -> &Playground {
        &self.playground
    }
}

fn directory() -> PathBuf {
    let dir = tempfile::Builder::new().prefix("quorate-test-").tempdir();
    let dir = dir.expect("the directory for temporary files can be used").keep();
    // The users of unprivileged containers pass through it, whatever the umask.
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    std::fs::set_permissions(&dir, mode).expect("the directory is ours");
    dir
}

impl Drop for Lab {
    fn drop(&mut self) {
        tear_down(self.playground.clone(), self.keep || thread::panicking());
    }
}

/// Kills the nodes and removes their networks; unless `keep`, also their directory.
fn tear_down(playground: Playground, keep: bool) {
    // A runtime of its own: the test's may be shutting down.
    let ended = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("the operating system gives a process its threads");
        let directory = playground.dir();
        let result = if keep {
            eprintln!("the nodes' logs are kept: {}/*/var/log/quorate/", directory.display());
            runtime.block_on(playground.kill()).and(playground.remove_networks())
        } else {
            // `down` leaves the files that the test has put beside the nodes.
            runtime.block_on(playground.down()).map(|()| drop(fs::remove_dir_all(directory)))
        };
        if let Err(error) = result {
            eprintln!("{} is left behind: {error}", directory.display());
        }
    });
    let _ = ended.join();
}

//! All nodes of a directory.

use std::{
    env, fs,
    future::pending,
    path::{Path, PathBuf},
};

use futures_util::future::join_all;

use crate::{
    Error, Groups, Interrupt, Node, Setup, network,
    plan::{Mode, NETWORKS, Plan},
};

/// The nodes of a directory.
#[derive(Debug, Clone)]
pub struct Playground {
    dir: PathBuf,
    plan: Plan,
    nodes: Vec<Node>,
}

impl Playground {
    /// Sets up a directory and starts its nodes; they are in no cluster yet.
    ///
    /// # Errors
    /// [`Error`]; all that was made before is removed again.
    pub async fn up(dir: &Path, setup: &Setup) -> Result<Self, Error> {
        Self::up_unless(dir, setup, pending()).await
    }

    /// The same, unless a signal comes before the nodes run. Dropping this future instead would leave them.
    ///
    /// # Errors
    /// [`Error`], one of them [`Error::Interrupted`]; all that was made before is removed again.
    pub async fn up_unless(
        dir: &Path,
        setup: &Setup,
        interrupted: impl Future<Output = Interrupt>,
    ) -> Result<Self, Error> {
        let made = create_dirs(dir)?;
        let result = Self::up_in(dir, setup, interrupted).await;
        if result.is_err() {
            for dir in made {
                // The nodes are gone. What else lies there is somebody else's, and stays.
                let _ = fs::remove_dir(dir);
            }
        }
        result
    }

    async fn up_in(
        dir: &Path,
        setup: &Setup,
        interrupted: impl Future<Output = Interrupt>,
    ) -> Result<Self, Error> {
        let playground = Self::planned(dir, setup)?;
        // From here on, what lies in the nodes' roots was made by this call.
        let started = async {
            playground.plan.store(&playground.dir)?;
            playground.start_all().await
        };
        let started = tokio::select! {
            biased;
            interrupt = interrupted => Err(Error::Interrupted(interrupt)),
            started = started => started,
        };
        let Err(error) = started else { return Ok(playground) };
        match playground.clear().await {
            Ok(()) => Err(error),
            Err(source) => {
                Err(Error::Left { error: error.into(), dir: playground.dir, source: source.into() })
            }
        }
    }

    /// Sets up an existing directory and the networks, but starts no node.
    ///
    /// # Errors
    /// [`Error`]; [`Playground::down`] on the opened directory removes what was created.
    pub fn create(dir: &Path, setup: &Setup) -> Result<Self, Error> {
        let playground = Self::planned(dir, setup)?;
        playground.plan.store(&playground.dir)?;
        network::create(&playground.plan)?;
        Ok(playground)
    }

    /// Plans a playground in an unused directory; writes nothing.
    fn planned(dir: &Path, setup: &Setup) -> Result<Self, Error> {
        let dir = dir.canonicalize().map_err(Error::file("find", dir))?;
        if Plan::exists(&dir) {
            return Err(Error::Exists { dir });
        }
        let plan = Plan::new(&dir, setup)?;
        let playground = Self::of(dir, plan)?;
        playground.refuse_leftovers()?;
        Ok(playground)
    }

    /// The same playground with the programs of another directory; see [`Node::with_bin_dir`].
    #[must_use]
    pub fn with_bin_dir(&self, bin_dir: &Path) -> Self {
        Self { nodes: self.nodes.iter().map(|node| node.with_bin_dir(bin_dir)).collect(), ..self.clone() }
    }

    fn refuse_leftovers(&self) -> Result<(), Error> {
        let mut roots = self.nodes.iter().map(|node| node.root().as_path());
        match roots.find(|root| root.exists()) {
            Some(root) => Err(Error::Leftover { root: root.to_owned(), dir: self.dir.clone() }),
            None => Ok(()),
        }
    }

    /// The playground of a directory that was set up before.
    ///
    /// # Errors
    /// [`Error::Missing`] and what reading can end with.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let Ok(dir) = dir.canonicalize() else { return Err(Error::Missing { dir: dir.to_owned() }) };
        let plan = Plan::load(&dir)?;
        Self::of(dir, plan)
    }

    fn of(dir: PathBuf, plan: Plan) -> Result<Self, Error> {
        let bin_dir = bin_dir()?;
        let nodes = plan.nodes.iter().map(|node| Node::new(&plan, node, &dir, &bin_dir)).collect();
        Ok(Self { dir, plan, nodes })
    }

    /// Where it is.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// How its nodes reach each other.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.plan.mode
    }

    /// Its nodes, in order.
    #[must_use]
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// The node of this name.
    ///
    /// # Errors
    /// [`Error::NoSuchNode`].
    pub fn node(&self, name: &str) -> Result<&Node, Error> {
        let known = || self.nodes.iter().map(|node| node.name().to_owned()).collect();
        let found = self.nodes.iter().find(|node| node.name() == name);
        found.ok_or_else(|| Error::NoSuchNode { name: name.to_owned(), known: known() })
    }

    async fn start_all(&self) -> Result<(), Error> {
        network::create(&self.plan)?;
        all(self.nodes.iter().map(Node::start)).await
    }

    /// In netns mode: plugs a host without daemons into the first network, as `eth0` with `address` (with prefix length). In a
    /// partition it is with the first group.
    ///
    /// # Errors
    /// [`Error::Program`], [`Error::Command`].
    pub fn add_client(&self, address: &str) -> Result<(), Error> {
        network::netns::add_client(&self.plan, address)
    }

    /// Gives the node with this index a second NIC in the first network, without an address. Needs netns mode.
    ///
    /// # Errors
    /// [`Error::Program`], [`Error::Command`].
    pub fn add_nic(&self, index: usize) -> Result<(), Error> {
        network::netns::add_nic(&self.plan, &self.plan.nodes[index])
    }

    /// A command that runs on the host of [`Playground::add_client`].
    #[must_use]
    pub fn client_command(&self, program: &str) -> std::process::Command {
        network::netns::client_command(&self.plan, program)
    }

    /// In netns mode: the file of each node's network namespace.
    #[must_use]
    pub fn namespaces(&self) -> Vec<PathBuf> {
        self.plan.nodes.iter().map(|node| network::netns::namespace_file(&self.plan, node)).collect()
    }

    /// Keeps groups of nodes apart in all networks. An earlier partition is replaced.
    ///
    /// # Errors
    /// [`Error::Groups`], [`Error::NeedsRoot`], [`Error::Program`], [`Error::Command`].
    pub fn partition(&self, groups: &Groups) -> Result<(), Error> {
        (0..NETWORKS).try_for_each(|network| self.partition_network(network, groups))
    }

    /// The same in one network, numbered from 0; the others stay as they are.
    ///
    /// # Errors
    /// [`Error::NoSuchNetwork`] and those of [`Playground::partition`].
    pub fn partition_network(&self, network: u8, groups: &Groups) -> Result<(), Error> {
        if network >= NETWORKS {
            return Err(Error::NoSuchNetwork(network));
        }
        network::partition(&self.plan, network, groups)
    }

    /// Cuts one network off: no node reaches another in it.
    ///
    /// # Errors
    /// Those of [`Playground::partition_network`].
    pub fn cut(&self, network: u8) -> Result<(), Error> {
        self.partition_network(network, &Groups::each(&self.plan.nodes))
    }

    /// Ends the partition of one network.
    ///
    /// # Errors
    /// Those of [`Playground::partition_network`].
    pub fn reconnect(&self, network: u8) -> Result<(), Error> {
        self.partition_network(network, &Groups::one(&self.plan.nodes))
    }

    /// Ends the partitions of all networks.
    ///
    /// # Errors
    /// [`Error::Program`], [`Error::Command`].
    pub fn heal(&self) -> Result<(), Error> {
        network::heal(&self.plan)
    }

    /// Stops all nodes and removes them with all that they stored.
    ///
    /// # Errors
    /// [`Error`]; the playground is then still there.
    pub async fn down(&self) -> Result<(), Error> {
        self.clear().await?;
        // Somebody else's files may lie next to the nodes.
        let _ = fs::remove_dir(&self.dir);
        Ok(())
    }

    /// Kills all nodes at once; what they stored stays.
    ///
    /// # Errors
    /// [`Error::Signal`], [`Error::Timeout`]; the other nodes are killed nevertheless.
    pub async fn kill(&self) -> Result<(), Error> {
        all(self.nodes.iter().map(|node| node.kill(None))).await
    }

    /// Removes the namespaces and packet filters of killed nodes; their files stay.
    ///
    /// # Errors
    /// [`Error::Command`], [`Error::File`].
    pub fn remove_networks(&self) -> Result<(), Error> {
        network::remove(&self.plan)
    }

    /// Leaves nothing but the directory.
    async fn clear(&self) -> Result<(), Error> {
        // Nothing of this is kept, so there is nothing to be stopped in order.
        self.kill().await?;
        network::remove(&self.plan)?;
        for node in &self.nodes {
            let root = node.root().as_path();
            if root.exists() {
                fs::remove_dir_all(root).map_err(Error::file("remove", root))?;
            }
        }
        Plan::remove(&self.dir)
    }
}

/// Where the programs lie: `QUORATE_BIN_DIR`, else next to this one. A test is in `build/CRATE/HASH/out` below them.
///
/// # Errors
/// [`Error::File`] if this program's own path is unknown.
pub fn bin_dir() -> Result<PathBuf, Error> {
    if let Some(dir) = env::var_os("QUORATE_BIN_DIR") {
        return Ok(dir.into());
    }
    let own = env::current_exe().map_err(Error::file("find", "/proc/self/exe"))?;
    let dir = own.parent().expect("a program lies in a directory");
    let dir = dir.ancestors().nth(4).filter(|_| dir.ends_with("out")).unwrap_or(dir);
    Ok(dir.to_owned())
}

/// Creates a directory and those that it lies in; what was missing, the innermost first.
fn create_dirs(dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let missing = dir.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists());
    let missing: Vec<PathBuf> = missing.map(Path::to_owned).collect();
    fs::create_dir_all(dir).map_err(Error::file("create", dir))?;
    missing.iter().try_for_each(|dir| allow_search(dir))?;
    Ok(missing)
}

/// Lets the users of unprivileged containers pass through a directory, whatever the umask.
pub(crate) fn allow_search(dir: &Path) -> Result<(), Error> {
    use std::os::unix::fs::PermissionsExt as _;
    let mode = fs::metadata(dir).map_err(Error::file("read", dir))?.permissions().mode();
    fs::set_permissions(dir, fs::Permissions::from_mode(mode | 0o001)).map_err(Error::file("change", dir))
}

/// Waits for all at once; the first error, in order, counts. They are no tasks: when this future is dropped, none of
/// them goes on.
async fn all(acts: impl Iterator<Item = impl Future<Output = Result<(), Error>>>) -> Result<(), Error> {
    join_all(acts).await.into_iter().collect()
}
